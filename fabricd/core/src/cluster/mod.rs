//! The rules for metadata replication and failover. This module has no clock and performs no I/O: its state
//! machines take events and return the actions to carry out.
//!
//! Raft replicates only the small cluster state ([`ClusterState`]), whose entries take effect once a quorum has
//! them on disk. The Raft leader is also the filesystem's leader. It sends metadata changes directly to its
//! followers, because with Raft every create would wait for disks. A change is acknowledged once all in-sync
//! replicas have it in memory, and an `fsync` once they have it on disk. Any in-sync replica can therefore
//! take over in a failover. Unless the leader is the only voter, at least two replicas must be in sync.
//!
//! | Rule | Implemented in |
//! |---|---|
//! | Which machines hold replicas and vote | [`roles`] |
//! | Identifying changes and detecting divergence | [`TermHistory`] |
//! | Appends, resyncs and recovery after a reboot | [`ReplicaStateMachine`] |
//! | Acknowledgements, takeover, leadership transfer and the in-sync set | [`LeaderStateMachine`] |
//! | Preventing two leaders from serving at once | [`LeaderLease`] |
//! | Finding voters that cannot reach each other | [`Reachability`] |
//! | Raising the cluster version after an upgrade | [`ClusterState::due_version_raise`] |
//!
//! Times are microseconds on the local `CLOCK_BOOTTIME`, which keeps counting during suspend. The transport
//! may lose messages, but must not reorder them or deliver a message across a restart of either machine.

mod entry;
mod history;
mod leader;
mod lease;
mod reachability;
mod replica;
pub mod roles;
mod state;

pub use entry::ClusterEntry;
pub use history::{LogPosition, TermHistory};
pub use leader::{LeaderEffect, LeaderEvent, LeaderStateMachine, PendingResponse, ReplicationChannel};
pub use lease::LeaderLease;
pub use reachability::Reachability;
pub use replica::{ReplicaProgress, ReplicaStateMachine, ReplicaTask, ReplicationRequest, StaleTerm};
pub use state::{ClusterMachine, ClusterState, MachineDetails, MachineRole, VERSION};

const MS: u64 = 1000;

/// The interval between the leader's heartbeats.
pub const HEARTBEAT: u64 = 100 * MS;
/// After receiving a heartbeat from the leader, a Raft voter stays out of elections for this long. A voter
/// also waits this long after its process starts, because it may have acknowledged a heartbeat just before
/// the restart.
pub const ELECTION_HOLDOFF: u64 = 1000 * MS;
/// The length of the leader's lease, during which it may serve clients. Each heartbeat that a quorum
/// acknowledges renews the lease. The lease is counted from the time when the heartbeat was sent.
///
/// The lease must end before another leader can be elected, so it is shorter than `ELECTION_HOLDOFF`. The
/// safety margin covers clock drift. It also covers a pause of the leader's machine that is too short to
/// detect ([`PAUSE_THRESHOLD`]).
pub const LEASE: u64 = 800 * MS;
/// The leader assumes that its own machine was paused if its clock falls behind another machine's clock by
/// more than this.
pub const PAUSE_THRESHOLD: u64 = 100 * MS;
/// A replica's response counts as overdue after this time, unless the other replicas are slow too.
const OVERDUE_AFTER: u64 = 250 * MS;
/// A response is overdue only if it takes this many times as long as those of the replicas that would remain in sync.
const SLOWER_FACTOR: u64 = 4;
/// A leader steps down if none of its followers has accepted a change for this long, although they answer heartbeats.
const ISOLATION_TIMEOUT: u64 = 5000 * MS;
/// How long a new leader waits for changes that it can do without. It must be below `REPLICA_DELAY_MAX`, after which
/// the leader would hand over to the machine whose changes do not arrive.
pub const OPTIONAL_FETCH_TIMEOUT: u64 = 1500 * MS;
/// A replica leaves the in-sync set once its responses have been overdue for this long in total. With this
/// value, a dead machine delays clients by at most three seconds, and a slow machine by at most five.
const REPLICA_DELAY_MAX: u64 = 2000 * MS;
/// A follower that lacks changes is resynced if it makes no progress for this long while its machine answers. The time
/// allows for several requests that time out.
const REPLICA_STALL_TIMEOUT: u64 = 20_000 * MS;
/// How long a new leader normally waits for all in-sync replicas to respond. It waits because one of them may
/// have newer changes.
///
/// This short timeout is used only after some replica has confirmed that it has every acknowledged change.
/// Without that confirmation, the leader uses the longer `LOSSY_TAKEOVER_WAIT`.
const TAKEOVER_WAIT: u64 = 300 * MS;
/// How long a new leader waits for all in-sync replicas to respond, if taking over without them could lose
/// data. This timeout is used until some replica confirms that it has every acknowledged change. It is long
/// enough for a machine to boot.
const LOSSY_TAKEOVER_WAIT: u64 = 40_000 * MS;
/// The interval between background syncs of each replica. It bounds the loss in a power failure, and reveals
/// stalled disks.
const REPLICA_SYNC_INTERVAL: u64 = 500 * MS;
/// The leader asks an idle replica for its progress at this interval.
const REPLICA_PROBE_INTERVAL: u64 = 500 * MS;
/// How long the target of a leadership transfer has to take over before the leader tries another machine.
const LEADER_TRANSFER_TIMEOUT: u64 = 1000 * MS;
/// If the leader cannot reach some machine for this long, it considers stepping down. It then looks for a
/// successor that can reach more machines.
pub const CONNECTIVITY_CHECK_AFTER: u64 = 2000 * MS;
/// How long a machine may be unreachable before its metadata replica is moved to another machine. The move
/// lets the cluster survive a further failure. See [`roles::replicas`].
pub const REPLACE_REPLICA_AFTER: u64 = 60_000 * MS;
