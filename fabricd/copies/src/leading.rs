//! The leader side of replication: writes changes to the local replica, feeds events to the `Leader` state
//! machine of `kos_core`, and carries out the resulting effects.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{
    Ask, Effect, Entry, Event, GONE, Has, Leader, Line, MISSED, Record, Request, Task, place,
};
use kos_raft::{News, now};
use kos_types::lease::ClientClock;
use kos_types::{Error, FailureTimeout, Kind, NodeId, Result, lock};
use rocksdb::WriteBatch;

use crate::Tables;
use crate::lines::Job;
use crate::member::{Inner, LET_GO, PAUSE, Role, State};

/// How long a new leader serves before it considers a transfer of its leadership, in microseconds.
const STABLE: u64 = 5_000_000;

/// A handle for writing and replicating metadata as the leader of one term. Writes and waits fail once that
/// term has ended, even if this machine is elected again later.
pub struct Lead(pub(crate) Arc<Inner>, pub(crate) u64);

impl fmt::Debug for Lead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lead").field("own", &self.0.own).field("term", &self.1).finish()
    }
}

impl Lead {
    /// Returns the local replica's database.
    ///
    /// # Errors
    /// `Busy` while a resync replaces the database.
    pub fn tables(&self) -> Result<Arc<Tables>> {
        self.0.tables()
    }

    /// Returns the cluster state, or `None` if this machine has not received it yet.
    #[must_use]
    pub fn record(&self) -> Option<Arc<Record>> {
        self.0.record()
    }

    /// Whether the other machines could elect a new leader if this machine failed now.
    #[must_use]
    pub fn may_be_lost(&self) -> bool {
        self.record()
            .is_some_and(|record| record.may_lose_leader() && record.copies == self.0.raft().voters())
    }

    /// Proposes to mark `node` as drained, which takes away its replica and its vote, or as a regular member
    /// again. Does not wait for the commit, so the caller must repeat the call. Does nothing if the cluster
    /// state already agrees.
    pub fn set_drained(&self, node: NodeId, is_drained: bool) {
        use kos_core::cluster::State::{Drained, Member};
        let (from, state) = if is_drained { (Member, Drained) } else { (Drained, Member) };
        let differs =
            |record: Arc<Record>| record.machines.get(&node).is_some_and(|known| known.state == from);
        if self.record().is_some_and(differs) {
            self.0.propose(&Entry::State { node, state, now: crate::upgrade::unix_seconds() });
        }
    }

    /// Transfers the leadership to another machine whose replica is in sync. Does nothing if there is none.
    pub fn resign(&self) {
        let in_sync = self.record().map(|record| record.in_sync.clone()).unwrap_or_default();
        // Choose the next node ID in cyclic order, so that repeated resignations try every machine.
        let mut others = in_sync.range(self.0.own..).chain(&in_sync).filter(|node| **node != self.0.own);
        let mut state = lock(&self.0.state);
        if let Some(&next) = others.next().filter(|_| state.leader_of(self.1).is_some()) {
            self.0.lead_in(&mut state, Event::Better(next));
        }
    }

    /// Returns true while the machine has a replica or a vote.
    #[must_use]
    pub fn depends_on(&self, node: NodeId) -> bool {
        let has_replica =
            |record: Arc<Record>| record.copies.contains(&node) || record.in_sync.contains(&node);
        self.record().is_none_or(has_replica) || self.0.raft().is_voter(node)
    }

    /// Writes `batch` to the local replica and starts replicating it. `write` performs the local write, and
    /// must write exactly the batch that it is given.
    ///
    /// # Errors
    /// `Io` if this machine is no longer the leader, or the error of `write`.
    pub fn write(&self, batch: WriteBatch, write: impl FnOnce(WriteBatch) -> Result<()>) -> Result<()> {
        self.0.write(self.1, batch, write)
    }

    /// Waits until all in-sync replicas have every change written so far, so that results shown to a client
    /// survive a failover. With `on_disk`, waits until the replicas have synced the changes, which then also
    /// survive a power cut on all machines.
    ///
    /// # Errors
    /// `Io` if this machine may no longer be the leader, or `TimedOut`. The caller must then not show its
    /// results to the client.
    pub fn settle(&self, on_disk: bool, limit: Duration) -> Result<()> {
        self.0.settle(self.1, if on_disk { Awaited::Synced } else { Awaited::Replicated }, None, limit)
    }

    /// Like [`Self::settle`] without `on_disk`, before replying to a client. The client's `clock` reveals
    /// whether the leader's own clock was paused.
    ///
    /// # Errors
    /// As [`Self::settle`].
    pub fn settle_for(&self, clock: Option<ClientClock>, limit: Duration) -> Result<()> {
        self.0.settle(self.1, Awaited::Replicated, clock, limit)
    }

    /// Waits for proof that this machine was still the leader when a client sent the message stamped with
    /// `clock`. Does not wait for replication.
    ///
    /// # Errors
    /// As [`Self::settle`].
    pub fn confirm(&self, clock: ClientClock, limit: Duration) -> Result<()> {
        self.0.settle(self.1, Awaited::Leadership, Some(clock), limit)
    }

    /// Returns the time left on the leader's lease, during which already replicated data can be served
    /// without contacting other machines.
    ///
    /// Returns zero if the local replica is damaged and another replica can take over. Clients then retry
    /// with the next leader, and never see the read error.
    #[must_use]
    pub fn answers_for(&self) -> Duration {
        if self.0.awaits_intact_replica() {
            return Duration::ZERO;
        }
        let left = lock(&self.0.state).leader_of(self.1).map_or(0, |leader| leader.answers_for(now()));
        Duration::from_micros(left)
    }
}

/// The condition that must hold, in addition to a valid leader lease, before a reply is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Leadership,
    /// All in-sync replicas have received the changes written so far.
    Replicated,
    /// All in-sync replicas have synced the changes written so far to disk.
    Synced,
}

impl State {
    /// Returns the leader state machine if this machine is still the leader of `term`.
    fn leader_of(&mut self, term: u64) -> Option<&mut Leader> {
        self.leader.as_mut().filter(|leader| leader.term() == term)
    }
}

fn replaced() -> Error {
    Error::new(Kind::Io, "metadata: another machine leads")
}

impl Inner {
    /// Feeds `event` to the leader state machine and carries out its effects. Does nothing on a follower.
    pub(crate) fn lead(&self, event: Event) {
        self.lead_in(&mut lock(&self.state), event);
    }

    fn lead_in(&self, state: &mut State, event: Event) {
        let Some(leader) = &mut state.leader else { return };
        if let Event::Has(node, _, Has { is_sure: false, .. }) = event {
            state.rebooted.insert(node);
        }
        let effects = leader.step(now(), &state.copy, event);
        let term = leader.term();
        for effect in effects {
            match effect {
                Effect::Send(node, request) => self.lines.send(node, Job::Ask { term, request }),
                Effect::Fetch(node, after) => self.lines.send(node, Job::Fetch { term, after }),
                Effect::Answer(id) => {
                    if let Some(wait) = state.waits.remove(&id) {
                        // The send fails harmlessly if the waiting thread has timed out.
                        _ = wait.send(());
                    }
                }
                Effect::Propose(entry) => self.propose(&entry),
                Effect::Begin { terms, is_lossy } => {
                    self.lines.send(self.own, Job::Begin { term, terms, is_lossy });
                }
                Effect::Confirm => self.raft().confirm(),
                Effect::HandOver(node) => self.raft().hand_over(node),
            }
        }
    }

    fn propose(&self, entry: &Entry) {
        if let Err(e) = self.raft().propose_here(entry) {
            kos_types::log!("kos-copies: {e}");
        }
    }

    /// Starts serving as the leader: writes the term's first change, which stores the history of earlier
    /// terms, and announces the new role.
    pub(crate) fn take_lead(&self, term: u64, terms: u64, is_lossy: bool) {
        let history = lock(&self.state).copy.history().clone();
        // Refuse to lead with a replica that has lost its data. The new term would make the empty replica
        // look newest, and it would overwrite the intact replicas.
        if history.last().number == 0 && !lock(&self.state).copy.has().is_sure {
            let why = "this machine's replica is empty, and no machine with a replica answers; start those machines, or run `kos recover`";
            return self.tell(Role::Failed(why.to_owned()));
        }
        let lineage = crate::Lineage::for_leader(term, lock(&self.state).followed_at, now());
        let begun = Tables::term_begins(&history, term, lineage).and_then(|batch| {
            let tables = self.tables()?;
            self.write(term, batch, |batch| {
                tables.db().write(batch).map_err(|e| Error::new(Kind::Io, format!("metadata: write: {e}")))
            })
        });
        match begun {
            Ok(()) => self.tell(Role::Leads { term, terms, is_lossy }),
            Err(e) => {
                kos_types::log!("kos-copies: cannot start a term as the leader: {e}");
                // If this machine is still the leader, it steps down so that another can take over. If the
                // write failed only because it was deposed, it stays an in-sync follower.
                let mut state = lock(&self.state);
                if state.leader_of(term).is_some() {
                    state.copy.end();
                }
            }
        }
    }

    /// Takes the write lock and reserves `count` sequence numbers. Waits while the leader accepts no changes,
    /// as during a leadership transfer, and fails if the term ends. Returns the lock, the replication request
    /// and the previous sequence number.
    fn begin_change(&self, term: u64, count: u64) -> Result<(MutexGuard<'_, ()>, Request, u64)> {
        let until = Instant::now() + LET_GO;
        loop {
            // Check the term before taking `changing`. A resync for the next leader holds that lock while it
            // waits for users of the old database, such as this thread.
            lock(&self.state).leader_of(term).ok_or_else(replaced)?;
            let one = lock(&self.changing);
            {
                let State { leader, copy, .. } = &mut *lock(&self.state);
                let leader = leader.as_mut().filter(|leader| leader.term() == term).ok_or_else(replaced)?;
                if let Some(request) = leader.change(now(), copy, count) {
                    return Ok((one, request, copy.has().last.number));
                }
            }
            drop(one);
            if Instant::now() > until {
                return Err(Error::new(
                    Kind::TimedOut,
                    "metadata: timed out waiting for a leader that accepts changes",
                ));
            }
            thread::sleep(PAUSE);
        }
    }

    fn write(
        &self,
        term: u64,
        batch: WriteBatch,
        write: impl FnOnce(WriteBatch) -> Result<()>,
    ) -> Result<()> {
        let count = batch.len() as u64;
        if count == 0 {
            return write(batch);
        }
        let (tables, bytes) = (self.tables()?, batch.data().to_vec());
        let (_one, request, after) = self.begin_change(term, count)?;
        let written = write(batch);
        let last = tables.last();
        let mut state = lock(&self.state);
        if written.is_ok() && last == after + count {
            tables.keep(after, bytes);
            // The change is recorded even if a later term has started meanwhile, so that the new leader
            // learns that this replica has it.
            _ = state.copy.next(term, &request, Some(Task::Write));
            let has = state.copy.has();
            self.lead_in(&mut state, Event::Has(self.own, Line::Changes, has));
            return Ok(());
        }
        if last == after {
            self.lead_in(&mut state, Event::Silent(self.own, Line::Changes));
            return written;
        }
        // The sequence number is unexpected, so the replica's contents are unknown. Withdraw from
        // replication.
        state.copy.end();
        self.lead_in(&mut state, Event::Tick);
        drop(state);
        self.tell(Role::Failed("a change was only partly written".to_owned()));
        written
            .and_then(|()| Err(Error::new(Kind::Io, "metadata: a change has an unexpected sequence number")))
    }

    fn settle(&self, term: u64, awaited: Awaited, clock: Option<ClientClock>, limit: Duration) -> Result<()> {
        let (tell, told) = sync_channel(1);
        let id = {
            let mut state = lock(&self.state);
            if !state.leader_of(term).is_some_and(|leader| leader.has_begun()) {
                return Err(replaced());
            }
            state.last_wait += 1;
            let (id, on_disk) = (state.last_wait, awaited == Awaited::Synced);
            let shows = if awaited == Awaited::Leadership { 0 } else { state.copy.has().last.number };
            // Internal callers and clients of release 0.1.0 supply no client clock, so the leader uses its
            // own.
            let (machine, sent) = clock.map_or_else(|| (0, now()), |clock| (clock.client, clock.sent));
            state.waits.insert(id, tell);
            self.lead_in(&mut state, Event::Ask(Ask { id, shows, on_disk, machine, sent }));
            id
        };
        match told.recv_timeout(limit) {
            Ok(()) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => Err(replaced()),
            Err(RecvTimeoutError::Timeout) => {
                let mut state = lock(&self.state);
                state.waits.remove(&id);
                self.lead_in(&mut state, Event::Forget(id));
                Err(Error::new(Kind::TimedOut, "metadata: too few of the machines with a replica answer"))
            }
        }
    }

    pub(crate) fn news(&self, news: News) {
        match news {
            News::Elected(raft) => {
                let Some(record) = self.record() else { return };
                self.elected(record.term(raft));
            }
            News::Deposed => self.depose(&mut lock(&self.state)),
            News::Heard(sent) => self.lead(Event::Heard(sent)),
            News::Record(entry, record) => self.learn(entry, &record),
            News::Failed(why) => self.tell(Role::Failed(why)),
        }
    }

    fn elected(&self, term: u64) {
        {
            let mut state = lock(&self.state);
            (state.elected, state.leads_since) = (Some(term), now());
        }
        self.propose(&Entry::Leads { term, node: self.own });
    }

    fn depose(&self, state: &mut State) {
        state.elected = None;
        // Dropping the senders wakes the waiting threads with an error.
        state.waits.clear();
        if state.leader.take().is_some() {
            state.rebooted.clear();
            self.tell(Role::Follows);
        }
    }

    /// Handles a new cluster state: starts or ends this machine's leadership if the committed `entry` names a
    /// leader, and passes the replica sets to the leader state machine.
    fn learn(&self, entry: Option<Entry>, record: &Record) {
        let mut state = lock(&self.state);
        let is_own =
            |state: &State, term: u64| state.leader.as_ref().is_some_and(|leader| leader.term() == term);
        let is_decided = matches!(entry, Some(Entry::InSync { term, .. }) if is_own(&state, term));
        if let Some(Entry::Leads { term, node }) = entry {
            let elected = state.elected;
            if elected.is_none_or(|own| own <= term) {
                self.depose(&mut state);
            }
            if node == self.own && elected == Some(term) {
                let leader = Leader::new(node, term, now()).with_failure_timeout(FailureTimeout::current());
                (state.elected, state.leader) = (elected, Some(leader));
            }
        }
        let (copies, in_sync) = (record.copies.clone(), record.in_sync.clone());
        self.lead_in(&mut state, Event::Record { copies, in_sync, is_decided });
        drop(state);
        // In a newly bootstrapped cluster, the election can come before the first cluster state, which is
        // needed to compute the term. Handle that election now.
        if entry.is_none()
            && let Some(raft) = self.raft().elected()
        {
            self.elected(record.term(raft));
        }
    }

    /// The leader's periodic membership check: updates the sets of replicas and voters, considers a
    /// leadership transfer, and polls the machines' versions.
    pub(crate) fn look_after(&self) {
        let Some(record) = self.record() else { return };
        let (term, since) = {
            let state = lock(&self.state);
            let Some(leader) = state.leader.as_ref().filter(|leader| leader.has_begun()) else { return };
            (leader.term(), state.leads_since)
        };
        let (raft, now) = (self.raft(), now());
        let (heard, missed) = (raft.heard(), FailureTimeout::current().scale(MISSED));
        let all: BTreeSet<NodeId> = record.there().map(|(node, _)| node).collect();
        let silent_for = |time: u64| {
            let last = |node: &NodeId| heard.get(node).copied().unwrap_or(0).max(since);
            let silent = all.iter().filter(|node| **node != self.own && now > last(node) + time);
            silent.copied().collect::<BTreeSet<_>>()
        };
        let answers =
            |node: &NodeId| *node == self.own || heard.get(node).is_some_and(|at| now <= at + missed);
        let answering: BTreeSet<NodeId> = all.iter().copied().filter(answers).collect();
        let current = raft.voters();
        let (copies, voters) =
            (place::copies(&record, &silent_for(GONE)), place::voters(&record, &current, &answering));
        if now >= since + STABLE {
            if let Err(e) = self.look_for_better(&all, &silent_for(missed)) {
                kos_types::log!("kos-copies: {e}");
            }
            // How leadership is transferred depends on the set of voters, so transfer only if no membership
            // change is pending.
            let is_settled = copies == record.copies && voters == current;
            let can_lead =
                |node: &NodeId| self.lines.keeps(*node) && (current.len() == 1 || current.contains(node));
            let ready = answering.iter().copied().filter(can_lead).collect();
            if let Some(successor) = place::successor(&record, &ready).filter(|_| is_settled) {
                self.lead(Event::Better(successor));
            }
        }
        if copies != record.copies {
            self.propose(&Entry::Copies { term, nodes: copies });
        }
        raft.have_vote(&voters, &all);
        self.poll_versions(&record);
    }
}
