//! The leader's part of `kos check`. It compares the shards that the nodes list with what each file's policy
//! promises, verifies the metadata's invariants, and compares the metadata replicas.
//!
//! The checker is a second opinion. It must not use `storage::protection`, `storage::redundancy` or the
//! leader's counters to reach a verdict.

mod files;
mod inventory;
mod reporter;
mod verdict;

use std::sync::{Arc, Mutex};

use kos_core::consistency::{self, ConsistencyObserver};
use kos_core::{MetadataRead, read};
use kos_replication::Digest;
use kos_types::check::{CheckOptions, CheckRequest, CheckStatus, CheckSummary, Finding, FindingKind};
use kos_types::{Error, Ino, Kind, Result, lock};
use roaring::RoaringTreemap;

use self::reporter::{Mailbox, Reporter};
use crate::committer::NodeState;
use crate::metadata::db::DigestPoll;
use crate::sync::thread::Worker;

/// With this many replicas in sync, any one machine can fail, so a further replica may lag.
const REPLICAS_FOR_FAILOVER: usize = 3;

/// Runs one check at a time.
#[derive(Default)]
pub(crate) struct CheckService {
    running: Mutex<Option<(Arc<Mailbox>, Worker)>>,
    /// The stripes that the latest deep check has found intact, unless it is complete.
    verified: Arc<Mutex<RoaringTreemap>>,
}

impl CheckService {
    pub(crate) fn execute(&self, node: &Arc<NodeState>, request: &CheckRequest) -> Result<()> {
        let mut running = lock(&self.running);
        let mailbox = running.as_ref().map(|(mailbox, _)| Arc::clone(mailbox));
        match (request, mailbox) {
            (&CheckRequest::Start { id, .. }, Some(mailbox)) if mailbox.id == id => {}
            (CheckRequest::Start { .. }, Some(mailbox)) if mailbox.is_attended() => {
                return Err(Error::new(Kind::Busy, "another check is running"));
            }
            (&CheckRequest::Start { id, options }, _) => {
                *running = None;
                let mailbox = Arc::new(Mailbox::new(id));
                let (node, own, verified) =
                    (Arc::clone(node), Arc::clone(&mailbox), Arc::clone(&self.verified));
                let mut has_started = false;
                let worker = Worker::start("checker", move |stop| {
                    let reporter = Reporter::new(&own, stop);
                    // A second attempt would repeat the findings of the first.
                    reporter.finish(if std::mem::replace(&mut has_started, true) {
                        Err(Error::new(Kind::Io, "the check panicked; see the leader's log"))
                    } else {
                        run(&node, options, &mut lock(&verified), &reporter)
                    });
                })?;
                *running = Some((mailbox, worker));
            }
            (&CheckRequest::Continue { id, findings }, Some(mailbox)) if mailbox.id == id => {
                mailbox.confirm(findings)
            }
            (&CheckRequest::End { id }, Some(mailbox)) if mailbox.id == id => *running = None,
            // The status shows this client that its check is gone.
            (CheckRequest::Continue { .. } | CheckRequest::End { .. }, _) => {}
        }
        Ok(())
    }

    pub(crate) fn status(&self) -> CheckStatus {
        lock(&self.running).as_ref().map(|(mailbox, _)| mailbox.status()).unwrap_or_default()
    }
}

fn run(
    node: &NodeState,
    options: CheckOptions,
    verified: &mut RoaringTreemap,
    reporter: &Reporter<'_>,
) -> Result<CheckSummary> {
    if options.deep && !options.resume {
        verified.clear();
    }
    let mut summary = CheckSummary::default();
    if options.below.is_none() {
        if let Some(detail) = node.stripes.pool.nodes().lone_member_problem() {
            reporter.report(Finding { kind: FindingKind::Node, path: None, inode: None, detail })?;
        }
        compare_copies(node, reporter, &mut summary)?;
        let db = node.db.pin();
        let tables = db.frozen();
        summary.inodes = read::state(&tables)?.inodes;
        reporter.begin("checking the metadata", summary.inodes);
        consistency::check(&tables, &mut MetadataFindings { tables: &tables, reporter })?;
    }
    files::check(node, options, verified, reporter, &mut summary)?;
    node.db.confirm_leadership()?;
    if options.deep {
        verified.clear();
    }
    Ok(summary)
}

struct MetadataFindings<'a, T> {
    tables: &'a T,
    reporter: &'a Reporter<'a>,
}

impl<T: MetadataRead> ConsistencyObserver for MetadataFindings<'_, T> {
    fn violation(&mut self, ino: Option<Ino>, detail: String) -> Result<()> {
        let path = ino.and_then(|ino| read::path_below_mount(self.tables, ino));
        self.reporter.report(Finding {
            kind: FindingKind::Metadata,
            path,
            inode: ino.map(|ino| ino.0),
            detail,
        })
    }

    fn progress(&mut self, inodes: u64) -> Result<()> {
        self.reporter.progress(inodes)
    }
}

fn compare_copies(node: &NodeState, reporter: &Reporter<'_>, summary: &mut CheckSummary) -> Result<()> {
    let wait = |poll: DigestPoll<'_>| -> Result<Digest> {
        loop {
            match poll()? {
                Some(digest) => return Ok(digest),
                None => reporter.pause()?,
            }
        }
    };
    let (copies, mut first) = (node.db.start_digests()?, None);
    reporter.begin("comparing the metadata replicas", copies.len() as u64);
    let available = copies.iter().filter(|(_, poll)| poll.is_ok()).count();
    for (name, poll) in copies {
        let report =
            |detail| reporter.report(Finding { kind: FindingKind::Replica, path: None, inode: None, detail });
        match poll.and_then(wait) {
            Ok(digest) => match first.get_or_insert_with(|| (digest, name.clone())) {
                (expected, _) if *expected == digest => summary.metadata_replicas += 1,
                (_, other) => report(format!("{name} differs from {other}"))?,
            },
            Err(e) if e.kind() == Kind::Busy && available >= REPLICAS_FOR_FAILOVER => {
                summary.skipped.push(format!("{name}, which is not in sync"));
            }
            Err(e) => report(format!("{name} cannot be compared: {e}"))?,
        }
    }
    Ok(())
}
