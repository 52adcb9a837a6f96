//! The registry of connected workers and their resources. It queues their events for the job runner, and
//! starts no tasks itself.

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

use kos_core::job::sched::{NodeView, Resources, WHOLE_GPU, add_host_aliases};
use kos_kernels::{Attempt, Executor, ExecutorEvent, KERNEL, LiveUsage};
use kos_rpc::cluster_files::DRAINED;
use kos_rpc::limits::NODES_MAX;
use kos_types::{Error, JobId, Kind, NodeId, Result, lock};
use serde::Serialize;

use crate::clock;
use crate::jobs::agent_lock;
use crate::jobs::agent_protocol::{AgentInfo, DeviceStatus, GpuOutage, PublicAddresses, Routes, Serving};
use crate::jobs::claims::Claims;
use crate::jobs::hardware::{self, normalize_label};
use crate::jobs::links::WorkerLinks;
use crate::sync::change_counter::ChangeCounter;
use crate::windows::MaintenanceWindows;

/// The maximum number of agents on the daemon's own machine.
pub const AGENTS_MAX: usize = 32;
/// The maximum number of connected workers. It allows for all agents on this machine, plus one agent on every
/// other machine. Each worker costs a connection and a thread.
const WORKERS_MAX: usize = AGENTS_MAX + NODES_MAX + JOB_MACHINES_MAX;
/// The maximum number of connected machines that only run jobs.
const JOB_MACHINES_MAX: usize = 256;
/// A binary counts as completely installed once it has not been modified for this long.
const INSTALL_SETTLE_TIME: Duration = Duration::from_secs(2);

/// Workers normally find a new leader within this time.
const RECONNECTION_TIME: Duration = Duration::from_secs(5);
/// A worker that is still connected this long after its tasks had to end gets tasks again. Its stop was abandoned.
const STOP_ABANDONED_AFTER: Duration = Duration::from_mins(1);

/// The commands that the leader can send to a worker. Extends `Executor` with a command that updates the
/// worker's service routes.
pub(crate) trait WorkerExecutor: Executor {
    /// Sends the worker the routes to all service instances.
    fn send_routes(&self, routes: Routes);

    /// Replaces the public addresses at which the worker accepts clients of services.
    fn send_public_addresses(&self, addresses: PublicAddresses);
}

/// An event for the job runner. The first field of each variant is the worker's ID.
pub(crate) enum WorkerEvent {
    /// The worker has connected. The list holds the attempts that it was already running, each with the total
    /// time for which it has been frozen.
    Joined(u64, Vec<(Attempt, Duration)>),
    /// The worker has reported an event, such as the exit of an attempt.
    Event(u64, ExecutorEvent),
    /// The worker is switching to another version, and has started none of the attempts that are assigned to it.
    Switching(u64),
    /// The worker has disconnected, and may reconnect. Carries the time of the last contact.
    Disconnected(u64, Instant),
    /// The worker's devices have changed. Carries the previous and the new state.
    Devices(u64, Arc<DeviceStatus>, Arc<DeviceStatus>),
}

/// A connected agent to which attempts can be assigned.
#[derive(Clone)]
pub(crate) struct Worker {
    /// The ID of this registration. A worker that reconnects gets a new ID.
    pub(crate) id: u64,
    pub(crate) info: Arc<AgentInfo>,
    /// True if the worker is connected over the network rather than the local socket.
    pub(crate) is_remote: bool,
    /// The local and the peer IP address of the worker's network connection.
    pub(crate) endpoints: Option<(IpAddr, IpAddr)>,
    /// True if the agent is on this machine and still runs the binary from before an upgrade.
    is_outdated: bool,
    pub(crate) executor: Arc<dyn WorkerExecutor>,
    /// The worker's latest report on its service instances.
    pub(crate) service_report: Option<Arc<Serving>>,
    /// The worker's latest report on its GPUs and RDMA ports.
    devices: Arc<DeviceStatus>,
    /// The worker's latest report of the resource usage of each job.
    in_use: Arc<[(u64, LiveUsage)]>,
    /// The number of unfinished attempts assigned to the worker. Jobs that copy files from or to external
    /// storage (fetchers) do not count.
    busy: usize,
    /// If the worker's machine is about to stop, the time by which its tasks must end.
    stops_at: Option<Instant>,
}

impl Worker {
    /// Returns the memory that jobs may reserve.
    fn mem_bytes(&self) -> u64 {
        self.info.machine.mem_bytes.saturating_sub(self.devices.memory_tier_bytes)
    }

    /// Returns the name of the worker's node, or of its machine if that only runs jobs.
    pub(crate) fn machine(&self) -> String {
        // The agents of a standalone daemon are named after the host, and can outlive the creation of a cluster.
        let label = self.info.labels.get("node").unwrap_or(&self.info.name);
        let is_named_after_host = self.info.labels.get("host").is_some_and(|host| label.starts_with(host))
            && !label.starts_with(kos_rpc::WORKER_PREFIX);
        let is_first = NodeId::from_name(label).is_none() && (!self.is_remote || is_named_after_host);
        if is_first { NodeId::FIRST.name() } else { label.clone() }
    }

    /// Returns the time that the worker's tasks have left, if its machine is about to stop.
    pub(crate) fn time_until_stop(&self) -> Option<Duration> {
        let now = Instant::now();
        self.stops_at
            .filter(|at| now < *at + STOP_ABANDONED_AFTER)
            .map(|at| at.saturating_duration_since(now))
    }

    /// Returns the storage node on the worker's machine, or `None` for a remote worker without a valid `node`
    /// label.
    pub(crate) fn node(&self) -> Option<NodeId> {
        if !self.is_remote {
            return Some(NodeId::FIRST);
        }
        self.info.labels.get("node").and_then(|name| NodeId::from_name(name))
    }

    pub(crate) fn gpu_sample(&self, job: JobId) -> Option<kos_kernels::GpuSample> {
        self.in_use.iter().find(|(id, _)| *id == job.0)?.1.gpus
    }

    /// Returns the host name of the worker's machine.
    pub(crate) fn host(&self) -> &str {
        self.info.labels.get("host").unwrap_or(&self.info.name)
    }

    /// Returns the number of cores that the worker offers to jobs.
    fn slots(&self) -> usize {
        self.info.machine.cores.len().max(1)
    }
}

/// A worker's entry in `kos status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct WorkerStatus {
    /// The worker's name.
    pub name: String,
    /// The name of the worker's node, or of its machine if that only runs jobs.
    pub machine: String,
    /// The machine's host name. Empty while the worker is down.
    pub host: String,
    /// The agent's process ID, or 0 while it is down.
    pub pid: u32,
    /// `up`, `draining` or `down`.
    pub state: &'static str,
    /// The number of cores that the worker offers.
    pub slots: usize,
    /// The number of attempts that the worker is running.
    pub busy: usize,
    pub memory_bytes: u64,
    pub gpus: usize,
    /// The cores and the GPUs that running tasks have reserved, rounded up. Only `sys/status` has them.
    pub slots_used: u64,
    pub gpus_used: u64,
}

#[derive(Default)]
struct WorkerTable {
    last: u64,
    connected: BTreeMap<String, Worker>,
    /// The names of the drained workers. A drained worker is assigned no new tasks. The set may include
    /// workers that are not connected.
    drained: BTreeSet<String>,
    maintenance: Arc<MaintenanceWindows>,
    links: WorkerLinks,
    events: Vec<WorkerEvent>,
    claims: Claims,
}

/// The leader's registry of workers.
pub struct Workers {
    /// Incremented to wake the job runner when a worker connects, disconnects or reports.
    jobs_changed: Arc<ChangeCounter>,
    table: Mutex<WorkerTable>,
    created: Instant,
    /// The daemon's primary data directory.
    state: PathBuf,
    /// The names of the agents that the daemon starts on its own machine. The status lists them even while
    /// they are down.
    expected: Vec<String>,
    /// True if this daemon took over the FUSE mount from the previous daemon process. Tasks that were already
    /// using that mount can then keep running.
    resumes: bool,
    /// Set once the `kos-kernel` binary has been found on this machine.
    has_kernels: AtomicBool,
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Workers").field("expected", &self.expected).finish_non_exhaustive()
    }
}

impl WorkerTable {
    /// Whether the worker gets no new tasks, because it or its machine is drained, in maintenance, about to stop,
    /// flapping or missing a mount.
    fn is_draining(&self, worker: &Worker) -> bool {
        let node = worker.info.labels.get("node");
        self.drained.contains(&worker.info.name)
            || node.is_some_and(|node| self.drained.contains(node))
            || worker.time_until_stop().is_some()
            || worker.devices.missing_mount.is_some()
            || self.maintenance.contains(&worker.machine())
            || !self.links.backoff_left(&worker.info.name, clock::monotonic()).is_zero()
    }
}

impl Workers {
    /// Creates an empty worker registry. Loads the list of drained workers from the given data directory.
    ///
    /// # Errors
    /// `Io` if that list cannot be read.
    pub(crate) fn new(
        jobs_changed: Arc<ChangeCounter>,
        maintenance: Arc<MaintenanceWindows>,
        state: PathBuf,
        expected: Vec<String>,
        resumes: bool,
    ) -> Result<Self> {
        let drained = match fs::read_to_string(state.join(DRAINED)) {
            Ok(text) => text.lines().map(str::to_owned).collect(),
            Err(e) if e.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            Err(e) => return Err(Error::io("cannot access the list of drained workers", &e)),
        };
        let table = Mutex::new(WorkerTable { drained, maintenance, ..WorkerTable::default() });
        let (created, has_kernels) = (Instant::now(), AtomicBool::new(false));
        Ok(Self { jobs_changed, table, created, state, expected, resumes, has_kernels })
    }

    /// Whether the leader is so new that workers with running tasks may not have connected yet.
    pub(crate) fn are_reconnecting(&self) -> bool {
        self.created.elapsed() < RECONNECTION_TIME
    }

    fn table(&self) -> MutexGuard<'_, WorkerTable> {
        lock(&self.table)
    }

    /// Registers a worker and returns its ID. If the worker is accepted, the `make` callback creates the
    /// executor that sends commands to it.
    ///
    /// # Errors
    /// `Busy` if the name is in use or there are too many workers. `Stale` if the worker has tasks on a mount
    /// that no longer exists.
    pub(crate) fn register(
        &self,
        info: AgentInfo,
        is_remote: bool,
        endpoints: Option<(IpAddr, IpAddr)>,
        make: impl FnOnce() -> Arc<dyn WorkerExecutor>,
    ) -> Result<u64> {
        if !self.resumes && !is_remote && !info.running.is_empty() {
            return Err(Error::new(Kind::Stale, "the mount that the agent's jobs were using is gone"));
        }
        let mut table = self.table();
        if table.connected.contains_key(&info.name) || table.connected.len() >= WORKERS_MAX {
            let what = format!(
                "cannot register worker {}: the name is in use, or the limit of {WORKERS_MAX} workers has been reached",
                info.name
            );
            return Err(Error::new(Kind::Busy, what));
        }
        let only_runs_jobs = |name: &&String| name.starts_with(kos_rpc::WORKER_PREFIX);
        if only_runs_jobs(&&info.name)
            && table.connected.keys().filter(only_runs_jobs).count() >= JOB_MACHINES_MAX
        {
            return Err(Error::new(
                Kind::TooLarge,
                format!("the cluster already has {JOB_MACHINES_MAX} machines that only run jobs"),
            ));
        }
        if is_remote {
            table.links.on_connected(&info.name, info.pid, clock::monotonic());
        }
        table.last += 1;
        let (id, name, running) = (table.last, info.name.clone(), info.running.clone());
        let is_outdated = !is_remote && runs_other_binary(info.pid);
        let devices = Arc::new(info.devices.clone().unwrap_or_default());
        table.events.push(WorkerEvent::Devices(id, Arc::default(), Arc::clone(&devices)));
        let (info, executor) = (Arc::new(info), make());
        let worker = Worker {
            id,
            info,
            is_remote,
            endpoints,
            is_outdated,
            executor,
            service_report: None,
            devices,
            in_use: Arc::default(),
            busy: 0,
            stops_at: None,
        };
        table.connected.insert(name, worker);
        table.events.push(WorkerEvent::Joined(id, running));
        drop(table);
        self.jobs_changed.increase();
        Ok(id)
    }

    /// Records the attempts of an agent that is trying to register, whether or not it will be accepted.
    pub(crate) fn record_claims(&self, info: &AgentInfo) {
        let attempts = info.running.iter().map(|&(attempt, _)| attempt);
        self.table().claims.record(&info.name, attempts, Instant::now());
    }

    /// Whether the named agent has recently tried to register with this attempt.
    pub(crate) fn is_claimed(&self, name: &str, attempt: Attempt) -> bool {
        self.table().claims.contains(name, attempt, Instant::now())
    }

    /// Queues an event from worker `id` for the job runner.
    pub(crate) fn report(&self, id: u64, event: ExecutorEvent) {
        self.table().events.push(WorkerEvent::Event(id, event));
        self.jobs_changed.increase();
    }

    pub(crate) fn report_switch(&self, id: u64) {
        self.table().events.push(WorkerEvent::Switching(id));
        self.jobs_changed.increase();
    }

    /// Stores a worker's report on its service instances, and wakes the job runner.
    pub(crate) fn set_service_report(&self, id: u64, serving: Serving) {
        if let Some(worker) = self.table().connected.values_mut().find(|worker| worker.id == id) {
            worker.service_report = Some(Arc::new(serving));
        }
        self.jobs_changed.increase();
    }

    /// Stores a worker's report on its devices, and wakes the job runner.
    pub(crate) fn set_devices(&self, id: u64, devices: DeviceStatus) {
        let (mut table, devices) = (self.table(), Arc::new(devices));
        let Some(worker) = table.connected.values_mut().find(|worker| worker.id == id) else { return };
        let previous = std::mem::replace(&mut worker.devices, Arc::clone(&devices));
        table.events.push(WorkerEvent::Devices(id, previous, devices));
        drop(table);
        self.jobs_changed.increase();
    }

    /// Returns the named worker's latest report on its devices, which is empty if the worker is not connected.
    pub(crate) fn devices(&self, name: &str) -> Arc<DeviceStatus> {
        self.table().connected.get(name).map(|worker| Arc::clone(&worker.devices)).unwrap_or_default()
    }

    /// Returns a status line for each GPU that is out of service and matches the predicate.
    #[must_use]
    pub fn gpu_remarks(&self, includes: impl Fn(&GpuOutage) -> bool) -> Vec<String> {
        let mut remarks = Vec::new();
        for (name, worker) in &self.table().connected {
            remarks.extend(
                worker.devices.gpus_out.iter().filter(|out| includes(out)).map(|out| out.describe(name)),
            );
        }
        remarks
    }

    /// Returns a status line for each worker that gets no tasks because one of its machine's mounts is missing.
    #[must_use]
    pub fn mount_remarks(&self) -> Vec<String> {
        let remark = |(name, worker): (&String, &Worker)| {
            Some(format!("{name} starts no jobs, because {}", worker.devices.missing_mount.as_ref()?))
        };
        self.table().connected.iter().filter_map(remark).collect()
    }

    /// Stores a worker's report of its jobs' resource usage.
    pub(crate) fn set_usage(&self, id: u64, in_use: Vec<(u64, LiveUsage)>) {
        if let Some(worker) = self.table().connected.values_mut().find(|worker| worker.id == id) {
            worker.in_use = in_use.into();
        }
    }

    /// Returns the latest resource usage, keyed by job and worker name.
    pub(crate) fn in_use(&self) -> BTreeMap<(JobId, String), LiveUsage> {
        let mut all = BTreeMap::new();
        for (name, worker) in &self.table().connected {
            all.extend(worker.in_use.iter().map(|&(job, in_use)| ((JobId(job), name.clone()), in_use)));
        }
        all
    }

    /// Returns the workers that need the routes to services. Those include outdated ones, whose tasks still run.
    pub(crate) fn with_services(&self) -> Vec<Worker> {
        self.table().connected.values().cloned().collect()
    }

    /// Tells the job runner that a worker has disconnected, and when the worker was last heard from.
    pub(crate) fn disconnected(&self, id: u64, last_contact: Instant) {
        let mut table = self.table();
        if let Some(name) =
            table.connected.values().find(|worker| worker.id == id).map(|it| it.info.name.clone())
        {
            table.links.on_disconnected(&name, clock::monotonic().saturating_sub(last_contact.elapsed()));
        }
        table.events.push(WorkerEvent::Disconnected(id, last_contact));
        drop(table);
        self.jobs_changed.increase();
    }

    /// Whether the named worker has lost contact with the leader more than once recently.
    pub(crate) fn is_flapping(&self, name: &str) -> bool {
        self.table().links.is_flapping(name, clock::monotonic())
    }

    /// Returns how much longer the named worker gets no new tasks because of its recent outages.
    pub(crate) fn backoff_left(&self, name: &str) -> Duration {
        self.table().links.backoff_left(name, clock::monotonic())
    }

    /// Removes and returns the queued worker events, oldest first.
    pub(crate) fn take_events(&self) -> Vec<WorkerEvent> {
        std::mem::take(&mut self.table().events)
    }

    pub(crate) fn get(&self, id: u64) -> Option<Worker> {
        self.table().connected.values().find(|worker| worker.id == id).cloned()
    }

    /// Returns each worker's ID, with its capacity and labels for the scheduler.
    pub(crate) fn views(&self) -> Vec<(u64, NodeView)> {
        let has_kernels = self.has_kernels();
        let table = self.table();
        let view = |worker: &Worker| {
            let AgentInfo { name, machine, labels, .. } = &*worker.info;
            let capacity = Resources {
                cpus: u32::try_from(worker.slots()).unwrap_or(u32::MAX),
                mem_bytes: worker.mem_bytes(),
                gpu_milli: u32::try_from(machine.gpus.len()).unwrap_or(u32::MAX).saturating_mul(WHOLE_GPU),
                net_mbit: machine.net_mbit,
            };
            let labels = labels.iter().map(|(key, value)| normalize_label(&format!("{key}={value}")));
            let has_kernels = if worker.is_remote { worker.info.has_kernels } else { has_kernels };
            let labels = labels
                .chain(has_kernels.then(|| KERNEL.to_owned()))
                .chain(worker.info.features.iter().cloned())
                .chain(hardware::labels(&machine.gpus, &worker.devices))
                .collect();
            let draining = table.is_draining(worker) || worker.info.is_outdated();
            (
                worker.id,
                NodeView {
                    name: name.clone(),
                    capacity,
                    labels,
                    draining,
                    held: Vec::new(),
                    shared_gpus: Vec::new(),
                },
            )
        };
        // Skip a worker if the runner has not processed its `Joined` event yet. Until then, the runner does
        // not know which tasks the worker is already running.
        let is_new = |worker: &&Worker| {
            table.events.iter().any(|event| matches!(event, WorkerEvent::Joined(id, _) if *id == worker.id))
        };
        let present = table.connected.values().filter(|worker| !is_new(worker));
        let (ids, mut nodes): (Vec<_>, Vec<_>) = present.map(view).unzip();
        add_host_aliases(&mut nodes);
        ids.into_iter().zip(nodes).collect()
    }

    /// Whether `kos-kernel` is installed on this machine. The check is repeated until the binary is found,
    /// and the result is then cached. The binary may appear late, because its build may still be running when
    /// the daemon first starts.
    fn has_kernels(&self) -> bool {
        let is_there = || {
            let program = std::env::current_exe().ok()?.with_file_name(KERNEL);
            let written = fs::metadata(program).and_then(|program| program.modified()).ok()?;
            // Treat a binary with a future modification time as fully installed. Such a time means that the
            // clock was set back after the installation.
            Some(written.elapsed().map_or(true, |since| since > INSTALL_SETTLE_TIME))
        };
        let seen = self.has_kernels.load(Ordering::Relaxed) || is_there() == Some(true);
        self.has_kernels.store(seen, Ordering::Relaxed);
        seen
    }

    /// Returns the number of workers that have a free slot and are not drained.
    pub(crate) fn count_with_free_slot(&self) -> u32 {
        let table = self.table();
        let has_free_slot = |worker: &&Worker| worker.busy < worker.slots() && !table.is_draining(worker);
        u32::try_from(table.connected.values().filter(has_free_slot).count()).unwrap_or(u32::MAX)
    }

    /// Adds `change` to the number of attempts assigned to worker `id`.
    pub(crate) fn adjust_busy(&self, id: u64, change: isize) {
        if let Some(worker) = self.table().connected.values_mut().find(|worker| worker.id == id) {
            worker.busy = worker.busy.saturating_add_signed(change);
        }
    }

    /// Removes a worker from the registry, and returns it. Dropping a `Worker` sends a command to its agent.
    /// Returning the value ensures that this happens after the registry's mutex is released.
    pub(crate) fn remove(&self, id: u64) -> Option<Worker> {
        let mut table = self.table();
        let name = table.connected.values().find(|worker| worker.id == id)?.info.name.clone();
        table.links.on_removed(&name);
        table.connected.remove(&name)
    }

    /// Waits until all agents on this machine have connected. `max` is the timeout.
    pub fn await_expected(&self, max: Duration) {
        let (mut seen, until) = (0, Instant::now() + max);
        let is_there = || {
            let table = self.table();
            self.expected.iter().all(|name| table.connected.contains_key(name))
        };
        while !is_there()
            && let Some(left) = until.checked_duration_since(Instant::now())
        {
            seen = self.jobs_changed.wait(seen, left);
        }
    }

    /// Tells the agents on this machine to stop their tasks and exit. Returns true if any of those agents or
    /// tasks is still alive.
    pub(crate) fn stop_colocated(&self) -> bool {
        let ended: Vec<_> = self.table().connected.extract_if(.., |_, worker| !worker.is_remote).collect();
        // Drop the workers only now that the table is unlocked, because dropping a `Worker` sends the exit
        // command to its agent.
        drop(ended);
        self.expected.iter().any(|name| self.is_alive(name) == Some(true))
    }

    /// Restarts the agents on this machine that are idle and run an outdated binary. This function only tells
    /// them to exit. Their supervisor then starts them with the current binary.
    pub(crate) fn restart_outdated(&self, is_idle: impl Fn(u64) -> bool) {
        let is_over = |_: &String, worker: &mut Worker| worker.is_outdated && is_idle(worker.id);
        let ended: Vec<_> = self.table().connected.extract_if(.., is_over).collect();
        drop(ended);
    }

    /// Whether the named agent on this machine, or any of its tasks, is still alive. This tests the agent's
    /// lock file, which stays locked until all of those processes have exited. Returns `None` if the agent
    /// has no lock file.
    pub(crate) fn is_alive(&self, name: &str) -> Option<bool> {
        agent_lock::is_held(&self.state, name).unwrap_or_else(|e| {
            kos_types::log!("fabricd: jobs: {e}");
            // The agent's lock file could not be checked. Assume that the agent is alive. Otherwise, its
            // tasks might be started a second time while they are still running.
            Some(true)
        })
    }

    /// Whether the named worker is drained, which means that it is assigned no new attempts.
    #[must_use]
    pub fn is_drained(&self, name: &str) -> bool {
        self.table().drained.contains(name)
    }

    /// Drains a worker, so that it is assigned no new attempts. If `drains` is false, returns the worker to
    /// normal use. The setting survives restarts.
    ///
    /// # Errors
    /// `Io` if the setting cannot be saved.
    pub fn drain(&self, name: &str, drains: bool) -> Result<()> {
        let mut table = self.table();
        let mut drained = table.drained.clone();
        if drained.len() >= 2 * WORKERS_MAX {
            drained.retain(|name| {
                !name.starts_with(kos_rpc::WORKER_PREFIX) || table.connected.contains_key(name)
            });
        }
        let _ = if drains { drained.insert(name.to_owned()) } else { drained.remove(name) };
        let text: String = drained.iter().flat_map(|name| [name, "\n"]).collect();
        kos_types::atomic_file::write(&self.state, DRAINED, text)
            .map_err(|e| Error::io("cannot access the list of drained workers", &e))?;
        table.drained = drained;
        drop(table);
        self.jobs_changed.increase();
        Ok(())
    }

    /// Gives a machine's workers no new tasks, and has the running ones end within `grace`.
    pub(crate) fn announce_stop(&self, machine: &str, grace: Duration) {
        for worker in self.table().connected.values_mut().filter(|worker| worker.machine() == machine) {
            worker.stops_at = Some(Instant::now() + grace);
        }
        self.jobs_changed.increase();
    }

    /// Returns each worker whose machine is about to stop, with the time that its tasks have left.
    pub(crate) fn stopping(&self) -> BTreeMap<u64, Duration> {
        self.table()
            .connected
            .values()
            .filter_map(|worker| Some((worker.id, worker.time_until_stop()?)))
            .collect()
    }

    /// Returns the status of all connected workers. The list also includes this machine's own agents while
    /// they are down.
    #[must_use]
    pub fn status(&self) -> Vec<WorkerStatus> {
        let table = self.table();
        let names: BTreeSet<_> = self.expected.iter().chain(table.connected.keys()).collect();
        let status = |name: &String| {
            let worker = table.connected.get(name);
            let state = match worker {
                None => "down",
                Some(worker) if table.is_draining(worker) => "draining",
                Some(_) => "up",
            };
            WorkerStatus {
                name: name.clone(),
                machine: worker.map_or_else(|| NodeId::FIRST.name(), Worker::machine),
                host: worker.map(|worker| worker.host().to_owned()).unwrap_or_default(),
                pid: worker.map_or(0, |worker| worker.info.pid),
                state,
                slots: worker.map_or(0, Worker::slots),
                busy: worker.map_or(0, |worker| worker.busy),
                memory_bytes: worker.map_or(0, Worker::mem_bytes),
                gpus: worker.map_or(0, |worker| worker.info.machine.gpus.len()),
                slots_used: 0,
                gpus_used: 0,
            }
        };
        names.into_iter().map(status).collect()
    }

    /// Returns the information that the named worker sent when it registered, or `None` if the worker is not
    /// connected.
    #[must_use]
    pub fn info(&self, name: &str) -> Option<Arc<AgentInfo>> {
        self.table().connected.get(name).map(|worker| Arc::clone(&worker.info))
    }

    /// Returns the names of the agents that the daemon runs on its own machine.
    #[must_use]
    pub fn expected(&self) -> &[String] {
        &self.expected
    }
}

/// Whether the local process `pid` runs a different executable file than this process.
fn runs_other_binary(pid: u32) -> bool {
    let program = |of: &str| fs::metadata(format!("/proc/{of}/exe")).map(|found| (found.dev(), found.ino()));
    matches!((program(&pid.to_string()), program("self")), (Ok(its), Ok(own)) if its != own)
}
