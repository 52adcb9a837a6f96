//! `kos disk`: lists, adds and drains a node's data directories. The directories are recorded in a file, the
//! *disk list*. The command edits that file, and the running daemon picks up the change.
//!
//! This module also decides which directories a node starts with.

use crate::cli::{self, DiskChange, Exit, Failure, Outcome, print_error, print_line, shell_quote};
use crate::jobs::table;
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::member::local_metadata;
use crate::node::member::membership::LocalMembership;
use crate::node::mount_point::refuse_overlaps;
use crate::node::{encryption, fstab, nodes, replace_disk, smartd, status_file};
use crate::process::daemon::DaemonProcess;
use crate::process::mounts;
use kos_rpc::disks::Disk;
use kos_rpc::{Disks, first_dir};
use kos_types::limits::SHARD_DIRS_MAX;
use kos_types::mounts::disk_of;
use rustix::fs::statvfs;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The time allowed for the daemon to apply a new disk list. A slow disk may take 30 s to respond.
const APPLY_TIMEOUT: Duration = Duration::from_secs(40);
const LEAVE_FIRST: &str = "the node leaves it after `kos down` and `kos up`";
const POLL: Duration = Duration::from_millis(100);

/// Returns the list of the node's disks, and checks that the command line agrees with it.
///
/// - `given`: the data directories on the command line.
/// - `known`: the disk list that is stored in the first of those directories, if any.
pub(crate) fn resolve_list(given: &[DataDir], known: Option<Disks>) -> Outcome<Disks> {
    let first = &given[0];
    let Some(disks) = known else {
        return Ok(Disks::initial(&given.iter().map(|state| state.path.clone()).collect::<Vec<_>>()));
    };
    let (dirs, dir) = (disks.dirs(), first.path.display());
    if dirs.len() > 1 && dirs[0] != first.path {
        let words: Vec<_> =
            dirs.iter().map(|dir| format!("--state {}", shell_quote(dir.as_os_str()))).collect();
        let words = words.join(" ");
        return Err(Failure::new(format!(
            "{dir} was started with other data directories; use the same options again: {words}"
        )));
    }
    match given.iter().skip(1).find(|state| disks.find(&state.path).is_none()) {
        Some(other) => {
            let (other, word) = (other.path.display(), shell_quote(other.path.as_os_str()));
            Err(Failure::new(format!(
                "{other} is not a data directory of the node in {dir}; to add it, start the node without \
                 it and then run: kos disk add {word}"
            )))
        }
        None => Ok(disks),
    }
}

/// Returns the data directories to start the node with. If a directory is also on the command line (`given`),
/// its path is kept as the user typed it.
pub(crate) fn active_dirs(disks: &Disks, given: &[DataDir]) -> Outcome<Vec<DataDir>> {
    let further = disks.all().iter().skip(1).filter(|disk| disk.is_active());
    let state = |disk: &Disk| match given.iter().find(|state| state.path == disk.dir) {
        Some(state) => Ok(state.clone()),
        None => DataDir::resolve(&disk.dir).map_err(|error| Failure::io("find", &disk.dir, &error)),
    };
    std::iter::once(Ok(given[0].clone())).chain(further.map(state)).collect()
}

/// Writes the disk list to each data directory. Warns if the command line (`given`) names a directory that
/// has been drained and is no longer used.
pub(crate) fn write_list_to_all(disks: &Disks, states: &[DataDir], given: &[DataDir]) -> Outcome<()> {
    let is_drained = |state: &&DataDir| disks.find(&state.path).is_some_and(Disk::is_removed);
    for DataDir { path, .. } in given.iter().skip(1).filter(is_drained) {
        let (dir, word) = (path.display(), shell_quote(path.as_os_str()));
        print_error(format_args!(
            "{dir} was drained and is not used; to use it again, run: kos disk add {word}"
        ));
    }
    let disks = match disks.version() {
        // The disk list has version 0, so the node is new. Rebuild the list with canonical paths. That was
        // not possible earlier, because the directories did not exist yet.
        0 => Disks::initial(&states.iter().map(|state| state.path.clone()).collect::<Vec<_>>()),
        _ => disks.clone().with_primary(&states[0].path),
    };
    for DataDir { path, .. } in &states[1..] {
        match disks.write_secondary(path) {
            Err(error) if first_dir::has_failed(path) => {
                print_error(format_args!("{}: {error}; the node starts without that disk", path.display()));
            }
            written => written.map_err(|error| Failure::io("write to", path, &error))?,
        }
    }
    write(&disks, &states[0])
}

fn write(disks: &Disks, node: &DataDir) -> Outcome<()> {
    disks.write().map_err(|error| Failure::io("write to", &node.path, &error))
}

pub(crate) fn run(args: &cli::Disk) -> Outcome {
    let node = DataDir::primary(&args.at.place()?)?;
    let joined = LocalMembership::load(&node)?;
    if joined.as_ref().is_some_and(|joined| !joined.stores_data()) {
        return Err(Failure::new(
            "this machine only mounts the cluster and has no data directories; \
             run `kos disk` on a machine that stores data",
        ));
    }
    if joined.is_some() && !local_metadata::uses_raft(&node) {
        return Err(Failure::new(
            "a machine that joined can have only one data directory until the cluster supports automatic \
             failover; see kos status",
        ));
    }
    // A machine that has joined a cluster may have no disk list yet. Its data directory is then its only
    // disk.
    let listed =
        node.disks()?.or_else(|| joined.as_ref().map(|_| Disks::initial(std::slice::from_ref(&node.path))));
    let is_initialized = node.condition()? == DataDirCondition::Initialized;
    let Some(disks) = listed.filter(|_| is_initialized) else {
        return Err(Failure::not_running(format!(
            "there is no node in {}; to start one, run: kos up",
            node.path.display()
        )));
    };
    let disks = disks.with_primary(&node.path);
    let daemon =
        if joined.is_some() { DaemonProcess::find_store(&node)? } else { DaemonProcess::find(&node)? };
    if args.smartd {
        let mount = daemon.and_then(|daemon| {
            joined.map(|joined| joined.mount().to_owned()).or_else(|| Some(daemon.run?.mount))
        });
        let mount = mount.ok_or_else(|| {
            Failure::not_running("cannot act on smartd's warning while the node is stopped")
        })?;
        return smartd::run(&mount, &disks, |dir| {
            let _lock = node.lock()?;
            drain(&node, node.disks()?.unwrap_or_else(|| disks.clone()).with_primary(&node.path), dir)
        });
    }
    let (Some(change), Some(dir)) = (args.change, &args.dir) else {
        list(&node, &disks, daemon.is_some(), args.json);
        return Ok(if daemon.is_some() { Exit::Done } else { Exit::NotRunning });
    };
    let dir = DataDir::resolve(dir).map_err(|error| Failure::io("find", dir, &error))?;
    if change == DiskChange::Replace {
        return replace_disk::run(&node, &disks, dir);
    }
    let mount = |daemon: DaemonProcess| {
        joined.map(|joined| joined.mount().to_owned()).or_else(|| Some(daemon.run?.mount))
    };
    let Some(mount) = daemon.and_then(mount) else {
        return Err(Failure::not_running(
            "cannot add or drain a disk while the node is stopped; first run: kos up",
        ));
    };
    if reported_disks(&node).is_none() {
        return Err(Failure::new(
            "the running daemon is too old to add or drain disks; first run: kos upgrade",
        ));
    }

    let _lock = node.lock()?;
    // Read the list again, because it may have changed before the lock was taken.
    let disks = node.disks()?.unwrap_or(disks).with_primary(&node.path);
    if change == DiskChange::Add { add(&node, disks, dir, &mount) } else { drain(&node, disks, &dir.path) }
}

/// Returns the directories after the first in `listed` that the node has never used. Drained ones are not included.
pub(crate) fn unused(node: &DataDir, listed: &[PathBuf]) -> Outcome<Vec<DataDir>> {
    let (disks, former) = (node.disks()?.unwrap_or_default(), first_dir::former_dirs(&node.path));
    let resolve = |dir: &PathBuf| DataDir::resolve(dir).map_err(|error| Failure::io("find", dir, &error));
    let mut dirs = listed.iter().skip(1).map(resolve).collect::<Outcome<Vec<_>>>()?;
    dirs.retain(|dir| {
        dir.path != node.path && disks.find(&dir.path).is_none() && !former.contains(&dir.path)
    });
    Ok(dirs)
}

/// Says that a listed directory is unused, and how to use it.
pub(crate) fn describe_unused(dir: &DataDir) -> String {
    let word = shell_quote(dir.path.as_os_str());
    format!(
        "{} is listed as a data directory, but this machine does not use it; run: kos disk add {word}",
        dir.path.display()
    )
}

/// Adds a directory to a running cluster member. The caller must hold the node's lock.
pub(crate) fn add_to_member(node: &DataDir, dir: DataDir, mount: &Path) -> Outcome {
    let disks = node.disks()?.unwrap_or_else(|| Disks::initial(std::slice::from_ref(&node.path)));
    add(node, disks.with_primary(&node.path), dir, mount)
}

fn add(node: &DataDir, mut disks: Disks, mut dir: DataDir, mount: &Path) -> Outcome {
    let known = disks.find(&dir.path).filter(|disk| !disk.is_removed());
    if known.is_some_and(Disk::is_active) {
        print_line(format_args!("{} is already a data directory of this node", dir.path.display()));
        return Ok(Exit::Done);
    }
    if known.is_none() {
        let mut states = active_dirs(&disks, std::slice::from_ref(node))?;
        warn_if_same_disk(&states, &dir.path);
        states.push(dir.clone());
        refuse_overlaps(&states, mount)?;
        fstab::check_mounted(std::iter::once(&dir), true)?;
        if dir.condition()? == DataDirCondition::Initialized && !is_vacant(&dir, node)? {
            let dir = dir.path.display();
            return Err(Failure::new(format!(
                "{dir} already contains a node's data; choose a new or an empty directory"
            )));
        }
        encryption::prepare(&dir.path)?;
        dir.create()?;
    }
    if !disks.add(&dir.path) {
        return Err(Failure::new(format!(
            "this node has reached the limit of {SHARD_DIRS_MAX} directories for shards; to remove one, run: \
             kos disk drain DIR"
        )));
    }
    disks.write_secondary(&dir.path).map_err(|error| Failure::io("write to", &dir.path, &error))?;
    write(&disks, node)?;
    // The disk must be able to replace the first one as soon as it holds shards.
    first_dir::identity::refresh(&node.path, &dir.path)
        .map_err(|error| Failure::io("write to", &dir.path, &error))?;
    let path = dir.path.display();
    match await_state(node, &dir.path, |state| state.is_some_and(|state| state != "draining"))? {
        Some(disk) if disk["state"] == "up" => {
            print_line(format_args!(
                "added {path}; data is being rebalanced onto it, and `kos status` shows the progress"
            ));
            if LocalMembership::load(node)?.map_or(Ok(false), |joined| joined.is_local_cluster(node))? {
                print_line(
                    "note: a cluster member stores only file data on an added disk, and no mirror of the metadata",
                );
            }
            Ok(Exit::Done)
        }
        disk => {
            let why = disk.and_then(|disk| disk["why"].as_str().map(str::to_owned)).unwrap_or_default();
            let word = shell_quote(dir.path.as_os_str());
            Err(Failure::new(format!(
                "cannot store data in {path}: {why}; to remove it from the node, run: kos disk drain {word}"
            )))
        }
    }
}

/// Returns whether a directory is marked as a kosfs data directory but holds no data. An interrupted `kos
/// disk add` leaves such a directory.
pub(crate) fn is_vacant(dir: &DataDir, node: &DataDir) -> Outcome<bool> {
    let is_its = dir.belongs_to()?.is_none_or(|first| first == node.path);
    Ok(is_its && !dir.has_node() && ["shards", "meta"].iter().all(|name| !dir.path.join(name).exists()))
}

/// Returns the device that holds `dir`, or that would hold it if it were created.
pub(super) fn device_number(dir: &Path) -> Option<u64> {
    dir.ancestors().find_map(|dir| Some(dir.metadata().ok()?.dev()))
}

/// Warns if `dir` is on the same disk as another data directory, because both would be lost together.
fn warn_if_same_disk(states: &[DataDir], dir: &Path) {
    if let Some(other) = states.iter().find(|state| device_number(&state.path) == device_number(dir)) {
        let (dir, other) = (dir.display(), other.path.display());
        print_error(format_args!(
            "{dir} is on the same disk as {other}; if that disk fails, both directories are lost"
        ));
    }
}

fn drain(node: &DataDir, mut disks: Disks, dir: &Path) -> Outcome {
    let path = dir.display();
    match disks.find(dir) {
        None => {
            return Err(Failure::new(format!(
                "{path} is not a data directory of this node; run `kos disk` to list them"
            )));
        }
        Some(disk) if disk.is_removed() => {
            print_line(format_args!("{path} is empty and can be removed"));
            return Ok(Exit::Done);
        }
        Some(disk) if disk.is_draining => {}
        Some(_) => {
            check_drainable(node, &disks, dir)?;
            check_drain_space(node, &disks, dir)?;
            disks.start_drain(dir);
            write(&disks, node)?;
        }
    }
    await_state(node, dir, |state| state.is_none_or(|state| state == "draining"))?;
    print_line(format_args!(
        "moving the data in {path} to the other disks; `kos disk` shows when the disk can be removed"
    ));
    if dir == node.path {
        print_line(format_args!("{path} is the first data directory; {LEAVE_FIRST}"));
    }
    Ok(Exit::Done)
}

/// Checks that the node can do without `dir`.
fn check_drainable(node: &DataDir, disks: &Disks, dir: &Path) -> Outcome<()> {
    let reported = reported_disks(node).unwrap_or_default();
    let has_failed = |dir: &Path| find(&reported, dir).is_some_and(|disk| disk["state"] == "failed");
    let why = if !disks.all().iter().any(|disk| disk.is_active() && disk.dir != dir && !has_failed(&disk.dir))
    {
        "the node has no other disk that works; add one first: kos disk add DIR"
    } else if dir == node.path && !nodes::local_dirs(node)?.is_empty() {
        "it contains the additional nodes of `kos up --nodes`"
    } else {
        return Ok(());
    };
    Err(Failure::new(format!("cannot drain {}: {why}", dir.display())))
}

/// Checks that the node's other disks have space for the data in `dir`. In a cluster, a lack of space causes only a
/// warning, because draining a failing disk still keeps new data away from it.
fn check_drain_space(node: &DataDir, disks: &Disks, dir: &Path) -> Outcome<()> {
    let space = |dir: &Path| Some((disk_of(dir).ok()?, space(dir)?.1));
    let Some((own, _)) = space(dir) else { return Ok(()) };
    let used = disks.all().iter().filter(|disk| disk.is_active() && disk.dir != dir);
    let mut free: Vec<_> = used.filter_map(|disk| space(&disk.dir)).collect();
    free.sort_unstable();
    free.dedup_by_key(|(device, _)| *device);
    let reported = reported_disks(node).and_then(|all| find(&all, dir)).unwrap_or_default();
    let stored = reported["bytes_shards"].as_u64().unwrap_or_default();
    let free_bytes = free.iter().map(|(_, bytes)| bytes).sum::<u64>();
    if free.iter().any(|(device, _)| *device == own) || stored <= free_bytes {
        return Ok(());
    }
    let (dir, stored, free_bytes) = (dir.display(), gib(stored), gib(free_bytes));
    let shortage = format!(
        "it holds {stored} GiB, but the other disks have only {free_bytes} GiB free; delete files, or add a disk: kos \
         disk add DIR"
    );
    let nodes = status_file::read_local(node).and_then(|body| Some(body["nodes"].as_array()?.len()));
    if nodes.is_none_or(|nodes| nodes <= 1) {
        return Err(Failure::new(format!("cannot drain {dir}: {shortage}")));
    }
    // The leader can rebuild the shards of a failed disk on other machines.
    if reported["state"] != "failed" {
        print_error(format_args!("the drain of {dir} cannot finish yet: {shortage}"));
    }
    Ok(())
}

/// Returns the daemon's status of each disk, or `None` if the daemon does not report disks.
fn reported_disks(node: &DataDir) -> Option<Vec<Value>> {
    status_file::read_local(node)?.get("disks")?.as_array().cloned()
}

fn find(all: &[Value], dir: &Path) -> Option<Value> {
    all.iter().find(|disk| disk["dir"] == *dir.to_string_lossy()).cloned()
}

/// Waits until the disk's reported state satisfies `is_wanted`, and returns the disk's status.
fn await_state(
    node: &DataDir,
    dir: &Path,
    is_wanted: impl Fn(Option<&str>) -> bool,
) -> Outcome<Option<Value>> {
    let start = Instant::now();
    while start.elapsed() < APPLY_TIMEOUT {
        if let Some(all) = reported_disks(node) {
            let disk = find(&all, dir);
            if is_wanted(disk.as_ref().and_then(|disk| disk["state"].as_str())) {
                return Ok(disk);
            }
        }
        std::thread::sleep(POLL);
    }
    let (limit, log) = (APPLY_TIMEOUT.as_secs(), node.log_file());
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

/// Returns the device that holds a directory. This is the source of its filesystem, as mount(8) shows it.
fn device(table: &[mounts::MountEntry], dir: &Path) -> Option<String> {
    let above = table.iter().filter(|mount| dir.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.components().count()).map(|mount| mount.source.clone())
}

fn list(node: &DataDir, disks: &Disks, is_running: bool, as_json: bool) {
    let (reported, table) = (
        reported_disks(node).filter(|_| is_running).unwrap_or_default(),
        mounts::table().unwrap_or_default(),
    );
    // Keep showing a drained directory until the directory itself is deleted.
    let visible = disks.all().iter().filter(|disk| !disk.is_removed() || disk.dir.exists());
    let one = |disk: &Disk| {
        // The daemon may know the primary data directory by a different path.
        let is_unlisted =
            |one: &&Value| one["dir"].as_str().is_some_and(|dir| disks.find(dir.as_ref()).is_none());
        let own = || reported.iter().find(is_unlisted).filter(|_| disk.dir == node.path).cloned();
        let mut body = find(&reported, &disk.dir).or_else(own).unwrap_or_else(|| {
            let state = match (disk.is_removed(), is_running) {
                (true, _) => "gone",
                (false, true) => "starting",
                (false, false) => "down",
            };
            json!({ "dir": disk.dir.to_string_lossy(), "state": state, "bytes_shards": null })
        });
        if disk.is_draining && disk.dir == node.path && body["why"].is_null() {
            body["why"] = LEAVE_FIRST.into();
        }
        let space = space(&disk.dir);
        body["dir"] = disk.dir.to_string_lossy().into();
        body["device"] = device(&table, &disk.dir).into();
        body["bytes_total"] = space.map(|(total, _)| total).into();
        body["bytes_free"] = space.map(|(_, free)| free).into();
        body
    };
    let all: Vec<Value> = visible.map(one).collect();
    if as_json {
        print_line(format_args!("{:#}", json!({ "disks": all })));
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
    print_line(table::render(&rows, None));
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    fn states(paths: &[&str]) -> Vec<DataDir> {
        paths.iter().map(|path| DataDir { given: path.into(), path: path.into() }).collect()
    }

    #[test]
    fn first_directory_identifies_all_disks() {
        let known = Disks::initial(&["/a", "/b", "/c"].map(PathBuf::from));
        let start = |given: &[&str]| {
            let given = states(given);
            let disks = resolve_list(&given, Some(known.clone()))?;
            Ok(active_dirs(&disks, &given)?.into_iter().map(|state| state.path).collect::<Vec<_>>())
        };
        for given in [&["/a"][..], &["/a", "/b"], &["/a", "/c", "/b"]] {
            assert_eq!(
                start(given).map_err(|failure: Failure| failure.message),
                Ok(known.dirs()),
                "{given:?}"
            );
        }
        assert!(start(&["/a", "/d"]).is_err_and(|failure| failure.message.contains("kos disk add /d")));
        assert!(
            start(&["/x"]).is_err_and(|failure| failure.message.contains("--state /a --state /b --state /c"))
        );
    }

    #[test]
    fn drained_disk_on_command_line_is_ignored() {
        let mut known = Disks::initial(&["/a", "/b"].map(PathBuf::from));
        known.start_drain(Path::new("/b"));
        known.mark_removed(Path::new("/b"));
        let given = states(&["/moved", "/b"]);
        let disks = resolve_list(&given, Some(known)).unwrap_or_else(|failure| panic!("{}", failure.message));
        let start = active_dirs(&disks, &given).unwrap_or_else(|failure| panic!("{}", failure.message));
        assert_eq!(start.iter().map(|state| &*state.path).collect::<Vec<_>>(), [Path::new("/moved")]);
    }
}
