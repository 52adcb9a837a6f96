//! The messages between a mount and the leader, and their encoding.

use std::net::SocketAddr;
use std::time::Duration;

use kos_types::crash_guard::Suspect;
use kos_types::fabric::{DirOpReply, TreeRemoval};
use kos_types::lease::{Epoch, LeaseOffer, ToClient, ToLeader};
use kos_types::upstream::{UpstreamRequest, UpstreamResponse};
use kos_types::{
    Access, Attr, DeferredCreate, Dirent, Error, ExtentMap, FileLock, Geometry, Ino, Job, JobId, JobTask,
    Kind, LockOutcome, NodeId, Op, Policy, Reply, Result, Seal, SessionId, Sharing, Snapshot, SpaceUsage,
    StripeId, Time, Viewer,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::protocol::sealed_dirs::SealedPage;
use crate::protocol::trailer::{LeaseGrants, RequestTrailer};

/// A random ID that a client chooses for itself and uses on all of its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ClientId(pub u128);

/// Describes a control file: a virtual file through which the leader shows status or accepts a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlInfo {
    /// The file's path relative to the mount point, without a leading slash.
    pub path: String,
    /// True if the file can grow while it is open.
    pub live: bool,
    pub writable: bool,
}

/// A session's ID and epoch, which a client presents to resume the session.
///
/// Sessions survive daemon restarts. A change that is retried after a restart is therefore still applied only
/// once. A session ends when its client leaves or stays disconnected for too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionClaim {
    pub session: SessionId,
    pub epoch: u64,
}

/// The nodes that store the shards of a stripe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeLocations {
    pub stripe: StripeId,
    /// The stripe's erasure code.
    pub geometry: Geometry,
    /// The length of the stripe's user data, or 0 if it has not been written yet.
    pub len: u64,
    /// The node and address for each shard. The address is `None` if the shard is on the leader that sent
    /// this response.
    pub nodes: Vec<(NodeId, Option<SocketAddr>)>,
}

/// The first message on a mount's connection. It identifies the client, and lists the session, locks and
/// cached files that the client already has.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) client: ClientId,
    /// The ID of this connection. A client never reuses connection IDs.
    pub(crate) connection_id: u64,
    /// The IDs of the client's broken connections. The leader must ignore any request that still arrives on
    /// them.
    pub(crate) broken_connections: Vec<u64>,
    /// The session to resume, if any. The number is the ownership token that the leader issued for that
    /// session in `Welcome::proof`.
    pub(crate) claim: Option<(SessionClaim, u128)>,
    /// The sealed (immutable) files that the client reads directly from cached copies. The client has those
    /// copies open.
    pub(crate) lent: Vec<Ino>,
    /// The file locks that the client holds, up to `LOCKS_PER_MESSAGE_MAX`.
    pub(crate) locks: Vec<(Ino, FileLock)>,
    /// The client's mount point.
    pub(crate) dir: String,
    /// The mount's source, as shown by mount(8).
    pub(crate) source: String,
}

/// The leader's response to `Hello`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    /// True if the leader had no other connection from this client. The client must then register its open
    /// files and locks again.
    pub(crate) fresh: bool,
    /// True if the client's cached copies of sealed (immutable) files are still valid after a failover. At
    /// first, a new leader lets no sealed file become writable. The copies are valid only if the client
    /// resumed its session during that period.
    pub(crate) was_resumed: bool,
    /// The leader's term, which no other leader shares.
    pub(crate) term: u64,
    pub(crate) claim: SessionClaim,
    /// A token that a guest must present to resume this session. A guest is a machine that may mount only one
    /// directory. Full members are trusted without a token, so they get 0.
    pub(crate) proof: u128,
    /// The root directory's creation time, which identifies the filesystem.
    pub(crate) root_btime: Time,
    /// The nodes that the client can ask for the new leader's address after a failover. Not sent to guests
    /// (machines with restricted access) or to clients on the Unix socket.
    pub(crate) nodes: Vec<(NodeId, SocketAddr)>,
}

/// Deferred creates and the first changes to their files, which the leader applies in one write of its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeferredBatch {
    /// The session under whose leases the files were created. The batch is refused in any other session.
    pub(crate) session: SessionId,
    /// The sequence number of each change in `ops`.
    pub(crate) seqs: Vec<u64>,
    pub(crate) answered: u64,
    pub(crate) ops: Vec<Op>,
    /// The new files that programs still have open.
    pub(crate) opens: Vec<(Ino, Access)>,
    pub(crate) sync: bool,
}

/// A deferred create whose session was fenced before the mount had a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatedCreate {
    pub fenced: SessionClaim,
    /// The create's sequence number in the fenced session. The changes in `contents` have the next numbers.
    pub seq: u64,
    pub create: DeferredCreate,
    /// The file's first commit and attribute change, if they were deferred too.
    pub contents: Vec<Op>,
    /// If true, the leader only checks whether the file was created in time, because a lost lock may have
    /// protected it.
    pub has_lost_locks: bool,
}

/// A request from a mount to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MountRequest {
    /// Applies a metadata change. `seq` is the change's sequence number, and the leader applies each number
    /// at most once. `answered` is a cumulative acknowledgement: the client has received all replies up to
    /// that sequence number.
    Propose {
        seq: u64,
        answered: u64,
        op: Op,
    },
    Lookup(Ino, Vec<u8>),
    Attr(Ino),
    Parent(Ino),
    List {
        dir: Ino,
        after: u64,
        max: u32,
    },
    Readlink(Ino),
    Xattr(Ino, Vec<u8>),
    Xattrs(Ino),
    Policy(Ino),
    Sharing(Ino),
    Extents {
        ino: Ino,
        off: u64,
        len: u64,
    },
    /// Stores a stripe, whose data is the request's payload.
    WriteStripe(Policy),
    /// Reads part of a stripe. The data is the response's payload.
    ReadStripe {
        stripe: StripeId,
        at: u64,
        len: u32,
    },
    /// Allocates a stripe that the client will erasure-code itself, and returns the node for each shard.
    AssignStripe(Policy),
    /// Reports that the client has written all shards of a stripe from `AssignStripe`. `len` is the length of
    /// the stripe's user data.
    ConfirmStripe {
        stripe: StripeId,
        len: u64,
    },
    /// Discards a stripe that will never be committed.
    DropStripe(StripeId),
    /// Returns the node that stores each shard of a stripe.
    FindStripe(StripeId),
    /// Reserves space for a buffered write.
    Reserve {
        ino: Ino,
        bytes: u64,
        grows: u64,
    },
    /// Releases reserved space.
    Release {
        ino: Ino,
        bytes: u64,
    },
    Sync,
    Usage,
    /// Tells the leader that the client has opened a file. The last field says how many times.
    Open(Ino, Access, u32),
    Close(Ino, Access),
    PrefetchSealed(Ino),
    /// Requests a sealed file's cached copy for direct reads. If a copy exists, the response passes its file
    /// descriptor. The client sends `ReturnCached` when it has finished with the copy.
    BorrowCached(Ino),
    ReturnCached(Ino),
    Snapshots,
    Job(JobId),
    JobSpec(JobId),
    JobTasks(JobId, u32, u32),
    JobWhy(JobId),
    JobOf(Ino),
    JobsChanged {
        seen: u64,
        wait: Duration,
    },
    TestLock(Ino, FileLock),
    /// Acquires or releases a file lock. For a blocking request, the last field identifies the request while
    /// it waits in the leader's queue.
    SetLock(Ino, FileLock, Option<u64>),
    CancelLock(u64),
    LocksChanged {
        seen: u64,
        wait: Duration,
    },
    /// Switches this connection to the full-duplex lease protocol.
    Leases,
    ControlFiles,
    Control(String),
    WriteControl(String, Vec<u8>),
    /// Ends the session after an unmount.
    Leave,
    /// Restores a lock granted by a previous leader. After a failover, the leader delays new lock requests,
    /// but handles this request at once.
    RestoreLock(Ino, FileLock),
    /// Applies a change to a directory entry, like `Propose`. The response also includes the attributes of
    /// the parent directory (`dir`). The request can optionally open the file that it creates.
    ProposeIn {
        seq: u64,
        answered: u64,
        op: Op,
        dir: Ino,
        opens: Option<Access>,
    },
    /// Announces the newest cluster version that the client supports. This variant and all later variants
    /// require version 2.
    Version(u32),
    /// Asks the leader to give back the locks of a session that it has fenced (ended). The leader grants
    /// either all of them or none.
    ReclaimLocks(SessionId, Vec<(Ino, FileLock)>),
    /// Asks whether a file's contents are unchanged since the leader fenced (ended) the given session.
    UnchangedSince(SessionId, Ino),
    /// Reports that the mount has discarded buffered writes of a file, and why. The response is the file's
    /// path, or empty if the path is unknown.
    ReportLoss(Ino, String),
    /// Asks whether a metadata change was applied before its session was fenced. The fields are the session
    /// and the change's sequence number. The response is `MountResponse::Reply` if the change was applied,
    /// and `MountResponse::Done` if it was not.
    OutcomeOfFenced(SessionClaim, u64),
    /// Applies several changes to files in one write of the metadata log. The changes have consecutive
    /// sequence numbers, starting at `seq`. If `sync` is true, the leader then syncs the log to disk.
    ProposeAll {
        seq: u64,
        answered: u64,
        ops: Vec<Op>,
        sync: bool,
    },
    /// Does nothing itself. A client sends it to deliver a trailer, the extra data that reports closed files
    /// and asks for read leases.
    Empty,
    /// Opens a file for writing, unless the file is running as a program on another mount.
    OpenWriter(Ino),
    /// Reports that a request on a broken connection got no response, so that the leader can correct its
    /// count of open files. `sent` and `closes` repeat the fields of that request's trailer.
    Settle {
        connection: u64,
        sent: u64,
        closes: Vec<(Ino, Access)>,
    },
    /// Reports the files in cache directories that programs have opened, each as (file, number of opens).
    CacheOpens(Vec<(Ino, u32)>),
    /// Asks for the cluster version, which says which formats all machines can read. The response is a
    /// `Count`.
    ClusterVersion,
    /// A request about a directory whose files are downloaded from external storage, or uploaded to it.
    Upstream(UpstreamRequest),
    /// Reserves inode numbers for deferred creates.
    ReserveInodes,
    ProposeDeferred(DeferredBatch),
    /// Repeats a deferred create after a fence, and then opens the file in the given modes.
    RepeatCreate(Box<RepeatedCreate>, Vec<Access>),
    /// Lists a directory with the details of its small sealed files. `with_data` asks for their inline data too.
    ListSealed {
        dir: Ino,
        after: u64,
        with_data: bool,
    },
    /// Asks the leader to keep a crashed session's locks and files for the sender.
    BeginRestart(SessionId),
    /// Reports that the sender has taken over a crashed session's locks, open files and buffered writes.
    EndRestart(SessionId),
    /// Makes all mounts commit their buffered writes.
    FlushMounts,
    /// Like `Sync`, but first converts the inode's data to its policy.
    SyncInode(Ino),
    /// Asks for the cluster's current ID and its earlier IDs.
    ClusterIds,
    /// See `Fabric::report_slow_files`.
    SlowFiles(Vec<(Ino, Duration)>),
    /// Like `AssignStripe`, but the commit that registers the stripe takes the place of `ConfirmStripe`.
    AssignSmallStripe(Policy),
    /// See `Fabric::empty_dir`.
    EmptyDir(Ino, Viewer, TreeRemoval),
    /// Reports that a slow transfer of file data has advanced.
    Progress,
}

impl MountRequest {
    /// Returns the metadata changes that this request proposes.
    pub(crate) fn ops(&self) -> &[Op] {
        match self {
            Self::Propose { op, .. } | Self::ProposeIn { op, .. } => std::slice::from_ref(op),
            Self::ProposeAll { ops, .. } | Self::ProposeDeferred(DeferredBatch { ops, .. }) => ops,
            _ => &[],
        }
    }

    pub(crate) fn is_change(&self) -> bool {
        !self.ops().is_empty()
    }

    /// Whether the request relies on the mount's leases. That is true for changing file contents, changing
    /// names and acquiring locks.
    ///
    /// Such a request may be sent only in the session that holds the leases. Once that session is lost,
    /// another mount may get them.
    pub(crate) fn needs_leases(&self) -> bool {
        let needs_leases = |op: &Op| match op {
            Op::Commit { .. } | Op::Punch { .. } | Op::Clone { .. } => true,
            Op::Create { .. } | Op::CreateDeferred(_) | Op::Link { .. } | Op::Rename { .. } => true,
            Op::Unlink { .. } | Op::Rmdir { .. } => true,
            Op::SetAttr { set, .. } => set.size.is_some(),
            _ => false,
        };
        matches!(self, Self::SetLock(_, FileLock { kind: Some(_), .. }, _))
            || self.ops().iter().any(needs_leases)
    }

    /// Whether the request is safe to retry when its outcome is unknown.
    pub(crate) const fn is_retryable(&self) -> bool {
        // Only the requests in the code below are unsafe to repeat. For the others, a duplicate is harmless:
        //
        // - The leader recognizes a repeated metadata change by its sequence number.
        // - A duplicate stripe is never committed, so the leader discards it.
        // - An extra open of a file is undone by a `Settle` request.
        // - An extra open of a cached copy is released when the session ends.
        !matches!(
            self,
            Self::Close(..) | Self::ReturnCached(_) | Self::Release { .. } | Self::WriteControl(..)
        )
    }

    /// Whether the request changes the leader's state. The leader makes a reconnecting client wait until such
    /// a request has finished. Otherwise the request could take effect after the client has given up on its
    /// old connection.
    ///
    /// A request to take a snapshot is an exception, and returns false. It must not delay reconnects: a
    /// snapshot waits for mounts to flush, and they may need to reconnect first. A late duplicate of a
    /// snapshot request is harmless.
    pub(crate) fn has_side_effects(&self) -> bool {
        self.ops().iter().any(|op| !matches!(op, Op::TakeSnapshot { .. })) || self.changes_session_state()
    }

    const fn changes_session_state(&self) -> bool {
        matches!(
            self,
            Self::Reserve { .. }
                | Self::Release { .. }
                | Self::Open(..)
                | Self::OpenWriter(_)
                | Self::RepeatCreate(..)
                | Self::Close(..)
                | Self::BorrowCached(_)
                | Self::ReturnCached(_)
                | Self::SetLock(..)
                | Self::RestoreLock(..)
                | Self::ReclaimLocks(..)
                | Self::CancelLock(_)
                | Self::Leave
        )
    }

    /// Identifies a request that carries a user's input. The leader identifies changes one by one instead. Other
    /// requests are never blamed for a crash, because refusing them would stop every mount.
    pub(crate) fn suspect(&self) -> Option<Suspect> {
        let kind = std::mem::discriminant(self);
        Some(match self {
            Self::Lookup(ino, name) | Self::Xattr(ino, name) => Suspect::request(&(kind, ino, name)),
            Self::List { dir, after, .. } | Self::ListSealed { dir, after, .. } => {
                Suspect::request(&(kind, dir, after))
            }
            Self::Readlink(ino) | Self::Xattrs(ino) | Self::Extents { ino, .. } => {
                Suspect::request(&(kind, ino))
            }
            Self::EmptyDir(dir, ..) => Suspect::request(&(kind, dir)),
            Self::ReadStripe { stripe, .. } => Suspect::request(&(kind, stripe)),
            Self::TestLock(ino, lock) | Self::SetLock(ino, lock, _) => {
                Suspect::request(&(kind, ino, lock.owner, lock.start, lock.end))
            }
            Self::Control(path) => Suspect::request(&(kind, path)),
            Self::WriteControl(path, bytes) => Suspect::request(&(kind, path, bytes)),
            Self::Upstream(request) => Suspect::request(&encode(request).ok()?),
            _ => return None,
        })
    }

    /// Returns the expected length of the response's payload.
    pub(crate) const fn response_payload_len(&self) -> usize {
        if let Self::ReadStripe { len, .. } = self { *len as usize } else { 0 }
    }
}

/// The leader's response to a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MountResponse {
    Done,
    Reply(Reply),
    Attr(Attr),
    Ino(Ino),
    Entries(Vec<Dirent>),
    Bytes(Vec<u8>),
    Names(Vec<Vec<u8>>),
    Policy(Policy),
    Sharing(Sharing),
    Extents(ExtentMap),
    Stripe(StripeId),
    StripeLocations(StripeLocations),
    /// The requested stripe data follows as the frame's payload.
    Data,
    /// True if the file descriptor of a cached copy accompanies the response.
    CachedFile(bool),
    /// Tells a remote client to look for a cached copy of the file on its own machine. The `Seal` identifies
    /// the file and its immutable version.
    LocalCache(Seal),
    /// The attributes of the opened file. If the file is sealed, the `Seal` identifies its immutable version.
    Opened(Attr, Option<Seal>),
    Usage(SpaceUsage),
    Snapshots(Vec<Snapshot>),
    Job(Job),
    JobOf(Option<JobId>),
    JobTasks(Vec<JobTask>),
    Count(u64),
    Lock(Option<FileLock>),
    LockOutcome(LockOutcome),
    ControlFiles(Vec<ControlInfo>),
    DirOp(Box<DirOpReply>),
    /// The leader's yes-or-no answer to a client that has lost its session:
    ///
    /// - For `ReclaimLocks`, true means that the client gets its locks back.
    /// - For `UnchangedSince`, true means that the client may keep the file's buffered writes.
    Allowed(bool),
    /// The outcome of each change in a `ProposeAll` request, and the outcome of the sync.
    Replies(Vec<WireResult<Reply>>, WireResult<()>),
    Upstream(UpstreamResponse),
    /// The first reserved inode number, and exclusive leases on the future files.
    ReservedInodes(Ino, Option<LeaseOffer>),
    /// The outcome of each change and of the sync, and the files that the leader has opened.
    Deferred {
        replies: Vec<WireResult<Reply>>,
        synced: WireResult<()>,
        opened: Vec<(Ino, Access)>,
    },
    SealedPage(SealedPage),
    TreeRemoval(TreeRemoval),
}

/// The wire form of a request's result.
pub(crate) type MountOutcome = WireResult<MountResponse>;

/// A result whose error is encoded as a kind and a message.
pub(crate) type WireResult<T> = std::result::Result<T, (Kind, String)>;

pub(crate) fn to_wire<T>(result: Result<T>) -> WireResult<T> {
    result.map_err(|e| (e.kind(), e.to_string()))
}

pub(crate) fn from_wire<T>(result: WireResult<T>) -> Result<T> {
    result.map_err(|(kind, text)| Error::new(kind, text))
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>> {
    postcard::to_vec(value).map_err(|e| Error::new(Kind::Io, format!("encode: {e}")))
}

/// Decodes a message. Trailing bytes are an error.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok(_) => Err(Error::new(Kind::Invalid, "decode: bytes after the message")),
        Err(e) => Err(Error::new(Kind::Invalid, format!("decode: {e:?}"))),
    }
}

/// Decodes a message, and the trailer that may follow it.
pub(crate) fn decode_with_trailer<M: DeserializeOwned, T: DeserializeOwned>(
    bytes: &[u8],
) -> Result<(M, Option<T>)> {
    let (message, rest) =
        postcard::take_from_bytes(bytes).map_err(|e| Error::new(Kind::Invalid, format!("decode: {e:?}")))?;
    Ok((message, (!rest.is_empty()).then(|| decode(rest)).transpose()?))
}

/// A fuzzing entry point that decodes a message and encodes it again. Returns `Invalid` for malformed input.
pub type Decoder = fn(&[u8]) -> Result<Vec<u8>>;

/// The fuzzing entry points for all message types between a mount and the leader.
pub const DECODERS: [Decoder; 8] = [
    reencode::<MountRequest>,
    reencode::<MountOutcome>,
    reencode::<Hello>,
    reencode::<std::result::Result<Welcome, (Kind, String)>>,
    reencode::<(Epoch, ToLeader)>,
    reencode::<(Epoch, ToClient)>,
    reencode::<RequestTrailer>,
    reencode::<LeaseGrants>,
];

fn reencode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<Vec<u8>> {
    decode::<T>(bytes).and_then(|message| encode(&message))
}

/// Returns the file whose fsync(2) has produced these changes. Its own changes come last.
pub(crate) fn synced_file(ops: &[Op]) -> Ino {
    ops.last().and_then(|op| op.effects().inodes[0]).unwrap_or(Ino(0))
}
#[cfg(test)]
mod tests {
    use kos_types::{ExtentPut, SetAttr, SetSize};
    use proptest::prelude::*;

    use super::*;

    fn requests() -> Vec<MountRequest> {
        let policy = Policy { geometry: Geometry::new(16, 4).expect("geometry"), ..Policy::default() };
        let commit = Op::Commit {
            ino: Ino(u64::MAX),
            stripes: vec![(StripeId(9), policy, 4 << 20)],
            holes: vec![(0, 4096)],
            extents: vec![ExtentPut { off: 1, len: 2, stripe: StripeId(9), at: 3 }],
            inline: vec![(5, vec![6; 300])],
            size_min: 7,
            mtime: Some(Time { secs: -1, nanos: 999_999_999 }),
            may_exceed_quota: false,
        };
        let set = SetAttr { size: Some(SetSize { size: 1 << 40 }), ..SetAttr::default() };
        vec![
            MountRequest::Propose { seq: 1, answered: 0, op: commit },
            MountRequest::Propose { seq: 2, answered: 1, op: Op::SetAttr { ino: Ino(2), set } },
            MountRequest::Lookup(Ino(2), vec![255; 255]),
            MountRequest::List { dir: Ino(2), after: 3, max: 128 },
            MountRequest::WriteStripe(policy),
            MountRequest::ReadStripe { stripe: StripeId(1), at: 2, len: 3 },
            MountRequest::Control("sys/health".into()),
        ]
    }

    #[test]
    fn requests_round_trip() {
        for request in requests() {
            let bytes = encode(&request).expect("encodes");
            assert_eq!(decode::<MountRequest>(&bytes).expect("decodes"), request);
            for cut in 0..bytes.len() {
                assert!(decode::<MountRequest>(&bytes[..cut]).is_err(), "{request:?} cut at {cut}");
            }
            assert!(decode::<MountRequest>(&[&bytes[..], &[0]].concat()).is_err());
        }
    }

    #[test]
    fn invalid_geometries_are_rejected() {
        let good = encode(&MountRequest::WriteStripe(Policy::default())).expect("encodes");
        // Find the two bytes that encode the erasure code's geometry. Three bytes follow them: the
        // compression, pin and share settings.
        let at = good.len() - 5;
        for (k, m) in [(0, 2), (17, 2), (4, 5), (255, 255)] {
            let mut bad = good.clone();
            bad[at..at + 2].copy_from_slice(&[k, m]);
            assert!(decode::<MountRequest>(&bad).is_err(), "{k}+{m}");
        }
    }

    #[test]
    fn a_claimed_length_allocates_nothing() {
        // Forge a short message that claims to contain u64::MAX names.
        let mut bytes = encode(&MountOutcome::Ok(MountResponse::Names(Vec::new()))).expect("encodes");
        bytes.pop();
        bytes.extend([0xff; 9]);
        bytes.push(1);
        assert!(decode::<MountOutcome>(&bytes).is_err());
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_decoders_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(request) = decode::<MountRequest>(&bytes) {
                let again = encode(&request).expect("encodes");
                prop_assert_eq!(decode::<MountRequest>(&again).expect("decodes"), request);
            }
            drop((decode::<MountOutcome>(&bytes), decode::<Hello>(&bytes), decode::<Welcome>(&bytes)));
        }

        #[test]
        fn corrupted_requests_do_not_panic(which in 0..7_usize, at in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut bytes = encode(&requests()[which]).expect("encodes");
            let at = at.index(bytes.len());
            bytes[at] = byte;
            drop(decode::<MountRequest>(&bytes));
        }
    }
}
