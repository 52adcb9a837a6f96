//! What a server needs of those who stand behind it.

use std::net::SocketAddr;
use std::sync::Arc;

use kos_types::lease::{ClientClock, Epoch, ToLeader};
use kos_types::{
    Error, Fabric, FileLock, Ino, Kind, NodeId, Op, Policy, Reply, Result, Seal, SessionId, StripeId,
};

use crate::leases::LeaseOutbox;
use crate::line::Line;
use crate::message::{Claim, ControlInfo, Scattered};
use crate::rights::Rights;

/// Who joins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its process; of another machine none is known.
    pub pid: u32,
    /// Its address, where it is another machine.
    pub addr: Option<SocketAddr>,
    /// The node of that machine, if it has one.
    pub node: Option<NodeId>,
    /// Where it shows the fabric.
    pub dir: String,
    /// What mount(8) shows as the source there.
    pub source: String,
    /// Files of which it was lent copies; those of an earlier server are not known here.
    pub lent: Vec<Ino>,
    /// Locks that its programs hold, which an earlier server gave them.
    pub locks: Vec<(Ino, FileLock)>,
    /// Of a guest: how far it is let in.
    pub rights: Option<Rights>,
}

/// A fabric as one client has it.
pub trait Numbered: Fabric + 'static {
    /// Held while a proposal is made.
    type Prepared;

    /// The session whose proposals are numbered.
    fn claim(&self) -> Claim;

    /// Have all clients give back what they keep of that which `op` alters. It is waited for while `goes_on`.
    ///
    /// # Errors
    /// `TimedOut`; as `propose`.
    fn prepare(&self, op: &Op, goes_on: &dyn Fn() -> bool) -> Result<Self::Prepared>;

    /// [`Fabric::propose`] of what is [prepared](Self::prepare), done once for each number; the client has the answers of all
    /// numbers up to `answered`.
    ///
    /// # Errors
    /// As `propose`; `Fenced` when the session is no more.
    fn propose_numbered(&self, seq: u64, answered: u64, op: Op) -> Result<Reply>;

    /// Of the leader that grants leases.
    fn term(&self) -> u64;

    /// There is a new connection for leases. What was sent over the last one and not received is lost.
    fn lease_begin(&self, outbox: LeaseOutbox);

    /// The client came with it from an earlier leader, and before that no file was unsealed.
    fn kept(&self) -> bool;

    /// It is let in to a part alone.
    fn is_guest(&self) -> bool;

    /// The client said something over it.
    fn lease_message(&self, epoch: Epoch, message: ToLeader);

    /// Number a stripe that the client codes itself, and say which node is to have each shard. Without [`Self::keep_stripe`]
    /// it is dropped as one without a commit.
    ///
    /// # Errors
    /// `Unsupported` where no other node keeps shards; `Busy`, `Io`.
    fn assign_stripe(&self, policy: Policy) -> Result<Scattered>;

    /// All shards of such a stripe are there, with `len` bytes of a file: a commit may name it.
    ///
    /// # Errors
    /// `Stale` when it was dropped or one is missing.
    fn keep_stripe(&self, stripe: StripeId, len: u64) -> Result<()>;

    /// Which node has each shard of a stripe.
    ///
    /// # Errors
    /// `NotFound` when it is gone; `Unsupported` where no other node keeps shards.
    fn find_stripe(&self, stripe: StripeId) -> Result<Scattered>;

    /// The client, on another machine, has opened a sealed file, of which its own node may have a copy; none where it is not to
    /// read such a one.
    fn near(&self, ino: Ino) -> Option<Seal>;

    /// The client speaks this cluster version. A client that names none speaks version 1.
    fn speaks(&self, version: u32);

    /// Gives the client the locks that it held in a fenced session, unless another client has held a conflicting one since.
    /// Returns whether it has them all.
    ///
    /// # Errors
    /// `Fenced` when the present session has ended, too.
    fn reclaim_locks_of(&self, fenced: SessionId, locks: &[(Ino, FileLock)]) -> Result<bool>;

    /// The reply to a numbered proposal of a fenced session, or `None` if the proposal was not applied and never will be.
    ///
    /// # Errors
    /// `Io` if the outcome is unknown.
    fn outcome_of_fenced(&self, fenced: Claim, seq: u64) -> Result<Option<Reply>>;

    /// The client will not come back once its connections are closed.
    fn leave(&self);
}

/// What stands behind a server.
pub trait Host: Send + Sync + 'static {
    /// Dropped by the server when the client's last connection is gone. That says nothing of a client on another machine: the
    /// host keeps its session until it has left, or is fenced.
    type Session: Numbered;

    /// Let a client in, with the session it has or, if that has ended, with a new one.
    ///
    /// # Errors
    /// `Busy` when there are too many.
    fn join(&self, peer: &Peer, claim: Option<Claim>) -> Result<Arc<Self::Session>>;

    /// Whether clients of other machines may rely on its answers: else somebody else may give them.
    fn leads(&self) -> bool {
        true
    }

    /// Whether another machine may be elected in its place: mounts of this machine, too, then ask that one.
    fn is_elected(&self) -> bool {
        false
    }

    /// Whether it still led when a client sent a message. Its own clock cannot tell after its virtual machine was paused.
    fn led_at(&self, _clock: ClientClock) -> bool {
        true
    }

    /// Whether it [leads](Self::leads), of what an answer shows that it does not change itself: others may have to learn of that first.
    /// With a clock this includes [`Self::led_at`].
    fn may_show(&self, _clock: Option<ClientClock>) -> bool {
        self.leads()
    }

    /// The control files.
    fn control_files(&self) -> Vec<ControlInfo>;

    /// Contents of a control file.
    ///
    /// # Errors
    /// `NotFound`.
    fn control(&self, path: &str) -> Result<Vec<u8>>;

    /// Serve somebody who works for the host, until the line ends.
    ///
    /// # Errors
    /// Why it was not let in, or how the line ended.
    fn work(&self, _line: &Line) -> Result<()> {
        Err(Error::new(Kind::Unsupported, "this server does not accept job agents"))
    }

    /// Do what a write to a control file says.
    ///
    /// # Errors
    /// As the file says.
    fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()>;
}
