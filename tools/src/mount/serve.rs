//! The process that serves the mount until it is unmounted.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use kos_fuse::supervisor::{Kept, Link};
use kos_fuse::{MountOptions, Mounted};
use kos_kernels::gpu_memory;
use kos_rpc::{Address, Client, ControlInfo, Identity, Options, site};
use kos_types::{FailureTimeout, gone};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use signal_hook::consts::{SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;

use crate::READY;
use crate::args::{Args, Server, WATCH};
use crate::leases::{self, Start};
use crate::next::{self, Note, Serving};
use crate::{control, history, report};

/// How long a mount waits for a daemon of this machine that is just starting.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// Requests served at once, also with few cores: each waits for the daemon, and while that is away
/// a process that is just starting it may be closing a file of this mount.
const THREADS: usize = kos_rpc::limits::CLIENT_CONNECTIONS_MAX;

type Outcome<T = ()> = Result<T, String>;

enum News {
    Signal,
    Upgrade,
    Unmounted,
}

/// Whose mount a process serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    New,
    /// A daemon's, which a supervisor keeps.
    TakenOver,
    /// Its own, as another program.
    GoesOn,
}

/// What a process begins with.
struct Beginning {
    origin: Origin,
    dir: PathBuf,
    supervised: (Link, Kept),
    control: Vec<ControlInfo>,
    leases: Start,
}

/// How long a mount waits for the first answer. At boot another machine, or the way there, may be later than this one.
pub(crate) const fn connect_wait(args: &Args) -> Duration {
    match args.server {
        Server::Socket(_) => CONNECT_WAIT,
        Server::Machine(_) => args.first_patience,
    }
}

/// Serve a mount to its end.
pub(crate) fn run(args: &Args, origin: Origin) -> Outcome {
    // Fails only for a group leader, which has its own session already.
    let _own_session = rustix::process::setsid();
    // For top(1), which would call it exe.
    let _named = rustix::thread::set_name(c"mount.kosfs");
    FailureTimeout::load(args.own_state()).map_err(|e| e.to_string())?;
    let (client, beginning) = if origin == Origin::GoesOn { go_on(args)? } else { begin(args, origin)? };
    let outcome = serve(args, &client, beginning);
    if let Err(e) = client.leave() {
        eprintln!(
            "mount.kosfs: {}: cannot close the session, which will expire instead: {e}",
            args.dir.display()
        );
    }
    outcome
}

fn options(args: &Args, dir: &Path) -> Outcome<Options> {
    let server = match &args.server {
        Server::Socket(path) => {
            let path = std::path::absolute(path).map_err(|e| e.to_string())?;
            Address::beside(path).map_err(|e| e.to_string())?
        }
        Server::Machine(name) => {
            let joins = |e| {
                format!(
                    "this machine has not joined a cluster ({e}); run `kos join`, \
                     or give its data directory with -o state=DIR"
                )
            };
            let identity = Identity::of(&args.state).map_err(joins)?;
            Address::machine(name, identity).map_err(|e| e.to_string())?
        }
    };
    let (dir, source) = (dir.to_string_lossy().into_owned(), args.source.to_string_lossy().into_owned());
    Ok(Options { server, dir, source, patience: args.patience })
}

/// While this file is there the leader waits for a mount that the daemon before it has left. Else others may have gone on without.
fn awaited(args: &Args) -> PathBuf {
    args.state.join(site::COPY).join(site::TAKES_OVER)
}

fn begin(args: &Args, origin: Origin) -> Outcome<(Arc<Client>, Beginning)> {
    let is_new = origin == Origin::New;
    // Where it is mounted nobody answers yet.
    let dir = if is_new { directory(&args.dir)? } else { args.dir.clone() };
    let supervised = if is_new {
        (start_watchdog().map_err(|e| format!("cannot start the watchdog: {e}"))?, Kept::default())
    } else {
        Link::take().map_err(|e| format!("cannot connect to the supervisor: {e}"))?
    };
    let client = Client::connect(options(args, &dir)?, connect_wait(args)).map_err(|e| e.to_string())?;
    let control = client.control_files().map_err(|e| e.to_string())?;
    let leases = if is_new || awaited(args).exists() { Start::Anew } else { Start::AfterLoss };
    Ok((Arc::new(client), Beginning { origin, dir, supervised, control, leases }))
}

fn go_on(args: &Args) -> Outcome<(Arc<Client>, Beginning)> {
    let failed = |e: io::Error| format!("cannot take over the state of the previous mount process: {e}");
    let (link, kept) = Link::take().map_err(failed)?;
    let Note { dir, control, standing, holdings, leftovers } =
        serde_json::from_str(&kept.note).map_err(|e| failed(e.into()))?;
    let client = Arc::new(Client::going_on(options(args, &dir)?, standing));
    let (supervised, leases) = ((link, Kept { note: leftovers, ..kept }), Start::With(holdings));
    Ok((client, Beginning { origin: Origin::GoesOn, dir, supervised, control, leases }))
}

fn directory(given: &Path) -> Outcome<PathBuf> {
    let dir = given.canonicalize().map_err(|e| format!("{}: {e}", given.display()))?;
    if dir.is_dir() { Ok(dir) } else { Err(format!("{} is not a directory", dir.display())) }
}

fn serve(args: &Args, client: &Arc<Client>, beginning: Beginning) -> Outcome {
    let Beginning { origin, dir, supervised: (link, kept), control, leases } = beginning;
    let (tells, news) = mpsc::channel();
    watch_signals(tells.clone()).map_err(|e| format!("cannot install the signal handlers: {e}"))?;
    let (own, state) = (args.subtree.as_os_str().is_empty(), args.own_state());
    let is_hidden = !own && origin == Origin::New;
    let first = if is_hidden { hidden_dir()? } else { dir.clone() };
    let wanted_on_gpus = gpu_memory::loads(state, &dir).map_err(|e| format!("cannot start a thread: {e}"))?;
    let options = MountOptions {
        dir: first.clone(),
        source: args.source.to_string_lossy().into_owned(),
        threads: THREADS,
        flags: args.flags,
        remote: true,
        leader_wait: args.patience,
        share_locks: true,
        shifts_users: args.shifts_users,
        wanted_on_gpus: Some(wanted_on_gpus),
        session: args.session,
        first: false,
    };
    let (files, mut holder) = (control::files(client, state, &control), Weak::new());
    let lease = |cache| {
        let held = leases::hold(client, args.patience, cache, leases)?;
        holder = Arc::downgrade(&held);
        Ok(Some(held as _))
    };
    // Nobody listens any more when this process itself unmounts.
    let ended = move || _ = tells.send(News::Unmounted);
    let failed = |e: kos_types::Error| e.to_string();
    let mounted = kos_fuse::mount(Arc::clone(client), &options, Some((&link, kept)), files, lease, ended);
    let mounted = mounted.map_err(failed)?;
    mounted.forget_leases_before();
    if is_hidden {
        show_subtree(&first, &args.subtree, &dir)?;
    }
    if let Err(e) = say_ready(args, origin, &link) {
        end(mounted, &dir)?;
        return Err(format!("cannot report that the mount is ready: {e}"));
    }
    let control = Arc::new(Mutex::new(control));
    control::follow(Arc::clone(client), state.to_owned(), Arc::clone(&control), mounted.add_control());
    let _reports = report::start(Arc::clone(client));
    let _history = history::start(Arc::clone(client));
    loop {
        let news = news.recv();
        if !matches!(news, Ok(News::Upgrade)) {
            client.begin_stopping();
        }
        match (news, holder.upgrade()) {
            (Ok(News::Upgrade), Some(leases)) => {
                let (mounted, link, leases, control) = (&mounted, &link, &*leases, &control);
                Serving { state, dir: &dir, mounted, link, client, leases, control }.upgrade();
            }
            (Ok(News::Unmounted), _) => break mounted.finish().map_err(failed),
            // As the first machine's: who uses it is cut off, and what he still maps is written out.
            _ if own => break mounted.unmount().map_err(failed),
            _ => break end(mounted, &dir),
        }
    }
}

/// The process that throws what the kernel keeps out, when this one does not run: it is stopped, or hangs.
fn start_watchdog() -> io::Result<Link> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("mount.kosfs").arg(WATCH);
    kos_fuse::supervisor::watched(command)
}

/// Where the whole tree is for a moment; nobody but root may look in.
fn hidden_dir() -> Outcome<PathBuf> {
    let dir = PathBuf::from(format!("/run/kosfs-{}", std::process::id()));
    DirBuilder::new().mode(0o700).create(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    Ok(dir)
}

/// Show one directory of the tree at `whole` at `dir`, and the whole tree nowhere.
fn show_subtree(whole: &Path, subtree: &Path, dir: &Path) -> Outcome {
    let shown = bind(whole, subtree, dir).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => format!("there is no directory /{} in the filesystem", subtree.display()),
        _ => format!("subtree /{}: {e}", subtree.display()),
    });
    let hidden = unmount(whole, UnmountFlags::DETACH).map_err(io::Error::from);
    let hidden = hidden.and_then(|()| std::fs::remove_dir(whole));
    shown?;
    hidden.map_err(|e| format!("{}: {e}", whole.display()))
}

fn bind(whole: &Path, subtree: &Path, dir: &Path) -> io::Result<()> {
    let root = File::open(whole)?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    // Its symbolic links belong to its users, and lead nowhere else.
    let found = rustix::fs::openat2(&root, subtree, flags, Mode::empty(), ResolveFlags::IN_ROOT)?;
    Ok(mount_bind(format!("/proc/self/fd/{}", found.as_raw_fd()), dir)?)
}

fn say_ready(args: &Args, origin: Origin, link: &Link) -> io::Result<()> {
    match origin {
        Origin::New => tell_starter(),
        Origin::TakenOver => gone(std::fs::remove_file(awaited(args))).and_then(|()| link.serving()),
        Origin::GoesOn => {
            next::answer(args.own_state(), "");
            Ok(())
        }
    }
}

/// It ends then; from here on nobody listens.
fn tell_starter() -> io::Result<()> {
    io::stdout().write_all(READY.as_bytes())?;
    io::stdout().flush()?;
    std::env::set_current_dir("/")?;
    let null = File::options().write(true).open("/dev/null")?;
    Ok(rustix::stdio::dup2_stdout(null)?)
}

/// A signal: flush, and take the mount away.
fn end(mounted: Mounted, dir: &Path) -> Outcome {
    let flushed = mounted.flush_all();
    unmount(dir, UnmountFlags::DETACH).map_err(|e| format!("cannot unmount {}: {e}", dir.display()))?;
    flushed.map_err(|e| e.to_string())
}

fn watch_signals(tells: Sender<News>) -> io::Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGUSR1])?;
    let news = |signal| if signal == SIGUSR1 { News::Upgrade } else { News::Signal };
    thread::spawn(move || signals.forever().try_for_each(|signal| tells.send(news(signal))));
    Ok(())
}
