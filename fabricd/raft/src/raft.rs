//! One machine's Raft node: a blocking wrapper around openraft for proposals, membership changes and
//! leadership transfers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{ClusterEntry, ClusterState, ELECTION_HOLDOFF, HEARTBEAT};
use kos_types::{Error, FailureTimeout, Kind, NodeId, Result, lock};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::raft::AppendEntriesRequest;
use openraft::{ChangeMembers, Config, EmptyNode, RaftMetrics, SnapshotPolicy};
use serde::Serialize;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::RaftEvent;
use crate::clock::now;
use crate::learner::Learner;
use crate::log::RaftLog;
use crate::messages::{
    AppendResponse, ProposalResponse, RaftCommand, RaftMessage, Snapshot, Types, decode, encode,
};
use crate::network::{DISK_TIMEOUT, Network};
use crate::state::{ClusterStateMachine, SharedClusterState, read};

/// The minimum election timeout in milliseconds. The maximum is [`ELECTION_HOLDOFF`].
const ELECTION_TIMEOUT_MIN_MS: u64 = 600;
/// The interval of openraft's quorum-loss probe, in milliseconds. The probe is for one-way network failures,
/// in which the followers hear the leader but the leader does not hear them. It allows the followers to
/// replace such a leader.
const QUORUM_LOSS_PROBE_MS: u64 = 2000;
/// The number of log entries retained after a snapshot, so that lagging followers can catch up from the log.
const ENTRIES_RETAINED: u64 = 1000;
/// The timeout for a forwarded proposal or a membership change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before retrying a proposal that reached no leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A short wait with two uses. A new leader pauses this long before it retries a proposal. A follower waits
/// this long for openraft to answer a heartbeat.
const SHORT_WAIT: Duration = Duration::from_millis(5);

pub(crate) type Core = openraft::Raft<Types, ClusterStateMachine>;

/// A running Raft node. Dropping it stops the node without notifying its peers, which find out through their
/// timeouts.
pub struct Raft {
    node_id: NodeId,
    runtime: Option<Runtime>,
    core: Arc<Mutex<Core>>,
    log: RaftLog,
    learner: Arc<Learner>,
    cluster_state: SharedClusterState,
    network: Network,
    events: Sender<RaftEvent>,
    /// After a restart, this node refuses to vote until this time. The time is in microseconds; see [`now`].
    ///
    /// Whenever a node acknowledges a heartbeat, it promises not to vote for another leader for a while. This
    /// node may have made such a promise just before it restarted, and must still keep it.
    no_vote_until: u64,
    /// True while a membership change is in progress.
    is_changing_membership: Arc<AtomicBool>,
}

impl fmt::Debug for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("own", &self.node_id).finish_non_exhaustive()
    }
}

fn failed(what: impl fmt::Display) -> Error {
    Error::new(Kind::Io, format!("Raft: {what}"))
}

fn config() -> Result<Config> {
    let detection = FailureTimeout::current();
    let config = Config {
        cluster_name: "kosfs".to_owned(),
        heartbeat_interval: HEARTBEAT / 1000,
        election_timeout_min: detection.scale(ELECTION_TIMEOUT_MIN_MS),
        election_timeout_max: detection.scale(ELECTION_HOLDOFF / 1000),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        quorum_loss_probe_interval: Some(detection.scale(QUORUM_LOSS_PROBE_MS)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_RETAINED / 2),
        max_in_snapshot_log_to_keep: ENTRIES_RETAINED,
        enable_elect: false,
        // Allow a follower's log to go backwards, which happens if the follower is restored from an older
        // disk image.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    config.validate().map_err(failed)
}

impl Raft {
    /// Starts Raft from the state in `dir`. Without stored state, the node waits for a leader to contact it.
    /// Events are sent to `events`.
    ///
    /// # Errors
    /// `Io`, or `Unsupported` if the cluster state was written by a later version.
    pub fn start(
        dir: &Path,
        node_id: NodeId,
        transport: Arc<dyn crate::RaftTransport>,
        events: Sender<RaftEvent>,
    ) -> Result<Self> {
        let log = RaftLog::open_durably(dir).map_err(|e| Error::io("open the Raft state", &e))?;
        let learner = Learner::open(dir).map_err(|e| Error::io("open the Raft state", &e))?;
        let record = SharedClusterState::default();
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("raft").on_thread_start(kos_types::raise_thread_priority);
        let runtime = builder.enable_time().build();
        let runtime = runtime.map_err(|e| Error::io("open the Raft state", &e))?;
        let network = Network { transport, backoff: Arc::clone(&log.backoff) };
        let core = runtime.block_on(open(
            node_id,
            network.clone(),
            (log.clone(), Arc::clone(&record), Arc::clone(&learner)),
            events.clone(),
        ))?;
        let no_vote_until = now() + ELECTION_HOLDOFF;
        let (core, is_changing) = (Arc::new(Mutex::new(core)), Arc::default());
        Ok(Self {
            node_id,
            runtime: Some(runtime),
            core,
            log,
            learner,
            cluster_state: record,
            network,
            events,
            no_vote_until,
            is_changing_membership: is_changing,
        })
    }

    fn core(&self) -> Core {
        lock(&self.core).clone()
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("the runtime exists until drop")
    }

    /// Returns the latest cluster state that this machine has applied, if any.
    #[must_use]
    pub fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        read(&self.cluster_state).clone()
    }

    /// Bootstraps a cluster with the given initial state and this machine as the only voter.
    ///
    /// # Errors
    /// `Exists` if this node already belongs to a cluster, or `Io`.
    pub fn bootstrap(&self, record: &ClusterState) -> Result<()> {
        let (core, change) = (self.core(), RaftCommand::bootstrap(record)?);
        let begin = async {
            let members = BTreeMap::from([(u64::from(self.node_id.0), EmptyNode {})]);
            core.initialize(members).await.map_err(|e| Error::new(Kind::Exists, e.to_string()))
        };
        // A crash may have interrupted an earlier call after this step.
        self.runtime().block_on(begin).or_else(|e| {
            if self.cluster_state().is_none() && self.is_sole_voter() { Ok(()) } else { Err(e) }
        })?;
        self.propose_to_leader(change, REQUEST_TIMEOUT)
    }

    /// Proposes `entry` through the current leader, and waits until it is committed.
    ///
    /// # Errors
    /// The reason why the entry was rejected, or `TimedOut`. After a timeout, the entry may still be
    /// committed.
    pub fn propose(&self, entry: &ClusterEntry, limit: Duration) -> Result<()> {
        self.propose_to_leader(RaftCommand::entry(entry)?, limit)
    }

    fn propose_to_leader(&self, change: RaftCommand, limit: Duration) -> Result<()> {
        let until = Instant::now() + limit;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let leader = self.runtime().block_on(self.core().current_leader());
            let proposed = match leader {
                Some(leader) if leader == u64::from(self.node_id.0) => {
                    self.commit_locally(change.clone(), left)
                }
                Some(leader) => {
                    let message = encode(&RaftMessage::Propose(change.clone()))?;
                    // A failed call is retried, which is safe because applying an entry twice is harmless.
                    let result = self.network.transport.call(
                        NodeId(leader as u16),
                        message,
                        left.min(REQUEST_TIMEOUT),
                    );
                    result.and_then(|response| decode(&response)).unwrap_or(ProposalResponse::Elsewhere)
                }
                None => ProposalResponse::Elsewhere,
            };
            match proposed {
                ProposalResponse::Done(outcome) => {
                    return outcome.map_err(|(kind, why)| Error::new(kind, why));
                }
                ProposalResponse::Elsewhere if left.is_zero() => {
                    return Err(Error::new(
                        Kind::TimedOut,
                        "cannot change the cluster state: no quorum of machines answers",
                    ));
                }
                ProposalResponse::Elsewhere => thread::sleep(RETRY_DELAY),
            }
        }
    }

    fn commit_locally(&self, change: RaftCommand, limit: Duration) -> ProposalResponse {
        let core = self.core();
        let write = async { timeout(limit, core.client_write(change)).await };
        match self.runtime().block_on(write) {
            Ok(Ok(written)) => ProposalResponse::Done(written.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) | Err(_) => {
                ProposalResponse::Elsewhere
            }
            Ok(Err(e)) => ProposalResponse::Done(Err((Kind::Io, e.to_string()))),
        }
    }

    /// Proposes `entry` without waiting for the result. This works only on the leader, because the entry is
    /// never forwarded to another machine. If the entry is committed, it is reported as a `RaftEvent`, like
    /// any other entry.
    ///
    /// # Errors
    /// If the entry cannot be serialized, which is not expected to happen.
    pub fn propose_in_background(&self, entry: &ClusterEntry) -> Result<()> {
        let (core, change) = (self.core(), RaftCommand::entry(entry)?);
        let term = self.leader_term();
        self.runtime().spawn(async move {
            // Retry the proposal if openraft rejects it. On a new leader, openraft rejects all proposals
            // until a quorum has acknowledged the leader.
            //
            // Stop without an error if this machine's term as leader ends. The caller learns of that through
            // a `RaftEvent`.
            while term.is_some() && leader_term(&core.metrics().borrow_watched()) == term {
                match core.client_write(change.clone()).await {
                    Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                        tokio::time::sleep(SHORT_WAIT).await;
                    }
                    _ => return,
                }
            }
        });
        Ok(())
    }

    /// Whether this machine has lost its Raft state and must not vote yet.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        !self.learner.is_done()
    }

    /// Starts the next step towards the desired Raft membership. Call this repeatedly on the leader. It also
    /// completes a change that a previous leader left unfinished.
    ///
    /// `all` is the desired set of members, and `voters` is the subset that should vote. The other members
    /// become learners, which receive the log without voting.
    pub fn reconcile_membership(&self, voters: &BTreeSet<NodeId>, all: &BTreeSet<NodeId>) {
        let numbers = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| u64::from(node.0)).collect();
        let (voters, all): (BTreeSet<u64>, BTreeSet<u64>) = (numbers(voters), numbers(all));
        let core = self.core();
        let (vote, known) = members(&core);
        let missing: BTreeMap<_, _> = all.difference(&known).map(|node| (*node, EmptyNode {})).collect();
        let gone: BTreeSet<_> = known.difference(&all).filter(|node| !vote.contains(node)).copied().collect();
        let change = if !missing.is_empty() {
            ChangeMembers::AddNodes(missing)
        } else if (vote != voters || voter_sets(&core).len() > 1) && !voters.is_empty() {
            ChangeMembers::ReplaceAllVoters(voters)
        } else if !gone.is_empty() {
            ChangeMembers::RemoveNodes(gone)
        } else {
            return;
        };
        if self.is_changing_membership.swap(true, Ordering::SeqCst) {
            return;
        }
        let is_changing = Arc::clone(&self.is_changing_membership);
        self.runtime().spawn(async move {
            // A failure is ignored, because the next periodic call tries again.
            _ = timeout(REQUEST_TIMEOUT, core.change_membership(change, true)).await;
            is_changing.store(false, Ordering::SeqCst);
        });
    }

    /// Returns the Raft voters, as far as this machine knows. A change of a single voter takes one step, and shows here
    /// as soon as it is logged, before it is committed. A larger change passes through a joint membership, during which
    /// this returns the old voters, because Raft still needs a majority of them.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        voter_sets(&self.core()).into_iter().take(1).flatten().map(|node| NodeId(node as u16)).collect()
    }

    /// Returns true if `node` is a Raft voter. It counts as a voter if it is listed either in the newest
    /// membership or in the last committed membership.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        let metrics = self.core().metrics().borrow_watched().clone();
        let mut voters =
            metrics.membership_config.voter_ids().chain(metrics.committed_membership_config.voter_ids());
        voters.any(|voter| voter == u64::from(node.0))
    }

    /// Whether this machine is the only voter. During a membership change, it must be the only voter in both
    /// the old and the new membership.
    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        is_sole_voter(&self.core(), self.node_id)
    }

    /// The newest term that this machine knows of.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.core().metrics().borrow_watched().current_term
    }

    /// Returns the current Raft term if this machine is the leader, and `None` otherwise.
    #[must_use]
    pub fn leader_term(&self) -> Option<u64> {
        leader_term(&self.core().metrics().borrow_watched())
    }

    /// Returns, for each machine, the time of the last heartbeat that it acknowledged. Only the leader has
    /// this information. The times use the same clock as [`now`].
    #[must_use]
    pub fn last_heartbeats(&self) -> BTreeMap<NodeId, u64> {
        let metrics = self.core().metrics().borrow_watched().clone();
        let last_acked = metrics.heartbeat.unwrap_or_default().into_iter();
        last_acked.filter_map(|(node, at)| Some((NodeId(node as u16), at?.0.as_micros() as u64))).collect()
    }

    /// Sends a heartbeat immediately, so that a quorum confirms this machine's leadership.
    pub fn send_heartbeat(&self) {
        let core = self.core();
        self.runtime().spawn(async move {
            // Ignore the result. The call fails only if Raft has stopped, which is reported separately as an
            // event.
            _ = core.trigger().heartbeat().await;
        });
    }

    /// Forces a new election by restarting openraft. This machine becomes the leader again in a new term,
    /// unless another machine is elected first.
    fn restart(&self) {
        let (node_id, network, events) = (self.node_id, self.network.clone(), self.events.clone());
        let storage = (self.log.clone(), Arc::clone(&self.cluster_state), Arc::clone(&self.learner));
        let core = Arc::clone(&self.core);
        self.runtime().spawn(async move {
            let before = lock(&core).clone();
            // Ignore a shutdown error. It means that openraft had already failed, which was reported as an
            // event.
            _ = before.shutdown().await;
            match open(node_id, network, storage, events.clone()).await {
                Ok(next) => *lock(&core) = next,
                Err(e) => _ = events.send(RaftEvent::Failed(e.to_string())),
            }
        });
    }

    /// Starts transferring the leadership to another machine in the background. If the target `to` is this
    /// machine itself, forces a new term instead.
    pub fn transfer_leadership(&self, to: NodeId) {
        if to == self.node_id {
            return self.restart();
        }
        let (core, network, node) = (self.core(), self.network.clone(), u64::from(to.0));
        let votes_alone = members(&core).0.len() < 2;
        let transfer = async move {
            if !votes_alone {
                return core.trigger().transfer_leader(node).await.map_err(failed);
            }
            let next = BTreeSet::from([node]);
            let move_vote = async {
                // Make the target machine the only voter. Retry until that succeeds, because the request
                // fails while another membership change is in progress.
                while members(&core).0 != next {
                    _ = core.change_membership(next.clone(), true).await;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            };
            timeout(REQUEST_TIMEOUT, move_vote).await.map_err(failed)?;
            let message = encode(&RaftMessage::Elect)?;
            let result =
                tokio::task::spawn_blocking(move || network.transport.call(to, message, REQUEST_TIMEOUT));
            result.await.map_err(failed)?.map(drop)
        };
        self.runtime().spawn(async move {
            if let Err(e) = transfer.await {
                kos_types::log!("kos-raft: cannot transfer the leadership to {}: {e}", to.name());
            }
        });
    }

    /// Handles a message that a peer sent through [`crate::RaftTransport`], and returns the encoded response.
    ///
    /// # Errors
    /// `Busy` for a vote request just after startup or while this machine is a learner, `Invalid` for a message that cannot be decoded, or `Io`.
    pub fn handle_message(&self, message: &[u8]) -> Result<Vec<u8>> {
        // This thread handles heartbeats, so it must not be starved on a busy machine.
        kos_types::raise_thread_priority();
        let (core, message) = (self.core(), decode::<RaftMessage>(message)?);
        let is_vote = matches!(message, RaftMessage::Vote(_) | RaftMessage::PreVote(_));
        if is_vote && now() < self.no_vote_until {
            return Err(Error::new(Kind::Busy, "this node has just started and does not vote yet"));
        }
        self.learner.admit(&self.log, &message)?;
        if matches!(message, RaftMessage::Append(_)) {
            lock(&self.log.backoff).leader_made_contact(now());
        }
        crate::replay::guard(&core, &self.log, self.node_id, &message);
        if let RaftMessage::Propose(change) = message {
            return encode(&self.commit_locally(change, REQUEST_TIMEOUT));
        }
        let response = async {
            match message {
                RaftMessage::Append(request) => append(&core, &self.log, request).await,
                RaftMessage::Vote(request) => encode_response(core.vote(request).await),
                RaftMessage::PreVote(request) => encode_response(core.pre_vote(request).await),
                RaftMessage::Snapshot { vote, meta, record } => {
                    let snapshot = Snapshot { meta, snapshot: record };
                    encode_response(core.install_full_snapshot(vote, snapshot).await)
                }
                RaftMessage::Transfer(request) => encode_response(core.handle_transfer_leader(request).await),
                RaftMessage::Elect => encode_response(core.trigger().elect(false).await),
                RaftMessage::Propose(_) => Err(failed("a proposal")),
            }
        };
        self.runtime().block_on(async { timeout(DISK_TIMEOUT, response).await }).map_err(failed)?
    }
}

impl Drop for Raft {
    fn drop(&mut self) {
        // Do not wait for tasks that are still blocked in calls to peers.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        if let Err(e) = self.log.close() {
            kos_types::log!("kos-raft: cannot write the Raft log at the end: {e}");
        }
    }
}

fn encode_response<T: Serialize, E: fmt::Display>(response: std::result::Result<T, E>) -> Result<Vec<u8>> {
    response.map_err(failed).and_then(|response| encode(&response))
}

/// Handles a leader's append request, which may be just a heartbeat.
///
/// openraft answers a request only once all earlier entries are on disk. A slow disk could thus delay
/// heartbeat responses until the leader's lease expires. This function therefore answers a heartbeat itself
/// if both of these are true:
/// - The vote and the log entry that the heartbeat refers to are already on disk.
/// - openraft has accepted the heartbeat and reset its election timer.
async fn append(core: &Core, log: &RaftLog, request: AppendEntriesRequest<Types>) -> Result<Vec<u8>> {
    let vote = request.vote;
    let needs_no_write = request.entries.is_empty() && log.is_durable(vote, request.prev_log_id);
    let mut response = pin!(core.append_entries(request));
    if needs_no_write {
        if let Ok(response) = timeout(SHORT_WAIT, &mut response).await {
            return encode_response(response.map(AppendResponse::from));
        }
        // Find out whether openraft has accepted the heartbeat, although it has not responded yet.
        //
        // To do so, ask openraft for its current *vote*, which names a term and that term's leader. openraft
        // handles requests in order, so it sees the heartbeat before this query. It rejects a heartbeat only
        // if it knows a newer vote than the one in the heartbeat. Equal votes therefore mean that the
        // heartbeat was accepted.
        if core.with_raft_state(move |state| *state.vote_ref() == vote).await.map_err(failed)? {
            return encode(&AppendResponse::Success);
        }
    }
    encode_response(response.await.map(AppendResponse::from))
}

/// Starts openraft from the stored state. Also starts two background tasks: one reports Raft events, and the
/// other enables elections.
async fn open(
    node_id: NodeId,
    network: Network,
    (log, record, learner): (RaftLog, SharedClusterState, Arc<Learner>),
    events: Sender<RaftEvent>,
) -> Result<Core> {
    let state = ClusterStateMachine::open(log.clone(), record, events.clone())?;
    let transport = Arc::clone(&network.transport);
    let core = Core::new(node_id.0.into(), Arc::new(config()?), network, log.clone(), state)
        .await
        .map_err(failed)?;
    tokio::spawn(report_events(core.clone(), events));
    // The metrics do not show the stored membership yet.
    let members = core.with_raft_state(|state| state.membership_state.effective().membership().clone());
    let members = members.await.map_err(failed)?;
    let (own, learned) = (core.clone(), learner.run((node_id, members), transport, log.clone()));
    tokio::spawn(async move {
        learned.await;
        enable_elections(own, node_id, log).await;
    });
    Ok(core)
}

/// Returns the current term if `metrics` show this node as its elected leader.
fn leader_term(metrics: &RaftMetrics<Types>) -> Option<u64> {
    (metrics.state.is_leader() && metrics.vote.is_committed()).then_some(metrics.current_term)
}

/// Returns `(voters, all members)`. The second set includes the learners, which do not vote.
fn members(core: &Core) -> (BTreeSet<u64>, BTreeSet<u64>) {
    let membership = core.metrics().borrow_watched().membership_config.clone();
    (membership.voter_ids().collect(), membership.nodes().map(|(node, _)| *node).collect())
}

/// Returns the sets of Raft voters. Normally there is one set. While the membership is changing, there are
/// two: the old voters and the new voters. A quorum then needs a majority of each set.
fn voter_sets(core: &Core) -> Vec<BTreeSet<u64>> {
    core.metrics().borrow_watched().membership_config.membership().get_joint_config().clone()
}

/// Allows this node to start elections, after a delay at startup. If this node is the only voter, it skips
/// the delay and elects itself immediately.
///
/// The delay protects the current leader's lease. This node may have extended that lease by acknowledging a
/// heartbeat just before restarting. No other leader may be elected until the lease has expired.
async fn enable_elections(core: Core, node_id: NodeId, log: RaftLog) {
    if is_sole_voter(&core, node_id) {
        // Start an election at once. Other voters may have been added since the check above. That is
        // harmless, because they would refuse to elect this node.
        _ = core.trigger().elect(false).await;
    } else {
        tokio::time::sleep(Duration::from_micros(ELECTION_HOLDOFF)).await;
    }
    crate::replay::allow_elections(&core, &log).await;
}

fn is_sole_voter(core: &Core, node_id: NodeId) -> bool {
    members(core).0 == BTreeSet::from([u64::from(node_id.0)])
}

/// Watches openraft's metrics, and reports leadership changes, quorum acknowledgements and failure as events.
async fn report_events(core: Core, events: Sender<RaftEvent>) {
    let mut metrics = core.metrics();
    let (mut leads, mut last_acked) = (None, None);
    loop {
        let (term, acked) = {
            let now = metrics.borrow_watched();
            (leader_term(&now), now.last_quorum_acked.map(|at| at.0.as_micros() as u64))
        };
        let mut pending = Vec::new();
        if term != leads {
            leads = term;
            pending.push(term.map_or(RaftEvent::Deposed, RaftEvent::Elected));
        }
        if acked != last_acked {
            last_acked = acked;
            pending.extend(acked.map(RaftEvent::QuorumAck));
        }
        for one in pending {
            if events.send(one).is_err() {
                return;
            }
        }
        if metrics.changed().await.is_err() {
            let how = metrics.borrow_watched().running_state.clone();
            // Report that openraft has exited. Despite its name, the status `Err(Fatal::Stopped)` means a
            // normal exit. Every other status is a failure. Even `Ok` is a failure, because a panic ends
            // openraft without updating the status.
            //
            // Ignore a failed send, because the receiver may already be gone during shutdown.
            _ = events.send(match how {
                Err(Fatal::Stopped) => RaftEvent::Deposed,
                other => RaftEvent::Failed(format!("{other:?}")),
            });
            return;
        }
    }
}
