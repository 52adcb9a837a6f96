//! Defines which responses can be cached under a read lease, and their cache keys.

use kos_types::lease::POLICIES;
use kos_types::xattr::{COPIES, USAGE};
use kos_types::{
    Dirent, Extent, FileKind, Ino, JOBS, JOBS_BY_NAME, JOBS_REJECTED, JOBS_VIEWS, Kind, Result, Source,
};

use crate::message::{Answer, Request};

/// The fixed memory cost of a cached response: the response itself, a key with the longest name, and the hash
/// table slot.
const ANSWER_BYTES: usize = 640;

/// The cache key of a request about one inode.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Question {
    Attr,
    Parent,
    JobOf,
    /// The inode's sharing settings, which also depend on its ancestor directories.
    Sharing,
    /// The sharing settings of this directory, cached under the read lease on [`POLICIES`].
    SharingIn(Ino),
    Xattr(Vec<u8>),
    Xattrs,
    Extents {
        off: u64,
        len: u64,
    },
    List {
        after: u64,
        max: u32,
    },
}

impl Question {
    /// Returns the inode and cache key for a request, or `None` if its response cannot be cached.
    pub(crate) fn of(request: &Request) -> Option<(Ino, Self)> {
        let (ino, question) = match *request {
            Request::Attr(ino) => (ino, Self::Attr),
            Request::Parent(ino) => (ino, Self::Parent),
            Request::JobOf(ino) => (ino, Self::JobOf),
            Request::Sharing(ino) => (ino, Self::Sharing),
            // The leader computes these two attributes on each request, so they cannot be cached.
            Request::Xattr(ino, ref name) if name != USAGE && name != COPIES => {
                (ino, Self::Xattr(name.clone()))
            }
            Request::Xattrs(ino) => (ino, Self::Xattrs),
            Request::Extents { ino, off, len } => (ino, Self::Extents { off, len }),
            Request::List { dir, after, max } => (dir, Self::List { after, max }),
            _ => return None,
        };
        may_be_kept(ino).then_some((ino, question))
    }

    /// Returns the cache key for a directory's sharing settings. They are cached under `POLICIES`, because
    /// every file creation recalls the directory's own read lease.
    pub(crate) fn sharing_in(dir: Ino) -> Option<(Ino, Self)> {
        may_be_kept(dir).then_some((POLICIES, Self::SharingIn(dir)))
    }
}

/// Whether responses about an inode can be cached. Snapshots and the directories that list jobs are excluded,
/// because the leader deletes or changes them without a recall.
pub(super) fn may_be_kept(ino: Ino) -> bool {
    let lists_jobs =
        matches!(ino, JOBS | JOBS_BY_NAME | JOBS_REJECTED) || JOBS_VIEWS.iter().any(|view| view.1 == ino);
    ino.view() == 0 && !lists_jobs
}

/// Whether a response stays valid until the read lease is recalled. The attributes of unlinked inodes and
/// symbolic links do not, because the leader deletes unlinked inodes and job links without a recall.
pub(super) fn is_lasting(question: &Question, answer: &Result<Answer>) -> bool {
    match answer {
        Ok(Answer::Attr(attr)) => attr.nlink > 0 && attr.kind != FileKind::Symlink,
        Ok(_) => true,
        Err(e) => e.kind() == Kind::NoAttr && matches!(question, Question::Xattr(_)),
    }
}

/// Estimates the memory that a cached response uses.
pub(super) fn bytes_of(answer: &Result<Answer>) -> usize {
    let extent = |extent: &Extent| match &extent.source {
        Source::Inline(bytes) => size_of::<Extent>() + bytes.len(),
        Source::Hole | Source::Stripe(..) => size_of::<Extent>(),
    };
    let lists = match answer {
        Ok(Answer::Bytes(bytes)) => bytes.len(),
        Ok(Answer::Names(names)) => names.iter().map(|name| size_of::<Vec<u8>>() + name.len()).sum(),
        Ok(Answer::Entries(entries)) => {
            entries.iter().map(|entry| size_of::<Dirent>() + entry.name.len()).sum()
        }
        Ok(Answer::Extents(map)) => map.extents.iter().map(extent).sum(),
        _ => 0,
    };
    ANSWER_BYTES + lists
}
