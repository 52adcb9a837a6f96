//! `kos disk`: lists, adds and drains a node's data directories by editing the disk list, which the running
//! daemon watches. This module also decides which directories a node starts with.

use crate::cli::{self, DiskChange, Exit, Failure, Outcome, complain, say, shell_word};
use crate::daemon::Daemon;
use crate::disks;
use crate::jobs::table;
use crate::join::Joined;
use crate::mounts;
use crate::recover;
use crate::state::{Condition, State};
use crate::status;
use crate::up::refuse_overlaps;
use kos_rpc::Disks;
use kos_rpc::disks::Disk;
use kos_types::limits::PLACES_MAX;
use rustix::fs::statvfs;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time allowed for the daemon to apply a new disk list. A slow disk may take 30 s to respond.
const LIMIT: Duration = Duration::from_secs(40);
const POLL: Duration = Duration::from_millis(100);

/// Returns the node's disk list, and checks the directories `given` on the command line against it. `known`
/// is the list stored in the first directory.
pub(crate) fn of_node(given: &[State], known: Option<Disks>) -> Outcome<Disks> {
    let first = &given[0];
    let Some(disks) = known.map_or_else(|| told_of(given), |known| Ok(Some(known)))? else {
        return Ok(Disks::begun(&given.iter().map(|state| state.path.clone()).collect::<Vec<_>>()));
    };
    let (dirs, dir) = (disks.dirs(), first.path.display());
    if dirs.len() > 1 && dirs[0] != first.path {
        let words: Vec<_> =
            dirs.iter().map(|dir| format!("--state {}", shell_word(dir.as_os_str()))).collect();
        let words = words.join(" ");
        return Err(Failure::new(format!(
            "{dir} was started with other data directories; use the same options again: {words}"
        )));
    }
    match given.iter().skip(1).find(|state| disks.find(&state.path).is_none()) {
        Some(other) => {
            let (other, word) = (other.path.display(), shell_word(other.path.as_os_str()));
            Err(Failure::new(format!(
                "{other} is not a data directory of the node in {dir}; to add it, start the node without \
                 it and then run: kos disk add {word}"
            )))
        }
        None => Ok(disks),
    }
}

/// Recovers the newest disk list from the other data directories, for when the first directory has been lost.
fn told_of(given: &[State]) -> Outcome<Option<Disks>> {
    let mut newest: Option<Disks> = None;
    for other in given.iter().skip(1).filter(|other| !other.has_node()) {
        if let Some((first, Some(disks))) = other.told()?
            && first == given[0].path
            && newest.as_ref().is_none_or(|newest| newest.changes() < disks.changes())
        {
            newest = Some(disks);
        }
    }
    Ok(newest)
}

/// Returns the data directories to start the node with, keeping the spelling of those in `given`.
pub(crate) fn used(disks: &Disks, given: &[State]) -> Outcome<Vec<State>> {
    let further = disks.all().iter().skip(1).filter(|disk| disk.is_used());
    let state = |disk: &Disk| match given.iter().find(|state| state.path == disk.dir) {
        Some(state) => Ok(state.clone()),
        None => State::at(&disk.dir).map_err(|error| Failure::at("find", &disk.dir, &error)),
    };
    std::iter::once(Ok(given[0].clone())).chain(further.map(state)).collect()
}

/// Writes the disk list to each data directory. Warns about directories in `given` that were drained and are
/// no longer used.
pub(crate) fn record(disks: &Disks, states: &[State], given: &[State]) -> Outcome<()> {
    let went = |state: &&State| disks.find(&state.path).is_some_and(Disk::is_gone);
    for State { path, .. } in given.iter().skip(1).filter(went) {
        let (dir, word) = (path.display(), shell_word(path.as_os_str()));
        complain(format_args!(
            "{dir} was drained and is not used; to use it again, run: kos disk add {word}"
        ));
    }
    let disks = match disks.changes() {
        // Rebuild the initial list, because the paths were canonicalized when the directories were created.
        0 => Disks::begun(&states.iter().map(|state| state.path.clone()).collect::<Vec<_>>()),
        _ => disks.clone().at(&states[0].path),
    };
    for State { path, .. } in &states[1..] {
        disks.tell(path).map_err(|error| Failure::at("write to", path, &error))?;
    }
    write(&disks, &states[0])
}

fn write(disks: &Disks, node: &State) -> Outcome<()> {
    disks.write().map_err(|error| Failure::at("write to", &node.path, &error))
}

pub(crate) fn run(args: &cli::Disk) -> Outcome {
    let node = State::of_node(&args.at.place()?)?;
    let joined = Joined::of(&node)?;
    if joined.as_ref().is_some_and(|joined| !joined.keeps_data()) {
        return Err(Failure::new(
            "this machine only mounts the cluster and has no data directories; \
             run `kos disk` on a machine that stores data",
        ));
    }
    if joined.is_some() && !recover::keeps_record(&node) {
        return Err(Failure::new(
            "a machine that joined can have only one data directory until the cluster supports automatic \
             failover; see kos status",
        ));
    }
    // A machine that joined a cluster starts with one data directory and no disk list.
    let listed =
        node.disks()?.or_else(|| joined.as_ref().map(|_| Disks::begun(std::slice::from_ref(&node.path))));
    let is_there = node.condition()? == Condition::Ours;
    let Some(disks) = listed.filter(|_| is_there) else {
        return Err(Failure::not_running(format!(
            "there is no node in {}; to start one, run: kos up",
            node.path.display()
        )));
    };
    let disks = disks.at(&node.path);
    let daemon = if joined.is_some() { Daemon::find_store(&node)? } else { Daemon::find(&node)? };
    let (Some(change), Some(dir)) = (args.change, &args.dir) else {
        list(&node, &disks, daemon.is_some(), args.json);
        return Ok(if daemon.is_some() { Exit::Done } else { Exit::NotRunning });
    };
    let mount =
        |daemon: Daemon| joined.map(|joined| joined.mount().to_owned()).or_else(|| Some(daemon.run?.mount));
    let Some(mount) = daemon.and_then(mount) else {
        return Err(Failure::not_running(
            "cannot add or drain a disk while the node is stopped; first run: kos up",
        ));
    };
    if now(&node).is_none() {
        return Err(Failure::new(
            "the running daemon is too old to add or drain disks; first run: kos upgrade",
        ));
    }
    let dir = State::at(dir).map_err(|error| Failure::at("find", dir, &error))?;
    let _lock = node.lock()?;
    // Read the list again, because it may have changed before the lock was taken.
    let disks = node.disks()?.unwrap_or(disks).at(&node.path);
    match change {
        DiskChange::Add => add(&node, disks, dir, &mount),
        DiskChange::Drain => drain(&node, disks, &dir.path),
    }
}

fn add(node: &State, mut disks: Disks, mut dir: State, mount: &Path) -> Outcome {
    let known = disks.find(&dir.path).filter(|disk| !disk.is_gone());
    if known.is_some_and(Disk::is_used) {
        say(format_args!("{} is already a data directory of this node", dir.path.display()));
        return Ok(Exit::Done);
    }
    if known.is_none() {
        let mut states = used(&disks, std::slice::from_ref(node))?;
        remark_shared(&states, &dir.path);
        states.push(dir.clone());
        refuse_overlaps(&states, mount)?;
        disks::look(std::iter::once(&dir), true)?;
        if dir.condition()? == Condition::Ours && !is_vacant(&dir, node)? {
            let dir = dir.path.display();
            return Err(Failure::new(format!(
                "{dir} already contains a node's data; choose a new or an empty directory"
            )));
        }
        dir.create()?;
    }
    if !disks.add(&dir.path) {
        return Err(Failure::new(format!(
            "this node has reached the limit of {PLACES_MAX} directories for shards; to remove one, run: \
             kos disk drain DIR"
        )));
    }
    disks.tell(&dir.path).map_err(|error| Failure::at("write to", &dir.path, &error))?;
    write(&disks, node)?;
    let path = dir.path.display();
    match await_state(node, &dir.path, |state| state.is_some_and(|state| state != "draining"))? {
        Some(disk) if disk["state"] == "up" => {
            say(format_args!(
                "added {path}; data is being rebalanced onto it, and `kos status` shows the progress"
            ));
            Ok(Exit::Done)
        }
        disk => {
            let why = disk.and_then(|disk| disk["why"].as_str().map(str::to_owned)).unwrap_or_default();
            let word = shell_word(dir.path.as_os_str());
            Err(Failure::new(format!(
                "cannot store data in {path}: {why}; to remove it from the node, run: kos disk drain {word}"
            )))
        }
    }
}

/// Returns whether a directory with the kosfs marker holds no data, as after an interrupted `kos disk add`.
fn is_vacant(dir: &State, node: &State) -> Outcome<bool> {
    let is_its = dir.belongs_to()?.is_none_or(|first| first == node.path);
    Ok(is_its && !dir.has_node() && ["shards", "meta"].iter().all(|name| !dir.path.join(name).exists()))
}

/// Warns if `dir` is on the same disk as another data directory, because both would be lost together.
fn remark_shared(states: &[State], dir: &Path) {
    let device = |dir: &Path| dir.ancestors().find_map(|dir| Some(dir.metadata().ok()?.dev()));
    if let Some(other) = states.iter().find(|state| device(&state.path) == device(dir)) {
        let (dir, other) = (dir.display(), other.path.display());
        complain(format_args!(
            "{dir} is on the same disk as {other}; if that disk fails, both directories are lost"
        ));
    }
}

fn drain(node: &State, mut disks: Disks, dir: &Path) -> Outcome {
    let path = dir.display();
    if dir == node.path {
        return Err(Failure::new(format!(
            "cannot drain {path}: the first data directory holds the node's identity, log and socket; to \
             stop using it, copy the files to another node"
        )));
    }
    match disks.find(dir) {
        None => {
            return Err(Failure::new(format!(
                "{path} is not a data directory of this node; run `kos disk` to list them"
            )));
        }
        Some(disk) if disk.is_gone() => {
            say(format_args!("{path} is empty and can be removed"));
            return Ok(Exit::Done);
        }
        Some(disk) if disk.leaves => {}
        Some(_) => {
            refuse_full(node, &disks, dir)?;
            disks.leave(dir);
            write(&disks, node)?;
        }
    }
    await_state(node, dir, |state| state.is_none_or(|state| state == "draining"))?;
    say(format_args!(
        "moving the data in {path} to the other disks; `kos disk` shows when the disk can be removed"
    ));
    Ok(Exit::Done)
}

/// Refuses to drain `dir` if there is no other node and the remaining disks lack the space for its data.
fn refuse_full(node: &State, disks: &Disks, dir: &Path) -> Outcome<()> {
    let others = status::written(node).and_then(|body| Some(body["nodes"].as_array()?.len() > 1));
    let space = |dir: &Path| Some((dir.metadata().ok()?.dev(), space(dir)?.1));
    let (Some((own, _)), false) = (space(dir), others == Some(true)) else { return Ok(()) };
    let used = disks.all().iter().filter(|disk| disk.is_used() && disk.dir != dir);
    let mut free: Vec<_> = used.filter_map(|disk| space(&disk.dir)).collect();
    free.sort_unstable();
    free.dedup_by_key(|(device, _)| *device);
    let has = now(node).and_then(|all| find(&all, dir)?["bytes_shards"].as_u64()).unwrap_or_default();
    let room = free.iter().map(|(_, bytes)| bytes).sum::<u64>();
    if free.iter().any(|(device, _)| *device == own) || has <= room {
        return Ok(());
    }
    let (dir, has, room) = (dir.display(), gib(has), gib(room));
    Err(Failure::new(format!(
        "cannot drain {dir}: it holds {has} GiB, but the other disks have only {room} GiB free; delete \
         files, or add a disk first: kos disk add DIR"
    )))
}

/// Returns the daemon's status of each disk, or `None` if the daemon does not report disks.
fn now(node: &State) -> Option<Vec<Value>> {
    status::written(node)?.get("disks")?.as_array().cloned()
}

fn find(all: &[Value], dir: &Path) -> Option<Value> {
    all.iter().find(|disk| disk["dir"] == *dir.to_string_lossy()).cloned()
}

/// Waits until the disk's reported state satisfies `is_wanted`, and returns the disk's status.
fn await_state(node: &State, dir: &Path, is_wanted: impl Fn(Option<&str>) -> bool) -> Outcome<Option<Value>> {
    let start = Instant::now();
    while start.elapsed() < LIMIT {
        if let Some(all) = now(node) {
            let disk = find(&all, dir);
            if is_wanted(disk.as_ref().and_then(|disk| disk["state"].as_str())) {
                return Ok(disk);
            }
        }
        std::thread::sleep(POLL);
    }
    let (limit, log) = (LIMIT.as_secs(), node.log_file());
    Err(Failure::new(format!(
        "the daemon did not confirm the change within {limit} s, but may still apply it; see `kos disk` and {}",
        log.display()
    )))
}

/// Returns the total and available bytes of the filesystem that contains `dir`.
fn space(dir: &Path) -> Option<(u64, u64)> {
    let found = statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Some((bytes(found.f_blocks), bytes(found.f_bavail)))
}

fn gib(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / f64::from(1 << 30))
}

/// What mount(8) shows as the source of the filesystem that a directory is on.
fn device(table: &[mounts::Mount], dir: &Path) -> Option<String> {
    let above = table.iter().filter(|mount| dir.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.components().count()).map(|mount| mount.source.clone())
}

fn list(node: &State, disks: &Disks, runs: bool, as_json: bool) {
    let (said, table) = (now(node).filter(|_| runs).unwrap_or_default(), mounts::table().unwrap_or_default());
    // A drained directory is listed for as long as it exists.
    let there = disks.all().iter().filter(|disk| !disk.is_gone() || disk.dir.exists());
    let one = |disk: &Disk| {
        // The daemon may know the first directory by a different path.
        let own = || said.first().filter(|_| disk.dir == node.path).cloned();
        let mut body = find(&said, &disk.dir).or_else(own).unwrap_or_else(|| {
            let state = match (disk.is_gone(), runs) {
                (true, _) => "gone",
                (false, true) => "starting",
                (false, false) => "down",
            };
            json!({ "dir": disk.dir.to_string_lossy(), "state": state, "bytes_shards": null })
        });
        let space = space(&disk.dir);
        body["dir"] = disk.dir.to_string_lossy().into();
        body["device"] = device(&table, &disk.dir).into();
        body["bytes_total"] = space.map(|(total, _)| total).into();
        body["bytes_free"] = space.map(|(_, free)| free).into();
        body
    };
    let all: Vec<Value> = there.map(one).collect();
    if as_json {
        say(format_args!("{:#}", json!({ "disks": all })));
        return;
    }
    let row = |disk: &Value| {
        let word = |key: &str| disk[key].as_str().unwrap_or("-").to_owned();
        let size = |key: &str| disk[key].as_u64().map_or_else(|| "-".to_owned(), gib);
        let why = disk["why"].as_str().map(|why| format!(": {why}")).unwrap_or_default();
        let state = match &*word("state") {
            "gone" => "empty: can be removed".to_owned(),
            "draining" => format!("draining, {} GiB left{why}", size("bytes_shards")),
            state => format!("{state}{why}"),
        };
        [word("dir"), word("device"), size("bytes_total"), size("bytes_free"), state]
    };
    let head = ["DIRECTORY", "DEVICE", "GIB", "FREE", "STATE"].map(str::to_owned);
    let rows: Vec<_> = std::iter::once(head).chain(all.iter().map(row)).collect();
    say(table::text(&rows, None));
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    fn states(paths: &[&str]) -> Vec<State> {
        paths.iter().map(|path| State { given: path.into(), path: path.into() }).collect()
    }

    #[test]
    fn the_first_directory_is_enough_and_names_the_node() {
        let known = Disks::begun(&["/a", "/b", "/c"].map(PathBuf::from));
        let start = |given: &[&str]| {
            let given = states(given);
            let disks = of_node(&given, Some(known.clone()))?;
            Ok(used(&disks, &given)?.into_iter().map(|state| state.path).collect::<Vec<_>>())
        };
        for given in [&["/a"][..], &["/a", "/b"], &["/a", "/c", "/b"]] {
            assert_eq!(start(given).map_err(|failure: Failure| failure.line), Ok(known.dirs()), "{given:?}");
        }
        assert!(start(&["/a", "/d"]).is_err_and(|failure| failure.line.contains("kos disk add /d")));
        assert!(
            start(&["/x"]).is_err_and(|failure| failure.line.contains("--state /a --state /b --state /c"))
        );
    }

    #[test]
    fn a_disk_that_went_may_still_be_given() {
        let mut known = Disks::begun(&["/a", "/b"].map(PathBuf::from));
        known.leave(Path::new("/b"));
        known.forget(Path::new("/b"));
        let given = states(&["/moved", "/b"]);
        let disks = of_node(&given, Some(known)).unwrap_or_else(|failure| panic!("{}", failure.line));
        let start = used(&disks, &given).unwrap_or_else(|failure| panic!("{}", failure.line));
        assert_eq!(start.iter().map(|state| &*state.path).collect::<Vec<_>>(), [Path::new("/moved")]);
    }
}
