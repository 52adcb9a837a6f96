//! Tests of data locality: where tasks with cached input start, and how long they wait for a busy node.

use std::cell::Cell;
use std::collections::BTreeMap;

use kos_core::job::sched::Order;
use kos_core::job::sched::sim::{Load, Sim};
use kos_core::job::sched::{
    Item, Memory, NodeView, Policy, Priority, Request, Round, State, round_near, why,
};
use kos_types::JobId;

use super::world::{held, node, request};
use crate::rng::{Rng, for_seeds};

const GB: u64 = 1_000_000_000;
/// The time to transfer one gigabyte at the default rate.
const GB_MS: u64 = 10_000;

/// For each job, the bytes of its input that each node has cached.
type Places = BTreeMap<JobId, Vec<u64>>;

fn places(of: &[(u64, &[u64])]) -> Places {
    of.iter().map(|(job, bytes)| (JobId(*job), bytes.to_vec())).collect()
}

fn load(request: Request, run_ms: u64) -> Load {
    Load { request, tasks: 1, run_ms }
}

fn decide(
    policy: &Policy,
    places: &Places,
) -> impl FnMut(&mut Memory, u64, &[Item<'_>], &[NodeView]) -> Round {
    move |memory, now_ms, items, nodes| {
        let data = |request: &Request| places.get(&request.job).map_or_else(Vec::new, |bytes| held(bytes));
        round_near(policy, memory, now_ms, items, nodes, &data)
    }
}

/// Simulates the workload, and returns each task's start time and node. `learned` presets the run-time
/// estimates.
fn run(
    policy: &Policy,
    nodes: &[u32],
    loads: &[Load],
    places: &Places,
    learned: &[(&str, u64)],
) -> Vec<(u64, usize)> {
    let names = ["a", "b", "c", "d"];
    let nodes = nodes.iter().zip(names).map(|(&cpus, name)| node(name, cpus)).collect();
    let mut sim = Sim::new(loads, nodes);
    learned.iter().for_each(|(name, ms)| sim.memory.learn(name, *ms));
    let mut decide = decide(policy, places);
    while sim.step(u64::MAX, &mut decide) {}
    assert!(sim.active.is_empty(), "something waits for ever");
    let mut spans = sim.spans;
    spans.sort_by_key(|span| (sim.tasks[span.task].load, span.from_ms));
    spans.iter().map(|span| (span.from_ms, span.node)).collect()
}

fn fifo() -> Policy {
    Policy::default()
}

#[test]
fn a_task_begins_where_most_of_its_data_is() {
    let loads: Vec<_> = (1..4).map(|job| load(request(job, 1, 0), 1000)).collect();
    let places = places(&[(1, &[0, GB, 2 * GB]), (2, &[0, GB, 0])]);
    let began = run(&fifo(), &[8, 4, 4], &loads, &places, &[]);
    assert_eq!(began, [(0, 2), (0, 1), (0, 0)], "a job without data takes the emptiest node");
    let little = self::places(&[(1, &[0, GB / 2000, 0])]);
    assert_eq!(run(&fifo(), &[8, 4, 4], &loads[..1], &little, &[]), [(0, 0)], "small inputs are ignored");
}

#[test]
fn it_waits_for_a_busy_node_that_is_free_in_time() {
    let places = places(&[(1, &[0, GB]), (2, &[0, GB])]);
    let began = |learned_ms, runs_ms| {
        let loads = [load(request(1, 1, 0), runs_ms), load(request(2, 1, 1000), 1000)];
        run(&fifo(), &[1, 1], &loads, &places, &[("job1", learned_ms)])[1]
    };
    assert_eq!(began(5000, 5000), (5000, 1));
    assert_eq!(began(GB_MS + 2000, 2000), (1000, 0), "copying would be sooner");
    assert_eq!(
        began(5000, 60_000),
        (1000 + GB_MS, 0),
        "no longer than that, also when others take longer than before"
    );
}

#[test]
fn by_a_quick_network_waiting_pays_less() {
    let loads = [load(request(1, 1, 0), 5000), load(request(2, 1, 1000), 1000)];
    let (policy, places) = (fifo(), places(&[(1, &[0, GB]), (2, &[0, GB])]));
    let mut sim = Sim::new(&loads, vec![node("a", 1), node("b", 1)]);
    sim.memory.learn("job1", 5000);
    sim.memory.learn_copied(10 * GB, GB_MS);
    let mut decide = decide(&policy, &places);
    while sim.step(u64::MAX, &mut decide) {}
    assert_eq!(sim.tasks[1].began_ms, Some(1000), "it takes a second, and the other one four");
}

#[test]
fn nobody_waits_where_it_is_not_known_when_there_will_be_room() {
    let loads = [load(request(1, 1, 0), 5000), load(request(2, 1, 1000), 1000)];
    assert_eq!(run(&fifo(), &[1, 1], &loads, &places(&[(1, &[0, GB]), (2, &[0, GB])]), &[])[1], (1000, 0));
}

#[test]
fn one_queue_stands_before_each_node() {
    // Each task runs for 4 s and a transfer takes 10 s, so waiting pays off for two tasks after the first.
    let loads: Vec<_> =
        (1..6).map(|job| load(Request { workload: "same".into(), ..request(job, 1, 0) }, 4000)).collect();
    let bytes: &[u64] = &[0, GB, 0];
    let places = places(&[(1, bytes), (2, bytes), (3, bytes), (4, bytes), (5, bytes)]);
    let began = run(&fifo(), &[1, 1, 1], &loads, &places, &[("same", 4000)]);
    assert_eq!(began, [(0, 1), (4000, 1), (8000, 1), (0, 0), (0, 2)]);
}

#[test]
fn others_of_a_kind_go_first_whose_data_is_there_for_as_long_as_two_of_them_take() {
    let (mb, alike) =
        (GB / 1000, |request| Request { name: "same".into(), workload: "same".into(), ..request });
    let mut loads = vec![load(alike(request(1, 1, 0)), 60_000)];
    loads.extend((2..6).map(|job| load(alike(request(job, 1, 10)), 1000)));
    let [here, there] = [[5 * mb, 0], [0, 5 * mb]];
    let places = places(&[(1, &here), (2, &here), (3, &there), (4, &there), (5, &there)]);
    let began = |loads: &[_]| run(&fifo(), &[1, 1], loads, &places, &[("same", 1000)]);
    assert_eq!(began(&loads), [(0, 0), (2010, 1), (10, 1), (1010, 1), (3010, 1)]);
    loads[2].request.uid = 7;
    assert_eq!(began(&loads)[1..3], [(10, 1), (1010, 1)], "another user would wait for them");
}

#[test]
fn higher_priorities_that_want_the_same_node_do_not_starve_it() {
    let mut loads = vec![load(request(1, 1, 500), 1000)];
    loads.extend((2..200).map(|job| load(Request { priority: 9, ..request(job, 1, (job - 2) * 900) }, 1000)));
    let mut places = places(&[(1, &[0, GB])]);
    places.extend((2..200).map(|job| (JobId(job), vec![0, 100 * GB])));
    let policy = Policy { order: Order::Priority(Priority { preemptive: false, aging_ms: 0 }), ..fifo() };
    let learned: Vec<_> = loads.iter().map(|load| (load.request.workload.as_str(), 1000)).collect();
    let (began_ms, node) = run(&policy, &[1, 1], &loads, &places, &learned)[0];
    assert!(node == 0 && began_ms <= 500 + GB_MS, "it began at {began_ms} ms");
}

#[test]
fn why_says_for_which_node_it_waits_and_until_when() {
    let requests = [request(1, 1, 0), request(2, 1, 1000), request(3, 1, 1000)];
    let mut items =
        requests.each_ref().map(|request| Item { request, index: 0, state: State::Queued, ran_ms: 0 });
    items[0].state = State::Running { node: 1, since_ms: 0 };
    let mut memory = Memory::default();
    memory.learn("job1", 5000);
    let (nodes, policy, places) = ([node("n1", 1), node("n2", 1)], fifo(), places(&[(2, &[0, GB])]));
    let round = decide(&policy, &places)(&mut memory, 1000, &items, &nodes);
    assert_eq!(round.decisions.iter().map(|decision| decision.item).collect::<Vec<_>>(), [2]);
    assert_eq!(round.again_ms, Some(1000 + GB_MS));
    let line = why(&policy, &memory, 1000, &items, &nodes, 1).expect("it waits");
    assert_eq!(
        line,
        "it waits for n2, which has cached its input data, until 1970-01-01T00:00:11Z at the latest"
    );
}

#[test]
fn a_long_queue_is_not_asked_for_its_data() {
    let requests: Vec<_> =
        (1..100_001).map(|job| Request { workload: "same".into(), ..request(job, 1, job) }).collect();
    let queued = |request| Item { request, index: 0, state: State::Queued, ran_ms: 0 };
    let items: Vec<_> = requests.iter().map(queued).collect();
    let (nodes, mut memory) = ([node("a", 1), node("b", 1)], Memory::default());
    memory.learn("same", 1);
    let asked = |bytes: [u64; 2], memory: &mut Memory| {
        let count = Cell::new(0);
        let data = |_: &Request| {
            count.set(count.get() + 1);
            held(&bytes)
        };
        let started = round_near(&fifo(), memory, 200_000, &items, &nodes, &data).decisions.len();
        (started, count.get())
    };
    assert_eq!(asked([GB, GB], &mut memory.clone()), (2, 2));
    // Waiting would pay off for every task, but the number of waiting tasks is limited.
    assert_eq!(asked([1000 * GB, 0], &mut memory), (2, 258));
}

/// The bytes that nodes had to transfer, with and without locality-aware scheduling.
#[derive(Default)]
struct Copied {
    near: u64,
    blind: u64,
}

/// Runs random single-core jobs. Checks after each round that a job waits while a core is free only for its
/// data, and no longer than the transfer would take.
fn run_seed(seed: u64, copied: &mut Copied) {
    let rng = &mut Rng::new(seed);
    let nodes: Vec<_> = ["a", "b", "c", "d"].map(|name| node(name, rng.within(1..5) as u32)).into();
    let (mut at_ms, mut places) = (0, Places::new());
    let loads: Vec<_> = (1..100)
        .map(|job| {
            at_ms += rng.within(0..800);
            if rng.one_in(2) {
                let (at, bytes) = (rng.within(0..4) as usize, rng.within(1..5 * GB));
                places.insert(JobId(job), (0..4).map(|node| if node == at { bytes } else { 0 }).collect());
            }
            let workload = format!("of {}", rng.within(0..3));
            let run_ms = rng.within(500..5000);
            load(Request { workload, ..request(job, 1, at_ms) }, run_ms)
        })
        .collect();
    for is_blind in [false, true] {
        let (policy, none) = (fifo(), Places::new());
        let mut decide = decide(&policy, if is_blind { &none } else { &places });
        let mut sim = Sim::new(&loads, nodes.clone());
        // The time at which each waiting job could first have started.
        let mut chances = BTreeMap::new();
        while sim.step(u64::MAX, &mut decide) {
            let running =
                sim.active.iter().filter(|&&task| matches!(sim.tasks[task].state, State::Running { .. }));
            let cores: u32 = nodes.iter().map(|node| node.capacity.cpus).sum();
            if running.count() == cores as usize {
                continue;
            }
            for &task in sim.active.iter().filter(|&&task| sim.tasks[task].state == State::Queued) {
                let job = loads[sim.tasks[task].load].request.job;
                let data = places
                    .get(&job)
                    .filter(|_| !is_blind)
                    .unwrap_or_else(|| panic!("{job:?} waits beside a free core"));
                let chance_ms = *chances.entry(job).or_insert(sim.now_ms);
                let pays_ms = data.iter().max().map_or(0, |bytes| bytes / (GB / GB_MS));
                assert!(
                    sim.now_ms < chance_ms + pays_ms.max(1),
                    "{job:?} waits since {chance_ms} ms for {data:?}"
                );
            }
        }
        assert!(sim.active.is_empty());
        let misses = sim.spans.iter().filter_map(|span| {
            let data = places.get(&loads[sim.tasks[span.task].load].request.job)?;
            Some(data.iter().max()? - data[span.node])
        });
        *(if is_blind { &mut copied.blind } else { &mut copied.near }) += misses.sum::<u64>();
    }
}

#[test]
fn data_keeps_no_core_from_others_and_nobody_waits_longer_than_pays() {
    let mut copied = Copied::default();
    for_seeds(200, |seed| run_seed(seed, &mut copied));
    let Copied { near, blind } = copied;
    println!("copied {} GB, blindly {} GB", near / GB, blind / GB);
    assert!(near * 5 < blind || std::env::var_os("KOS_SEED").is_some(), "{near} of {blind} bytes");
}
