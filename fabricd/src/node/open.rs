//! Starts the metadata server, and recovers from a crash.
//!
//! Shards that the metadata does not reference are treated as garbage. Startup therefore reads and verifies
//! the metadata that it needs before it deletes anything.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use kos_core::id_counters::{self, MetadataLoss};
use kos_core::{MetadataRead, keys, read};
use kos_replication::Replica;
use kos_rpc::{Disks, Identity};
use kos_types::limits::GROUP_MAX;
use kos_types::{Cred, Error, Ino, JobOp, Kind, NodeId, Op, Reply, Result, crash_guard};

use super::MetadataServer;
use crate::check::CheckService;
use crate::committer::{NodeState, now};
use crate::counters::Counters;
use crate::events::EventLog;
use crate::jobs::changes::ChangedJobs;
use crate::local::shards::Shards;
use crate::local::{balance, disks, failed_disks, hung_disks, shards, strays};
use crate::maintenance::local_shards::StandaloneShards;
use crate::maintenance::panics::PanicReports;
use crate::maintenance::{
    assessor, backups, compaction, destage, garbage, members, rebuild, remote_memory, scrub, sealed_cache,
    sealed_copier, set_aside, snapshots, spill,
};
use crate::metadata::changed_files::ChangedFiles;
use crate::metadata::db::MetadataStore;
use crate::metadata::group_sync::GroupSync;
use crate::metadata::policy_cache::PolicyCache;
use crate::metadata::staged::StagedBytes;
use crate::metadata::{self, MetadataMonitor};
use crate::metrics::ServerMetrics;
use crate::options::NodeOptions;
use crate::storage::assessment;
use crate::storage::cache_coordinator::CacheCoordinator;
use crate::storage::cache_dirs::CacheDirState;
use crate::storage::nodes::RemoteNodes;
use crate::storage::packing::PackingQueue;
use crate::storage::pool::{Backend, Pool};
use crate::storage::remote_shards::RemoteShards;
use crate::storage::reservations::Reservations;
use crate::storage::snapshots::AutoSnapshotState;
use crate::storage::stripes::{StripeIdAllocator, Stripes};
use crate::storage::upstreams::Upstreams;
use crate::sync::group_commit::GroupCommit;
use crate::sync::thread::Worker;
use crate::sync::timed_lock::TimedLock;

/// The information that a newly elected leader needs to start its metadata server.
#[derive(Debug, Clone, Copy)]
pub struct TermStart {
    /// This machine's node ID.
    pub node_id: NodeId,
    /// The term in which this machine leads.
    pub term: u64,
    /// The number of election terms that have passed since the metadata was last changed.
    pub terms_elapsed: u64,
    /// True if some acknowledged changes may have been lost, because they had not been synced to disk.
    pub is_lossy: bool,
    /// A machine that is already known to be unreachable. Startup does not wait for it to respond.
    pub unreachable: Option<NodeId>,
}

/// Determines which recent metadata changes may have been lost before this start. Such changes may have
/// allocated IDs, which must not be issued again. Startup uses the result to decide how many IDs to skip.
fn possible_loss(options: &NodeOptions, db: &MetadataStore) -> MetadataLoss {
    match options {
        NodeOptions { accepts_loss: true, .. } => MetadataLoss::Any,
        NodeOptions { resumes: true, .. } => MetadataLoss::Nothing,
        _ if db.is_elected() => MetadataLoss::Nothing,
        _ => MetadataLoss::Tail,
    }
}

/// Returns the owner of a newly created filesystem: this process's effective user and group.
fn owner() -> Cred {
    Cred { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
}

impl MetadataServer {
    /// Opens or creates the node's data directories, and recovers from an unclean shutdown.
    ///
    /// # Errors
    /// `Busy` if another process uses the directories, or `Io`.
    pub fn open(options: &NodeOptions) -> Result<Self> {
        let Some(data_dir) = options.data_dirs.first() else {
            return Err(Error::new(Kind::Invalid, "open: no data directory was given"));
        };
        std::fs::create_dir_all(data_dir).map_err(|e| Error::io("cannot create the data directory", &e))?;
        let events = Arc::new(EventLog::open(&data_dir.join("log/events"))?);
        let report = |what: &str| events.add("metadata", what);
        let db = Arc::new(metadata::open(&options.data_dirs, options.accepts_loss, report)?);
        let monitor = MetadataMonitor {
            db: Arc::clone(&db),
            events: Arc::clone(&events),
            data_dirs: Arc::new(Mutex::new(options.data_dirs.clone())),
            health: Arc::default(),
        };
        Self::start(options, data_dir, &events, monitor, None).map_err(|e| metadata::explain(&db, e))
    }

    /// Starts the server as the leader of a cluster, on this machine's metadata replica.
    ///
    /// # Errors
    /// `Io`, or `Busy` while a resync replaces the replica.
    pub fn open_as_leader(options: &NodeOptions, replica: &Replica, term_start: TermStart) -> Result<Self> {
        let Some(data_dir) = options.data_dirs.first() else {
            return Err(Error::new(Kind::Invalid, "cannot become the leader: no data directory was given"));
        };
        let events = Arc::new(EventLog::open(&data_dir.join("log/events"))?);
        let db = Arc::new(MetadataStore::for_leader(replica.leader_handle(term_start.term))?);
        let (state, health) = (Arc::new(Mutex::new(options.data_dirs.clone())), Arc::default());
        Self::start(
            options,
            data_dir,
            &events,
            MetadataMonitor { db, events: Arc::clone(&events), data_dirs: state, health },
            Some(term_start),
        )
    }

    fn start(
        options: &NodeOptions,
        data_dir: &Path,
        events: &Arc<EventLog>,
        monitor: MetadataMonitor,
        elected: Option<TermStart>,
    ) -> Result<Self> {
        let (db, mirror_dirs) = (Arc::clone(&monitor.db), Arc::clone(&monitor.data_dirs));
        let disks =
            Disks::load(&options.data_dirs).map_err(|e| Error::io("cannot read the list of disks", &e))?;
        let index = match Self::read_shard_index(&db)? {
            Some(index) => index,
            None => Self::initialise(&disks, data_dir, events, &monitor)?,
        };
        if options.cluster.members.is_empty() && read::state(&*db)?.is_cluster {
            let what = "open: part of the data is on other nodes, but nodes.toml does not list them";
            return Err(Error::new(Kind::Invalid, what));
        }
        Self::resume(&db, options, events, elected)?;
        let (backend, unassessed) = if options.cluster.has_all {
            // The index is left from the time when this metadata belonged to a node that stored shards itself.
            if !index.is_empty() {
                shards::delete_entries(&db, &index)?;
            }
            let nodes = Self::connect_nodes(options, data_dir, &db, elected)?;
            let unassessed = (!assessment::begin_startup_check(&db, &nodes)?).then(Vec::new);
            (Backend::Remote(Box::new(RemoteShards::new(nodes, Arc::clone(&db), data_dir)?)), unassessed)
        } else {
            let (local, mut index) = Shards::open(&db, index, &disks, (data_dir, options.ram_bytes), events)?;
            if options.cluster.has_additional_nodes() {
                crate::migrate::foreign_shards::absorb_local_nodes(&local, options, data_dir, events)?;
                index = shards::all(&db)?;
            }
            (Backend::Local(Arc::new(local)), Some(index))
        };
        let (pool, counters) = (Pool::new(backend), Arc::new(Counters::default()));
        let has_memory = pool.local().is_some_and(|local| local.tiers.has_memory_tier());
        let cache = has_memory.then(|| Self::open_sealed_cache(data_dir, options.resumes, events));
        let geometry = pool.geometry();
        let state = NodeState {
            sealed_caches: CacheCoordinator::new(cache.transpose()?, options.cluster.listen.is_some()),
            stripes: Stripes::new(pool, Arc::clone(&db), Arc::clone(&counters), Arc::clone(events))?,
            db,
            counters,
            jobs_changed: Arc::default(),
            changed_jobs: ChangedJobs::default(),
            changed_jobs_for_index: ChangedJobs::default(),
            schedule: Mutex::default(),
            events: Arc::clone(events),
            gc_lock: TimedLock::default(),
            reservations: Reservations::default(),
            policies: PolicyCache::new(geometry),
            staged: StagedBytes::default(),
            packing: PackingQueue::default(),
            changed_files: ChangedFiles::default(),
            snapshots: AutoSnapshotState::default(),
            cache_dirs: CacheDirState::default(),
            upstreams: Upstreams::default(),
            committer: GroupCommit::new(GROUP_MAX),
            clock_mark: Mutex::default(),
            sync: GroupSync::default(),
            ids: StripeIdAllocator::new(0),
            term: 0,
            // Request a cleanup of the old metadata versions that no snapshot needs any more. The last
            // shutdown may have interrupted such a cleanup.
            prune: AtomicBool::new(true),
            prune_cursor: Mutex::default(),
            partly_deleted: Mutex::default(),
            rebuilding: Mutex::default(),
            balancing: Mutex::default(),
            compact: AtomicBool::new(false),
            scrub: AtomicBool::new(false),
            // Older backups would look for shards on the additional nodes.
            backup: AtomicBool::new(options.cluster.has_additional_nodes()),
            metadata: Arc::clone(&monitor.health),
        };
        let batch = state.open_batch()?;
        let state = Arc::new(NodeState { ids: StripeIdAllocator::new(batch), term: batch, ..state });
        let unnamed = if options.resumes { Vec::new() } else { Self::forget_previous_run(&state)? };
        Self::fail_crashing_jobs(&state)?;
        // Tell the job system whether any mounts have survived this restart or failover. A user on such a
        // mount may be in the middle of submitting a job. If `resumes` is true, the job system keeps those
        // unfinished submissions valid.
        let has_mounts =
            elected.is_some() && read::sessions(&*state.db)?.iter().any(|(.., has_ended)| !has_ended);
        Self::open_jobs(&state, options.resumes || has_mounts)?;
        state.update_memory_shares();
        if let Some(index) = unassessed {
            state.stripes.record_assessment(|| state.stripes.assess_all(&index).map(|()| true))?;
        }
        let late = Arc::downgrade(&state);
        state.db.on_late_write(move || drop(late.upgrade().inspect(|state| state.after_late_commit())));
        let (metrics, metrics_thread) = ServerMetrics::start(Arc::clone(&state))?;
        let mut workers = Self::start_maintenance(&state)?;
        workers.extend([metrics_thread, monitor.start()?, backups::start(&state, data_dir)?]);
        let (panics, node_id) = (Arc::<PanicReports>::default(), elected.map(|elected| elected.node_id));
        workers.extend(match state.stripes.pool.local() {
            Some(local) => Self::start_local_workers(&state, local, (disks, mirror_dirs), data_dir)?,
            None => Self::start_cluster_workers(&state, options.cluster.listen, (&panics, node_id))?,
        });
        let accesses = Arc::default();
        workers.push(super::access_times::start(Arc::clone(&state), Arc::clone(&accesses))?);
        Ok(Self {
            state,
            metrics,
            workers,
            accesses,
            checks: CheckService::default(),
            panics,
            unnamed,
            node_id,
        })
    }

    /// Removes what only the mounts of the previous run needed. Returns the unlinked files that a session may still use.
    fn forget_previous_run(state: &NodeState) -> Result<Vec<Ino>> {
        state.forget_replies()?;
        let mut unnamed = read::orphans(&*state.db)?;
        if read::sessions(&*state.db)?.is_empty() {
            for ino in unnamed.drain(..) {
                state.propose(Op::Reap { ino })?;
            }
        }
        Ok(unnamed)
    }

    /// Recovers the unfinished jobs, and makes private the files of jobs that an earlier release has created.
    fn open_jobs(state: &NodeState, resumes: bool) -> Result<()> {
        state.propose(Op::Job(JobOp::Open { resumes }))?;
        while kos_core::job::has_unchecked_jobs(&*state.db)? {
            state.propose(Op::WorkOffBacklog)?;
        }
        Ok(())
    }

    /// Fails the jobs that have crashed a daemon, before anything parses their job files again.
    fn fail_crashing_jobs(state: &NodeState) -> Result<()> {
        for id in crash_guard::recent().into_iter().filter_map(|(suspect, _)| suspect.as_job()) {
            match state.propose(Op::Job(JobOp::Quarantine(id))).and_then(Reply::into_job) {
                Ok(job) => state.events.add(
                    "crash",
                    &format!(
                        "job {} of user {} has crashed a daemon, and has therefore failed",
                        id.0, job.submitter.uid
                    ),
                ),
                Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Exists) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Connects to the other nodes that store shards.
    fn connect_nodes(
        options: &NodeOptions,
        data_dir: &Path,
        db: &MetadataStore,
        elected: Option<TermStart>,
    ) -> Result<RemoteNodes> {
        let cluster_ids = db.cluster_state().map(|cluster| cluster.cluster_ids()).unwrap_or_default();
        let leadership = cluster_ids.first().copied().zip(elected.map(|term_start| term_start.term));
        let unreachable = elected.and_then(|term_start| term_start.unreachable);
        RemoteNodes::new(
            &options.cluster.members,
            data_dir,
            &Identity::load(data_dir)?,
            unreachable,
            leadership,
            &cluster_ids,
        )
    }

    /// Starts the maintenance threads that every metadata server runs.
    fn start_maintenance(state: &Arc<NodeState>) -> Result<Vec<Worker>> {
        let starts = [
            garbage::start,
            crate::maintenance::cache_dirs::start,
            crate::maintenance::fetchers::start,
            compaction::start,
            destage::start,
            crate::maintenance::packing::start,
            sealed_cache::start_planner,
            assessor::start,
            rebuild::start,
            crate::maintenance::recode::start,
            scrub::start,
            hung_disks::start,
            spill::start,
            snapshots::start,
            crate::maintenance::backlog::start,
        ];
        starts.into_iter().map(|start| start(Arc::clone(state))).collect()
    }

    /// Starts the threads that only a cluster's leader runs.
    fn start_cluster_workers(
        state: &Arc<NodeState>,
        listen: Option<std::net::SocketAddr>,
        (panics, node_id): (&Arc<PanicReports>, Option<NodeId>),
    ) -> Result<Vec<Worker>> {
        Ok(vec![
            members::start(state, listen.map(|listen| listen.port()))?,
            crate::maintenance::balancer::start(Arc::clone(state))?,
            remote_memory::start(Arc::clone(state))?,
            set_aside::start(Arc::clone(state))?,
            panics.start(Arc::clone(state), node_id)?,
        ])
    }

    /// Starts the threads that only a standalone node runs.
    fn start_local_workers(
        state: &Arc<NodeState>,
        local: &Arc<Shards>,
        (disks, mirror_dirs): (Disks, Arc<Mutex<Vec<PathBuf>>>),
        data_dir: &Path,
    ) -> Result<Vec<Worker>> {
        let owner = Arc::new(StandaloneShards {
            node: Arc::clone(state),
            shards: Arc::clone(local),
            data_dir: data_dir.to_owned(),
        });
        let mut workers = Vec::from_iter(set_aside::start_expiry(state, local, data_dir)?);
        workers.extend([
            super::log_sync::start(Arc::clone(state))?,
            sealed_copier::start(Arc::clone(state))?,
            balance::start(Arc::clone(&owner))?,
            strays::start(Arc::clone(&owner))?,
            failed_disks::start(&owner, Arc::clone(&mirror_dirs))?,
            crate::local::first_dir::start(&owner, data_dir)?,
            disks::start(&owner, disks, mirror_dirs)?,
        ]);
        Ok(workers)
    }

    /// Prepares existing metadata for use when the server starts.
    ///
    /// Recent metadata changes may have been lost. In that case, this skips any IDs that they could have
    /// allocated, so that no ID is issued twice.
    fn resume(
        db: &MetadataStore,
        options: &NodeOptions,
        events: &EventLog,
        elected: Option<TermStart>,
    ) -> Result<()> {
        crate::storage::abandoned::record_lineage(db)?;
        if crate::storage::abandoned::record_recovery(db)? {
            events.add(
                "recovered",
                "the cluster continues from this replica; newer data on other machines is set aside",
            );
        }
        let lost = match elected {
            Some(TermStart { is_lossy: true, .. }) => MetadataLoss::Any,
            _ => possible_loss(options, db),
        };
        // This write needs no sync of its own, because startup later calls `NodeState::open_batch`, which
        // syncs the metadata.
        db.write(id_counters::on_startup(db, lost, elected.map_or(1, |term_start| term_start.terms_elapsed))?)
    }

    /// Reads the shard index. Returns `None` if the database is not initialized yet.
    fn read_shard_index(db: &MetadataStore) -> Result<Option<Vec<shards::ShardIndexEntry>>> {
        if MetadataRead::get(db, keys::STATE)?.is_none() {
            return Ok(None);
        }
        // Read the state record only to check the metadata's format. The read fails if the format is
        // unsupported.
        read::state(db)?;
        shards::all(db).map(Some)
    }

    /// Initializes the metadata of a new filesystem, unless there are signs of an existing one.
    fn initialise(
        disks: &Disks,
        data_dir: &Path,
        events: &EventLog,
        monitor: &MetadataMonitor,
    ) -> Result<Vec<shards::ShardIndexEntry>> {
        // Refuse to initialize if shards already exist. The new, empty metadata would not refer to them, so
        // they would all be deleted as garbage.
        let mut shard_dirs = disks.all().iter().flat_map(|disk| disk.shard_dirs());
        if let Some((_, shard_dir)) = shard_dirs.find(|(_, shard_dir)| shard_dir.join("lock").exists()) {
            let what =
                format!("{} holds shards, but {} has no metadata", shard_dir.display(), data_dir.display());
            return Err(Error::new(
                Kind::Io,
                format!("open: {what}: is a directory missing or not mounted?"),
            ));
        }
        backups::ensure_no_backup_exists(data_dir)?;
        // A leader must not start with empty metadata, because it would tell the other nodes to free the
        // shards of all existing files.
        if monitor.db.is_elected() {
            let what = "cannot become the leader: this machine's metadata replica is empty, and no other \
                 replica answers; see `kos recover --help`";
            return Err(Error::new(Kind::Io, what));
        }
        monitor.db.write(kos_core::initialise_for(now(), owner()))?;
        monitor.db.sync_now()?;
        // A failure is not fatal, because missing mirrors are also created in the background.
        if let Err(e) = monitor.create_mirrors(|| true) {
            events.add("metadata", &format!("the metadata has no mirror yet: {}", e.step()));
        }
        Ok(Vec::new())
    }
}
