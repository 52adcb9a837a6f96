//! The behaviour of the simulated mounts and their programs, including the check that reads are never stale.

use kos_core::lease::{
    Epoch, HeldPages, Lane, LeaseInput, LeaseOutput, Mode, RequestId, Span, TREE, ToClient, ToLeader,
};
use kos_types::Ino;

use super::log::{Cell, Commit, want};
use super::mount::{DEFERRING_DIR, Kind, Mount, Op, PendingCommit};
use super::world::{Bug, Event, LeaseSim, PROGRAMS_STOP, WAIT_MAX};

const MS: u64 = 1000;
/// The deadline of each request, far longer than any request should take.
const DEADLINE: u64 = 4000 * MS;
/// The interval at which a blocked invalidation or request is retried.
const RETRY_INTERVAL: u64 = MS;

/// Returns everything that the simulation can lease. There are two files, each with three stripes and a size.
/// There are also two directories, each leased as a whole.
pub(super) fn cells() -> impl Iterator<Item = Cell> {
    let files =
        (10..12).flat_map(|ino| (0..3).map(move |n| (ino, Lane::Data, n)).chain([(ino, Lane::Attr, 0)]));
    files.chain((20..=DEFERRING_DIR.0).map(|dir| (dir, Lane::Names, 0)))
}

impl LeaseSim {
    /// Handles an event on a mount that is not paused.
    pub(super) fn handle_mount_event(&mut self, event: Event) {
        match event {
            Event::Down(c, connection, epoch, message) => {
                if self.mounts[c].connection.is_some_and(|own| own.number == connection) {
                    self.receive(c, epoch, message);
                }
            }
            Event::Opened(c, connection, sent, epoch) => {
                let mount = &mut self.mounts[c];
                let Some(own) = mount.connection.filter(|own| own.number == connection) else { return };
                if mount.opening == Some(sent) {
                    mount.opening = None;
                    mount.epoch = epoch;
                    let session = mount.session;
                    self.step_mount(c, LeaseInput::Opened { session, epoch, term: own.term, sent });
                    self.check_no_conflicting_leases(c);
                }
            }
            Event::Tick(c) => {
                // Handle the tick only if the mount's timer is due. Otherwise the event is left over from a
                // timer that has been rescheduled.
                if self.mounts[c].tick <= self.now {
                    self.mounts[c].tick = u64::MAX;
                    self.step_mount(c, LeaseInput::Tick);
                }
            }
            Event::Committed(c, seq, is_applied) => self.committed(c, seq, is_applied),
            Event::RetryCommit(c, seq) => {
                if let Some(flight) = self.mounts[c].pending_commits.get(&seq).copied() {
                    self.send_commit(c, flight);
                }
            }
            Event::RetryOpen(c, sent) => {
                if self.mounts[c].opening == Some(sent) {
                    self.ask_for_session(c);
                }
            }
            Event::Work(c, request, fetched) => self.execute(c, request, fetched),
            Event::NextOperation(c, task) => self.next_operation(c, task),
            Event::Flush(c) => {
                for cell in self.mounts[c].dirty.keys().copied().collect::<Vec<_>>() {
                    self.flush(c, cell);
                }
                self.after(5 * MS..200 * MS, Event::Flush(c));
            }
            Event::Invalidated(c, recall, (ino, lane, span)) => {
                if self.mounts[c].is_stuck(ino, lane, span) {
                    self.at(self.now + RETRY_INTERVAL, Event::Invalidated(c, recall, (ino, lane, span)));
                    let all = if ino == TREE { vec![Ino(10), Ino(11)] } else { vec![ino] };
                    return all.into_iter().for_each(|ino| {
                        self.step_mount(c, LeaseInput::Admit { recalls: vec![recall], ino, span })
                    });
                }
                // Check again for buffered writes, and flush them. A request may have written more data while
                // the lease was being recalled.
                let dirty = self.mounts[c].dirty_in(ino, lane, span);
                if !dirty.is_empty() && self.mounts[c].is_live(self.now) && self.bug != Some(Bug::NotFlushed)
                {
                    dirty.into_iter().for_each(|cell| self.flush(c, cell));
                    return self
                        .at(self.now + RETRY_INTERVAL, Event::Invalidated(c, recall, (ino, lane, span)));
                }
                if self.bug != Some(Bug::NotInvalidated) {
                    self.mounts[c].invalidate(ino, lane, span);
                }
                self.after(1..2 * MS, Event::InvalidationDone(c, recall));
            }
            Event::InvalidationDone(c, recall) => self.step_mount(c, LeaseInput::Invalidated { recall }),
            Event::Abandoned(c) => self.step_mount(c, LeaseInput::Abandoned),
            Event::Connect(c) => {
                if self.mounts[c].connection.is_none() {
                    self.connect(c);
                }
            }
            _ => self.violation = Some("an event went astray".into()),
        }
    }

    fn receive(&mut self, c: usize, epoch: Epoch, mut message: ToClient) {
        if let ToClient::Renewed { sent, .. } = &mut message
            && self.bug == Some(Bug::CountedFromArrival)
        {
            *sent = self.mounts[c].clock.at(self.now);
        }
        let was_frozen = self.mounts[c].client.is_frozen();
        self.step_mount(c, LeaseInput::Message { epoch, message });
        self.stats.thawed += u64::from(was_frozen && self.mounts[c].is_live(self.now));
        self.check_no_conflicting_leases(c);
    }

    /// Passes an input to the lease state machine of mount `c`, and carries out its outputs.
    pub(super) fn step_mount(&mut self, c: usize, input: LeaseInput) {
        let mount = &mut self.mounts[c];
        let outputs = mount.client.step(mount.clock.at(self.now), input);
        let next = mount.client.next_deadline().map(|at| mount.clock.until(self.now, at));
        if let Some(next) = next.filter(|&next| next < mount.tick) {
            mount.tick = next;
            self.at(next, Event::Tick(c));
        }
        for output in outputs {
            self.handle_output(c, output);
        }
    }

    fn handle_output(&mut self, c: usize, output: LeaseOutput) {
        match output {
            LeaseOutput::Send { epoch, message } => {
                let Some(own) = self.mounts[c].connection else { return };
                let lost =
                    self.bug == Some(Bug::NeverAcknowledged) && matches!(message, ToLeader::Ack { .. });
                if lost || self.mounts[c].mute {
                    return;
                }
                let at = self.arrival(|mount| &mut mount.up, c);
                self.at(at, Event::Up(c, own.number, epoch, message));
            }
            LeaseOutput::Ready { request } => self.ready(c, request),
            LeaseOutput::Admitted { request, ino } => {
                self.stats.admitted += 1;
                if let Some(op) = self.mounts[c].ops.get_mut(&request) {
                    op.admitted = Some(ino);
                }
                self.ready(c, request);
            }
            LeaseOutput::TimedOut { request } if self.mounts[c].client.is_frozen() => {
                self.violation =
                    Some(format!("mount {c}: {request:?} fails before it is known whether it must"));
            }
            LeaseOutput::TimedOut { request }
            | LeaseOutput::Busy { request }
            | LeaseOutput::Interrupted { request } => self.failed(c, request),
            LeaseOutput::Lost { request } => {
                self.stats.lost += 1;
                self.failed(c, request);
            }
            LeaseOutput::Flush { recall, ino, lane, span } => {
                self.stats.trees += u64::from(ino == TREE);
                self.mounts[c].flushing.insert(recall, (ino, lane, span));
                if self.bug == Some(Bug::NotFlushed) {
                    self.mounts[c].flushing.remove(&recall);
                    return self.step_mount(c, LeaseInput::Flushed { recall });
                }
                for cell in self.mounts[c].dirty_in(ino, lane, span) {
                    self.flush(c, cell);
                }
                self.check_flushed(c);
            }
            LeaseOutput::Invalidate { recall, ino, lane, span, .. } => {
                self.after(1..500, Event::Invalidated(c, recall, (ino, lane, span)));
            }
            LeaseOutput::Freeze => {
                self.stats.frozen += 1;
                self.mounts[c].cache.clear();
            }
            LeaseOutput::FlushAll { .. } => {
                self.violation = Some("no simulated leader asks for a flush".into())
            }
            LeaseOutput::Abandon => self.abandon(c),
            LeaseOutput::Open => self.ask_for_session(c),
        }
    }

    fn abandon(&mut self, c: usize) {
        let mount = &mut self.mounts[c];
        mount.cache.clear();
        mount.pending_commits.clear();
        mount.flushing.clear();
        let dirty = std::mem::take(&mut mount.dirty);
        for (&cell, &version) in &dirty {
            self.log.discarded(cell, version);
        }
        self.after(1..2 * MS, Event::Abandoned(c));
    }

    fn ask_for_session(&mut self, c: usize) {
        let sent = self.mounts[c].clock.at(self.now);
        self.mounts[c].opening = Some(sent);
        if self.mounts[c].connection.is_some() {
            self.after(10..MS, Event::Open(c, sent));
        }
        self.after(50 * MS..100 * MS, Event::RetryOpen(c, sent));
    }

    fn ready(&mut self, c: usize, request: RequestId) {
        let mount = &self.mounts[c];
        match mount.ops.get(&request).map(|op| &op.kind) {
            Some(Kind::Read(cells) | Kind::Fill(cells)) if mount.missing(cells).is_some() => {
                let missing = mount.missing(cells).into_iter();
                let fetch = missing.map(|cell| Event::Fetch(c, request, cell)).collect::<Vec<_>>();
                fetch.into_iter().for_each(|fetch| self.after(10..2 * MS, fetch));
            }
            Some(_) => self.after(1..500, Event::Work(c, request, None)),
            None => self.violation = Some(format!("mount {c}: {request:?} runs twice")),
        }
    }

    /// Executes a request whose leases have been granted. Checks that the request reads no stale values.
    fn execute(&mut self, c: usize, request: RequestId, fetched: Option<(Cell, u64)>) {
        // Update the mount's timers first, because it may have been paused for a long time.
        self.step_mount(c, LeaseInput::Tick);
        let Some(op) = self.mounts[c].ops.get(&request) else { return };
        if self.mounts[c].client.is_frozen() {
            // The session may have expired. Retry later, because the request must wait until the leader
            // confirms that the session is still valid.
            return self.at(self.now + RETRY_INTERVAL, Event::Work(c, request, None));
        }
        let (kind, then) = (op.kind.clone(), op.then.clone());
        let mut versions = Vec::new();
        if let Kind::Write(cells) = &kind {
            for &cell in cells {
                let version = self.log.new_version();
                self.mounts[c].dirty.insert(cell, version);
                versions.push((cell, version));
            }
        }
        // Check whether the request's leases are still valid. Leases are valid as long as the session that
        // obtained them. It is enough to check the current session, because a mount never changes sessions
        // while a request is running.
        let mount = &self.mounts[c];
        let held = mount.client.valid_until().is_some_and(|until| mount.clock.at(self.now) < until);
        // Find out whether the leader has fenced the session. If so, this request's writes will be lost, and
        // other mounts are not required to see them.
        let is_fenced = self.log.epoch(mount.session) > mount.epoch;
        // Record the writes before ending the request, because ending it can trigger a flush.
        for &(cell, version) in versions.iter().filter(|_| held && !is_fenced) {
            self.log.written(cell, version, self.mounts[c].session);
        }
        if let Kind::Read(cells) | Kind::Fill(cells) = &kind
            && held
        {
            let mount = &mut self.mounts[c];
            if let Some((cell, version)) = fetched.filter(|(cell, _)| mount.missing(cells) == Some(*cell)) {
                mount.cache.insert(cell, version);
            }
            if mount.missing(cells).is_some() {
                // Run the request again, because some of its data is not cached. Either that data was not
                // fetched yet, or an earlier recall has emptied the cache since the fetch.
                return self.ready(c, request);
            }
            // Check that each value read is current.
            //
            // There is one exception: a fenced mount may read its own buffered writes, although they will
            // never be committed. It may do so until it learns of the fence or its session expires. This is
            // safe, because no other mount gets the leases before then.
            for &cell in cells.iter().filter(|cell| !is_fenced || !mount.dirty.contains_key(cell)) {
                let seen = mount.dirty.get(&cell).or_else(|| mount.cache.get(&cell)).copied();
                let current = self.log.current(cell);
                if seen != Some(current) {
                    self.violation =
                        Some(format!("mount {c} reads {seen:?} of {cell:?}, current is {current}"));
                }
            }
        }
        if let Kind::List(dir) = kind
            && held
            && !self.mounts[c].dirty.contains_key(&dir)
            && self.log.committed(dir) != self.log.current(dir)
        {
            self.violation = Some(format!("mount {c} lists {dir:?} without another mount's deferred create"));
        }
        let holds = then.is_some() && self.bug == Some(Bug::UpgradeHolds);
        if !holds {
            self.step_mount(c, LeaseInput::End { request });
        }
        // Finish the operation if it still exists. If the mount has lost its session, the operation has
        // already failed and been removed.
        if self.mounts[c].ops.contains_key(&request) {
            self.finish(c, request, holds);
        }
    }

    fn finish(&mut self, c: usize, request: RequestId, holds: bool) {
        let Some(op) = self.mounts[c].ops.remove(&request) else { return };
        let waited = self.now - op.began;
        self.stats.ops += 1;
        self.stats.longest = self.stats.longest.max(waited);
        if waited > WAIT_MAX && !self.faults {
            self.violation = Some(format!("mount {c}: {request:?} {:?} took {waited} us", op.kind));
        }
        if let Some(held) = op.holds {
            self.step_mount(c, LeaseInput::End { request: held });
        }
        match op.then {
            Some(kind) => {
                self.stats.upgrades += 1;
                self.begin(c, op.task, kind, None, holds.then_some(request));
            }
            None => self.after(1..20 * MS, Event::NextOperation(c, op.task)),
        }
    }

    fn failed(&mut self, c: usize, request: RequestId) {
        let Some(op) = self.mounts[c].ops.remove(&request) else { return };
        self.stats.failed += 1;
        if let Kind::Fill(cells) = &op.kind
            && op.kind.holds() == HeldPages::WriteBack
        {
            self.stats.yielded += 1;
            return self.begin(c, op.task, Kind::Fill(vec![cells[0]]), None, None);
        }
        if !self.faults {
            self.violation = Some(format!("mount {c}: {request:?} {:?} failed without a fault", op.kind));
        }
        if let Some(held) = op.holds {
            self.step_mount(c, LeaseInput::End { request: held });
        }
        self.after(1..20 * MS, Event::NextOperation(c, op.task));
    }

    pub(super) fn next_operation(&mut self, c: usize, task: u64) {
        if self.now >= PROGRAMS_STOP {
            return;
        }
        let all: Vec<_> = cells().collect();
        let index = self.rng.within(0..all.len() as u64) as usize;
        let cell = all[index];
        let (kind, then) = match self.rng.within(0..11) {
            9 => (Kind::Write(vec![DEFERRING_DIR]), None),
            10 => (Kind::List(DEFERRING_DIR), None),
            0..3 => (Kind::Read(vec![cell]), None),
            3..5 => (Kind::Write(vec![cell]), None),
            5 => (Kind::Read(vec![cell]), Some(Kind::Write(vec![cell]))),
            // Read the pages of one or two stripes into the page cache.
            8 => {
                let first = self.rng.within(0..3);
                let last = (first + self.rng.within(0..2)).min(2);
                (Kind::Fill((first..=last).map(|nth| (10, Lane::Data, nth)).collect()), None)
            }
            // Generate an operation that needs two leases. An append needs leases on the file's size and on a
            // stripe. A rename needs leases on two directories, which it requests in random order.
            6 => (Kind::Write(vec![(10, Lane::Attr, 0), (10, Lane::Data, self.rng.within(0..3))]), None),
            _ => {
                let (from, to) = if self.rng.one_in(2) { (20, 21) } else { (21, 20) };
                (Kind::Write(vec![(from, Lane::Names, 0), (to, Lane::Names, 0)]), None)
            }
        };
        self.begin(c, task, kind, then, None);
    }

    fn begin(&mut self, c: usize, task: u64, kind: Kind, then: Option<Kind>, holds: Option<RequestId>) {
        let mount = &mut self.mounts[c];
        let request = mount.next_request();
        let mut wants = Mount::wants(&kind);
        match (self.bug, &kind) {
            (Some(Bug::DefersUnderOneLease), Kind::Write(cells)) => wants.truncate(cells.len()),
            (Some(Bug::ListsWithoutLease), Kind::List(_)) => wants.clear(),
            _ => {}
        }
        let deadline = mount.clock.at(self.now) + DEADLINE;
        let holds_pages = match kind.holds() {
            HeldPages::WriteBack if self.bug == Some(Bug::NeverYields) => HeldPages::Pages(Span::ALL),
            holds => holds,
        };
        mount.ops.insert(request, Op { kind, then, task, began: self.now, holds, admitted: None });
        self.step_mount(c, LeaseInput::Begin { request, wants, deadline, holds: holds_pages });
    }

    /// Commits the buffered write to one piece of leased data (a `Cell`). Does nothing if a commit of that
    /// data is already in flight.
    pub(super) fn flush(&mut self, c: usize, cell: Cell) {
        let mount = &mut self.mounts[c];
        let Some(&version) = mount.dirty.get(&cell) else { return };
        if mount.pending_commits.values().any(|flight| flight.cell == cell) {
            return;
        }
        if mount.is_live(self.now) && !mount.client.holds(&want(cell, Mode::Exclusive)) {
            self.violation = Some(format!("mount {c}: {cell:?} is dirty without a lease"));
        }
        // Send the commit even if the session may have expired. This is safe, because the leader rejects
        // commits that carry an outdated session epoch.
        let commit = Commit { session: mount.session, epoch: mount.epoch, seq: mount.next_request().0 };
        let flight = PendingCommit { cell, version, commit };
        mount.pending_commits.insert(commit.seq, flight);
        self.send_commit(c, flight);
    }

    fn send_commit(&mut self, c: usize, flight: PendingCommit) {
        let PendingCommit { cell, version, commit } = flight;
        if let Some(own) = self.mounts[c].connection {
            for copy in 0..2 {
                let sent = if copy == 0 {
                    !self.faults || !self.rng.one_in(10)
                } else {
                    self.faults && self.rng.one_in(6)
                };
                let slow = self.faults && self.rng.one_in(8);
                if sent {
                    let delay = if slow { MS..600 * MS } else { 10..MS };
                    self.after(delay, Event::Commit(c, own.term, commit, cell, version));
                }
            }
        }
        self.after(30 * MS..60 * MS, Event::RetryCommit(c, commit.seq));
    }

    fn committed(&mut self, c: usize, seq: u64, is_applied: bool) {
        let mount = &mut self.mounts[c];
        let Some(PendingCommit { cell, version, .. }) = mount.pending_commits.remove(&seq) else { return };
        if is_applied && mount.dirty.get(&cell) == Some(&version) {
            mount.dirty.remove(&cell);
            mount.cache.insert(cell, version);
        }
        if is_applied && !mount.flushing.is_empty() {
            self.flush(c, cell);
        }
        self.check_flushed(c);
    }

    fn check_flushed(&mut self, c: usize) {
        for recall in self.mounts[c].flushed() {
            if self.mounts[c].flushing.remove(&recall).is_some() {
                self.step_mount(c, LeaseInput::Flushed { recall });
            }
        }
    }
}
