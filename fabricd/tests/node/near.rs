//! Tests the sealed-file cache with real shard nodes, connected over TLS to a leader that stores the files.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use fabricd::{Node, Options, Sessions, ShardStore};
use kos_code::compress::Layout;
use kos_code::shard;
use kos_rpc::{
    Authority, Cluster, Entrance, Identity, NearFile, NearStatus, Remote, Server, ShardClient, near,
};
use kos_types::{
    Class, Cred, ExtentPut, Fabric, FileKind, Geometry, Kind, NodeId, Op, Pin, Policy, ROOT, Reply, Result,
    Seal, Seq, StripeId, fabric::Stripes as _,
};
use tempfile::TempDir;

use crate::{SocketHost, node, wait_for};

const PATIENCE: Duration = Duration::from_secs(10);
const TIER: u64 = 64 << 20;
/// The size of a test file: several stripes, ending in a partial block.
const LEN: usize = (9 << 20) + 12_345;

/// A leader that stores the test files and serves them over the network.
struct First {
    dir: TempDir,
    authority: Authority,
    node: Arc<Node>,
    sessions: Arc<Sessions>,
    server: Option<Server>,
    addr: SocketAddr,
}

impl First {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let state = dir.path().join("first");
        let node = node(&state);
        let authority = Authority::of(&state).expect("an authority");
        authority.admit(NodeId::FIRST, &state).expect("signs");
        let sessions = Sessions::new(Arc::clone(&node)).expect("sessions");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("its address");
        let shelf = Arc::clone(&node) as _;
        let remote = Remote { state: state.clone(), shelf, has_new_node: Box::new(|| {}) };
        let host = SocketHost(Arc::clone(&sessions));
        let server =
            kos_rpc::serve(&state.join("kos.sock"), Some((Entrance::Port(listener), remote)), 64, host)
                .expect("serves");
        Self { dir, authority, node, sessions, server: Some(server), addr }
    }

    /// Creates a file with pseudo-random contents seeded by its name. Returns its cache assignment and its
    /// contents.
    fn file(&self, name: &str, len: usize) -> (NearFile, Vec<u8>) {
        let (cred, kind) = (Cred { uid: 0, gid: 0 }, FileKind::File);
        let (name, target) = (name.as_bytes().to_vec(), Vec::new());
        let mut next = u64::from(name[0]) | 1;
        let mut noise = || {
            next = next.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (next >> 56) as u8
        };
        let bytes: Vec<u8> = (0..len).map(|_| noise()).collect();
        let made = Op::Create { parent: ROOT, name, kind, mode: 0o644, umask: 0, cred, rdev: 0, target };
        let Ok(Reply::Attr(attr)) = self.node.propose(made) else { panic!("a file") };
        for (off, part) in (0..).step_by(4 << 20).zip(bytes.chunks(4 << 20)) {
            let (policy, len) = (Policy::default(), part.len() as u64);
            let stripe = self.node.write_stripe(policy, part).expect("writes");
            let op = Op::Commit {
                ino: attr.ino,
                stripes: vec![(stripe, policy, len)],
                holes: Vec::new(),
                extents: vec![ExtentPut { off, len, stripe, at: 0 }],
                inline: Vec::new(),
                size_min: 0,
                mtime: None,
                promised: false,
            };
            self.node.propose(op).expect("commits");
        }
        let (seal, size) = (Seal { ino: attr.ino, since: Seq(7) }, len as u64);
        (NearFile { seal, size, bytes: size, from: None }, bytes)
    }
}

impl Drop for First {
    fn drop(&mut self) {
        drop(self.server.take().map(Server::stop));
    }
}

/// A shard node, with a client that calls it under the leader's identity.
struct Store {
    id: NodeId,
    state: PathBuf,
    store: Option<ShardStore>,
    addr: SocketAddr,
    client: ShardClient,
}

impl Store {
    /// Starts a shard node. It is given the leader's address only if `knows` is set.
    fn new(first: &First, id: u16, knows: bool) -> Self {
        let (id, state) = (NodeId(id), first.dir.path().join(id.to_string()));
        first.authority.admit(id, &state).expect("signs");
        if knows {
            kos_rpc::follow(&state, first.addr).expect("notes");
        }
        let (store, addr) = Self::start(&state);
        let identity = Identity::of(&first.dir.path().join("first")).expect("an identity");
        let client = ShardClient::new(id, addr, &identity).expect("a client");
        Self { id, state, store: Some(store), addr, client }
    }

    fn start(state: &Path) -> (ShardStore, SocketAddr) {
        let options = Options {
            state: vec![state.to_owned()],
            ram_bytes: TIER,
            resumes: false,
            accepts_loss: false,
            cluster: Cluster::default(),
        };
        let mut store = ShardStore::open(&options).expect("opens");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("its address");
        store.serve(listener, &Identity::of(state).expect("an identity")).expect("serves");
        (store, addr)
    }

    fn near(&self, files: Option<&[NearFile]>) -> Result<NearStatus> {
        self.client.near(files.map(<[_]>::to_vec), PATIENCE)?.near()
    }

    /// Returns how many bytes of `file` the node has cached, or `None` if it has no entry.
    fn has(&self, file: &NearFile) -> Option<u64> {
        let status = self.near(None).expect("a status");
        status.files.into_iter().find(|(seal, _)| *seal == file.seal).map(|(_, there)| there)
    }

    fn await_copy(&self, file: &NearFile) {
        wait_for("a copy", || self.path(file).exists());
        assert_eq!(self.has(file), Some(file.size));
    }

    fn path(&self, file: &NearFile) -> PathBuf {
        near::whole(&near::dir(&self.state), file.seal)
    }

    fn bytes(&self, file: &NearFile) -> Vec<u8> {
        self.await_copy(file);
        fs::read(self.path(file)).expect("a copy")
    }

    fn from(&self, file: &NearFile) -> NearFile {
        NearFile { from: Some((self.id, self.addr)), ..*file }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Closing the node unmounts its memory tier, which must also happen when a test fails.
        let closed = self.store.take().map(ShardStore::close);
        assert!(thread::panicking() || closed.is_none_or(|closed| closed.is_ok()));
    }
}

#[test]
fn a_chain_of_nodes_gives_a_file_on_and_only_its_head_asks_for_shards() {
    let first = First::new();
    let (file, bytes) = first.file("model", LEN);
    let chain = [Store::new(&first, 2, true), Store::new(&first, 3, false), Store::new(&first, 4, false)];
    // Start at the end of the chain, so that each node has to wait for its source.
    chain[2].near(Some(&[chain[1].from(&file)])).expect("sends the list");
    chain[1].near(Some(&[chain[0].from(&file)])).expect("sends the list");
    chain[0].near(Some(&[file])).expect("sends the list");
    for node in &chain {
        assert!(node.bytes(&file) == bytes);
        let names = fs::read_dir(near::dir(&node.state)).expect("a folder").count();
        assert_eq!(names, 1, "nothing but the copy");
    }
    wait_for("the readers to disconnect", || first.sessions.others().is_empty());
    assert_eq!(first.node.sessions().expect("sessions"), [], "readers have no persisted session");
}

#[test]
fn a_damaged_copy_is_given_to_nobody_and_made_anew() {
    let first = First::new();
    let (file, bytes) = first.file("model", LEN);
    let [source, taker] = [2, 3].map(|id| Store::new(&first, id, true));
    source.near(Some(&[file])).expect("sends the list");
    source.await_copy(&file);
    let old = File::options().write(true).open(source.path(&file)).expect("a copy");
    old.write_all_at(&[!bytes[5 << 20]], 5 << 20).expect("writes");
    drop(old);
    taker.near(Some(&[source.from(&file)])).expect("sends the list");
    assert!(taker.bytes(&file) == bytes);
    let events = || fs::read_to_string(source.state.join("log/events")).expect("events");
    wait_for("the event", || events().contains("damaged"));
    wait_for("another copy", || fs::read(source.path(&file)).is_ok_and(|copy| copy == bytes));
}

#[test]
fn who_is_fed_by_nobody_goes_to_the_shards() {
    let first = First::new();
    let (file, bytes) = first.file("model", LEN);
    let without = Store::new(&first, 2, false);
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let nobody = TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("an address");
    let sources = [without.addr, silent.local_addr().expect("an address"), nobody];
    // This node is assigned the file but can never fetch it, because it does not know the leader.
    without.near(Some(&[file])).expect("sends the list");
    for (id, addr) in (3..).zip(sources) {
        let taker = Store::new(&first, id, true);
        taker.near(Some(&[NearFile { from: Some((NodeId(2), addr)), ..file }])).expect("sends the list");
        assert!(taker.bytes(&file) == bytes);
    }
}

#[test]
fn copies_are_dropped_when_nobody_wants_or_reads_them_and_outlive_a_crash() {
    let first = First::new();
    let [(one, bytes), (other, _)] = ["one", "other"].map(|name| first.file(name, LEN));
    let mut node = Store::new(&first, 2, true);
    assert_eq!(node.near(None).map_err(|e| e.kind()), Err(Kind::Stale), "the node has no list yet");
    node.near(Some(&[one, other])).expect("sends the list");
    node.await_copy(&other);
    let read = File::open(node.path(&one)).expect("a copy");
    let status = node.near(Some(&[])).expect("sends the list");
    assert_eq!(status.files.len(), 2, "another leader may want them");
    let status = node.near(None).expect("a status");
    assert_eq!(status.files, [(one.seal, one.size)], "the entry is open");
    // Drop the node without closing it. As after `kill -9`, the memory tier stays mounted.
    drop(node.store.take());
    let (store, addr) = Store::start(&node.state);
    let identity = Identity::of(&first.dir.path().join("first")).expect("an identity");
    (node.store, node.addr) = (Some(store), addr);
    node.client = ShardClient::new(node.id, addr, &identity).expect("a client");
    assert_eq!(node.near(None).map_err(|e| e.kind()), Err(Kind::Stale), "the node has restarted");
    let mut piece = vec![0; 1 << 20];
    let pieces = node.client.pieces(PATIENCE).expect("connected");
    pieces.ask(one.seal, 1 << 20, piece.len()).expect("asked");
    let sum = pieces.hear(&mut piece);
    assert_eq!(sum, Ok(kos_code::checksum(&bytes[1 << 20..2 << 20])));
    assert_eq!(node.near(Some(&[])).expect("sends the list").files, [(one.seal, one.size)]);
    drop(read);
    wait_for("the eviction", || node.has(&one).is_none());
}

#[test]
fn copies_have_half_of_the_memory_and_make_way_for_shards() {
    let first = First::new();
    let files = ["a", "b", "c"].map(|name| first.file(name, 14 << 20).0);
    let node = Store::new(&first, 2, true);
    let room = node.near(Some(&files)).expect("sends the list").room;
    assert!(room > TIER / 100 * 45 && room <= TIER / 2, "{room}");
    node.await_copy(&files[1]);
    assert!(node.path(&files[0]).exists() && node.has(&files[2]).is_none(), "only two files fit");
    // Store more pinned shards than fit alongside the cache entries.
    let payload = vec![7; 1 << 20];
    for id in (0..50).map(StripeId) {
        let layout = Layout::plain(4 * payload.len());
        let (header, table) = shard::seal(id, 0, Geometry::DEFAULT, &layout, &payload).expect("seals");
        let kept = (Class::Memory, Pin::Ram);
        node.client
            .put((id, 0), kept, &[&header, &payload, &table], PATIENCE)
            .expect("asked")
            .done()
            .expect("kept");
    }
    let status = node.near(None).expect("a status");
    assert!(status.room < 14 << 20 && status.files.is_empty(), "{status:?}");
}
