//! The leader's request queues. Each replica has one queue for changes and another for syncs, so that a slow
//! sync does not delay changes. Each queue has its own thread, which sends one request at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use kos_core::cluster::{LeaderEvent, LogPosition, ReplicationChannel, ReplicationRequest};
use kos_types::{Error, Kind, NodeId, Result, lock};

use crate::large_change::FRAME_BYTES_MAX;
use crate::messages::{ReplicationMessage, ReplicationResponse};
use crate::replica::{ReplicaInner, unexpected};

/// The timeouts for a replica to append changes, and to sync them to disk.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a full resync of a replica.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(3600);

/// A unit of work in a replica's queue.
#[derive(Debug)]
pub(crate) enum ReplicationJob {
    Replicate {
        term: u64,
        request: ReplicationRequest,
    },
    Fetch {
        term: u64,
        after: LogPosition,
        limit: Duration,
    },
    /// Start serving as the leader of `term`. Only queued for the local machine.
    StartTerm {
        term: u64,
        terms: u64,
        is_lossy: bool,
    },
    SendClusterFiles(Arc<Vec<u8>>),
    /// Awaits the response to a change that another thread has sent.
    Finish {
        term: u64,
        call: Box<dyn crate::PendingCall>,
    },
}

impl ReplicationJob {
    const fn channel(&self) -> ReplicationChannel {
        match self {
            Self::Replicate { request: ReplicationRequest::Sync, .. } | Self::SendClusterFiles(_) => {
                ReplicationChannel::Syncs
            }
            _ => ReplicationChannel::Changes,
        }
    }
}

pub(crate) struct PeerQueues {
    inner: Weak<ReplicaInner>,
    /// The request queues, two for each machine. The `bool` in the key is true for the queue of sync
    /// requests, and false for the queue of changes.
    queues: Mutex<BTreeMap<(NodeId, bool), Sender<ReplicationJob>>>,
    deliveries: Mutex<BTreeMap<NodeId, ClusterFilesDelivery>>,
}

/// The cluster files (keys and member list) that were last delivered to a machine.
#[derive(Default)]
struct ClusterFilesDelivery {
    bytes: Arc<Vec<u8>>,
    /// True while a delivery is queued or in progress, so that no second delivery is queued.
    is_in_flight: bool,
}

impl PeerQueues {
    pub(crate) fn new(inner: Weak<ReplicaInner>) -> Self {
        Self { inner, queues: Mutex::default(), deliveries: Mutex::default() }
    }

    /// Returns the replica that owns these queues.
    pub(crate) fn inner(&self) -> Weak<ReplicaInner> {
        self.inner.clone()
    }

    pub(crate) fn send(&self, node: NodeId, job: ReplicationJob) {
        let (mut all, is_sync) = (lock(&self.queues), job.channel() == ReplicationChannel::Syncs);
        let queue = all.entry((node, is_sync)).or_insert_with(|| {
            let (sender, received) = channel();
            let inner = self.inner.clone();
            let name = if is_sync { "copy-syncs" } else { "copy-changes" };
            if let Err(e) =
                thread::Builder::new().name(name.into()).spawn(move || run(&inner, node, &received))
            {
                kos_types::log!("kos-replication: cannot start a replication thread: {e}");
            }
            sender
        });
        // Ignore a send error. It occurs only if the queue's thread could not be started. The leader then
        // gets no response, and treats that machine as unreachable.
        _ = queue.send(job);
    }

    /// Queues the cluster's keys and member list for delivery to each machine in `nodes`. `bytes` is an
    /// archive of those files. A machine is skipped if it already has an identical archive.
    pub(crate) fn send_cluster_files(&self, bytes: &[u8], nodes: &BTreeSet<NodeId>) {
        let lack: Vec<NodeId> = {
            let mut delivered = lock(&self.deliveries);
            let mut lacks = |node: &NodeId| {
                let delivered = delivered.entry(*node).or_default();
                let lacks = !delivered.is_in_flight && *delivered.bytes != bytes;
                delivered.is_in_flight |= lacks;
                lacks
            };
            nodes.iter().copied().filter(|node| lacks(node)).collect()
        };
        let bytes = Arc::new(bytes.to_vec());
        lack.into_iter()
            .for_each(|node| self.send(node, ReplicationJob::SendClusterFiles(Arc::clone(&bytes))));
    }

    /// Returns true if every machine in `nodes` has confirmed receiving the archive `bytes`. The archive
    /// holds the cluster's keys and member list.
    pub(crate) fn all_have_cluster_files(&self, bytes: &[u8], nodes: &BTreeSet<NodeId>) -> bool {
        let delivered = lock(&self.deliveries);
        nodes.iter().all(|node| {
            delivered.get(node).is_some_and(|delivered| !delivered.is_in_flight && *delivered.bytes == bytes)
        })
    }

    /// Returns true if the latest attempt to send the cluster's keys and member list to `node` succeeded. An
    /// attempt that is still in progress is ignored.
    pub(crate) fn has_cluster_files(&self, node: NodeId) -> bool {
        lock(&self.deliveries).get(&node).is_some_and(|delivered| !delivered.bytes.is_empty())
    }

    /// Records the result of sending the cluster's keys and member list to `node`. `bytes` is the archive
    /// that was delivered. It is `None` if the delivery failed and must be repeated.
    fn record_delivery(&self, node: NodeId, bytes: Option<Arc<Vec<u8>>>) {
        let mut delivered = lock(&self.deliveries);
        let delivered = delivered.entry(node).or_default();
        delivered.is_in_flight = false;
        delivered.bytes = bytes.unwrap_or_default();
    }

    /// Closes all queues. Each thread exits when its queue is empty.
    pub(crate) fn close(&self) {
        lock(&self.queues).clear();
    }
}

/// Whether an error only says that a peer is unreachable or has no replica yet.
pub(crate) fn is_reported_elsewhere(error: &Error) -> bool {
    matches!(error.kind(), Kind::TimedOut | Kind::Busy | Kind::Unsupported)
}

fn run(inner: &Weak<ReplicaInner>, node: NodeId, jobs: &Receiver<ReplicationJob>) {
    let mut reported = None;
    for job in jobs {
        let Some(inner) = inner.upgrade() else { return };
        // Log a repeating error only once.
        if let Err(e) = inner.run_job(node, job)
            && !is_reported_elsewhere(&e)
            && reported.replace(e.clone()).as_ref() != Some(&e)
        {
            kos_types::log!("kos-replication: cannot replicate to {}: {e}", node.name());
        }
    }
}

impl ReplicaInner {
    /// Executes `job` for `node`, and reports the result to the leader state machine.
    fn run_job(&self, node: NodeId, job: ReplicationJob) -> Result<()> {
        let queue = job.channel();
        let report_unreachable = |_: &Error| self.step_leader(LeaderEvent::RequestFailed(node, queue));
        match job {
            ReplicationJob::Replicate { term, request } if node == self.node_id => {
                let progress =
                    self.execute_request(term, request, &[], node).inspect_err(report_unreachable)?;
                self.step_leader(progress.map_or(LeaderEvent::RequestFailed(node, queue), |progress| {
                    LeaderEvent::Progress(node, queue, progress)
                }));
            }
            ReplicationJob::Replicate { term, request } => {
                let progress = self.replicate_to(node, term, request).inspect_err(report_unreachable)?;
                self.step_leader(progress.map_or(LeaderEvent::RequestFailed(node, queue), |progress| {
                    LeaderEvent::Progress(node, queue, progress)
                }));
            }
            ReplicationJob::Fetch { term, after, limit } => {
                let fetch = || match self.call(node, ReplicationMessage::Fetch(after), &[], limit)? {
                    (ReplicationResponse::Next(request, progress), data) => self
                        .execute_request(term, request, &data, node)
                        .map(|acted| acted.is_ok().then_some(progress)),
                    (other, _) => Err(unexpected(&other)),
                };
                let progress = fetch().inspect_err(report_unreachable)?;
                self.step_leader(progress.map_or(LeaderEvent::RequestFailed(node, queue), |progress| {
                    LeaderEvent::Progress(node, queue, progress)
                }));
            }
            ReplicationJob::Finish { term, call } => self.finish_append(node, term, call)?,
            ReplicationJob::StartTerm { term, terms, is_lossy } => self.start_term(term, terms, is_lossy),
            ReplicationJob::SendClusterFiles(bytes) if node == self.node_id => drop(bytes),
            ReplicationJob::SendClusterFiles(bytes) => {
                let received = self.call(node, ReplicationMessage::StoreClusterFiles, &bytes, APPEND_TIMEOUT);
                self.queues.record_delivery(node, received.is_ok().then_some(bytes));
                received?;
            }
        }
        Ok(())
    }

    /// Sends `request` to a follower, together with any changes that the follower must append. Returns the
    /// follower's status. Returns `None` if the follower knows a newer leader, or if it needs a resync.
    fn replicate_to(
        &self,
        node: NodeId,
        term: u64,
        mut request: ReplicationRequest,
    ) -> Result<Option<kos_core::cluster::ReplicaProgress>> {
        let (mut data, mut limit) = (Vec::new(), APPEND_TIMEOUT);
        match &mut request {
            ReplicationRequest::Append { after, last, .. } if after != last => {
                let (changes, upto) = self.replica_db()?.changes_after(after.number, last.number)?;
                if upto == after.number {
                    self.mark_log_truncated(upto);
                    return Ok(None);
                }
                (data, last.number) = (changes, upto);
            }
            ReplicationRequest::Append { .. } => {}
            ReplicationRequest::Resync(_) => limit = RESYNC_TIMEOUT,
            ReplicationRequest::Sync => limit = SYNC_TIMEOUT,
        }
        if data.len() > FRAME_BYTES_MAX {
            return self.replicate_in_parts(node, term, &request, &data);
        }
        progress_in(self.call(node, ReplicationMessage::Replicate { term, request }, &data, limit)?.0)
    }
}

/// Returns a follower's progress, or `None` if it follows a newer leader.
pub(crate) fn progress_in(
    response: ReplicationResponse,
) -> Result<Option<kos_core::cluster::ReplicaProgress>> {
    match response {
        ReplicationResponse::Has(progress) => Ok(Some(progress)),
        ReplicationResponse::Replaced(_) => Ok(None),
        other => Err(unexpected(&other)),
    }
}
