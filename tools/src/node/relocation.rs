//! Chooses the first data directory when `kos up` starts a node. `kos_rpc::first_dir` carries out the moves.

use std::path::Path;

use kos_rpc::{Disks, first_dir};

use crate::cli::{Failure, Outcome, print_error, print_line};
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::disk::device_number;
use crate::node::member::membership::LocalMembership;
use crate::node::{encryption, fstab};
use crate::process::daemon;
use crate::process::mount_servers::MountServer;

/// Returns the directories from the command line (`given`), with the node's first data directory in front.
pub(super) fn settle(mut given: Vec<DataDir>) -> Outcome<Vec<DataDir>> {
    let named = given[0].clone();
    let failed = |error| Failure::io("start the node in", &named.path, &error);
    let mut first = named.current()?;
    if !daemon::has_daemon(&first).map_err(failed)? {
        let paths: Vec<_> = given.iter().map(|dir| dir.path.clone()).collect();
        first = named.or_other(&first_dir::settle(&paths).map_err(failed)?)?;
        first = make_planned_move(&named, first)?;
    }
    if first.path != named.path {
        print_line(format_args!("the first data directory is now {}", first.path.display()));
        given.retain(|dir| dir.path != first.path);
        given.insert(0, first);
    }
    Ok(given)
}

/// Leaves a draining first directory, or returns to the directory that the user has `named` once it works again.
fn make_planned_move(named: &DataDir, first: DataDir) -> Outcome<DataDir> {
    let wants_move = |disks: &Disks| first.path != named.path || disks.all()[0].is_draining;
    if first.disks().ok().flatten().as_ref().is_none_or(|disks| !wants_move(disks)) {
        return Ok(first);
    }
    let _lock = first.lock()?;
    let Some(disks) = first.disks()?.filter(wants_move) else { return Ok(first) };
    let failed = |error| Failure::io("find the processes of", &first.path, &error);
    if !daemon::all(&first).map_err(failed)?.is_empty()
        || !MountServer::all(&first).map_err(failed)?.is_empty()
    {
        if disks.all()[0].is_draining {
            print_error(format_args!(
                "the node stays in {}, because kosfs processes still use that directory; unmount this machine's other \
                 kosfs mounts, and then run `kos down` and `kos up`",
                first.path.display()
            ));
        }
        return Ok(first);
    }
    let Some(to) = choose_target(named, &first, &disks)? else { return Ok(first) };
    if let Err(error) = first_dir::move_to(&disks, &to.path) {
        // The error may have occurred after the move took effect.
        if !to.has_node() {
            print_error(format_args!("cannot make {} the first data directory: {error}", to.path.display()));
            return Ok(first);
        }
        print_error(format_args!("cannot clean up {}: {error}", first.path.display()));
    }
    Ok(to)
}

fn choose_target(named: &DataDir, first: &DataDir, disks: &Disks) -> Outcome<Option<DataDir>> {
    let works = |dir: &DataDir| {
        !first_dir::has_failed(&dir.path)
            && dir.belongs_to().is_ok_and(|owner| owner.is_some_and(|owner| disks.find(&owner).is_some()))
    };
    let mut active = disks.secondaries().filter(|disk| disk.is_active());
    if active.clone().any(|disk| disk.dir == named.path) {
        let mut named = named.clone();
        // A member's Raft state must not be written below the mount point of a disk that may return. A standalone
        // node has mirrors that reveal the newest metadata.
        let is_new = matches!(named.condition(), Ok(DataDirCondition::Missing | DataDirCondition::Empty));
        // An empty directory on the root filesystem is probably the mount point of a disk that is still missing.
        let is_mount_point = device_number(&named.path) == device_number(Path::new("/"))
            && device_number(&named.path) != device_number(&first.path);
        if is_new
            && !is_mount_point
            && LocalMembership::load(first)?.is_none()
            && fstab::unmounted(&named.path)?.is_none()
        {
            if let Err(failure) = encryption::prepare(&named.path) {
                print_error(format_args!("{}; the node stays in {}", failure.message, first.path.display()));
                return Ok(None);
            }
            named.create()?;
            disks
                .write_secondary(&named.path)
                .map_err(|error| Failure::io("write to", &named.path, &error))?;
        }
        if works(&named) {
            return Ok(Some(named));
        }
    }
    let dir = |path: &std::path::PathBuf| DataDir { given: path.clone(), path: path.clone() };
    Ok(active.find(|disk| disks.all()[0].is_draining && works(&dir(&disk.dir))).map(|disk| dir(&disk.dir)))
}
