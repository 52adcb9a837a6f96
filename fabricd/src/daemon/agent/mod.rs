//! `fabricd --agent`: the process that runs jobs on a machine. It connects to the leader, starts the assigned
//! tasks through a launcher process, and reports their results. One event loop (`Agent::work`) handles all
//! messages.
//!
//! In a cluster, tasks run only while the agent holds a lease from the leader. The launcher enforces the
//! lease, so that it also holds if the agent itself is suspended. On any error the agent stops all its tasks
//! and exits, and is then restarted.
//!
//! `beside` and `far` cover agents with a local and a remote daemon, `mount_probe` and `output` check the
//! mount that jobs write to, and `services` proxies connections to service instances.

mod beside;
mod discover;
mod far;
mod keep;
mod measure;
mod mount_probe;
mod next;
mod output;
mod services;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use fabricd::agent_lock;
use fabricd::agent_protocol::{About, Answer, Json, MARGIN, RENEWAL, Said, Serving, Told};
use kos_kernels::launch::now;
use kos_kernels::{Attempt, Ended, Event, Executor as _, InUse, KERNEL, Native, Stop};
use kos_rpc::{Address, Identity, Line, Refused};
use kos_types::{Error, FailureTimeout, Kind, Result, detection_time};
use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;

pub(crate) use keep::keep;

use beside::Beside;
use discover::Part;
use mount_probe::MountProbe;
use services::Services;

/// The initial delay between attempts to connect to a local daemon.
const PAUSE: Duration = Duration::from_millis(20);
/// The delay between attempts to connect to a remote leader, and the maximum delay for a local daemon.
const PAUSE_LONG: Duration = Duration::from_millis(200);
/// The timeout for the connection handshake.
const GREETED: Duration = Duration::from_secs(1);
/// If a remote leader does not respond within this time, the agent reconnects, because another machine may
/// have taken over.
const ANSWERED: Duration = Duration::from_secs(2);
/// How long the agent waits for the mount to answer a probe, before and after a job.
const MOUNT_LIMIT: Duration = Duration::from_secs(1);
/// How long attempts stay frozen after the lease has expired. They are then killed, because they may hold
/// resources outside kosfs that their reruns need.
const LAPSED_MAX: Duration = Duration::from_secs(20);

/// A worker for the jobs of a node.
#[derive(Debug, Parser)]
#[command(name = "fabricd --agent", version)]
pub(crate) struct Args {
    /// The worker's name.
    #[arg(long, value_name = "NAME")]
    agent: String,
    /// The node's socket.
    #[arg(long, value_name = "PATH", required_unless_present = "cluster")]
    socket: Option<PathBuf>,
    /// Work for a node of another machine, until a signal comes.
    #[arg(long, value_name = "HOST:PORT", requires = "state", conflicts_with = "socket")]
    cluster: Option<String>,
    /// The state by which this machine belongs to its cluster.
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Where the node's filesystem is mounted here.
    #[arg(long, value_name = "DIR")]
    mount: PathBuf,
    /// Use only the Kth of N equal parts of this machine.
    #[arg(long, value_name = "K/N")]
    part: Option<Part>,
    /// A directory that no job sees; repeat it.
    #[arg(long, value_name = "DIR")]
    hidden: Vec<PathBuf>,
    /// Something else to be known of it; repeat it.
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Once this file is there and nothing runs here, become the command line in it.
    #[arg(long, value_name = "FILE")]
    next: Option<PathBuf>,
}

impl Args {
    /// Returns the data directory if the agent connects to a cluster over the network.
    fn far(&self) -> Option<PathBuf> {
        self.state.clone().filter(|_| self.cluster.is_some())
    }
}

fn label(text: &str) -> std::result::Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("{text:?}: KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// An input to the agent's event loop.
enum News {
    Told(Answer),
    /// The connection to the leader has closed.
    Closed,
    Launcher(Event),
    /// An attempt has ended, and its output is committed or known to be lost.
    Verified(Ended),
    Signal,
    /// The health of a local service instance has changed.
    Serving,
    /// A new sample of the resource usage of each running job.
    InUse(Vec<(u64, InUse)>),
}

/// The agent's connection to the leader. `asked` is the time of the connection attempt, from which the first
/// lease is measured.
struct Link {
    line: Arc<Line>,
    asked: Duration,
    /// When the outstanding registration or renewal was sent, if there is one.
    waits: Option<Instant>,
    /// Whether the leader supports services. `serving` is the last service report sent to it.
    has_services: bool,
    serving: Option<Serving>,
    /// Whether the leader has asked for reports of the jobs' resource usage.
    measures: bool,
}

struct Agent {
    server: Address,
    place: Place,
    next: Option<PathBuf>,
    about: About,
    launcher: Native,
    services: Services,
    news: Sender<News>,
    link: Option<Link>,
    /// Since when the agent has been without a leader. `None` while it is registered.
    away: Option<Instant>,
    renewed: Instant,
    /// When the agent's lease expires. Zero until the first lease is granted.
    until: Duration,
    /// When the lease expired and froze the tasks. Cleared when a leader accepts the agent again.
    lapsed: Option<Instant>,
    /// The running attempts, and the finished attempts whose results the leader has not confirmed yet.
    attempts: BTreeMap<Attempt, Held>,
}

/// Whether the agent reaches its daemon through a local socket or over the network.
enum Place {
    Beside(Beside),
    Far(Far),
}

impl Place {
    /// Whether the daemon is local and no other machine could take over from it.
    fn is_alone(&self) -> bool {
        matches!(self, Self::Beside(beside) if beside.is_alone())
    }
}

/// The data directory and mount probe of an agent that reaches the leader over the network.
struct Far {
    state: PathBuf,
    mount: MountProbe,
}

/// The agent's state for one attempt that the leader assigned to it.
#[derive(Default)]
struct Held {
    began: Option<Instant>,
    ended: Option<Ended>,
    /// The total duration of the attempt's earlier freezes. `still` is the start of the current freeze, if
    /// any.
    stood: Duration,
    still: Option<Duration>,
}

impl Held {
    fn told(&mut self, how: Stop) {
        match how {
            Stop::Freeze => self.still = self.still.or_else(|| Some(now())),
            Stop::Thaw | Stop::Ask => (self.stood, self.still) = (self.stood(), None),
            Stop::Tell(_) | Stop::Force => {}
        }
    }

    fn stood(&self) -> Duration {
        self.stood + self.still.map_or(Duration::ZERO, |since| now().saturating_sub(since))
    }
}

/// Runs the agent until the daemon tells it to exit or, for a remote agent, until SIGTERM.
pub(crate) fn run(args: Args) -> Result<()> {
    let (far, next) = (args.far(), args.next.clone());
    let work = || {
        let ended = work(args);
        // Switch to the successor command, if there is one. A permanent shutdown deletes that file first.
        next.as_deref().inspect(|file| next::take(file));
        ended
    };
    match far {
        Some(state) => FailureTimeout::load(&state).and_then(|()| far::stay(&state, work)),
        None => work(),
    }
}

fn work(args: Args) -> Result<()> {
    let (server, mut place) = match (&args.socket, &args.cluster, args.far()) {
        (Some(socket), ..) => {
            (Address::beside(socket.clone())?, Place::Beside(Beside::new(socket, args.mount.clone())))
        }
        (None, Some(host), Some(state)) => {
            let server = Address::machine(host, Identity::of(&state)?)?;
            (server, Place::Far(Far { state, mount: MountProbe::new(args.mount.clone()) }))
        }
        // Not reached: clap requires either `--socket` or `--cluster`.
        _ => return Err(Error::new(Kind::Invalid, "agent: no node was specified")),
    };
    // Do this before starting any thread, so that all threads and child processes inherit the CPU affinity.
    let machine = discover::take(args.part)?;
    // The service proxy needs many file descriptors. Jobs get their own limit.
    if let Err(e) = super::process::raise_files() {
        kos_types::log!("fabricd: agent: {e}");
    }
    let (news, heard) = mpsc::channel();
    watch_signals(news.clone())?;
    let lock = match &mut place {
        Place::Beside(beside) => match agent_lock::take(beside.state(), &args.agent)? {
            None => return Ok(()),
            lock => lock,
        },
        Place::Far(Far { state, mount }) => {
            if far::await_mount(state, mount, &heard) {
                return Ok(());
            }
            None
        }
    };
    let ends = news.clone();
    // The receiver may already be gone during shutdown.
    let report = move |event| drop(ends.send(News::Launcher(event)));
    let mut words = vec![OsStr::new("launch"), args.mount.as_os_str()];
    words.extend(args.hidden.iter().map(|dir| dir.as_os_str()));
    let launcher = Native::start("/proc/self/exe".as_ref(), &words, report)?;
    // The launcher has inherited the lock, and holds it from now on.
    drop(lock);
    let measured = news.clone();
    measure::start(launcher.attempts(), move |in_use| measured.send(News::InUse(in_use)).is_ok())?;
    let mut labels = discover::labels();
    labels.extend(args.label);
    let (pid, running) = (std::process::id(), Vec::new());
    let has_kernels = std::env::current_exe().is_ok_and(|own| own.with_file_name(KERNEL).exists());
    let (name, mount, has_images, has_ranks, has_services) = (args.agent, args.mount, true, true, true);
    let about = About {
        name,
        pid,
        mount,
        machine,
        labels,
        has_kernels,
        has_images,
        has_ranks,
        has_services,
        measures: true,
        verifies_output: matches!(place, Place::Far(_)),
        running,
    };
    let changes = news.clone();
    let services = Services::new(move || drop(changes.send(News::Serving)));
    let (away, renewed, until) = (Some(Instant::now()), Instant::now(), Duration::ZERO);
    let attempts = BTreeMap::new();
    let mut agent = Agent {
        server,
        place,
        next: args.next,
        about,
        launcher,
        services,
        news,
        link: None,
        away,
        renewed,
        until,
        lapsed: None,
        attempts,
    };
    let ended = agent.work(&heard);
    agent.leave();
    ended
}

fn watch_signals(news: Sender<News>) -> Result<()> {
    let mut signals = Signals::new([SIGTERM]).map_err(|e| Error::io("signals", &e))?;
    let wait = move || signals.forever().for_each(|_| drop(news.send(News::Signal)));
    thread::Builder::new().name("signals".into()).spawn(wait).map(drop).map_err(|e| Error::io("thread", &e))
}

impl Agent {
    fn work(&mut self, heard: &Receiver<News>) -> Result<()> {
        loop {
            if self.attempts.is_empty() && self.next.as_deref().is_some_and(Path::exists) {
                return Err(Error::new(Kind::Stale, "switching to a new version of fabricd"));
            }
            if self.link.is_none() {
                self.connect()?;
            }
            if self
                .lapsed
                .is_some_and(|since| self.attempts.is_empty() || since.elapsed() > detection_time(LAPSED_MAX))
            {
                return Err(Error::new(Kind::TimedOut, "the agent's lease has expired"));
            }
            self.look_at_mount()?;
            let rest = RENEWAL.saturating_sub(self.renewed.elapsed());
            if rest.is_zero() {
                self.renew()?;
                self.services.listen(|| self.place.is_alone());
            }
            self.tell_of_services();
            match heard.recv_timeout(self.away.map_or(rest, |since| self.pause(since))) {
                Ok(News::Told(Ok(Told::Leave))) => return Ok(()),
                Ok(News::Told(told)) => self.told(told)?,
                // The leader crashed, was replaced or is unreachable. Tasks keep running, and are reported
                // when the agent reconnects.
                Ok(News::Closed) => {
                    self.link = None;
                    self.away.get_or_insert_with(Instant::now);
                }
                Ok(News::Launcher(Event::Ended(ended))) => {
                    self.services.ended(ended.attempt);
                    self.verify(ended)?;
                }
                Ok(News::Verified(ended)) => {
                    // If the mount failed during the job, exit without reporting the result, so that the task
                    // is rerun.
                    if let Place::Far(far) = &mut self.place {
                        far.mount.after_job(MOUNT_LIMIT)?;
                    }
                    self.say(Said::Ended(ended.clone()));
                    let held = self.attempts.entry(ended.attempt).or_default();
                    held.ended = Some(ended);
                }
                Ok(News::Launcher(Event::Lapsed)) => {
                    kos_types::log!("fabricd: agent: the lease has expired; this agent's jobs are paused");
                    self.attempts.values_mut().for_each(|held| held.told(Stop::Freeze));
                    self.lapsed.get_or_insert_with(Instant::now);
                }
                Ok(News::Launcher(Event::Gone)) => return Err(Error::new(Kind::Io, "the launcher ended")),
                Ok(News::Signal) if self.is_far() => return Ok(()),
                Ok(News::Signal) => return Err(Error::new(Kind::Io, "stopped by a signal")),
                // Send no usage while a response is outstanding, because the leader may be stalled and not
                // reading.
                Ok(News::InUse(in_use))
                    if self.link.as_ref().is_some_and(|link| link.measures && link.waits.is_none()) =>
                {
                    self.say(Said::InUse(in_use));
                }
                Ok(News::Serving | News::InUse(_)) => {}
                // The channel cannot disconnect, because the agent itself holds a sender.
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {}
            }
        }
    }

    /// Checks that a finished attempt's output is committed, in another thread because the mount may have to
    /// wait for a leader. A colocated agent skips the check, because its daemon flushes the mount.
    fn verify(&self, ended: Ended) -> Result<()> {
        let began = self.attempts.get(&ended.attempt).and_then(|held| held.began).filter(|_| self.is_far());
        let (mount, news) = (self.about.mount.clone(), self.news.clone());
        // The receiver may already be gone during shutdown.
        let report = move |ended| drop(news.send(News::Verified(ended)));
        let Some(began) = began else {
            report(ended);
            return Ok(());
        };
        let verify = move || report(output::verify(&mount, began, ended));
        thread::Builder::new()
            .name("output".into())
            .spawn(verify)
            .map(drop)
            .map_err(|e| Error::io("thread", &e))
    }

    /// Stops all tasks and notifies the leader, which can then reschedule them immediately.
    fn leave(self) {
        if self.launcher.end()
            && let Some(link) = self.link
        {
            // If this message is lost, the leader waits for the lease to expire instead.
            _ = link.line.send(&Json(Said::Gone));
        }
    }

    const fn is_far(&self) -> bool {
        matches!(self.place, Place::Far(_))
    }

    /// Returns the delay before the next connection attempt, for an agent that has been disconnected from
    /// `since` on.
    fn pause(&self, since: Instant) -> Duration {
        if self.is_far() { PAUSE_LONG } else { (since.elapsed() / 50).clamp(PAUSE, PAUSE_LONG) }
    }

    /// Returns an error if the mount has failed, because every job on this machine would then fail.
    fn look_at_mount(&mut self) -> Result<()> {
        let is_away = self.away.is_some();
        match &mut self.place {
            Place::Beside(beside) => beside.look_at_mount(is_away),
            Place::Far(far) if is_away => {
                far.mount.excuse();
                Ok(())
            }
            Place::Far(far) => far.mount.look(),
        }
    }

    /// Makes one attempt to connect and register with the leader. Only a permanent refusal is returned as an
    /// error.
    fn connect(&mut self) -> Result<()> {
        let (asked, waits) = (now(), Some(Instant::now()));
        self.about.running = self.attempts.iter().map(|(&attempt, held)| (attempt, held.stood())).collect();
        let line = match Line::connect(&self.server, &Json(&self.about), detection_time(GREETED)) {
            Ok(line) => Arc::new(line),
            Err(Refused::Nobody(_) | Refused::ForNow(_)) => return Ok(()),
            Err(Refused::ForGood(e)) => return Err(e),
        };
        let (hears, news) = (Arc::clone(&line), self.news.clone());
        let listen = move || {
            let ended = hears.listen(None, |Json(told)| drop(news.send(News::Told(told))));
            if let Err(e) = ended {
                kos_types::log!("fabricd: agent: {e}");
            }
            drop(news.send(News::Closed));
        };
        let thread = thread::Builder::new().name("listen".into()).spawn(listen);
        thread.map_err(|e| Error::io("thread", &e))?;
        self.link = Some(Link { line, asked, waits, has_services: false, serving: None, measures: false });
        Ok(())
    }

    /// Requests a lease renewal, unless a request is still outstanding, so that messages do not pile up at a
    /// stalled leader. Closes the connection if a remote leader's response is overdue.
    fn renew(&mut self) -> Result<()> {
        self.renewed = Instant::now();
        let waits = self.link.as_ref().and_then(|link| link.waits);
        if waits.is_none() {
            self.say(Said::Renew(now()));
            self.link.iter_mut().for_each(|link| link.waits = Some(self.renewed));
        }
        if let Some(link) = self.link.as_ref().filter(|link| link.line.is_remote())
            && waits.is_some_and(|since| since.elapsed() > detection_time(ANSWERED))
        {
            link.line.close();
        }
        self.lease()
    }

    /// Extends the lease to `until` minus a safety margin, and passes it to the launcher. Never shortens the
    /// lease.
    fn may_go_on(&mut self, until: Duration) -> Result<()> {
        self.until = self.until.max(until.saturating_sub(MARGIN));
        self.lease()
    }

    fn lease(&self) -> Result<()> {
        match &self.place {
            Place::Beside(beside) if beside.is_alone() => self.launcher.lease(None),
            _ if self.until.is_zero() => Ok(()),
            _ => self.launcher.lease(Some(self.until)),
        }
    }

    /// Reports the state of the local service instances to the leader if it has changed.
    fn tell_of_services(&mut self) {
        let Some(link) = self.link.as_mut().filter(|link| link.has_services) else { return };
        let serving = self.services.serving();
        if link.serving.as_ref() != Some(&serving) {
            link.serving = Some(serving.clone());
            self.say(Said::Serving(serving));
        }
    }

    /// Sends a message to the leader. Without a leader the message is dropped; the agent reports its state
    /// again when it reconnects.
    fn say(&self, said: Said) {
        if let Some(link) = self.link.as_ref().filter(|_| self.away.is_none())
            && let Err(e) = link.line.send(&Json(said))
        {
            kos_types::log!("fabricd: agent {}: {e}", self.about.name);
        }
    }

    fn told(&mut self, told: Answer) -> Result<()> {
        let told = match told {
            Ok(told) => told,
            // A previous agent with the same name is still exiting. The registration will be retried.
            Err((Kind::Busy, _)) => return Ok(()),
            Err((kind, why)) => return Err(Error::new(kind, why)),
        };
        match told {
            Told::Welcome(lease) => {
                let Some(link) = &mut self.link else { return Ok(()) };
                link.waits = None;
                let asked = link.asked;
                self.may_go_on(asked + lease)?;
                // The lease counts from the connection attempt, so it may already have run out while the
                // agent searched for the leader.
                self.lapsed = self.lapsed.filter(|_| self.until < now() + MARGIN);
                self.away = None;
                if let Place::Far(far) = &self.place {
                    far::runs(&far.state);
                }
                let ended = self.attempts.values().filter_map(|held| held.ended.clone());
                ended.for_each(|ended| self.say(Said::Ended(ended)));
            }
            Told::Renewed(at, lease) => {
                self.link.iter_mut().for_each(|link| link.waits = None);
                self.may_go_on(at + lease)?;
                // Reconnect after an expired lease, because only at registration does the leader say which
                // frozen attempts may resume.
                if self.lapsed.is_some() && !lease.is_zero() {
                    self.link.iter().for_each(|link| link.line.close());
                }
            }
            // Start nothing after the lease has expired. The next renewal closes the connection, and the
            // leader then finds the attempt missing.
            Told::Start(_) if self.lapsed.is_some() => {}
            Told::Start(mut task) => {
                // If the mount has failed, exit without starting the task, so that the leader assigns it to
                // another worker.
                if let Place::Far(far) = &mut self.place {
                    far.mount
                        .before_job(self.attempts.values().any(|held| held.ended.is_none()), MOUNT_LIMIT)?;
                }
                self.attempts.insert(task.attempt, Held { began: Some(Instant::now()), ..Held::default() });
                if let Some(service) = &mut task.service {
                    self.services.start(task.attempt, service)?;
                    self.services.listen(|| self.place.is_alone());
                }
                self.launcher.start(&task)?;
            }
            Told::Stop(attempt, how) => {
                if let Some(held) = self.attempts.get_mut(&attempt) {
                    held.told(how);
                }
                self.launcher.stop(attempt, how)?;
            }
            Told::Recorded(attempt) => drop(self.attempts.remove(&attempt)),
            Told::Services(routes) => {
                self.link.iter_mut().for_each(|link| link.has_services = true);
                self.services.route(routes);
                self.services.listen(|| self.place.is_alone());
            }
            Told::Measure => self.link.iter_mut().for_each(|link| link.measures = true),
            // The event loop handles this message by exiting.
            Told::Leave => {}
        }
        Ok(())
    }
}
