//! Tests Raft with several nodes in one process, on a simulated network that can be partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::{About, Entry, Record, State, Token};
use kos_raft::{Links, News, Raft};
use kos_types::{Error, Kind, NodeId, Result, lock};
use tempfile::TempDir;

const AGAIN: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(30);

/// The simulated network: the running nodes, and which of them are cut off.
#[derive(Default)]
struct Switch {
    machines: Mutex<BTreeMap<NodeId, Weak<Raft>>>,
    cut_off: Mutex<BTreeSet<NodeId>>,
}

struct Cable {
    own: NodeId,
    switch: Arc<Switch>,
}

impl Links for Cable {
    fn ask(&self, node: NodeId, message: Vec<u8>, _limit: Duration) -> Result<Vec<u8>> {
        let is_cut = |node: &NodeId| lock(&self.switch.cut_off).contains(node);
        let there = lock(&self.switch.machines).get(&node).and_then(Weak::upgrade);
        let there = there.filter(|_| !is_cut(&self.own) && !is_cut(&node));
        there.ok_or_else(|| Error::new(Kind::TimedOut, "it does not answer"))?.hear(&message)
    }
}

struct Machine {
    node: NodeId,
    dir: TempDir,
    raft: Option<Arc<Raft>>,
    news: Receiver<News>,
    leads: Option<u64>,
    entries: Vec<Entry>,
}

impl Machine {
    fn new(number: u16, switch: &Arc<Switch>) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut machine = Self {
            node: NodeId(number),
            dir,
            raft: None,
            news: channel().1,
            leads: None,
            entries: Vec::new(),
        };
        machine.start(switch);
        machine
    }

    fn start(&mut self, switch: &Arc<Switch>) {
        let (tell, news) = channel();
        let links = Arc::new(Cable { own: self.node, switch: Arc::clone(switch) });
        let raft = Arc::new(Raft::start(self.dir.path(), self.node, links, tell).expect("starts"));
        lock(&switch.machines).insert(self.node, Arc::downgrade(&raft));
        (self.raft, self.news, self.leads) = (Some(raft), news, None);
    }

    fn raft(&self) -> &Raft {
        self.raft.as_ref().expect("it runs")
    }

    fn look(&mut self) {
        for news in self.news.try_iter() {
            match news {
                News::Elected(term) => self.leads = Some(term),
                News::Deposed => self.leads = None,
                News::Record(entry, _) => self.entries.extend(entry),
                News::Heard(_) => {}
                News::Failed(why) => panic!("{why}"),
            }
        }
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

fn about() -> About {
    About { speaks: 1, ..About::default() }
}

/// Waits for a leader other than the machine at index `not`, and returns its index.
fn leader(machines: &mut [Machine], not: Option<usize>) -> usize {
    let mut found = None;
    wait("a leader", || {
        machines.iter_mut().for_each(Machine::look);
        let leading = (0..machines.len()).filter(|nth| Some(*nth) != not && machines[*nth].leads.is_some());
        // A partitioned leader may not know that it was replaced, so choose the highest term.
        found = leading.max_by_key(|nth| machines[*nth].leads);
        found.is_some()
    });
    found.expect("a leader")
}

fn token(machine: &Machine, hash: &str) -> Result<Option<NodeId>> {
    let token = Token { ends: u64::MAX, joins: 1, mounts: false, guest: None };
    machine.raft().propose(&Entry::Token { hash: hash.to_owned(), token }, LIMIT)
}

/// Starts a cluster of `count` machines, all of them voters.
fn cluster(count: u16, switch: &Arc<Switch>) -> Vec<Machine> {
    let mut machines: Vec<_> = (1..=count).map(|number| Machine::new(number, switch)).collect();
    machines[0].raft().begin(&Record::new(7, NodeId::FIRST, "key".to_owned(), about())).expect("begins");
    leader(&mut machines, None);
    let all: BTreeSet<NodeId> = machines.iter().map(|machine| machine.node).collect();
    wait("all to vote", || {
        machines[0].raft().have_vote(&all, &all);
        machines[0].raft().voters() == all
    });
    machines
}

fn assert_equal(machines: &mut [Machine]) {
    wait("all to know the same", || {
        machines.iter_mut().for_each(Machine::look);
        let first = machines[0].raft().record();
        first.is_some() && machines.iter().all(|machine| machine.raft().record() == first)
    });
}

#[test]
fn each_machine_may_be_cut_off_and_the_others_go_on() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    // Any machine accepts a proposal, and forwards it to the leader.
    for (number, machine) in machines.iter().enumerate() {
        assert_eq!(token(machine, &format!("by {number}")), Ok(None));
    }
    let about = about();
    let join = Entry::Join { hash: "by 0".to_owned(), key: "new".to_owned(), about, now: 5 };
    assert_eq!(machines[2].raft().propose(&join, LIMIT), Ok(Some(NodeId(2))));
    let again =
        Entry::Join { hash: "by 0".to_owned(), key: "newer".to_owned(), about: self::about(), now: 5 };
    assert_eq!(machines[1].raft().propose(&again, LIMIT).map_err(|e| e.kind()), Err(Kind::NotPermitted));
    let mut first = leader(&mut machines, None);
    for round in 0..3 {
        lock(&switch.cut_off).insert(machines[first].node);
        let began = Instant::now();
        let next = leader(&mut machines, Some(first));
        assert!(machines[next].leads > machines[first].leads);
        eprintln!("failover took {:?}", began.elapsed());
        assert_eq!(token(&machines[next], &format!("round {round}")), Ok(None));
        lock(&switch.cut_off).clear();
        wait("the old leader to step down", || {
            machines[first].look();
            machines[first].leads.is_none()
        });
        assert_equal(&mut machines);
        first = leader(&mut machines, None);
    }
    let tokens = machines[0].raft().record().expect("a record").tokens.len();
    assert_eq!(tokens, 6);
}

#[test]
fn what_was_agreed_on_outlives_the_end_of_all() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    for number in 0..40 {
        assert_eq!(token(&machines[number % 3], &number.to_string()), Ok(None));
    }
    assert_equal(&mut machines);
    let before = machines[0].raft().record();
    for machine in &mut machines {
        machine.raft = None;
    }
    for machine in &mut machines {
        machine.start(&switch);
        assert!(machine.raft().record().is_some(), "it is read before anybody answers");
    }
    leader(&mut machines, None);
    // The last entries are applied again once a leader reports them as committed.
    wait("the same record", || machines.iter().all(|machine| machine.raft().record() == before));
}

#[test]
fn one_that_is_named_leads_next() {
    for count in [2, 3] {
        let switch = Arc::default();
        let mut machines = cluster(count, &switch);
        let first = leader(&mut machines, None);
        if count == 2 {
            // In a two-machine cluster, the leader is the only voter.
            let (own, all) = (BTreeSet::from([machines[first].node]), machines.iter().map(|one| one.node));
            let all = all.collect();
            wait("one to vote", || {
                machines[first].raft().have_vote(&own, &all);
                machines[first].raft().voters() == own
            });
        }
        let next = (first + 1) % usize::from(count);
        let began = Instant::now();
        let mut asked = None::<Instant>;
        wait("it to lead", || {
            // The transfer may fail or a third machine may win, so ask the current leader again.
            let leading = leader(&mut machines, None);
            if leading != next && asked.is_none_or(|asked| asked.elapsed() > AGAIN) {
                machines[leading].raft().hand_over(machines[next].node);
                asked = Some(Instant::now());
            }
            machines.iter_mut().for_each(Machine::look);
            machines[next].leads.is_some() && machines[first].leads.is_none()
        });
        eprintln!("handed over after {:?}", began.elapsed());
        let term = machines[next].leads;
        machines[next].raft().hand_over(machines[next].node);
        let again = || {
            machines.iter_mut().for_each(Machine::look);
            machines.iter().any(|machine| machine.leads > term)
        };
        eprintln!("a new term began after {:?}", wait("another term", again));
        assert_eq!(token(&machines[first], "after"), Ok(None));
        let gone = Entry::State { node: machines[0].node, state: State::Drained, now: 1 };
        assert_eq!(machines[first].raft().propose(&gone, LIMIT), Ok(None));
        assert_equal(&mut machines);
    }
}

#[test]
fn a_change_of_voters_that_was_left_half_done_is_finished() {
    let switch = Arc::default();
    let mut machines = cluster(3, &switch);
    let first = leader(&mut machines, None);
    let all: BTreeSet<NodeId> = machines.iter().map(|machine| machine.node).collect();
    let own = BTreeSet::from([machines[first].node]);
    wait("one to vote", || {
        machines[first].raft().have_vote(&own, &all);
        machines[first].raft().votes_alone()
    });
    // The leader logs the first step of the joint consensus, and stops before the other machines receive it.
    lock(&switch.cut_off).extend(&own);
    wait("the first step", || {
        machines[first].raft().have_vote(&all, &all);
        !machines[first].raft().votes_alone()
    });
    assert_eq!(machines[first].raft().voters(), own, "it is still needed");
    // Entries are written in order, so waiting for this later proposal to time out lets the first step reach
    // the disk.
    let token = Token { ends: 1, joins: 1, mounts: false, guest: None };
    let entry = Entry::Token { hash: "behind".to_owned(), token };
    assert!(machines[first].raft().propose(&entry, AGAIN).is_err());
    machines[first].raft = None;
    lock(&switch.cut_off).clear();
    machines[first].start(&switch);
    wait("all to vote", || {
        machines.iter().for_each(|machine| machine.raft().have_vote(&all, &all));
        machines.iter().all(|machine| machine.raft().voters() == all)
    });
    lock(&switch.cut_off).extend(&own);
    let next = leader(&mut machines, Some(first));
    assert_eq!(self::token(&machines[next], "without it"), Ok(None));
}
