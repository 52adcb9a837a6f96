//! Decides whether a read lease is still valid when the response that grants it arrives.
//!
//! A client ends a read lease in one of two ways, and either can cross a grant in transit:
//!
//! - It sends a `Release` message on the lease connection. These messages have serial numbers, and each grant
//!   names the latest one that the leader had received. A release with a higher number ends the granted
//!   lease.
//! - It gives the lease up in a request that changes the inode. The order of two requests at the leader is
//!   unknown, so the client distrusts a grant if its request overlapped such a change in time.

use std::collections::HashMap;

use kos_types::Ino;
use kos_types::lease::TREE;

use crate::protocol::trailer::ReadLeaseRequest;

/// The maximum number of inodes in a `LatestEvents` map. A full map is replaced by one serial number for all
/// inodes.
const EVENTS_MAX: usize = 4096;

/// Remembers the serial number of each inode's latest event, such as the release of its lease. To limit
/// memory use, it may report a number that is too high, but never one that is too low.
#[derive(Debug, Default)]
struct LatestEvents {
    by_inode: HashMap<Ino, u64>,
    /// The serial number that is assumed for all inodes that are not in `by_inode`.
    others: u64,
}

impl LatestEvents {
    fn record(&mut self, ino: Ino, serial: u64) {
        if ino == TREE || self.by_inode.len() >= EVENTS_MAX {
            self.by_inode.clear();
            self.others = serial;
        }
        self.by_inode.insert(ino, serial);
    }

    fn of(&self, ino: Ino) -> u64 {
        self.by_inode.get(&ino).copied().unwrap_or(self.others)
    }
}

#[derive(Debug, Default)]
pub(super) struct LeaseHistory {
    serial: u64,
    releases: LatestEvents,
    finished_changes: LatestEvents,
    /// The inodes that unfinished requests are changing, and whose read leases those requests gave up. An
    /// inode appears once for each such request.
    running_changes: Vec<Ino>,
}

impl LeaseHistory {
    pub(super) const fn serial(&self) -> u64 {
        self.serial
    }

    /// Raises the serial number to the current time in microseconds. A process that takes over a session in
    /// an upgrade thus uses higher numbers than its predecessor did.
    pub(super) fn advance_to(&mut self, now: u64) {
        self.serial = self.serial.max(now);
    }

    /// Records the release of a lease, and returns the serial number for the message.
    pub(super) fn record_release(&mut self, ino: Ino) -> u64 {
        self.serial += 1;
        self.releases.record(ino, self.serial);
        self.serial
    }

    pub(super) fn begin_change(&mut self, ino: Ino) {
        self.running_changes.push(ino);
    }

    pub(super) fn end_change(&mut self, ino: Ino) {
        if let Some(at) = self.running_changes.iter().position(|&other| other == ino) {
            self.running_changes.swap_remove(at);
        }
        self.serial += 1;
        self.finished_changes.record(ino, self.serial);
    }

    /// Whether the leader is certain to still honour a lease that it granted in its response to `request`.
    pub(super) fn is_intact(&self, ino: Ino, request: &ReadLeaseRequest, last_release: u64) -> bool {
        let count = |inodes: &[Ino]| inodes.iter().filter(|&&other| other == ino).count();
        self.releases.of(ino) <= last_release
            && self.finished_changes.of(ino) <= request.sent_at
            && count(&self.running_changes) == count(&request.surrendered)
    }
}
