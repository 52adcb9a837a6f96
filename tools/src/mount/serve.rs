//! The process that serves the mount until it is unmounted.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

use kos_fuse::supervisor::{Kept, Link};
use kos_fuse::{AddControl, AskControl, ControlFile, FIND, MountOptions, Mounted, WriteControl};
use kos_kernels::gpu_memory;
use kos_rpc::{Address, Client, ControlInfo, Identity, Options, site};
use kos_types::gone;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::READY;
use crate::args::{Args, Server, WATCH};
use crate::{leases, report};

/// How long a mount waits for a daemon of this machine that is just starting.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// Requests served at once, also with few cores: each waits for the daemon, and while that is away
/// a process that is just starting it may be closing a file of this mount.
const THREADS: usize = kos_rpc::limits::CLIENT_CONNECTIONS_MAX;

/// Between two looks whether another daemon answers.
const CONTROL_PERIOD: Duration = Duration::from_secs(1);

type Outcome<T = ()> = Result<T, String>;

enum End {
    Signal,
    Unmounted,
}

/// How long a mount waits for the first answer. At boot another machine, or the way there, may be later than this one.
pub(crate) const fn connect_wait(args: &Args) -> Duration {
    match args.server {
        Server::Socket(_) => CONNECT_WAIT,
        Server::Machine(_) => args.patience,
    }
}

/// Serve a new mount, or one that a supervisor keeps.
pub(crate) fn run(args: &Args, takes_over: bool) -> Outcome {
    // Fails only for a group leader, which has its own session already.
    let _own_session = rustix::process::setsid();
    // Where it is mounted nobody answers yet.
    let dir = if takes_over { args.dir.clone() } else { directory(&args.dir)? };
    let source = args.source.to_string_lossy().into_owned();
    let server = match &args.server {
        Server::Socket(path) => {
            let path = std::path::absolute(path).map_err(|e| e.to_string())?;
            Address::beside(path).map_err(|e| e.to_string())?
        }
        Server::Machine(name) => {
            let joins =
                |e| format!("this machine belongs to no cluster ({e}): type kos join, or say state=DIR");
            let identity = Identity::of(&args.state).map_err(joins)?;
            Address::machine(name, identity).map_err(|e| e.to_string())?
        }
    };
    let options = Options {
        server,
        dir: dir.to_string_lossy().into_owned(),
        source: source.clone(),
        patience: args.patience,
    };
    let client = Arc::new(Client::connect(options, connect_wait(args)).map_err(|e| e.to_string())?);
    let outcome = serve(args, &client, (dir, takes_over), source);
    if let Err(e) = client.leave() {
        eprintln!("mount.kosfs: {}: {e}; its session ends by itself", args.dir.display());
    }
    outcome
}

fn directory(given: &Path) -> Outcome<PathBuf> {
    let dir = given.canonicalize().map_err(|e| format!("{}: {e}", given.display()))?;
    if dir.is_dir() { Ok(dir) } else { Err(format!("{} is not a directory", dir.display())) }
}

fn serve(args: &Args, client: &Arc<Client>, (dir, takes_over): (PathBuf, bool), source: String) -> Outcome {
    let (ends, ended) = mpsc::channel();
    watch_signals(ends.clone()).map_err(|e| format!("signals: {e}"))?;
    let own = args.subtree.as_os_str().is_empty();
    let first = if own { dir.clone() } else { hidden_dir()? };
    let wanted_on_gpus = gpu_memory::loads(args.own_state(), &dir).map_err(|e| format!("thread: {e}"))?;
    let options = MountOptions {
        dir: first.clone(),
        source,
        threads: THREADS,
        flags: args.flags,
        remote: true,
        share_locks: true,
        shifts_users: args.shifts_users,
        wanted_on_gpus: Some(wanted_on_gpus),
        session: args.session,
        first: false,
    };
    let control = control(client, args.own_state())?;
    // The leader waits for this mount where the daemon before it has left it so. Else others may have gone on without it.
    let awaited = args.state.join(site::COPY).join(site::TAKES_OVER);
    let is_awaited = takes_over && awaited.exists();
    let lease = |cache| Ok(Some(leases::hold(client, args.patience, cache, takes_over && !is_awaited)? as _));
    let (link, kept) = if takes_over {
        Link::take().map_err(|e| format!("supervisor: {e}"))?
    } else {
        (start_watchdog().map_err(|e| format!("cannot start the watchdog: {e}"))?, Kept::default())
    };
    let supervised = Some((&link, kept));
    let mounted = kos_fuse::mount(Arc::clone(client), &options, supervised, control, lease, move || {
        // Nobody listens any more when this process itself unmounts.
        let _ = ends.send(End::Unmounted);
    })
    .map_err(|e| e.to_string())?;
    mounted.forget_leases_before();
    if is_awaited {
        gone(std::fs::remove_file(&awaited)).map_err(|e| format!("{}: {e}", awaited.display()))?;
    }
    if !own {
        show_subtree(&first, &args.subtree, &dir)?;
    }
    if let Err(e) = if takes_over { link.serving() } else { say_ready() } {
        end(mounted, &dir)?;
        return Err(format!("cannot say that it is ready: {e}"));
    }
    follow_control(Arc::clone(client), args.own_state().to_owned(), mounted.add_control());
    let _reports = report::start(Arc::clone(client));
    let failed = |e: kos_types::Error| e.to_string();
    match ended.recv() {
        Ok(End::Unmounted) => mounted.finish().map_err(failed),
        // As the first machine's: who uses it is cut off, and what he still maps is written out.
        Ok(End::Signal) | Err(_) if own => mounted.unmount().map_err(failed),
        Ok(End::Signal) | Err(_) => end(mounted, &dir),
    }
}

/// The process that throws what the kernel keeps out, when this one does not run: it is stopped, or hangs.
fn start_watchdog() -> io::Result<Link> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("mount.kosfs").arg(WATCH);
    kos_fuse::supervisor::watched(command)
}

/// The server's control files, read when they are opened here.
fn control(client: &Arc<Client>, state: &Path) -> Outcome<Vec<ControlFile>> {
    let files = client.control_files().map_err(|e| e.to_string())?;
    let state = state.to_owned();
    let file = |info: ControlInfo| {
        let (reader, name) = (Arc::clone(client), info.path.clone());
        let read = move || read_control(&reader, &name);
        let (writer, name) = (Arc::clone(client), info.path.clone());
        // What is to be stable then is stable with the daemon: nothing waits here.
        let write: WriteControl = Box::new(move |bytes, _sync| writer.write_control(&name, bytes));
        let write = info.writable.then_some(write);
        if info.path == gpu_memory::FILE {
            // Of this machine, wherever the others are.
            let state = state.clone();
            let read = Box::new(move || gpu_memory::line(&state).into_bytes());
            return ControlFile { path: info.path, read, live: info.live, write, ask: None };
        }
        let ask = (info.path == FIND).then(|| {
            let client = Arc::clone(client);
            Box::new(move |name: &str| read_control(&client, &FIND.replace("help", name))) as AskControl
        });
        ControlFile { path: info.path, read: Box::new(read), live: info.live, write, ask }
    };
    Ok(files.into_iter().map(file).collect())
}

fn read_control(client: &Client, path: &str) -> Vec<u8> {
    client.control(path).unwrap_or_else(|e| format!("error {e}\n").into_bytes())
}

/// Nodes that belong to the cluster later have files, too: the daemon that knows them is another one.
fn follow_control(client: Arc<Client>, state: PathBuf, add: Arc<AddControl>) {
    thread::spawn(move || {
        let mut known = None;
        loop {
            let term = client.session().map(|(_, term)| term).ok();
            if term.is_some() && term != known && control(&client, &state).map(&*add).is_ok() {
                known = term;
            }
            thread::sleep(CONTROL_PERIOD);
        }
    });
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
        io::ErrorKind::NotFound => format!("there is no directory /{} in the tree", subtree.display()),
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

/// The starter hears it and ends; from here on nobody listens.
fn say_ready() -> io::Result<()> {
    io::stdout().write_all(READY.as_bytes())?;
    io::stdout().flush()?;
    std::env::set_current_dir("/")?;
    let null = File::options().write(true).open("/dev/null")?;
    Ok(rustix::stdio::dup2_stdout(null)?)
}

/// A signal: flush, and take the mount away.
fn end(mounted: Mounted, dir: &Path) -> Outcome {
    let flushed = mounted.flush_all();
    unmount(dir, UnmountFlags::DETACH).map_err(|e| format!("unmount {}: {e}", dir.display()))?;
    flushed.map_err(|e| e.to_string())
}

fn watch_signals(ends: Sender<End>) -> io::Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    thread::spawn(move || {
        for _ in signals.forever() {
            if ends.send(End::Signal).is_err() {
                break;
            }
        }
    });
    Ok(())
}
