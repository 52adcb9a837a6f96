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
use fabricd::{Begins, Options, ShardStore, begin_cluster, is_recorded, listen, migrate};
use kos_copies::Role;
use kos_rpc::{Belonging, Cluster, Identity};
use kos_types::{Error, FailureTimeout, Kind, NodeId, Result};

use super::leading::{self, Here, Leading};
use super::predecessor::Predecessor;
use super::process::{End, raise_files, watch_signals};
use super::{allocator, own_status};

/// The interval at which the daemon checks for a cluster to join, and retries a failed start.
const PERIOD: Duration = Duration::from_millis(500);

/// A node that keeps shards for a cluster.
#[derive(Debug, Parser)]
#[command(name = "fabricd --store", version)]
pub(crate) struct Args {
    /// Be such a node.
    #[arg(long, required = true)]
    store: bool,
    /// State directory; repeat it to spread shards over several disks.
    #[arg(long, required = true)]
    state: Vec<PathBuf>,
    /// Where other nodes find it.
    #[arg(long, value_name = "ADDR")]
    listen: SocketAddr,
    /// Bytes of the RAM tier.
    #[arg(long, default_value_t = 0)]
    tier_ram: u64,
}

/// Runs the node until a signal arrives.
///
/// # Errors
/// If startup fails, or if data could not be saved at shutdown.
pub(crate) fn run(args: Args) -> Result<()> {
    allocator::bound_arenas();
    let first = args.state.first().ok_or_else(|| Error::new(Kind::Invalid, "no data directory was given"))?;
    let first = std::path::absolute(first).map_err(|e| Error::io("data directory", &e))?;
    if is_recorded(&first) {
        return run_with_record(args, &first);
    }
    let identity = Identity::of(&first)?;
    raise_files()?;
    let (ends, ended) = mpsc::channel();
    watch_signals(ends)?;
    let mut store = ShardStore::open(&Options {
        state: args.state,
        ram_bytes: args.tier_ram,
        resumes: false,
        accepts_loss: false,
        cluster: Cluster::default(),
    })?;
    // Listen only after the store is open, so that every client finds all its shards.
    let listener = TcpListener::bind(args.listen)
        .map_err(|e| Error::io(&format!("cannot listen at {}", args.listen), &e))?;
    store.serve(listener, &identity)?;
    // The node only serves shards until a Raft cluster contacts it, or `kos` prepares one in this data directory.
    loop {
        match ended.recv_timeout(PERIOD) {
            Err(RecvTimeoutError::Timeout) if is_recorded(&first) => {
                return store.hand_over().and_then(|()| begin_anew());
            }
            // Joining replaces the metadata here, so a former leader waits until `kos` has compared or saved it.
            Err(RecvTimeoutError::Timeout) if store.is_met() && !migrate::was_leader(&first) => {
                return store.hand_over().and_then(|()| listen(&first)).and_then(|()| begin_anew());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(End::HandOver) => return store.hand_over(),
            _ => return store.close(),
        }
    }
}

/// How long shutdown waits for the cluster to stop depending on this machine.
const PART_LIMIT: Duration = Duration::from_secs(4);
/// How long startup waits for a killed predecessor to release its locks and its port.
const FREE_LIMIT: Duration = Duration::from_secs(5);
/// The minimum uptime before the process restarts to resync a damaged replica. It limits the restart rate
/// while no peer is reachable.
const RESYNC_DELAY: Duration = Duration::from_secs(5);
/// An elected machine that fails this often to start serving lets another machine lead.
const TAKEOVER_ATTEMPTS: u64 = 3;
/// The interval at which the main loop polls for role changes.
const LOOK: Duration = Duration::from_millis(20);

/// Runs a node of a Raft cluster: the shard store, the metadata replica and, when elected, the leader's
/// services. `first` is the primary data directory.
fn run_with_record(args: Args, first: &Path) -> Result<()> {
    FailureTimeout::load(first)?;
    let identity = Identity::of(first)?;
    let own = leading::own(identity.node(), args.listen, first)?;
    raise_files()?;
    let (ends, ended) = mpsc::channel();
    watch_signals(ends)?;
    leading::forget(first)?;
    let options = Options {
        state: args.state,
        ram_bytes: args.tier_ram,
        resumes: false,
        accepts_loss: false,
        cluster: Cluster::default(),
    };
    migrate::enlist_peers(first)?;
    ShardStore::split(&options)?;
    let mut store = once_free(|| ShardStore::open(&options))?;
    let (copy, roles) = store.join_copies(Identity::of(first)?, args.listen)?;
    let joined = Belonging::of(first)?
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine has not joined a cluster"))?;
    let addr = if joined.everywhere { at_all(args.listen) } else { args.listen };
    let bind = || TcpListener::bind(addr).map_err(|e| Error::io(&format!("cannot listen at {addr}"), &e));
    store.serve(once_free(bind)?, &identity)?;
    begin_cluster(first, &copy, &own)?;
    let here = Here { state: first, mount: &joined.mount, own: &own, copy: &copy, store: &store };
    let end = own_status::tell(first, &store, &copy, || {
        thread::scope(|scope| {
            let ((_scrubs, stop), member) = (mpsc::channel(), &*copy);
            scope.spawn(move || kos_copies::scrub(member, &stop));
            stay(here, (&roles, &ended))
        })
    })?;
    // This process has no mount. `stay` returns `End::Unmounted` only to request a restart.
    let restarts = end == End::Unmounted;
    let is_left = store.is_left() || restarts;
    store.leave_copies();
    let copy =
        Arc::into_inner(copy).ok_or_else(|| Error::new(Kind::Busy, "close: the metadata is in use"))?;
    let closed = copy.close();
    let stopped = if end == End::HandOver || is_left { store.hand_over() } else { store.close() };
    if !restarts {
        return closed.and(stopped);
    }
    // A damaged replica may fail its last flush.
    if let Err(e) = closed {
        kos_types::log!("fabricd: {e}");
    }
    stopped.and_then(|()| begin_anew())
}

/// Re-executes this program with the same arguments and PID. Returns only on failure.
fn begin_anew() -> Result<()> {
    let mut words = std::env::args_os();
    let program = words.next().unwrap_or_default();
    let own = std::env::current_exe().map_err(|e| Error::io("cannot find the path of this program", &e))?;
    kos_types::log_written();
    Err(Error::io("cannot restart the daemon", &Command::new(own).arg0(program).args(words).exec()))
}

/// Returns the wildcard address with the same address family and port as `addr`.
fn at_all(addr: SocketAddr) -> SocketAddr {
    let any: IpAddr =
        if addr.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, addr.port())
}

/// Retries `open` for up to `FREE_LIMIT`, because a process that was just killed may still hold the resource.
fn once_free<T>(open: impl Fn() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match open() {
            Err(_) if began.elapsed() < FREE_LIMIT => thread::sleep(PERIOD),
            opened => return opened,
        }
    }
}

/// The node's main loop, which drives failover: starts the leader's services when this machine is elected,
/// and stops them when it is deposed. Returns on a signal, or when the process must restart.
fn stay(here: Here<'_>, (roles, ended): (&Receiver<Role>, &Receiver<End>)) -> Result<End> {
    let Here { own, copy, store, .. } = here;
    let (mut leads, mut begins, mut known) = (None::<Leading>, None::<Begins>, BTreeSet::new());
    let mut predecessor = Predecessor::new(NodeId(own.id));
    let (started, mut failures) = (Instant::now(), 0_u64);
    let end = loop {
        match ended.recv_timeout(LOOK) {
            Err(RecvTimeoutError::Timeout) => {}
            // The channel cannot close, because the signal thread never exits first.
            end => break end.unwrap_or(End::Signal),
        }
        if store.is_left() {
            kos_types::log!("fabricd: the cluster continued without this machine; restarting to rejoin it");
            break End::Unmounted;
        }
        if started.elapsed() > RESYNC_DELAY && copy.needs_resync() {
            kos_types::log!(
                "fabricd: restarting to resync the damaged metadata replica from another machine"
            );
            break End::Unmounted;
        }
        if let Err(e) = predecessor.look(store, copy.record().and_then(|record| Some(record.leader?.1))) {
            kos_types::log!("fabricd: cannot contact the previous leader: {e}; retrying");
        }
        for role in roles.try_iter() {
            match role {
                Role::Leads { term, terms, is_lossy } => {
                    begins = Some(Begins { own: NodeId(own.id), term, terms, is_lossy, silent: None });
                }
                Role::Follows => begins = None,
                Role::Failed(why) => {
                    return Err(Error::new(Kind::Io, format!("the metadata replica failed: {why}")));
                }
            }
        }
        let is_old = leads.as_mut().is_some_and(|leads| {
            leads.name_copies(copy, &mut known);
            leads.look(copy)
        });
        let is_over = |leads: &Leading| begins.is_none_or(|begins| begins.term != leads.term);
        if let Some(leads) = leads.take_if(|leads| is_old || is_over(leads)) {
            if is_over(&leads) {
                leads.give_up();
            }
            leads.end()?;
        }
        if let Some(begins) = begins.filter(|_| leads.is_none()) {
            match Leading::begin(here, begins, &mut predecessor) {
                Ok(begun) => (leads, failures) = (Some(begun), 0),
                Err(e) => {
                    kos_types::log!("fabricd: cannot take over as the leader: {e}; retrying");
                    failures += 1;
                    if failures % TAKEOVER_ATTEMPTS == 0 {
                        copy.lead(begins.term).resign();
                    }
                    thread::sleep(PERIOD);
                }
            }
        }
    };
    if let Some(leads) = &leads {
        leads.part(copy);
    }
    copy.part(PART_LIMIT);
    leads.map_or(Ok(()), Leading::end).map(|()| end)
}
