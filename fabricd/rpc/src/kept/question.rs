//! Which answers last until their inode's keep is recalled.

use kos_types::lease::POLICIES;
use kos_types::xattr::{COPIES, USAGE};
use kos_types::{
    Dirent, Extent, FileKind, Ino, JOBS, JOBS_BY_NAME, JOBS_REJECTED, JOBS_VIEWS, Kind, Result, Source,
};

use crate::message::{Answer, Request};

/// What an answer takes beside its lists: itself, its question with the longest name, and its place in the table.
const ANSWER_BYTES: usize = 640;

/// A request about one inode.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Question {
    Attr,
    Parent,
    JobOf,
    /// It also depends on the directories above.
    Sharing,
    /// That of a directory, which changes only with [`POLICIES`].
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
    /// Of a request whose answer may be kept.
    pub(crate) fn of(request: &Request) -> Option<(Ino, Self)> {
        let (ino, question) = match *request {
            Request::Attr(ino) => (ino, Self::Attr),
            Request::Parent(ino) => (ino, Self::Parent),
            Request::JobOf(ino) => (ino, Self::JobOf),
            Request::Sharing(ino) => (ino, Self::Sharing),
            // These two are worked out for each answer.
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

    /// Of how a directory is shared. Its own keep goes with each file that is made there.
    pub(crate) fn sharing_in(dir: Ino) -> Option<(Ino, Self)> {
        may_be_kept(dir).then_some((POLICIES, Self::SharingIn(dir)))
    }
}

/// The node drops snapshots, and changes the directories that list jobs, without a recall.
pub(super) fn may_be_kept(ino: Ino) -> bool {
    let lists_jobs =
        matches!(ino, JOBS | JOBS_BY_NAME | JOBS_REJECTED) || JOBS_VIEWS.iter().any(|view| view.1 == ino);
    ino.view() == 0 && !lists_jobs
}

/// Nor is there one when it drops what has no name, or the symbolic links in those directories.
pub(super) fn is_lasting(question: &Question, answer: &Result<Answer>) -> bool {
    match answer {
        Ok(Answer::Attr(attr)) => attr.nlink > 0 && attr.kind != FileKind::Symlink,
        Ok(_) => true,
        Err(e) => e.kind() == Kind::NoAttr && matches!(question, Question::Xattr(_)),
    }
}

/// The memory that an answer takes, about.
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
