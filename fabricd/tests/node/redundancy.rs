//! Tests that writes, compaction and drains preserve the redundancy of stripes, using a leader and three real
//! shard nodes.

use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use fabricd::{MetadataServer, NodeOptions, ShardNode};
use kos_code::compress::Layout;
use kos_code::shard;
use kos_rpc::{CertificateAuthority, Disks, Identity, MemberEntry, MemberList, ShardClient, StripeLocations};
use kos_types::fabric::{Files as _, Stripes as _};
use kos_types::{
    ExtentPut, Fabric, Geometry, Ino, Kind, NodeId, Op, Policy, Source, StripeId, XattrMode, xattr,
};
use tempfile::TempDir;

use crate::batches::{create, ino};
use crate::wait_for;

const TIMEOUT: Duration = Duration::from_secs(20);
const LEN: u64 = 300_000;

pub(crate) fn options(state: &Path, cluster: MemberList) -> NodeOptions {
    NodeOptions {
        data_dirs: vec![state.to_owned()],
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster,
    }
}

/// Incompressible bytes, so that reading them needs every data shard.
pub(crate) fn data() -> Vec<u8> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    (0..LEN / 8).flat_map(|at| hasher.hash_one(at).to_le_bytes()).collect()
}

fn start_store(state: &Path, addr: SocketAddr) -> (ShardNode, SocketAddr) {
    let mut store = ShardNode::open(&options(state, MemberList::default())).expect("opens");
    let listener = TcpListener::bind(addr).expect("a port");
    let addr = listener.local_addr().expect("an address");
    store.serve(listener, &Identity::load(state).expect("an identity")).expect("serves");
    (store, addr)
}

/// A leader and three shard nodes.
struct Trio {
    leader: MetadataServer,
    stores: [Option<ShardNode>; 3],
    addrs: [SocketAddr; 3],
    dir: TempDir,
}

impl Trio {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let leader_dir = dir.path().join("leader");
        let authority = CertificateAuthority::open_or_create(&leader_dir).expect("an authority");
        authority.issue_credentials(NodeId::FIRST, &leader_dir).expect("a certificate");
        let started = [1, 2, 3].map(|id| {
            let state = dir.path().join(id.to_string());
            authority.issue_credentials(NodeId(id), &state).expect("a certificate");
            // Listen on an IP address that no other test uses. No other test can then take the port while
            // this node is stopped.
            start_store(&state, SocketAddr::from(([127, 0, 53, 1], 0)))
        });
        let addrs = started.each_ref().map(|(_, addr)| *addr);
        let members = (1..).zip(addrs).map(|(id, addr)| MemberEntry { id, addr, state: None }).collect();
        let cluster = MemberList { members, has_all: true, listen: None };
        cluster.write(&leader_dir).expect("writes");
        let leader = MetadataServer::open(&options(&leader_dir, cluster)).expect("a leader");
        let trio = Self { leader, stores: started.map(|(store, _)| Some(store)), addrs, dir };
        trio.await_nodes();
        trio
    }

    fn await_nodes(&self) {
        wait_for("all nodes", || {
            self.leader.storage_nodes().iter().all(|other| other.is_reachable)
                && self.leader.pending_check().is_none()
        });
    }

    fn third_state(&self) -> PathBuf {
        self.dir.path().join("3")
    }

    fn stop_third(&mut self) {
        self.stores[2].take().expect("it runs").close().expect("closes");
    }

    fn start_third(&mut self) {
        self.stores[2] = Some(start_store(&self.third_state(), self.addrs[2]).0);
        self.await_nodes();
    }

    fn client(&self, node: NodeId) -> ShardClient {
        let identity = Identity::load(&self.dir.path().join("leader")).expect("an identity");
        ShardClient::new(node, self.addrs[usize::from(node.0) - 1], &identity).expect("a client")
    }

    fn write(&self, name: &str, policy: Policy) -> Ino {
        write(&self.leader, name, policy)
    }

    fn stripe(&self, file: Ino) -> StripeLocations {
        self.leader.find_stripe(stripe_id(&self.leader, file)).expect("a stripe")
    }

    fn assert_readable(&self, file: Ino) {
        let mut read = vec![0; LEN as usize];
        self.leader.read_stripe(self.stripe(file).stripe, 0, &mut read).expect("reads");
        assert!(read == data());
    }

    fn is_removable(&self, node: u16) -> bool {
        self.leader.drained().contains(&(NodeId(node), true))
    }
}

/// Writes a file of one stripe, as a mount does.
pub(crate) fn write(server: &MetadataServer, name: &str, policy: Policy) -> Ino {
    let ino = ino(server.propose(create(name)));
    // The server would recode a stripe that is weaker than its file's policy.
    let code = format!("{}+{}", policy.geometry.k(), policy.geometry.m());
    let settings = [
        (policy.geometry != Geometry::DEFAULT).then_some((xattr::EC, code)),
        (policy.class != Policy::default().class)
            .then(|| (xattr::DURABILITY, format!("{:?}", policy.class).to_lowercase())),
    ];
    for (name, value) in settings.into_iter().flatten() {
        server
            .propose(Op::SetXattr { ino, name: name.into(), value: value.into(), mode: XattrMode::Any })
            .expect("sets");
    }
    let stripe = server.write_stripe(policy, &data()).expect("writes");
    server.propose(commit(ino, stripe, policy, 0)).expect("commits");
    ino
}

/// Commits a whole stripe at the file offset `off`.
pub(crate) fn commit(ino: Ino, stripe: StripeId, policy: Policy, off: u64) -> Op {
    Op::Commit {
        ino,
        stripes: vec![(stripe, policy, LEN)],
        holes: Vec::new(),
        extents: vec![ExtentPut { off, ..whole(stripe) }],
        inline: Vec::new(),
        size_min: 0,
        mtime: None,
        may_exceed_quota: false,
    }
}

pub(crate) fn stripe_id(server: &MetadataServer, file: Ino) -> StripeId {
    let map = server.extents(file, 0, LEN).expect("extents");
    let Source::Stripe(id, _) = map.extents[0].source else { panic!("{map:?}") };
    id
}

/// Returns the path of the first segment file in each shard directory. `state` must be the node's only data
/// directory.
pub(crate) fn first_segments(state: &Path) -> Vec<PathBuf> {
    let disks = Disks::initial(&[state.to_owned()]);
    let all = disks.all()[0].shard_dirs().map(|(_, dir)| dir.join("seg-0000000000000000.kos"));
    all.filter(|segment| segment.exists()).collect()
}

const fn whole(stripe: StripeId) -> ExtentPut {
    ExtentPut { off: 0, len: LEN, stripe, at: 0 }
}

fn shards_on(stripe: &StripeLocations, node: u16) -> usize {
    stripe.nodes.iter().filter(|(holder, _)| holder.0 == node).count()
}

#[test]
fn a_write_that_one_node_cannot_take_is_degraded_and_recoded_later() {
    let mut trio = Trio::start();
    trio.stop_third();
    // Write three files of one stripe each. Shard placement rotates with the stripe ID, so each file's first
    // shard lands on a different node.
    let files = ["a", "b", "c"].map(|name| trio.write(name, Policy::default()));
    for file in files {
        let stripe = trio.stripe(file);
        assert_eq!(
            (stripe.geometry, shards_on(&stripe, 1), shards_on(&stripe, 2)),
            (Geometry::FOR_TWO_DIRS, 2, 2)
        );
        trio.assert_readable(file);
    }
    wait_for("the outage to be detected", || !trio.leader.storage_nodes()[2].is_reachable);
    let direct = trio.leader.assign_stripe(Policy::default());
    assert_eq!(direct.map(drop).map_err(|e| e.kind()), Err(Kind::Busy), "a mount would place it 3+3");

    trio.start_third();
    wait_for("the recoding", || {
        trio.leader.compact();
        trio.leader.counters().compact_extents.load(Ordering::Relaxed) == 3
    });
    for file in files {
        assert_eq!(trio.stripe(file).geometry, Geometry::DEFAULT);
        trio.assert_readable(file);
    }
}

#[test]
fn compaction_does_not_commit_a_stripe_that_lacks_shards() {
    let (mut trio, policy) = (Trio::start(), Policy::default());
    let file = trio.write("file", policy);
    let old = trio.stripe(file).stripe;
    let new = trio.leader.write_stripe(policy, &data()).expect("writes");
    trio.stop_third();
    let compact = Op::Compact { ino: file, stripe: (new, policy, LEN), extents: vec![whole(old)] };
    let refused = trio.leader.propose(compact).expect_err("the new stripe has four shards");
    assert!(refused.to_string().contains("would not survive"), "{refused}");
    assert_eq!(trio.stripe(file).stripe, old);
}

#[test]
fn draining_node_with_unmounted_disk_is_not_removable() {
    let mut trio = Trio::start();
    let policy = Policy { geometry: Geometry::new(1, 0).expect("a code"), ..Policy::default() };
    // Write files until node 3 has a shard. Then give node 2 one that it has to move, by writing without node 3.
    let mut files = Vec::new();
    let mut write_until_on = |trio: &Trio, node| {
        wait_for("a shard on the node", || {
            files.push(trio.write(&files.len().to_string(), policy));
            files.last().is_some_and(|&file| shards_on(&trio.stripe(file), node) == 1)
        });
    };
    write_until_on(&trio, 3);
    trio.stop_third();
    write_until_on(&trio, 2);
    let disks = Disks::initial(&[trio.third_state()]);
    let mut places = disks.all()[0].shard_dirs().map(|(_, dir)| dir);
    let has_shards = |place: &PathBuf| {
        fs::metadata(place.join("seg-0000000000000000.kos")).is_ok_and(|segment| segment.len() > 0)
    };
    let lock = places.find(has_shards).expect("a shard directory").join("lock");
    let away = trio.dir.path().join("away");
    fs::rename(&lock, &away).expect("moves");
    trio.start_third();
    wait_for("the missing shard", || trio.leader.redundancy().lost == 1);
    assert_eq!(trio.client(NodeId(3)).list(None, 1, TIMEOUT), Ok(Vec::new()));

    // Check that the drain of node 3 does not finish. To know how long to wait, also drain node 2, which has
    // more shards to move. If node 3 were able to finish, it would do so before node 2.
    [3, 2].into_iter().for_each(|node| trio.leader.drain(NodeId(node), true).expect("drains"));
    wait_for("the drain of node 2", || trio.is_removable(2));
    assert!(!trio.is_removable(3));

    trio.stop_third();
    fs::rename(&away, &lock).expect("moves");
    trio.start_third();
    wait_for("the drain of node 3", || trio.is_removable(3));
    trio.stop_third();
    files.into_iter().for_each(|file| trio.assert_readable(file));
}

/// A node that was stalled can complete a write after the leader has given up on it and reconciled the node.
#[test]
fn shards_that_arrived_late_do_not_block_a_drain() {
    let trio = Trio::start();
    // Place at most one shard on each node. Moving the first of two shards would itself cause a reconciliation.
    let policy = Policy { geometry: Geometry::new(1, 1).expect("a code"), ..Policy::default() };
    let file = trio.write("file", policy);
    let StripeLocations { stripe, nodes, .. } = trio.stripe(file);
    let placed_elsewhere = (stripe, u8::from(nodes[0].0 == NodeId(3)));
    let never_committed = (StripeId(stripe.0 + 1), 0);
    let (third, payload) = (trio.client(NodeId(3)), [7; 4096]);
    let layout = Layout::plain(policy.geometry.k() * payload.len());
    for (id, index) in [placed_elsewhere, never_committed] {
        let (header, table) = shard::frame(id, index, policy.geometry, &layout, &payload).expect("a shard");
        let put = third.put((id, index), (policy.class, policy.pin), &[&header, &payload, &table], TIMEOUT);
        put.expect("sends").done().expect("stores");
    }
    trio.leader.drain(NodeId(3), true).expect("drains");
    wait_for("the drain", || trio.is_removable(3));
    assert_eq!(third.list(None, 1, TIMEOUT), Ok(Vec::new()));
    trio.assert_readable(file);
}

#[test]
fn a_moved_shard_is_freed_only_after_the_other_shards_were_found() {
    let trio = Trio::start();
    let file = trio.write("file", Policy::default());
    let second = trio.client(NodeId(2));
    let listed = || second.list(None, 9, TIMEOUT).expect("lists");
    second.free(&listed()[..1], TIMEOUT).expect("loses a shard");
    trio.leader.drain(NodeId(3), true).expect("drains");
    wait_for("the drain", || trio.is_removable(3));
    assert_eq!(listed().len(), shards_on(&trio.stripe(file), 2));
}

#[test]
fn shards_that_missed_their_sync_are_used_when_another_node_fails() {
    let (mut trio, policy) = (Trio::start(), Policy::default());
    let file = ino(trio.leader.propose(create("file")));
    let stripe = trio.leader.write_stripe(policy, &data()).expect("writes");
    // Make the sync on node 3 fail by restarting the node and hiding its segment files. This works because a
    // restarted node reads each shard before it confirms a sync.
    trio.stop_third();
    wait_for("the outage to be detected", || !trio.leader.storage_nodes()[2].is_reachable);
    trio.start_third();
    let segments = first_segments(&trio.third_state());
    segments.iter().for_each(|path| fs::rename(path, path.with_extension("away")).expect("hides"));
    trio.leader.propose(commit(file, stripe, policy, 0)).expect("commits");
    trio.stores[1].take().expect("it runs").close().expect("closes");
    segments.iter().for_each(|path| fs::rename(path.with_extension("away"), path).expect("restores"));
    let mut read = vec![0; LEN as usize];
    wait_for("the adoption", || trio.leader.read_stripe(stripe, 0, &mut read).is_ok());
    assert!(read == data());
}

#[test]
fn mismatched_commit_leaves_the_stripe_pending() {
    let dir = tempfile::tempdir().expect("a directory");
    let (server, policy) = (crate::node(dir.path()), Policy::default());
    let file = ino(server.propose(create("file")));
    let stripe = server.write_stripe(policy, &data()).expect("writes");
    let other = Policy { geometry: Geometry::FOR_TWO_DIRS, ..policy };
    assert_eq!(server.propose(commit(file, stripe, other, 0)).expect_err("another code").kind(), Kind::Stale);
    server.propose(commit(file, stripe, policy, 0)).expect("commits");
}

#[test]
fn scrub_and_drain_count_the_bytes_of_remote_shards() {
    let trio = Trio::start();
    // With the default code, the drain would recode the stripe instead of moving its shards.
    trio.write("file", Policy { geometry: Geometry::new(3, 3).expect("a code"), ..Policy::default() });
    let counters = trio.leader.counters();
    trio.leader.scrub();
    wait_for("the scrub", || counters.scrub_passes.load(Ordering::Relaxed) == 1);
    let shards = counters.scrub_shards.load(Ordering::Relaxed);
    assert!(counters.scrub_bytes.load(Ordering::Relaxed) > shards * LEN / 3);
    trio.leader.drain(NodeId(3), true).expect("drains");
    wait_for("two shards to be read and written", || {
        counters.rebuild_bytes.load(Ordering::Relaxed) > 4 * LEN / 3
    });
}

#[test]
fn compaction_does_not_commit_a_stripe_that_depends_on_one_disk() {
    let (dir, policy) = (tempfile::tempdir().expect("a directory"), Policy::default());
    let data_dirs = ["a", "b", "c"].map(|name| dir.path().join(name)).to_vec();
    data_dirs.iter().for_each(|dir| fs::create_dir(dir).expect("creates"));
    let options = NodeOptions { data_dirs, ..options(dir.path(), MemberList::default()) };
    let compact = |server: &MetadataServer, ino| {
        let new = server.write_stripe(policy, &data()).expect("writes");
        let extents = vec![whole(stripe_id(server, ino))];
        server.propose(Op::Compact { ino, stripe: (new, policy, LEN), extents })
    };
    let server = MetadataServer::open(&options).expect("opens");
    let file = write(&server, "file", policy);
    compact(&server, file).expect("all disks work");
    server.close().expect("closes");
    let shards = options.data_dirs[2].join("shards");
    fs::remove_dir_all(&shards).and_then(|()| fs::write(&shards, "")).expect("breaks the disk");
    let server = MetadataServer::open(&options).expect("opens");
    let refused = compact(&server, file).expect_err("two disks hold three shards each");
    assert!(refused.to_string().contains("would not survive"), "{refused}");
}

/// Node 3 gets the layout of a legacy cluster's leader, whose shards are in the replica directory.
#[test]
fn shards_of_a_former_leader_move_to_its_node() {
    let mut trio = Trio::start();
    let (file, state) = (trio.write("file", Policy::default()), trio.third_state());
    trio.stop_third();
    trio.stores[1].take().expect("it runs").close().expect("closes");
    fs::create_dir_all(state.join("first")).expect("mkdir");
    fs::rename(state.join("shards"), state.join("first/shards")).expect("moves");
    fs::remove_dir_all(state.join("meta")).expect("removes");
    trio.stores[2] = Some(start_store(&state, trio.addrs[2]).0);
    trio.assert_readable(file);
    let old = first_segments(&state.join("first"));
    assert!(
        !old.is_empty()
            && old.iter().all(|path| fs::read(path).expect("reads").iter().all(|byte| *byte == 0))
    );
}
