//! The main loop of a standalone daemon, which publishes its status and does periodic housekeeping until it
//! is stopped.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_fuse::Mounted;
use kos_store::disk_queue::DiskQueues;
use kos_types::{Error, Result};

use super::allocator::AllocatorTrim;
use super::args::Args;
use super::control_files::DaemonView;
use super::published::{RUN, RunFile, publish};
use super::supervised::{Supervised, hand_over};
use crate::agent_lock;
use crate::process::StopReason;

/// The interval between updates of `status.json`.
const STATUS_PERIOD: Duration = Duration::from_secs(1);
/// The timeout for writing `status.json`. The main loop handles no signals during that write.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an agent may take to notice that the first data directory has changed. It checks once a second.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
const AGENT_POLL: Duration = Duration::from_millis(50);

/// Announces the mount in `run.json`, then runs the main loop. Returns the reason for stopping. For a restart, the
/// process exits instead.
pub(super) fn serve(
    view: &DaemonView,
    args: &Args,
    mounted: &Mounted,
    stop_receiver: &Receiver<StopReason>,
    supervised: &mut Supervised,
) -> Result<StopReason> {
    let (state, mount) = (&*view.state, &*args.mount);
    publish(&state.join("status.json"), &view.status())?;
    let events = view.node.events();
    // Log the event before writing `run.json`. Programs take `run.json` as the sign that the mount is ready,
    // and may look for the event immediately.
    events.add("mount", &format!("{} is mounted", mount.display()));
    let started = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let (pid, supervisor, outlives) =
        (std::process::id(), supervised.supervisor_pid(), supervised.may_hand_over());
    let mut run = RunFile { pid, supervisor, outlives, mount, started };
    publish(&state.join(RUN), &run)?;
    supervised.notify_serving();
    view.node.metadata_health().serving();
    let mut health = "ok\n".to_owned();
    let mut heap = AllocatorTrim::default();
    let disk = DiskQueues::new("status");
    loop {
        let now = view.health_text();
        if now != health {
            events.add("health", now.trim_end());
            health = now;
        }
        match stop_receiver.recv_timeout(STATUS_PERIOD) {
            Ok(StopReason::Restart) if !supervised.may_hand_over() => {
                kos_types::log!(
                    "fabricd: ignoring SIGHUP: no supervisor can keep the mount alive during a restart"
                );
            }
            Ok(StopReason::Restart) => hand_over(mounted, view),
            Ok(end) => return Ok(end),
            Err(RecvTimeoutError::Timeout) => {
                if view.node.metadata_health().wants_restart() && supervised.may_hand_over() {
                    events.add("restart", "restarting the daemon to reopen the metadata");
                    await_agents(state, args);
                    hand_over(mounted, view);
                }
                if supervised.detect_supervisor_exit() {
                    events.add(
                        "supervisor",
                        "the supervisor has exited, so the mount will not survive a crash of the \
                         daemon; run `kos down` and `kos up` to restore it",
                    );
                    (run.supervisor, run.outlives) = (None, false);
                    update_run_file(state, &run);
                }
                let counters = view.node.counters();
                let moved =
                    [&counters.bytes_written, &counters.bytes_read].map(|n| n.load(Ordering::Relaxed));
                heap.poll(moved[0].wrapping_add(moved[1]));
                if let Err(e) = view.sessions.expire(Instant::now()) {
                    kos_types::log!("fabricd: cannot close expired sessions: {e}; retrying");
                }
                // Rewrite `status.json` even if nothing has changed. If the file has not been updated
                // recently, `kos status` reports the daemon as hung.
                let (path, status) = (state.join("status.json"), view.status());
                let write_status =
                    || disk.writes.submit(move || publish(&path, &status), drop)?.wait_for(STATUS_TIMEOUT)?;
                if disk.check().is_ok()
                    && let Err(e) = write_status()
                {
                    kos_types::log!("fabricd: status.json: {e}");
                }
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(StopReason::Signal),
        }
    }
}

/// If another data directory has replaced `state`, waits for the running agents to lock their files there. The next
/// daemon then keeps those agents and their jobs. It would start the tasks of any other agent a second time, so such an
/// agent is killed.
fn await_agents(state: &Path, args: &Args) {
    let (first, began) = (kos_rpc::first_dir::current(state), Instant::now());
    let has_followed = |name: &String| agent_lock::is_held(&first, name) == Ok(Some(true));
    while first != state && !super::agents(args).iter().all(has_followed) && began.elapsed() < AGENT_TIMEOUT {
        std::thread::sleep(AGENT_POLL);
    }
    for name in super::agents(args).iter().filter(|name| first != state && !has_followed(name)) {
        if let Err(e) = crate::agent::kill(name, state) {
            kos_types::log!("fabricd: cannot stop the agent {name}, so its tasks may run twice: {e}");
        }
    }
}

fn update_run_file(state: &Path, run: &RunFile<'_>) {
    if let Err(e) = publish(&state.join(RUN), run) {
        kos_types::log!("fabricd: {RUN}: {e}");
    }
}

/// Removes `run.json`, the file that identifies the running daemon.
///
/// Pass true for `was_gone` if the inherited mount was already unmounted when this daemon started. A missing
/// file is then no error, because the previous daemon may have removed it.
pub(super) fn remove_run_file(state: &Path, was_gone: bool) -> Result<()> {
    match std::fs::remove_file(state.join(RUN)) {
        Err(e) if was_gone && e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|e| Error::io("run.json: remove", &e)),
    }
}
