//! The trailers that follow a mount's requests and the leader's responses in the same frame.
//!
//! Trailers save round trips. A request's trailer reports closed files and asks for read leases. The
//! response's trailer grants those leases, with the metadata that the mount is likely to need next. A mount
//! sends trailers only to a leader that has accepted `MountRequest::Version`.

use kos_types::lease::LeaseOffer;
use kos_types::{Access, Attr, ExtentMap, Ino, JobId, Policy, Seal, Sharing};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestTrailer {
    /// When the client sent the request, in microseconds on its own clock.
    pub(crate) sent: u64,
    /// The files that the mount has closed since its last request.
    pub(crate) closes: Vec<(Ino, Access)>,
    pub(crate) leases: ReadLeaseRequest,
}

/// The read leases that a mount gives up and asks for in one request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReadLeaseRequest {
    /// The mount's latest lease serial number when it prepared this request. The number is not a time: it
    /// orders the request relative to the mount's `Release` messages.
    pub(crate) sent_at: u64,
    /// The leased inodes that the request will change. The mount has already dropped them from its cache.
    pub(crate) surrendered: Vec<Ino>,
    pub(crate) wanted: Vec<(Ino, LeasePurpose)>,
    /// Asks for a lease on the inode that the request finds or creates.
    pub(crate) for_result: Option<LeasePurpose>,
}

/// Why a mount wants a read lease. The purpose decides what the leader sends along with the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeasePurpose {
    /// The mount is querying the inode. It gets the attributes and the inherited settings.
    Query,
    /// A program will call stat(2). The mount gets the attributes and a shared lease on the contents.
    Stat,
    /// A program will read the file. The leader opens it, and sends the extents if the file is small.
    Read,
    /// A program is writing the file. The mount also learns whether writes must reserve space.
    Write,
    /// The mount has just created the inode, and gets an exclusive lease on its contents.
    Create,
    /// The mount will cache the sealed files of this directory. The leader opens the directory on its behalf.
    SealedDir,
}

/// The trailer of a response: the leases that the leader has granted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrants {
    /// The serial number of the latest `Release` message that the leader had received from this mount.
    pub last_release: u64,
    /// The inodes on which the mount now holds read leases. The metadata is `None` if it must not be cached.
    pub inodes: Vec<(Ino, Option<InodeMetadata>)>,
    pub offer: Option<LeaseOffer>,
}

/// An inode's metadata. The leader reads it after granting the read lease, so any later change causes a
/// recall.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeMetadata {
    pub attr: Attr,
    /// The names of all extended attributes.
    pub xattrs: Vec<Vec<u8>>,
    pub dir: Option<DirMetadata>,
    /// The settings that the inode inherits from its ancestor directories. They are sent only if the mount
    /// also got the single read lease that covers all such settings.
    pub inherited: Option<InheritedSettings>,
    /// Set if the leader has opened the file for reading on the mount's behalf. The mount must close it.
    pub open: Option<SpareOpen>,
    /// All extents of a small file.
    pub extents: Option<ExtentMap>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirMetadata {
    pub parent: Ino,
    /// Set if this is a job's directory.
    pub job: Option<JobId>,
    /// True if the leader has checked that the directory has no entries.
    pub is_empty: bool,
}

/// The settings that depend on an inode's ancestor directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct InheritedSettings {
    pub sharing: Sharing,
    pub policy: Policy,
    /// How writes must reserve space. Sent only for a file that the mount is writing.
    pub space: Option<SpaceRule>,
    /// Sent only for an inode that the mount has just created.
    pub deferral: Option<Deferral>,
}

/// Allows a mount to defer creates in `dir`. The files get the same owner and settings as the new inode with
/// which this permission arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deferral {
    pub dir: Ino,
    /// True if closing a new file need not wait for the leader (`user.kos.names=buffered`).
    pub is_buffered: bool,
}

/// How a mount must reserve space before it buffers writes to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceRule {
    /// A quota is nearly used up, so each write reserves exactly its own size.
    Exact,
    /// The mount may reserve space for later writes in advance.
    InAdvance,
    /// The pool and all quotas have plenty of room. Small writes may use the space that the leader has set aside for the
    /// whole session, and need no request.
    SessionCredit,
}

/// A file that the leader counts as open for reading on a mount, although no program there uses it. The next
/// program on that mount can thus open the file without a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpareOpen {
    /// Identifies the file's contents if the file is sealed (immutable).
    pub seal: Option<Seal>,
}

impl SpareOpen {
    /// Whether a file may stay open while no program uses it. A large sealed file may not, because the leader
    /// places its cached copies on the machines that have it open.
    #[must_use]
    pub const fn is_allowed(attr: &Attr) -> bool {
        !attr.sealed || attr.size < kos_types::limits::SEALED_CACHE_FILE_BYTES_MIN
    }
}
