//! `kos down`: asks the daemon to flush, unmount and exit, waits for it, and cleans up what it left behind.
//!
//! The command never kills the daemon forcibly, and deletes data only with `--wipe`. It first announces the stop (see
//! the `announce` module).

mod announce;
mod without_disk;

use crate::cli::{self, Exit, Failure, Outcome, print_line};
use crate::node::console;
use crate::node::data_dir::{DataDir, DataDirCondition, LOST_FOUND, MARKER};
use crate::node::encryption;
use crate::node::flush;
use crate::node::gpu_memory;
use crate::node::known_dirs;
use crate::node::machine::Machine;
use crate::node::member::local_metadata;
use crate::node::member::membership::LocalMembership;
use crate::node::memory_tier::unmount_memory_tier;
use crate::node::mount_point;
use crate::node::nodes;
use crate::node::standalone::stop::STOP_TIMEOUT;
use crate::process::daemon::{self, DaemonProcess};
use crate::process::mounts;
use kos_fuse::probe::{self, ProbeOutcome};
use kos_rpc::first_dir;
use kos_types::NodeId;
use rustix::io::Errno;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The time allowed for all mounts to flush. The daemon waits up to 10 s before it gives up on an
/// unresponsive mount, so this timeout must be longer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(12);

pub(crate) fn run(args: &cli::Down) -> Outcome {
    let place = args.at.place()?;
    stop(args, &place).or_else(|failure| {
        let Some(named) = DataDir::all(&place)?.into_iter().next() else { return Err(failure) };
        let node = named.current()?;
        let is_lost =
            !args.wipe && (first_dir::has_failed(&node.path) || node.path.try_exists().is_ok_and(|is| !is));
        if is_lost { without_disk::run(&node)?.ok_or(failure) } else { Err(failure) }
    })
}

/// Stops a standalone node, and deletes it if `check` then succeeds.
pub(crate) fn stop_and_wipe_if(place: &cli::DataDirArgs, check: impl FnOnce() -> Outcome<()>) -> Outcome<()> {
    let node = DataDir::primary(place)?;
    let _lock = node.lock()?;
    gpu_memory::stop(&node)?;
    console::stop(&node);
    flush_all_mounts(&node, DaemonProcess::find(&node)?.and_then(|daemon| daemon.run).as_ref());
    Machine::new(&node, None).stop()?;
    mount_point::restore(&node).map_err(|error| Failure::io("clean up in", &node.path, &error))?;
    check()?;
    wipe_all(&node, &[])
}

fn stop(args: &cli::Down, place: &cli::DataDirArgs) -> Outcome {
    if args.wipe {
        encryption::unlock_node(place)?;
    }
    let node = DataDir::primary(place)?;
    if node.condition()? != DataDirCondition::Initialized {
        return not_a_data_dir(&node, args.wipe);
    }
    if args.wipe {
        refuse_drained(&node, place)?;
    }
    if args.wipe && !cli::confirms(&format!("delete all data in {}?", node.path.display())) {
        return Err(Failure::new("nothing was done"));
    }
    let lock = node.lock()?;
    if node.condition()? != DataDirCondition::Initialized {
        return not_a_data_dir(&node, args.wipe);
    }
    let daemon = DaemonProcess::find(&node)?;
    let membership = LocalMembership::load(&node)?;
    let stops_filesystem = membership.as_ref().map_or(Ok(true), |joined| joined.is_local_cluster(&node))?;
    let running = match &membership {
        Some(joined) => joined.worker_name().map(|machine| (joined.mount().to_owned(), machine)),
        None => daemon
            .as_ref()
            .and_then(|daemon| Some((daemon.run.as_ref()?.mount.clone(), NodeId::FIRST.name()))),
    };
    if let Some((mount, machine)) = running.filter(|_| !(args.wipe && stops_filesystem)) {
        announce::run(&mount, &machine, args.grace);
    }
    // First stop the web console and the process that holds files in GPU memory. Both may be reading from the
    // mount.
    let had_gpu_memory = gpu_memory::stop(&node)?;
    console::stop(&node);
    let mut is_flushed = true;
    match &membership {
        _ if args.wipe => {}
        Some(joined) if !stops_filesystem => flush_additional_mounts(&node, joined)?,
        Some(joined) => is_flushed = flush_local_cluster(&node, joined)?,
        None => flush_all_mounts(&node, daemon.and_then(|daemon| daemon.run).as_ref()),
    }
    let stopped = Machine::new(&node, membership.as_ref()).stop()?;
    if stopped.was_running && !args.wipe && membership.as_ref().is_none_or(|joined| joined.addr().is_some()) {
        print_line(format_args!("the data stays in {}", node.path.display()));
    }
    if stopped.was_running && stops_filesystem {
        report_other_mounts(&node, args.wipe);
    }
    mount_point::restore(&node).map_err(|error| Failure::io("clean up in", &node.path, &error))?;
    if args.wipe {
        let given = DataDir::all(place)?;
        wipe_all(&node, &given)?;
        given.iter().take(1).chain([&node]).try_for_each(known_dirs::forget)?;
    }
    encryption::lock_node(&node, lock)?;
    if !(args.wipe || is_flushed && stopped.is_flushed) {
        return Err(unflushed(&node));
    }
    if stopped.was_running || had_gpu_memory || args.wipe {
        return Ok(Exit::Done);
    }
    Err(Failure::not_running(format!(
        "not running: no daemon uses {}; to start one, run: kos up",
        node.path.display()
    )))
}

/// Refuses to wipe a node through the path of a drained first directory. The user may mean only that directory.
fn refuse_drained(node: &DataDir, place: &cli::DataDirArgs) -> Outcome<()> {
    let named = DataDir::all(place)?.swap_remove(0).path;
    if !first_dir::former_dirs(&node.path).contains(&named) || node.disk_paths()?.contains(&named) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{} was drained, and nothing was wiped; to delete the whole filesystem, give --state {}",
        named.display(),
        cli::shell_quote(node.path.as_os_str())
    )))
}

/// Flushes every mount of a cluster whose nodes all run on this machine, because no leader will remain. Returns whether
/// this machine's mount confirmed the flush.
fn flush_local_cluster(node: &DataDir, joined: &LocalMembership) -> Outcome<bool> {
    let Some(responds) = joined.mount_responds()? else { return Ok(true) };
    for dir in nodes::local_dirs(node)?.iter().chain([node]).filter(|_| responds) {
        let Some(leader) = local_metadata::local_leader_dir(dir)? else { continue };
        let run = leader.run_file().map_err(|error| Failure::io("read", &leader.path, &error))?;
        flush_all_mounts(&leader, run.as_ref());
    }
    let flushed = probe::fsync(joined.mount(), STOP_TIMEOUT, |_waited| ());
    let flushed = flushed.map_err(|error| Failure::io("flush", joined.mount(), &error))?;
    // `ENOTCONN` means that the mount's process had died before this command.
    Ok(matches!(flushed, ProbeOutcome::Fuse | ProbeOutcome::Error(Errno::NOTCONN)))
}

/// Flushes mounts such as `/home`. They stay mounted and keep trying, so a failure is only a warning.
fn flush_additional_mounts(node: &DataDir, joined: &LocalMembership) -> Outcome<()> {
    for point in super::sync::additional_mounts(node, joined)? {
        let flushed = probe::fsync(&point, FLUSH_TIMEOUT, |_waited| ());
        if flushed.map_err(|error| Failure::io("flush", &point, &error))? != ProbeOutcome::Fuse {
            cli::print_error(format_args!(
                "warning: the buffered writes of {} could not be flushed",
                point.display()
            ));
        }
    }
    Ok(())
}

fn unflushed(node: &DataDir) -> Failure {
    Failure::new(format!(
        "kosfs has stopped without confirming that all data was flushed; data written before an fsync is safe; see {}",
        node.path.join("log/mount.log").display()
    ))
}

/// Flushes all mounts and warns about unresponsive ones.
fn flush_all_mounts(node: &DataDir, run: Option<&daemon::RunFile>) {
    let Some(run) = run else { return };
    match flush::all_mounts(node, run, FLUSH_TIMEOUT) {
        Ok(flushed) => flushed.warn_unresponsive(),
        Err(failure) => cli::print_error(failure.message),
    }
}

/// Tells the user about other mounts on this machine that use the stopped daemon. `kos down` does not unmount
/// them. Their requests wait for the daemon to start again, and fail with `EIO` after a timeout.
fn report_other_mounts(node: &DataDir, wipes: bool) {
    let how = if wipes { "its data was deleted" } else { "access waits until you run `kos up`" };
    let socket = node.path.join("kos.sock");
    // Ignore an unreadable mount table, because this output is only informational.
    for mount in mounts::table().unwrap_or_default().into_iter().filter(mounts::MountEntry::is_kosfs) {
        let source = mounts::socket_of(&mount.source);
        if source.is_some_and(|path| path == socket) {
            print_line(format_args!(
                "{} is still mounted from this node: {how}; to unmount it, run: umount {}",
                mount.point.display(),
                cli::shell_quote(mount.point.as_os_str())
            ));
        }
    }
}

fn not_a_data_dir(node: &DataDir, wipe: bool) -> Outcome {
    let line = format!(
        "not running: {} is not a kosfs data directory; select the node with --state DIR",
        node.path.display()
    );
    if wipe {
        known_dirs::forget(node)?;
        print_line(line);
        return Ok(Exit::Done);
    }
    Err(Failure::not_running(line))
}

/// Empties all directories of a stopped node. Everything is checked before anything is deleted.
fn wipe_all(node: &DataDir, given: &[DataDir]) -> Outcome<()> {
    let failed = |error: io::Error| Failure::io("wipe", &node.path, &error);
    let mut data_dirs = vec![node.clone()];
    for path in node.disk_paths()? {
        data_dirs.push(DataDir::resolve(&path).map_err(failed)?);
    }
    data_dirs.extend_from_slice(given);
    data_dirs.sort_by(|one, other| one.path.cmp(&other.path));
    data_dirs.dedup_by(|one, other| one.path == other.path);
    let mut ours = Vec::new();
    for data_dir in data_dirs {
        if data_dir.condition()? != DataDirCondition::Initialized {
            continue;
        }
        // Check that the directory still belongs to this node. Someone may have emptied it and started
        // another node in it.
        let has_own_node = data_dir.path != node.path && !data_dir.disk_paths()?.is_empty();
        if has_own_node && !given.iter().any(|given| given.path == data_dir.path) {
            print_line(format_args!(
                "did not wipe {}: it now belongs to another node",
                data_dir.path.display()
            ));
            continue;
        }
        if has_own_node || data_dir.belongs_to()?.is_some_and(|first| first != node.path) {
            return Err(Failure::new(format!(
                "{} belongs to another node; nothing was wiped",
                data_dir.path.display()
            )));
        }
        for other in nodes::local_dirs(&data_dir)? {
            unmount_memory_tier(&other)?;
        }
        unmount_memory_tier(&data_dir)?;
        refuse_mounts_inside(&data_dir)?;
        ours.push(data_dir);
    }
    first_dir::forget_redirects(&node.path).map_err(failed)?;
    // Wipe the primary data directory last. It contains the list of the other directories, which is needed to
    // repeat an interrupted wipe.
    ours.sort_by_key(|data_dir| data_dir.path == node.path);
    for data_dir in ours {
        wipe(&data_dir.path).map_err(|error| Failure::io("wipe", &data_dir.path, &error))?;
        print_line(format_args!("wiped {}", data_dir.path.display()));
    }
    Ok(())
}

fn refuse_mounts_inside(data_dir: &DataDir) -> Outcome<()> {
    let table =
        mounts::table().map_err(|error| Failure::new(format!("cannot read the table of mounts: {error}")))?;
    let inside =
        table.iter().find(|mount| mount.point.starts_with(&data_dir.path) && mount.point != data_dir.path);
    inside.map_or(Ok(()), |mount| {
        let point = mount.point.display();
        Err(Failure::new(format!(
            "{point} is a mount point inside the data directory; nothing was wiped; unmount it first"
        )))
    })
}

/// Deletes the contents of a data directory. Everything in it belongs to kosfs, because kosfs initializes
/// only empty directories.
///
/// The `MARKER` file identifies the directory as a kosfs data directory. It is deleted last, so that an
/// interrupted wipe can be repeated.
fn wipe(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name() == MARKER || entry.file_name() == LOST_FOUND {
            continue;
        }
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        } else {
            std::fs::remove_file(entry.path())?;
        }
    }
    std::fs::remove_file(dir.join(MARKER))
}
