//! How a node begins: its metadata is looked at first, and nothing is deleted before all that a start reads of it is known
//! to be whole. What it does not name counts as garbage.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_copies::Member;
use kos_core::numbers::{self, Lost};
use kos_core::{Tables, keys, read};
use kos_rpc::{Cluster, Disks, Door, Identity, ShardClient, site};
use kos_types::limits::GROUP_MAX;
use kos_types::{Cred, Error, JobOp, Kind, NodeId, Op, Result, patience};

use super::{Node, Options};
use crate::committer::{NodeState, now};
use crate::counters::Counters;
use crate::events::Events;
use crate::figures::Figures;
use crate::jobs::changes::Changed;
use crate::maintenance::{
    backups, balance, compaction, copying, destage, disks, garbage, hung_disks, near, nodes, rebuild, scrub,
    sealed_copier, snapshots, spill,
};
use crate::metadata::db::Db;
use crate::metadata::election::Recovery;
use crate::metadata::group_sync::GroupSync;
use crate::metadata::policy_cache::PolicyCache;
use crate::metadata::staged::StagedBytes;
use crate::metadata::standby::LIFE;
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

/// For machines that have copies to start.
const OTHERS_LIMIT: Duration = Duration::from_secs(40);
const PAUSE: Duration = Duration::from_millis(500);

/// Which machine's shards the index beside the metadata tells of.
const LEADER: &[u8] = b"l";

/// How a machine begins to lead others.
#[derive(Debug, Clone, Copy)]
pub struct Begins {
    /// Its number.
    pub own: NodeId,
    /// In which it leads.
    pub term: u64,
    /// Terms since that of the last change.
    pub terms: u64,
    /// What was not synced may be gone.
    pub is_lossy: bool,
    /// A machine that was just found to say nothing: the start does not wait for it again.
    pub silent: Option<NodeId>,
}

/// How it begins, where the metadata was a copy.
fn recovery(state: &Path) -> Result<Option<Recovery>> {
    match std::fs::read_to_string(state.join(LIFE)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::io(LIFE, &e)),
        Ok(text) => {
            let recovery = Recovery::of_text(&text);
            recovery.map(Some).ok_or_else(|| Error::new(Kind::Invalid, format!("{LIFE}: expected a number")))
        }
    }
}

/// What of the last numbers may be missing.
fn lost(options: &Options, db: &Db) -> Lost {
    match options {
        Options { accepts_loss: true, .. } => Lost::Any,
        Options { resumes: true, .. } => Lost::Nothing,
        _ if db.has_far() => Lost::Nothing,
        _ => Lost::End,
    }
}

/// Whose a new node is: its process's.
fn owner() -> Cred {
    Cred { uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
}

impl Node {
    /// Open the state, or make it, and recover from whatever end it had.
    ///
    /// # Errors
    /// `Busy` when another process has it; `Io`.
    pub fn open(options: &Options) -> Result<Self> {
        let Some(first) = options.state.first() else {
            return Err(Error::new(Kind::Invalid, "open: no data directory was given"));
        };
        std::fs::create_dir_all(first).map_err(|e| Error::io("cannot create the data directory", &e))?;
        let events = Arc::new(Events::open(&first.join("log/events"))?);
        let (recovery, mut options) = (recovery(first)?, options.clone());
        loop {
            let say = |what: &str| events.add("metadata", what);
            let (db, others) = Self::tables(&mut options, first, recovery, &say)?;
            let db = Arc::new(db);
            let lives = copying::live(&db, &others)?;
            let (state, watched) = (Arc::new(Mutex::new(options.state.clone())), Arc::default());
            let watch = Watch { db: Arc::clone(&db), events: Arc::clone(&events), state, watched };
            match Self::begin(&options, first, &events, watch, None) {
                // Another copy of what could not be read, once nobody has it open any more.
                Err(_) if metadata::leave_damaged(&db) => db.end_copies(),
                Ok(mut node) => {
                    node.workers.extend(lives);
                    node.workers.extend(copying::start(&node.state, first, &others)?);
                    return Ok(node);
                }
                Err(e) => return Err(metadata::explain(&db, e)),
            }
        }
    }

    /// Lead other machines, with the copy that this one has of the metadata.
    ///
    /// # Errors
    /// `Io`; `Busy` while that is made anew.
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

    /// The metadata, and nodes that may have copies of it. After a crash it takes half of the machines that have one: they may
    /// just be starting, too, and at other addresses.
    fn tables(
        options: &mut Options,
        first: &Path,
        recovery: Option<Recovery>,
        say: &dyn Fn(&str),
    ) -> Result<(Db, Vec<Arc<ShardClient>>)> {
        let (began, mut door) = (Instant::now(), None);
        let mut others = copying::candidates(first, &options.cluster.members)?;
        loop {
            match metadata::open(&options.state, (&others, recovery), options.accepts_loss, say) {
                Err(e) if e.kind() == Kind::Busy && began.elapsed() < patience(OTHERS_LIMIT) => {
                    if let Some(listen) = options.cluster.listen.filter(|_| door.is_none()) {
                        door = Some(Door::open(listen, first).inspect_err(|e| say(&e.to_string())));
                    }
                    std::thread::sleep(PAUSE);
                    if door.is_none() {
                        continue;
                    }
                    // Others may have said through it where they are now.
                    let now = Cluster::of(first)?;
                    if now != options.cluster {
                        others = copying::candidates(first, &now.members)?;
                        options.cluster = now;
                    }
                }
                Err(e) if e.kind() == Kind::Stale => {
                    let noted = std::fs::write(first.join(site::REPLACED), []);
                    return noted.map_err(|e| Error::io(site::REPLACED, &e)).and(Err(e));
                }
                opened => return opened.map(|db| (db, others)),
            }
        }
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
        let index = Self::go_on(&db, (options, first), events, index, leads)?;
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
        // An unsealed file has none: it goes before the seal does.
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
            // The last end may have interrupted it.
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
        // Who was dropping a job goes on with the next leader.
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

    /// The background work that every node has.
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

    /// Skip numbers that may be lost. Answers which shards of the index are here.
    fn go_on(
        db: &Db,
        (options, first): (&Options, &Path),
        events: &Events,
        index: Vec<shards::Indexed>,
        leads: Option<Begins>,
    ) -> Result<Vec<shards::Indexed>> {
        let index = if let Some(begins) = leads {
            Self::own_index(db, options, begins.own, index)?
        } else if recovery(first)?.is_some() {
            // It tells of the disks of another machine.
            shards::forget_all(db, &index)?;
            std::fs::remove_file(first.join(LIFE)).map_err(|e| Error::io(LIFE, &e))?;
            events.add("recovered", "this node continues from a metadata replica");
            Vec::new()
        } else {
            index
        };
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
        // Synced with the batch that is opened next.
        db.write(numbers::begin(db, lost, leads.map_or(1, |begins| begins.terms))?)?;
        Ok(index)
    }

    /// The shards that are beside the copy, where it was this machine that led last and kept some there.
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

    /// Where the tables say that each shard is; none where they are new.
    fn index(db: &Db) -> Result<Option<Vec<shards::Indexed>>> {
        if Tables::get(db, keys::STATE)?.is_none() {
            return Ok(None);
        }
        // One of another format is refused here.
        read::state(db)?;
        shards::all(db).map(Some)
    }

    /// Make the tables of a new node.
    fn initialise(
        disks: &Disks,
        first: &Path,
        events: &Events,
        watch: &Watch,
    ) -> Result<Vec<shards::Indexed>> {
        // Without the index every shard would count as garbage.
        let mut places = disks.all().iter().flat_map(|disk| disk.places());
        if let Some((_, place)) = places.find(|(_, place)| place.join("lock").exists()) {
            let what = format!("{} holds shards, but {} has no metadata", place.display(), first.display());
            return Err(Error::new(
                Kind::Io,
                format!("open: {what}: is a directory missing or not mounted?"),
            ));
        }
        backups::refuse_new_tables(first)?;
        // Others have shards of the files that there were, and would be told to free them.
        if watch.db.is_elected() {
            let what = "cannot become the leader: this machine's metadata replica is empty, and no other \
                 replica answers; see `kos recover --help`";
            return Err(Error::new(Kind::Io, what));
        }
        watch.db.write(kos_core::initialise_for(now(), owner()))?;
        watch.db.sync_alone()?;
        // Later ones, and those that find no room yet, are made while the node serves.
        if let Err(e) = watch.make_copies(|| true) {
            events.add("metadata", &format!("the metadata has no mirror yet: {}", e.step()));
        }
        Ok(Vec::new())
    }
}
