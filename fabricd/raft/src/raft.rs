//! One machine's part in keeping the record.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{Entry, HEARTBEAT, Record, SILENCE};
use kos_types::{Error, FailureTimeout, Kind, NodeId, Result, lock};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::{ChangeMembers, Config, EmptyNode, RaftMetrics, SnapshotPolicy};
use serde::Serialize;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::News;
use crate::clock::now;
use crate::log::Log;
use crate::messages::{Change, Message, Proposed, Snapshot, Types, decode, encode};
use crate::network::{DISK_LIMIT, Network};
use crate::state::{Shared, State, read};

/// An election begins after a time from here to [`SILENCE`].
const ELECTION_MIN: u64 = 600;
/// A leader that is heard, but hears nobody, makes way.
const PROBE: u64 = 2000;
/// Entries that are kept for those who lack them.
const ENTRIES_KEPT: u64 = 1000;
/// For what another machine asks.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// Between two tries to find who leads.
const PAUSE: Duration = Duration::from_millis(50);
/// The same for one that has just been elected.
const SOON: Duration = Duration::from_millis(5);

pub(crate) type Core = openraft::Raft<Types, State>;

/// Ends with this, and without a word to others: they miss it.
pub struct Raft {
    own: NodeId,
    runtime: Option<Runtime>,
    core: Arc<Mutex<Core>>,
    log: Log,
    record: Shared,
    network: Network,
    news: Sender<News>,
    /// In microseconds of [`now`]: before, it elects nobody, as it may just have heard a leader.
    silent_until: u64,
    /// Who votes is being changed.
    is_changing: Arc<AtomicBool>,
}

impl fmt::Debug for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Raft").field("own", &self.own).finish_non_exhaustive()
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
        election_timeout_min: detection.scale(ELECTION_MIN),
        election_timeout_max: detection.scale(SILENCE / 1000),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        quorum_loss_probe_interval: Some(detection.scale(PROBE)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(ENTRIES_KEPT / 2),
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        enable_elect: false,
        // A follower may be restored from an older disk image.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    config.validate().map_err(failed)
}

impl Raft {
    /// Go on with what is in `dir`, or begin to listen there. What happens is told by `news`.
    ///
    /// # Errors
    /// `Io`; `Unsupported` for a record of a later version.
    pub fn start(dir: &Path, own: NodeId, links: Arc<dyn crate::Links>, news: Sender<News>) -> Result<Self> {
        let log = Log::open(dir).map_err(|e| Error::io("open the Raft state", &e))?;
        let record = Shared::default();
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("raft").on_thread_start(kos_types::raise_thread_priority);
        let runtime = builder.enable_time().build();
        let runtime = runtime.map_err(|e| Error::io("open the Raft state", &e))?;
        let network = Network { links, backoff: Arc::clone(&log.backoff) };
        let core =
            runtime.block_on(open(own, network.clone(), (log.clone(), Arc::clone(&record)), news.clone()))?;
        let silent_until = now() + SILENCE;
        let (core, is_changing) = (Arc::new(Mutex::new(core)), Arc::default());
        Ok(Self { own, runtime: Some(runtime), core, log, record, network, news, silent_until, is_changing })
    }

    fn core(&self) -> Core {
        lock(&self.core).clone()
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("it is there until the end")
    }

    /// The record as far as this machine knows it.
    #[must_use]
    pub fn record(&self) -> Option<Arc<Record>> {
        read(&self.record).clone()
    }

    /// Begin a cluster with this record, in which this machine votes alone.
    ///
    /// # Errors
    /// `Exists` where there is one already; `Io`.
    pub fn begin(&self, record: &Record) -> Result<()> {
        let (core, change) = (self.core(), Change::begin(record)?);
        let begin = async {
            let members = BTreeMap::from([(u64::from(self.own.0), EmptyNode {})]);
            core.initialize(members).await.map_err(|e| Error::new(Kind::Exists, e.to_string()))
        };
        self.runtime().block_on(begin)?;
        self.have_changed(change, ANSWER_LIMIT).map(drop)
    }

    /// Have whoever leads put an entry in force; answers the number of a machine that it lets in.
    ///
    /// # Errors
    /// Why it changes nothing; `TimedOut`: it may be in force, or not.
    pub fn propose(&self, entry: &Entry, limit: Duration) -> Result<Option<NodeId>> {
        self.have_changed(Change::entry(entry)?, limit)
    }

    fn have_changed(&self, change: Change, limit: Duration) -> Result<Option<NodeId>> {
        let until = Instant::now() + limit;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let leader = self.runtime().block_on(self.core().current_leader());
            let proposed = match leader {
                Some(leader) if leader == u64::from(self.own.0) => self.change(change.clone(), left),
                Some(leader) => {
                    let message = encode(&Message::Propose(change.clone()))?;
                    // The same again does no harm.
                    let asked =
                        self.network.links.ask(NodeId(leader as u16), message, left.min(ANSWER_LIMIT));
                    asked.and_then(|answer| decode(&answer)).unwrap_or(Proposed::Elsewhere)
                }
                None => Proposed::Elsewhere,
            };
            match proposed {
                Proposed::Done(outcome) => return outcome.map_err(|(kind, why)| Error::new(kind, why)),
                Proposed::Elsewhere if left.is_zero() => {
                    return Err(Error::new(
                        Kind::TimedOut,
                        "cannot change the cluster state: no quorum of machines answers",
                    ));
                }
                Proposed::Elsewhere => thread::sleep(PAUSE),
            }
        }
    }

    fn change(&self, change: Change, limit: Duration) -> Proposed {
        let core = self.core();
        let write = async { timeout(limit, core.client_write(change)).await };
        match self.runtime().block_on(write) {
            Ok(Ok(written)) => Proposed::Done(written.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) | Err(_) => {
                Proposed::Elsewhere
            }
            Ok(Err(e)) => Proposed::Done(Err((Kind::Io, e.to_string()))),
        }
    }

    /// The same of this machine alone, and without waiting for it: what comes of it is told as any other entry.
    ///
    /// # Errors
    /// Never, as far as is known.
    pub fn propose_here(&self, entry: &Entry) -> Result<()> {
        let (core, change) = (self.core(), Change::entry(entry)?);
        let term = self.elected();
        self.runtime().spawn(async move {
            // Until it was heard a new leader takes none. Who leads no more is told so.
            while term.is_some() && leads(&core.metrics().borrow_watched()) == term {
                match core.client_write(change.clone()).await {
                    Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                        tokio::time::sleep(SOON).await;
                    }
                    _ => return,
                }
            }
        });
        Ok(())
    }

    /// Have these vote, and all of those learn of the record. Only who leads can, and it finishes what another one has begun.
    pub fn have_vote(&self, voters: &BTreeSet<NodeId>, all: &BTreeSet<NodeId>) {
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
        if self.is_changing.swap(true, Ordering::SeqCst) {
            return;
        }
        let is_changing = Arc::clone(&self.is_changing);
        self.runtime().spawn(async move {
            // It is looked at again soon.
            _ = timeout(ANSWER_LIMIT, core.change_membership(change, true)).await;
            is_changing.store(false, Ordering::SeqCst);
        });
    }

    /// Who votes, as far as this machine knows: until a change of that is finished those who did before, as they are needed.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        voter_sets(&self.core()).into_iter().take(1).flatten().map(|node| NodeId(node as u16)).collect()
    }

    /// Returns true if the machine votes in the current or in the last committed membership.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        let metrics = self.core().metrics().borrow_watched().clone();
        let mut voters =
            metrics.membership_config.voter_ids().chain(metrics.committed_membership_config.voter_ids());
        voters.any(|voter| voter == u64::from(node.0))
    }

    /// Whether nobody else votes, or is about to.
    #[must_use]
    pub fn votes_alone(&self) -> bool {
        votes_alone(&self.core(), self.own)
    }

    /// The newest term that this machine knows of.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.core().metrics().borrow_watched().current_term
    }

    /// The same, where this machine leads in it.
    #[must_use]
    pub fn elected(&self) -> Option<u64> {
        leads(&self.core().metrics().borrow_watched())
    }

    /// When each machine answered this one last that leads, by [`now`].
    #[must_use]
    pub fn heard(&self) -> BTreeMap<NodeId, u64> {
        let metrics = self.core().metrics().borrow_watched().clone();
        let heard = metrics.heartbeat.unwrap_or_default().into_iter();
        heard.filter_map(|(node, at)| Some((NodeId(node as u16), at?.0.as_micros() as u64))).collect()
    }

    /// Ask the voters at once whether they hear this leader.
    pub fn confirm(&self) {
        let core = self.core();
        self.runtime().spawn(async move {
            // A process that cannot is told so.
            _ = core.trigger().heartbeat().await;
        });
    }

    /// Have this machine lead anew, in another term, unless another one is elected meanwhile.
    fn begin_anew(&self) {
        let (own, network, news) = (self.own, self.network.clone(), self.news.clone());
        let (kept, core) = ((self.log.clone(), Arc::clone(&self.record)), Arc::clone(&self.core));
        self.runtime().spawn(async move {
            let before = lock(&core).clone();
            // One that has failed has said so.
            _ = before.shutdown().await;
            match open(own, network, kept, news.clone()).await {
                Ok(next) => *lock(&core) = next,
                Err(e) => _ = news.send(News::Failed(e.to_string())),
            }
        });
    }

    /// Have another machine lead, soon; or this one, in another term.
    pub fn hand_over(&self, to: NodeId) {
        if to == self.own {
            return self.begin_anew();
        }
        let (core, network, node) = (self.core(), self.network.clone(), u64::from(to.0));
        let votes_alone = members(&core).0.len() < 2;
        let go = async move {
            if !votes_alone {
                return core.trigger().transfer_leader(node).await.map_err(failed);
            }
            let next = BTreeSet::from([node]);
            let have_vote = async {
                // Another change may be under way.
                while members(&core).0 != next {
                    _ = core.change_membership(next.clone(), true).await;
                    tokio::time::sleep(PAUSE).await;
                }
            };
            timeout(ANSWER_LIMIT, have_vote).await.map_err(failed)?;
            let message = encode(&Message::Elect)?;
            let asked = tokio::task::spawn_blocking(move || network.links.ask(to, message, ANSWER_LIMIT));
            asked.await.map_err(failed)?.map(drop)
        };
        self.runtime().spawn(async move {
            if let Err(e) = go.await {
                kos_types::log!("kos-raft: cannot transfer the leadership to {}: {e}", to.name());
            }
        });
    }

    /// Do what another machine's says by [`crate::Links`], and answer that.
    ///
    /// # Errors
    /// `Busy` while this one elects nobody; `Invalid` for what it does not understand; `Io`.
    pub fn hear(&self, message: &[u8]) -> Result<Vec<u8>> {
        // The calling thread serves a connection that carries heartbeats.
        kos_types::raise_thread_priority();
        let (core, message) = (self.core(), decode::<Message>(message)?);
        let is_vote = matches!(message, Message::Vote(_) | Message::PreVote(_));
        if is_vote && now() < self.silent_until {
            return Err(Error::new(Kind::Busy, "this node has just started and does not vote yet"));
        }
        crate::replay::guard(&core, &self.log, self.own, &message);
        if let Message::Propose(change) = message {
            return encode(&self.change(change, ANSWER_LIMIT));
        }
        let answer = async {
            match message {
                Message::Append(request) => append(&core, &self.log, request).await,
                Message::Vote(request) => said(core.vote(request).await),
                Message::PreVote(request) => said(core.pre_vote(request).await),
                Message::Snapshot { vote, meta, record } => {
                    let snapshot = Snapshot { meta, snapshot: record };
                    said(core.install_full_snapshot(vote, snapshot).await)
                }
                Message::Transfer(request) => said(core.handle_transfer_leader(request).await),
                Message::Elect => said(core.trigger().elect(false).await),
                Message::Propose(_) => Err(failed("a proposal")),
            }
        };
        self.runtime().block_on(async { timeout(DISK_LIMIT, answer).await }).map_err(failed)?
    }
}

impl Drop for Raft {
    fn drop(&mut self) {
        // What still waits for other machines may take its time.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        if let Err(e) = self.log.close() {
            kos_types::log!("kos-raft: cannot write the Raft log at the end: {e}");
        }
    }
}

fn said<T: Serialize, E: fmt::Display>(answer: std::result::Result<T, E>) -> Result<Vec<u8>> {
    answer.map_err(failed).and_then(|answer| encode(&answer))
}

/// Appends a leader's entries. openraft answers only once all earlier entries are on disk. A heartbeat that depends on none of
/// them is answered as soon as it has reset the election timer, so that a slow disk does not cost the leader its lease.
async fn append(core: &Core, log: &Log, request: AppendEntriesRequest<Types>) -> Result<Vec<u8>> {
    let vote = request.vote;
    let needs_no_write = request.entries.is_empty() && log.is_durable(vote, request.prev_log_id);
    let mut answer = pin!(core.append_entries(request));
    if needs_no_write {
        if let Ok(answer) = timeout(SOON, &mut answer).await {
            return said(answer);
        }
        // Requests are handled in order, and a heartbeat is refused only in favour of a higher vote.
        if core.with_raft_state(move |state| *state.vote_ref() == vote).await.map_err(failed)? {
            return encode(&AppendEntriesResponse::<Types>::Success);
        }
    }
    said(answer.await)
}

/// Begin, or go on, with what is kept.
async fn open(
    own: NodeId,
    network: Network,
    (log, record): (Log, Shared),
    news: Sender<News>,
) -> Result<Core> {
    let state = State::open(log.clone(), record, news.clone())?;
    let core =
        Core::new(own.0.into(), Arc::new(config()?), network, log.clone(), state).await.map_err(failed)?;
    tokio::spawn(tell(core.clone(), news));
    tokio::spawn(wake(core.clone(), own, log));
    Ok(core)
}

/// The term in which it leads.
fn leads(metrics: &RaftMetrics<Types>) -> Option<u64> {
    (metrics.state.is_leader() && metrics.vote.is_committed()).then_some(metrics.current_term)
}

/// Who votes, and all that there are.
fn members(core: &Core) -> (BTreeSet<u64>, BTreeSet<u64>) {
    let membership = core.metrics().borrow_watched().membership_config.clone();
    (membership.voter_ids().collect(), membership.nodes().map(|(node, _)| *node).collect())
}

/// One, or while voters are changed the old and the new one: then it takes most of each.
fn voter_sets(core: &Core) -> Vec<BTreeSet<u64>> {
    core.metrics().borrow_watched().membership_config.membership().get_joint_config().clone()
}

/// Begin to elect once nobody can have been heard before the start; at once where nobody else votes.
async fn wake(core: Core, own: NodeId, log: Log) {
    if votes_alone(&core, own) {
        // It may just have been told that others vote: then they refuse.
        _ = core.trigger().elect(false).await;
    } else {
        tokio::time::sleep(Duration::from_micros(SILENCE)).await;
    }
    crate::replay::allow_elections(&core, &log).await;
}

fn votes_alone(core: &Core, own: NodeId) -> bool {
    members(core).0 == BTreeSet::from([u64::from(own.0)])
}

/// Tell whether this machine leads, and when it was heard.
async fn tell(core: Core, news: Sender<News>) {
    let mut metrics = core.metrics();
    let (mut leads, mut heard) = (None, None);
    loop {
        let (term, acked) = {
            let now = metrics.borrow_watched();
            (self::leads(&now), now.last_quorum_acked.map(|at| at.0.as_micros() as u64))
        };
        let mut said = Vec::new();
        if term != leads {
            leads = term;
            said.push(term.map_or(News::Deposed, News::Elected));
        }
        if acked != heard {
            heard = acked;
            said.extend(acked.map(News::Heard));
        }
        for one in said {
            if news.send(one).is_err() {
                return;
            }
        }
        if metrics.changed().await.is_err() {
            let how = metrics.borrow_watched().running_state.clone();
            // After a panic it says that all is well. Nobody listens when the process ends.
            _ = news.send(match how {
                Err(Fatal::Stopped) => News::Deposed,
                other => News::Failed(format!("{other:?}")),
            });
            return;
        }
    }
}
