//! Starts the metadata server, and recovers from a crash.
//!
//! Shards that the metadata does not reference are treated as garbage. Startup therefore reads and verifies
//! the metadata that it needs before it deletes anything.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use kos_copies::Member;
use kos_core::numbers::{self, Lost};
use kos_core::{Tables, keys, read};
use kos_rpc::{Disks, Identity};
use kos_types::limits::GROUP_MAX;
use kos_types::{Cred, Error, JobOp, Kind, NodeId, Op, Result};

use super::{Node, Options};
use crate::committer::{NodeState, now};
use crate::counters::Counters;
use crate::events::Events;
use crate::figures::Figures;
use crate::jobs::changes::Changed;
use crate::maintenance::{
    backups, balance, compaction, destage, disks, garbage, hung_disks, near, nodes, rebuild, scrub,
    sealed_copier, snapshots, spill,
};
use crate::metadata::db::Db;
use crate::metadata::group_sync::GroupSync;
use crate::metadata::policy_cache::PolicyCache;
use crate::metadata::staged::StagedBytes;
use crate::metadata::{self, Watch};
use crate::storage::near::Near;
use crate::storage::nodes::Nodes;
use crate::storage::reservations::Reservations;
use crate::storage::sealed_copies::{SealedCopies, bytes_of};
use crate::storage::shards;
use crate::storage::snapshots::Snapshots;
use crate::storage::stripes::{Ids, Stripes};
use crate::storage::tiers::{Tiers, Volatile};
use crate::sync::taken_along::Turns;
use crate::sync::thread::Worker;
use crate::sync::timed_lock::TimedLock;

/// The metadata key that names the machine whose local shards the shard index describes.
const LEADER: &[u8] = b"l";

/// The circumstances under which a machine starts a term as the leader.
#[derive(Debug, Clone, Copy)]
pub struct Begins {
    /// This machine's node ID.
    pub own: NodeId,
    /// The term in which this machine leads.
    pub term: u64,
    /// The number of terms that have passed since the term of the last metadata change.
    pub terms: u64,
    /// True if acknowledged changes that were not synced to disk may have been lost.
    pub is_lossy: bool,
    /// A machine that was just found to be unreachable, so that startup need not wait for it again.
    pub silent: Option<NodeId>,
}

/// Determines which recent changes may have been lost, and thus which IDs startup must skip to avoid reusing
/// them.
fn lost(options: &Options, db: &Db) -> Lost {
    match options {
        Options { accepts_loss: true, .. } => Lost::Any,
        Options { resumes: true, .. } => Lost::Nothing,
        _ if db.is_elected() => Lost::Nothing,
        _ => Lost::End,
    }
}

/// Returns the owner of a newly created filesystem: this process's effective user and group.
fn owner() -> Cred {
    Cred { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
}

impl Node {
    /// Opens or creates the node's data directories, and recovers from an unclean shutdown.
    ///
    /// # Errors
    /// `Busy` if another process uses the directories, or `Io`.
    pub fn open(options: &Options) -> Result<Self> {
        let Some(first) = options.state.first() else {
            return Err(Error::new(Kind::Invalid, "open: no data directory was given"));
        };
        std::fs::create_dir_all(first).map_err(|e| Error::io("cannot create the data directory", &e))?;
        let events = Arc::new(Events::open(&first.join("log/events"))?);
        loop {
            let say = |what: &str| events.add("metadata", what);
            let db = Arc::new(metadata::open(&options.state, options.accepts_loss, say)?);
            let (state, watched) = (Arc::new(Mutex::new(options.state.clone())), Arc::default());
            let watch = Watch { db: Arc::clone(&db), events: Arc::clone(&events), state, watched };
            match Self::begin(options, first, &events, watch, None) {
                // The primary database is damaged. Close its mirrors, and retry with one of them as the
                // primary.
                Err(_) if metadata::leave_damaged(&db) => db.end_copies(),
                Ok(node) => return Ok(node),
                Err(e) => return Err(metadata::explain(&db, e)),
            }
        }
    }

    /// Starts the server as the leader of a cluster, on this machine's metadata replica.
    ///
    /// # Errors
    /// `Io`, or `Busy` while a resync replaces the replica.
    pub fn lead(options: &Options, member: &Member, begins: Begins) -> Result<Self> {
        let Some(first) = options.state.first() else {
            return Err(Error::new(Kind::Invalid, "cannot become the leader: no data directory was given"));
        };
        let events = Arc::new(Events::open(&first.join("log/events"))?);
        let db = Arc::new(Db::lead(member.lead(begins.term))?);
        let (state, watched) = (Arc::new(Mutex::new(options.state.clone())), Arc::default());
        Self::begin(
            options,
            first,
            &events,
            Watch { db, events: Arc::clone(&events), state, watched },
            Some(begins),
        )
    }

    fn begin(
        options: &Options,
        first: &Path,
        events: &Arc<Events>,
        watch: Watch,
        leads: Option<Begins>,
    ) -> Result<Self> {
        let (db, copied) = (Arc::clone(&watch.db), Arc::clone(&watch.state));
        let disks = Disks::of(&options.state).map_err(|e| Error::io("cannot read the list of disks", &e))?;
        let index = match Self::index(&db)? {
            Some(index) => index,
            None => Self::initialise(&disks, first, events, &watch)?,
        };
        if options.cluster.members.is_empty() && read::state(&*db)?.is_cluster {
            let what = "open: part of the data is on other nodes, but nodes.toml does not list them";
            return Err(Error::new(Kind::Invalid, what));
        }
        let index = Self::go_on(&db, options, events, index, leads)?;
        let volatile = Volatile::attach(first, options.ram_bytes)?;
        let index = shards::without_lost(&db, index, &volatile, events)?;
        let live: Vec<_> = index.iter().map(|&(_, _, spot)| spot).collect();
        let counters = Arc::new(Counters::default());
        let nodes = match options.cluster.members.as_slice() {
            [] => Nodes::default(),
            members => {
                let cluster = db.leadership().and_then(|lead| Some(lead.record()?.id));
                let leadership = cluster.zip(leads.map(|begins| begins.term));
                Nodes::new(
                    members,
                    first,
                    &Identity::of(first)?,
                    leads.and_then(|begins| begins.silent),
                    leadership,
                )?
            }
        };
        nodes.write_off(&shards::without_any(&db, nodes.silent())?);
        let mut tiers = Tiers::open(&disks, volatile, &live, nodes)?;
        if leads.is_some() {
            tiers.keep_no_more();
        }
        for failed in tiers.failed() {
            events.add("failed", &failed.to_string());
        }
        // A cached copy from the previous daemon is still valid if its file is sealed, because unsealing
        // drops the copy first.
        let keeps = |ino, size| {
            let attr = options.resumes.then(|| read::inode(&*db, ino).ok())??.attr;
            (attr.sealed && attr.size == size).then(|| bytes_of(&attr).0)
        };
        let geometry = tiers.geometry();
        let state = NodeState {
            copies: SealedCopies::open(tiers.copies(), keeps)?,
            near: Near::new(options.cluster.listen.is_some()),
            stripes: Stripes::new(tiers, Arc::clone(&db), Arc::clone(&counters), Arc::clone(events)),
            db,
            counters,
            jobs_changed: Arc::default(),
            changed: Changed::default(),
            changed_for_lists: Changed::default(),
            schedule: Mutex::default(),
            events: Arc::clone(events),
            collecting: TimedLock::default(),
            reservations: Reservations::default(),
            policies: PolicyCache::new(geometry),
            staged: StagedBytes::default(),
            snapshots: Snapshots::default(),
            committer: Turns::new(GROUP_MAX),
            sync: GroupSync::default(),
            ids: Ids::new(0),
            term: 0,
            silences_known: AtomicU64::new(0),
            // The last shutdown may have interrupted pruning.
            prune: AtomicBool::new(true),
            partly_deleted: Mutex::default(),
            rebuilding: Mutex::default(),
            compact: AtomicBool::new(false),
            scrub: AtomicBool::new(false),
            backup: AtomicBool::new(false),
            metadata: Arc::clone(&watch.watched),
        };
        let batch = state.open_batch()?;
        let state = Arc::new(NodeState { ids: Ids::new(batch), term: batch, ..state });
        let mut unnamed = Vec::new();
        if !options.resumes {
            state.forget_answers()?;
            unnamed = read::orphans(&*state.db)?;
            if read::sessions(&*state.db)?.is_empty() {
                for ino in unnamed.drain(..) {
                    state.propose(Op::Reap { ino })?;
                }
            }
        }
        // If mounts have survived a failover, job files that they are still writing must stay valid.
        let has_mounts =
            leads.is_some() && read::sessions(&*state.db)?.iter().any(|(.., has_ended)| !has_ended);
        state.propose(Op::Job(JobOp::Open { resumes: options.resumes || has_mounts }))?;
        state.share_memory();
        state.stripes.survey(&index)?;
        let late = Arc::downgrade(&state);
        state.db.when_late(move || drop(late.upgrade().inspect(|state| state.in_force_late())));
        let (figures, keeper) = Figures::start(Arc::clone(&state))?;
        let mut workers = Self::chores(&state)?;
        workers.extend([keeper, watch.start()?]);
        workers.extend(nodes::start(&state, options.cluster.listen.map(|listen| listen.port()))?);
        workers.extend(near::start(&state)?);
        workers.extend(crate::maintenance::set_aside::start_expiry(&state, first)?);
        workers.extend([disks::start(&state, disks, copied)?, backups::start(&state, first)?]);
        Ok(Self { state, figures, workers, unnamed, own: leads.map(|leads| leads.own) })
    }

    /// Starts the maintenance threads that every metadata server runs.
    fn chores(state: &Arc<NodeState>) -> Result<Vec<Worker>> {
        let starts = [
            garbage::start,
            compaction::start,
            destage::start,
            sealed_copier::start,
            rebuild::start,
            balance::start,
            scrub::start,
            hung_disks::start,
            spill::start,
            snapshots::start,
            crate::maintenance::set_aside::start,
        ];
        starts.into_iter().map(|start| start(Arc::clone(state))).collect()
    }

    /// Prepares the metadata for this start, skipping IDs that lost changes may have used. Returns the
    /// entries of `index` that describe this machine's shards.
    fn go_on(
        db: &Db,
        options: &Options,
        events: &Events,
        index: Vec<shards::Indexed>,
        leads: Option<Begins>,
    ) -> Result<Vec<shards::Indexed>> {
        let index =
            if let Some(begins) = leads { Self::own_index(db, options, begins.own, index)? } else { index };
        crate::storage::abandoned::note_lineage(db)?;
        if crate::storage::abandoned::note_recovery(db)? {
            events.add(
                "recovered",
                "the cluster continues from this replica; newer data on other machines is set aside",
            );
        }
        let lost = match leads {
            Some(Begins { is_lossy: true, .. }) => Lost::Any,
            _ => lost(options, db),
        };
        // This write becomes durable with the sync in `NodeState::open_batch`, which follows.
        db.write(numbers::begin(db, lost, leads.map_or(1, |begins| begins.terms))?)?;
        Ok(index)
    }

    /// Returns the shard index if it describes this machine's disks, because this machine was also the
    /// previous leader. Otherwise clears the index and claims it for this machine.
    fn own_index(
        db: &Db,
        options: &Options,
        own: NodeId,
        index: Vec<shards::Indexed>,
    ) -> Result<Vec<shards::Indexed>> {
        let name = own.name().into_bytes();
        let before = db.get(LEADER)?;
        let had_own = || options.places().iter().any(|place| place.join("lock").exists());
        if before.as_ref() == Some(&name) || before.is_none() && had_own() {
            return Ok(index);
        }
        shards::forget_all(db, &index)?;
        db.write([(LEADER.to_vec(), Some(name))])?;
        Ok(Vec::new())
    }

    /// Reads the shard index. Returns `None` if the database is not initialized yet.
    fn index(db: &Db) -> Result<Option<Vec<shards::Indexed>>> {
        if Tables::get(db, keys::STATE)?.is_none() {
            return Ok(None);
        }
        // Reading the state record rejects metadata of an unsupported format.
        read::state(db)?;
        shards::all(db).map(Some)
    }

    /// Initializes the metadata of a new filesystem, unless there are signs of an existing one.
    fn initialise(
        disks: &Disks,
        first: &Path,
        events: &Events,
        watch: &Watch,
    ) -> Result<Vec<shards::Indexed>> {
        // Refuse if shards exist, because with an empty index they would all be deleted as garbage.
        let mut places = disks.all().iter().flat_map(|disk| disk.places());
        if let Some((_, place)) = places.find(|(_, place)| place.join("lock").exists()) {
            let what = format!("{} holds shards, but {} has no metadata", place.display(), first.display());
            return Err(Error::new(
                Kind::Io,
                format!("open: {what}: is a directory missing or not mounted?"),
            ));
        }
        backups::refuse_new_tables(first)?;
        // A leader must not start with empty metadata, because it would tell the other nodes to free the
        // shards of all existing files.
        if watch.db.is_elected() {
            let what = "cannot become the leader: this machine's metadata replica is empty, and no other \
                 replica answers; see `kos recover --help`";
            return Err(Error::new(Kind::Io, what));
        }
        watch.db.write(kos_core::initialise_for(now(), owner()))?;
        watch.db.sync_alone()?;
        // A failure is not fatal, because missing mirrors are also created in the background.
        if let Err(e) = watch.make_copies(|| true) {
            events.add("metadata", &format!("the metadata has no mirror yet: {}", e.step()));
        }
        Ok(Vec::new())
    }
}
