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
/// The number of requests served concurrently, regardless of the core count. Each thread blocks while the
/// daemon is down, and the process that is restarting the daemon may need a free thread to close a file on
/// this mount.
const THREADS: usize = kos_rpc::limits::CLIENT_CONNECTIONS_MAX;

type Outcome<T = ()> = Result<T, String>;

enum News {
    Signal,
    Upgrade,
    Unmounted,
}

/// How this process obtained its mount.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    New,
    /// The mount was taken over from a daemon, whose supervisor kept it open.
    TakenOver,
    /// This process already served the mount before it executed a new binary.
    GoesOn,
}

/// The state with which the process starts serving.
struct Beginning {
    origin: Origin,
    dir: PathBuf,
    supervised: (Link, Kept),
    control: Vec<ControlInfo>,
    leases: Start,
}

/// Returns how long to wait for the first connection. A remote leader gets more time, because at boot that
/// machine or the network may come up later.
pub(crate) const fn connect_wait(args: &Args) -> Duration {
    match args.server {
        Server::Socket(_) => CONNECT_WAIT,
        Server::Machine(_) => args.first_patience,
    }
}

/// Serves the mount until it is unmounted, then closes its session.
pub(crate) fn run(args: &Args, origin: Origin) -> Outcome {
    // Fails only for a group leader, which has its own session already.
    let _own_session = rustix::process::setsid();
    // Set the process name, which top(1) would otherwise show as `exe`.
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

/// Returns the marker file that exists while the leader waits for the previous daemon's mount to be taken
/// over. Without it, other mounts may have made changes in the meantime.
fn awaited(args: &Args) -> PathBuf {
    args.state.join(site::COPY).join(site::TAKES_OVER)
}

fn begin(args: &Args, origin: Origin) -> Outcome<(Arc<Client>, Beginning)> {
    let is_new = origin == Origin::New;
    // Do not resolve the path of an inherited mount, because no process serves it yet.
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
    // The send can fail harmlessly: when this process itself unmounts, it no longer waits for events.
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
            // Unmount as a standalone node does: write back mapped pages, and disconnect programs that still
            // use the mount.
            _ if own => break mounted.unmount().map_err(failed),
            _ => break end(mounted, &dir),
        }
    }
}

/// Starts the watchdog process, which invalidates the kernel's caches if this process is suspended or hangs.
fn start_watchdog() -> io::Result<Link> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("mount.kosfs").arg(WATCH);
    kos_fuse::supervisor::watched(command)
}

/// Creates a root-only directory on which the whole filesystem is mounted briefly while a subtree is
/// bind-mounted.
fn hidden_dir() -> Outcome<PathBuf> {
    let dir = PathBuf::from(format!("/run/kosfs-{}", std::process::id()));
    DirBuilder::new().mode(0o700).create(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    Ok(dir)
}

/// Bind-mounts `subtree` at `dir`, then removes the temporary mount of the whole filesystem at `whole`.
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
    // Users control the symbolic links, so resolve them without leaving the mount.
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

/// Tells the parent process that the mount is ready. The parent then exits, so stdout is redirected to
/// `/dev/null`.
fn tell_starter() -> io::Result<()> {
    io::stdout().write_all(READY.as_bytes())?;
    io::stdout().flush()?;
    std::env::set_current_dir("/")?;
    let null = File::options().write(true).open("/dev/null")?;
    Ok(rustix::stdio::dup2_stdout(null)?)
}

/// Flushes buffered writes and unmounts lazily.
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
