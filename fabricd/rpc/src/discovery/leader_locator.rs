//! Finds the cluster's leader and connects to it, including after a failover.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{NodeId, Result, detection_time, lock};

use crate::auth::certificate::ANY_NODE_ID;
use crate::auth::identity::Identity;
use crate::auth::renewal;
use crate::auth::tls::TlsConnector;
use crate::discovery::address::is_host_local;
use crate::discovery::hosts::resolve_host as addresses_of;
use crate::discovery::leader_hints::HintWriter;
use crate::limits::{CONNECT_TIMEOUT, FRAME_DEADLINE};
use crate::peer::client::ShardClient;
use crate::statedir::cluster_files;
use crate::statedir::hint_files::{saved_leader_addr, saved_node_addrs};
use crate::transport::frame;
use crate::transport::tls_stream::TlsStream;

/// The TLS application protocol (ALPN) name for connections between mounts and the leader. The version of the
/// message format is checked separately, right after the TLS handshake.
pub(crate) const PROTOCOL: &[u8] = b"kosfs-mount/1";
/// The timeout for one search for the leader. It allows for slow DNS lookups.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The TCP connect timeout for the last known leader. When it expires, the client searches for the leader
/// elsewhere. The timeout is short because a mount has only about 3 s to resume its session with a new
/// leader.
const FAST_CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
/// The TLS handshake timeout for the last known leader. It allows for many mounts connecting at once.
const FAST_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of nodes that are asked for the leader's address in parallel.
const PARALLEL_QUERIES: usize = 4;
/// The interval between rounds of asking nodes for the leader's address.
const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between attempts to reach the last known leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long the search for the leader skips an address after a failed TLS handshake. Such a failure suggests
/// that an unrelated program listens there, or that the node is shutting down.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);
/// How long the search for the leader skips a node that turned out to be a follower. The delay is short
/// because that node may just have won an election.
const FOLLOWER_BACKOFF: Duration = Duration::from_millis(50);

/// Locates the current leader of a cluster, and opens TLS connections to it.
pub struct LeaderLocator {
    /// The hosts through which the leader can be found, as `HOST:PORT,…`.
    hosts: String,
    identity: Identity,
    connector: TlsConnector,
    /// The address at which the leader was last reached.
    last_leader: Mutex<Option<SocketAddr>>,
    /// When a connection attempt to the last known leader timed out.
    timed_out_at: Mutex<Option<Instant>>,
    /// The nodes that can be asked for the leader's address.
    nodes: Mutex<Vec<(NodeId, SocketAddr)>>,
    /// The search state. Its mutex ensures that only one thread searches at a time.
    search: Mutex<LeaderSearch>,
    /// Saves discovered addresses for later mounts.
    hints: Arc<HintWriter>,
}

/// The state that carries over from one search for the leader to the next.
#[derive(Default)]
struct LeaderSearch {
    last: Option<Instant>,
    /// The addresses that the search skips for now. Each is stored with the time at which it may be tried
    /// again.
    backoffs: Vec<(SocketAddr, Instant)>,
    /// The leader address that a node reported most recently.
    reported_leader: Option<SocketAddr>,
    /// The nodes with a query in flight.
    querying: Vec<NodeId>,
}

impl LeaderSearch {
    fn is_backed_off(&self, addr: SocketAddr) -> bool {
        self.backoffs.iter().any(|(other, until)| *other == addr && Instant::now() < *until)
    }
}

/// The result of one background step in the search for the leader.
enum LeaderSearchEvent {
    /// The result of resolving a configured host name.
    Resolved(io::Result<Vec<SocketAddr>>),
    /// The leader address that a node reported, if any.
    Reported(NodeId, Option<SocketAddr>),
    /// The result of connecting to a candidate address.
    Probed(SocketAddr, io::Result<Arc<TlsStream>>),
}

impl fmt::Debug for LeaderLocator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LeaderLocator").field("name", &self.hosts).finish_non_exhaustive()
    }
}

impl LeaderLocator {
    /// Creates an object that finds the leader. The `name` argument lists the hosts to ask, as `HOST:PORT,…`.
    /// The search also uses the node addresses saved in the data directory.
    pub(crate) fn new(name: &str, identity: Identity, protocol: &[u8]) -> Result<Self> {
        let caller = TlsConnector::new(&identity, protocol, ANY_NODE_ID)?;
        let others = cluster_files::replicated_members(identity.state())
            .into_iter()
            .filter(|node| node.state.is_none());
        let mut others: Vec<_> = others.map(|node| (NodeId(node.id), node.addr)).collect();
        if others.is_empty() {
            others = saved_node_addrs(identity.state());
        }
        let (others, notes) = (Mutex::new(others), HintWriter::new(identity.state()));
        let (found, silent, search) = (Mutex::default(), Mutex::default(), Mutex::default());
        Ok(Self {
            hosts: name.to_owned(),
            identity,
            connector: caller,
            last_leader: found,
            timed_out_at: silent,
            nodes: others,
            search,
            hints: notes,
        })
    }

    pub(crate) fn hosts(&self) -> &str {
        &self.hosts
    }

    /// Returns the TLS credentials with which this client connects.
    pub(crate) const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the address at which the leader was last reached.
    pub(crate) fn last_leader_addr(&self) -> Option<SocketAddr> {
        *lock(&self.last_leader)
    }

    /// Makes the next searches pass over a leader that the client must not use.
    pub(crate) fn avoid(&self, leader: SocketAddr) {
        lock(&self.search).backoffs.push((leader, Instant::now() + detection_time(SEARCH_TIMEOUT)));
        lock(&self.last_leader).take_if(|last| *last == leader);
    }

    /// Updates and saves the list of nodes that can be asked for the leader's address.
    pub(crate) fn set_nodes(&self, mut nodes: Vec<(NodeId, SocketAddr)>) {
        let is_remote = self.last_leader_addr().is_some_and(|leader| !is_host_local(leader.ip()));
        // Some node addresses, such as loopback addresses, work only on the leader's machine. Drop them if
        // this client runs on another machine.
        nodes.retain(|(_, addr)| !is_remote || !is_host_local(addr.ip()));
        let mut others = lock(&self.nodes);
        if *others == nodes {
            return;
        }
        others.clone_from(&nodes);
        if !nodes.is_empty() {
            self.hints.save_nodes(nodes);
        }
    }

    /// Opens a TLS connection to `addr`. `connect_timeout` is the TCP connect timeout, and `handshake_timeout` is the handshake
    /// timeout.
    fn connect_to(
        &self,
        addr: SocketAddr,
        connect_timeout: Duration,
        handshake_timeout: Duration,
    ) -> io::Result<Arc<TlsStream>> {
        let stream = self.connector.connect(
            addr,
            detection_time(connect_timeout),
            detection_time(handshake_timeout),
        )?;
        renewal::renew_if_ca_changed(self.identity.state(), addr, &stream.peer().unwrap_or_default());
        let socket = stream.socket();
        socket.set_read_timeout(Some(FRAME_DEADLINE))?;
        socket.set_write_timeout(Some(FRAME_DEADLINE))?;
        Ok(Arc::new(stream))
    }

    fn connect_to_last_leader(&self) -> Option<Arc<TlsStream>> {
        // Skip an address that has just timed out. If the machine is down, every attempt would take the full
        // timeout.
        if lock(&self.timed_out_at).is_some_and(|since| since.elapsed() < FAILURE_BACKOFF) {
            return None;
        }
        // The handshake needs a short timeout too, because a paused process still accepts TCP connections.
        let connected =
            self.connect_to(self.last_leader_addr()?, FAST_CONNECT_TIMEOUT, FAST_HANDSHAKE_TIMEOUT);
        if connected.as_ref().is_err_and(frame::is_timeout) {
            *lock(&self.timed_out_at) = Some(Instant::now());
        }
        connected.ok()
    }

    /// Connects to the leader. Tries the last known address first, and then searches through the configured
    /// hosts and the other nodes.
    pub(crate) fn connect(self: &Arc<Self>) -> io::Result<Arc<TlsStream>> {
        if let Some(stream) = self.connect_to_last_leader() {
            return Ok(stream);
        }
        let mut search = lock(&self.search);
        loop {
            // Another thread may have found the leader in the meantime, or the previous leader may be
            // reachable again.
            if let Some(stream) = self.connect_to_last_leader() {
                return Ok(stream);
            }
            if search.last.is_none_or(|last| last.elapsed() > QUERY_INTERVAL) {
                return self.search(&mut search);
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    fn search(self: &Arc<Self>, search: &mut LeaderSearch) -> io::Result<Arc<TlsStream>> {
        search.backoffs.retain(|(_, until)| Instant::now() < *until);
        search.querying.clear();
        let state = self.identity.state();
        let (sender, events) = mpsc::channel();
        let mut addresses: Vec<_> = self
            .last_leader_addr()
            .into_iter()
            .chain(saved_leader_addr(state))
            .chain(search.reported_leader)
            .collect();
        let mut pending = 0;
        for host in self.hosts.split(',').map(str::to_owned) {
            pending += self.spawn_step(&sender, move |_| LeaderSearchEvent::Resolved(addresses_of(&host)))?;
        }
        let mut asked: Vec<SocketAddr> = Vec::new();
        let until = Instant::now() + detection_time(SEARCH_TIMEOUT);
        let (mut reported, mut failed) = (Vec::new(), None::<io::Error>);
        loop {
            for addr in addresses.drain(..) {
                if !asked.contains(&addr) && !search.is_backed_off(addr) {
                    asked.push(addr);
                    pending += self.spawn_step(&sender, move |own| own.probe(addr))?;
                }
            }
            if pending == 0 || Instant::now() >= until {
                let unknown = || io::Error::new(ErrorKind::TimedOut, "cannot find the leader");
                return Err(failed.unwrap_or_else(unknown));
            }
            if search.last.is_none_or(|last| last.elapsed() > QUERY_INTERVAL) {
                search.last = Some(Instant::now());
                for (node, addr) in lock(&self.nodes).iter().copied().take(PARALLEL_QUERIES) {
                    if !search.querying.contains(&node) {
                        search.querying.push(node);
                        pending += self.spawn_step(&sender, move |own| own.query_node(node, addr))?;
                    }
                }
            }
            // If no result has arrived yet, start the next round of queries.
            let Ok(next) = events.recv_timeout(QUERY_INTERVAL) else { continue };
            pending -= 1;
            match next {
                LeaderSearchEvent::Resolved(Ok(named)) => addresses = named,
                // Keep searching, because another host name may resolve.
                LeaderSearchEvent::Resolved(Err(e)) => failed = failed.or(Some(e)),
                LeaderSearchEvent::Reported(node, addr) => {
                    search.querying.retain(|other| *other != node);
                    search.reported_leader = addr.or(search.reported_leader);
                    reported.extend(addr);
                    addresses.extend(addr);
                }
                LeaderSearchEvent::Probed(addr, Ok(stream)) => {
                    *lock(&self.last_leader) = Some(addr);
                    *lock(&self.timed_out_at) = None;
                    if reported.contains(&addr) {
                        self.hints.save_leader(addr);
                    }
                    return Ok(stream);
                }
                LeaderSearchEvent::Probed(addr, Err(e)) => {
                    // Remove this address from the list of addresses already tried. The search can then try
                    // it again if another report names it as the leader. A retry may succeed, because nodes
                    // can report a new leader before that leader accepts connections.
                    asked.retain(|other| *other != addr);
                    let handshake_failed =
                        matches!(e.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
                    if handshake_failed || e.kind() == ErrorKind::NotConnected {
                        let backoff = if handshake_failed { FAILURE_BACKOFF } else { FOLLOWER_BACKOFF };
                        search.backoffs.push((addr, Instant::now() + backoff));
                        // The node at this address may be a follower. Ask it where the leader is.
                        pending += self.spawn_step(&sender, move |own| own.query_node(ANY_NODE_ID, addr))?;
                    }
                    // Remember the error to return if the search fails. A handshake error does not replace an
                    // earlier error. It may only mean that an unrelated program listens at this address,
                    // which says nothing about the cluster.
                    if failed.is_none() || !handshake_failed {
                        failed = Some(e);
                    }
                }
            }
        }
    }

    /// Runs one search step on its own thread, because any step may block for a long time. Returns the number
    /// of steps started, which is always 1.
    fn spawn_step(
        self: &Arc<Self>,
        sender: &Sender<LeaderSearchEvent>,
        step: impl FnOnce(&Self) -> LeaderSearchEvent + Send + 'static,
    ) -> io::Result<usize> {
        let (own, sender) = (Arc::clone(self), sender.clone());
        // The send fails if the search has already ended.
        thread::Builder::new().name("find-first".into()).spawn(move || drop(sender.send(step(&own))))?;
        Ok(1)
    }

    fn probe(&self, addr: SocketAddr) -> LeaderSearchEvent {
        LeaderSearchEvent::Probed(addr, self.connect_to(addr, CONNECT_TIMEOUT, FRAME_DEADLINE))
    }

    fn query_node(&self, node: NodeId, addr: SocketAddr) -> LeaderSearchEvent {
        let asked = ShardClient::for_mount(node, addr, &self.identity).ok();
        LeaderSearchEvent::Reported(node, asked.and_then(|node| node.leader_addr(CONNECT_TIMEOUT)))
    }
}
