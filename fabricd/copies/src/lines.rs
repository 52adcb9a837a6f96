//! The leader's request queues. Each replica has one queue for changes and another for syncs, so that a slow
//! sync does not delay changes. Each queue has its own thread, which sends one request at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use kos_core::cluster::{At, Event, Line, Request};
use kos_types::{Error, Kind, NodeId, Result, lock};

use crate::member::{Inner, unexpected};
use crate::messages::{Answer, Message};

/// The timeouts for a replica to append changes, and to sync them to disk.
const CHANGES_LIMIT: Duration = Duration::from_secs(5);
const SYNC_LIMIT: Duration = Duration::from_secs(30);
/// The timeout for a full resync of a replica.
const ANEW_LIMIT: Duration = Duration::from_secs(3600);

/// A unit of work in a replica's queue.
#[derive(Debug)]
pub(crate) enum Job {
    Ask {
        term: u64,
        request: Request,
    },
    Fetch {
        term: u64,
        after: At,
    },
    /// Start serving as the leader of `term`. Only queued for the local machine.
    Begin {
        term: u64,
        terms: u64,
        is_lossy: bool,
    },
    Keep(Arc<Vec<u8>>),
}

impl Job {
    const fn line(&self) -> Line {
        match self {
            Self::Ask { request: Request::Sync, .. } | Self::Keep(_) => Line::Syncs,
            _ => Line::Changes,
        }
    }
}

pub(crate) struct Lines {
    inner: Weak<Inner>,
    /// The queues, keyed by the machine and by whether the queue is for syncs.
    all: Mutex<BTreeMap<(NodeId, bool), Sender<Job>>>,
    kept: Mutex<BTreeMap<NodeId, Kept>>,
}

/// The cluster files (keys and member list) that were last delivered to a machine.
#[derive(Default)]
struct Kept {
    bytes: Arc<Vec<u8>>,
    /// True while a delivery is queued or in progress, so that no second delivery is queued.
    is_asked: bool,
}

impl Lines {
    pub(crate) fn new(inner: Weak<Inner>) -> Self {
        Self { inner, all: Mutex::default(), kept: Mutex::default() }
    }

    /// Returns the replica that owns these queues.
    pub(crate) fn inner(&self) -> Weak<Inner> {
        self.inner.clone()
    }

    pub(crate) fn send(&self, node: NodeId, job: Job) {
        let (mut all, is_sync) = (lock(&self.all), job.line() == Line::Syncs);
        let line = all.entry((node, is_sync)).or_insert_with(|| {
            let (tell, told) = channel();
            let inner = self.inner.clone();
            let name = if is_sync { "copy-syncs" } else { "copy-changes" };
            if let Err(e) = thread::Builder::new().name(name.into()).spawn(move || run(&inner, node, &told)) {
                kos_types::log!("kos-copies: cannot start a replication thread: {e}");
            }
            tell
        });
        // The send fails only if the queue's thread could not be started. The replica then appears
        // unreachable.
        _ = line.send(job);
    }

    /// Queues the cluster files `bytes` for each of `nodes` that does not have this version yet.
    pub(crate) fn keep(&self, bytes: &[u8], nodes: &BTreeSet<NodeId>) {
        let lack: Vec<NodeId> = {
            let mut kept = lock(&self.kept);
            let mut lacks = |node: &NodeId| {
                let kept = kept.entry(*node).or_default();
                let lacks = !kept.is_asked && *kept.bytes != bytes;
                kept.is_asked |= lacks;
                lacks
            };
            nodes.iter().copied().filter(|node| lacks(node)).collect()
        };
        let bytes = Arc::new(bytes.to_vec());
        lack.into_iter().for_each(|node| self.send(node, Job::Keep(Arc::clone(&bytes))));
    }

    /// Whether all `nodes` have acknowledged exactly this version of the cluster files.
    pub(crate) fn have_kept(&self, bytes: &[u8], nodes: &BTreeSet<NodeId>) -> bool {
        let kept = lock(&self.kept);
        nodes.iter().all(|node| kept.get(node).is_some_and(|kept| !kept.is_asked && *kept.bytes == bytes))
    }

    /// Whether the last completed delivery of the cluster files to `node` succeeded.
    pub(crate) fn keeps(&self, node: NodeId) -> bool {
        lock(&self.kept).get(&node).is_some_and(|kept| !kept.bytes.is_empty())
    }

    /// Records the result of sending the cluster files to `node`. `None` means that the delivery failed and
    /// must be repeated.
    fn was_told(&self, node: NodeId, bytes: Option<Arc<Vec<u8>>>) {
        let mut kept = lock(&self.kept);
        let kept = kept.entry(node).or_default();
        kept.is_asked = false;
        kept.bytes = bytes.unwrap_or_default();
    }

    /// Closes all queues. Each thread exits when its queue is empty.
    pub(crate) fn end(&self) {
        lock(&self.all).clear();
    }
}

fn run(inner: &Weak<Inner>, node: NodeId, jobs: &Receiver<Job>) {
    for job in jobs {
        let Some(inner) = inner.upgrade() else { return };
        // Peers that are unreachable or have no replica yet are reported elsewhere, so those errors are not
        // logged.
        if let Err(e) = inner.go(node, job)
            && !matches!(e.kind(), Kind::TimedOut | Kind::Busy | Kind::Unsupported)
        {
            kos_types::log!("kos-copies: cannot replicate to {}: {e}", node.name());
        }
    }
}

impl Inner {
    /// Executes `job` for `node`, and reports the result to the leader state machine.
    fn go(&self, node: NodeId, job: Job) -> Result<()> {
        let line = job.line();
        let silent = |_: &Error| self.lead(Event::Silent(node, line));
        match job {
            Job::Ask { term, request } if node == self.own => {
                let has = self.act(term, request, &[], node).inspect_err(silent)?;
                self.lead(has.map_or(Event::Silent(node, line), |has| Event::Has(node, line, has)));
            }
            Job::Ask { term, request } => {
                let has = self.bring(node, term, request).inspect_err(silent)?;
                self.lead(has.map_or(Event::Silent(node, line), |has| Event::Has(node, line, has)));
            }
            Job::Fetch { term, after } => {
                let fetch = || match self.ask(node, Message::Fetch(after), &[], CHANGES_LIMIT)? {
                    (Answer::Next(request, has), data) => {
                        self.act(term, request, &data, node).map(|acted| acted.is_ok().then_some(has))
                    }
                    (other, _) => Err(unexpected(&other)),
                };
                let has = fetch().inspect_err(silent)?;
                self.lead(has.map_or(Event::Silent(node, line), |has| Event::Has(node, line, has)));
            }
            Job::Begin { term, terms, is_lossy } => self.take_lead(term, terms, is_lossy),
            Job::Keep(bytes) if node == self.own => drop(bytes),
            Job::Keep(bytes) => {
                let told = self.ask(node, Message::Keep, &bytes, CHANGES_LIMIT);
                self.lines.was_told(node, told.is_ok().then_some(bytes));
                told?;
            }
        }
        Ok(())
    }

    /// Sends `request` and the changes that it names to a follower, and returns the follower's status.
    /// Returns `None` if the follower has a newer leader, or if the local log no longer has the changes.
    fn bring(&self, node: NodeId, term: u64, mut request: Request) -> Result<Option<kos_core::cluster::Has>> {
        let (mut data, mut limit) = (Vec::new(), CHANGES_LIMIT);
        match &mut request {
            Request::Add { after, last, .. } if after != last => {
                let (changes, upto) = self.tables()?.after(after.number, last.number)?;
                if upto == after.number {
                    self.cut_log(upto);
                    return Ok(None);
                }
                (data, last.number) = (changes, upto);
            }
            Request::Add { .. } => {}
            Request::Replace(_) => limit = ANEW_LIMIT,
            Request::Sync => limit = SYNC_LIMIT,
        }
        match self.ask(node, Message::Ask { term, request }, &data, limit)?.0 {
            Answer::Has(has) => Ok(Some(has)),
            Answer::Replaced(_) => Ok(None),
            other => Err(unexpected(&other)),
        }
    }
}
