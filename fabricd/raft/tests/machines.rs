//! Tests Raft with several nodes in one process, on a simulated network that can be partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{ClusterEntry, ClusterState, MachineDetails, MachineRole};
use kos_raft::{Raft, RaftEvent, RaftTransport};
use kos_types::state_files::{LEARNER_MARKER, RAFT_STATE_FILE};
use kos_types::{Error, Kind, NodeId, Result, lock};
use tempfile::TempDir;

const RETRY_AFTER: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(30);

/// The simulated network: the running nodes, and which of them are cut off.
#[derive(Default)]
struct Switch {
    machines: Mutex<BTreeMap<NodeId, Weak<Raft>>>,
    cut_off: Mutex<BTreeSet<NodeId>>,
}

struct TestTransport {
    own: NodeId,
    switch: Arc<Switch>,
}

impl RaftTransport for TestTransport {
    fn call(&self, node: NodeId, message: Vec<u8>, _limit: Duration) -> Result<Vec<u8>> {
        let is_cut = |node: &NodeId| lock(&self.switch.cut_off).contains(node);
        let peer = lock(&self.switch.machines).get(&node).and_then(Weak::upgrade);
        let peer = peer.filter(|_| !is_cut(&self.own) && !is_cut(&node));
        peer.ok_or_else(|| Error::new(Kind::TimedOut, "it does not answer"))?.handle_message(&message)
    }
}

struct TestMachine {
    node: NodeId,
    dir: TempDir,
    raft: Option<Arc<Raft>>,
    events: Receiver<RaftEvent>,
    leader_term: Option<u64>,
    entries: Vec<ClusterEntry>,
}

impl TestMachine {
    fn new(number: u16, switch: &Arc<Switch>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut machine = Self {
            node: NodeId(number),
            dir,
            raft: None,
            events: channel().1,
            leader_term: None,
            entries: Vec::new(),
        };
        machine.start(switch);
        machine
    }

    fn start(&mut self, switch: &Arc<Switch>) {
        let (sender, events) = channel();
        let links = Arc::new(TestTransport { own: self.node, switch: Arc::clone(switch) });
        let raft = Arc::new(Raft::start(self.dir.path(), self.node, links, sender).expect("starts"));
        lock(&switch.machines).insert(self.node, Arc::downgrade(&raft));
        (self.raft, self.events, self.leader_term) = (Some(raft), events, None);
    }

    fn raft(&self) -> &Raft {
        self.raft.as_ref().expect("it runs")
    }

    fn poll_events(&mut self) {
        for events in self.events.try_iter() {
            match events {
                RaftEvent::Elected(term) => self.leader_term = Some(term),
                RaftEvent::Deposed => self.leader_term = None,
                RaftEvent::Applied(entry, _) => self.entries.extend(entry),
                RaftEvent::QuorumAck(_) => {}
                RaftEvent::Failed(why) => panic!("{why}"),
            }
        }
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

fn about() -> MachineDetails {
    MachineDetails { speaks: 1, ..MachineDetails::default() }
}

/// Waits until a leader is elected, and returns its index. The argument `not` optionally gives the index of a
/// machine to ignore.
fn leader(machines: &mut [TestMachine], not: Option<usize>) -> usize {
    let mut found = None;
    wait("a leader", || {
        machines.iter_mut().for_each(TestMachine::poll_events);
        let leading =
            (0..machines.len()).filter(|nth| Some(*nth) != not && machines[*nth].leader_term.is_some());
        // If several machines claim to be the leader, choose the machine with the highest term. A partitioned
        // leader may not know that it was replaced.
        found = leading.max_by_key(|nth| machines[*nth].leader_term);
        found.is_some()
    });
    found.expect("a leader")
}

fn token_entry(term: u64, hash: &str) -> ClusterEntry {
    ClusterEntry::Access { term, remove: BTreeSet::new(), put: [(hash.to_owned(), String::new())].into() }
}

fn token(machine: &TestMachine, hash: &str) -> Result<()> {
    machine.raft().propose(&token_entry(0, hash), LIMIT)
}

/// Starts a cluster of `count` machines, all of them voters.
fn cluster(count: u16, switch: &Arc<Switch>) -> Vec<TestMachine> {
    let mut machines: Vec<_> = (1..=count).map(|number| TestMachine::new(number, switch)).collect();
    let mut state = ClusterState::new(7, NodeId::FIRST, "key".to_owned(), about());
    state.leader = Some((0, NodeId::FIRST));
    machines[0].raft().bootstrap(&state).expect("begins");
    leader(&mut machines, None);
    let all: BTreeSet<NodeId> = machines.iter().map(|machine| machine.node).collect();
    wait("all to vote", || {
        machines[0].raft().reconcile_membership(&all, &all);
        machines[0].raft().voters() == all
    });
    machines
}

fn assert_equal(machines: &mut [TestMachine]) {
    wait("all to know the same", || {
        machines.iter_mut().for_each(TestMachine::poll_events);
        let first = machines[0].raft().cluster_state();
        first.is_some() && machines.iter().all(|machine| machine.raft().cluster_state() == first)
    });
}

#[test]
fn partitioned_leader_is_replaced_and_rejoins() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    // Any machine accepts a proposal, and forwards it to the leader.
    for (number, machine) in machines.iter().enumerate() {
        assert_eq!(token(machine, &format!("by {number}")), Ok(()));
    }
    assert_eq!(
        machines[1].raft().propose(&token_entry(9, "rejected"), LIMIT).map_err(|e| e.kind()),
        Err(Kind::Stale)
    );
    let mut first = leader(&mut machines, None);
    for round in 0..3 {
        lock(&switch.cut_off).insert(machines[first].node);
        let began = Instant::now();
        let next = leader(&mut machines, Some(first));
        assert!(machines[next].leader_term > machines[first].leader_term);
        eprintln!("failover took {:?}", began.elapsed());
        assert_eq!(token(&machines[next], &format!("round {round}")), Ok(()));
        lock(&switch.cut_off).clear();
        wait("the old leader to step down", || {
            machines[first].poll_events();
            machines[first].leader_term.is_none()
        });
        assert_equal(&mut machines);
        first = leader(&mut machines, None);
    }
    let tokens = machines[0].raft().cluster_state().expect("a record").access.len();
    assert_eq!(tokens, 6);
}

#[test]
fn machine_with_an_outdated_state_helps_nobody_until_it_has_caught_up() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    assert_equal(&mut machines);
    let old = leader(&mut machines, None);
    let [holder, forgetful] = [(old + 1) % 3, (old + 2) % 3];
    let dir = machines[forgetful].dir.path().to_owned();
    let copy = std::fs::read(dir.join(RAFT_STATE_FILE)).expect("the state");
    // Two machines elect a leader and commit an entry. One voter then forgets its vote and that entry.
    lock(&switch.cut_off).insert(machines[old].node);
    let next = leader(&mut machines, Some(old));
    assert_eq!(token(&machines[next], "acknowledged"), Ok(()));
    machines[forgetful].raft = None;
    machines[forgetful].dir = tempfile::tempdir().expect("a directory");
    let dir = machines[forgetful].dir.path().to_owned();
    std::fs::write(dir.join(RAFT_STATE_FILE), copy).expect("writes");
    std::fs::write(dir.join(LEARNER_MARKER), "").expect("writes");
    *lock(&switch.cut_off) = BTreeSet::from([machines[holder].node]);
    machines[forgetful].start(&switch);

    // This outlasts the time after which the machine stops waiting for the answers of all voters.
    let conflicting = machines[old].raft().propose(&token_entry(0, "conflicting"), Duration::from_secs(20));
    assert_eq!(conflicting.map_err(|e| e.kind()), Err(Kind::TimedOut));
    lock(&switch.cut_off).clear();
    wait("the machine to catch up", || !kos_raft::is_learner(&dir));
    lock(&switch.cut_off).insert(machines[holder].node);
    assert_eq!(token(&machines[old], "later"), Ok(()), "the machine votes again");
    let state = || machines[forgetful].raft().cluster_state().expect("a state");
    wait("the entry", || state().access.contains_key("later"));
    assert!(state().access.contains_key("acknowledged"));
}

#[test]
fn committed_state_survives_restart_of_all_nodes() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    for number in 0..40 {
        assert_eq!(token(&machines[number % 3], &number.to_string()), Ok(()));
    }
    assert_equal(&mut machines);
    let before = machines[0].raft().cluster_state();
    for machine in &mut machines {
        machine.raft = None;
    }
    for machine in &mut machines {
        machine.start(&switch);
        assert!(machine.raft().cluster_state().is_some(), "it is read before anybody answers");
    }
    leader(&mut machines, None);
    // Wait until all machines have the same cluster state as before the restart. This takes a moment. A
    // restarted machine reapplies its newest log entries only after a leader reports them as committed.
    wait("the same record", || machines.iter().all(|machine| machine.raft().cluster_state() == before));
}

#[test]
fn leadership_transfer_elects_the_named_node() {
    for count in [2, 3] {
        let switch = Arc::default();
        let mut machines = cluster(count, &switch);
        let first = leader(&mut machines, None);
        if count == 2 {
            // In a two-machine cluster, the leader is the only voter.
            let (own, all) = (BTreeSet::from([machines[first].node]), machines.iter().map(|one| one.node));
            let all = all.collect();
            wait("one to vote", || {
                machines[first].raft().reconcile_membership(&own, &all);
                machines[first].raft().voters() == own
            });
        }
        let next = (first + 1) % usize::from(count);
        let began = Instant::now();
        let mut asked = None::<Instant>;
        wait("it to lead", || {
            // Keep asking the current leader to transfer its leadership to `next`. One request may not be
            // enough, because the transfer can fail or a third machine can win the election.
            let leading = leader(&mut machines, None);
            if leading != next && asked.is_none_or(|asked| asked.elapsed() > RETRY_AFTER) {
                machines[leading].raft().transfer_leadership(machines[next].node);
                asked = Some(Instant::now());
            }
            machines.iter_mut().for_each(TestMachine::poll_events);
            machines[next].leader_term.is_some() && machines[first].leader_term.is_none()
        });
        eprintln!("handed over after {:?}", began.elapsed());
        let term = machines[next].leader_term;
        machines[next].raft().transfer_leadership(machines[next].node);
        let again = || {
            machines.iter_mut().for_each(TestMachine::poll_events);
            machines.iter().any(|machine| machine.leader_term > term)
        };
        eprintln!("a new term began after {:?}", wait("another term", again));
        assert_eq!(token(&machines[first], "after"), Ok(()));
        let gone = ClusterEntry::State { node: machines[0].node, state: MachineRole::Drained, now: 1 };
        assert_eq!(machines[first].raft().propose(&gone, LIMIT), Ok(()));
        assert_equal(&mut machines);
    }
}

#[test]
fn interrupted_membership_change_is_completed() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let all: BTreeSet<NodeId> = machines.iter().map(|machine| machine.node).collect();
    let own = BTreeSet::from([machines[first].node]);
    wait("one to vote", || {
        machines[first].raft().reconcile_membership(&own, &all);
        machines[first].raft().is_sole_voter()
    });
    // Raft changes its voters in two steps (joint consensus). The leader logs the first step, and stops
    // before the other machines receive it.
    lock(&switch.cut_off).extend(&own);
    wait("the first step", || {
        machines[first].raft().reconcile_membership(&all, &all);
        !machines[first].raft().is_sole_voter()
    });
    assert_eq!(machines[first].raft().voters(), own, "it is still needed");
    // Give the membership change time to reach the disk. To do so, propose a dummy entry and wait for that
    // proposal to time out. Log entries are written in order, so the membership change is written before the
    // dummy entry.
    let entry = token_entry(0, "behind");
    assert!(machines[first].raft().propose(&entry, RETRY_AFTER).is_err());
    machines[first].raft = None;
    lock(&switch.cut_off).clear();
    machines[first].start(&switch);
    wait("all to vote", || {
        machines.iter().for_each(|machine| machine.raft().reconcile_membership(&all, &all));
        machines.iter().all(|machine| machine.raft().voters() == all)
    });
    lock(&switch.cut_off).extend(&own);
    let next = leader(&mut machines, Some(first));
    assert_eq!(token(&machines[next], "without it"), Ok(()));
}
