//! Defines which responses can be cached under a read lease, and their cache keys.

use kos_types::lease::POLICIES;
use kos_types::xattr::{COPIES, USAGE};
use kos_types::{
    Dirent, Extent, FileKind, Ino, JOBS, JOBS_BY_NAME, JOBS_REJECTED, JOBS_VIEWS, Kind, Result, Source,
};

use crate::protocol::message::{MountRequest, MountResponse};

/// The fixed memory cost of a cached response: the response itself, a key with the longest name, and the hash
/// table slot.
const ENTRY_OVERHEAD_BYTES: usize = 640;

/// The cache key of a request about one inode.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum MetadataCacheKey {
    Attr,
    Parent,
    JobOf,
    /// The inode's sharing settings. They control sealing (making files immutable) and consistency between
    /// mounts. They also depend on the inode's ancestor directories.
    Sharing,
    /// The sharing settings of the given directory. They control sealing (making files immutable) and
    /// consistency between mounts.
    ///
    /// They stay cached while the client holds the read lease on [`POLICIES`]. That pseudo-inode stands for
    /// all settings inherited from directories.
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

impl MetadataCacheKey {
    /// Returns the inode and cache key for a request, or `None` if its response cannot be cached.
    pub(crate) fn for_request(request: &MountRequest) -> Option<(Ino, Self)> {
        let (ino, key) = match *request {
            MountRequest::Attr(ino) => (ino, Self::Attr),
            MountRequest::Parent(ino) => (ino, Self::Parent),
            MountRequest::JobOf(ino) => (ino, Self::JobOf),
            MountRequest::Sharing(ino) => (ino, Self::Sharing),
            // Cache any extended attribute except `USAGE` and `COPIES`. The leader computes those two on each
            // request.
            MountRequest::Xattr(ino, ref name) if name != USAGE && name != COPIES => {
                (ino, Self::Xattr(name.clone()))
            }
            MountRequest::Xattrs(ino) => (ino, Self::Xattrs),
            MountRequest::Extents { ino, off, len } => (ino, Self::Extents { off, len }),
            MountRequest::List { dir, after, max } => (dir, Self::List { after, max }),
            _ => return None,
        };
        is_cacheable_inode(ino).then_some((ino, key))
    }

    /// Returns the inode and key under which a directory's sharing settings are cached. A cached response
    /// lasts only as long as the read lease on its inode.
    ///
    /// The returned inode is always `POLICIES`, a pseudo-inode that stands for all inherited settings. The
    /// directory's own inode is unsuitable, because its read lease ends whenever a file is created in the
    /// directory.
    pub(crate) fn sharing_in(dir: Ino) -> Option<(Ino, Self)> {
        is_cacheable_inode(dir).then_some((POLICIES, Self::SharingIn(dir)))
    }
}

/// Whether responses about an inode can be cached. Returns false for snapshots and for the directories that
/// list jobs. The leader deletes or changes those without telling clients to drop their caches.
pub(super) fn is_cacheable_inode(ino: Ino) -> bool {
    let lists_jobs =
        matches!(ino, JOBS | JOBS_BY_NAME | JOBS_REJECTED) || JOBS_VIEWS.iter().any(|view| view.1 == ino);
    ino.view() == 0 && !lists_jobs
}

/// Whether a response may be cached. That is safe only if the leader recalls the client's read lease before
/// the response becomes outdated.
///
/// The attributes of unlinked inodes and of symbolic links are never cached. The leader deletes unlinked
/// inodes, and symbolic links to jobs, without recalling any lease.
pub(super) fn is_cacheable_response(key: &MetadataCacheKey, response: &Result<MountResponse>) -> bool {
    match response {
        Ok(MountResponse::Attr(attr)) => attr.nlink > 0 && attr.kind != FileKind::Symlink,
        Ok(_) => true,
        Err(e) => e.kind() == Kind::NoAttr && matches!(key, MetadataCacheKey::Xattr(_)),
    }
}

/// Estimates the memory that a cached response uses.
pub(super) fn estimated_bytes(response: &Result<MountResponse>) -> usize {
    let extent = |extent: &Extent| match &extent.source {
        Source::Inline(bytes) => size_of::<Extent>() + bytes.len(),
        Source::Hole | Source::Stripe(..) => size_of::<Extent>(),
    };
    let lists = match response {
        Ok(MountResponse::Bytes(bytes)) => bytes.len(),
        Ok(MountResponse::Names(names)) => names.iter().map(|name| size_of::<Vec<u8>>() + name.len()).sum(),
        Ok(MountResponse::Entries(entries)) => {
            entries.iter().map(|entry| size_of::<Dirent>() + entry.name.len()).sum()
        }
        Ok(MountResponse::Extents(map)) => map.extents.iter().map(extent).sum(),
        _ => 0,
    };
    ENTRY_OVERHEAD_BYTES + lists
}
