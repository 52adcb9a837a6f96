//! The leader's side of replication. This module writes changes to the local replica. It also passes events
//! to the `LeaderStateMachine` of `kos_core`, and performs the actions that the state machine asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{
    CONNECTIVITY_CHECK_AFTER, ClusterEntry, ClusterState, LeaderEffect, LeaderEvent, LeaderStateMachine,
    OPTIONAL_FETCH_TIMEOUT, PendingResponse, REPLACE_REPLICA_AFTER, ReplicaProgress, ReplicaTask,
    ReplicationChannel, ReplicationRequest, roles,
};
use kos_raft::{RaftEvent, now};
use kos_types::lease::ClientClock;
use kos_types::{Error, FailureTimeout, Kind, NodeId, Result, lock};
use rocksdb::WriteBatch;

use crate::peer_queues::{APPEND_TIMEOUT, ReplicationJob};
use crate::replica::{POLL_INTERVAL, RELEASE_TIMEOUT, ReplicaInner, ReplicaRole, ReplicationState};
use crate::replica_db::{self, ReplicaDb};

/// How long a new leader serves before it considers a transfer of its leadership, in microseconds.
const MIN_TENURE: u64 = 5_000_000;
/// The interval between attempts to start a term on a full disk.
const FULL_DISK_RETRY: Duration = Duration::from_millis(200);

/// A handle for writing and replicating metadata as the leader of one term. Writes and waits fail once that
/// term has ended, even if this machine is elected again later.
pub struct LeaderHandle(pub(crate) Arc<ReplicaInner>, pub(crate) u64);

impl fmt::Debug for LeaderHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderHandle").field("own", &self.0.node_id).field("term", &self.1).finish()
    }
}

impl LeaderHandle {
    /// Returns the local replica's database.
    ///
    /// # Errors
    /// `Busy` while a resync replaces the database.
    pub fn replica_db(&self) -> Result<Arc<ReplicaDb>> {
        self.0.replica_db()
    }

    /// Returns the cluster state, or `None` if this machine has not received it yet.
    #[must_use]
    pub fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        self.0.cluster_state()
    }

    /// Whether the other machines could elect a new leader if this machine failed now.
    #[must_use]
    pub fn can_fail_over(&self) -> bool {
        self.cluster_state().is_some_and(|cluster_state| {
            cluster_state.can_fail_over() && cluster_state.copies == self.0.raft().voters()
        }) && self.0.link_problem().is_none()
    }

    /// Says why the loss of one machine would cost more than the number of machines implies. With two machines,
    /// both must have the metadata. With more, the others must also be able to elect a leader.
    #[must_use]
    pub fn redundancy_problem(&self) -> Option<String> {
        if let Some(node) = lock(&self.0.state).leader_of(self.1).and_then(|leader| leader.stalled().next()) {
            return Some(stall_message(node));
        }
        if let Some(problem) = self.0.link_problem() {
            return Some(problem);
        }
        let state = self.cluster_state()?;
        let wanted = roles::replicas(&state, &BTreeSet::new(), &self.0.shards_only);
        let is_ready = |node: &&NodeId| **node == self.0.node_id || self.0.queues.has_cluster_files(**node);
        let ready = state.in_sync.iter().filter(is_ready).count();
        let consequence = match wanted.len() {
            2.. if ready < 2 => "the loss of the leader would lose metadata",
            3.. if !self.can_fail_over() || ready < 3 => {
                "if the leader failed now, no other machine could replace it"
            }
            _ => return None,
        };
        Some(format!(
            "{consequence}: {ready} of {} metadata replicas are ready, and {} vote",
            wanted.len(),
            self.0.raft().voters().len()
        ))
    }

    /// Proposes a new role for a machine through Raft. If `is_drained` is true, the machine is drained: it
    /// gives up its metadata replica and its Raft vote. Otherwise the machine becomes a regular member again.
    ///
    /// This does not wait for the proposal to commit, so the caller must repeat the call until it takes
    /// effect. The call does nothing once the machine has the requested role.
    pub fn set_drained(&self, node: NodeId, is_drained: bool) {
        use kos_core::cluster::MachineRole::{Drained, Member};
        let (from, state) = if is_drained { (Member, Drained) } else { (Drained, Member) };
        let differs = |cluster_state: Arc<ClusterState>| {
            cluster_state.machines.get(&node).is_some_and(|known| known.state == from)
        };
        if self.cluster_state().is_some_and(differs) {
            self.0.propose(&ClusterEntry::State { node, state, now: crate::upgrade::unix_seconds() });
        }
    }

    /// Names the machines that should not lead. The leadership moves to one with a smaller handicap than this one.
    pub fn set_handicaps(&self, handicaps: BTreeMap<NodeId, roles::Handicap>) {
        *lock(&self.0.handicaps) = handicaps;
    }

    /// Returns whether this node has other nodes beside it, but none that may hold a replica.
    #[must_use]
    pub fn is_irreplaceable(&self) -> bool {
        let ReplicaInner { node_id, shards_only, .. } = &*self.0;
        let has_no_peer = |state: Arc<ClusterState>| {
            state.current_machines().all(|(node, _)| node == *node_id || shards_only.contains(&node))
        };
        !shards_only.is_empty() && self.cluster_state().is_some_and(has_no_peer)
    }

    /// Transfers the leadership to another machine whose replica is in sync. Does nothing if there is none.
    pub fn resign(&self) {
        let in_sync =
            self.cluster_state().map(|cluster_state| cluster_state.in_sync.clone()).unwrap_or_default();
        // Choose the machine with the next higher node ID, wrapping around at the end. If each new leader
        // resigns too, every machine thus gets a turn.
        let mut others =
            in_sync.range(self.0.node_id..).chain(&in_sync).filter(|node| **node != self.0.node_id);
        let mut state = lock(&self.0.state);
        if let Some(&next) = others.next().filter(|_| state.leader_of(self.1).is_some()) {
            self.0.step_leader_locked(&mut state, LeaderEvent::BetterConnected(next));
        }
    }

    /// Returns true if `node` still holds a metadata replica or is still a Raft voter.
    #[must_use]
    pub fn depends_on(&self, node: NodeId) -> bool {
        let has_replica = |cluster_state: Arc<ClusterState>| {
            cluster_state.copies.contains(&node) || cluster_state.in_sync.contains(&node)
        };
        self.cluster_state().is_none_or(has_replica) || self.0.raft().is_voter(node)
    }

    /// Writes `batch` to the local replica and starts replicating it. The caller supplies the callback
    /// `write` for the local write. The callback must write exactly the batch that it is given.
    ///
    /// # Errors
    /// `Io` if this machine is no longer the leader, or the callback's error.
    pub fn write(&self, batch: WriteBatch, write: impl FnOnce(WriteBatch) -> Result<()>) -> Result<()> {
        self.0.write(self.1, batch, write)
    }

    /// Waits until all in-sync replicas have every change written so far. The changes then survive a
    /// failover.
    ///
    /// If `on_disk` is true, also waits until the replicas have synced the changes. The changes then survive
    /// even a power cut on all machines.
    ///
    /// # Errors
    /// `Io` if this machine may no longer be the leader, or `TimedOut`. After an error, the caller must not
    /// send the operation's result to the client.
    pub fn await_replication(&self, on_disk: bool, limit: Duration) -> Result<()> {
        self.0.await_replication(
            self.1,
            if on_disk { ReplyCondition::Synced } else { ReplyCondition::Replicated },
            None,
            limit,
        )
    }

    /// Waits until all in-sync replicas have every change written so far, though not necessarily on disk.
    /// Call this before replying to a client.
    ///
    /// `clock` is the time at which the client sent its request, on the client's clock. The leader uses this
    /// time to detect that its own clock was paused. During such a pause, the leader's lease may have expired
    /// unnoticed.
    ///
    /// # Errors
    /// As [`Self::await_replication`].
    pub fn await_replication_for(&self, clock: Option<ClientClock>, limit: Duration) -> Result<()> {
        self.0.await_replication(self.1, ReplyCondition::Replicated, clock, limit)
    }

    /// Waits for proof that this machine was still the leader when a client sent a message. `clock` is that
    /// message's timestamp. This does not wait for replication.
    ///
    /// # Errors
    /// As [`Self::await_replication`].
    pub fn confirm_leadership(&self, clock: ClientClock, limit: Duration) -> Result<()> {
        self.0.await_replication(self.1, ReplyCondition::Leadership, Some(clock), limit)
    }

    /// Returns the time left on the leader's lease. During that time, the leader can serve replicated data
    /// without contacting other machines.
    ///
    /// Returns zero if the local replica is damaged and another replica can take over. This stops the leader
    /// from serving reads that could fail on the damage. Clients retry with the next leader instead.
    #[must_use]
    pub fn lease_remaining(&self) -> Duration {
        if self.0.awaits_intact_replica() {
            return Duration::ZERO;
        }
        let left = lock(&self.0.state).leader_of(self.1).map_or(0, |leader| leader.lease_remaining(now()));
        Duration::from_micros(left)
    }
}

/// What the leader must wait for before it replies to a client. In every case, the leader's lease must also
/// be valid.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplyCondition {
    Leadership,
    /// All in-sync replicas have received the changes written so far.
    Replicated,
    /// All in-sync replicas have synced the changes written so far to disk.
    Synced,
}

impl ReplicationState {
    /// Returns the leader state machine if this machine is still the leader of `term`.
    pub(crate) fn leader_of(&mut self, term: u64) -> Option<&mut LeaderStateMachine> {
        self.leader.as_mut().filter(|leader| leader.term() == term)
    }
}

fn stall_message(node: NodeId) -> String {
    format!(
        "the metadata replica on {} makes no progress, so kosfs resyncs it; see the log there",
        node.name()
    )
}

fn not_leader_error() -> Error {
    Error::new(Kind::Io, "metadata: another machine leads")
}

impl ReplicaInner {
    /// Feeds `event` to the leader state machine and carries out its effects. Does nothing on a follower.
    pub(crate) fn step_leader(&self, event: LeaderEvent) {
        self.step_leader_locked(&mut lock(&self.state), event);
    }

    pub(crate) fn step_leader_locked(&self, state: &mut ReplicationState, event: LeaderEvent) {
        self.step_after_write(state, event, None);
    }

    /// `direct_after` is the position before a small change that was just written. Requests that carry only that change
    /// are left for the thread that awaits it.
    fn step_after_write(&self, state: &mut ReplicationState, event: LeaderEvent, direct_after: Option<u64>) {
        let Some(leader) = &mut state.leader else { return };
        if let LeaderEvent::Progress(node, _, ReplicaProgress { is_up_to_date: false, .. }) = event {
            state.rebooted.insert(node);
        }
        let effects = leader.step(now(), &state.replica, event);
        let term = leader.term();
        for (node, request) in state.unsent.drain(..) {
            self.queues.send(node, ReplicationJob::Replicate { term, request });
        }
        for effect in effects {
            match effect {
                LeaderEffect::Send(node, request @ ReplicationRequest::Append { after, .. })
                    if node != self.node_id && direct_after == Some(after.number) =>
                {
                    state.unsent.push((node, request))
                }
                LeaderEffect::Send(node, request) => {
                    self.queues.send(node, ReplicationJob::Replicate { term, request })
                }
                LeaderEffect::Fetch { from, after, is_optional } => {
                    let short =
                        Duration::from_micros(FailureTimeout::current().scale(OPTIONAL_FETCH_TIMEOUT));
                    let limit = if is_optional { short } else { APPEND_TIMEOUT };
                    self.queues.send(from, ReplicationJob::Fetch { term, after, limit })
                }
                LeaderEffect::Respond(id) => {
                    if let Some(wait) = state.waiters.remove(&id) {
                        // The send fails harmlessly if the waiting thread has timed out.
                        _ = wait.send(());
                    }
                }
                LeaderEffect::Propose(entry) => self.propose(&entry),
                LeaderEffect::StartServing { terms, is_lossy } => {
                    self.queues.send(self.node_id, ReplicationJob::StartTerm { term, terms, is_lossy });
                }
                LeaderEffect::ConfirmLeadership => self.raft().send_heartbeat(),
                LeaderEffect::TransferLeadership(node) => self.raft().transfer_leadership(node),
            }
        }
    }

    fn propose(&self, entry: &ClusterEntry) {
        if let Err(e) = self.raft().propose_in_background(entry) {
            kos_types::log!("kos-replication: {e}");
        }
    }

    /// Starts serving as the leader of `term`. It writes the first change of the new term, and then announces
    /// that this machine is the leader. That first change stores the last sequence number of each earlier
    /// term.
    pub(crate) fn start_term(&self, term: u64, terms: u64, is_lossy: bool) {
        let history = lock(&self.state).replica.history().clone();
        // Refuse to become the leader if the local replica has lost all its data. Writing a change in a new
        // term would make this empty replica look newer than all others. The intact replicas would then be
        // overwritten with the empty one.
        if history.last().number == 0 && !lock(&self.state).replica.progress().is_up_to_date {
            let why = "this machine's replica is empty, and no machine with a replica answers; start those machines, or run `kos recover`";
            return self.announce_role(ReplicaRole::Failed(why.to_owned()));
        }
        let lineage = crate::Lineage::for_leader(term, lock(&self.state).followed_at, now());
        let begin = || {
            let (batch, tables) = (ReplicaDb::term_start_batch(&history, term, lineage)?, self.replica_db()?);
            self.write(term, batch, |batch| {
                tables.db().write(batch).map_err(replica_db::io("metadata: write"))
            })
        };
        let mut begun = begin();
        // A full disk is temporary, so keep trying. Meanwhile the replica counts as slow, and the leadership passes to
        // any other machine that is in sync.
        if let Some(e) = begun.as_ref().err().filter(|e| e.kind() == Kind::NoSpace) {
            kos_types::log!("kos-replication: cannot start a term as the leader: {e}; retrying");
            while begun.is_err() && self.may_start_term(term) {
                thread::sleep(FULL_DISK_RETRY);
                begun = begin();
            }
        }
        match begun {
            Ok(()) => self.announce_role(ReplicaRole::Leader { term, terms_elapsed: terms, is_lossy }),
            Err(e) => {
                kos_types::log!("kos-replication: cannot start a term as the leader: {e}");
                // The term could not be started. If this machine is still the leader, step down so that
                // another machine can take over. If this machine was deposed in the meantime, do nothing, so
                // that it stays an in-sync follower.
                let mut state = lock(&self.state);
                if state.leader_of(term).is_some() {
                    state.replica.begin_shutdown();
                }
            }
        }
    }

    fn may_start_term(&self, term: u64) -> bool {
        let mut state = lock(&self.state);
        state.leader_of(term).is_some() && !state.replica.progress().is_stopping
    }

    /// Prepares a write by taking the write lock and reserving `count` sequence numbers. Returns:
    /// - The guard of the write lock.
    /// - The request that tells a replica to append the change.
    /// - The last sequence number before the reserved range.
    ///
    /// Waits while the leader is not accepting changes, for example during a leadership transfer. Fails if
    /// this machine stops being the leader of `term`.
    fn begin_change(&self, term: u64, count: u64) -> Result<(MutexGuard<'_, ()>, ReplicationRequest, u64)> {
        let until = Instant::now() + RELEASE_TIMEOUT;
        loop {
            // Check that this machine is still the leader before taking `write_lock`. On a former leader,
            // taking the lock could deadlock with a resync, which replaces the database. The resync holds the
            // lock while it waits for all references to the old database to be dropped. This thread has such
            // a reference.
            lock(&self.state).leader_of(term).ok_or_else(not_leader_error)?;
            let write_guard = lock(&self.write_lock);
            {
                let ReplicationState { leader, replica, .. } = &mut *lock(&self.state);
                let leader =
                    leader.as_mut().filter(|leader| leader.term() == term).ok_or_else(not_leader_error)?;
                if let Some(request) = leader.begin_append(now(), replica, count) {
                    return Ok((write_guard, request, replica.progress().last.number));
                }
            }
            drop(write_guard);
            if Instant::now() > until {
                return Err(Error::new(
                    Kind::TimedOut,
                    "metadata: timed out waiting for a leader that accepts changes",
                ));
            }
            thread::sleep(POLL_INTERVAL);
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
            return self.replica_db()?.check_writable();
        }
        let (tables, bytes) = (self.replica_db()?, batch.data().to_vec());
        let (_write_guard, request, after) = self.begin_change(term, count)?;
        let written = write(batch);
        let last = tables.last_sequence();
        let mut state = lock(&self.state);
        if written.is_ok() && last == after + count {
            let direct_after = (bytes.len() <= crate::direct_send::DIRECT_BYTES_MAX).then_some(after);
            tables.cache_batch(after, bytes);
            // Record that the local replica now has the change. Do this even if another leader has been
            // elected in the meantime. That leader needs to know which changes this replica has.
            let next = state.replica.next_task(term, &request, Some(ReplicaTask::Write));
            let progress = state.replica.progress();
            self.step_after_write(
                &mut state,
                LeaderEvent::Progress(self.node_id, ReplicationChannel::Changes, progress),
                direct_after,
            );
            drop(state);
            // The change has succeeded either way. Without the record, a restart counts as a reboot.
            if next == Ok(Some(ReplicaTask::RecordBootId))
                && let Err(e) = self.record_boot_id()
            {
                kos_types::log!("kos-replication: {e}");
            }
            return Ok(());
        }
        if last == after {
            self.step_leader_locked(
                &mut state,
                LeaderEvent::RequestFailed(self.node_id, ReplicationChannel::Changes),
            );
            return written;
        }
        // The write ended at an unexpected sequence number, so it may have been applied only in part. The
        // replica's contents are now unknown. Stop taking part in replication.
        state.replica.begin_shutdown();
        self.step_leader_locked(&mut state, LeaderEvent::Tick);
        drop(state);
        self.announce_role(ReplicaRole::Failed("a change was only partly written".to_owned()));
        written
            .and_then(|()| Err(Error::new(Kind::Io, "metadata: a change has an unexpected sequence number")))
    }

    fn await_replication(
        &self,
        term: u64,
        awaited: ReplyCondition,
        clock: Option<ClientClock>,
        limit: Duration,
    ) -> Result<()> {
        let (sender, receiver) = sync_channel(1);
        let (id, unsent) = {
            let mut state = lock(&self.state);
            if !state.leader_of(term).is_some_and(|leader| leader.is_serving()) {
                return Err(not_leader_error());
            }
            state.last_wait_id += 1;
            let (id, on_disk) = (state.last_wait_id, awaited == ReplyCondition::Synced);
            let shows =
                if awaited == ReplyCondition::Leadership { 0 } else { state.replica.progress().last.number };
            // Use the leader's own clock if the request has no timestamp from a client. Internal callers
            // supply none.
            let (machine, sent) = clock.map_or_else(|| (0, now()), |clock| (clock.client, clock.sent));
            state.waiters.insert(id, sender);
            let unsent = std::mem::take(&mut state.unsent);
            self.step_leader_locked(
                &mut state,
                LeaderEvent::AwaitReplication(PendingResponse {
                    id,
                    depends_on: shows,
                    on_disk,
                    machine,
                    sent,
                }),
            );
            (id, unsent)
        };
        self.send_directly(term, unsent);
        match receiver.recv_timeout(limit) {
            Ok(()) => Ok(()),
            Err(RecvTimeoutError::Disconnected) => Err(not_leader_error()),
            Err(RecvTimeoutError::Timeout) => {
                let mut state = lock(&self.state);
                state.waiters.remove(&id);
                self.step_leader_locked(&mut state, LeaderEvent::Cancel(id));
                Err(Error::new(Kind::TimedOut, "metadata: too few of the machines with a replica answer"))
            }
        }
    }

    pub(crate) fn handle_raft_event(&self, event: RaftEvent) {
        match event {
            RaftEvent::Elected(raft) => {
                let Some(cluster_state) = self.cluster_state() else { return };
                self.on_elected(cluster_state.term(raft));
            }
            RaftEvent::Deposed => self.depose(&mut lock(&self.state)),
            RaftEvent::QuorumAck(sent) => self.step_leader(LeaderEvent::QuorumAck(sent)),
            RaftEvent::Applied(entry, cluster_state) => self.on_cluster_state(entry, &cluster_state),
            RaftEvent::Failed(why) => self.announce_role(ReplicaRole::Failed(why)),
        }
    }

    fn on_elected(&self, term: u64) {
        {
            let mut state = lock(&self.state);
            (state.elected, state.leader_since) = (Some(term), now());
        }
        self.propose(&ClusterEntry::Leads { term, node: self.node_id });
    }

    fn depose(&self, state: &mut ReplicationState) {
        state.elected = None;
        // Dropping the senders wakes the waiting threads with an error.
        state.waiters.clear();
        state.unsent.clear();
        if state.leader.take().is_some() {
            state.rebooted.clear();
            self.forget_links();
            self.announce_role(ReplicaRole::Follower);
        }
    }

    /// Handles a new cluster state. If the committed entry names a leader, this machine starts or stops
    /// leading accordingly. The leader state machine is then told which replicas exist and which are in sync.
    fn on_cluster_state(&self, entry: Option<ClusterEntry>, cluster_state: &ClusterState) {
        if matches!(entry, Some(ClusterEntry::InSync { .. })) && self.raft().voters() == [self.node_id].into()
        {
            (self.copy_raft_state)(&self.dir);
        }
        let mut state = lock(&self.state);
        let is_own = |state: &ReplicationState, term: u64| {
            state.leader.as_ref().is_some_and(|leader| leader.term() == term)
        };
        let is_decided = matches!(entry, Some(ClusterEntry::InSync { term, .. }) if is_own(&state, term));
        if let Some(ClusterEntry::Leads { term, node }) = entry {
            let elected = state.elected;
            if elected.is_none_or(|own| own <= term) {
                self.depose(&mut state);
            }
            if node == self.node_id && elected == Some(term) {
                let leader = LeaderStateMachine::new(node, term, now())
                    .with_failure_timeout(FailureTimeout::current());
                (state.elected, state.leader) = (elected, Some(leader));
            }
        }
        let (replicas, in_sync) = (cluster_state.copies.clone(), cluster_state.in_sync.clone());
        self.step_leader_locked(&mut state, LeaderEvent::ReplicaSets { replicas, in_sync, is_decided });
        drop(state);
        // Check whether this machine won an election before it had any cluster state. That can happen in a
        // new cluster. If so, handle the election now. It could not be handled earlier, because the leader's
        // term number is computed from the cluster state.
        if entry.is_none()
            && let Some(raft) = self.raft().leader_term()
        {
            self.on_elected(cluster_state.term(raft));
        }
    }

    /// Advances the leader's timers, if this machine leads.
    pub(crate) fn tick(&self) {
        let is_sole_voter = self.raft().is_sole_voter();
        let mut state = lock(&self.state);
        let Some(leader) = &mut state.leader else { return };
        leader.set_sole_voter(is_sole_voter);
        if is_sole_voter {
            self.step_leader_locked(&mut state, LeaderEvent::QuorumAck(now()));
        }
        self.step_leader_locked(&mut state, LeaderEvent::Tick);
    }

    /// Transfers the leadership if this machine's link carries heartbeats to the `answering` machines, but no data.
    fn check_isolation(&self, term: u64, answering: &BTreeSet<NodeId>) {
        let has_faulty_link = self.has_faulty_link();
        let mut state = lock(&self.state);
        let leader = state.leader_of(term).filter(|leader| leader.lease_remaining(now()) > 0);
        let Some(successor) =
            leader.and_then(|leader| leader.successor_if_isolated(now(), answering, has_faulty_link))
        else {
            return;
        };
        self.step_leader_locked(&mut state, LeaderEvent::BetterConnected(successor));
        drop(state);
        kos_types::log!(
            "kos-replication: this machine cannot send data to its followers, so the leadership moves to {}",
            successor.name()
        );
    }

    /// Logs the followers that have stalled although their machines are `answering`, and has them resynced.
    fn check_progress(&self, term: u64, answering: &BTreeSet<NodeId>) {
        let stalled = {
            let ReplicationState { leader, replica, .. } = &mut *lock(&self.state);
            let leader = leader.as_mut().filter(|leader| leader.term() == term);
            leader.map(|leader| leader.check_progress(now(), replica, answering))
        };
        for node in stalled.into_iter().flatten() {
            kos_types::log!("kos-replication: {}", stall_message(node));
        }
    }

    /// Runs the leader's periodic maintenance:
    /// - Looks for followers that make no progress, and for broken links.
    /// - Updates which machines hold replicas, and which machines are Raft voters.
    /// - Considers transferring the leadership to another machine.
    /// - Asks the machines which cluster version they support.
    pub(crate) fn maintain_membership(&self) {
        let Some(cluster_state) = self.cluster_state() else { return };
        let (term, since, stopping) = {
            let state = lock(&self.state);
            let Some(leader) = state.leader.as_ref().filter(|leader| leader.is_serving()) else { return };
            (leader.term(), state.leader_since, leader.stopping())
        };
        let (raft, now) = (self.raft(), now());
        let (last_contact, missed) =
            (raft.last_heartbeats(), FailureTimeout::current().scale(CONNECTIVITY_CHECK_AFTER));
        let all: BTreeSet<NodeId> = cluster_state.current_machines().map(|(node, _)| node).collect();
        let unreachable_for = |time: u64| {
            let last = |node: &NodeId| last_contact.get(node).copied().unwrap_or(0).max(since);
            let unreachable = all.iter().filter(|node| **node != self.node_id && now > last(node) + time);
            unreachable.copied().collect::<BTreeSet<_>>()
        };
        let answers = |node: &NodeId| {
            *node == self.node_id || last_contact.get(node).is_some_and(|at| now <= at + missed)
        };
        let answering: BTreeSet<NodeId> = all.iter().copied().filter(answers).collect();
        self.check_progress(term, &answering);
        self.check_isolation(term, &answering);
        let current = raft.voters();
        self.probe_links(current.intersection(&answering).copied().collect());
        let (replicas, voters) = (
            roles::replicas(&cluster_state, &unreachable_for(REPLACE_REPLICA_AFTER), &self.shards_only),
            roles::voters(&cluster_state, &current, &answering, &stopping),
        );
        if now >= since + MIN_TENURE {
            let silent = unreachable_for(missed.saturating_sub(crate::connectivity::SEARCH_LEAD));
            if let Err(e) = self.search_better_leader(&all, &silent) {
                kos_types::log!("kos-replication: {e}");
            }
            // Transfer the leadership only if no change to the replicas or voters is pending. A transfer
            // works differently with one voter than with several, so the set of voters must be stable.
            let is_settled = replicas == cluster_state.copies && voters == current;
            let can_lead = |node: &NodeId| {
                self.queues.has_cluster_files(*node) && (current.len() == 1 || current.contains(node))
            };
            let ready = answering.iter().copied().filter(can_lead).collect();
            let successor = roles::successor(&cluster_state, &ready, &lock(&self.handicaps));
            if let Some(successor) = successor.filter(|_| is_settled) {
                self.step_leader(LeaderEvent::BetterConnected(successor));
            }
        }
        if replicas != cluster_state.copies {
            self.propose(&ClusterEntry::Copies { term, nodes: replicas });
        }
        raft.reconcile_membership(&voters, &all);
        self.poll_versions(&cluster_state);
    }
}
