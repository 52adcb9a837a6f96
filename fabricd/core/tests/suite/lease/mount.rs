//! A simulated mount: a lease client, a cache, a write buffer, and programs that use them.

use std::collections::BTreeMap;

use kos_core::lease::{
    Epoch, GrantId, HeldPages, Lane, LeaseLimits, LeaseSpec, MountLeaseState, RequestId, Span, TREE,
};
use kos_types::{Ino, SessionId};

use super::log::{Cell, Commit, want};
use super::world::Event;
use kos_core::lease::Mode;

/// A local clock with an arbitrary offset and a small drift.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    pub(super) offset: u64,
    pub(super) ppm: i64,
}

impl Clock {
    pub(super) fn at(self, now: u64) -> u64 {
        let drift = i128::from(now) * i128::from(self.ppm) / 1_000_000;
        (i128::from(self.offset) + i128::from(now) + drift) as u64
    }

    /// Converts `local`, a time on this clock, to simulation time. The result may be slightly late, but never
    /// early.
    pub(super) fn until(self, now: u64, local: u64) -> u64 {
        let left = local.saturating_sub(self.at(now));
        now + left + left / 500 + 1
    }
}

/// The kind of operation that a simulated program performs.
#[derive(Debug, Clone)]
pub(super) enum Kind {
    Read(Vec<Cell>),
    /// A request that blocks the invalidation of its pages while it waits. It stands for a cached write if it needs one
    /// lease, and for a truncation if it needs several.
    Fill(Vec<Cell>),
    Write(Vec<Cell>),
    /// Lists a directory at the leader, under only a shared lease in the directory's `Data` lane.
    List(Cell),
}

impl Kind {
    /// Returns the page-cache pages that stay locked while the operation runs.
    ///
    /// A request for several stripes can block the recall of a lease. The mount resolves this by failing the
    /// request, which is then retried for a single stripe. This can happen even in a run without
    /// faults.
    pub(super) fn holds(&self) -> HeldPages {
        match self {
            Self::Fill(cells) => {
                if cells.len() > 1 {
                    HeldPages::WriteBack
                } else {
                    HeldPages::Pages(want(cells[0], Mode::Shared).span)
                }
            }
            Self::Read(_) | Self::Write(_) | Self::List(_) => HeldPages::Nothing,
        }
    }
}

#[derive(Debug)]
pub(super) struct Op {
    pub(super) kind: Kind,
    /// A write to perform after this read, on the same data. The write upgrades the shared lease to an
    /// exclusive lease.
    pub(super) then: Option<Kind>,
    pub(super) task: u64,
    pub(super) began: u64,
    /// An earlier request that is wrongly kept running until this operation ends. That request's lease
    /// therefore stays in use. This field is set only when the simulation injects the bug `UpgradeHolds`.
    pub(super) holds: Option<RequestId>,
    /// The inode of a lease that was already being recalled when this operation was allowed to use it. It is
    /// `None` if the operation did not start during such a recall.
    pub(super) admitted: Option<Ino>,
}

/// A commit that is waiting for its response.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingCommit {
    pub(super) cell: Cell,
    pub(super) version: u64,
    pub(super) commit: Commit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Connection {
    pub(super) number: u64,
    pub(super) term: u64,
}

#[derive(Debug)]
pub(super) struct Mount {
    pub(super) client: MountLeaseState,
    pub(super) clock: Clock,
    pub(super) session: SessionId,
    pub(super) epoch: Epoch,
    pub(super) connection: Option<Connection>,
    pub(super) connections: u64,
    /// The time at which the mount's most recently sent message reaches the leader. It is used to deliver the
    /// mount's messages in order. The field `down` does the same for messages from the leader.
    pub(super) up: u64,
    pub(super) down: u64,
    pub(super) mute: bool,
    pub(super) stopped: bool,
    /// The events that arrived while the mount was paused.
    pub(super) backlog: Vec<Event>,
    pub(super) opening: Option<u64>,
    pub(super) tick: u64,
    pub(super) cache: BTreeMap<Cell, u64>,
    pub(super) dirty: BTreeMap<Cell, u64>,
    pub(super) pending_commits: BTreeMap<u64, PendingCommit>,
    pub(super) flushing: BTreeMap<GrantId, (Ino, Lane, Span)>,
    pub(super) ops: BTreeMap<RequestId, Op>,
    pub(super) requests: u64,
}

impl Mount {
    pub(super) fn new(number: u64, clock: Clock, limits: LeaseLimits) -> Self {
        Self {
            client: MountLeaseState::new(limits),
            clock,
            session: SessionId(number),
            epoch: Epoch(0),
            connection: None,
            connections: 0,
            up: 0,
            down: 0,
            mute: false,
            stopped: false,
            backlog: Vec::new(),
            opening: None,
            tick: 0,
            cache: BTreeMap::new(),
            dirty: BTreeMap::new(),
            pending_commits: BTreeMap::new(),
            flushing: BTreeMap::new(),
            ops: BTreeMap::new(),
            requests: 0,
        }
    }

    pub(super) fn next_request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests)
    }

    /// Returns true if the mount believes that it holds a usable lease on `cell`. `mode` is the kind of
    /// access that the lease must allow.
    pub(super) fn believes(&self, now: u64, cell: Cell, mode: Mode) -> bool {
        self.client.may_use(self.clock.at(now), &want(cell, mode))
    }

    pub(super) fn wants(kind: &Kind) -> Vec<LeaseSpec> {
        match kind {
            Kind::Read(cells) | Kind::Fill(cells) => {
                cells.iter().map(|cell| want(*cell, Mode::Shared)).collect()
            }
            Kind::List(cell) => vec![listing_lease(*cell, Mode::Shared)],
            Kind::Write(cells) => {
                let private = cells
                    .iter()
                    .filter(|&&cell| cell == DEFERRING_DIR)
                    .map(|&cell| listing_lease(cell, Mode::Exclusive));
                cells.iter().map(|cell| want(*cell, Mode::Exclusive)).chain(private).collect()
            }
        }
    }

    /// Finds the buffered writes in a byte range. Returns the affected cells. A cell is the smallest piece of
    /// data that the simulation can lease.
    pub(super) fn dirty_in(&self, ino: Ino, lane: Lane, span: Span) -> Vec<Cell> {
        // A recall in either lane sends a directory's deferred creates.
        let lane = if ino.0 == DEFERRING_DIR.0 { Lane::Names } else { lane };
        self.dirty.keys().copied().filter(|cell| is_in(*cell, ino, lane, span)).collect()
    }

    /// Returns true if the mount's session is valid according to its own clock.
    pub(super) fn is_live(&self, now: u64) -> bool {
        self.client.valid_until().is_some_and(|until| self.clock.at(now) < until)
    }

    /// Returns the first of `cells` that is neither cached nor buffered.
    pub(super) fn missing(&self, cells: &[Cell]) -> Option<Cell> {
        let there = |cell: &Cell| self.cache.contains_key(cell) || self.dirty.contains_key(cell);
        cells.iter().copied().find(|cell| !there(cell))
    }

    /// Returns true if a request has locked pages in this range, so that invalidating the range has to wait.
    pub(super) fn is_stuck(&self, ino: Ino, lane: Lane, span: Span) -> bool {
        self.ops.values().any(|op| {
            let held = matches!(&op.kind, Kind::Fill(cells) if cells.iter().any(|&cell| is_in(cell, ino, lane, span)));
            held || op.admitted.is_some_and(|of| of == ino || ino == TREE)
        })
    }

    pub(super) fn invalidate(&mut self, ino: Ino, lane: Lane, span: Span) {
        self.cache.retain(|cell, _| !is_in(*cell, ino, lane, span));
    }

    /// Returns the lease recalls for which the mount has finished flushing its buffered writes.
    pub(super) fn flushed(&self) -> Vec<GrantId> {
        let done = |area: &(Ino, Lane, Span)| self.dirty_in(area.0, area.1, area.2).is_empty();
        self.flushing.iter().filter(|(_, area)| done(area)).map(|(&id, _)| id).collect()
    }
}

fn is_in(cell: Cell, ino: Ino, lane: Lane, span: Span) -> bool {
    let own = want(cell, Mode::Shared);
    ino == TREE || own.ino == ino && own.lane == lane && own.span.overlaps(span)
}

/// A directory in which mounts defer their creates. They need its leases in both lanes for that.
pub(super) const DEFERRING_DIR: Cell = (22, Lane::Names, 0);

const fn listing_lease(dir: Cell, mode: Mode) -> LeaseSpec {
    LeaseSpec { ino: Ino(dir.0), lane: Lane::Data, span: Span::ALL, mode }
}
