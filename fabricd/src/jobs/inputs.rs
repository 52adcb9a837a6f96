//! Which machines have copies of what a job reads, and which would keep one. What was found at a path is remembered for a moment: a
//! thousand tasks that begin at once ask for the same ones.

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

/// Then it may have changed.
const KEPT: Duration = Duration::from_secs(1);
/// Paths that are remembered.
const PATHS_MAX: usize = 1024;

/// A path, and as whom it was looked at.
type Key = (String, u32, u32, Vec<u32>);

/// Bytes of files that a machine has.
#[derive(Clone, Copy, Default)]
struct Part {
    has: u64,
    /// With half of what it is about to copy: who begins there reads that as it comes.
    counts: u64,
}

/// What lies at a path.
struct Place {
    names: usize,
    files: Arc<[(Ino, u64)]>,
    /// When it was looked for, and when for copies of it.
    found: Instant,
    seen: Instant,
    parts: BTreeMap<NodeId, Part>,
}

/// A job's data: sealed files.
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

    /// How many bytes of it a machine has.
    pub(super) fn on(&self, machine: NodeId) -> u64 {
        self.part(machine).has
    }

    fn files(&self) -> impl Iterator<Item = (Ino, u64)> {
        self.0.iter().flat_map(|place| place.files.iter()).copied()
    }
}

/// A machine that copies what a job lacked there, by which it is learned how long that takes.
struct Copying {
    files: Vec<(Ino, u64)>,
    machine: NodeId,
    held: u64,
    since: Instant,
}

/// See the module.
pub(super) struct Inputs {
    node: Arc<NodeState>,
    /// Where the filesystem is mounted.
    mount: String,
    places: RefCell<HashMap<Key, Arc<Place>>>,
    /// When a node was last asked for copies: what was seen of them before is not true any more.
    changed: Cell<Instant>,
    /// For whom nodes were asked to copy what they lack, and since when: each task of a job would ask again.
    asked: RefCell<(Instant, HashSet<(JobId, NodeId)>)>,
    copying: RefCell<Option<Copying>>,
}

impl Inputs {
    pub(super) fn new(node: Arc<NodeState>, mount: String) -> Self {
        let asked = RefCell::new((Instant::now(), HashSet::new()));
        let changed = Cell::new(Instant::now());
        Self { node, mount, places: RefCell::default(), changed, asked, copying: RefCell::default() }
    }

    /// What a job says that it reads.
    pub(super) fn of(&self, job: &Job, spec: &Spec) -> Data {
        let finder = Finder { tables: &*self.node.db, mount: &self.mount, user: &job.submitter };
        let (mut places, mut names) = (Vec::new(), 0);
        // Without any the job begins anywhere.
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
                // As if nothing were there.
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

    /// What each machine has of files.
    fn parts(&self, files: &[(Ino, u64)]) -> BTreeMap<NodeId, Part> {
        let mut parts = BTreeMap::<NodeId, Part>::new();
        for &(ino, size) in files {
            let own = (self.has_copies() && self.node.copies.has(ino)).then_some((NodeId::FIRST, size));
            let copies =
                self.node.near.copies(ino).into_iter().map(|(node, bytes)| (self.machine(node), bytes));
            // Two nodes of one machine may both have it.
            let copies: BTreeMap<_, _> = copies.chain(own).collect();
            for (machine, bytes) in copies {
                let (part, has) = (parts.entry(machine).or_default(), bytes.min(size));
                part.has += has;
                part.counts += has + (size - has) / 2;
            }
        }
        parts
    }

    /// What a machine has of a job's data, as the scheduler wants to know it.
    pub(super) fn held(&self, data: &Data, machine: NodeId) -> Held {
        let there = data.part(machine).counts;
        let rest = data.size() - there;
        let room = if machine == NodeId::FIRST { self.own_room() } else { self.node.near.free(machine) };
        Held { there, room: if rest <= room { rest } else { 0 } }
    }

    /// Whether the first node keeps copies itself.
    fn has_copies(&self) -> bool {
        !self.node.stripes.tiers().nodes.is_beside()
    }

    /// Bytes for which it has room beside those that it has.
    fn own_room(&self) -> u64 {
        let tiers = self.node.stripes.tiers();
        let (used, total) = tiers.ram_usage().unwrap_or_default();
        let copies = (total / 2).saturating_sub(self.node.copies.bytes());
        copies.min((total / 100 * LOW).saturating_sub(used + tiers.kept()))
    }

    /// By which node the machine of another one is known here: that of the first node may have several.
    pub(super) fn machine(&self, node: NodeId) -> NodeId {
        let mut others = self.node.stripes.tiers().nodes.all().iter();
        let is_here = others.any(|other| other.is_here && other.client.node() == node);
        if is_here { NodeId::FIRST } else { node }
    }

    /// Have a node copy what it lacks of a job's data.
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

    /// How many bytes a machine has copied since the last look, and in how many milliseconds, while it has more to copy.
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
        // It has all, or others go first.
        if new == 0 || now >= files.iter().map(|(_, size)| size).sum() {
            *copying = None;
            return None;
        }
        Some((new, u64::try_from(took.as_millis()).unwrap_or(u64::MAX)))
    }
}
