//! Tests replication with several replicas in one process, using real databases and a simulated network that
//! can be partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_copies::{Config, Lead, Member, Network, Role};
use kos_core::cluster::{About, Entry, Machine as Known, Record, State};
use kos_types::lease::ClientClock;
use kos_types::{Error, Kind, NodeId, Result, lock};
use rocksdb::{IteratorMode, Options, WriteBatch};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Switch {
    machines: Mutex<BTreeMap<NodeId, Weak<Member>>>,
    cut_off: Mutex<BTreeSet<NodeId>>,
}

struct Cable {
    own: NodeId,
    switch: Arc<Switch>,
}

impl Network for Cable {
    fn ask(&self, node: NodeId, message: &[u8], data: &[u8], _limit: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        let is_cut = |node: &NodeId| lock(&self.switch.cut_off).contains(node);
        let there = lock(&self.switch.machines).get(&node).and_then(Weak::upgrade);
        let there = there.filter(|_| !is_cut(&self.own) && !is_cut(&node));
        let answer =
            there.ok_or_else(|| Error::new(Kind::TimedOut, "it does not answer"))?.hear(message, data)?;
        if is_cut(&self.own) || is_cut(&node) {
            return Err(Error::new(Kind::TimedOut, "its answer is lost"));
        }
        Ok(answer)
    }
}

struct Machine {
    node: NodeId,
    dir: TempDir,
    member: Option<Arc<Member>>,
    roles: Option<Receiver<Role>>,
    leads: Option<u64>,
}

fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_wal_ttl_seconds(600);
    options
}

impl Machine {
    fn new(number: u16, switch: &Arc<Switch>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut machine = Self { node: NodeId(number), dir, member: None, roles: None, leads: None };
        machine.start(switch);
        machine
    }

    fn start(&mut self, switch: &Arc<Switch>) {
        let mut started = None;
        // A request to the previous instance may still be running and holding the database open.
        wait("the database to be closed", || {
            let config = Config {
                own: self.node,
                dir: self.dir.path().into(),
                options: options(),
                network: Arc::new(Cable { own: self.node, switch: Arc::clone(switch) }),
                begins: false,
            };
            started = Some(Member::start(config));
            !matches!(&started, Some(Err(e)) if e.to_string().contains("lock hold by current process"))
        });
        let (member, roles) = started.expect("tried").expect("starts");
        let member = Arc::new(member);
        lock(&switch.machines).insert(self.node, Arc::downgrade(&member));
        (self.member, self.roles, self.leads) = (Some(member), Some(roles), None);
    }

    fn end(&mut self) {
        self.member = None;
    }

    fn member(&self) -> &Member {
        self.member.as_ref().expect("it runs")
    }

    fn look(&mut self) {
        for role in self.roles.iter().flat_map(Receiver::try_iter) {
            match role {
                Role::Leads { term, .. } => self.leads = Some(term),
                Role::Follows => self.leads = None,
                Role::Failed(why) => panic!("{why}"),
            }
        }
    }

    fn lead(&self) -> Lead {
        self.member().lead(self.leads.unwrap_or_default())
    }

    /// Writes `key` on this machine and waits for replication, as a client's request would.
    fn change(&self, key: u64) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.put(key.to_be_bytes(), b"value");
        let lead = self.lead();
        let tables = lead.tables()?;
        let write = |batch| tables.db().write(batch).map_err(|e| Error::new(Kind::Io, e.to_string()));
        lead.write(batch, write)?;
        lead.settle(false, Duration::from_secs(5))
    }

    fn keys(&self) -> Option<Vec<u64>> {
        let tables = self.member().tables().ok()?;
        let pairs = tables.db().iterator(IteratorMode::Start).map(|pair| pair.expect("reads").0);
        Some(pairs.filter_map(|key| Some(u64::from_be_bytes((*key).try_into().ok()?))).collect())
    }
}

fn wait(what: &str, mut is_so: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < LIMIT, "waited for {what}");
        thread::sleep(Duration::from_millis(10));
    }
    began.elapsed()
}

fn leader(machines: &mut [Machine], not: Option<usize>) -> usize {
    let mut found = None;
    wait("a leader", || {
        let runs = |machine: &Machine| machine.member.is_some();
        machines.iter_mut().filter(|machine| runs(machine)).for_each(Machine::look);
        found = (0..machines.len())
            .filter(|nth| Some(*nth) != not && runs(&machines[*nth]) && machines[*nth].leads.is_some())
            // A partitioned leader may not know that it was replaced, so choose the highest term.
            .max_by_key(|nth| machines[*nth].leads);
        found.is_some()
    });
    found.expect("a leader")
}

/// Writes `key`, retrying with the current leader until it succeeds. Returns the index of that leader.
fn change(machines: &mut [Machine], not: Option<usize>, key: u64) -> usize {
    let mut asked = 0;
    wait("a change", || {
        asked = leader(machines, not);
        machines[asked].change(key).is_ok()
    });
    asked
}

fn cluster(count: u16, switch: &Arc<Switch>) -> Vec<Machine> {
    let about = About { speaks: 1, ..About::default() };
    let mut record = Record::new(7, NodeId::FIRST, "1".to_owned(), about.clone());
    for number in 2..=count {
        let known = Known { key: number.to_string(), state: State::Member, about: about.clone() };
        record.machines.insert(NodeId(number), known);
    }
    let mut machines = vec![Machine::new(1, switch)];
    machines[0].member().begin(&record).expect("begins");
    leader(&mut machines, None);
    (0..500).for_each(|key| machines[0].change(key).expect("alone"));
    machines.extend((2..=count).map(|number| Machine::new(number, switch)));
    in_sync(&mut machines, count.into());
    machines
}

/// Waits until `count` replicas are in sync and all machines have the same keys.
fn in_sync(machines: &mut [Machine], count: usize) {
    let leader = leader(machines, None);
    let took = wait("replicas in sync", || {
        machines.iter_mut().for_each(Machine::look);
        let record = machines[leader].member().record().expect("a record");
        let votes = |machine: &Machine| count < 3 || machine.member().voters() == record.copies;
        record.in_sync.len() == count && record.in_sync == record.copies && machines.iter().all(votes)
    });
    eprintln!("{count} replicas were in sync after {took:?}");
    wait("equal replicas", || {
        let first = machines[0].keys();
        first.is_some() && machines.iter().all(|machine| machine.keys() == first)
    });
}

#[test]
fn what_was_answered_is_there_whoever_ends() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let mut answered: BTreeSet<u64> = (0..500).collect();
    let mut key = 1000;
    for round in 0..6 {
        let (mut first, began) = (0, Instant::now());
        for _ in 0..1000 {
            first = change(&mut machines, None, key);
            answered.insert(key);
            key += 1;
        }
        eprintln!("1000 changes one after the other took {:?}", began.elapsed());
        let began = Instant::now();
        match round % 3 {
            0 => {
                lock(&switch.cut_off).insert(machines[first].node);
            }
            1 => machines[first].end(),
            _ => {
                let parts = machines[first].member.clone().expect("it runs");
                parts.part(Duration::from_secs(5));
            }
        }
        let next = change(&mut machines, Some(first), key);
        answered.insert(key);
        key += 1;
        eprintln!("round {round}: a new leader answered after {:?}", began.elapsed());
        if round % 3 == 0 {
            // The partitioned machine still believes that it is the leader.
            assert!(machines[first].change(key).is_err(), "no follower has the change");
            key += 1;
        }
        lock(&switch.cut_off).clear();
        if round % 3 > 0 {
            machines[first].end();
            machines[first].start(&switch);
        }
        in_sync(&mut machines, 3);
        let keys: BTreeSet<u64> = machines[next].keys().expect("tables").into_iter().collect();
        assert!(answered.is_subset(&keys), "{:?} are lost", answered.difference(&keys).collect::<Vec<_>>());
    }
}

#[test]
fn ordinary_failover_sets_no_replica_aside() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let old = change(&mut machines, None, 1000);
    lock(&switch.cut_off).insert(machines[old].node);
    assert!(machines[old].change(1001).is_err(), "no other machine has the change");
    change(&mut machines, Some(old), 1002);
    lock(&switch.cut_off).clear();
    in_sync(&mut machines, 3);
    assert_eq!(kos_copies::set_aside::list(machines[old].dir.path()).expect("lists"), []);
}

#[test]
fn a_synced_change_outlives_all_and_two_machines_follow_each_other() {
    let switch = Arc::default();
    let mut machines = cluster(2, &switch);
    machines[0].change(7777).expect("both are there");
    machines[0].lead().settle(true, LIMIT).expect("both disks work");
    let member = machines[0].member.take().expect("it runs");
    member.part(Duration::from_secs(5));
    leader(&mut machines, Some(0));
    machines[1].change(8888).expect("the new leader works alone");
    drop(member);
    machines[1].end();
    for machine in &mut machines {
        machine.start(&switch);
    }
    in_sync(&mut machines, 2);
    let keys = machines[0].keys().expect("tables");
    assert!(keys.contains(&7777) && keys.contains(&8888));
    let gone = Entry::State { node: machines[0].node, state: State::Drained, now: 1 };
    assert_eq!(machines[0].member().propose(&gone, LIMIT), Ok(None), "any machine may propose");
}

#[test]
fn a_machine_that_joins_later_gets_a_copy_and_votes() {
    let switch = Arc::default();
    let mut machines = cluster(2, &switch);
    machines.push(Machine::new(3, &switch));
    let machine =
        Known { key: String::new(), state: State::Member, about: About { speaks: 1, ..About::default() } };
    let joins = Entry::Machine { node: NodeId(3), machine };
    assert_eq!(machines[0].member().propose(&joins, LIMIT), Ok(None));
    in_sync(&mut machines, 3);
}

#[test]
fn the_leader_knows_who_has_rebooted() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    in_sync(&mut machines, 3);
    let first = change(&mut machines, None, 1);
    let [rebooted, restarted] = [(first + 1) % 3, (first + 2) % 3];
    for nth in [restarted, rebooted] {
        machines[nth].end();
        if nth == rebooted {
            std::fs::write(machines[nth].dir.path().join("sure-since"), "an earlier boot").expect("writes");
        }
        machines[nth].start(&switch);
        change(&mut machines, None, 2 + nth as u64);
        in_sync(&mut machines, 3);
    }
    let [rebooted, restarted] = [rebooted, restarted].map(|nth| machines[nth].node);
    wait("reboot detection", || machines.iter().any(|machine| machine.member().has_rebooted(rebooted)));
    assert!(machines.iter().all(|machine| !machine.member().has_rebooted(restarted)));
}

#[test]
fn version_rises_only_when_all_machines_and_mounts_support_it() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let (lead, absent) = (machines[first].lead(), machines[(first + 1) % 3].node);
    let version = || lead.record().expect("a record").version;
    wait("the week to start", || lead.pending_upgrade().expect("version 1").seconds_left.is_some());
    lead.set_oldest_mount(1);
    assert_eq!(lead.finish_upgrade().map_err(|e| e.kind()), Err(Kind::Busy));
    lead.set_oldest_mount(2);
    lock(&switch.cut_off).insert(absent);
    let refused = lead.finish_upgrade().expect_err("a machine does not answer");
    assert!(refused.step().contains(&absent.name()), "{refused}");
    assert_eq!(version(), 1);
    lock(&switch.cut_off).clear();
    wait("the upgrade to finish", || lead.finish_upgrade().is_ok());
    wait("version 2", || version() == 2);
    assert_eq!(lead.pending_upgrade(), None);
}

#[test]
fn drained_leader_gives_up_its_replica_and_its_vote() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let node = machines[first].node;
    let drains = Entry::State { node, state: State::Drained, now: 1 };
    assert_eq!(machines[first].member().propose(&drains, LIMIT), Ok(None));
    wait("a successor", || {
        machines[first].member().keep(b"cluster files");
        leader(&mut machines, None) != first
    });
    let next = leader(&mut machines, Some(first));
    wait("the replica and the vote to go", || !machines[next].lead().depends_on(node));
    machines[first].end();
    change(&mut machines, Some(first), 9000);
}

#[test]
fn a_leader_whose_clock_stood_still_does_not_trust_its_lease() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = change(&mut machines, None, 1000);
    let lead = machines[first].lead();
    let clock = |sent| ClientClock { client: 7, sent };
    lead.confirm(clock(0), LIMIT).expect("it leads");
    lock(&switch.cut_off).insert(machines[first].node);
    // An hour has passed on the client's clock but almost no time on the leader's, so the leader's lease
    // still appears valid to the leader.
    let (later, limit) = (clock(3_600_000_000), Duration::from_millis(500));
    assert!(lead.settle_for(Some(later), limit).is_err(), "it answers a read");
    assert!(lead.confirm(later, limit).is_err(), "it renews a session");
}

#[test]
fn first_replica_survives_a_restart_before_its_first_term() {
    let (switch, dir) = (Arc::<Switch>::default(), tempfile::tempdir().expect("a directory"));
    let standalone = rocksdb::DB::open(&options(), dir.path().join("meta")).expect("opens");
    standalone.put(5_u64.to_be_bytes(), b"value").expect("writes");
    drop(standalone);
    let network = Arc::new(Cable { own: NodeId::FIRST, switch: Arc::clone(&switch) });
    let config =
        Config { own: NodeId::FIRST, dir: dir.path().into(), options: options(), network, begins: true };
    drop(Member::start(config).expect("starts"));
    let mut machine = Machine { node: NodeId::FIRST, dir, member: None, roles: None, leads: None };
    machine.start(&switch);
    assert_eq!(machine.keys(), Some(vec![5]));
}
