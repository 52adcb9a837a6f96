//! `kos down`: asks the daemon to flush, unmount and exit, waits for it, and cleans up what it left behind.
//!
//! The command never kills the daemon forcibly, and deletes data only with `--wipe`. On a cluster member,
//! `risks` first warns if stopping the machine endangers the cluster.

mod risks;

use crate::cli::{self, Exit, Failure, Outcome, say};
use crate::console;
use crate::daemon::{self, Daemon};
use crate::flush;
use crate::gpu_memory;
use crate::ground;
use crate::join::Joined;
use crate::mounts;
use crate::nodes;
use crate::notify::Patience;
use crate::state::{Condition, LOST_FOUND, MARKER, State};
use crate::status;
use crate::up::PROBE_LIMIT;
use kos_fuse::probe;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

const STOP_LIMIT: Duration = Duration::from_secs(60);
/// The time allowed for all mounts to flush. It exceeds the 10 s after which the daemon evicts an
/// unresponsive mount.
const FLUSH_LIMIT: Duration = Duration::from_secs(12);
const PROGRESS: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);
/// The maximum number of stacked dead mounts that are removed from one directory.
const STACKED_MAX: usize = 16;

pub(crate) fn run(args: &cli::Down) -> Outcome {
    let place = args.at.place()?;
    let node = State::of_node(&place)?;
    if node.condition()? != Condition::Ours {
        return nothing_there(&node, args.wipe);
    }
    if args.wipe && !cli::confirms(&format!("delete all data in {}?", node.path.display())) {
        return Err(Failure::new("nothing was done"));
    }
    let lock = node.lock()?;
    if node.condition()? != Condition::Ours {
        return nothing_there(&node, args.wipe);
    }
    let daemon = Daemon::find(&node)?;
    // Stop the GPU memory process and the console first, because they may be reading from the mount.
    let held = gpu_memory::stop(&node)?;
    console::stop(&node);
    let did_something = if let Some(joined) = Joined::of(&node)? {
        // Without a leader there is no status, and nothing left to warn of.
        if let Some(cluster) = status::if_prompt(joined.mount()) {
            risks::warnings(&cluster, &kos_rpc::own_host()).into_iter().for_each(cli::complain);
        }
        joined.down(&node)?
    } else {
        end_node(&node, daemon.as_ref(), args.wipe)?
    };
    ground::give_back(&node).map_err(|error| Failure::at("clean up in", &node.path, &error))?;
    if args.wipe {
        wipe_all(&node, &State::all(&place)?)?;
    }
    drop(lock);
    if did_something || held || args.wipe {
        return Ok(Exit::Done);
    }
    Err(Failure::not_running(format!(
        "not running: no daemon uses {}; to start one, run: kos up",
        node.path.display()
    )))
}

/// Stops a node, its mount and the other nodes on this machine. Returns whether there was anything to stop or
/// clean up.
fn end_node(node: &State, daemon: Option<&Daemon>, wipes: bool) -> Outcome<bool> {
    let did_something = match daemon {
        Some(daemon) => {
            if !wipes {
                flush_others(node, daemon);
            }
            stop(node, daemon)?;
            let stays =
                if wipes { String::new() } else { format!("; the data stays in {}", node.path.display()) };
            say(format_args!("stopped (pid {}){stays}", daemon.pid));
            name_other_mounts(node, wipes);
            true
        }
        None => clean_leftovers(node, None)?,
    };
    // Stop the other nodes last, after the leader has flushed its data to them.
    let others = nodes::stop(nodes::here(node)?)?;
    if others > 0 {
        say(format_args!("stopped {others} more nodes"));
    }
    Ok(others > 0 || did_something)
}

/// Flushes all mounts and warns about unresponsive ones. The daemon flushes them once more when it exits.
fn flush_others(node: &State, daemon: &Daemon) {
    let Some(run) = &daemon.run else { return };
    match flush::all_mounts(node, run, FLUSH_LIMIT) {
        Ok(flushed) => flushed.name_silent(),
        Err(failure) => cli::complain(failure.line),
    }
}

/// Lists the node's other local mounts, which stay mounted. Their requests wait for the daemon to return, and
/// fail with `EIO` after a timeout.
fn name_other_mounts(node: &State, wipes: bool) {
    let how = if wipes { "its data was deleted" } else { "access waits until you run `kos up`" };
    let socket = node.path.join("kos.sock");
    // Ignore an unreadable mount table, because this output is only informational.
    for mount in mounts::table().unwrap_or_default().into_iter().filter(mounts::Mount::is_kosfs) {
        let source = mounts::socket_of(&mount.source);
        if source.is_some_and(|path| path == socket) {
            say(format_args!(
                "{} is still mounted from this node: {how}; to unmount it, run: umount {}",
                mount.point.display(),
                cli::shell_word(mount.point.as_os_str())
            ));
        }
    }
}

fn nothing_there(node: &State, wipe: bool) -> Outcome {
    let line = format!(
        "not running: {} is not a kosfs data directory; select the node with --state DIR",
        node.path.display()
    );
    if wipe {
        say(line);
        return Ok(Exit::Done);
    }
    Err(Failure::not_running(line))
}

fn stop(node: &State, daemon: &Daemon) -> Outcome<()> {
    let pid = daemon.pid;
    match daemon.terminate(node) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(Failure::new(format!(
                "no permission to stop fabricd (pid {pid}); run: {}",
                cli::sudo_line()
            )));
        }
        // Ignore the error if the daemon has exited in the meantime.
        Err(error) if daemon.lives(node) => {
            return Err(Failure::new(format!("cannot stop fabricd (pid {pid}): {error}")));
        }
        _ => {}
    }
    await_end(node, daemon)?;
    // The daemon stops its agents, but an agent that was still starting may have missed the request.
    daemon::end_agents(node).map_err(|error| Failure::at("stop the agents of", &node.path, &error))?;
    // The daemon removes `run.json` on a clean exit.
    let unclean = node.run().ok().flatten().is_some_and(|run| daemon.wrote(&run));
    clean_leftovers(node, daemon.run.as_ref().map(|run| run.mount.as_path()))?;
    if unclean {
        return Err(Failure::new(format!(
            "fabricd (pid {pid}) exited without confirming that all data was flushed; data written before \
             an fsync is safe; see {}",
            node.log_file().display()
        )));
    }
    Ok(())
}

fn await_end(node: &State, daemon: &Daemon) -> Outcome<()> {
    let start = Instant::now();
    let mut patience = Patience::new(STOP_LIMIT);
    let mut told = Duration::ZERO;
    while daemon.lives(node) {
        let waited = start.elapsed();
        if patience.is_over(|| Some(daemon.pid)) {
            let (pid, limit, log) = (daemon.pid, waited.as_secs(), node.log_file());
            return Err(Failure::new(format!(
                "fabricd (pid {pid}) is still flushing data after {limit} s; run `kos down` again to keep \
                 waiting; see {}",
                log.display()
            )));
        }
        if waited >= told + PROGRESS {
            told = waited;
            say(format_args!(
                "waiting for fabricd (pid {}) to flush and unmount ({} s)",
                daemon.pid,
                waited.as_secs()
            ));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

/// Removes what a stopped daemon left behind: agents, dead mounts (at its mount point and at `also`),
/// `run.json`, and the mount point if `kos up` created it. Returns whether there was anything to clean up.
pub(crate) fn clean_leftovers(node: &State, also: Option<&Path>) -> Outcome<bool> {
    let failed = |error: io::Error| Failure::at("clean up after the last run in", &node.path, &error);
    let agents = daemon::end_agents(node).map_err(failed)?;
    let mut any = agents > 0;
    if any {
        let what = if agents == 1 { "an agent".to_owned() } else { format!("{agents} agents") };
        say(format_args!("stopped {what} that the previous daemon left running"));
    }
    if let Some(run) = node.run().map_err(failed)? {
        say(format_args!(
            "the last daemon (pid {}) ended without a clean stop; cleaning up after it",
            run.pid
        ));
        unmount_dead(&run.mount)?;
        any = true;
    }
    // Remove `run.json` even if it could not be parsed.
    node.forget_run().map_err(failed)?;
    if let Some(dir) = also {
        any |= unmount_dead(dir)?;
    }
    any |= ground::remove_made(node).map_err(failed)?;
    Ok(any)
}

fn unmount_dead(dir: &Path) -> Outcome<bool> {
    let failed = |error: io::Error| Failure::at("unmount the dead mount at", dir, &error);
    let dir = mounts::resolve(dir).map_err(failed)?;
    for nth in 0..STACKED_MAX {
        let Some(mount) = mounts::at(&dir).map_err(failed)?.filter(mounts::Mount::is_kosfs) else {
            return Ok(nth > 0);
        };
        if !probe::statfs(&dir, PROBE_LIMIT).map_err(failed)?.is_dead() {
            return Ok(nth > 0);
        }
        mounts::detach(&mount).map_err(failed)?;
        say(format_args!("unmounted the dead kosfs mount at {}", dir.display()));
    }
    Err(failed(io::Error::other("too many mounts are stacked on this directory")))
}

/// Empties all directories of a stopped node. Everything is checked before anything is deleted.
fn wipe_all(node: &State, given: &[State]) -> Outcome<()> {
    let failed = |error: io::Error| Failure::at("wipe", &node.path, &error);
    let mut states = vec![node.clone()];
    for path in node.members()? {
        states.push(State::at(&path).map_err(failed)?);
    }
    states.extend_from_slice(given);
    states.sort_by(|one, other| one.path.cmp(&other.path));
    states.dedup_by(|one, other| one.path == other.path);
    let mut ours = Vec::new();
    for state in states {
        if state.condition()? != Condition::Ours {
            continue;
        }
        // The directory may have been emptied and reused for another node.
        let has_own_node = state.path != node.path && !state.members()?.is_empty();
        if has_own_node && !given.iter().any(|given| given.path == state.path) {
            say(format_args!("did not wipe {}: it now belongs to another node", state.path.display()));
            continue;
        }
        if has_own_node || state.belongs_to()?.is_some_and(|first| first != node.path) {
            return Err(Failure::new(format!(
                "{} belongs to another node; nothing was wiped",
                state.path.display()
            )));
        }
        for other in nodes::local_dirs(&state)? {
            give_memory_back(&other)?;
        }
        give_memory_back(&state)?;
        refuse_mounts_inside(&state)?;
        ours.push(state);
    }
    // Wipe the first data directory last. It lists the others, so an interrupted wipe can be repeated.
    ours.sort_by_key(|state| state.path == node.path);
    for state in ours {
        wipe(&state.path).map_err(|error| Failure::at("wipe", &state.path, &error))?;
        say(format_args!("wiped {}", state.path.display()));
    }
    Ok(())
}

/// Unmounts the memory tier that a killed daemon left behind.
pub(crate) fn give_memory_back(state: &State) -> Outcome<()> {
    if crate::memory_tier::is_mounted(state)? {
        let ram = state.path.join("ram");
        // Unmount lazily, because programs may still be reading cached sealed files. That memory is freed
        // when they close the files.
        rustix::mount::unmount(&ram, rustix::mount::UnmountFlags::DETACH)
            .map_err(|errno| Failure::at("unmount", &ram, &errno.into()))?;
    }
    Ok(())
}

fn refuse_mounts_inside(state: &State) -> Outcome<()> {
    let table =
        mounts::table().map_err(|error| Failure::new(format!("cannot read the table of mounts: {error}")))?;
    let inside = table.iter().find(|mount| mount.point.starts_with(&state.path) && mount.point != state.path);
    inside.map_or(Ok(()), |mount| {
        let point = mount.point.display();
        Err(Failure::new(format!(
            "{point} is a mount point inside the data directory; nothing was wiped; unmount it first"
        )))
    })
}

/// Deletes the contents of a data directory. The marker file proves that the directory was empty before kosfs
/// used it. The marker is deleted last, so that an interrupted wipe can be repeated.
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
