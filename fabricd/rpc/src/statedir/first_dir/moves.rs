//! Makes another data directory the first one. Every step can be repeated after a crash.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_types::state_files::{
    CLUSTER_FILES, LEARNER_MARKER, METADATA_DIR, RAFT_STATE_DRAFT, RAFT_STATE_FILE, RETURNED_DRAFT,
    RETURNED_PREFIX,
};
use kos_types::{atomic_file, disk_probe, ignore_not_found};
use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::survey::{Survey, on_each};
use super::{identity, is_lost, redirects};
use crate::statedir::cluster_files::{JOINED, MARKER, REPLICA_DIR, pack_for_replicas};
use crate::statedir::disks::{Disks, IDENTITY_COPY, LIST, LOCK, PRIMARY_LINK, remove_entry};
use crate::statedir::{local_nodes, members};

/// The mount point of the memory tier.
const RAM: &str = "ram";
/// Marks a memory tier that a move had to leave behind, and that only the administrator may unmount.
const STRANDED: &str = "KOSFS-STRANDED";
/// The files that describe a running daemon.
const RUNTIME_FILES: [&str; 3] = ["run.json", "status.json", "kos.sock"];
/// The amount by which a move raises the list's version. The lost directory may hold changes of the list that no
/// other directory has received.
const VERSION_STEP: u64 = 1000;
/// How long a directory may take to answer a probe, or to store its copy of the list.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// If the first data directory is lost, moves to the working directory with the newest copy of the identity.
pub(super) fn replace_lost(survey: &mut Survey) -> io::Result<()> {
    let lost = survey.list.first().to_owned();
    if survey.list.secondaries().next().is_none() || !is_lost(&lost) {
        return Ok(());
    }
    let others =
        survey.list.secondaries().map(|disk| disk.dir.clone()).filter(|dir| survey.found.contains_key(dir));
    // A standalone node of release 0.3.0 has no copy of its identity, but can continue from a metadata mirror.
    let usable = on_each(others, WRITE_TIMEOUT, |dir| {
        let copied = dir.join(IDENTITY_COPY).metadata().and_then(|file| file.modified()).ok();
        ((copied.is_some() || dir.join(METADATA_DIR).exists()) && disk_probe::check(dir).is_ok())
            .then_some(copied)
    })?;
    let is_active = |dir: &Path| survey.list.find(dir).is_some_and(|disk| disk.is_active());
    let best = usable.iter().rev().max_by_key(|(dir, copied)| (copied.is_some(), is_active(dir), **copied));
    let Some((to, _)) = best else { return Ok(()) };

    let guard = File::open(to)?;
    guard.lock()?;
    if let Some(list) = Disks::read(to)?.filter(|list| list.version() > survey.list.version()) {
        // Another process has just made this move.
        survey.list = list;
        return Ok(());
    }
    identity::install(to)?;
    if let Err(e) = share_memory_tier(&lost, to) {
        let ram = lost.join(RAM);
        kos_types::log!(
            "kosfs: cannot continue with the memory tier: {e}; unsynced files may be reported as lost, and their data \
             stays in {}",
            ram.display()
        );
        if let Err(e) = File::create(ram.join(STRANDED)) {
            kos_types::log!("kosfs: cannot protect {} from being unmounted: {e}", ram.display());
        }
    }
    let mut former = redirects::former_dirs(to);
    former.retain(|dir| dir != to && *dir != lost);
    former.push(lost.clone());
    survey.list = commit(&survey.list, to, &former)?;
    kos_types::log!(
        "kosfs: {} is missing or has failed, so {} is now the first data directory",
        lost.display(),
        to.display()
    );
    Ok(())
}

/// Moves the files of a stopped node from its first data directory to the data directory `to`.
///
/// # Errors
/// If the files cannot be copied. The first data directory is then unchanged.
pub fn move_to(list: &Disks, to: &Path) -> io::Result<()> {
    let from = list.first();
    if !local_nodes::list(from)?.is_empty() {
        return Err(io::Error::other("the first data directory contains the additional nodes of --nodes"));
    }
    // A standalone node keeps a metadata mirror on each disk, whereas a member has only one shard index.
    let is_member = from.join(JOINED).try_exists()?;
    let stays = |name: &str| {
        [MARKER, LIST, PRIMARY_LINK, LOCK, RAM, IDENTITY_COPY, disk_probe::FILE, "shards", "lost+found"]
            .contains(&name)
            || RUNTIME_FILES.contains(&name)
            || name == METADATA_DIR && !is_member
    };
    let mut names =
        fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| !name.to_str().is_some_and(stays));
    let discard = || {
        let databases = [REPLICA_DIR, METADATA_DIR].into_iter().filter(|_| is_member);
        databases
            .map(|name| to.join(name))
            .try_for_each(|path| remove_entry(&path))
            .and_then(|()| identity::remove(to))
    };
    discard()?;
    let copied = names.iter().try_for_each(|name| copy(&from.join(name), &to.join(name)));
    if let Err(e) = copied
        .and_then(|()| Ok(rustix::fs::syncfs(File::open(to)?)?))
        .and_then(|()| share_memory_tier(from, to))
    {
        return discard().and(Err(e));
    }
    let mut former = redirects::former_dirs(from);
    former.retain(|dir| dir != to);
    former.extend(list.find(from).filter(|disk| disk.is_draining).map(|disk| disk.dir.clone()));
    let list = commit(list, to, &former)?;
    redirects::remove(to)?;
    names.iter().try_for_each(|name| remove_entry(&from.join(name)))?;
    demote(&list, from)
}

/// Puts a move into effect, and returns the new list. `former` lists the paths to redirect.
fn commit(before: &Disks, to: &Path, former: &[PathBuf]) -> io::Result<Disks> {
    let list = before.with_first(to, VERSION_STEP);
    redirects::write(&list, former)?;
    list.write()?;
    ignore_not_found(fs::remove_file(to.join(PRIMARY_LINK)))?;
    // `kos up` updates a directory that misses this write.
    let (others, own) =
        (list.secondaries().map(|disk| disk.dir.clone()).filter(|dir| dir != before.first()), list.clone());
    on_each(others, WRITE_TIMEOUT, move |dir| own.write_secondary(dir).ok())?;
    Ok(list)
}

/// Finishes the latest move while the node is stopped. The node can start even if a step fails.
pub(super) fn complete(Survey { list, found }: &Survey) {
    let first = list.first();
    let report = |dir: &Path, outcome: io::Result<()>| {
        if let Err(e) = outcome {
            kos_types::log!(
                "kosfs: cannot complete the change of the first data directory in {}: {e}",
                dir.display()
            );
        }
    };
    if let Some(own) = found.get(first).filter(|own| own.claims_first) {
        report(first, if own.list.version() < list.version() { list.write() } else { Ok(()) });
        report(first, remove_if_present(&first.join(PRIMARY_LINK)).and_then(|()| redirects::remove(first)));
    }
    for disk in list.secondaries() {
        if found.get(&disk.dir).is_some_and(|one| one.claims_first) && !super::has_failed(&disk.dir) {
            report(&disk.dir, demote(list, &disk.dir));
        }
    }
    for dir in
        redirects::former_dirs(first).iter().filter(|dir| list.secondaries().any(|disk| disk.dir == **dir))
    {
        report(dir, release_memory_tier(dir));
    }
}

/// Unlike `remove_file`, this does not wait for a frozen filesystem if the file is missing.
fn remove_if_present(path: &Path) -> io::Result<()> {
    if path.try_exists()? { fs::remove_file(path) } else { Ok(()) }
}

/// Turns a former first data directory into an additional one.
fn demote(list: &Disks, dir: &Path) -> io::Result<()> {
    let (first, replica) = (list.first(), dir.join(REPLICA_DIR));
    if replica.try_exists()? {
        hand_over_replica(dir, first)?;
        remove_entry(&replica)?;
    }
    if first.join(JOINED).try_exists()? {
        // The node has a newer shard index.
        remove_entry(&dir.join(METADATA_DIR))?;
    }
    release_memory_tier(dir)?;
    identity::remove(dir)?;
    RUNTIME_FILES.iter().try_for_each(|name| remove_entry(&dir.join(name)))?;
    list.write_secondary(dir)?;
    remove_entry(&dir.join(LIST))?;
    File::open(dir)?.sync_all()
}

/// Copies the replica directory of the former first directory `dir` to `first`, where the daemon examines it.
fn hand_over_replica(dir: &Path, first: &Path) -> io::Result<()> {
    let (replica, own) = (dir.join(REPLICA_DIR), first.join(REPLICA_DIR));
    let version = Disks::read(dir)?.map_or(0, |list| list.version());
    let (draft, returned) = (own.join(RETURNED_DRAFT), own.join(format!("{RETURNED_PREFIX}{version}")));
    if !returned.try_exists()? {
        remove_entry(&draft)?;
        let copied = copy(&replica, &draft).and_then(|()| Ok(rustix::fs::syncfs(File::open(first)?)?));
        copied.or_else(|e| remove_entry(&draft).and(Err(e)))?;
        fs::rename(&draft, &returned)?;
        File::open(&own)?.sync_all()?;
    }
    // The identity of a leader has no cluster files, because a leader keeps them unpacked. Without them, this machine
    // could not lead again until another one has sent them.
    if !own.join(CLUSTER_FILES).try_exists()? && !own.join(members::FILE).try_exists()? {
        let packed = fs::read(returned.join(CLUSTER_FILES)).or_else(|_| pack_for_replicas(&returned));
        ignore_not_found(packed.and_then(|packed| atomic_file::write(&own, CLUSTER_FILES, packed)))?;
    }
    // An earlier first directory lacks the votes that the node has cast in later ones.
    if redirects::former_dirs(first).last().is_some_and(|last| last == dir) {
        restore_raft_state(&returned, &own)?;
    }
    Ok(())
}

/// Goes back to the Raft state from before a move, if the node has taken no part in Raft since. That lets a cluster
/// continue after the first disks of most machines were unavailable at once.
fn restore_raft_state(returned: &Path, own: &Path) -> io::Result<()> {
    let is_unused = fs::read(own.join(LEARNER_MARKER)).is_ok_and(|progress| progress.is_empty());
    let is_complete =
        returned.join(RAFT_STATE_FILE).try_exists()? && !returned.join(LEARNER_MARKER).try_exists()?;
    if !is_unused || !is_complete {
        return Ok(());
    }
    remove_entry(&own.join(RAFT_STATE_DRAFT))?;
    for name in [RAFT_STATE_FILE, RAFT_STATE_DRAFT] {
        ignore_not_found(
            fs::read(returned.join(name)).and_then(|bytes| atomic_file::write(own, name, bytes)),
        )?;
    }
    fs::remove_file(own.join(LEARNER_MARKER))?;
    File::open(own)?.sync_all()
}

/// Returns the device of the memory tier in the data directory `dir`, if one is mounted.
fn memory_tier(dir: &Path) -> Option<u64> {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    device(&dir.join(RAM)).filter(|ram| Some(*ram) != device(dir))
}

/// Mounts the memory tier of `from` in `to` as well, because it may hold the only copy of recently closed files.
fn share_memory_tier(from: &Path, to: &Path) -> io::Result<()> {
    match (memory_tier(from), memory_tier(to)) {
        (Some(_), None) => {
            fs::create_dir_all(to.join(RAM))?;
            Ok(mount_bind(from.join(RAM), to.join(RAM))?)
        }
        (Some(own), Some(other)) if own != other => {
            Err(io::Error::other(format!("another filesystem is mounted at {}", to.join(RAM).display())))
        }
        _ => Ok(()),
    }
}

fn release_memory_tier(dir: &Path) -> io::Result<()> {
    let ram = dir.join(RAM);
    if memory_tier(dir).is_none() {
        return Ok(());
    }
    if ram.join(STRANDED).try_exists()? {
        kos_types::log!(
            "kosfs: {} may hold unsynced files; read them with `kos rescue`, then unmount it",
            ram.display()
        );
        return Ok(());
    }
    Ok(unmount(&ram, UnmountFlags::DETACH)?)
}

/// Copies a file or a directory tree with its owners, permissions and times. Sockets are left out.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let found = from.symlink_metadata()?;
    if found.is_symlink() {
        return remove_entry(to).and_then(|()| std::os::unix::fs::symlink(fs::read_link(from)?, to));
    } else if found.is_dir() {
        fs::create_dir_all(to)?;
        fs::set_permissions(to, found.permissions())?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            copy(&from.join(&name), &to.join(&name))?;
        }
    } else if found.is_file() {
        fs::copy(from, to)?;
    } else {
        return Ok(());
    }
    std::os::unix::fs::chown(to, Some(found.uid()), Some(found.gid()))?;
    File::open(to)?.set_modified(found.modified()?)
}
