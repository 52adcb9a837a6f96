//! The files and directories that this mount has created but the leader does not know yet.
//!
//! The queue answers queries about these files, and decides which of them must be sent before a request. It
//! performs no I/O; the `deferred` module sends the files.

use std::ops::Range;

use kos_types::fabric::DeferredScope;
use kos_types::limits::GROUP_MAX;
use kos_types::{
    Access, Attr, DeferredCreate, Error, Extent, ExtentMap, Ino, Kind, Op, Policy, Result, SetAttr, Sharing,
    Source, Time, TimeChange,
};
use serde::{Deserialize, Serialize};

use super::metadata_cache::queried_inode;
use crate::protocol::message::{MountRequest, MountResponse, SessionClaim};

/// The most changes that one file has: its create, a commit and an attribute change.
pub(super) const FILE_OPS_MAX: usize = 3;
/// The queue accepts nothing more once it holds this many bytes of file data.
const BYTES_MAX: u64 = 1 << 20;

/// The part of a queued file that survives a crash of the mount's process.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct DeferredRecord {
    pub(super) claim: SessionClaim,
    /// The create's sequence number. The changes in `contents` have the next numbers.
    pub(super) seq: u64,
    pub(super) create: DeferredCreate,
    /// In a buffered directory: the commit of the closed file, and optionally an attribute change.
    pub(super) contents: Vec<Op>,
    pub(super) sharing: Sharing,
    pub(super) policy: Policy,
    pub(super) is_buffered: bool,
}

impl DeferredRecord {
    pub(super) fn numbered_ops(&self) -> impl Iterator<Item = (u64, Op)> {
        (self.seq..).zip([Op::CreateDeferred(self.create.clone())].into_iter().chain(self.contents.clone()))
    }

    /// Predicts the attributes that the leader will give the file.
    pub(super) fn attr(&self) -> Attr {
        let DeferredCreate { mode, owner, time, .. } = self.create;
        let mut attr = self.create.attr();
        let changed = |change, old: Time| if let Some(TimeChange::Set(new)) = change { new } else { old };
        for op in &self.contents {
            if let Op::Commit { size_min, mtime, .. } = *op {
                (attr.size, attr.bytes, attr.mtime) = (size_min, size_min, mtime.unwrap_or(time));
                attr.ctime = time.max(attr.mtime);
            } else if let Op::SetAttr { set, .. } = op {
                (attr.mode, attr.gid) = (set.mode.unwrap_or(mode), set.gid.unwrap_or(owner.gid));
                (attr.atime, attr.mtime) = (changed(set.atime, time), changed(set.mtime, attr.mtime));
            }
        }
        attr
    }

    fn extents(&self, off: u64, len: u64) -> ExtentMap {
        let ranges = if let [Op::Commit { inline, .. }, ..] = &self.contents[..] { &inline[..] } else { &[] };
        let clip = |(at, bytes): &(u64, Vec<u8>)| {
            Extent { off: *at, len: bytes.len() as u64, source: Source::Inline(bytes.clone()) }
                .clip(off, off.saturating_add(len))
        };
        ExtentMap { size: self.attr().size, extents: ranges.iter().filter_map(clip).collect() }
    }
}

/// If `ops` are the flush of a single file, returns that file.
pub(super) fn flushed_file(ops: &[Op]) -> Option<Ino> {
    match ops {
        [Op::Commit { ino, .. }] => Some(*ino),
        [Op::Commit { ino, .. }, Op::SetAttr { ino: other, set: SetAttr { size: None, .. } }]
            if ino == other =>
        {
            Some(*ino)
        }
        _ => None,
    }
}

/// Whether a commit carries all bytes of a file inline, so that it can be repeated on any leader.
fn is_self_contained(commit: &Op) -> bool {
    let Op::Commit { extents, holes, inline, size_min, .. } = commit else { return false };
    let end = inline.iter().try_fold(0, |end, (off, bytes)| (*off == end).then(|| end + bytes.len() as u64));
    extents.is_empty() && holes.is_empty() && *size_min > 0 && end == Some(*size_min)
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SendState {
    Unsent,
    InFlight,
    /// The leader may or may not have applied the file's changes.
    Unconfirmed,
}

pub(super) struct DeferredFile {
    pub(super) record: DeferredRecord,
    /// Keeps the copy of `record` in the crash journal.
    pub(super) saved: Box<dyn Send>,
    /// The modes in which programs have the file open. The leader learns of them with the create.
    pub(super) opens: Vec<Access>,
    /// Whether a program has called `close` on the file. The kernel reports the end of the open only later.
    pub(super) was_closed: bool,
    pub(super) state: SendState,
    /// When the file was queued, in microseconds.
    pub(super) since: u64,
}

impl DeferredFile {
    pub(super) const fn ino(&self) -> Ino {
        self.record.create.ino
    }

    /// Whether this buffered file or directory is complete, and must therefore reach the leader before any later change.
    ///
    /// A file that is still being written stays behind. Sending its create would make its `close` wait, and that
    /// request would in turn send the open files of all other programs.
    pub(super) fn is_ordered(&self) -> bool {
        self.record.is_buffered
            && (self.was_closed || self.opens.is_empty() || !self.record.contents.is_empty())
    }

    pub(super) fn is_in(&self, scope: DeferredScope) -> bool {
        let DeferredRecord { create, is_buffered, .. } = &self.record;
        match scope {
            DeferredScope::All => true,
            DeferredScope::Inode(ino) => self.is_ordered() || ino == create.ino || ino == create.parent,
            DeferredScope::Closed(ino) => !is_buffered && ino == create.ino,
        }
    }

    /// Whether the leader must know this file before it executes `request`.
    pub(super) fn precedes(&self, request: &MountRequest) -> bool {
        let precedes_op = |op: &Op| match *op {
            Op::Commit { ino, .. } | Op::SetAttr { ino, .. } | Op::Create { parent: ino, .. } => {
                self.is_in(DeferredScope::Inode(ino))
            }
            Op::Reap { .. } => false,
            _ => true,
        };
        match *request {
            MountRequest::ProposeDeferred(_) => false,
            MountRequest::List { dir, .. } | MountRequest::ListSealed { dir, .. } => {
                dir == self.record.create.parent || dir == self.ino()
            }
            MountRequest::SetLock(ino, lock, _) => ino == self.ino() && lock.kind.is_some(),
            MountRequest::Open(ino, ..)
            | MountRequest::OpenWriter(ino)
            | MountRequest::Lookup(ino, _)
            | MountRequest::Reserve { ino, .. }
            | MountRequest::Xattr(ino, _) => ino == self.ino(),
            _ => request.ops().iter().any(precedes_op),
        }
    }
}

#[derive(Default)]
pub(super) struct DeferredQueue {
    /// The files in the order of their creation.
    pub(super) files: Vec<DeferredFile>,
    /// The unused inode numbers, with the session and the leader's term in which they were reserved.
    pub(super) reserved: Option<((SessionClaim, u64), Range<u64>)>,
    /// The files that the leader has refused, until the mount has reported them as lost.
    pub(super) refused: Vec<(DeferredFile, Error)>,
    /// The attributes that files had right after their creates were repeated following the latest fence.
    pub(super) repeated: Vec<Attr>,
}

impl DeferredQueue {
    pub(super) fn find(&mut self, ino: Ino) -> Option<&mut DeferredFile> {
        self.files.iter_mut().find(|file| file.ino() == ino)
    }

    /// Whether `count` more changes fit. The whole queue and one more flush must fit into one write of the
    /// leader's log, so that no failure can separate a create from its contents.
    pub(super) fn has_room_for(&self, count: usize) -> bool {
        let records = || self.files.iter().map(|file| &file.record);
        let ops: usize = records().map(|record| 1 + record.contents.len()).sum();
        ops + count + FILE_OPS_MAX <= GROUP_MAX
            && records().map(|record| record.attr().size).sum::<u64>() < BYTES_MAX
    }

    /// Returns the file whose flush `ops` are, if they may wait in the queue. Once the create has been sent they may
    /// not, because losing the machine would then leave a closed file empty.
    pub(super) fn accepting(&mut self, ops: &[Op]) -> Option<&mut DeferredFile> {
        let ino = flushed_file(ops).filter(|_| is_self_contained(&ops[0]) && self.has_room_for(ops.len()))?;
        self.find(ino).filter(|file| {
            file.record.is_buffered && file.state == SendState::Unsent && file.record.contents.is_empty()
        })
    }

    /// Returns the files to send together. Any file takes all complete buffered ones with it, so it cannot overtake them.
    pub(super) fn select(&mut self, is_needed: &dyn Fn(&DeferredFile) -> bool) -> Vec<&mut DeferredFile> {
        let sends = self.files.iter().any(is_needed);
        self.files.iter_mut().filter(|file| is_needed(file) || sends && file.is_ordered()).collect()
    }

    /// Returns the time of the latest queued create in a directory.
    pub(super) fn last_change(&self, dir: Ino) -> Option<Time> {
        self.files
            .iter()
            .map(|file| &file.record.create)
            .filter(|create| create.parent == dir)
            .map(|create| create.time)
            .max()
    }

    pub(super) fn subdirs_of(&self, dir: Ino) -> impl Iterator<Item = Ino> {
        let creates = self.files.iter().map(|file| &file.record.create);
        creates.filter(move |create| create.is_dir && create.parent == dir).map(|create| create.ino)
    }

    pub(super) fn lookup(&self, dir: Ino, name: &[u8]) -> Option<Attr> {
        let mut records = self.files.iter().map(|file| &file.record);
        records
            .find(|record| record.create.parent == dir && record.create.name == name)
            .map(DeferredRecord::attr)
    }

    /// Answers a query if it is about a queued file.
    pub(super) fn answer(&mut self, request: &MountRequest) -> Option<Result<MountResponse>> {
        let record = &self.find(queried_inode(request)?)?.record;
        Some(Ok(match *request {
            MountRequest::Attr(_) => MountResponse::Attr(record.attr()),
            MountRequest::Parent(_) => MountResponse::Ino(record.create.parent),
            MountRequest::JobOf(_) => MountResponse::JobOf(None),
            MountRequest::Sharing(_) => MountResponse::Sharing(record.sharing),
            MountRequest::Policy(_) => MountResponse::Policy(record.policy),
            MountRequest::Xattrs(_) => MountResponse::Names(Vec::new()),
            MountRequest::Xattr(..) => return Some(Err(Error::new(Kind::NoAttr, "xattr"))),
            MountRequest::Extents { off, len, .. } => MountResponse::Extents(record.extents(off, len)),
            _ => return None,
        }))
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Cred, ROOT, SessionId};

    use super::*;

    fn file(ino: u64, is_buffered: bool, was_closed: bool) -> DeferredFile {
        let create = DeferredCreate {
            parent: ROOT,
            name: ino.to_string().into_bytes(),
            ino: Ino(ino),
            mode: 0o600,
            owner: Cred { uid: 0, gid: 0 },
            time: Time::default(),
            repeats: None,
            is_dir: false,
        };
        let record = DeferredRecord {
            claim: SessionClaim { session: SessionId(1), epoch: 1 },
            seq: ino,
            create,
            contents: Vec::new(),
            sharing: Sharing::default(),
            policy: Policy::default(),
            is_buffered,
        };
        let (saved, opens) = (Box::new(()), vec![Access::Write]);
        DeferredFile { record, saved, opens, was_closed, state: SendState::Unsent, since: 0 }
    }

    #[test]
    fn closed_buffered_files_go_with_any_other_file_and_open_ones_stay() {
        let files = vec![file(100, true, true), file(101, true, false), file(102, false, true)];
        let mut queue = DeferredQueue { files, ..DeferredQueue::default() };
        let mut sent = |scope| -> Vec<u64> {
            queue.select(&|file| file.is_in(scope)).iter().map(|file| file.ino().0).collect()
        };
        assert!(sent(DeferredScope::Closed(Ino(100))).is_empty());
        assert_eq!(sent(DeferredScope::Closed(Ino(102))), [100, 102]);
        assert_eq!(sent(DeferredScope::Inode(Ino(99))), [100]);
        assert_eq!(sent(DeferredScope::Inode(Ino(101))), [100, 101]);
        assert_eq!(sent(DeferredScope::Inode(ROOT)), [100, 101, 102]);
    }
}
