//! The embedded node: it puts together the committer, the stores and the background work.

mod accounts;
mod cluster;
mod disks;
mod fabric;
mod figures;
mod jobs;
mod leaving;
mod near;
mod open;
mod shelf;
mod snapshots;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_core::read;
use kos_rpc::disks::Disk;
use kos_rpc::{Cluster, Disks, MachinePart, ShardStatus};
use kos_types::lease::ClientClock;
use kos_types::{Error, Ino, Kind, NodeId, Op, Origin, Reply, Result, SessionId};

pub use self::accounts::AccountUsage;
pub use self::open::Begins;
use crate::committer::NodeState;
use crate::counters::Counters;
use crate::events::Events;
use crate::figures::Figures;
use crate::maintenance::{destage, garbage};
use crate::metadata::Watched;
use crate::status::Away;
use crate::storage::location::WorkingPlaces;
use crate::storage::memory_shares::ShareUsage;
use crate::storage::nodes::OtherNode;
use crate::storage::redundancy::Redundancy;
use crate::storage::tiers::PlaceUsage;
use crate::sync::thread::Worker;

/// Where a node keeps its state.
#[derive(Debug, Clone)]
pub struct Options {
    /// State directories: each has the metadata. With several, each is one place of shards. The first one may remember others.
    pub state: Vec<PathBuf>,
    /// Bytes of the memory tier; without, classes `memory` and `scratch` are kept on disk.
    pub ram_bytes: u64,
    /// The mount of an earlier process goes on: it says itself which inodes without a name are in use no more.
    pub resumes: bool,
    /// Go on without what is lost of damaged metadata.
    pub accepts_loss: bool,
    /// The other nodes that keep shards, and where it listens for other machines.
    pub cluster: Cluster,
}

impl Options {
    pub(crate) fn places(&self) -> Vec<PathBuf> {
        Disks::begun(&self.state).all().iter().flat_map(Disk::places).map(|(_, dir)| dir).collect()
    }
}

/// Another node, which keeps shards.
#[derive(Debug, Clone)]
pub struct Other {
    /// Its number.
    pub id: NodeId,
    /// Where it listens.
    pub addr: SocketAddr,
    /// What its machine is called; empty where it has not said.
    pub host: String,
    /// The rack that it is in, if it has said.
    pub rack: Option<String>,
    /// Whether it answers.
    pub answers: bool,
    /// Since when it does not, and why.
    pub away: Option<Away>,
    /// Whether its disk does not answer.
    pub hangs: bool,
    /// Whether what it has is to go to others.
    pub is_drained: bool,
    /// Whether that is done.
    pub may_go: bool,
    /// Whether it was away for so long that what it had was written anew, as far as that could be.
    pub is_written_off: bool,
    /// How it was when it answered last.
    pub status: ShardStatus,
}

impl Other {
    /// Of [`crate::NodeStatus`].
    #[must_use]
    pub const fn state(&self) -> &'static str {
        match (self.answers, self.is_drained) {
            (false, _) => "down",
            (true, true) => "draining",
            (true, false) => "up",
        }
    }
}

/// One node in this process.
pub struct Node {
    state: Arc<NodeState>,
    figures: Arc<Figures>,
    workers: Vec<Worker>,
    /// Files without a name that other mounts may have open since before the start.
    pub(crate) unnamed: Vec<Ino>,
    own: Option<NodeId>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}

impl Node {
    /// What happened since the start.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.state.counters
    }

    /// Bytes of shards read since the start, of each tier by the name of its count.
    pub fn bytes_read_by_tier(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.state.stripes.tiers().bytes_read()
    }

    /// The list of what happened, also before the start.
    #[must_use]
    pub fn events(&self) -> &Arc<Events> {
        &self.state.events
    }

    /// Free all dead stripes now, also those that a clock set back holds up and those of dropped snapshots.
    ///
    /// # Errors
    /// `Io`; the next round in the background tries again.
    pub fn collect(&self) -> Result<()> {
        garbage::prune(&self.state)?;
        garbage::collect(&self.state, (0, u64::MAX))
    }

    /// Begin a pass of scrub now; the metrics tell of its end.
    pub fn scrub(&self) {
        self.state.scrub.store(true, Ordering::Relaxed);
    }

    /// Begin a backup of the metadata now; the events tell of its end.
    pub fn backup(&self) {
        self.state.backup.store(true, Ordering::Relaxed);
    }

    /// Put what the metadata has of large files into stripes.
    pub(crate) fn destage(&self) {
        destage::destage(&self.state, true);
    }

    /// Begin a pass of compaction now; the metrics tell of its end.
    pub fn compact(&self) {
        self.state.compact.store(true, Ordering::Relaxed);
    }

    /// The places of the disk tier.
    #[must_use]
    pub fn places(&self) -> Vec<PlaceUsage> {
        self.state.stripes.tiers().places()
    }

    /// Whether a sync of the metadata's log has failed: fsync fails until a restart.
    #[must_use]
    pub fn log_failed(&self) -> bool {
        self.state.sync.has_failed()
    }

    /// What is wrong with the metadata, and whether a new process would mend it.
    #[must_use]
    pub fn metadata(&self) -> &Watched {
        &self.state.metadata
    }

    /// Whether the metadata's disk does not answer.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.state.db.status().silent_since.is_some()
    }

    /// Places that take no more writes: until a restart, or until their disks answer.
    #[must_use]
    pub fn places_failed(&self) -> usize {
        self.state.stripes.tiers().failed().len()
    }

    /// Of these, places whose disks do not answer.
    #[must_use]
    pub fn places_silent(&self) -> usize {
        let statuses = self.state.stripes.tiers().statuses();
        statuses.iter().filter(|status| status.silent_since.is_some()).count()
    }

    /// Whether all disks answer, and nobody has looked yet at what one lacks that was silent.
    #[must_use]
    pub fn has_new_place(&self) -> bool {
        let statuses = self.state.stripes.tiers().statuses();
        let silences: u64 = statuses.iter().map(|status| status.silences).sum();
        statuses.iter().all(|status| status.silent_since.is_none())
            && self.state.silences_known.load(Ordering::Relaxed) != silences
    }

    /// How many stripes are not as they should be.
    #[must_use]
    pub fn redundancy(&self) -> Redundancy {
        self.state.stripes.defects.counts()
    }

    /// The other nodes that keep shards.
    #[must_use]
    pub fn others(&self) -> Vec<Other> {
        let other = |node: &OtherNode| Other {
            id: node.client.node(),
            addr: node.client.addr(),
            host: node.host(),
            rack: node.rack().map(|rack| rack.to_string()),
            answers: node.answers(),
            away: node.away(),
            hangs: node.answers() && node.hangs(),
            is_drained: node.is_drained(),
            may_go: self.is_removable(node),
            is_written_off: node.is_written_off.load(Ordering::Relaxed),
            status: node.status(),
        };
        self.state.stripes.tiers().nodes.all().iter().map(other).collect()
    }

    /// Whether an inode is this directory or below it.
    pub(crate) fn is_below(&self, ino: Ino, dir: Ino) -> Result<bool> {
        read::is_below(&*self.state.db, ino, dir)
    }

    /// What the machine of another node is like, as it says itself.
    ///
    /// # Errors
    /// `TimedOut` when it does not answer.
    pub fn describe(&self, node: NodeId, part: MachinePart) -> Result<String> {
        self.state.stripes.tiers().nodes.describe(node, part)
    }

    /// Have the machine of another node let go of what lies in a GPU's memory, or take something there again.
    ///
    /// # Errors
    /// `TimedOut` when it does not answer; why it does not do it.
    pub fn drain_gpu(&self, node: NodeId, minor: u32, drains: bool) -> Result<()> {
        self.state.stripes.tiers().nodes.drain_gpu(node, minor, drains)
    }

    /// Whether a node came back, and nobody knows yet what it lacks.
    #[must_use]
    pub fn has_new_node(&self) -> bool {
        self.state.stripes.tiers().nodes.has_new()
    }

    /// The number of this machine, where it leads others as one of them.
    #[must_use]
    pub const fn own(&self) -> Option<NodeId> {
        self.own
    }

    /// Whether it can be asked: where too few other machines hear it, another one may lead.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.state.db.leads()
    }

    /// Whether any machine may be elected to lead: those who ask here may have to ask another one.
    #[must_use]
    pub fn is_elected(&self) -> bool {
        self.state.db.is_elected()
    }

    /// Whether what the tables have now may be shown: with several copies, once all that count have it.
    #[must_use]
    pub fn may_show(&self, clock: Option<ClientClock>) -> bool {
        self.leads() && self.state.db.await_shown(clock).is_ok()
    }

    /// Whether this node still led when a client sent a message.
    #[must_use]
    pub fn led_at(&self, clock: ClientClock) -> bool {
        self.state.db.confirm_lead_at(clock).is_ok()
    }

    /// For how long that is so at least.
    #[must_use]
    pub fn leads_for(&self) -> Duration {
        self.state.db.leads_for()
    }

    /// How many of the other nodes may fail now before data is lost; none without others.
    #[must_use]
    pub fn others_may_fail(&self) -> Option<usize> {
        (!self.nodes().is_alone()).then(|| self.beyond_silent().unwrap_or(0))
    }

    /// Whether the nodes that answer have enough of each stripe.
    #[must_use]
    pub fn can_lack_silent(&self) -> bool {
        self.beyond_silent().is_some()
    }

    /// How many may fail beside those that are silent; none where these may be too many already.
    fn beyond_silent(&self) -> Option<usize> {
        let (stripes, tiers) = (&self.state.stripes, self.state.stripes.tiers());
        if tiers.nodes.has_new() || stripes.defects.counts().exposed > 0 {
            return None;
        }
        let (live, geometry, all) = (tiers.live(), tiers.geometry(), tiers.nodes.counted());
        let spare = |others| {
            let places = WorkingPlaces { others, only_others: live.only_others, ..WorkingPlaces::default() };
            geometry.m() / places.limit_of_node(geometry)
        };
        let whole = spare(all);
        let old = stripes.defects.nodes_spare().map_or(whole, |spare| whole.min(spare.into()));
        // What nodes have that are silent is not lost yet, and of no use.
        Some(old.checked_sub(all.saturating_sub(live.others))?.min(spare(live.others)))
    }

    /// Bytes of the memory tier that copies of sealed files have.
    #[must_use]
    pub fn copies_bytes(&self) -> u64 {
        self.state.copies.bytes()
    }

    /// Bytes used and bytes there are of the memory tier.
    ///
    /// # Errors
    /// `Io`.
    pub fn ram_usage(&self) -> Result<(u64, u64)> {
        self.state.stripes.tiers().ram_usage()
    }

    /// Bytes used and total bytes of the memory tiers of all nodes that answer.
    ///
    /// # Errors
    /// `Io`.
    pub fn pool_ram_usage(&self) -> Result<(u64, u64)> {
        self.state.stripes.tiers().pool_ram_usage()
    }

    /// What the shares of the memory tier have and may have.
    #[must_use]
    pub fn shares(&self) -> Vec<ShareUsage> {
        self.state.stripes.tiers().shares.all().into_iter().map(|(_, usage)| usage).collect()
    }

    /// End cleanly: what is in memory goes to disk, and the memory tier is given back.
    ///
    /// # Errors
    /// `Busy` when somebody else still uses the node; `Io` and `NoSpace`, and then the memory
    /// tier stays and the next start finds it.
    pub fn close(self) -> Result<()> {
        let successors = self.successors();
        drop(self.workers);
        let mut state =
            Arc::into_inner(self.state).ok_or_else(|| Error::new(Kind::Busy, "close: the node is in use"))?;
        state.forget_answers()?;
        state.db.write(kos_core::numbers::end(&*state.db)?)?;
        state.sync()?;
        state.copies.end()?;
        state.stripes.shards.leave_memory()?;
        state.db.close(&successors);
        Ok(())
    }

    /// Take the seal off a file by a command that says so.
    ///
    /// # Errors
    /// As [`Self::propose_as`]; `InUse` while a copy of it is read in place.
    pub(crate) fn unseal(&self, ino: Ino, propose: impl FnOnce() -> Result<Reply>) -> Result<Reply> {
        self.state.copies.unseal(ino, propose)
    }

    /// Apply one change on behalf of a session.
    ///
    /// # Errors
    /// As the operation says; `Fenced` when the session's epoch or grant was taken back.
    pub fn propose_as(&self, origin: Origin, op: Op) -> Result<Reply> {
        self.state.commit(origin, op)
    }

    /// The number of this start, higher than all before.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.state.term
    }

    /// Logged sessions, the epoch of each, and whether it has ended.
    ///
    /// # Errors
    /// `Io`.
    pub fn sessions(&self) -> Result<Vec<(SessionId, u64, bool)>> {
        read::sessions(&*self.state.db)
    }

    /// See [`kos_core::outcome_of_fenced`].
    pub(crate) fn outcome_of_fenced(&self, session: (SessionId, u64), seq: u64) -> Result<Option<Reply>> {
        kos_core::outcome_of_fenced(&*self.state.db, session, seq)
    }
}
