//! `fabricd --agent`: the process that runs jobs on a machine.
//!
//! The agent connects to the leader, starts the assigned tasks through a launcher process, and reports their
//! results. Each execution of a task is called an *attempt*. One event loop (`Agent::event_loop`) handles all
//! messages. On any error the agent stops all its tasks and exits, and is then restarted.
//!
//! In a cluster, tasks run only while the agent holds a *lease*, a time-limited permission from the leader.
//! The launcher freezes the tasks when the lease expires. This works even if the agent itself is suspended.
//! The tasks stay frozen until a leader says which of them resume.
//!
//! - `leader_link` exchanges messages with the leader.
//! - `lapse` handles the time without a lease.
//! - `colocated` supports agents that reach their daemon through a local socket.
//! - `remote` supports agents that use the network.
//! - `mount_probe` and `output` check the mount that jobs write to.
//! - `start_failure` keeps the details of a failed start private.
//! - `devices` watches the GPUs and RDMA ports.
//! - `services` proxies connections to service instances.

mod colocated;
mod devices;
mod discover;
mod lapse;
mod leader_link;
mod measure;
mod mount_probe;
mod output;
mod remote;
mod services;
mod start_failure;
mod successor;
mod supervisor;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use kos_kernels::launch::now;
use kos_kernels::{
    Attempt, AttemptCommand, Ended, ExecutorEvent, HardwareSettings, KERNEL, LiveUsage, NativeExecutor,
};
use kos_rpc::{Address, AgentConnection, Identity, first_dir};
use kos_types::{Error, FailureTimeout, Kind, Result};
use rustix::thread::{sched_getaffinity, sched_setaffinity};
use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;

pub(crate) use supervisor::{kill, supervise};

use colocated::ColocatedDaemon;
use devices::{DeviceCheck, DeviceMonitor};
use discover::MachineSlice;
use lapse::Lapse;
use mount_probe::MountMonitor;
use services::ServiceProxy;

use crate::agent_lock;
use crate::agent_protocol::{
    AgentInfo, AgentMessage, Json, LeaderMessage, LeaderMessageResult, RENEWAL_INTERVAL, Serving,
};

/// How long the agent waits for the mount to answer a probe, before and after a job.
const MOUNT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the jobs that the scheduler assigns to this machine.
#[derive(Debug, Parser)]
#[command(name = "fabricd --agent", version)]
pub(crate) struct Args {
    /// The worker's name.
    #[arg(long, value_name = "NAME")]
    agent: String,
    /// The node's socket.
    #[arg(long, value_name = "PATH", required_unless_present = "cluster")]
    socket: Option<PathBuf>,
    /// Run jobs for the cluster at this address until the agent receives SIGTERM.
    #[arg(long, value_name = "HOST:PORT", requires = "state", conflicts_with = "socket")]
    cluster: Option<String>,
    /// The data directory with this machine's cluster certificate.
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Where the node's filesystem is mounted here.
    #[arg(long, value_name = "DIR")]
    mount: PathBuf,
    /// Use only the Kth of N equal parts of this machine.
    #[arg(long, value_name = "K/N")]
    part: Option<MachineSlice>,
    /// A directory to hide from jobs. The option can be repeated.
    #[arg(long, value_name = "DIR")]
    hidden: Vec<PathBuf>,
    /// A label by which jobs can select this agent. The option can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// When this file exists and the agent is idle, upgrade the agent by replacing its process with the command in the file.
    #[arg(long, value_name = "FILE")]
    next: Option<PathBuf>,
}

impl Args {
    /// Returns the data directory if the agent connects to a cluster over the network.
    fn remote_state_dir(&self) -> Option<PathBuf> {
        self.state.as_deref().filter(|_| self.cluster.is_some()).map(first_dir::current)
    }
}

fn label(text: &str) -> std::result::Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("{text:?}: KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// An input to the agent's event loop.
enum AgentEvent {
    FromLeader(LeaderMessageResult),
    /// The connection to the leader has closed.
    Closed,
    Launcher(ExecutorEvent),
    /// A task has ended, and the check of its output has finished. The output is either committed or known to
    /// be lost.
    Verified(Ended),
    DevicesChecked(DeviceCheck),
    Signal,
    /// The health of a local service instance has changed.
    ServicesChanged,
    /// A new sample of the resource usage of each running job.
    Usage(Vec<(u64, LiveUsage)>),
    /// These frozen attempts are waiting for system calls that are about to time out.
    Blocked(BTreeSet<Attempt>),
}

/// The agent's connection to the leader. `requested_at` is the time at which the agent began to connect. The
/// duration of the first lease is counted from that time.
struct LeaderLink {
    connection: Arc<AgentConnection>,
    requested_at: Duration,
    /// The time at which the agent started waiting for a response from the leader, or `None` if it is not
    /// waiting. The agent expects a response to its registration and to each lease renewal.
    awaiting_since: Option<Instant>,
    /// Whether the leader supports services, which are long-running jobs that accept connections. If so, the
    /// agent sends the leader reports about its service instances. The `serving` field holds the last such
    /// report.
    has_services: bool,
    serving: Option<Serving>,
    /// Whether the leader has asked for reports of the jobs' resource usage.
    wants_usage: bool,
    /// Whether the leader has asked for reports on the GPUs and RDMA ports.
    watches_devices: bool,
}

struct Agent {
    server: Address,
    daemon: DaemonLocation,
    next: Option<PathBuf>,
    about: AgentInfo,
    launcher: NativeExecutor,
    services: ServiceProxy,
    devices: DeviceMonitor,
    events: Sender<AgentEvent>,
    link: Option<LeaderLink>,
    /// The time at which the agent began to wait for a leader. `None` while the agent is registered with a
    /// leader.
    disconnected_since: Option<Instant>,
    renewed: Instant,
    /// When the agent's lease expires. Zero until the first lease is granted.
    lease_expiry: Duration,
    /// Set from the expiry of the agent's lease until a leader accepts the agent again.
    lapsed: Option<Lapse>,
    /// The running attempts, and the finished attempts whose results the leader has not confirmed yet.
    attempts: BTreeMap<Attempt, AssignedAttempt>,
}

/// Whether the agent reaches its daemon through a local socket or over the network.
enum DaemonLocation {
    Colocated(ColocatedDaemon),
    Remote(RemoteDaemon),
}

impl DaemonLocation {
    fn data_dir(&self) -> &Path {
        match self {
            Self::Colocated(colocated) => colocated.state(),
            Self::Remote(remote) => &remote.state,
        }
    }

    /// Whether the daemon is local and no other machine could take over from it.
    fn is_standalone(&self) -> bool {
        matches!(self, Self::Colocated(colocated) if colocated.is_standalone())
    }
}

/// The state of an agent that reaches the leader over the network: the path of its data directory, and the
/// monitor that checks its mount.
struct RemoteDaemon {
    state: PathBuf,
    mount: MountMonitor,
}

/// The agent's state for one attempt (one execution of a task) that the leader assigned to it.
#[derive(Default)]
struct AssignedAttempt {
    began: Option<Instant>,
    /// The user as whom the task runs.
    uid: u32,
    /// False in the full sandbox, which shows all of kosfs through the main mount.
    sees_host_mounts: bool,
    ended: Option<Ended>,
    needs_gpus: bool,
    /// True if the agent has killed the attempt, because one of its system calls was about to time out.
    is_abandoned: bool,
    /// If the attempt uses only a fraction of a GPU, the scheduler's ID for that GPU.
    shared_gpu: Option<u32>,
    /// The total time for which this task's processes have been frozen, excluding the current freeze. If the
    /// task is frozen now, the `frozen_since` field says when that began.
    frozen_for: Duration,
    frozen_since: Option<Duration>,
}

impl AssignedAttempt {
    fn record_stop(&mut self, how: AttemptCommand) {
        match how {
            AttemptCommand::Freeze => self.frozen_since = self.frozen_since.or_else(|| Some(now())),
            AttemptCommand::Thaw | AttemptCommand::Ask => {
                (self.frozen_for, self.frozen_since) = (self.frozen_for(), None)
            }
            AttemptCommand::Tell(_) | AttemptCommand::Force => {}
        }
    }

    fn frozen_for(&self) -> Duration {
        self.frozen_for + self.frozen_since.map_or(Duration::ZERO, |since| now().saturating_sub(since))
    }
}

/// Runs the agent. An agent on a local socket runs until the daemon tells it to exit. An agent that uses the
/// network runs until it receives SIGTERM.
pub(crate) fn run(args: Args) -> Result<()> {
    let (remote, next) = (args.remote_state_dir(), args.next.clone());
    let work = || {
        let failed = |e: rustix::io::Errno| Error::io("cores", &e.into());
        let cores = sched_getaffinity(None).map_err(failed)?;
        let ended = work(args);
        // Restore the CPU affinity, so that an agent that replaces this process can choose from all cores again.
        sched_setaffinity(None, &cores).map_err(failed)?;
        // The agent has stopped, so start its replacement if there is one. `kos` requests a replacement by
        // writing a command line to the file that `--next` names. To stop the agent for good, `kos` deletes
        // that file first.
        next.as_deref().inspect(|file| successor::exec_if_present(&first_dir::current_file(file)));
        ended
    };
    match remote {
        Some(state) => FailureTimeout::load(&state).and_then(|()| remote::run_with_restart(&state, work)),
        None => work(),
    }
}

/// Returns the address of the leader, and how the agent reaches it.
fn locate_daemon(args: &Args) -> Result<(Address, DaemonLocation)> {
    Ok(match (&args.socket, &args.cluster, args.remote_state_dir()) {
        (Some(socket), ..) => (
            Address::local_node(socket.clone())?,
            DaemonLocation::Colocated(ColocatedDaemon::new(socket, args.mount.clone())),
        ),
        (None, Some(host), Some(state)) => {
            let server = Address::cluster(host, Identity::load(&state)?)?;
            (
                server,
                DaemonLocation::Remote(RemoteDaemon { state, mount: MountMonitor::new(args.mount.clone()) }),
            )
        }
        // Not reached: clap requires either `--socket` or `--cluster`.
        _ => return Err(Error::new(Kind::Invalid, "agent: no node was specified")),
    })
}

fn work(args: Args) -> Result<()> {
    let (server, mut daemon) = locate_daemon(&args)?;
    let settings =
        HardwareSettings::load(daemon.data_dir()).map_err(|e| Error::io(HardwareSettings::FILE, &e))?;
    // `claim_resources` may set the CPU affinity. Call it before starting any thread, so that all threads and
    // child processes inherit the affinity.
    let machine = discover::claim_resources(args.part, &settings)?;
    // Raise the open-file limit, because the service proxy needs many file descriptors. This does not affect
    // jobs, whose limit is set separately.
    if let Err(e) = crate::process::raise_open_file_limit() {
        kos_types::log!("fabricd: agent: {e}");
    }
    let (events, inbox) = mpsc::channel();
    watch_signals(events.clone())?;
    let lock = match &mut daemon {
        DaemonLocation::Colocated(colocated) => match agent_lock::acquire(colocated.state(), &args.agent)? {
            None => return Ok(()),
            lock => lock,
        },
        DaemonLocation::Remote(RemoteDaemon { state, mount }) => {
            if remote::await_mount(state, mount, &inbox) {
                return Ok(());
            }
            None
        }
    };
    let mut labels = discover::labels(daemon.data_dir(), &settings);
    let checks = events.clone();
    let checked = move |check| drop(checks.send(AgentEvent::DevicesChecked(check)));
    let devices = DeviceMonitor::start(
        (daemon.data_dir().to_owned(), args.part),
        settings,
        machine.gpus.clone(),
        checked,
    )?;
    let ends = events.clone();
    // Ignore a failed send, because the event loop may already have ended during shutdown.
    let report = move |event| drop(ends.send(AgentEvent::Launcher(event)));
    let mut words = vec![OsStr::new("launch"), args.mount.as_os_str()];
    words.extend(args.hidden.iter().map(|dir| dir.as_os_str()));
    let launcher = NativeExecutor::start("/proc/self/exe".as_ref(), &words, report)?;
    // Close this process's descriptor of the agent's lock file. The launcher has inherited the descriptor, so
    // the file stays locked.
    drop(lock);
    let measured = events.clone();
    measure::start(launcher.attempts(), move |in_use| measured.send(AgentEvent::Usage(in_use)).is_ok())?;
    labels.extend(args.label);
    let (pid, running) = (std::process::id(), Vec::new());
    let has_kernels = std::env::current_exe().is_ok_and(|own| own.with_file_name(KERNEL).exists());
    let (name, mount, has_images, has_ranks, has_services) = (args.agent, args.mount, true, true, true);
    let about = AgentInfo {
        name,
        pid,
        mount,
        machine,
        labels,
        has_kernels,
        has_images,
        has_ranks,
        has_services,
        features: crate::agent_protocol::FEATURES.map(str::to_owned).into(),
        measures: true,
        devices: None,
        shared_gpus: Vec::new(),
        verifies_output: matches!(daemon, DaemonLocation::Remote(_)),
        running,
    };
    let changes = events.clone();
    let services = ServiceProxy::new(move || drop(changes.send(AgentEvent::ServicesChanged)))?;
    let (disconnected_since, renewed, until) = (Some(Instant::now()), Instant::now(), Duration::ZERO);
    let attempts = BTreeMap::new();
    let mut agent = Agent {
        server,
        daemon,
        next: args.next,
        about,
        launcher,
        services,
        devices,
        events,
        link: None,
        disconnected_since,
        renewed,
        lease_expiry: until,
        lapsed: None,
        attempts,
    };
    let ended = agent.event_loop(&inbox);
    agent.shut_down();
    ended
}

fn watch_signals(events: Sender<AgentEvent>) -> Result<()> {
    let mut signals = Signals::new([SIGTERM]).map_err(|e| Error::io("signals", &e))?;
    let wait = move || signals.forever().for_each(|_| drop(events.send(AgentEvent::Signal)));
    thread::Builder::new().name("signals".into()).spawn(wait).map(drop).map_err(|e| Error::io("thread", &e))
}

impl Agent {
    fn event_loop(&mut self, inbox: &Receiver<AgentEvent>) -> Result<()> {
        loop {
            if self.attempts.is_empty()
                && self.next.as_deref().is_some_and(|file| first_dir::current_file(file).exists())
            {
                self.send(AgentMessage::Switching);
                return Err(Error::new(Kind::Stale, "switching to a new version of fabricd"));
            }
            if self.link.is_none() {
                self.connect()?;
            }
            self.check_lapse()?;
            self.check_mount()?;
            let rest = RENEWAL_INTERVAL.saturating_sub(self.renewed.elapsed());
            if rest.is_zero() {
                self.renew()?;
                if let DaemonLocation::Colocated(colocated) = &mut self.daemon {
                    colocated.follow_move(&self.about.name)?;
                }
                self.devices.reload_drained()?;
                self.report_devices();
                self.services.update_listeners(|| self.daemon.is_standalone());
            }
            self.report_services();
            match inbox
                .recv_timeout(self.disconnected_since.map_or(rest, |since| self.reconnect_delay(since)))
            {
                Ok(AgentEvent::FromLeader(Ok(LeaderMessage::Leave))) => return Ok(()),
                Ok(AgentEvent::FromLeader(message)) => self.handle_message(message)?,
                // The leader crashed, was replaced or is unreachable. Tasks keep running, and are reported
                // when the agent reconnects.
                Ok(AgentEvent::Closed) => {
                    self.link = None;
                    self.disconnected_since.get_or_insert_with(Instant::now);
                }
                Ok(AgentEvent::Launcher(ExecutorEvent::Ended(ended))) => {
                    let ended = self.mark_if_abandoned(ended);
                    self.services.ended(ended.attempt);
                    if ended.exit != 0
                        && self.attempts.get(&ended.attempt).is_some_and(|assigned| assigned.needs_gpus)
                    {
                        self.devices.request_check(Some(ended))?;
                    } else {
                        self.verify(ended)?;
                    }
                }
                Ok(AgentEvent::DevicesChecked(check)) => {
                    let failed = self.devices.update(check, &self.launcher.assigned_gpus());
                    // Report a faulty GPU before the attempts that failed on it, so that they restart elsewhere.
                    self.report_devices();
                    failed.into_iter().try_for_each(|ended| self.verify(ended))?;
                }
                Ok(AgentEvent::Verified(ended)) => {
                    // If the mount failed during the job, exit without reporting the result, so that the task
                    // is rerun.
                    if let DaemonLocation::Remote(remote) = &mut self.daemon {
                        remote.mount.after_job(MOUNT_PROBE_TIMEOUT)?;
                    }
                    self.send(AgentMessage::Ended(ended.clone()));
                    let assigned = self.attempts.entry(ended.attempt).or_default();
                    assigned.ended = Some(ended);
                }
                Ok(AgentEvent::Launcher(ExecutorEvent::Lapsed)) => self.begin_lapse(),
                Ok(AgentEvent::Blocked(attempts)) => self.abandon(&attempts)?,
                Ok(AgentEvent::Launcher(ExecutorEvent::Gone)) => {
                    return Err(Error::new(Kind::Io, "the launcher ended"));
                }
                Ok(AgentEvent::Signal) if self.is_remote() => return Ok(()),
                Ok(AgentEvent::Signal) => return Err(Error::new(Kind::Io, "stopped by a signal")),
                // Send the usage report only if the leader has answered all of the agent's requests.
                // Otherwise the leader may be stalled, and may not be reading its socket.
                Ok(AgentEvent::Usage(in_use))
                    if self
                        .link
                        .as_ref()
                        .is_some_and(|link| link.wants_usage && link.awaiting_since.is_none()) =>
                {
                    self.send(AgentMessage::InUse(in_use));
                }
                Ok(AgentEvent::ServicesChanged | AgentEvent::Usage(_)) => {}
                // The channel cannot disconnect, because the agent itself holds a sender.
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {}
            }
        }
    }

    /// Checks that the files written by a finished task are committed, then sends `AgentEvent::Verified`. The
    /// check runs in another thread, because the mount may have to wait for a leader.
    ///
    /// If the agent is connected to a local daemon through its socket, that daemon flushes the main mount.
    fn verify(&self, ended: Ended) -> Result<()> {
        let assigned = self.attempts.get(&ended.attempt);
        let mounts = output::TaskMounts {
            main: self.about.mount.clone(),
            includes_main: self.is_remote(),
            includes_others: assigned.is_some_and(|assigned| assigned.sees_host_mounts),
        };
        let needs_flush = mounts.includes_main || mounts.includes_others;
        let task = assigned
            .and_then(|assigned| Some((assigned.began?, assigned.uid)))
            .filter(|_| needs_flush || start_failure::has_details(&ended));
        let events = self.events.clone();
        // Ignore a failed send, because the event loop may already have ended during shutdown.
        let report = move |ended| drop(events.send(AgentEvent::Verified(ended)));
        let Some(task) = task else {
            report(ended);
            return Ok(());
        };
        let verify = move || {
            let ended = start_failure::hide_details(ended, &mounts.main, task.1);
            report(if needs_flush { output::verify(&mounts, task, ended) } else { ended });
        };
        thread::Builder::new()
            .name("output".into())
            .spawn(verify)
            .map(drop)
            .map_err(|e| Error::io("thread", &e))
    }

    /// Stops all tasks and notifies the leader, which can then reschedule them immediately.
    fn shut_down(self) {
        if self.launcher.shut_down()
            && let Some(link) = self.link
        {
            // If this message is lost, the leader waits for the lease to expire instead.
            _ = link.connection.send(&Json(AgentMessage::Gone));
        }
    }

    const fn is_remote(&self) -> bool {
        matches!(self.daemon, DaemonLocation::Remote(_))
    }

    /// Returns an error if the mount has failed, because every job on this machine would then fail.
    fn check_mount(&mut self) -> Result<()> {
        let is_disconnected = self.disconnected_since.is_some();
        match &mut self.daemon {
            DaemonLocation::Colocated(colocated) => colocated.check_mount(is_disconnected),
            DaemonLocation::Remote(remote) if is_disconnected => {
                remote.mount.reset_failures();
                Ok(())
            }
            DaemonLocation::Remote(remote) => remote.mount.check(),
        }
    }
}
