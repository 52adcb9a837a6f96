//! `fabricd --store`: a cluster node. It stores shards and a metadata replica, acts as the leader when
//! elected, and mounts nothing.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use kos_replication::ReplicaRole;
use kos_rpc::{Identity, JoinSettings, MemberList};
use kos_types::{Error, FailureTimeout, Kind, NodeId, Result};

use super::leadership::{self, Leadership, LocalNode};
use super::predecessor::Predecessor;
use super::{allocator, local_status};
use crate::process::{StopReason, raise_open_file_limit, watch_signals};
use crate::{
    NodeOptions, ShardNode, TermStart, bootstrap_cluster, local, migrate, prepare_to_join, uses_raft,
};

/// The interval at which the daemon checks for a cluster to join, and retries a failed start.
const PERIOD: Duration = Duration::from_millis(500);

/// Runs a cluster node, which stores shards and can hold a metadata replica.
#[derive(Debug, Parser)]
#[command(name = "fabricd --store", version)]
pub(crate) struct Args {
    /// Select this mode.
    #[arg(long, required = true)]
    store: bool,
    /// A data directory. Repeat the option to spread shards over several disks.
    #[arg(long, required = true)]
    state: Vec<PathBuf>,
    /// The address at which other nodes reach this node.
    #[arg(long, value_name = "ADDR")]
    listen: SocketAddr,
    /// The size of the memory tier in bytes.
    #[arg(long, default_value_t = 0)]
    tier_ram: u64,
    /// Run the node as a child process, and restart it after a crash.
    #[arg(long)]
    pub(super) restart: bool,
}

/// Runs the node until a signal arrives.
///
/// # Errors
/// If startup fails, or if data could not be saved at shutdown.
pub(crate) fn run(mut args: Args) -> Result<()> {
    allocator::bound_arenas();
    let failed = |e| Error::io("data directory", &e);
    let first = local::first_dir::enter(&args.state).map_err(failed)?;
    let data_dir = std::path::absolute(&first).map_err(failed)?;
    if args.state.first() != Some(&first) {
        args.state = vec![first];
    }
    // Start a new node as a Raft member if possible. Otherwise it would restart as one just after the mounts
    // have begun to send it shards, which would delay their writes.
    if migrate::is_joining_raft_cluster(&data_dir)? {
        prepare_to_join(&data_dir)?;
    }
    if uses_raft(&data_dir) {
        return run_cluster_node(args, &data_dir);
    }
    let identity = Identity::load(&data_dir)?;
    raise_open_file_limit()?;
    let (stop_sender, stop_receiver) = mpsc::channel();
    watch_signals(stop_sender)?;
    let mut store = ShardNode::open(&NodeOptions {
        data_dirs: args.state,
        ram_bytes: args.tier_ram,
        resumes: false,
        accepts_loss: false,
        cluster: MemberList::default(),
    })?;
    // Listen only after the shard store is open. A client that connected earlier might not find all of this
    // node's shards.
    let listener = TcpListener::bind(args.listen)
        .map_err(|e| Error::io(&format!("cannot listen at {}", args.listen), &e))?;
    store.serve(listener, &identity)?;
    // This node is not part of a Raft cluster yet, so it only serves shards. It restarts as a full cluster
    // node when either of these happens:
    //
    // - A Raft cluster contacts this node.
    // - `kos` prepares a new cluster in this data directory.
    loop {
        match stop_receiver.recv_timeout(PERIOD) {
            Err(RecvTimeoutError::Timeout) if uses_raft(&data_dir) => {
                return store.close_for_restart().and_then(|()| reexec());
            }
            // A Raft cluster has contacted this node. Join that cluster, unless this node used to be a
            // leader. Joining overwrites the node's metadata, and `kos` must compare or save a former
            // leader's metadata first.
            Err(RecvTimeoutError::Timeout) if store.is_met() && !migrate::was_leader(&data_dir) => {
                return store
                    .close_for_restart()
                    .and_then(|()| prepare_to_join(&data_dir))
                    .and_then(|()| reexec());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(StopReason::Restart) => return store.close_for_restart(),
            _ => return store.close(),
        }
    }
}

/// How long shutdown waits for the cluster to stop depending on this machine.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// How long startup waits for a previous, killed daemon process to release its locks and its port.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum uptime before the process restarts to repair a damaged metadata replica. The restarted process
/// fetches the metadata from a peer. The delay prevents rapid restarts while no peer is reachable.
const RESYNC_DELAY: Duration = Duration::from_secs(5);
/// After this many failed attempts to start the leader's services, an elected machine passes the leadership
/// to another machine.
const TAKEOVER_ATTEMPTS: u64 = 3;
/// How often the main loop does its periodic work. A change of this machine's role wakes it at once.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval for the first `TAKEOVER_PERIOD` after a change of the role, when programs wait for that work.
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(20);
const TAKEOVER_PERIOD: Duration = Duration::from_secs(5);

/// Runs a node of a Raft cluster: the shard store, the metadata replica and, when elected, the leader's
/// services. `data_dir` is the primary data directory.
fn run_cluster_node(args: Args, data_dir: &Path) -> Result<()> {
    let machine_dir = kos_rpc::local_nodes::machine_dir(data_dir);
    FailureTimeout::load(machine_dir)?;
    kos_rpc::TransportSetting::load(machine_dir)?;
    let identity = Identity::load(data_dir)?;
    let own = leadership::local_member(identity.node(), args.listen, data_dir)?;
    raise_open_file_limit()?;
    let (stop_sender, stop_receiver) = mpsc::channel();
    watch_signals(stop_sender)?;
    leadership::remove_leader_marker(data_dir)?;
    crate::process::record_crashes(data_dir);
    let options = NodeOptions {
        data_dirs: args.state,
        ram_bytes: args.tier_ram,
        resumes: false,
        accepts_loss: false,
        cluster: MemberList::default(),
    };
    migrate::refuse_old_cluster(data_dir)?;
    migrate::enlist_peers(data_dir)?;
    ShardNode::convert_standalone(&options)?;
    let mut store = retry_until_released(|| ShardNode::open(&options))?;
    let (replica, roles) = store.start_replica(Identity::load(data_dir)?, args.listen)?;
    let joined = JoinSettings::load(data_dir)?
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine has not joined a cluster"))?;
    let addr = if joined.everywhere { wildcard_addr(args.listen) } else { args.listen };
    let bind = || TcpListener::bind(addr).map_err(|e| Error::io(&format!("cannot listen at {addr}"), &e));
    store.serve(retry_until_released(bind)?, &identity)?;
    bootstrap_cluster(data_dir, &replica, &own)?;
    let local =
        LocalNode { state: data_dir, mount: &joined.mount, member: &own, replica: &replica, store: &store };
    let end = local_status::publish_while(data_dir, &store, &replica, || {
        thread::scope(|scope| {
            let ((_scrubs, stop), member) = (mpsc::channel(), &*replica);
            scope.spawn(move || kos_replication::scrub(member, &stop));
            role_loop(local, (&roles, &stop_receiver))
        })
    });
    // The failure of the first disk can end the main loop before a probe has noticed it.
    if !matches!(end, Ok(StopReason::Signal | StopReason::Restart)) && store.leaves_first_dir() {
        // Nothing can be saved, because the shard index and the replica are on the failed disk.
        return reexec();
    }
    let end = end?;
    // `role_loop` returns `StopReason::Unmounted` to request a restart. The value cannot mean a real unmount
    // here, because this process has no mount.
    let restarts = end == StopReason::Unmounted;
    let is_excluded = store.must_rejoin() || restarts;
    if end == StopReason::Signal {
        store.announce_stop();
    }
    store.stop_replica();
    let replica =
        Arc::into_inner(replica).ok_or_else(|| Error::new(Kind::Busy, "close: the metadata is in use"))?;
    let closed = replica.close();
    let stopped =
        if end == StopReason::Restart || is_excluded { store.close_for_restart() } else { store.close() };
    if !restarts {
        return closed.and(stopped);
    }
    // Restart even if closing the replica failed, because a damaged replica may fail its last flush.
    if let Err(e) = closed {
        kos_types::log!("fabricd: {e}");
    }
    stopped.and_then(|()| reexec())
}

/// Re-executes this program with the same arguments and PID. Returns only on failure.
fn reexec() -> Result<()> {
    let mut words = std::env::args_os();
    let program = words.next().unwrap_or_default();
    let own = std::env::current_exe().map_err(|e| Error::io("cannot find the path of this program", &e))?;
    kos_types::flush_log();
    Err(Error::io("cannot restart the daemon", &Command::new(own).arg0(program).args(words).exec()))
}

/// Returns the wildcard address with the same address family and port as `addr`.
fn wildcard_addr(addr: SocketAddr) -> SocketAddr {
    let any: IpAddr =
        if addr.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, addr.port())
}

/// Retries `open` for up to `RELEASE_TIMEOUT`, because a process that was just killed may still hold the
/// resource.
fn retry_until_released<T>(open: impl Fn() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match open() {
            Err(_) if began.elapsed() < RELEASE_TIMEOUT => thread::sleep(PERIOD),
            opened => return opened,
        }
    }
}

/// The node's main loop, which drives failover: starts the leader's services when this machine is elected,
/// and stops them when it is deposed. Returns on a signal, or when the process must restart.
fn role_loop(
    local: LocalNode<'_>,
    (roles, stop_receiver): (&Receiver<ReplicaRole>, &Receiver<StopReason>),
) -> Result<StopReason> {
    let LocalNode { member: own, replica, store, .. } = local;
    let (mut leadership, mut term_start, mut known) =
        (None::<Leadership>, None::<TermStart>, BTreeSet::new());
    let mut predecessor = Predecessor::new(NodeId(own.id));
    let (started, mut failures) = (Instant::now(), 0_u64);
    let mut role_changed = started;
    let end = loop {
        let is_recent = role_changed.elapsed() < TAKEOVER_PERIOD;
        // The replica keeps the channel open, so an error is a timeout.
        let new_role =
            roles.recv_timeout(if is_recent { TAKEOVER_POLL_INTERVAL } else { POLL_INTERVAL }).ok();
        match stop_receiver.try_recv() {
            Err(mpsc::TryRecvError::Empty) => {}
            // A signal has arrived. The fallback in `unwrap_or` is never used, because the thread that
            // forwards signals keeps the channel open.
            end => break end.unwrap_or(StopReason::Signal),
        }
        if store.has_moved() {
            break StopReason::Unmounted;
        }
        if store.must_rejoin() {
            kos_types::log!("fabricd: the cluster continued without this machine; restarting to rejoin it");
            break StopReason::Unmounted;
        }
        if started.elapsed() > RESYNC_DELAY && replica.needs_resync() {
            kos_types::log!(
                "fabricd: restarting to resync the damaged metadata replica from another machine"
            );
            break StopReason::Unmounted;
        }
        if let Err(e) = predecessor
            .observe_leader(store, replica.cluster_state().and_then(|record| Some(record.leader?.1)))
        {
            kos_types::log!("fabricd: cannot contact the previous leader: {e}; retrying");
        }
        for role in new_role.into_iter().chain(roles.try_iter()) {
            role_changed = Instant::now();
            match role {
                ReplicaRole::Leader { term, terms_elapsed: terms, is_lossy } => {
                    term_start = Some(TermStart {
                        node_id: NodeId(own.id),
                        term,
                        terms_elapsed: terms,
                        is_lossy,
                        unreachable: None,
                    });
                }
                ReplicaRole::Follower => term_start = None,
                ReplicaRole::Failed(why) => {
                    return Err(Error::new(Kind::Io, format!("the metadata replica failed: {why}")));
                }
            }
        }
        if let Some(leadership) = &mut leadership {
            leadership.announce_ready_replicas(replica, &mut known);
            leadership.poll(replica);
        }
        let is_over =
            |leadership: &Leadership| term_start.is_none_or(|term_start| term_start.term != leadership.term);
        if let Some(leadership) = leadership.take_if(|leadership| is_over(leadership)) {
            leadership.abandon_sessions();
            leadership.stop()?;
        }
        if let Some(term_start) = term_start.filter(|_| leadership.is_none()) {
            match Leadership::take_over(local, term_start, &mut predecessor) {
                Ok(begun) => (leadership, failures) = (Some(begun), 0),
                Err(e) => {
                    kos_types::log!("fabricd: cannot take over as the leader: {e}; retrying");
                    failures += 1;
                    if failures % TAKEOVER_ATTEMPTS == 0 {
                        replica.leader_handle(term_start.term).resign();
                    }
                    thread::sleep(PERIOD);
                }
            }
        }
    };
    if let Some(leadership) = &leadership {
        leadership.prepare_step_down(replica);
    }
    replica.step_down(STEP_DOWN_TIMEOUT);
    if let Some(leadership) = leadership.as_ref().filter(|leadership| !leadership.has_lease()) {
        leadership.abandon_sessions();
    }
    leadership.map_or(Ok(()), Leadership::stop).map(|()| end)
}
