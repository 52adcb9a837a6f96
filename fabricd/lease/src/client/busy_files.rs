//! Lets the reads and writes of a busy file run without the lock of the mount's lease state.
//!
//! The lease client starts one long *standing request* for such a file, and the file's requests run as part of it. To
//! the lease protocol, that is simply a slow request. It ends when it has been withdrawn and its last participant has
//! finished. It is withdrawn at a recall, at the loss of the session, and at least once a second.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kos_core::lease::{Lane, LeaseSpec, Mode, TREE};
use kos_types::lease::LeaseGuard;
use kos_types::{Ino, Partitioned};

use super::RequestLeaseGuard;

/// A file is busy after this many requests.
const BUSY_REQUESTS: u32 = 64;
/// The maximum number of standing requests in one partition.
const STANDING_MAX: usize = 8;

#[derive(Default)]
struct Part {
    standing: Vec<(Ino, Mode, Arc<RequestLeaseGuard>)>,
    /// The file that has recently had the most requests, and its lead over the other files.
    candidate: (u64, u32),
}

#[derive(Default)]
pub(super) struct BusyFiles {
    parts: Partitioned<Part>,
    /// The time at which the session expires, or 0 if it is not live.
    pub(super) valid_until: AtomicU64,
}

/// A request that runs as part of a standing request.
struct Participant {
    standing: Arc<RequestLeaseGuard>,
}

impl BusyFiles {
    /// Starts a request if a standing request covers it.
    pub(super) fn join(&self, now: u64, want: &LeaseSpec) -> Option<Box<dyn LeaseGuard>> {
        let part = self.parts.lock(want.ino.0);
        if want.lane != Lane::Data || now >= self.valid_until.load(Ordering::SeqCst) {
            return None;
        }
        let (.., standing) =
            part.standing.iter().find(|(ino, mode, _)| *ino == want.ino && *mode >= want.mode)?;
        Some(Box::new(Participant { standing: Arc::clone(standing) }))
    }

    /// Counts a request that ran alone. If its file has become busy, calls `start` for a standing request.
    ///
    /// The caller must hold the lease state's lock, so that no recall can come between `start` and the insertion.
    pub(super) fn count(&self, want: &LeaseSpec, start: impl FnOnce() -> Option<RequestLeaseGuard>) {
        let mut part = self.parts.lock(want.ino.0);
        part.candidate = match part.candidate {
            (ino, lead) if ino == want.ino.0 || lead == 0 => (want.ino.0, lead + 1),
            (ino, lead) => (ino, lead - 1),
        };
        if part.candidate.1 >= BUSY_REQUESTS {
            part.candidate.1 = 0;
            if part.standing.len() < STANDING_MAX {
                part.standing.extend(start().map(|guard| (want.ino, want.mode, Arc::new(guard))));
            }
        }
    }

    /// Withdraws the standing requests of a file, or of all files for [`TREE`]. The caller must not hold the lease
    /// state's lock, because ending a request takes it.
    pub(super) fn withdraw(&self, ino: Ino) {
        let withdrawn: Vec<_> = if ino == TREE {
            self.parts.lock_all().iter_mut().flat_map(|part| std::mem::take(&mut part.standing)).collect()
        } else {
            self.parts.lock(ino.0).standing.extract_if(.., |standing| standing.0 == ino).collect()
        };
        drop(withdrawn);
    }
}

impl LeaseGuard for Participant {
    fn admitted(&self) -> Option<Ino> {
        None
    }

    fn end(self: Box<Self>) -> bool {
        let RequestLeaseGuard { shared, request, .. } = &*self.standing;
        // A mount opens no new session while a request of the lost one runs.
        shared.busy.valid_until.load(Ordering::SeqCst) > 0
            || request.is_none_or(|request| !kos_types::lock(&shared.state).client.is_lost(request))
    }
}
