//! A machine whose daemon lets others mount, and how it is found again when another one has taken its place.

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

/// The protocol between mounts and the node that leads, and its version. Messages are of one build, as greetings say.
pub(crate) const PROTOCOL: &[u8] = b"kosfs-mount/1";
/// For each address of a machine to take a connection.
pub(crate) const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// For a search: names may take long.
const SEARCH_LIMIT: Duration = Duration::from_secs(5);
/// For the machine that was met last, before it is looked for elsewhere too: a mount has some 3 s to come back to another one.
const SOON: Duration = Duration::from_millis(200);
/// For the same to say who it is, also where many mounts come at once.
const GREETED_SOON: Duration = Duration::from_secs(1);
/// Other nodes that are asked at once where it is.
const ASKED: usize = 4;
/// Between two times that they are.
const PAUSE: Duration = Duration::from_millis(100);
/// Between two looks at where it was met last.
const LOOK: Duration = Duration::from_millis(20);
/// An address at which somebody else was, or somebody who just ended, is left alone for so long.
const STRANGE: Duration = Duration::from_secs(1);
/// The same where a node is that does not lead: it may have been elected, and be about to.
const ELSEWHERE: Duration = Duration::from_millis(50);

/// The leader of a cluster.
pub struct Machine {
    /// `HOST:PORT,…`: whoever is there leads to it.
    name: String,
    identity: Identity,
    caller: Caller,
    /// Where it was met last.
    found: Mutex<Option<SocketAddr>>,
    /// When nobody answered there.
    silent: Mutex<Option<Instant>>,
    /// Nodes that know where it is when it is elsewhere.
    others: Mutex<Vec<(NodeId, SocketAddr)>>,
    /// One searches at a time.
    search: Mutex<Search>,
    /// For the next mount.
    notes: Arc<Notes>,
}

/// What is known of earlier ones.
#[derive(Default)]
struct Search {
    last: Option<Instant>,
    /// Addresses, and until when they are left alone.
    strange: Vec<(SocketAddr, Instant)>,
    /// Where others said last that it is.
    told: Option<SocketAddr>,
    /// Who is just being asked.
    asked: Vec<NodeId>,
}

impl Search {
    fn is_strange(&self, addr: SocketAddr) -> bool {
        self.strange.iter().any(|(other, until)| *other == addr && Instant::now() < *until)
    }
}

/// What a search comes upon.
enum Met {
    /// Where it is, as one of its names says.
    Named(io::Result<Vec<SocketAddr>>),
    /// The same, as another node says.
    Told(NodeId, Option<SocketAddr>),
    /// Somebody was there.
    Somebody(SocketAddr, io::Result<Arc<TlsStream>>),
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machine").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Machine {
    /// That at one of `HOST:PORT,…`, or wherever it has gone.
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

    /// As whom it is asked.
    pub(crate) const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Where it was met last.
    pub(crate) fn met(&self) -> Option<SocketAddr> {
        *lock(&self.found)
    }

    /// These know where it is when it is elsewhere.
    pub(crate) fn knows(&self, mut nodes: Vec<(NodeId, SocketAddr)>) {
        let is_far = self.met().is_some_and(|first| !is_of_one_machine(first.ip()));
        // Here that address would be somebody else's.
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

    /// It takes a connection within `limit`, and has greeted after `patience`.
    fn greet(&self, addr: SocketAddr, limit: Duration, patience: Duration) -> io::Result<Arc<TlsStream>> {
        let stream = self.caller.call(addr, detection_time(limit), detection_time(patience))?;
        renewing::look(self.identity.state(), addr, &stream.peer().unwrap_or_default());
        let socket = stream.socket();
        socket.set_read_timeout(Some(FRAME_DEADLINE))?;
        socket.set_write_timeout(Some(FRAME_DEADLINE))?;
        Ok(Arc::new(stream))
    }

    fn greet_last(&self) -> Option<Arc<TlsStream>> {
        // A machine without power takes as long each time.
        if lock(&self.silent).is_some_and(|since| since.elapsed() < STRANGE) {
            return None;
        }
        // One that stands still takes connections, and says nothing.
        let greeted = self.greet(self.met()?, SOON, GREETED_SOON);
        if greeted.as_ref().is_err_and(frame::is_late) {
            *lock(&self.silent) = Some(Instant::now());
        }
        greeted.ok()
    }

    /// Where it was, where it is said to be, or where others say that it is now.
    pub(crate) fn connect(self: &Arc<Self>) -> io::Result<Arc<TlsStream>> {
        if let Some(stream) = self.greet_last() {
            return Ok(stream);
        }
        let mut search = lock(&self.search);
        loop {
            // Whoever looked for it meanwhile has found it, or it is back.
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
            // Nobody has answered yet.
            let Ok(next) = met.recv_timeout(PAUSE) else { continue };
            left -= 1;
            match next {
                Met::Named(Ok(named)) => addresses = named,
                // Another name may have one.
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
                    // It may be told of before it listens: then it is asked again, once it is told of again.
                    asked.retain(|other| *other != addr);
                    let is_strange = matches!(e.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof);
                    if is_strange || e.kind() == ErrorKind::NotConnected {
                        let rest = if is_strange { STRANGE } else { ELSEWHERE };
                        search.strange.push((addr, Instant::now() + rest));
                        // One of the others may be there, which knows where it is.
                        left += self.begin(&meets, move |own| own.ask(ANYBODY, addr))?;
                    }
                    // That somebody else is at one address says nothing of the others.
                    if failed.is_none() || !is_strange {
                        failed = Some(e);
                    }
                }
            }
        }
    }

    /// In a thread of its own, as any of them may wait for long. Answers how many that are.
    fn begin(
        self: &Arc<Self>,
        meets: &Sender<Met>,
        look: impl FnOnce(&Self) -> Met + Send + 'static,
    ) -> io::Result<usize> {
        let (own, meets) = (Arc::clone(self), meets.clone());
        // Nobody may listen any more.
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
