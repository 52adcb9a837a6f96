//! Hands a client mount over to a new binary during an upgrade.
//!
//! The leader cannot recognize a request that the new binary replays, so no modifying request may be in
//! progress. State that is not in the arena is passed as lines of text.

use std::thread;
use std::time::{Duration, Instant};

use kos_types::lease::TREE;
use kos_types::{Error, Fabric, Ino, Kind, Result, lock};

use super::Fs;

/// How long one handover attempt holds back new requests while it waits for the running ones.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The delay between handover attempts.
const REST: Duration = Duration::from_millis(300);

fn busy(why: &str) -> Error {
    Error::new(Kind::Busy, why)
}

impl<F: Fabric> Fs<F> {
    /// Pauses modifying requests and calls `go` with the serialized state, to replace this process. Retries
    /// on `Busy` for up to `patience`. Returns only on failure, with the reason.
    pub(crate) fn hand_over(&self, patience: Duration, go: &dyn Fn(String) -> Error) -> Error {
        let (until, sweeps) = (Instant::now() + patience, &self.leases.sweeps);
        sweeps.take_back(|times, now| {
            times.is_ending = true;
            times.unkept(now, TREE)
        });
        let why = loop {
            let why = self.try_hand_over(go);
            if why.kind() != Kind::Busy || Instant::now() > until {
                break why;
            }
            thread::sleep(REST);
        };
        sweeps.with(|times, _| times.is_ending = false);
        why
    }

    fn try_hand_over(&self, go: &dyn Fn(String) -> Error) -> Error {
        if !self.leases.sweeps.with(|times, now| times.have_lapsed(now)) {
            return busy("the kernel still has cached directory entries");
        }
        // Flush most data before pausing requests. Data that fails stays buffered, and the error is recorded
        // for its file.
        drop(self.files.flush_all(None));
        let tried = self.pause.during(PAUSE_MAX, || {
            drop(self.files.flush_all(None));
            let go_on = || self.leftovers().map_or_else(|| busy("deleted files are being freed"), go);
            self.what_stays().map_or_else(go_on, busy)
        });
        tried.unwrap_or_else(|| busy("requests are waiting for the leader or for other mounts"))
    }

    /// Describes any state that cannot be passed to the next process, and that therefore blocks the handover.
    fn what_stays(&self) -> Option<&'static str> {
        let mut handles = self.handles.files().into_iter().filter(|(_, opened)| opened.writes);
        let is_untold = handles
            .any(|(_, mut opened)| self.files.unseen_error(opened.ino, &mut opened.errors_seen).is_err());
        if is_untold || self.locks.are_broken() {
            return Some("a program still has a file open that lost buffered writes or a lock");
        }
        if !self.files.suspended().is_empty() {
            return Some("writes from before an outage are not committed yet");
        }
        self.drops.are_written().then_some("a job's file is being written")
    }

    /// The state for the next process, or `None` while an inode is being freed and would be missing from it.
    fn leftovers(&self) -> Option<String> {
        let _no_forgetting = self.forgetting.try_write().ok()?;
        let orphans = self.kernel_inodes.all().into_iter().filter(|&ino| self.kernel_inodes.is_orphan(ino));
        let mut lines: Vec<String> = orphans.map(|ino| format!("unnamed {}\n", ino.0)).collect();
        lines.extend(self.files.abandoned()?.iter().map(|ino| format!("unnamed {}\n", ino.0)));
        let outputs = self.handles.files().into_iter().filter(|&(handle, _)| self.outputs.has(handle));
        lines.extend(outputs.map(|(handle, _)| format!("output {handle}\n")));
        lines.extend(self.confined.in_words().iter().map(|job| format!("confined {job}\n")));
        lines.extend(lock(&self.files.losses).unsynced().iter().map(|ino| format!("lost {}\n", ino.0)));
        Some(lines.concat())
    }

    /// Restores the state that the previous process serialized with `leftovers`.
    pub(crate) fn inherit(&self, leftovers: &str) -> Result<()> {
        let take = |line: &str| match line.split_once(' ')? {
            ("unnamed", ino) => ino.parse().ok().map(|ino| self.lost_its_names(Ino(ino))),
            ("output", handle) => handle.parse().ok().map(|handle| self.outputs.add(handle)),
            ("lost", ino) => ino.parse().ok().map(|ino| lock(&self.files.losses).add(Ino(ino), None)),
            ("confined", job) => self.confined.inherit(job),
            _ => None,
        };
        let unknown = |line| {
            Error::new(
                Kind::Invalid,
                format!("mount: cannot parse the state left by the previous process: {line:?}"),
            )
        };
        leftovers.lines().try_for_each(|line| take(line).ok_or_else(|| unknown(line)))
    }
}
