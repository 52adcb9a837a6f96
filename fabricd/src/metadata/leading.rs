//! Connects a machine's metadata replica to its cluster: starts replication, discovers the peers' addresses,
//! bootstraps a new cluster, and keeps the members in the cluster state up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_copies::{Config, Member, Network, Role, forget_record, keeps_record, kept_record};
use kos_core::cluster::{About, Entry, Machine, Record, State, VERSION};
use kos_rpc::site::BEGINS;
use kos_rpc::{Cluster, Here, Identity, Member as Known, ShardClient, followed, own_host, site};
use kos_types::state_files::NEW_CLUSTER;
use kos_types::{Error, Kind, NodeId, Result, lock};
use rustix::rand::{GetRandomFlags, getrandom};

use super::options::options_with_log;
use super::places::Places;
use super::recovery;

/// The timeout for committing a change to the cluster state.
const LIMIT: Duration = Duration::from_secs(2);

/// The timeout for exchanging addresses with one peer.
const MEET_LIMIT: Duration = Duration::from_secs(1);
/// The interval between attempts to contact peers that have not responded yet. It is short during the first
/// `START`, because a cluster that restarts as a whole waits for this discovery.
const MEET_SOON: Duration = Duration::from_millis(300);
const MEET_LATER: Duration = Duration::from_secs(5);
const START: Duration = Duration::from_secs(60);

/// The connections and known addresses of the other machines, which serve as the transport for replication.
pub(crate) struct Ways {
    identity: Identity,
    /// This machine's node ID and its advertised address.
    own: (NodeId, SocketAddr),
    state: PathBuf,
    member: OnceLock<Weak<Member>>,
    clients: Mutex<BTreeMap<NodeId, Arc<ShardClient>>>,
    places: Mutex<Places>,
    /// The IDs of this cluster and its predecessors, from the cluster state that was on disk at startup.
    clusters: Mutex<Vec<u64>>,
    /// Set when a peer reports that a recovery has replaced this machine's cluster with a successor.
    is_left: AtomicBool,
}

impl Ways {
    fn record(&self) -> Option<Arc<Record>> {
        self.member.get().and_then(Weak::upgrade)?.record()
    }

    /// Returns the best known address of `node`.
    pub(crate) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.own.0 {
            return Some(self.own.1);
        }
        let record = self.record();
        let known = record.iter().filter_map(|record| record.machines.get(&node));
        let mut places = lock(&self.places);
        known.flat_map(|known| &known.about.addresses).for_each(|&addr| places.may_be_at(node, addr));
        places.of(node)
    }

    /// Returns the address of the current leader, if it is known.
    pub(crate) fn leader(&self) -> Option<SocketAddr> {
        self.address(self.record()?.leader?.1)
    }

    fn client(&self, node: NodeId) -> Result<Arc<ShardClient>> {
        let unknown = || Error::new(Kind::TimedOut, format!("the address of {} is unknown", node.name()));
        let addr = self.address(node).ok_or_else(unknown)?;
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(&node).filter(|client| client.addr() == addr) {
            return Ok(Arc::clone(client));
        }
        let client = Arc::new(ShardClient::new(node, addr, &self.identity)?);
        clients.insert(node, Arc::clone(&client));
        Ok(client)
    }

    /// Merges a peer's announcement of cluster IDs and addresses, and returns this machine's announcement.
    pub(crate) fn meet(&self, there: &Here) -> Here {
        let clusters = self.record().map_or_else(|| lock(&self.clusters).clone(), |record| record.clusters());
        if clusters.first().is_some_and(|own| there.clusters.iter().skip(1).any(|before| before == own)) {
            self.is_left.store(true, Ordering::SeqCst);
        }
        let mut places = lock(&self.places);
        for (nth, &(node, addr)) in
            there.machines.iter().enumerate().filter(|(_, (node, _))| *node != self.own.0)
        {
            if nth == 0 { places.is_at(node, addr) } else { places.may_be_at(node, addr) }
        }
        Here { clusters, machines: [self.own].into_iter().chain(places.all()).collect() }
    }

    /// Whether a peer has reported that the cluster was recovered without this machine, which must then join
    /// the successor cluster.
    pub(crate) fn is_left(&self) -> bool {
        self.is_left.load(Ordering::SeqCst)
    }

    /// Exchanges announcements with the machines at `addresses` in parallel. Returns the addresses that
    /// responded.
    fn visit(&self, addresses: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        let visit = |addr: SocketAddr| {
            let there = ShardClient::anybody(addr, &self.identity).ok()?;
            let there = there.meet(self.meet(&Here::default()), MEET_LIMIT).ok()?;
            self.meet(&there);
            // Prefer the address that has just worked, because the peer's advertised address may not be
            // reachable from here.
            if let Some(&(node, _)) = there.machines.first().filter(|(node, _)| *node != self.own.0) {
                lock(&self.places).is_at(node, addr);
            }
            Some(addr)
        };
        thread::scope(|scope| {
            let visits: Vec<_> = addresses.iter().map(|&addr| scope.spawn(move || visit(addr))).collect();
            visits.into_iter().filter_map(|visit| visit.join().ok().flatten()).collect()
        })
    }
}

impl Ways {
    /// Asks the peers whether the cluster was recovered while this machine was off, and if so resets its Raft
    /// state. A former sole voter would otherwise elect itself again.
    fn look_for_successors(&self, dir: &Path) -> Result<()> {
        let Some(record) = kept_record(dir)? else { return Ok(()) };
        *lock(&self.clusters) = record.clusters();
        let others = record.there().filter(|(node, _)| *node != self.own.0);
        let others: BTreeSet<_> = others.flat_map(|(_, machine)| machine.about.addresses.clone()).collect();
        self.visit(&others.into_iter().chain(followed(&self.state)).collect());
        if self.is_left.swap(false, Ordering::SeqCst) {
            kos_types::log!("fabricd: the cluster continued without this machine; rejoining it");
            forget_record(dir).map_err(|e| Error::io("cannot reset the saved cluster state", &e))?;
        }
        Ok(())
    }
}

/// Whether the data directory `state` belongs to a Raft cluster, or is about to bootstrap one.
#[must_use]
pub fn is_recorded(state: &Path) -> bool {
    let dir = state.join(site::COPY);
    keeps_record(&dir) || dir.join(BEGINS).exists()
}

/// Creates an empty Raft state, so that this machine joins a cluster that another machine has bootstrapped.
///
/// # Errors
/// `Io`.
pub fn listen(state: &Path) -> Result<()> {
    forget_record(&state.join(site::COPY)).map_err(|e| Error::io("cannot reset the saved cluster state", &e))
}

/// Resets the Raft state if a recovery has prepared a successor cluster.
fn drop_replaced_record(dir: &Path) -> Result<()> {
    let failed = |e: io::Error| Error::io("recover", &e);
    let begins = dir.join(BEGINS);
    // The old Raft state is discarded only once the successor's initial state is on disk.
    let next = fs::read_to_string(&begins).unwrap_or_default();
    if !next.is_empty()
        && kept_record(dir)?.is_some_and(|kept| Record::of_text(&next).is_ok_and(|next| next.id != kept.id))
    {
        forget_record(dir).map_err(failed)?;
    }
    Ok(())
}

/// Generates a random cluster ID. It has 63 bits because TOML integers are signed, and is never 0, which
/// means "no cluster".
pub(super) fn cluster_id() -> Result<u64> {
    let mut id = [0; 8];
    getrandom(&mut id, GetRandomFlags::empty()).map_err(|e| Error::io("cluster", &e.into()))?;
    Ok((u64::from_le_bytes(id) >> 1).max(1))
}

/// The discovery thread: exchanges addresses with every peer, because all machines may have received new
/// addresses while they were off.
fn meet_all(ways: &Weak<Ways>) {
    let (began, mut met) = (Instant::now(), BTreeSet::from_iter(ways.upgrade().map(|ways| ways.own.1)));
    while let Some(ways) = ways.upgrade() {
        let record = ways.record();
        for (node, _) in record.iter().flat_map(|record| record.there()) {
            // Called for its side effect, which adds the addresses from the cluster state to the candidates.
            _ = ways.address(node);
        }
        let places = lock(&ways.places).all().map(|(_, addr)| addr).collect::<BTreeSet<_>>();
        // Also try the leader's address that is saved in the data directory.
        let all: BTreeSet<_> = places.into_iter().chain(followed(&ways.state)).collect();
        met.extend(ways.visit(&all.difference(&met).copied().collect()));
        drop(ways);
        thread::sleep(if began.elapsed() < START { MEET_SOON } else { MEET_LATER });
    }
}

impl Network for Ways {
    fn ask(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        let client = self.client(node)?;
        client.member(message, data, limit).inspect_err(|e| {
            if e.kind() == Kind::TimedOut {
                lock(&self.places).is_silent(node, client.addr());
            }
        })
    }
}

/// Starts the metadata replica in the data directory `state`, after the recovery checks, and starts peer
/// discovery. `addr` is this machine's advertised address.
pub(crate) fn start(
    state: &Path,
    identity: Identity,
    addr: SocketAddr,
) -> Result<(Arc<Member>, Arc<Ways>, Receiver<Role>)> {
    let own = identity
        .node()
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine's certificate is not a node certificate"))?;
    let dir = state.join(site::COPY);
    let ways = Arc::new(Ways {
        identity,
        own: (own, addr),
        state: state.to_owned(),
        member: OnceLock::new(),
        clients: Mutex::default(),
        places: Mutex::default(),
        clusters: Mutex::default(),
        is_left: AtomicBool::new(false),
    });
    recovery::prepare(state, &ways.identity, addr)?;
    drop_replaced_record(&dir)?;
    ways.look_for_successors(&dir)?;
    let open = || {
        let (network, begins) = (Arc::clone(&ways) as Arc<dyn Network>, dir.join(BEGINS).exists());
        Member::start(Config { own, dir: dir.clone(), options: options_with_log(), network, begins })
    };
    let (member, roles) = match open() {
        Err(_) if recovery::is_damaged(state, &ways.identity)? => {
            recovery::prepare(state, &ways.identity, addr)?;
            open()?
        }
        opened => opened?,
    };
    let member = Arc::new(member);
    // This is the only call of `set`, so it cannot fail.
    _ = ways.member.set(Arc::downgrade(&member));
    let meets = Arc::downgrade(&ways);
    let meeting = thread::Builder::new().name("meet".into()).spawn(move || meet_all(&meets));
    meeting.map_err(|e| Error::io("cannot start a metadata thread", &e))?;
    Ok((member, ways, roles))
}

/// Describes this machine for the cluster state. `speaks` is the newest cluster version that it supports.
fn about(addr: SocketAddr, speaks: u32) -> About {
    About { host: own_host(), addresses: vec![addr], speaks, ..About::default() }
}

/// Bootstraps the Raft cluster if the data directory has the marker for that. `own` describes this machine.
///
/// # Errors
/// `Io`.
pub fn begin(state: &Path, member: &Member, own: &Known) -> Result<()> {
    let begins = state.join(site::COPY).join(BEGINS);
    if !begins.exists() {
        return Ok(());
    }
    if member.record().is_none() {
        let next = fs::read_to_string(&begins).map_err(|e| Error::io(BEGINS, &e))?;
        member.begin(&if next.is_empty() {
            let version = if state.join(NEW_CLUSTER).exists() { VERSION } else { 1 };
            Record::new(cluster_id()?, NodeId(own.id), String::new(), about(own.addr, version))
        } else {
            Record::of_text(&next)?
        })?;
    }
    kos_types::gone(fs::remove_file(state.join(NEW_CLUSTER))).map_err(|e| Error::io(NEW_CLUSTER, &e))?;
    fs::remove_file(&begins).map_err(|e| Error::io(BEGINS, &e))
}

/// Updates the machines in the cluster state to match the leader's member list in `dir`. `said` holds the
/// host name and the rack that each node has reported.
///
/// # Errors
/// `TimedOut` without a quorum, or `Io`.
pub fn tell_record(
    member: &Member,
    dir: &Path,
    said: &BTreeMap<NodeId, (String, Option<String>)>,
) -> Result<()> {
    let (cluster, Some(record)) = (Cluster::of(dir)?, member.record()) else { return Ok(()) };
    for one in &cluster.members {
        let node = NodeId(one.id);
        let known = record.machines.get(&node).filter(|known| known.state != State::Gone);
        let before = known.map_or_else(
            || About { speaks: record.version, ..About::default() },
            |known| known.about.clone(),
        );
        let mut about = About { addresses: vec![one.addr], ..before };
        if let Some((host, rack)) = said.get(&node).filter(|(host, _)| !host.is_empty()) {
            (about.host, about.rack) = (host.clone(), rack.clone());
        }
        if known.is_none_or(|known| known.about != about) {
            let state = known.map_or(State::Member, |known| known.state);
            let machine = Machine { key: String::new(), state, about };
            member.propose(&Entry::Machine { node, machine }, LIMIT)?;
        }
    }
    let gone = |node: &NodeId| cluster.members.iter().all(|one| one.id != node.0);
    let gone: Vec<_> = record.there().map(|(node, _)| node).filter(gone).collect();
    for node in gone {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        member.propose(&Entry::State { node, state: State::Gone, now }, LIMIT)?;
    }
    Ok(())
}
