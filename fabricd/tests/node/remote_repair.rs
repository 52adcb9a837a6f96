//! Tests that nodes rebuild, move and verify shards without sending them through the leader.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fabricd::{MetadataServer, ShardNode};
use kos_rpc::{
    CertificateAuthority, Identity, MemberEntry, MemberList, RepairTask, ShardClient, ShardName, ShardSource,
};
use kos_types::fabric::{Files as _, Stripes as _};
use kos_types::{Class, ExtentPut, Fabric as _, Geometry, NodeId, Op, Pin, Policy, StripeId};
use tempfile::TempDir;

use crate::batches::{create, ino};
use crate::redundancy::{data, first_segments, options, stripe_id, write};
use crate::wait_for;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A leader that stores no shards itself, and four storage nodes with the IDs 2 to 5.
pub(crate) struct Cluster {
    pub(crate) leader: MetadataServer,
    pub(crate) clients: Vec<ShardClient>,
    stores: Vec<ShardNode>,
    pub(crate) dir: TempDir,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let leader_dir = dir.path().join("2/leader");
        fs::create_dir_all(&leader_dir).expect("creates");
        let authority = CertificateAuthority::open_or_create(&leader_dir).expect("an authority");
        authority.issue_credentials(NodeId::FIRST, &leader_dir).expect("a certificate");
        let identity = Identity::load(&leader_dir).expect("an identity");
        let (mut list, mut stores, mut clients) = (MemberList::default(), Vec::new(), Vec::new());
        for id in 2..=5_u8 {
            let (state, node) = (dir.path().join(id.to_string()), NodeId(id.into()));
            authority.issue_credentials(node, &state).expect("a certificate");
            let mut store = ShardNode::open(&options(&state, MemberList::default())).expect("opens");
            let listener = TcpListener::bind(format!("127.0.54.{id}:0")).expect("a port");
            let addr = listener.local_addr().expect("an address");
            store.serve(listener, &Identity::load(&state).expect("an identity")).expect("serves");
            list.members.push(MemberEntry { id: node.0, addr, state: (id == 2).then_some(state) });
            clients.push(ShardClient::new(node, addr, &identity).expect("a client"));
            stores.push(store);
        }
        list.has_all = true;
        list.write(&leader_dir).expect("writes");
        let leader = MetadataServer::open(&options(&leader_dir, list)).expect("a leader");
        wait_for("all nodes", || {
            leader.storage_nodes().iter().all(|node| node.is_reachable) && leader.pending_check().is_none()
        });
        Self { leader, clients, stores, dir }
    }

    fn write(&self, count: usize) -> Vec<StripeId> {
        let one = |number: usize| {
            stripe_id(&self.leader, write(&self.leader, &number.to_string(), Policy::default()))
        };
        (0..count).map(one).collect()
    }

    fn shards(&self, nth: usize) -> Vec<ShardName> {
        self.clients[nth].list(None, 1000, TIMEOUT).expect("lists")
    }

    /// Scrubs until the given number of shards has been repaired. One pass skips the shards of a slow node.
    fn scrub_and_repair(&self, shards: usize) {
        let counters = self.leader.counters();
        wait_for("the repair", || {
            let passes = counters.scrub_passes.load(Ordering::Relaxed);
            self.leader.scrub();
            wait_for("the scrub", || counters.scrub_passes.load(Ordering::Relaxed) > passes);
            wait_for("full redundancy", || self.leader.redundancy().is_full());
            counters.shards_repaired.load(Ordering::Relaxed) >= shards as u64
        });
    }

    /// Replaces the leader, whose successor compares all nodes' shards with the metadata.
    fn with_new_leader(self) -> Self {
        let state = self.dir.path().join("2/leader");
        self.leader.close().expect("closes");
        let leader = MetadataServer::open(&options(&state, MemberList::load(&state).expect("the members")));
        Self { leader: leader.expect("opens"), ..self }
    }

    fn assert_readable(&self, stripes: &[StripeId]) {
        let data = data();
        for &stripe in stripes {
            let mut read = vec![0; data.len()];
            self.leader.read_stripe(stripe, 0, &mut read).expect("reads");
            assert!(read == data);
        }
    }
}

#[test]
fn scrub_rebuild_and_drain_bypass_the_leader() {
    // On an overloaded machine a node can time out, and the leader then rightly does the work itself.
    assert!((0..3).any(|_| repairs_bypass_the_leader()));
}

/// Repairs one node, drains another and verifies the data. Returns whether the leader read little of it.
fn repairs_bypass_the_leader() -> bool {
    let mut cluster = Cluster::start();
    let (stripes, lost) = (cluster.write(12), cluster.shards(1));
    cluster.clients[1].free(&lost, TIMEOUT).expect("loses its shards");
    cluster.scrub_and_repair(lost.len());
    cluster.leader.drain(NodeId(5), true).expect("drains");
    wait_for("the drain", || {
        cluster.leader.drained().contains(&(NodeId(5), true)) && cluster.leader.redundancy().is_full()
    });
    // The leader reads only headers. A scrub through the leader would alone read 1.5 times the data.
    let read = |leader: &MetadataServer| leader.bytes_read_by_tier().map(|(_, bytes)| bytes).sum::<u64>();
    let (by_repairs, size) = (read(&cluster.leader), (stripes.len() * data().len()) as u64);

    // With two nodes left, each read needs all the rebuilt and moved shards that they store.
    cluster.stores.truncate(2);
    cluster.assert_readable(&stripes);
    assert!(read(&cluster.leader) >= by_repairs + size, "the counter includes reads from other nodes");
    by_repairs < size
}

#[test]
fn rebuild_from_damaged_or_too_few_sources_stores_nothing() {
    let cluster = Cluster::start();
    let stripe = cluster.write(1)[0];
    let held = |nth: usize| {
        let (node, addr) = (cluster.clients[nth].node(), cluster.clients[nth].addr());
        cluster.shards(nth).into_iter().map(move |(_, index)| ShardSource { index, node, addr })
    };
    let (before, sources) = (cluster.shards(0), (1..4).flat_map(held).collect::<Vec<_>>());
    let refusal = |index, sources: &[ShardSource]| {
        let task = RepairTask::Rebuild {
            shard: (stripe, index),
            class: Class::Disk,
            pin: Pin::None,
            sources: sources.to_vec(),
        };
        cluster.clients[0].repair(task, TIMEOUT).expect("sends").repaired().expect_err("refused").to_string()
    };
    let index = sources[0].index;
    refusal(index, &[]);
    refusal(index, &sources[1..4]);
    refusal(6, &sources);
    assert!(refusal(index, &[sources[0]; 21]).contains("too many sources"));
    for segment in first_segments(&cluster.dir.path().join("3")) {
        let file = fs::File::options().write(true).open(segment).expect("opens");
        if file.metadata().expect("its size").len() > 30_000 {
            file.write_all_at(b"damage", 20_000).expect("writes");
        }
    }
    wait_for("the refusal", || refusal(index, &sources[..1]).contains("hash mismatch"));
    assert_eq!(cluster.shards(0), before);
    cluster.scrub_and_repair(1);
    cluster.assert_readable(&[stripe]);
}

#[test]
fn new_leader_of_many_stripes_finds_their_defects_in_the_background() {
    let mut cluster = Cluster::start();
    let policy = Policy { geometry: Geometry::new(1, 0).expect("a code"), ..Policy::default() };
    let write = |_| (cluster.leader.write_stripe(policy, b"x").expect("writes"), policy, 1);
    let stripes: Vec<_> = (0..1100).map(write).collect();
    let extents =
        (0..).zip(&stripes).map(|(off, &(stripe, ..))| ExtentPut { off, len: 1, stripe, at: 0 }).collect();
    let ino = ino(cluster.leader.propose(create("file")));
    let commit = Op::Commit {
        ino,
        stripes,
        holes: Vec::new(),
        extents,
        inline: Vec::new(),
        size_min: 0,
        mtime: None,
        may_exceed_quota: false,
    };
    cluster.leader.propose(commit).expect("commits");
    let on_last_node = cluster.shards(3).len() as u64;
    cluster.leader.close().expect("closes");
    cluster.stores.truncate(3);

    let state = cluster.dir.path().join("2/leader");
    let leader = MetadataServer::open(&options(&state, MemberList::load(&state).expect("the members")))
        .expect("opens");
    // The leader must not claim to have checked the stripes before it knows their defects.
    wait_for("the check", || leader.pending_check().is_none());
    assert!(on_last_node > 0 && leader.redundancy().under_replicated >= on_last_node);
    wait_for("the exact count", || leader.redundancy().under_replicated == on_last_node);
}

#[test]
fn comparison_finds_missing_and_orphaned_shards_in_any_range() {
    let mut cluster = Cluster::start();
    // Each leader takes its stripe IDs from another range.
    let mut stripes = cluster.write(2);
    cluster = cluster.with_new_leader();
    stripes.push(stripe_id(&cluster.leader, write(&cluster.leader, "later", Policy::default())));
    cluster = cluster.with_new_leader();
    let orphan = cluster.leader.write_stripe(Policy::default(), &data()).expect("writes");
    let lost = cluster.shards(1).into_iter().filter(|(id, _)| [stripes[0], stripes[2]].contains(id));
    let lost: Vec<_> = lost.collect();
    cluster.clients[1].free(&lost, TIMEOUT).expect("loses shards");

    let cluster = cluster.with_new_leader();
    wait_for("the repair and the cleanup", || {
        let all: Vec<_> = (0..4).flat_map(|nth| cluster.shards(nth)).collect();
        all.len() == 6 * stripes.len()
            && all.iter().all(|(id, _)| *id != orphan)
            && cluster.leader.redundancy().is_full()
    });
    wait_for("the count", || {
        cluster.leader.counters().shards_repaired.load(Ordering::Relaxed) == lost.len() as u64
    });
    cluster.assert_readable(&stripes);
}

#[test]
fn counts_follow_a_deletion_while_a_node_is_unreachable() {
    let mut cluster = Cluster::start();
    cluster.write(3);
    cluster.stores.truncate(3);
    wait_for("the outage", || cluster.leader.redundancy().under_replicated == 3);
    let file = cluster.leader.lookup(kos_types::ROOT, b"0").expect("exists").ino;
    let set = kos_types::SetAttr { size: Some(kos_types::SetSize { size: 0 }), ..Default::default() };
    cluster.leader.propose(Op::SetAttr { ino: file, set }).expect("truncates");
    cluster.leader.collect().expect("collects");
    wait_for("the new count", || cluster.leader.redundancy().under_replicated == 2);
}
