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

use kos_fuse::supervisor::{Inherited, SupervisorLink};
use kos_fuse::{MountOptions, Mounted};
use kos_kernels::gpu_memory;
use kos_rpc::{Address, Client, ClientOptions, ControlInfo, Identity, cluster_files};
use kos_types::sizing::Sizing;
use kos_types::{FailureTimeout, ignore_not_found};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use signal_hook::consts::{SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;

use crate::READY;
use crate::args::{MountArgs, MountSource, WATCH};
use crate::leases::{self, InitialLeases};
use crate::upgrade::{self, RunningMount, UpgradeHandoff};
use crate::{control, history, report};

/// How long a mount waits to connect to the local daemon, which may still be starting.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// How often the main loop checks whether the kernel has ended the FUSE connection.
const CONNECTION_CHECK_PERIOD: Duration = Duration::from_secs(1);

type Outcome<T = ()> = Result<T, String>;

enum MountEvent {
    Signal,
    Upgrade,
    Unmounted,
}

/// How this process obtained its mount.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountOrigin {
    New,
    /// A supervisor kept the mount open and passed it to this process. The previous process was a standalone
    /// daemon, or a `mount.kosfs` process that crashed.
    TakenOver,
    /// This process was already serving the mount, and has just switched to a new binary with exec.
    Upgraded,
}

/// The state with which the process starts serving.
struct MountStartup {
    origin: MountOrigin,
    dir: PathBuf,
    supervised: (SupervisorLink, Inherited),
    control: Vec<ControlInfo>,
    leases: InitialLeases,
}

/// Returns how long to wait for the first connection. A remote leader gets more time, because at boot that
/// machine or the network may come up later.
pub(crate) const fn connect_wait(args: &MountArgs) -> Duration {
    match args.server {
        MountSource::Socket(_) => CONNECT_WAIT,
        MountSource::Remote(_) => args.connect_timeout,
    }
}

pub(crate) fn detach_from_terminal() {
    // setsid(2) fails only if this process already leads a process group, which is just as good.
    let _own_session = rustix::process::setsid();
    set_process_name();
}

/// Sets the name that top(1) shows, which would otherwise be `exe`.
fn set_process_name() {
    let _named = rustix::thread::set_name(c"mount.kosfs");
}

/// Serves the mount until it is unmounted, then closes its session.
pub(crate) fn run(args: &MountArgs, origin: MountOrigin) -> Outcome {
    if origin == MountOrigin::New && args.is_supervised() {
        set_process_name();
    } else {
        detach_from_terminal();
    }
    kos_types::start_overload_monitor();
    FailureTimeout::load(&args.local_data_dir()).map_err(|e| e.to_string())?;
    kos_rpc::TransportSetting::load(&args.local_data_dir()).map_err(|e| e.to_string())?;
    let (client, startup) =
        if origin == MountOrigin::Upgraded { resume(args)? } else { connect(args, origin)? };
    let outcome = serve(args, &client, startup);
    if let Err(e) = client.leave() {
        eprintln!(
            "mount.kosfs: {}: cannot close the session, which will expire instead: {e}",
            args.dir.display()
        );
    }
    outcome
}

fn options(args: &MountArgs, dir: &Path) -> Outcome<ClientOptions> {
    let server = match &args.server {
        MountSource::Socket(path) => {
            let path = std::path::absolute(path).map_err(|e| e.to_string())?;
            Address::local_node(path).map_err(|e| e.to_string())?
        }
        MountSource::Remote(name) => {
            let joins = |e| {
                format!(
                    "this machine has not joined a cluster ({e}); run `kos join`, \
                     or give its data directory with -o state=DIR"
                )
            };
            let identity = Identity::load(&args.local_data_dir()).map_err(joins)?;
            Address::cluster(name, identity).map_err(|e| e.to_string())?
        }
    };
    let (dir, source) = (dir.to_string_lossy().into_owned(), args.source.to_string_lossy().into_owned());
    Ok(ClientOptions { server, dir, source, timeout: args.request_timeout })
}

/// Returns the path of the marker file for a takeover. In a takeover, this process starts serving a mount
/// that the daemon used to serve. The file exists for as long as the leader waits for the takeover.
///
/// If the file is gone, the leader has stopped waiting. Other mounts may then have changed files, so this
/// mount's caches may be stale.
fn takeover_marker(args: &MountArgs) -> PathBuf {
    args.data_dir.join(cluster_files::REPLICA_DIR).join(cluster_files::MOUNT_HANDOFF_PENDING)
}

fn connect(args: &MountArgs, origin: MountOrigin) -> Outcome<(Arc<Client>, MountStartup)> {
    let is_new = origin == MountOrigin::New;
    // Resolve the mount point only for a new mount. An inherited mount must not be accessed here, because no
    // process is serving it yet.
    let dir = if is_new { directory(&args.dir)? } else { args.dir.clone() };
    let supervised = if is_new && !args.is_supervised() {
        (start_watchdog().map_err(|e| format!("cannot start the watchdog: {e}"))?, Inherited::default())
    } else {
        SupervisorLink::take().map_err(|e| format!("cannot connect to the supervisor: {e}"))?
    };
    let crashed =
        supervised.1.saved_session().map_err(|e| format!("cannot read the mount's saved state: {e}"))?;
    let client = match crashed {
        Some(session) => Client::connect_after_crash(options(args, &dir)?, args.request_timeout, session),
        None => Client::connect(options(args, &dir)?, connect_wait(args)),
    };
    let client = client.map_err(|e| e.to_string())?;
    let control = client.control_files().map_err(|e| e.to_string())?;
    let leases = if let Some(crashed) = crashed {
        InitialLeases::AfterCrash(crashed.id)
    } else if is_new || takeover_marker(args).exists() {
        InitialLeases::Fresh
    } else {
        InitialLeases::AfterLoss
    };
    Ok((Arc::new(client), MountStartup { origin, dir, supervised, control, leases }))
}

fn resume(args: &MountArgs) -> Outcome<(Arc<Client>, MountStartup)> {
    let failed = |e: io::Error| format!("cannot take over the state of the previous mount process: {e}");
    let (link, inherited) = SupervisorLink::take().map_err(failed)?;
    let UpgradeHandoff { dir, control, standing, holdings, leftovers } =
        serde_json::from_str(&inherited.handover_state).map_err(|e| failed(e.into()))?;
    let client = Arc::new(Client::from_handoff(options(args, &dir)?, standing));
    let (supervised, leases) =
        ((link, Inherited { handover_state: leftovers, ..inherited }), InitialLeases::Resumed(holdings));
    Ok((client, MountStartup { origin: MountOrigin::Upgraded, dir, supervised, control, leases }))
}

pub(crate) fn directory(given: &Path) -> Outcome<PathBuf> {
    let dir = given.canonicalize().map_err(|e| format!("{}: {e}", given.display()))?;
    if dir.is_dir() { Ok(dir) } else { Err(format!("{} is not a directory", dir.display())) }
}

fn serve(args: &MountArgs, client: &Arc<Client>, startup: MountStartup) -> Outcome {
    let MountStartup { origin, dir, supervised: (link, inherited), control, leases } = startup;
    let (sender, event) = mpsc::channel();
    watch_signals(sender.clone()).map_err(|e| format!("cannot install the signal handlers: {e}"))?;
    let (is_whole_tree, data_dir) = (args.subtree.as_os_str().is_empty(), &args.local_data_dir());
    let is_hidden = !is_whole_tree && origin == MountOrigin::New;
    let initial_dir = if is_hidden { hidden_dir()? } else { dir.clone() };
    let wanted_on_gpus =
        gpu_memory::spawn_preloader(data_dir, &dir).map_err(|e| format!("cannot start a thread: {e}"))?;
    let options = MountOptions {
        dir: initial_dir.clone(),
        source: args.source.to_string_lossy().into_owned(),
        threads: Sizing::local().request_threads,
        flags: args.flags,
        remote: true,
        leader_wait: args.request_timeout,
        share_locks: true,
        idmapped: args.allows_idmap,
        gpu_prefetch: Some(wanted_on_gpus),
        backend: args.backend,
        recovers_submissions: false,
    };
    let (files, mut holder) = (control::files(client, data_dir, &control), Weak::new());
    let crashed = if let InitialLeases::AfterCrash(session) = leases { Some(session) } else { None };
    let lease = |cache| {
        let lease_client = leases::start_client(client, args.request_timeout, cache, leases)?;
        holder = Arc::downgrade(&lease_client);
        Ok(Some(lease_client as _))
    };
    // Report the unmount to the main loop, and ignore a failed send. If this process did the unmount itself,
    // the loop has already ended.
    let ended = move || _ = sender.send(MountEvent::Unmounted);
    let failed = |e: kos_types::Error| e.to_string();
    let mounted =
        kos_fuse::mount(Arc::clone(client), &options, Some((&link, inherited)), files, lease, ended);
    let mounted = mounted.map_err(failed)?;
    mounted.flush_inherited_caches();
    if let Some(crashed) = crashed {
        client.end_restart(crashed);
    }
    if is_hidden {
        mount_subtree(&initial_dir, &args.subtree, &dir)?;
    }
    if let Err(e) = report_ready(args, origin, &link) {
        flush_and_detach(mounted, &dir)?;
        return Err(format!("cannot report that the mount is ready: {e}"));
    }
    if crashed.is_some() {
        kos_types::log!("mount.kosfs: process {} has recovered the mount", std::process::id());
    }
    let control = Arc::new(Mutex::new(control));
    control::watch_for_new_files(
        Arc::clone(client),
        data_dir.to_owned(),
        Arc::clone(&control),
        mounted.set_control(),
    );
    mounted.publish_progress().unwrap_or_else(|e| kos_types::log!("mount.kosfs: {e}"));
    let _reports = report::start(Arc::clone(client));
    let _history = history::start(Arc::clone(client));
    let stopped = loop {
        let event = event.recv_timeout(CONNECTION_CHECK_PERIOD);
        if matches!(event, Err(mpsc::RecvTimeoutError::Timeout)) {
            // A request that waits for the leader delays `Unmounted`, so that wait must be limited now.
            if mounted.is_disconnected() {
                client.begin_stopping();
            }
            continue;
        }
        if !matches!(event, Ok(MountEvent::Upgrade)) {
            client.begin_stopping();
        }
        match (event, holder.upgrade()) {
            (Ok(MountEvent::Upgrade), Some(leases)) => {
                let (mounted, link, leases, control) = (&mounted, &link, &*leases, &control);
                RunningMount { data_dir, dir: &dir, mounted, link, client, leases, control }.upgrade();
            }
            (Ok(MountEvent::Unmounted), _) => break mounted.finish().map_err(failed),
            // Unmount as a standalone node does: write back mapped pages, and disconnect programs that still
            // use the mount.
            _ if is_whole_tree => break mounted.unmount().map_err(failed),
            _ => break flush_and_detach(mounted, &dir),
        }
    };
    // Log an error instead of returning it, because the supervisor must not restart a mount that was
    // unmounted.
    if let Err(why) = stopped {
        kos_types::log!("mount.kosfs: {}: {why}", dir.display());
    }
    Ok(())
}

/// Starts the watchdog process, which invalidates the kernel's caches if this process is suspended or hangs.
fn start_watchdog() -> io::Result<SupervisorLink> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("mount.kosfs").arg(WATCH);
    kos_fuse::supervisor::spawn_watchdog(command)
}

/// Creates a temporary mount point that only root can access. To mount a subtree, this process first mounts
/// the whole filesystem there, and then bind-mounts the subtree from it.
fn hidden_dir() -> Outcome<PathBuf> {
    let dir = PathBuf::from(format!("/run/kosfs-{}", std::process::id()));
    DirBuilder::new().mode(0o700).create(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    Ok(dir)
}

/// Bind-mounts a subtree of the filesystem at the final mount point, `dir`. The argument `whole` is the path
/// of a temporary mount of the entire filesystem. That temporary mount is removed afterwards.
fn mount_subtree(whole: &Path, subtree: &Path, dir: &Path) -> Outcome {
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
    // Resolve the subtree's path without ever leaving the mount. The path may contain symbolic links, which
    // users can point anywhere.
    let found = rustix::fs::openat2(&root, subtree, flags, Mode::empty(), ResolveFlags::IN_ROOT)?;
    Ok(mount_bind(format!("/proc/self/fd/{}", found.as_raw_fd()), dir)?)
}

fn report_ready(args: &MountArgs, origin: MountOrigin, link: &SupervisorLink) -> io::Result<()> {
    match origin {
        MountOrigin::New => link.notify_ready().and_then(|()| notify_parent()),
        MountOrigin::TakenOver => {
            ignore_not_found(std::fs::remove_file(takeover_marker(args))).and_then(|()| link.notify_ready())
        }
        MountOrigin::Upgraded => {
            if let Err(e) = link.store_program() {
                kos_types::log!("mount.kosfs: cannot tell the supervisor about the new binary: {e}");
            }
            upgrade::write_result(&args.local_data_dir(), "");
            Ok(())
        }
    }
}

/// Tells the parent process that the mount is ready. The parent then exits, so stdout is redirected to
/// `/dev/null`.
fn notify_parent() -> io::Result<()> {
    io::stdout().write_all(READY.as_bytes())?;
    io::stdout().flush()?;
    std::env::set_current_dir("/")?;
    let null = File::options().write(true).open("/dev/null")?;
    Ok(rustix::stdio::dup2_stdout(null)?)
}

/// Flushes buffered writes and unmounts lazily.
fn flush_and_detach(mounted: Mounted, dir: &Path) -> Outcome {
    let flushed = mounted.flush_all();
    unmount(dir, UnmountFlags::DETACH).map_err(|e| format!("cannot unmount {}: {e}", dir.display()))?;
    flushed.map_err(|e| e.to_string())
}

fn watch_signals(sender: Sender<MountEvent>) -> io::Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGUSR1])?;
    let event = |signal| if signal == SIGUSR1 { MountEvent::Upgrade } else { MountEvent::Signal };
    thread::spawn(move || signals.forever().try_for_each(|signal| sender.send(event(signal))));
    Ok(())
}
