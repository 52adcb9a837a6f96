//! Data locality for the scheduler: which machines cache a job's input files, and which have space to cache
//! them. Path lookups are cached briefly, because thousands of tasks that start together have the same
//! inputs.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_core::job::sched::Held;
use kos_core::job::spec::Spec;
use kos_core::job::{Finder, NAMES_MAX};
use kos_core::near::Why;
use kos_types::{Ino, Job, JobId, NodeId, Submitter};

use crate::committer::NodeState;
use crate::storage::eviction::LOW;

/// How long a cached path lookup stays valid.
const KEPT: Duration = Duration::from_secs(1);
/// The maximum number of cached path lookups.
const PATHS_MAX: usize = 1024;

/// A path, with the UID, GID and groups under which it was looked up.
type Key = (String, u32, u32, Vec<u32>);

/// How many bytes of a set of files one machine has cached.
#[derive(Clone, Copy, Default)]
struct Part {
    has: u64,
    /// The cached bytes plus half of the bytes still being prefetched, because a task can read those as they
    /// arrive.
    counts: u64,
}

/// The sealed files under one input path, and how much of them each machine caches.
struct Place {
    names: usize,
    files: Arc<[(Ino, u64)]>,
    /// When the files were listed (`found`), and when their cached bytes were last counted (`seen`).
    found: Instant,
    seen: Instant,
    parts: BTreeMap<NodeId, Part>,
}

/// The sealed files that a job declares as its inputs.
pub(super) struct Data(Vec<Arc<Place>>);

impl Data {
    pub(super) fn size(&self) -> u64 {
        self.files().map(|(_, size)| size).sum()
    }

    fn part(&self, machine: NodeId) -> Part {
        let parts = self.0.iter().filter_map(|place| place.parts.get(&machine));
        parts.fold(Part::default(), |sum, part| Part {
            has: sum.has + part.has,
            counts: sum.counts + part.counts,
        })
    }

    /// Returns how many bytes of these inputs `machine` has cached.
    pub(super) fn on(&self, machine: NodeId) -> u64 {
        self.part(machine).has
    }

    fn files(&self) -> impl Iterator<Item = (Ino, u64)> {
        self.0.iter().flat_map(|place| place.files.iter()).copied()
    }
}

/// A prefetch of job inputs that is being observed to estimate the transfer rate.
struct Copying {
    files: Vec<(Ino, u64)>,
    machine: NodeId,
    held: u64,
    since: Instant,
}

/// Resolves the input files of jobs, finds the machines that cache them, and requests prefetches.
pub(super) struct Inputs {
    node: Arc<NodeState>,
    /// Where the filesystem is mounted.
    mount: String,
    places: RefCell<HashMap<Key, Arc<Place>>>,
    /// The time of the last prefetch request. Cached byte counts from before that time are stale.
    changed: Cell<Instant>,
    /// The prefetches requested since the given time, so that the tasks of one job do not repeat the same
    /// request.
    asked: RefCell<(Instant, HashSet<(JobId, NodeId)>)>,
    copying: RefCell<Option<Copying>>,
}

impl Inputs {
    pub(super) fn new(node: Arc<NodeState>, mount: String) -> Self {
        let asked = RefCell::new((Instant::now(), HashSet::new()));
        let changed = Cell::new(Instant::now());
        Self { node, mount, places: RefCell::default(), changed, asked, copying: RefCell::default() }
    }

    /// Resolves the input paths in a job's specification to sealed files.
    pub(super) fn of(&self, job: &Job, spec: &Spec) -> Data {
        let finder = Finder { tables: &*self.node.db, mount: &self.mount, user: &job.submitter };
        let (mut places, mut names) = (Vec::new(), 0);
        // On an error, assume no inputs, so that the job can start on any machine.
        let paths = finder.inputs(spec, &job.dropped).unwrap_or_else(|e| {
            kos_types::log!("fabricd: jobs: cannot find the inputs of job {}: {e}", job.id.0);
            Vec::new()
        });
        for path in paths {
            if names >= NAMES_MAX {
                break;
            }
            let Submitter { uid, gid, groups, .. } = &job.submitter;
            let place = self.look((path, *uid, *gid, groups.clone()), &finder);
            names += place.names;
            places.push(place);
        }
        Data(places)
    }

    fn look<T: kos_core::Tables>(&self, key: Key, finder: &Finder<'_, T>) -> Arc<Place> {
        let mut known = self.places.borrow_mut();
        let is_new = |place: &Place| place.found.elapsed() < KEPT;
        let old = known.get(&key).filter(|place| is_new(place));
        if let Some(place) = old.filter(|place| place.seen > self.changed.get()) {
            return Arc::clone(place);
        }
        let (found, names, files) = old.map_or_else(
            || {
                // On an error, treat the path as having no sealed files.
                let found = finder.sealed(&key.0).unwrap_or_else(|e| {
                    kos_types::log!("fabricd: jobs: cannot list the sealed files at {}: {e}", key.0);
                    Default::default()
                });
                (Instant::now(), found.names, found.files.into())
            },
            |place| (place.found, place.names, Arc::clone(&place.files)),
        );
        let seen = Instant::now();
        let place = Arc::new(Place { names, parts: self.parts(&files), files, found, seen });
        if known.len() >= PATHS_MAX {
            known.retain(|_, place| is_new(place));
        }
        if known.len() >= PATHS_MAX {
            known.clear();
        }
        known.insert(key, Arc::clone(&place));
        place
    }

    /// Counts how many bytes of `files` each machine caches.
    fn parts(&self, files: &[(Ino, u64)]) -> BTreeMap<NodeId, Part> {
        let mut parts = BTreeMap::<NodeId, Part>::new();
        for &(ino, size) in files {
            let own = (self.has_copies() && self.node.copies.has(ino)).then_some((NodeId::FIRST, size));
            let copies =
                self.node.near.copies(ino).into_iter().map(|(node, bytes)| (self.machine(node), bytes));
            // Count each machine once, even if two of its nodes cache the file.
            let copies: BTreeMap<_, _> = copies.chain(own).collect();
            for (machine, bytes) in copies {
                let (part, has) = (parts.entry(machine).or_default(), bytes.min(size));
                part.has += has;
                part.counts += has + (size - has) / 2;
            }
        }
        parts
    }

    /// Returns the scheduler's locality data for `machine`: the input bytes that it caches, and the remaining
    /// bytes if they would fit.
    pub(super) fn held(&self, data: &Data, machine: NodeId) -> Held {
        let there = data.part(machine).counts;
        let rest = data.size() - there;
        let room = if machine == NodeId::FIRST { self.own_room() } else { self.node.near.free(machine) };
        Held { there, room: if rest <= room { rest } else { 0 } }
    }

    /// Whether the metadata server's own process has a cache of sealed files.
    fn has_copies(&self) -> bool {
        !self.node.stripes.tiers().nodes.is_beside()
    }

    /// Returns how many more bytes fit into this process's cache of sealed files.
    fn own_room(&self) -> u64 {
        let tiers = self.node.stripes.tiers();
        let (used, total) = tiers.ram_usage().unwrap_or_default();
        let copies = (total / 2).saturating_sub(self.node.copies.bytes());
        copies.min((total / 100 * LOW).saturating_sub(used + tiers.kept()))
    }

    /// Returns the node ID that represents the machine of `node`. All nodes on this machine map to
    /// `NodeId::FIRST`.
    pub(super) fn machine(&self, node: NodeId) -> NodeId {
        let mut others = self.node.stripes.tiers().nodes.all().iter();
        let is_here = others.any(|other| other.is_here && other.client.node() == node);
        if is_here { NodeId::FIRST } else { node }
    }

    /// Asks `node` to prefetch the job's inputs that it does not cache yet.
    pub(super) fn want(&self, job: JobId, data: &Data, node: NodeId) {
        let (since, asked) = &mut *self.asked.borrow_mut();
        if since.elapsed() >= KEPT {
            (*since, *asked) = (Instant::now(), HashSet::new());
        }
        if !asked.insert((job, node)) {
            return;
        }
        let files = data.files().map(|(ino, _)| ino);
        if node == NodeId::FIRST {
            files.for_each(|ino| self.node.copies.want(ino));
        } else if let Err(e) = self.node.near.want(&*self.node.db, files, node, Why::Opened) {
            return kos_types::log!("fabricd: jobs: cannot cache the inputs of job {}: {e}", job.0);
        }
        self.changed.set(Instant::now());
        let machine = self.machine(node);
        let (files, held) = (data.files().collect(), data.on(machine));
        let copying = Copying { files, machine, held, since: Instant::now() };
        self.copying.borrow_mut().get_or_insert(copying);
    }

    /// Samples the observed prefetch: returns the bytes transferred and the milliseconds elapsed since the
    /// last sample, while it is still running.
    pub(super) fn copied(&self) -> Option<(u64, u64)> {
        let mut copying = self.copying.borrow_mut();
        let Copying { files, machine, held, since } = copying.as_mut()?;
        let took = since.elapsed();
        if took < KEPT {
            return None;
        }
        let now = self.parts(files).get(machine).map_or(0, |part| part.has);
        let new = now.saturating_sub(*held);
        (*held, *since) = (now, Instant::now());
        // The prefetch is complete or is queued behind others, so this sample would understate the rate.
        if new == 0 || now >= files.iter().map(|(_, size)| size).sum() {
            *copying = None;
            return None;
        }
        Some((new, u64::try_from(took.as_millis()).unwrap_or(u64::MAX)))
    }
}
