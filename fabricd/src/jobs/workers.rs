//! The table of workers: who is there, and what each may use. It starts nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_core::job::sched::{NodeView, Resources, name_by_host};
use kos_kernels::{Attempt, Event, Executor, InUse, KERNEL};
use kos_rpc::limits::NODES_MAX;
use kos_rpc::site::DRAINED;
use kos_types::{Error, JobId, Kind, NodeId, Result, lock};
use serde::Serialize;

use crate::jobs::agent_lock;
use crate::jobs::agent_protocol::{About, Routes, Serving};
use crate::sync::change_counter::ChangeCounter;

/// What the scheduler knows those by that give a job its image.
pub(super) const IMAGES: &str = "images";
/// And those that tell the parts of a program of each other.
pub(super) const RANKS: &str = "ranks";
/// And those that run services.
pub(super) const SERVICES: &str = "services";
/// Agents beside the daemon.
pub const AGENTS_MAX: usize = 32;
/// Workers at once, one on each other machine too: each has a connection and a thread.
const WORKERS_MAX: usize = AGENTS_MAX + NODES_MAX;
/// A program that was not written to for so long is whole.
const INSTALLED: Duration = Duration::from_secs(2);

/// What a worker is told.
pub(crate) trait Remote: Executor {
    /// Where the copies of all services are.
    fn route(&self, routes: Routes);
}

/// What happened to a worker.
pub(crate) enum WorkerEvent {
    /// It came, and runs these attempts, each of which stood still for so long.
    Joined(u64, Vec<(Attempt, Duration)>),
    /// It says so.
    Event(u64, Event),
    /// Its connection ended, and it may come back. It was heard last then.
    Parted(u64, Instant),
}

/// A worker that may be given an attempt, or was.
#[derive(Clone)]
pub(crate) struct Worker {
    /// No other has it, also when it comes again.
    pub(crate) id: u64,
    pub(crate) about: Arc<About>,
    /// On another machine.
    pub(crate) is_far: bool,
    /// The addresses of this machine and of that one, as they reach each other.
    pub(crate) ends: Option<(IpAddr, IpAddr)>,
    /// Beside this daemon, and of the program that was there before an upgrade.
    is_old: bool,
    pub(crate) executor: Arc<dyn Remote>,
    /// What it has last said of services.
    pub(crate) serving: Option<Arc<Serving>>,
    /// What the tasks of each job use there, as it has said last.
    in_use: Arc<[(u64, InUse)]>,
    /// Attempts that it was given and has not ended.
    busy: usize,
}

impl Worker {
    /// The node that keeps data on its machine; none where it does not say so.
    pub(crate) fn node(&self) -> Option<NodeId> {
        if !self.is_far {
            return Some(NodeId::FIRST);
        }
        self.about.labels.get("node").and_then(|name| NodeId::of_name(name))
    }

    /// The name of its machine.
    pub(crate) fn host(&self) -> &str {
        self.about.labels.get("host").unwrap_or(&self.about.name)
    }

    /// Cores that jobs are given.
    fn slots(&self) -> usize {
        self.about.machine.cores.len().max(1)
    }
}

/// What `kos status` says of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct WorkerStatus {
    /// Its name.
    pub name: String,
    /// Its process; 0 while it is down.
    pub pid: u32,
    /// `up`, `draining` or `down`.
    pub state: &'static str,
    /// Attempts that it may run at once.
    pub slots: usize,
    /// Attempts that it runs.
    pub busy: usize,
}

#[derive(Default)]
struct Table {
    last: u64,
    present: BTreeMap<String, Worker>,
    /// Names of those that get no new attempts, whether they are there or not.
    drained: BTreeSet<String>,
    news: Vec<WorkerEvent>,
}

/// All workers of a node.
pub struct Workers {
    /// Rung when one comes, goes or says something.
    jobs_changed: Arc<ChangeCounter>,
    table: Mutex<Table>,
    /// The daemon's first directory.
    state: PathBuf,
    /// Agents beside the daemon, which are shown when they are down too.
    expected: Vec<String>,
    /// The mount of an earlier daemon goes on, so what its workers run may.
    resumes: bool,
    /// The program that runs kernels was seen on this machine.
    has_kernels: AtomicBool,
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").field("expected", &self.expected).finish_non_exhaustive()
    }
}

impl Workers {
    /// None is there yet.
    ///
    /// # Errors
    /// `Io` when it cannot be read.
    pub(crate) fn new(
        jobs_changed: Arc<ChangeCounter>,
        state: PathBuf,
        expected: Vec<String>,
        resumes: bool,
    ) -> Result<Self> {
        let drained = match fs::read_to_string(state.join(DRAINED)) {
            Ok(text) => text.lines().map(str::to_owned).collect(),
            Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(e) => return Err(Error::io("cannot access the list of drained workers", &e)),
        };
        let table = Mutex::new(Table { drained, ..Table::default() });
        Ok(Self { jobs_changed, table, state, expected, resumes, has_kernels: AtomicBool::new(false) })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }

    /// Let a worker in; `make` is called once it is. Answers its number.
    ///
    /// # Errors
    /// `Busy` when its name is in use or there are too many; `Stale` when what it runs has lost its mount.
    pub(crate) fn join(
        &self,
        about: About,
        is_far: bool,
        ends: Option<(IpAddr, IpAddr)>,
        make: impl FnOnce() -> Arc<dyn Remote>,
    ) -> Result<u64> {
        if !self.resumes && !is_far && !about.running.is_empty() {
            return Err(Error::new(Kind::Stale, "the mount that the agent's jobs were using is gone"));
        }
        let mut table = self.table();
        if table.present.contains_key(&about.name) || table.present.len() >= WORKERS_MAX {
            let what = format!(
                "cannot register worker {}: the name is in use, or the limit of {WORKERS_MAX} workers has been reached",
                about.name
            );
            return Err(Error::new(Kind::Busy, what));
        }
        table.last += 1;
        let (id, name, running) = (table.last, about.name.clone(), about.running.clone());
        let is_old = !is_far && is_of_another_program(about.pid);
        let (about, executor) = (Arc::new(about), make());
        let worker = Worker {
            id,
            about,
            is_far,
            ends,
            is_old,
            executor,
            serving: None,
            in_use: Arc::default(),
            busy: 0,
        };
        table.present.insert(name, worker);
        table.news.push(WorkerEvent::Joined(id, running));
        drop(table);
        self.jobs_changed.increase();
        Ok(id)
    }

    /// A worker says something.
    pub(crate) fn report(&self, id: u64, event: Event) {
        self.table().news.push(WorkerEvent::Event(id, event));
        self.jobs_changed.increase();
    }

    /// A worker says how its copies of services are.
    pub(crate) fn serves(&self, id: u64, serving: Serving) {
        if let Some(worker) = self.table().present.values_mut().find(|worker| worker.id == id) {
            worker.serving = Some(Arc::new(serving));
        }
        self.jobs_changed.increase();
    }

    /// A worker says what jobs use there.
    pub(crate) fn uses(&self, id: u64, in_use: Vec<(u64, InUse)>) {
        if let Some(worker) = self.table().present.values_mut().find(|worker| worker.id == id) {
            worker.in_use = in_use.into();
        }
    }

    /// What each job uses at each worker.
    pub(crate) fn in_use(&self) -> BTreeMap<(JobId, String), InUse> {
        let mut all = BTreeMap::new();
        for (name, worker) in &self.table().present {
            all.extend(worker.in_use.iter().map(|&(job, in_use)| ((JobId(job), name.clone()), in_use)));
        }
        all
    }

    /// Those that run services and lead to them.
    pub(crate) fn with_services(&self) -> Vec<Worker> {
        self.table().present.values().filter(|worker| worker.about.has_services).cloned().collect()
    }

    /// The connection of one ended, which was heard last then.
    pub(crate) fn part(&self, id: u64, heard: Instant) {
        self.table().news.push(WorkerEvent::Parted(id, heard));
        self.jobs_changed.increase();
    }

    /// What happened since the last call, in order.
    pub(crate) fn news(&self) -> Vec<WorkerEvent> {
        std::mem::take(&mut self.table().news)
    }

    pub(crate) fn get(&self, id: u64) -> Option<Worker> {
        self.table().present.values().find(|worker| worker.id == id).cloned()
    }

    /// Each worker's number, and what the scheduler is to know of it.
    pub(crate) fn views(&self) -> Vec<(u64, NodeView)> {
        let has_kernels = self.has_kernels();
        let table = self.table();
        let view = |worker: &Worker| {
            let About { name, machine, labels, .. } = &*worker.about;
            let capacity = Resources {
                cpus: u32::try_from(worker.slots()).unwrap_or(u32::MAX),
                mem_bytes: machine.mem_bytes,
                gpus: u32::try_from(machine.gpus.len()).unwrap_or(u32::MAX),
            };
            let labels = labels.iter().map(|(key, value)| format!("{key}={value}"));
            let has_kernels = if worker.is_far { worker.about.has_kernels } else { has_kernels };
            let further = [
                (has_kernels, KERNEL),
                (worker.about.has_images, IMAGES),
                (worker.about.has_ranks, RANKS),
                (worker.about.has_services, SERVICES),
            ];
            let further = further.into_iter().filter(|(has, _)| *has).map(|(_, label)| label.to_owned());
            let labels = labels.chain(further).collect();
            let draining = table.drained.contains(name);
            (worker.id, NodeView { name: name.clone(), capacity, labels, draining, held: Vec::new() })
        };
        // What one has that has just come back is not counted yet.
        let is_new = |worker: &&Worker| {
            table.news.iter().any(|news| matches!(news, WorkerEvent::Joined(id, _) if *id == worker.id))
        };
        let present = table.present.values().filter(|worker| !is_new(worker));
        let (ids, mut nodes): (Vec<_>, Vec<_>) = present.map(view).unzip();
        name_by_host(&mut nodes);
        ids.into_iter().zip(nodes).collect()
    }

    /// Whether the program that runs kernels is installed: a first build has it later than the others.
    fn has_kernels(&self) -> bool {
        let is_there = || {
            let program = std::env::current_exe().ok()?.with_file_name(KERNEL);
            let written = fs::metadata(program).and_then(|program| program.modified()).ok()?;
            // One of the future was written before the clock was set back.
            Some(written.elapsed().map_or(true, |since| since > INSTALLED))
        };
        let seen = self.has_kernels.load(Ordering::Relaxed) || is_there() == Some(true);
        self.has_kernels.store(seen, Ordering::Relaxed);
        seen
    }

    /// How many would be given an attempt now.
    pub(crate) fn with_room(&self) -> u32 {
        let table = self.table();
        let has_room =
            |worker: &&Worker| worker.busy < worker.slots() && !table.drained.contains(&worker.about.name);
        u32::try_from(table.present.values().filter(has_room).count()).unwrap_or(u32::MAX)
    }

    /// A worker has an attempt, or has it no more.
    pub(crate) fn count(&self, id: u64, change: isize) {
        if let Some(worker) = self.table().present.values_mut().find(|worker| worker.id == id) {
            worker.busy = worker.busy.saturating_add_signed(change);
        }
    }

    /// Forget one that is gone. Its executor ends with the last who has it, outside of any lock.
    pub(crate) fn remove(&self, id: u64) -> Option<Worker> {
        let mut table = self.table();
        let name = table.present.values().find(|worker| worker.id == id)?.about.name.clone();
        table.present.remove(&name)
    }

    /// Wait until all agents beside the daemon are there, at most `max`.
    pub fn await_expected(&self, max: Duration) {
        let (mut seen, until) = (0, Instant::now() + max);
        let is_there = || {
            let table = self.table();
            self.expected.iter().all(|name| table.present.contains_key(name))
        };
        while !is_there()
            && let Some(left) = until.checked_duration_since(Instant::now())
        {
            seen = self.jobs_changed.wait(seen, left);
        }
    }

    /// Have those of this machine end, and with them what they run. Answers whether something of them is left.
    pub(crate) fn end(&self) -> bool {
        let ended: Vec<_> = self.table().present.extract_if(.., |_, worker| !worker.is_far).collect();
        // They are told outside of the lock.
        drop(ended);
        self.expected.iter().any(|name| self.is_held(name) == Some(true))
    }

    /// Have those end that run nothing, and are of the program that was there before an upgrade: the next ones are of this one.
    pub(crate) fn renew(&self) {
        let is_over = |_: &String, worker: &mut Worker| worker.is_old && worker.busy == 0;
        let ended: Vec<_> = self.table().present.extract_if(.., is_over).collect();
        drop(ended);
    }

    /// Whether anything lives of an agent beside the daemon, or of what it runs; none where there is nothing that tells.
    pub(crate) fn is_held(&self, name: &str) -> Option<bool> {
        agent_lock::is_held(&self.state, name).unwrap_or_else(|e| {
            kos_types::log!("fabricd: jobs: {e}");
            // Nobody else is given what may run.
            Some(true)
        })
    }

    /// Whether a worker gets no new attempts.
    #[must_use]
    pub fn is_drained(&self, name: &str) -> bool {
        self.table().drained.contains(name)
    }

    /// Give a worker no new attempts, or give it some again; also over restarts.
    ///
    /// # Errors
    /// `Io` when it cannot be written down.
    pub fn drain(&self, name: &str, drains: bool) -> Result<()> {
        let mut table = self.table();
        let mut drained = table.drained.clone();
        let _ = if drains { drained.insert(name.to_owned()) } else { drained.remove(name) };
        let text: String = drained.iter().flat_map(|name| [name, "\n"]).collect();
        let file = self.state.join(DRAINED);
        let new = file.with_extension("new");
        fs::write(&new, text)
            .and_then(|()| fs::rename(&new, &file))
            .map_err(|e| Error::io("cannot access the list of drained workers", &e))?;
        table.drained = drained;
        drop(table);
        self.jobs_changed.increase();
        Ok(())
    }

    /// Those beside the daemon, whether they are there or not, and all others that are.
    #[must_use]
    pub fn status(&self) -> Vec<WorkerStatus> {
        let table = self.table();
        let names: BTreeSet<_> = self.expected.iter().chain(table.present.keys()).collect();
        let status = |name: &String| {
            let worker = table.present.get(name);
            let state = match worker {
                None => "down",
                Some(_) if table.drained.contains(name) => "draining",
                Some(_) => "up",
            };
            WorkerStatus {
                name: name.clone(),
                pid: worker.map_or(0, |worker| worker.about.pid),
                state,
                slots: worker.map_or(0, Worker::slots),
                busy: worker.map_or(0, |worker| worker.busy),
            }
        };
        names.into_iter().map(status).collect()
    }

    /// What one that is there said of itself.
    #[must_use]
    pub fn about(&self, name: &str) -> Option<Arc<About>> {
        self.table().present.get(name).map(|worker| Arc::clone(&worker.about))
    }

    /// Names of the agents beside the daemon.
    #[must_use]
    pub fn expected(&self) -> &[String] {
        &self.expected
    }
}

/// Whether a process of this machine has another program than this one.
fn is_of_another_program(pid: u32) -> bool {
    let program = |of: &str| fs::metadata(format!("/proc/{of}/exe")).map(|found| (found.dev(), found.ino()));
    matches!((program(&pid.to_string()), program("self")), (Ok(its), Ok(own)) if its != own)
}
