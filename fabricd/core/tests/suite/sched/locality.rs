//! Tests of data locality. They check on which node a task starts if its input is cached somewhere. They also
//! check how long the task waits if the node with its input is busy.

use std::cell::Cell;
use std::collections::BTreeMap;

use kos_core::job::sched::QueueOrder;
use kos_core::job::sched::sim::{Sim, SimJob};
use kos_core::job::sched::{
    NodeView, PriorityConfig, Round, SchedRequest, SchedState, SchedTask, SchedulerMemory, SchedulingPolicy,
    round_with_locality, why,
};
use kos_types::JobId;

use super::world::{cached_input, node, request};
use crate::rng::{Rng, for_seeds};

const GB: u64 = 1_000_000_000;
/// The time to transfer one gigabyte at the default rate.
const GB_MS: u64 = 10_000;

/// For each job, the bytes of its input that each node has cached.
type CachedBytes = BTreeMap<JobId, Vec<u64>>;

fn cached_bytes(of: &[(u64, &[u64])]) -> CachedBytes {
    of.iter().map(|(job, bytes)| (JobId(*job), bytes.to_vec())).collect()
}

fn load(request: SchedRequest, run_ms: u64) -> SimJob {
    SimJob { request, tasks: 1, run_ms }
}

fn decide(
    policy: &SchedulingPolicy,
    cached: &CachedBytes,
) -> impl FnMut(&mut SchedulerMemory, u64, &[SchedTask<'_>], &[NodeView]) -> Round {
    move |memory, now_ms, items, nodes| {
        let data = |request: &SchedRequest| {
            cached.get(&request.job).map_or_else(Vec::new, |bytes| cached_input(bytes))
        };
        round_with_locality(policy, memory, now_ms, items, nodes, &data)
    }
}

/// Simulates the workload, and returns each task's start time and node. The argument `learned` gives the
/// scheduler's initial run-time estimates, as `(workload name, milliseconds)`.
fn run(
    policy: &SchedulingPolicy,
    nodes: &[u32],
    loads: &[SimJob],
    cached: &CachedBytes,
    learned: &[(&str, u64)],
) -> Vec<(u64, usize)> {
    let names = ["a", "b", "c", "d"];
    let nodes = nodes.iter().zip(names).map(|(&cpus, name)| node(name, cpus)).collect();
    let mut sim = Sim::new(loads, nodes);
    learned.iter().for_each(|(name, ms)| sim.memory.learn(name, *ms));
    let mut decide = decide(policy, cached);
    while sim.step(u64::MAX, &mut decide) {}
    assert!(sim.active.is_empty(), "something waits for ever");
    let mut spans = sim.spans;
    spans.sort_by_key(|span| (sim.tasks[span.task].load, span.from_ms));
    spans.iter().map(|span| (span.from_ms, span.node)).collect()
}

fn fifo() -> SchedulingPolicy {
    SchedulingPolicy::default()
}

#[test]
fn a_task_begins_where_most_of_its_data_is() {
    let loads: Vec<_> = (1..4).map(|job| load(request(job, 1, 0), 1000)).collect();
    let cached = cached_bytes(&[(1, &[0, GB, 2 * GB]), (2, &[0, GB, 0])]);
    let began = run(&fifo(), &[8, 4, 4], &loads, &cached, &[]);
    assert_eq!(began, [(0, 2), (0, 1), (0, 0)], "a job without data takes the emptiest node");
    let little = cached_bytes(&[(1, &[0, GB / 2000, 0])]);
    assert_eq!(run(&fifo(), &[8, 4, 4], &loads[..1], &little, &[]), [(0, 0)], "small inputs are ignored");
}

#[test]
fn task_waits_for_busy_node_if_faster_than_transfer() {
    let cached = cached_bytes(&[(1, &[0, GB]), (2, &[0, GB])]);
    let began = |learned_ms, runs_ms| {
        let loads = [load(request(1, 1, 0), runs_ms), load(request(2, 1, 1000), 1000)];
        run(&fifo(), &[1, 1], &loads, &cached, &[("job1", learned_ms)])[1]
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
fn fast_network_shortens_locality_wait() {
    let loads = [load(request(1, 1, 0), 5000), load(request(2, 1, 1000), 1000)];
    let (policy, cached) = (fifo(), cached_bytes(&[(1, &[0, GB]), (2, &[0, GB])]));
    let mut sim = Sim::new(&loads, vec![node("a", 1), node("b", 1)]);
    sim.memory.learn("job1", 5000);
    sim.memory.record_transfer(10 * GB, GB_MS);
    let mut decide = decide(&policy, &cached);
    while sim.step(u64::MAX, &mut decide) {}
    assert_eq!(sim.tasks[1].began_ms, Some(1000), "it takes a second, and the other one four");
}

#[test]
fn task_does_not_wait_without_run_time_estimate() {
    let loads = [load(request(1, 1, 0), 5000), load(request(2, 1, 1000), 1000)];
    assert_eq!(
        run(&fifo(), &[1, 1], &loads, &cached_bytes(&[(1, &[0, GB]), (2, &[0, GB])]), &[])[1],
        (1000, 0)
    );
}

#[test]
fn locality_wait_accounts_for_earlier_waiters() {
    // Five tasks need the same input, which only node 1 has cached. Each task runs for 4 s, and transferring
    // the input takes 10 s. The second and third tasks should wait for node 1, because they wait only 4 s and
    // 8 s. The last two tasks would wait longer than a transfer takes, so they should start elsewhere.
    let loads: Vec<_> = (1..6)
        .map(|job| load(SchedRequest { workload: "same".into(), ..request(job, 1, 0) }, 4000))
        .collect();
    let bytes: &[u64] = &[0, GB, 0];
    let cached = cached_bytes(&[(1, bytes), (2, bytes), (3, bytes), (4, bytes), (5, bytes)]);
    let began = run(&fifo(), &[1, 1, 1], &loads, &cached, &[("same", 4000)]);
    assert_eq!(began, [(0, 1), (4000, 1), (8000, 1), (0, 0), (0, 2)]);
}

#[test]
fn equivalent_tasks_overtake_for_two_run_times() {
    let (mb, equivalent) =
        (GB / 1000, |request| SchedRequest { name: "same".into(), workload: "same".into(), ..request });
    let mut loads = vec![load(equivalent(request(1, 1, 0)), 60_000)];
    loads.extend((2..6).map(|job| load(equivalent(request(job, 1, 10)), 1000)));
    let [here, there] = [[5 * mb, 0], [0, 5 * mb]];
    let cached = cached_bytes(&[(1, &here), (2, &here), (3, &there), (4, &there), (5, &there)]);
    let began = |loads: &[_]| run(&fifo(), &[1, 1], loads, &cached, &[("same", 1000)]);
    assert_eq!(began(&loads), [(0, 0), (2010, 1), (10, 1), (1010, 1), (3010, 1)]);
    loads[2].request.uid = 7;
    assert_eq!(began(&loads)[1..3], [(10, 1), (1010, 1)], "another user would wait for them");
}

#[test]
fn locality_wait_is_not_starved_by_higher_priorities() {
    let mut loads = vec![load(request(1, 1, 500), 1000)];
    loads.extend(
        (2..200).map(|job| load(SchedRequest { priority: 9, ..request(job, 1, (job - 2) * 900) }, 1000)),
    );
    let mut cached = cached_bytes(&[(1, &[0, GB])]);
    cached.extend((2..200).map(|job| (JobId(job), vec![0, 100 * GB])));
    let policy = SchedulingPolicy {
        order: QueueOrder::Priority(PriorityConfig { preemptive: false, aging_ms: 0 }),
        ..fifo()
    };
    let learned: Vec<_> = loads.iter().map(|load| (load.request.workload.as_str(), 1000)).collect();
    let (began_ms, node) = run(&policy, &[1, 1], &loads, &cached, &learned)[0];
    assert!(node == 0 && began_ms <= 500 + GB_MS, "it began at {began_ms} ms");
}

#[test]
fn explanation_names_awaited_node_and_deadline() {
    let requests = [request(1, 1, 0), request(2, 1, 1000), request(3, 1, 1000)];
    let mut items = requests.each_ref().map(|request| SchedTask {
        request,
        index: 0,
        state: SchedState::Queued,
        ran_ms: 0,
    });
    items[0].state = SchedState::Running { node: 1, since_ms: 0 };
    let mut memory = SchedulerMemory::default();
    memory.learn("job1", 5000);
    let (nodes, policy, cached) = ([node("n1", 1), node("n2", 1)], fifo(), cached_bytes(&[(2, &[0, GB])]));
    let round = decide(&policy, &cached)(&mut memory, 1000, &items, &nodes);
    assert_eq!(round.decisions.iter().map(|decision| decision.item).collect::<Vec<_>>(), [2]);
    assert_eq!(round.next_round_ms, Some(1000 + GB_MS));
    let line = why(&policy, &memory, 1000, &items, &nodes, 1).expect("it waits");
    assert_eq!(
        line,
        "it waits for n2, which has cached its input data, until 1970-01-01T00:00:11Z at the latest"
    );
}

#[test]
fn locality_lookups_are_bounded_for_long_queue() {
    let requests: Vec<_> =
        (1..100_001).map(|job| SchedRequest { workload: "same".into(), ..request(job, 1, job) }).collect();
    let queued = |request| SchedTask { request, index: 0, state: SchedState::Queued, ran_ms: 0 };
    let items: Vec<_> = requests.iter().map(queued).collect();
    let (nodes, mut memory) = ([node("a", 1), node("b", 1)], SchedulerMemory::default());
    memory.learn("same", 1);
    let asked = |bytes: [u64; 2], memory: &mut SchedulerMemory| {
        let count = Cell::new(0);
        let data = |_: &SchedRequest| {
            count.set(count.get() + 1);
            cached_input(&bytes)
        };
        let started = round_with_locality(&fifo(), memory, 200_000, &items, &nodes, &data).decisions.len();
        (started, count.get())
    };
    assert_eq!(asked([GB, GB], &mut memory.clone()), (2, 2));
    // Every task would gain by waiting for the node that has its input, but the scheduler limits how many
    // tasks may wait.
    assert_eq!(asked([1000 * GB, 0], &mut memory), (2, 258));
}

/// The bytes that nodes had to transfer, with and without locality-aware scheduling.
#[derive(Default)]
struct Copied {
    with_locality: u64,
    blind: u64,
}

/// Runs random single-core jobs, and checks two rules after each scheduling round:
/// - While a core is free, a job may wait only if some node has cached the job's input.
/// - Such a job must not wait longer than it would take to transfer the input.
fn run_seed(seed: u64, copied: &mut Copied) {
    let rng = &mut Rng::new(seed);
    let nodes: Vec<_> = ["a", "b", "c", "d"].map(|name| node(name, rng.within(1..5) as u32)).into();
    let (mut at_ms, mut cached) = (0, CachedBytes::new());
    let loads: Vec<_> = (1..100)
        .map(|job| {
            at_ms += rng.within(0..800);
            if rng.one_in(2) {
                let (at, bytes) = (rng.within(0..4) as usize, rng.within(1..5 * GB));
                cached.insert(JobId(job), (0..4).map(|node| if node == at { bytes } else { 0 }).collect());
            }
            let workload = format!("of {}", rng.within(0..3));
            let run_ms = rng.within(500..5000);
            load(SchedRequest { workload, ..request(job, 1, at_ms) }, run_ms)
        })
        .collect();
    for is_blind in [false, true] {
        let (policy, none) = (fifo(), CachedBytes::new());
        let mut decide = decide(&policy, if is_blind { &none } else { &cached });
        let mut sim = Sim::new(&loads, nodes.clone());
        // The time at which each waiting job could first have started.
        let mut chances = BTreeMap::new();
        while sim.step(u64::MAX, &mut decide) {
            let running = sim
                .active
                .iter()
                .filter(|&&task| matches!(sim.tasks[task].state, SchedState::Running { .. }));
            let cores: u32 = nodes.iter().map(|node| node.capacity.cpus).sum();
            if running.count() == cores as usize {
                continue;
            }
            for &task in sim.active.iter().filter(|&&task| sim.tasks[task].state == SchedState::Queued) {
                let job = loads[sim.tasks[task].load].request.job;
                let data = cached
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
            let data = cached.get(&loads[sim.tasks[span.task].load].request.job)?;
            Some(data.iter().max()? - data[span.node])
        });
        *(if is_blind { &mut copied.blind } else { &mut copied.with_locality }) += misses.sum::<u64>();
    }
}

#[test]
fn locality_waits_block_no_core_and_are_bounded() {
    let mut copied = Copied::default();
    for_seeds(200, |seed| run_seed(seed, &mut copied));
    let Copied { with_locality, blind } = copied;
    println!("copied {} GB, blindly {} GB", with_locality / GB, blind / GB);
    assert!(
        with_locality * 5 < blind || std::env::var_os("KOS_SEED").is_some(),
        "{with_locality} of {blind} bytes"
    );
}
