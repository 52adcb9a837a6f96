//! The main loop of a standalone daemon, which publishes its status and does periodic housekeeping until it
//! is stopped.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_store::disk_queue::DiskQueues;
use kos_types::{Error, Result};

use super::Args;
use super::allocator::AllocatorTrim;
use super::control_files::View;
use super::process::End;
use super::published::{RUN, Run, publish};
use super::supervised::Supervised;

/// The interval between updates of `status.json`.
const STATUS_PERIOD: Duration = Duration::from_secs(1);
/// The timeout for writing `status.json`. The main loop handles no signals during that write.
const STATUS_LIMIT: Duration = Duration::from_secs(5);
/// Announces the mount in `run.json`, then runs the main loop. Returns the reason for stopping.
pub(super) fn serve(
    view: &View,
    args: &Args,
    ended: &Receiver<End>,
    supervised: &mut Supervised,
) -> Result<End> {
    let (state, mount) = (&*view.state, &*args.mount);
    publish(&state.join("status.json"), &view.status())?;
    let events = view.node.events();
    // Log the event before publishing `run.json`, because a program that waits for the mount may then expect
    // the event.
    events.add("mount", &format!("{} is mounted", mount.display()));
    let started = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let (pid, outlives) = (std::process::id(), supervised.may_hand_over());
    let tell = |supervisor: Option<u32>| {
        let outlives = outlives && supervisor.is_some();
        publish(&state.join(RUN), &Run { pid, supervisor, outlives, mount, started })
    };
    tell(supervised.supervisor())?;
    supervised.serving();
    view.node.metadata().serves();
    let mut health = "ok\n".to_owned();
    let mut heap = AllocatorTrim::default();
    let disk = DiskQueues::new("status");
    loop {
        let now = view.health_text();
        if now != health {
            events.add("health", now.trim_end());
            health = now;
        }
        match ended.recv_timeout(STATUS_PERIOD) {
            Ok(End::HandOver) if !supervised.may_hand_over() => {
                kos_types::log!(
                    "fabricd: ignoring SIGHUP: no supervisor can keep the mount alive during a restart"
                );
            }
            Ok(end) => return Ok(end),
            Err(RecvTimeoutError::Timeout) => {
                if view.node.metadata().wants_restart() && supervised.may_hand_over() {
                    events.add("restart", "restarting the daemon to reopen the metadata");
                    return Ok(End::HandOver);
                }
                if supervised.has_lost() {
                    events.add(
                        "supervisor",
                        "the supervisor has exited, so the mount will not survive a crash of the \
                         daemon; run `kos down` and `kos up` to restore it",
                    );
                    if let Err(e) = tell(None) {
                        kos_types::log!("fabricd: {RUN}: {e}");
                    }
                }
                let counters = view.node.counters();
                let moved =
                    [&counters.bytes_written, &counters.bytes_read].map(|n| n.load(Ordering::Relaxed));
                heap.look(moved[0].wrapping_add(moved[1]));
                if let Err(e) = view.sessions.expire(Instant::now()) {
                    kos_types::log!("fabricd: cannot close expired sessions: {e}; retrying");
                }
                // The file is rewritten even if nothing changed, because `kos status` takes a stale file as a
                // sign of a hang.
                let (path, status) = (state.join("status.json"), view.status());
                let ask =
                    || disk.writes.ask(move || publish(&path, &status), drop)?.wait_for(STATUS_LIMIT)?;
                if disk.check().is_ok()
                    && let Err(e) = ask()
                {
                    kos_types::log!("fabricd: status.json: {e}");
                }
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(End::Signal),
        }
    }
}

/// Removes `run.json`. If the mount `was_gone` at startup, the previous daemon may already have removed the
/// file.
pub(super) fn take_back(state: &Path, was_gone: bool) -> Result<()> {
    match std::fs::remove_file(state.join(RUN)) {
        Err(e) if was_gone && e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|e| Error::io("run.json: remove", &e)),
    }
}
