//! `fabricd --agent`: a worker as a process of its own. It knows where the daemon is and where its mount is, runs what it is
//! told through a launcher, and holds what it runs by a lease.
//!
//! The launcher enforces the lease, so that it is kept also when this process is stopped. Whenever something is wrong
//! here, the process ends: then all that it runs has ended too, and whoever keeps it starts it again.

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

/// Between tries to be let in.
const PAUSE: Duration = Duration::from_millis(20);
/// The same on another machine, and after a while.
const PAUSE_LONG: Duration = Duration::from_millis(200);
/// For a daemon to greet.
const GREETED: Duration = Duration::from_secs(1);
/// On another machine a daemon that does not answer for so long is looked for anew: it may be elsewhere.
const ANSWERED: Duration = Duration::from_secs(2);
/// Before and after a job, for the mount to answer.
const MOUNT_LIMIT: Duration = Duration::from_secs(1);
/// Attempts stay frozen this long without a leader. Then they end, because they may hold resources outside kosfs that their reruns need.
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
    /// The state of a machine that joined the node's.
    fn far(&self) -> Option<PathBuf> {
        self.state.clone().filter(|_| self.cluster.is_some())
    }
}

fn label(text: &str) -> std::result::Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("{text:?}: KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// What the agent's thread hears.
enum News {
    Told(Answer),
    /// The connection has ended.
    Closed,
    Launcher(Event),
    /// An attempt has ended, and its output is committed or known to be lost.
    Verified(Ended),
    Signal,
    /// A copy of a service is otherwise than it was.
    Serving,
    /// What jobs use now.
    InUse(Vec<(u64, InUse)>),
}

/// The connection, and when it was asked for.
struct Link {
    line: Arc<Line>,
    asked: Duration,
    /// Since when an answer is to come.
    waits: Option<Instant>,
    /// Its daemon knows of services, and what it was last told of them.
    has_services: bool,
    serving: Option<Serving>,
    /// Its daemon wants to know what jobs use.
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
    /// Since when no daemon has let it in.
    away: Option<Instant>,
    renewed: Instant,
    /// The end of its lease, once it had one.
    until: Duration,
    /// Since when what it runs stands still, and no daemon has let it in anew.
    lapsed: Option<Instant>,
    /// What runs, and what ended and may not be on record.
    attempts: BTreeMap<Attempt, Held>,
}

/// Where its daemon is.
enum Place {
    Beside(Beside),
    Far(Far),
}

impl Place {
    /// Whether its cluster has no other machine.
    fn is_alone(&self) -> bool {
        matches!(self, Self::Beside(beside) if beside.is_alone())
    }
}

/// On another machine, whose cluster this one has joined.
struct Far {
    state: PathBuf,
    mount: MountProbe,
}

/// An attempt that it was given.
#[derive(Default)]
struct Held {
    began: Option<Instant>,
    ended: Option<Ended>,
    /// How long it stood still, and since when it does.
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

/// Work until the daemon says that it is enough, or for one of another machine until a signal comes.
pub(crate) fn run(args: Args) -> Result<()> {
    let (far, next) = (args.far(), args.next.clone());
    let work = || {
        let ended = work(args);
        // Whoever ends it for good has taken that away.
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
        // The arguments have one of both.
        _ => return Err(Error::new(Kind::Invalid, "agent: no node was specified")),
    };
    // First, so that all threads and programs get the same cores.
    let machine = discover::take(args.part)?;
    // For connections to services; jobs have a limit of their own.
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
    // Nobody listens any more when this process ends.
    let report = move |event| drop(ends.send(News::Launcher(event)));
    let mut words = vec![OsStr::new("launch"), args.mount.as_os_str()];
    words.extend(args.hidden.iter().map(|dir| dir.as_os_str()));
    let launcher = Native::start("/proc/self/exe".as_ref(), &words, report)?;
    // The launcher has it.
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
                // It crashed or is replaced, or the network broke: what runs here goes on, and the next one is told of it.
                Ok(News::Closed) => {
                    self.link = None;
                    self.away.get_or_insert_with(Instant::now);
                }
                Ok(News::Launcher(Event::Ended(ended))) => {
                    self.services.ended(ended.attempt);
                    self.verify(ended)?;
                }
                Ok(News::Verified(ended)) => {
                    // One whose end is not told begins again.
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
                // Not to one that owes an answer: it may stand still.
                Ok(News::InUse(in_use))
                    if self.link.as_ref().is_some_and(|link| link.measures && link.waits.is_none()) =>
                {
                    self.say(Said::InUse(in_use));
                }
                Ok(News::Serving | News::InUse(_)) => {}
                // This end of the channel has another one here.
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {}
            }
        }
    }

    /// Checks an attempt's output in another thread, because the mount may have to wait for a leader. A standalone node's daemon
    /// flushes its own mount.
    fn verify(&self, ended: Ended) -> Result<()> {
        let began = self.attempts.get(&ended.attempt).and_then(|held| held.began).filter(|_| self.is_far());
        let (mount, news) = (self.about.mount.clone(), self.news.clone());
        // Nobody listens any more when this process ends.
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

    /// End what runs here, and say so: others may begin it at once.
    fn leave(self) {
        if self.launcher.end()
            && let Some(link) = self.link
        {
            // Lost where the connection is: then they wait.
            _ = link.line.send(&Json(Said::Gone));
        }
    }

    const fn is_far(&self) -> bool {
        matches!(self.place, Place::Far(_))
    }

    /// Between tries to be let in, as none does since then.
    fn pause(&self, since: Instant) -> Duration {
        if self.is_far() { PAUSE_LONG } else { (since.elapsed() / 50).clamp(PAUSE, PAUSE_LONG) }
    }

    /// Without a mount all jobs would fail.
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

    /// Ask to be let in.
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

    /// Say that it lives, once the last answer is there: a daemon that stands still is not sent more than it can take.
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

    /// What runs may go on until then at least.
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

    /// Say how its copies are, if that is news.
    fn tell_of_services(&mut self) {
        let Some(link) = self.link.as_mut().filter(|link| link.has_services) else { return };
        let serving = self.services.serving();
        if link.serving.as_ref() != Some(&serving) {
            link.serving = Some(serving.clone());
            self.say(Said::Serving(serving));
        }
    }

    /// Lost without a daemon: the next one is told again.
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
            // An agent of the same name has not quite ended.
            Err((Kind::Busy, _)) => return Ok(()),
            Err((kind, why)) => return Err(Error::new(kind, why)),
        };
        match told {
            Told::Welcome(lease) => {
                let Some(link) = &mut self.link else { return Ok(()) };
                link.waits = None;
                let asked = link.asked;
                self.may_go_on(asked + lease)?;
                // The search for this daemon may have taken all of the lease.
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
                // A daemon says which attempts go on when it lets an agent in.
                if self.lapsed.is_some() && !lease.is_zero() {
                    self.link.iter().for_each(|link| link.line.close());
                }
            }
            // It is lost with the connection, which the next renewal ends.
            Told::Start(_) if self.lapsed.is_some() => {}
            Told::Start(mut task) => {
                // One that is not begun is given to another worker.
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
            // The loop ends with it.
            Told::Leave => {}
        }
        Ok(())
    }
}
