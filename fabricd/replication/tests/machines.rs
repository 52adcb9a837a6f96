//! Tests replication with several replicas in one process, using real databases and a simulated network that
//! can be partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{ClusterEntry, ClusterMachine, ClusterState, MachineDetails, MachineRole};
use kos_replication::{
    Divergence, LeaderHandle, Lineage, OfflineReplica, Replica, ReplicaConfig, ReplicaRole,
    ReplicationTransport, set_aside,
};
use kos_types::lease::ClientClock;
use kos_types::{Error, Kind, NodeId, Result, lock};
use rocksdb::{IteratorMode, Options, WriteBatch};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(60);
/// The largest payload that the real transport carries.
const FRAME_BYTES: usize = (4 << 20) + 8192;
/// The encodings of three kinds of message. The kind is the third byte, after the cluster's ID and the sender.
const REPLICATE: u8 = 1;
const CREATE_CHECKPOINT: u8 = 3;
const SMALL_FRAME_BYTES: usize = 4200;

#[derive(Default)]
struct Switch {
    machines: Mutex<BTreeMap<NodeId, Weak<Replica>>>,
    cut_off: Mutex<BTreeSet<NodeId>>,
    /// If set, the network delivers only the messages that the given thread sends.
    only_from: Mutex<Option<thread::ThreadId>>,
    /// The machines to which every change gets lost, although other messages arrive.
    losing_changes: Mutex<BTreeSet<NodeId>>,
    /// The links that lose every message with a payload or a response of more than `SMALL_FRAME_BYTES`.
    losing_large_frames: Mutex<BTreeSet<[NodeId; 2]>>,
    /// The machines that have started a resync.
    resynced: Mutex<BTreeSet<NodeId>>,
}

struct TestTransport {
    own: NodeId,
    switch: Arc<Switch>,
}

impl ReplicationTransport for TestTransport {
    fn call(
        &self,
        node: NodeId,
        message: &[u8],
        data: &[u8],
        _limit: Duration,
    ) -> Result<(Vec<u8>, Vec<u8>)> {
        match message[2] {
            REPLICATE if !data.is_empty() && lock(&self.switch.losing_changes).contains(&node) => {
                return Err(Error::new(Kind::TimedOut, "the change is lost"));
            }
            CREATE_CHECKPOINT => drop(lock(&self.switch.resynced).insert(self.own)),
            _ => {}
        }
        let link = [self.own.min(node), self.own.max(node)];
        let bytes_max = if lock(&self.switch.losing_large_frames).contains(&link) {
            SMALL_FRAME_BYTES
        } else {
            FRAME_BYTES
        };
        if data.len() > bytes_max {
            return Err(Error::new(Kind::TimedOut, "the frame is too large"));
        }
        let is_cut = |node: &NodeId| lock(&self.switch.cut_off).contains(node);
        let peer = lock(&self.switch.machines).get(&node).and_then(Weak::upgrade);
        let is_held = lock(&self.switch.only_from).is_some_and(|only| only != thread::current().id());
        let peer = peer.filter(|_| !is_held && !is_cut(&self.own) && !is_cut(&node));
        let answer = peer
            .ok_or_else(|| Error::new(Kind::TimedOut, "it does not answer"))?
            .handle_message(message, data)?;
        if is_cut(&self.own) || is_cut(&node) || bytes_max == SMALL_FRAME_BYTES && answer.1.len() > bytes_max
        {
            return Err(Error::new(Kind::TimedOut, "its answer is lost"));
        }
        Ok(answer)
    }
}

struct TestMachine {
    node: NodeId,
    dir: TempDir,
    replica: Option<Arc<Replica>>,
    roles: Option<Receiver<ReplicaRole>>,
    leader_term: Option<u64>,
}

fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_wal_ttl_seconds(600);
    options
}

impl TestMachine {
    fn new(number: u16, switch: &Arc<Switch>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut machine = Self { node: NodeId(number), dir, replica: None, roles: None, leader_term: None };
        machine.start(switch);
        machine
    }

    fn start(&mut self, switch: &Arc<Switch>) {
        let mut started = None;
        // Retry the start until the database is free. A request to this machine's previous `Replica` may
        // still be running, which keeps the database open.
        wait("the database to be closed", || {
            let config = ReplicaConfig {
                node_id: self.node,
                dir: self.dir.path().into(),
                options: options(),
                network: Arc::new(TestTransport { own: self.node, switch: Arc::clone(switch) }),
                bootstraps: false,
                shards_only: [].into(),
                pack_cluster_files: |_| Ok(b"packed".to_vec()),
                copy_raft_state: |dir| {
                    let state = std::fs::read(dir.join("raft.json")).expect("reads");
                    kos_types::atomic_file::write(&dir.join("copy"), "raft.json", state).expect("writes");
                },
            };
            started = Some(Replica::start(config));
            !matches!(&started, Some(Err(e)) if e.to_string().contains("lock hold by current process"))
        });
        let (replica, roles) = started.expect("tried").expect("starts");
        let replica = Arc::new(replica);
        lock(&switch.machines).insert(self.node, Arc::downgrade(&replica));
        (self.replica, self.roles, self.leader_term) = (Some(replica), Some(roles), None);
    }

    fn stop(&mut self) {
        self.replica = None;
    }

    fn replica(&self) -> &Replica {
        self.replica.as_ref().expect("it runs")
    }

    fn poll_roles(&mut self) {
        for role in self.roles.iter().flat_map(Receiver::try_iter) {
            match role {
                ReplicaRole::Leader { term, .. } => self.leader_term = Some(term),
                ReplicaRole::Follower => self.leader_term = None,
                ReplicaRole::Failed(why) => panic!("{why}"),
            }
        }
    }

    fn leader_handle(&self) -> LeaderHandle {
        self.replica().leader_handle(self.leader_term.unwrap_or_default())
    }

    /// Writes `key` on this machine and waits for replication, as a client's request would.
    fn write_key(&self, key: u64) -> Result<()> {
        self.write_value(key, b"value")
    }

    fn write_value(&self, key: u64, value: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.put(key.to_be_bytes(), value);
        let lead = self.leader_handle();
        let tables = lead.replica_db()?;
        let write = |batch| tables.db().write(batch).map_err(|e| Error::new(Kind::Io, e.to_string()));
        lead.write(batch, write)?;
        lead.await_replication(false, Duration::from_secs(5))
    }

    fn keys(&self) -> Option<Vec<u64>> {
        let tables = self.replica().replica_db().ok()?;
        let pairs = tables.db().iterator(IteratorMode::Start).map(|pair| pair.expect("reads").0);
        Some(pairs.filter_map(|key| Some(u64::from_be_bytes((*key).try_into().ok()?))).collect())
    }
}

fn wait(what: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < LIMIT, "waited for {what}");
        thread::sleep(Duration::from_millis(10));
    }
    began.elapsed()
}

fn leader(machines: &mut [TestMachine], not: Option<usize>) -> usize {
    let mut found = None;
    wait("a leader", || {
        let runs = |machine: &TestMachine| machine.replica.is_some();
        machines.iter_mut().filter(|machine| runs(machine)).for_each(TestMachine::poll_roles);
        found = (0..machines.len())
            .filter(|nth| Some(*nth) != not && runs(&machines[*nth]) && machines[*nth].leader_term.is_some())
            // A partitioned leader may not know that it was replaced, so choose the highest term.
            .max_by_key(|nth| machines[*nth].leader_term);
        found.is_some()
    });
    found.expect("a leader")
}

/// Writes `key`, retrying with the current leader until it succeeds. Returns the index of that leader.
fn write_key(machines: &mut [TestMachine], not: Option<usize>, key: u64) -> usize {
    let mut asked = 0;
    wait("a change", || {
        asked = leader(machines, not);
        machines[asked].write_key(key).is_ok()
    });
    asked
}

fn cluster(count: u16, switch: &Arc<Switch>) -> Vec<TestMachine> {
    cluster_of_version(3, count, switch)
}

fn cluster_of_version(speaks: u32, count: u16, switch: &Arc<Switch>) -> Vec<TestMachine> {
    let about = MachineDetails { speaks, ..MachineDetails::default() };
    let mut record = ClusterState::new(7, NodeId::FIRST, "1".to_owned(), about.clone());
    for number in 2..=count {
        let known =
            ClusterMachine { key: number.to_string(), state: MachineRole::Member, about: about.clone() };
        record.machines.insert(NodeId(number), known);
    }
    let mut machines = vec![TestMachine::new(1, switch)];
    machines[0].replica().bootstrap(&record).expect("begins");
    leader(&mut machines, None);
    (0..500).for_each(|key| machines[0].write_key(key).expect("alone"));
    machines.extend((2..=count).map(|number| TestMachine::new(number, switch)));
    await_in_sync(&mut machines, count.into());
    machines
}

/// Waits until `count` replicas are in sync and all machines have the same keys.
fn await_in_sync(machines: &mut [TestMachine], count: usize) {
    let leader = leader(machines, None);
    let took = wait("replicas in sync", || {
        machines.iter_mut().for_each(TestMachine::poll_roles);
        let record = machines[leader].replica().cluster_state().expect("a record");
        let votes = |machine: &TestMachine| count < 3 || machine.replica().voters() == record.copies;
        record.in_sync.len() == count && record.in_sync == record.copies && machines.iter().all(votes)
    });
    eprintln!("{count} replicas were in sync after {took:?}");
    wait("equal replicas", || {
        let first = machines[0].keys();
        first.is_some() && machines.iter().all(|machine| machine.keys() == first)
    });
}

#[test]
fn acknowledged_writes_survive_any_leader_failure() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let mut acknowledged: BTreeSet<u64> = (0..500).collect();
    let mut key = 1000;
    for round in 0..6 {
        let (mut first, began) = (0, Instant::now());
        for _ in 0..1000 {
            first = write_key(&mut machines, None, key);
            acknowledged.insert(key);
            key += 1;
        }
        eprintln!("1000 changes one after the other took {:?}", began.elapsed());
        let began = Instant::now();
        match round % 3 {
            0 => {
                lock(&switch.cut_off).insert(machines[first].node);
            }
            1 => machines[first].stop(),
            _ => {
                let stopping = machines[first].replica.clone().expect("it runs");
                stopping.step_down(Duration::from_secs(5));
            }
        }
        let next = write_key(&mut machines, Some(first), key);
        acknowledged.insert(key);
        key += 1;
        eprintln!("round {round}: a new leader answered after {:?}", began.elapsed());
        if round % 3 == 0 {
            // The partitioned machine still believes that it is the leader, but its writes must fail.
            assert!(machines[first].write_key(key).is_err(), "no follower has the change");
            key += 1;
        }
        lock(&switch.cut_off).clear();
        if round % 3 > 0 {
            machines[first].stop();
            machines[first].start(&switch);
        }
        await_in_sync(&mut machines, 3);
        let keys: BTreeSet<u64> = machines[next].keys().expect("tables").into_iter().collect();
        assert!(
            acknowledged.is_subset(&keys),
            "{:?} are lost",
            acknowledged.difference(&keys).collect::<Vec<_>>()
        );
    }
}

#[test]
fn ordinary_failover_sets_no_replica_aside() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let old = write_key(&mut machines, None, 1000);
    lock(&switch.cut_off).insert(machines[old].node);
    assert!(machines[old].write_key(1001).is_err(), "no other machine has the change");
    write_key(&mut machines, Some(old), 1002);
    lock(&switch.cut_off).clear();
    await_in_sync(&mut machines, 3);
    assert_eq!(set_aside::list(machines[old].dir.path()).expect("lists"), []);
}

#[test]
fn two_machines_transfer_leadership_and_keep_synced_writes_across_restart() {
    let switch = Arc::default();
    let mut machines = cluster(2, &switch);
    machines[0].write_key(7777).expect("both are there");
    machines[0].leader_handle().await_replication(true, LIMIT).expect("both disks work");
    let replica = machines[0].replica.take().expect("it runs");
    replica.step_down(Duration::from_secs(5));
    leader(&mut machines, Some(0));
    machines[1].write_key(8888).expect("the new leader works alone");
    drop(replica);
    machines[1].stop();
    for machine in &mut machines {
        machine.start(&switch);
    }
    await_in_sync(&mut machines, 2);
    let keys = machines[0].keys().expect("tables");
    assert!(keys.contains(&7777) && keys.contains(&8888));
    let gone = ClusterEntry::State { node: machines[0].node, state: MachineRole::Drained, now: 1 };
    assert_eq!(machines[0].replica().propose(&gone, LIMIT), Ok(()), "any machine may propose");
}

#[test]
fn late_joiner_gets_replica_and_vote() {
    let switch = Arc::default();
    let mut machines = cluster(2, &switch);
    machines.push(TestMachine::new(3, &switch));
    let machine = ClusterMachine {
        key: String::new(),
        state: MachineRole::Member,
        about: MachineDetails { speaks: 3, ..MachineDetails::default() },
    };
    let joins = ClusterEntry::Machine { node: NodeId(3), machine };
    assert_eq!(machines[0].replica().propose(&joins, LIMIT), Ok(()));
    await_in_sync(&mut machines, 3);
}

#[test]
fn leader_distinguishes_reboot_from_restart() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    await_in_sync(&mut machines, 3);
    let first = write_key(&mut machines, None, 1);
    let [rebooted, restarted] = [(first + 1) % 3, (first + 2) % 3];
    for nth in [restarted, rebooted] {
        machines[nth].stop();
        if nth == rebooted {
            std::fs::write(machines[nth].dir.path().join("sure-since"), "an earlier boot").expect("writes");
        }
        machines[nth].start(&switch);
        write_key(&mut machines, None, 2 + nth as u64);
        await_in_sync(&mut machines, 3);
    }
    let [rebooted, restarted] = [rebooted, restarted].map(|nth| machines[nth].node);
    wait("reboot detection", || machines.iter().any(|machine| machine.replica().has_rebooted(rebooted)));
    assert!(machines.iter().all(|machine| !machine.replica().has_rebooted(restarted)));
}

#[test]
fn leader_that_was_elected_after_a_reboot_records_that_it_is_up_to_date() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let records: Vec<_> = machines.iter().map(|machine| machine.dir.path().join("sure-since")).collect();
    machines.iter_mut().for_each(TestMachine::stop);
    records.iter().for_each(|record| std::fs::write(record, "an earlier boot").expect("writes"));
    machines.iter_mut().for_each(|machine| machine.start(&switch));
    write_key(&mut machines, None, 1);
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").expect("reads");
    wait("the boot IDs", || {
        records.iter().all(|record| std::fs::read(record).is_ok_and(|text| text == boot))
    });
}

#[test]
fn large_change_is_sent_in_parts_without_a_resync() {
    let switch: Arc<Switch> = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    lock(&switch.resynced).clear();
    let value: Vec<u8> = (0..9 << 20).map(|at: u32| (at % 251) as u8).collect();
    wait("the large change", || machines[first].write_value(1000, &value).is_ok());
    await_in_sync(&mut machines, 3);
    for machine in &machines {
        let stored = machine.replica().replica_db().expect("is open").db().get(1000_u64.to_be_bytes());
        assert!(stored.expect("reads").as_ref() == Some(&value));
    }
    assert!(lock(&switch.resynced).is_empty());
}

#[test]
fn follower_without_progress_is_named_and_resynced() {
    let switch: Arc<Switch> = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let stuck = machines[(first + 1) % 3].node;
    lock(&switch.losing_changes).insert(stuck);
    // The resync waits for this lock, so the report stays until the test has seen it.
    let resynced = lock(&switch.resynced);
    write_key(&mut machines, None, 1000);
    let problem = || machines[first].leader_handle().redundancy_problem().unwrap_or_default();
    wait("the report", || problem().contains(&format!("{} makes no progress", stuck.name())));
    drop(resynced);
    await_in_sync(&mut machines, 3);
    assert!(
        !machines[first].leader_handle().redundancy_problem().unwrap_or_default().contains("no progress")
    );
}

#[test]
fn leader_that_loses_large_frames_acknowledges_nothing_and_hands_over() {
    let switch: Arc<Switch> = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let faulty = machines[first].node;
    let links = machines.iter().map(|other| [faulty.min(other.node), faulty.max(other.node)]);
    lock(&switch.losing_large_frames).extend(links);
    assert!(machines[first].write_value(1000, &[7; 20_000]).is_err());
    let second = write_key(&mut machines, Some(first), 1001);
    assert_eq!(machines[second].replica().voters().len(), 3);
    machines[first].stop();
    write_key(&mut machines, Some(first), 1002);
}

#[test]
fn followers_that_cannot_reach_each_other_are_named_until_the_link_is_repaired() {
    let switch: Arc<Switch> = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let mut followers = [1, 2].map(|step| machines[(first + step) % 3].node);
    followers.sort_unstable();
    lock(&switch.losing_large_frames).insert(followers);
    let handle = machines[first].leader_handle();
    let expected = format!("{} and {} cannot exchange", followers[0].name(), followers[1].name());
    wait("the report", || handle.redundancy_problem().is_some_and(|problem| problem.starts_with(&expected)));
    assert!(!handle.can_fail_over());
    lock(&switch.losing_large_frames).clear();
    wait("the repair", || handle.can_fail_over());
}

#[test]
fn version_rises_only_when_all_machines_and_mounts_support_it() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let (lead, absent) = (machines[first].leader_handle(), machines[(first + 1) % 3].node);
    let version = || lead.cluster_state().expect("a record").version;
    wait("the week to start", || lead.pending_upgrade().expect("version 3").seconds_left.is_some());
    lead.set_oldest_mount(3);
    assert_eq!(lead.finalize_upgrade().map_err(|e| e.kind()), Err(Kind::Busy));
    lead.set_oldest_mount(4);
    lock(&switch.cut_off).insert(absent);
    let refused = lead.finalize_upgrade().expect_err("a machine does not answer");
    assert!(refused.step().contains(&absent.name()), "{refused}");
    assert_eq!(version(), 3);
    lock(&switch.cut_off).clear();
    wait("the upgrade to finish", || lead.finalize_upgrade().is_ok());
    wait("version 4", || version() == 4);
    assert_eq!(lead.pending_upgrade(), None);
}

#[test]
fn majority_raises_version_1_and_the_absent_machine_catches_up() {
    let switch = Arc::default();
    let mut machines = cluster_of_version(1, 3, &switch);
    let first = leader(&mut machines, None);
    let (lead, absent) = (machines[first].leader_handle(), &machines[(first + 1) % 3]);
    lock(&switch.cut_off).insert(absent.node);
    wait("the new version", || lead.raise_to_minimum().is_ok());
    lock(&switch.cut_off).clear();
    wait("the absent machine", || absent.replica().cluster_state().is_some_and(|state| state.version == 4));
}

#[test]
fn drained_leader_gives_up_its_replica_and_its_vote() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let node = machines[first].node;
    let drains = ClusterEntry::State { node, state: MachineRole::Drained, now: 1 };
    assert_eq!(machines[first].replica().propose(&drains, LIMIT), Ok(()));
    wait("a successor", || {
        machines[first].replica().send_cluster_files(b"cluster files");
        leader(&mut machines, None) != first
    });
    let next = leader(&mut machines, Some(first));
    wait("the replica and the vote to go", || !machines[next].leader_handle().depends_on(node));
    machines[first].stop();
    write_key(&mut machines, Some(first), 9000);
}

#[test]
fn leader_with_paused_clock_distrusts_its_lease() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = write_key(&mut machines, None, 1000);
    let lead = machines[first].leader_handle();
    let clock = |sent| ClientClock { client: 7, sent };
    lead.confirm_leadership(clock(0), LIMIT).expect("it leads");
    lock(&switch.cut_off).insert(machines[first].node);
    // Simulate a leader whose clock was paused. The client's clock has advanced by an hour, while the
    // leader's own clock says that its lease is still valid.
    let (later, limit) = (clock(3_600_000_000), Duration::from_millis(500));
    assert!(lead.await_replication_for(Some(later), limit).is_err(), "it answers a read");
    assert!(lead.confirm_leadership(later, limit).is_err(), "it renews a session");
}

#[test]
fn first_replica_survives_a_restart_before_its_first_term() {
    let (switch, dir) = (Arc::<Switch>::default(), tempfile::tempdir().expect("a directory"));
    let standalone = rocksdb::DB::open(&options(), dir.path().join("meta")).expect("opens");
    standalone.put(5_u64.to_be_bytes(), b"value").expect("writes");
    drop(standalone);
    let network = Arc::new(TestTransport { own: NodeId::FIRST, switch: Arc::clone(&switch) });
    let config = ReplicaConfig {
        node_id: NodeId::FIRST,
        dir: dir.path().into(),
        options: options(),
        network,
        bootstraps: true,
        shards_only: [].into(),
        pack_cluster_files: |_| Ok(Vec::new()),
        copy_raft_state: |_| {},
    };
    drop(Replica::start(config).expect("starts"));
    let mut machine = TestMachine { node: NodeId::FIRST, dir, replica: None, roles: None, leader_term: None };
    machine.start(&switch);
    assert_eq!(machine.keys(), Some(vec![5]));
}

#[test]
fn database_without_a_history_is_set_aside_and_protects_its_shards() {
    let switch = Arc::default();
    let mut machines = cluster(2, &switch);
    wait("the cluster state", || machines[0].leader_handle().divergence(|_| false) == Ok(Divergence::None));
    machines[1].stop();
    let _previous = std::mem::replace(&mut machines[1].dir, tempfile::tempdir().expect("a directory"));
    rocksdb::DB::open(&options(), machines[1].dir.path().join("meta"))
        .and_then(|db| db.put(b"only", b"copy"))
        .expect("writes");
    // Block the messages of all other threads, so that the starting machine does not receive the cluster
    // state yet.
    *lock(&switch.only_from) = Some(thread::current().id());
    machines[1].start(&switch);
    assert_eq!(machines[0].leader_handle().divergence(|_| false), Ok(Divergence::Unknown));
    *lock(&switch.only_from) = None;
    wait("the machine's summary", || {
        machines[0].leader_handle().divergence(|_| false) == Ok(Divergence::Found)
    });
    await_in_sync(&mut machines, 2);
    let items = set_aside::list(machines[1].dir.path()).expect("lists");
    let kept = rocksdb::DB::open(&options(), &items[0].path).and_then(|db| db.get(b"only"));
    assert_eq!(kept, Ok(Some(b"copy".to_vec())));
}

#[test]
fn recovery_gets_the_leaders_files_and_sets_aside_a_replica_of_a_reused_term() {
    let switch = Arc::default();
    let machines = cluster(1, &switch);
    let dir = tempfile::tempdir().expect("a directory");
    let network = TestTransport { own: NodeId(2), switch };
    let replica =
        OfflineReplica { node_id: NodeId(2), dir: dir.path(), options: &options(), network: &network };
    let cluster_state = machines[0].replica().cluster_state().expect("a cluster state");
    let mut summary = replica.survey(&cluster_state).expect("asks").remove(0);
    assert_eq!(summary.cluster_files, b"packed");
    std::fs::create_dir(dir.path().join("meta")).expect("a replica");
    for (lineage, kept) in [(summary.lineage, 0), (Lineage { id: 1, ..summary.lineage }, 1)] {
        summary.lineage = lineage;
        replica.adopt(NodeId(1), &summary).expect("downloads");
        assert_eq!(set_aside::list(dir.path()).expect("lists").len(), kept);
    }
}

#[test]
fn returned_replica_is_used_deleted_or_set_aside() {
    let switch = Arc::default();
    let machines = cluster(1, &switch);
    let (dir, network) =
        (tempfile::tempdir().expect("a directory"), TestTransport { own: NodeId(2), switch });
    let returned = dir.path().join("returned-3");
    let (options, cluster_state) =
        (options(), machines[0].replica().cluster_state().expect("a cluster state"));
    let replica =
        OfflineReplica { node_id: NodeId(2), dir: dir.path(), options: &options, network: &network };
    let come_back = || {
        let source = replica.survey(&cluster_state).expect("asks").remove(0);
        OfflineReplica { dir: &returned, ..replica }.adopt(NodeId(1), &source).expect("downloads");
    };
    let absorb = || {
        replica.absorb_returned().expect("absorbs");
        assert!(!returned.exists());
        (
            replica.summary((*cluster_state).clone()).expect("reads").last,
            set_aside::list(dir.path()).expect("lists"),
        )
    };
    come_back();
    let (last, kept) = absorb();
    assert!(last.number > 0 && kept.is_empty(), "the machine had no other replica");
    come_back();
    assert_eq!(absorb(), (last, Vec::new()), "the machine's replica has the same changes");

    come_back();
    let undone = rocksdb::DB::open(&options, returned.join("meta")).expect("opens");
    // The key `u` holds the lineage, which a recovery changes.
    undone.put(b"only", b"copy").and_then(|()| undone.put(b"u", [9; 16])).expect("writes");
    drop(undone);
    set_aside::shard_dir(&returned).expect("creates");
    let (after, kept) = absorb();
    assert_eq!((after, kept.len()), (last, 2));
    let path = &kept.iter().find(|item| set_aside::is_replica(&item.path)).expect("a replica").path;
    assert_eq!(rocksdb::DB::open(&options, path).and_then(|db| db.get(b"only")), Ok(Some(b"copy".to_vec())));
}

#[test]
fn only_voter_copies_its_state_before_it_continues_alone() {
    let switch = Arc::default();
    let machines = cluster(2, &switch);
    lock(&switch.cut_off).insert(machines[1].node);
    wait("a change without the follower", || machines[0].write_key(1000).is_ok());
    let copy = kos_replication::read_cluster_state(&machines[0].dir.path().join("copy"));
    assert_eq!(copy.expect("reads").expect("a state").in_sync, [NodeId::FIRST].into());
}
