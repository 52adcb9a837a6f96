//! The traits through which the RPC server calls the metadata server.

use std::net::SocketAddr;
use std::sync::Arc;

use kos_types::lease::{ClientClock, Epoch, LeaseOffer, ToLeader};
use kos_types::{
    Attr, Error, Fabric, FileLock, Ino, Kind, NodeId, Op, Policy, Reply, Result, Seal, SessionId, StripeId,
};

use crate::auth::rights::GuestRights;
use crate::protocol::agent_connection::AgentConnection;
use crate::protocol::leases::LeaseOutbox;
use crate::protocol::message::{ControlInfo, RepeatedCreate, SessionClaim, StripeLocations};
use crate::protocol::sealed_dirs::SealedPage;
use crate::protocol::trailer::{LeaseGrants, LeasePurpose};

/// Describes a mount that is opening or resuming a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountPeer {
    /// The client's process ID, or 0 for a network client.
    pub pid: u32,
    /// The client's network address, or `None` for a client on the Unix socket.
    pub addr: Option<SocketAddr>,
    /// The storage node on the client's machine, if there is one.
    pub node: Option<NodeId>,
    /// The client's mount point.
    pub dir: String,
    /// The mount's source, as shown by mount(8).
    pub source: String,
    /// The sealed (immutable) files that the client reads directly from cached copies. These files must stay
    /// sealed while the copies are open. After a restart or failover, the server learns of them only from
    /// this list.
    pub lent: Vec<Ino>,
    /// The file locks that the client obtained from a previous server.
    pub locks: Vec<(Ino, FileLock)>,
    /// The client's permissions if it is a guest, or `None` for a full member.
    pub rights: Option<GuestRights>,
}

/// The server-side session of one client, through which all of its requests are executed.
pub trait ClientSession: Fabric + 'static {
    /// The guard returned by `prepare`, which must be held while the operation is applied.
    type Prepared;

    /// Returns the session's ID and epoch.
    fn claim(&self) -> SessionClaim;

    /// Prepares for a metadata operation by recalling all read leases on the inodes that it will modify.
    /// Waits until the clients have given up those leases, or until the `should_continue` callback returns
    /// false.
    ///
    /// # Errors
    /// `TimedOut`, or the errors of `propose`.
    fn prepare(&self, ops: &[Op], should_continue: &dyn Fn() -> bool) -> Result<Self::Prepared>;

    /// Applies a [prepared](Self::prepare) operation, like [`Fabric::propose`].
    ///
    /// `seq` is the operation's sequence number, and each number is applied at most once. `answered` is a
    /// cumulative acknowledgement: the client has received all replies up to that sequence number.
    ///
    /// # Errors
    /// The errors of `propose`, or `Fenced` if the session has ended.
    fn propose_numbered(&self, seq: u64, answered: u64, op: Op) -> Result<Reply>;

    /// Applies several [prepared](Self::prepare) changes, each with its sequence number, in one write of the
    /// metadata log.
    ///
    /// # Errors
    /// `Invalid`, `NotPermitted` or `InUse` if the batch is refused as a whole.
    fn propose_all_numbered(&self, answered: u64, ops: Vec<(u64, Op)>) -> Result<Vec<Result<Reply>>>;

    /// Reserves inode numbers for deferred creates. Returns the first number, and leases on the future files.
    ///
    /// # Errors
    /// `Unsupported` for a guest; `Fenced`; `Io`.
    fn reserve_inodes(&self) -> Result<(Ino, Option<LeaseOffer>)>;

    /// Applies a deferred create of a fenced session at most once. Returns attributes that the file had before
    /// any other mount could change it.
    ///
    /// # Errors
    /// `TimedOut` while another mount holds the directory's lease, or the reason why the file is lost.
    fn repeat_create(&self, repeated: RepeatedCreate) -> Result<Attr>;

    /// Lists a directory with the details of its small sealed files.
    ///
    /// # Errors
    /// `Unsupported` if the directory's lease cannot cover its files; those of a listing.
    fn list_sealed(&self, dir: Ino, after: u64, with_data: bool) -> Result<SealedPage>;

    /// Ends read leases that the client has given up in a request. `sent_at` is a serial number that orders
    /// the request relative to the client's `Release` messages.
    fn surrender_read_leases(&self, sent_at: u64, inodes: &[Ino]);

    /// Grants each lease in `wanted` that is available now, and returns the leases with the inodes' metadata.
    fn grant_leases(&self, wanted: &[(Ino, LeasePurpose)]) -> LeaseGrants;

    /// Returns the leader's term.
    fn term(&self) -> u64;

    /// Registers the client's new lease connection. Messages still in flight on the previous connection are
    /// lost.
    fn lease_connected(&self, outbox: LeaseOutbox);

    /// Whether the client's cached copies of sealed (immutable) files are still valid after a failover. At
    /// first, a new leader lets no sealed file become writable. The copies are valid only if the client
    /// resumed its session during that period.
    fn was_resumed(&self) -> bool;

    /// Returns the cluster version, which says which formats all machines can read. It is 1 on a standalone
    /// node.
    fn cluster_version(&self) -> u32;

    /// Whether the client is a guest, which may access only one directory.
    fn is_guest(&self) -> bool;

    /// Handles a message from the client's lease connection.
    fn lease_message(&self, epoch: Epoch, message: ToLeader);

    /// Allocates a stripe that the client will erasure-code itself, and assigns each shard to a node. The
    /// client must store all shards before it confirms or commits the stripe.
    ///
    /// # Errors
    /// `Unsupported` if no other node stores shards; `Busy`, `Io`.
    fn assign_stripe(&self, policy: Policy) -> Result<StripeLocations>;

    /// Records that the client has written all shards of an assigned stripe, with `len` bytes of user data. A
    /// commit may then refer to the stripe.
    ///
    /// # Errors
    /// `Stale` if the stripe was discarded or a shard is missing.
    fn confirm_stripe(&self, stripe: StripeId, len: u64) -> Result<()>;

    /// Returns the node that stores each shard of a stripe.
    ///
    /// # Errors
    /// `NotFound` if the stripe was freed; `Unsupported` if no other node stores shards.
    fn find_stripe(&self, stripe: StripeId) -> Result<StripeLocations>;

    /// Returns the cache key of an open sealed file. A network client uses the key to find the file in its
    /// own machine's cache. Returns `None` if the client must not use that cache.
    fn local_cache_seal(&self, ino: Ino) -> Option<Seal>;

    /// Records that a request or a new connection has arrived, which shows that the client is alive.
    fn record_activity(&self);

    /// Records that the client's file data is on its way, although slowly. Its recalls then get more time.
    fn record_progress(&self);

    /// Records the newest cluster version that the client supports.
    fn set_client_version(&self, version: u32);

    /// Gives the client back the locks that it held in an earlier session. The `fenced` argument identifies
    /// that session. The request is refused if another client has held a conflicting lock since then. Returns
    /// true if all locks were granted.
    ///
    /// # Errors
    /// `Fenced` if the current session has also ended.
    fn reclaim_locks_of(&self, fenced: SessionId, locks: &[(Ino, FileLock)]) -> Result<bool>;

    /// Looks up whether a metadata change was applied before the leader fenced (ended) the sender's session.
    /// The arguments are that session and the change's sequence number.
    ///
    /// Returns the change's reply if it was applied. `None` means that it was not applied and never will be.
    ///
    /// # Errors
    /// `Io` if the outcome is unknown.
    fn outcome_of_fenced(&self, fenced: SessionClaim, seq: u64) -> Result<Option<Reply>>;

    /// Keeps a crashed session's locks and files for the caller, which is the same mount's next process.
    ///
    /// # Errors
    /// `NotPermitted` for a guest.
    fn begin_restart(&self, crashed: SessionId) -> Result<()>;

    /// Releases what [`Self::begin_restart`] has kept.
    ///
    /// # Errors
    /// `NotPermitted` for a guest.
    fn end_restart(&self, crashed: SessionId) -> Result<()>;

    /// Records that the client is leaving and will not reconnect. The session then ends as soon as its
    /// connections close.
    fn leave(&self);
}

/// The metadata server, as seen by the RPC server. It opens sessions for mounts, reads and writes control
/// files, and serves job agents.
pub trait RpcBackend: Send + Sync + 'static {
    /// A handle to a client's session. The server drops the handle when the client's last connection closes.
    ///
    /// A network client may still be running at that point. The backend must therefore keep the session's
    /// state after the drop, until the client unmounts or is fenced.
    type Session: ClientSession;

    /// Resumes the session that the client has asked for in `claim`. Opens a new session if the client named
    /// none, or if the named session has ended.
    ///
    /// # Errors
    /// `Busy` if there are too many sessions.
    fn open_session(&self, peer: &MountPeer, claim: Option<SessionClaim>) -> Result<Arc<Self::Session>>;

    /// Whether this server is certain to still be the leader, so that network clients can rely on its
    /// responses.
    fn is_leader(&self) -> bool {
        true
    }

    /// Whether a failover to another machine is possible. If so, the server must check that it is still the
    /// leader before responding, even to a local mount.
    fn can_fail_over(&self) -> bool {
        false
    }

    /// Returns the cluster's current ID, followed by its earlier IDs. A standalone node has none.
    fn cluster_ids(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Whether this server was still the leader when a client sent a message. The check uses the client's
    /// timestamp. The server cannot trust its own clock, which may stop while its virtual machine is paused.
    fn was_leader_at(&self, _clock: ClientClock) -> bool {
        true
    }

    /// Whether the result of a read may be sent to the client. The conditions are:
    ///
    /// - The server must still be the [leader](Self::is_leader).
    /// - If the request has a client timestamp, [`Self::was_leader_at`] must return true for it.
    /// - The backend may also require the returned metadata to be replicated.
    fn may_serve_read(&self, _clock: Option<ClientClock>) -> bool {
        self.is_leader()
    }

    /// Waits until the latest changes to the members, join tokens and guests are in effect and would survive
    /// a failover. A standalone node has nothing to wait for.
    ///
    /// # Errors
    /// If the changes cannot be replicated. They may still take effect.
    fn commit_membership(&self, _has_new_key: bool) -> Result<()> {
        Ok(())
    }

    fn control_files(&self) -> Vec<ControlInfo>;

    /// Contents of a control file.
    ///
    /// # Errors
    /// `NotFound`.
    fn control(&self, path: &str) -> Result<Vec<u8>>;

    /// Serves a job agent until its connection ends.
    ///
    /// # Errors
    /// If the agent is rejected or the connection fails.
    fn serve_agent(&self, _connection: &AgentConnection) -> Result<()> {
        Err(Error::new(Kind::Unsupported, "this server does not accept job agents"))
    }

    /// Executes a write to a control file.
    ///
    /// # Errors
    /// The error from the control file's handler.
    fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()>;
}
