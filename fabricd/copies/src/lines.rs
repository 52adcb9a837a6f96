//! The ways to other copies: to each there is one for changes and one for syncs, which take longer. Each has a thread, and one
//! question at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use kos_core::cluster::{At, Event, Line, Request};
use kos_types::{Error, Kind, NodeId, Result, lock};

use crate::member::{Inner, unexpected};
use crate::messages::{Answer, Message};

/// For a copy to add changes, and to sync them.
const CHANGES_LIMIT: Duration = Duration::from_secs(5);
const SYNC_LIMIT: Duration = Duration::from_secs(30);
/// For one to be made anew.
const ANEW_LIMIT: Duration = Duration::from_secs(3600);

/// What is to be asked.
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
    /// Of this machine: it leads from now on.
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
    /// By the machine, and whether it is that for syncs.
    all: Mutex<BTreeMap<(NodeId, bool), Sender<Job>>>,
    kept: Mutex<BTreeMap<NodeId, Kept>>,
}

/// What a machine was told to keep.
#[derive(Default)]
struct Kept {
    bytes: Arc<Vec<u8>>,
    /// It is being told: nothing more waits for it.
    is_asked: bool,
}

impl Lines {
    pub(crate) fn new(inner: Weak<Inner>) -> Self {
        Self { inner, all: Mutex::default(), kept: Mutex::default() }
    }

    /// Whose they are.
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
        // Its thread lives as long as this, or could not be made: then the copy is silent.
        _ = line.send(job);
    }

    /// Have these machines keep something, where they do not have it yet.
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

    /// Whether these machines have what they were told last to keep.
    pub(crate) fn have_kept(&self, bytes: &[u8], nodes: &BTreeSet<NodeId>) -> bool {
        let kept = lock(&self.kept);
        nodes.iter().all(|node| kept.get(node).is_some_and(|kept| !kept.is_asked && *kept.bytes == bytes))
    }

    /// Whether this machine keeps anything that it was told to.
    pub(crate) fn keeps(&self, node: NodeId) -> bool {
        lock(&self.kept).get(&node).is_some_and(|kept| !kept.bytes.is_empty())
    }

    /// It keeps them, or has yet to be told again.
    fn was_told(&self, node: NodeId, bytes: Option<Arc<Vec<u8>>>) {
        let mut kept = lock(&self.kept);
        let kept = kept.entry(node).or_default();
        kept.is_asked = false;
        kept.bytes = bytes.unwrap_or_default();
    }

    /// Ask nobody any more.
    pub(crate) fn end(&self) {
        lock(&self.all).clear();
    }
}

fn run(inner: &Weak<Inner>, node: NodeId, jobs: &Receiver<Job>) {
    for job in jobs {
        let Some(inner) = inner.upgrade() else { return };
        // One that does not answer, or has no copy yet, is told of elsewhere.
        if let Err(e) = inner.go(node, job)
            && !matches!(e.kind(), Kind::TimedOut | Kind::Busy | Kind::Unsupported)
        {
            kos_types::log!("kos-copies: cannot replicate to {}: {e}", node.name());
        }
    }
}

impl Inner {
    /// Ask, and tell the leader of the answer.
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

    /// Bring another copy further; none where it hears somebody else.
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
