//! Finds the cluster's leader and connects to it, including after a failover.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{NodeId, Result, detection_time, lock};

use crate::address::is_of_one_machine;
use crate::following::{Notes, followed, noted};
use crate::frame;
use crate::hosts::addresses as addresses_of;
use crate::limits::FRAME_DEADLINE;
use crate::renewing;
use crate::shards::client::ShardClient;
use crate::site;
use crate::tls::{ANYBODY, Caller, Identity};
use crate::tls_stream::TlsStream;

/// The ALPN name of the protocol between mounts and the leader. The connection's preamble identifies the
/// message format separately.
pub(crate) const PROTOCOL: &[u8] = b"kosfs-mount/1";
/// The timeout for a TCP connection to one address.
pub(crate) const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// The timeout for one search for the leader. It allows for slow DNS lookups.
const SEARCH_LIMIT: Duration = Duration::from_secs(5);
/// The connect timeout for the last known leader, after which a search starts. It is short because a mount
/// has only about 3 s to resume its session with a new leader.
const SOON: Duration = Duration::from_millis(200);
/// The TLS handshake timeout for the last known leader. It allows for many mounts connecting at once.
const GREETED_SOON: Duration = Duration::from_secs(1);
/// The number of nodes that are asked for the leader's address in parallel.
const ASKED: usize = 4;
/// The interval between rounds of asking nodes for the leader's address.
const PAUSE: Duration = Duration::from_millis(100);
/// The interval between attempts to reach the last known leader.
const LOOK: Duration = Duration::from_millis(20);
/// How long an address is skipped after a failed handshake, which suggests an unrelated or stopping server.
const STRANGE: Duration = Duration::from_secs(1);
/// How long the address of a follower is skipped. The delay is short because the node may just have won an
/// election.
const ELSEWHERE: Duration = Duration::from_millis(50);

/// Locates the current leader of a cluster, and opens TLS connections to it.
pub struct Machine {
    /// The hosts through which the leader can be found, as `HOST:PORT,…`.
    name: String,
    identity: Identity,
    caller: Caller,
    /// The address at which the leader was last reached.
    found: Mutex<Option<SocketAddr>>,
    /// When a connection attempt to the last known leader timed out.
    silent: Mutex<Option<Instant>>,
    /// The nodes that can be asked for the leader's address.
    others: Mutex<Vec<(NodeId, SocketAddr)>>,
    /// The search state. Its mutex ensures that only one thread searches at a time.
    search: Mutex<Search>,
    /// Saves discovered addresses for later mounts.
    notes: Arc<Notes>,
}

/// The state that carries over from one search for the leader to the next.
#[derive(Default)]
struct Search {
    last: Option<Instant>,
    /// Addresses to skip, each with the end of its backoff.
    strange: Vec<(SocketAddr, Instant)>,
    /// The leader address that a node reported most recently.
    told: Option<SocketAddr>,
    /// The nodes with a query in flight.
    asked: Vec<NodeId>,
}

impl Search {
    fn is_strange(&self, addr: SocketAddr) -> bool {
        self.strange.iter().any(|(other, until)| *other == addr && Instant::now() < *until)
    }
}

/// The result of one background step in the search for the leader.
enum Met {
    /// The result of resolving a configured host name.
    Named(io::Result<Vec<SocketAddr>>),
    /// The leader address that a node reported, if any.
    Told(NodeId, Option<SocketAddr>),
    /// The result of connecting to a candidate address.
    Somebody(SocketAddr, io::Result<Arc<TlsStream>>),
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machine").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Machine {
    /// Creates a locator that starts from the hosts in `name` (`HOST:PORT,…`) and the node addresses saved in
    /// the data directory.
    pub(crate) fn new(name: &str, identity: Identity, protocol: &[u8]) -> Result<Self> {
        let caller = Caller::new(&identity, protocol, ANYBODY)?;
        let others = site::told(identity.state()).into_iter().filter(|node| node.state.is_none());
        let mut others: Vec<_> = others.map(|node| (NodeId(node.id), node.addr)).collect();
        if others.is_empty() {
            others = noted(identity.state());
        }
        let (others, notes) = (Mutex::new(others), Notes::new(identity.state()));
        let (found, silent, search) = (Mutex::default(), Mutex::default(), Mutex::default());
        Ok(Self { name: name.to_owned(), identity, caller, found, silent, others, search, notes })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the TLS credentials with which this client connects.
    pub(crate) const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the address at which the leader was last reached.
    pub(crate) fn met(&self) -> Option<SocketAddr> {
        *lock(&self.found)
    }

    /// Updates and saves the list of nodes that can be asked for the leader's address.
    pub(crate) fn knows(&self, mut nodes: Vec<(NodeId, SocketAddr)>) {
        let is_far = self.met().is_some_and(|first| !is_of_one_machine(first.ip()));
        // Skip addresses that are local to a remote leader's machine, because they would not reach the node
        // from here.
        nodes.retain(|(_, addr)| !is_far || !is_of_one_machine(addr.ip()));
        let mut others = lock(&self.others);
        if *others == nodes {
            return;
        }
        others.clone_from(&nodes);
        if !nodes.is_empty() {
            self.notes.nodes(nodes);
        }
    }

    /// Opens a TLS connection to `addr`. `limit` is the TCP connect timeout, and `patience` is the handshake
    /// timeout.
    fn greet(&self, addr: SocketAddr, limit: Duration, patience: Duration) -> io::Result<Arc<TlsStream>> {
        let stream = self.caller.call(addr, detection_time(limit), detection_time(patience))?;
        renewing::look(self.identity.state(), addr, &stream.peer().unwrap_or_default());
        let socket = stream.socket();
        socket.set_read_timeout(Some(FRAME_DEADLINE))?;
        socket.set_write_timeout(Some(FRAME_DEADLINE))?;
        Ok(Arc::new(stream))
    }

    fn greet_last(&self) -> Option<Arc<TlsStream>> {
        // Skip an address that has just timed out. If the machine is down, every attempt would take the full
        // timeout.
        if lock(&self.silent).is_some_and(|since| since.elapsed() < STRANGE) {
            return None;
        }
        // The handshake needs a short timeout too, because a paused process still accepts TCP connections.
        let greeted = self.greet(self.met()?, SOON, GREETED_SOON);
        if greeted.as_ref().is_err_and(frame::is_late) {
            *lock(&self.silent) = Some(Instant::now());
        }
        greeted.ok()
    }

    /// Connects to the leader. Tries the last known address first, and then searches through the configured
    /// hosts and the other nodes.
    pub(crate) fn connect(self: &Arc<Self>) -> io::Result<Arc<TlsStream>> {
        if let Some(stream) = self.greet_last() {
            return Ok(stream);
        }
        let mut search = lock(&self.search);
        loop {
            // Another thread may have found the leader in the meantime, or the previous leader may be
            // reachable again.
            if let Some(stream) = self.greet_last() {
                return Ok(stream);
            }
            if search.last.is_none_or(|last| last.elapsed() > PAUSE) {
                return self.search(&mut search);
            }
            thread::sleep(LOOK);
        }
    }

    fn search(self: &Arc<Self>, search: &mut Search) -> io::Result<Arc<TlsStream>> {
        search.strange.retain(|(_, until)| Instant::now() < *until);
        search.asked.clear();
        let state = self.identity.state();
        let (meets, met) = mpsc::channel();
        let mut addresses: Vec<_> =
            self.met().into_iter().chain(followed(state)).chain(search.told).collect();
        let mut left = 0;
        for host in self.name.split(',').map(str::to_owned) {
            left += self.begin(&meets, move |_| Met::Named(addresses_of(&host)))?;
        }
        let mut asked: Vec<SocketAddr> = Vec::new();
        let until = Instant::now() + SEARCH_LIMIT;
        let (mut told, mut failed) = (Vec::new(), None::<io::Error>);
        loop {
            for addr in addresses.drain(..) {
                if !asked.contains(&addr) && !search.is_strange(addr) {
                    asked.push(addr);
                    left += self.begin(&meets, move |own| own.visit(addr))?;
                }
            }
            if left == 0 || Instant::now() >= until {
                let unknown = || io::Error::new(ErrorKind::TimedOut, "cannot find the leader");
                return Err(failed.unwrap_or_else(unknown));
            }
            if search.last.is_none_or(|last| last.elapsed() > PAUSE) {
                search.last = Some(Instant::now());
                for (node, addr) in lock(&self.others).iter().copied().take(ASKED) {
                    if !search.asked.contains(&node) {
                        search.asked.push(node);
                        left += self.begin(&meets, move |own| own.ask(node, addr))?;
                    }
                }
            }
            // If no result has arrived yet, start the next round of queries.
            let Ok(next) = met.recv_timeout(PAUSE) else { continue };
            left -= 1;
            match next {
                Met::Named(Ok(named)) => addresses = named,
                // Keep searching, because another host name may resolve.
                Met::Named(Err(e)) => failed = failed.or(Some(e)),
                Met::Told(node, addr) => {
                    search.asked.retain(|other| *other != node);
                    search.told = addr.or(search.told);
                    told.extend(addr);
                    addresses.extend(addr);
                }
                Met::Somebody(addr, Ok(stream)) => {
                    *lock(&self.found) = Some(addr);
                    *lock(&self.silent) = None;
                    if told.contains(&addr) {
                        self.notes.leader(addr);
                    }
                    return Ok(stream);
                }
                Met::Somebody(addr, Err(e)) => {
                    // A new leader can be reported before it listens, so allow another attempt if the address
                    // is reported again.
                    asked.retain(|other| *other != addr);
                    let is_strange = matches!(e.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
                    if is_strange || e.kind() == ErrorKind::NotConnected {
                        let rest = if is_strange { STRANGE } else { ELSEWHERE };
                        search.strange.push((addr, Instant::now() + rest));
                        // The address may belong to a follower, which knows the leader's address.
                        left += self.begin(&meets, move |own| own.ask(ANYBODY, addr))?;
                    }
                    // Prefer to report other errors, because an unrelated server at one address says nothing
                    // about the rest of the cluster.
                    if failed.is_none() || !is_strange {
                        failed = Some(e);
                    }
                }
            }
        }
    }

    /// Runs one search step on its own thread, because any step may block for a long time. Returns 1, for the
    /// caller's count of pending steps.
    fn begin(
        self: &Arc<Self>,
        meets: &Sender<Met>,
        look: impl FnOnce(&Self) -> Met + Send + 'static,
    ) -> io::Result<usize> {
        let (own, meets) = (Arc::clone(self), meets.clone());
        // The send fails if the search has already ended.
        thread::Builder::new().name("find-first".into()).spawn(move || drop(meets.send(look(&own))))?;
        Ok(1)
    }

    fn visit(&self, addr: SocketAddr) -> Met {
        Met::Somebody(addr, self.greet(addr, CONNECT_LIMIT, FRAME_DEADLINE))
    }

    fn ask(&self, node: NodeId, addr: SocketAddr) -> Met {
        let asked = ShardClient::for_mount(node, addr, &self.identity).ok();
        Met::Told(node, asked.and_then(|node| node.first(CONNECT_LIMIT)))
    }
}
