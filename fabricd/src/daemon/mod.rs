//! The modes of the `fabricd` executable. This file runs a standalone daemon: a metadata server with an
//! embedded mount.
//!
//! `run` opens the server, mounts the filesystem, starts the socket, agents and job runner, and serves until
//! it is stopped. Shutdown stops jobs first, then mounts, then the server, so that buffered writes reach the
//! disk. `run.json` is removed only after a clean shutdown.
//!
//! `store` runs a cluster node, which uses `leading` while it is the leader. `agent` runs jobs,
//! `control_files` generates the status files, and `rescue` and `go_back` are offline recovery tools.

pub(crate) mod agent;
mod allocator;
mod commands;
pub(crate) mod control_files;
mod figure_files;
pub(crate) mod go_back;
pub(crate) mod gpu_memory;
mod leading;
pub(crate) mod migrate;
mod own_status;
mod predecessor;
mod process;
mod progress;
mod published;
pub(crate) mod rescue;
pub(crate) mod serve;
mod settings;
mod socket;
pub(crate) mod store;
mod supervised;

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};

use fabricd::{Events, Local, Node, Options, RunnerOptions, Sessions};
use kos_fuse::{MountFlags, MountOptions, Mounted};
use kos_kernels::gpu_memory::loads;
use kos_rpc::limits::CONNECTIONS_MAX;
use kos_rpc::{Cluster, Entrance, Remote, Server, Shelf};
use kos_types::state_files::NEW_CLUSTER;
use kos_types::{Error, Kind, Result, whole_file};

use self::control_files::View;
use self::process::{End, FILES_MIN, raise_files, watch_signals};
use self::progress::Progress;
use self::serve::{serve, take_back};
use self::socket::SocketHost;
use self::supervised::Supervised;
use super::{Args, agents};

/// The marker file that `kos up --accept-loss` creates. It allows a start with damaged metadata, without the
/// lost changes.
const ACCEPT_LOSS: &str = "accept-loss";
/// The number of client connections that fit within `FILES_MIN` descriptors, enough for eight busy mounts.
/// Each further connection needs two more descriptors.
const CONNECTIONS_MIN: usize = 64;
/// How long shutdown waits for exiting threads to release the metadata server.
const LET_GO: Duration = Duration::from_secs(10);
/// How long startup waits for the agents to register before it announces the mount. They normally need far
/// less.
const AGENTS_BEGIN: Duration = Duration::from_millis(500);
/// The maximum number of threads that serve FUSE requests.
const THREADS_MAX: usize = 8;

/// Opens the node, mounts it, and serves until a signal or an unmount.
///
/// # Errors
/// If startup fails, or if data could not be saved at shutdown.
pub(crate) fn run(args: &Args) -> Result<()> {
    let began = Instant::now();
    allocator::bound_arenas();
    let mut supervised = Supervised::take(args.supervised)?;
    let Some(state) = args.state.first() else {
        return Err(Error::new(Kind::Invalid, "no data directory was given"));
    };
    let dir = std::path::absolute(&args.mount).map_err(|e| Error::io("mount directory", &e))?;
    let files = raise_files()?;
    let (ends, ended) = mpsc::channel();
    watch_signals(ends.clone())?;
    let resumes = !supervised.kept.devices.is_empty();
    let cluster = Cluster::of(state)?;
    let remote = cluster.listen;
    let node = Arc::new(open(args, state, cluster, resumes)?);
    node.events().add("start", &format!("fabricd {}, pid {}", env!("CARGO_PKG_VERSION"), std::process::id()));
    let agents = agents(args);
    let workers = Arc::new(node.workers(state, agents.clone(), resumes)?);
    let nodes = node.others().into_iter().map(|other| other.id);
    for id in nodes.filter(|id| workers.is_drained(&id.name())) {
        node.drain(id, true)?;
    }
    let socket = state.join("kos.sock");
    let view = Arc::new(View {
        sessions: Sessions::new(Arc::clone(&node))?,
        node: Arc::clone(&node),
        workers: Arc::clone(&workers),
        state: state.clone(),
        mount: args.mount.to_string_lossy().into_owned(),
        source: socket.to_string_lossy().into_owned(),
        leads: None,
        lead: None,
    });
    // Start the agents now, so that they initialize while the filesystem is being mounted.
    let keeper = agent::keep(&agents, args.agents > 0, (state, &args.state, &dir))?;
    let mounted = mount(args, &view, &mut supervised, ends.clone())?;
    let door = SocketHost {
        sessions: Arc::clone(&view.sessions),
        node: Arc::clone(&node),
        workers: Arc::clone(&workers),
        control: view.control(),
    };
    let has_new_node = on_join(&view, ends);
    let remote = remote.and_then(|addr| {
        let shelf = Arc::clone(&node) as Arc<dyn Shelf>;
        Some((entrance(addr, node.events())?, Remote { state: state.clone(), shelf, has_new_node }))
    });
    view.sessions.resumes(resumes);
    let server = listen(&socket, remote, files, door);
    view.sessions.listening();
    // This step may need leases that other mounts hold, and those mounts can reconnect only now that the
    // socket is listening.
    mounted.forget_leases_before();
    view.sessions.resumes(false);
    let (flush, sessions) = (mounted.flusher(), Arc::clone(&view.sessions));
    let flush = Box::new(move |uid, is_far: bool| {
        // A job on another machine wrote through that machine's mount, so flush the other mounts too.
        if is_far { sessions.flush_all().and_then(|()| flush(uid)) } else { flush(uid) }
    });
    let sessions = Arc::clone(&view.sessions);
    let has_lost = Box::new(move |node, time| sessions.has_lost(node, time));
    let runner = node.run_jobs(RunnerOptions { began, workers, mount: dir, flush, has_lost });
    let was_gone = mounted.was_gone();
    let served = match &runner {
        // The inherited mount is already gone, so go straight to shutdown. Otherwise a daemon that fails
        // during shutdown would be restarted forever.
        Ok(_) if was_gone => Ok(End::Unmounted),
        Ok(_) => {
            view.workers.await_expected(AGENTS_BEGIN);
            serve(&view, args, &ended, &mut supervised)
        }
        Err(e) => Err(e.clone()),
    };
    if let Ok(End::HandOver) = served {
        supervised::hand_over(&mounted, &view);
    }
    let ending = Progress::begin("end");
    // Stop the jobs before unmounting, because they use the mount.
    ending.waits_for("jobs to stop");
    // Stop the agent supervisor first, or it would restart the agents.
    drop(keeper);
    drop(runner);
    let (served, unmounted) = unmount(&view, mounted, server, served, &ending);
    drop(view);
    let events = Arc::clone(node.events());
    if let Err(e) = &unmounted {
        events.add("lost", &format!("writes that were not fsynced may be lost: {e}"));
    }
    ending.waits_for(
        "background work, the sync of the metadata log, and the memory tier to be written to disk",
    );
    let closed = alone(node).and_then(Node::close);
    drop(ending);
    served?;
    unmounted?;
    closed?;
    // Remove `run.json` last, because its absence indicates a clean shutdown.
    take_back(state, was_gone)?;
    events.add("stop", &format!("{} is unmounted, all data is on disk", args.mount.display()));
    Ok(())
}

/// Returns the callback for the first join. The daemon then exits, and its successor makes this machine a cluster
/// member.
fn on_join(view: &View, ends: Sender<End>) -> Box<dyn Fn() + Send + Sync> {
    let (events, state) = (Arc::clone(view.node.events()), view.state.clone());
    Box::new(move || {
        events.add("joined", "a new node joined and receives shards after the daemon restarts");
        if let Err(e) = whole_file::write(&state, NEW_CLUSTER, b"") {
            events.add("cluster", &format!("cannot write {NEW_CLUSTER}: {e}; run `kos upgrade --finish`"));
        }
        // The receiver is gone only if the daemon is already stopping.
        _ = ends.send(End::HandOver);
    })
}

/// Creates the daemon's embedded mount. An unmount by another process is reported on `ends`.
fn mount(args: &Args, view: &Arc<View>, supervised: &mut Supervised, ends: Sender<End>) -> Result<Mounted> {
    let failed = |e| Error::io("mount: files for GPUs", &e);
    let wanted_on_gpus =
        args.state.first().map(|state| loads(state, &args.mount)).transpose().map_err(failed)?;
    let options = MountOptions {
        dir: args.mount.clone(),
        source: view.source.clone(),
        threads: if view.node.others().is_empty() {
            std::thread::available_parallelism().map_or(4, |n| n.get().clamp(2, THREADS_MAX))
        } else {
            // In a cluster the threads mostly wait for replication, which handles a group of changes as fast
            // as one, so more threads help.
            THREADS_MAX
        },
        flags: MountFlags::empty(),
        remote: false,
        leader_wait: Duration::ZERO,
        share_locks: !args.private_locks,
        shifts_users: false,
        wanted_on_gpus,
        session: args.session,
        first: true,
    };
    let sessions = &view.sessions;
    let lease = |cache| Ok(Some(sessions.lease(cache)? as _));
    let kept = std::mem::take(&mut supervised.kept);
    let supervisor = supervised.link.as_deref().map(|link| (link, kept));
    let mounted =
        kos_fuse::mount(sessions.embed(), &options, supervisor, view.control(), lease, move || {
            // The receiver may already be gone if the daemon itself unmounts.
            let _ = ends.send(End::Unmounted);
        })?;
    sessions.set_local(Some(local(&mounted)));
    view.node.count_calls_of(kos_fuse::take_calls);
    Ok(mounted)
}

/// Binds the TCP port for other machines. On failure, logs an event and returns `None`.
fn entrance(addr: SocketAddr, events: &Events) -> Option<Entrance> {
    let listener = TcpListener::bind(addr).inspect_err(|e| {
        let what = format!(
            "cannot listen at {addr}: {e}; other machines cannot mount until you fix \
             this and run `kos down` and `kos up`"
        );
        events.add("socket", &what);
    });
    listener.ok().map(Entrance::Port)
}

/// Starts serving mounts and agents on the Unix socket and, if `remote` is given, over the network. This
/// process holds the data directory's lock, so an existing socket file must be left over from a dead daemon.
fn listen(
    socket: &Path,
    remote: Option<(Entrance, Remote)>,
    files: usize,
    door: SocketHost,
) -> Option<Server> {
    let events = Arc::clone(door.node.events());
    let connections = CONNECTIONS_MAX.min(CONNECTIONS_MIN + files.saturating_sub(FILES_MIN as usize) / 2);
    let server = kos_rpc::serve(socket, remote, connections, door);
    server
        .inspect_err(|e| events.add("socket", &format!("{e}; additional mounts and jobs are unavailable")))
        .ok()
}

/// Disconnects the other mounts, then ends the embedded mount. Returns the result of serving, and the result
/// of flushing the embedded mount's writes.
fn unmount(
    view: &View,
    mounted: Mounted,
    server: Option<Server>,
    served: Result<End>,
    ending: &Progress,
) -> (Result<End>, Result<()>) {
    // Have the other mounts flush their buffered writes and stop buffering new ones.
    ending.waits_for("requests of other mounts");
    if let Err(e) = view.sessions.retire() {
        view.node.events().add("lost", &format!("other mounts may lose their buffered writes: {e}"));
    }
    let stopped = server.map_or(Ok(()), Server::stop);
    view.sessions.let_go();
    let served = served.and_then(|end| stopped.map(|()| end));
    view.sessions.set_local(None);
    // Flush even if serving failed, so that applications do not lose their writes.
    ending.waits_for("buffered writes to be flushed, and the unmount");
    let unmounted = match &served {
        Ok(End::Unmounted) => mounted.finish(),
        Ok(End::Signal | End::HandOver) | Err(_) => mounted.unmount(),
    };
    (served, unmounted)
}

/// Opens the metadata server on the data directories, and logs progress if that is slow.
fn open(args: &Args, state: &Path, cluster: Cluster, resumes: bool) -> Result<Node> {
    let starting = Progress::begin("start");
    starting.waits_for(format!(
        "the metadata in {} (if its disk hangs, see dmesg)",
        state.join("meta").display()
    ));
    let accepted = state.join(ACCEPT_LOSS);
    let options = Options {
        state: args.state.clone(),
        ram_bytes: args.tier_ram,
        resumes,
        accepts_loss: accepted.exists(),
        cluster,
    };
    let node = Node::open(&options)?;
    if options.accepts_loss {
        // The consent covers only this damage, so remove the marker before any later start.
        std::fs::remove_file(&accepted).map_err(|e| Error::io(ACCEPT_LOSS, &e))?;
    }
    Ok(node)
}

/// Waits until all other threads have dropped their references to the metadata server, and takes ownership of
/// it.
fn alone(mut node: Arc<Node>) -> Result<Node> {
    let until = Instant::now() + LET_GO;
    loop {
        node = match Arc::try_unwrap(node) {
            Ok(node) => return Ok(node),
            Err(node) if Instant::now() < until => node,
            Err(_) => return Err(Error::new(Kind::Busy, "close: the mount still uses the node")),
        };
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns the callbacks with which the session manager flushes the embedded mount on behalf of other mounts.
fn local(mounted: &Mounted) -> Local {
    let (recall, flush) = (mounted.recall(), mounted.recall());
    Local { write_back: Box::new(move || recall.flush_and_expire()), flush: Box::new(move || flush.flush()) }
}
