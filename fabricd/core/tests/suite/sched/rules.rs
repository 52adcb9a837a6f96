//! Tests of each scheduling policy's guarantees, on small simulated clusters.

use std::sync::Arc;
use std::time::Instant;

use kos_core::job::sched::sim::{Sim, SimJob};
use kos_core::job::sched::{
    DEFAULT_QUOTAS, Decision, Preempt, QuotaOwner, Quotas, SchedAction, SchedRequest, SchedState, SchedTask,
    SchedulerMemory, SchedulingPolicy, is_unschedulable, round, why, with_numeric_ids,
};

use super::world::{node, request};
use crate::rng::{Rng, for_seeds};

fn policy(text: &str) -> SchedulingPolicy {
    SchedulingPolicy::parse(text).unwrap_or_else(|why| panic!("{text}: {why}"))
}

fn limited(text: &str, quotas: &str) -> SchedulingPolicy {
    let quotas = Quotas::parse(quotas).unwrap_or_else(|why| panic!("{quotas}: {why}"));
    SchedulingPolicy { quotas: Arc::new(quotas), ..policy(text) }
}

/// Returns a job with a single task.
fn load(request: SchedRequest, run_ms: u64) -> SimJob {
    SimJob { request, tasks: 1, run_ms }
}

/// Simulates the jobs on one node. `text` is the scheduling policy in TOML. Returns each task's start and end
/// time, in job order.
fn run(text: &str, cpus: u32, loads: &[SimJob]) -> Vec<(u64, u64)> {
    run_by(&policy(text), cpus, loads)
}

fn run_by(policy: &SchedulingPolicy, cpus: u32, loads: &[SimJob]) -> Vec<(u64, u64)> {
    let mut sim = Sim::new(loads, vec![node("n", cpus)]);
    assert!(sim.run(policy), "{policy}: something waits for ever");
    let mut tasks = sim.tasks;
    tasks.sort_by_key(|task| (task.load, task.index));
    tasks.iter().map(|task| (task.began_ms.expect("began"), task.ended_ms.expect("ended"))).collect()
}

#[test]
fn mlfq_does_not_starve_long_task() {
    let mut loads = vec![load(request(1, 1, 0), 2000)];
    loads.extend((2..1002).map(|job| load(request(job, 1, job * 100), 100)));
    let mlfq = |boost| run(&format!("policy = 'mlfq'\nquantum = '100ms'\nboost = '{boost}'"), 1, &loads)[0].1;
    assert!(mlfq("1s") < 50_000, "{}", mlfq("1s"));
    assert!(mlfq("0s") >= 100_000, "without the boost it starves: {}", mlfq("0s"));
    let aging = run("policy = 'mlfq'\nquantum = '100ms'\nboost = '0s'\naging = '1s'", 1, &loads)[0].1;
    assert!(aging < 60_000, "{aging}");
}

#[test]
fn aging_preserves_order_of_top_queue() {
    let loads: Vec<_> = (1..200).map(|job| load(request(job, 1, job), 100)).collect();
    let ends = run("policy = 'mlfq'\naging = '1s'", 1, &loads);
    assert!(ends.is_sorted(), "{ends:?}");
}

#[test]
fn round_robin_gives_equal_turns() {
    let loads: Vec<_> = (1..5).map(|job| load(request(job, 1, 0), 10_000)).collect();
    let ends = run("policy = 'round-robin'\nquantum = '1s'", 1, &loads);
    assert!(ends.iter().all(|(began, ended)| *began <= 3000 && *ended >= 37_000), "{ends:?}");
}

#[test]
fn fair_share_does_not_let_one_user_shut_out_another() {
    let mut loads: Vec<_> = (1..1001).map(|job| load(request(job, 1, 0), 1000)).collect();
    loads.push(load(SchedRequest { uid: 7, ..request(1001, 1, 10_500) }, 1000));
    assert!(run("policy = 'fair'", 4, &loads)[1000].0 <= 11_000);
    assert!(run("policy = 'fifo'", 4, &loads)[1000].0 >= 200_000);
}

/// Simulates users who compete for one core and always have queued work. Returns how many of the first 100
/// seconds each user gets.
fn shares(terms: &str, uids: &[u32]) -> Vec<usize> {
    let mut loads = Vec::new();
    for &uid in uids {
        loads.extend((0..100).map(|_| load(SchedRequest { uid, ..request(u64::from(uid), 1, 0) }, 1000)));
    }
    for (job, load) in (1..).zip(&mut loads) {
        load.request.job.0 = job;
    }
    let ends = run(&format!("policy = 'fair'\nhalf_life = '1h'\n[shares]\n{terms}"), 1, &loads);
    let early = |part: &[(u64, u64)]| part.iter().filter(|(_, ended)| *ended <= 100_000).count();
    ends.chunks(100).map(early).collect()
}

#[test]
fn shares_are_kept_among_groups_and_within_them() {
    let close = |got: Vec<usize>, want: &[usize]| {
        assert!(got.iter().zip(want).all(|(got, want)| got.abs_diff(*want) <= 4), "{got:?}, not {want:?}");
    };
    close(shares("1 = 3\n2 = 1", &[1, 2]), &[75, 25]);
    close(shares("lab = 1\n'lab/1' = 3\n'lab/2' = 2\n3 = 1", &[1, 2, 3]), &[30, 20, 50]);
}

#[test]
fn backfill_admits_only_tasks_that_finish_in_time() {
    let limited = |job, cpus, limit_ms| SchedRequest { limit_ms, ..request(job, cpus, job) };
    let loads = [
        load(limited(1, 3, Some(10_000)), 10_000),
        load(limited(2, 4, None), 1000),
        load(limited(3, 1, Some(20_000)), 500),
        load(limited(4, 1, None), 500),
        load(limited(5, 1, Some(5000)), 500),
    ];
    let began: Vec<_> = run("", 4, &loads).iter().map(|(began, _)| *began).collect();
    assert_eq!((began[1], began[4]), (10_001, 5));
    assert!(began[2] > 10_001 && began[3] > 10_001, "{began:?}");
    assert!(run("backfill = false", 4, &loads)[4].0 > 10_001);
}

#[test]
fn backfill_never_delays_head_of_queue() {
    let (with, without) = (policy("policy = 'fifo'"), policy("policy = 'fifo'\nbackfill = false"));
    let mut ahead = 0;
    for_seeds(100, |seed| {
        let rng = &mut Rng::new(seed);
        let mut at_ms = 0;
        let loads: Vec<_> = (1..60)
            .map(|job| {
                at_ms += rng.within(0..1000);
                let run_ms = rng.within(100..8000);
                let request = request(job, rng.within(1..5) as u32, at_ms);
                load(SchedRequest { limit_ms: Some(run_ms), ..request }, run_ms)
            })
            .collect();
        let mut sim = Sim::new(&loads, vec![node("a", 4), node("b", 6)]);
        let mut promised = vec![None; loads.len()];
        let decide = |policy| {
            move |memory: &mut SchedulerMemory, now_ms, items: &[SchedTask<'_>], nodes: &[_]| {
                round(policy, memory, now_ms, items, nodes)
            }
        };
        while sim.step(u64::MAX, &mut decide(&with)) {
            let waits = |task: &&usize| sim.tasks[**task].state == SchedState::Queued;
            let Some(&first) = sim.active.iter().find(waits) else { continue };
            ahead += usize::from(
                sim.active.iter().rev().take_while(|task| **task != first).any(|task| !waits(&task)),
            );
            if promised[first].is_none() {
                let mut strict = sim.clone();
                while strict.tasks[first].began_ms.is_none() {
                    assert!(strict.step(u64::MAX, &mut decide(&without)));
                }
                promised[first] = strict.tasks[first].began_ms;
            }
        }
        for (task, promised) in sim.tasks.iter().zip(promised) {
            assert!(
                promised.is_none_or(|promised| task.began_ms <= Some(promised)),
                "{task:?}: {promised:?}"
            );
        }
    });
    assert!(ahead > 100 || std::env::var_os("KOS_SEED").is_some(), "{ahead}");
}

#[test]
fn reserved_cores_are_kept_for_their_users() {
    let text = "[[reservation]]\nname = 'course'\ncpus = 4\nfrom = 1970-01-01T00:00:10Z\nuntil = 1970-01-01T00:00:20Z\nuids = [7]";
    let loads = [
        load(request(1, 1, 5000), 1000),
        load(SchedRequest { limit_ms: Some(4000), ..request(2, 1, 5000) }, 1000),
        load(SchedRequest { uid: 7, ..request(3, 4, 12_000) }, 1000),
        load(SchedRequest { limit_ms: Some(4000), ..request(4, 1, 12_000) }, 1000),
    ];
    let began: Vec<_> = run(text, 4, &loads).iter().map(|(began, _)| *began).collect();
    assert_eq!(began, [20_000, 5000, 12_000, 20_000]);
}

#[test]
fn anti_affinity_separates_tasks() {
    let mut request = request(1, 1, 0);
    request.constraints.apart.push("job1".into());
    let loads = [SimJob { tasks: 6, ..load(request, 1000) }];
    let mut sim = Sim::new(&loads, vec![node("a", 4), node("b", 4)]);
    assert!(sim.run(&SchedulingPolicy::default()));
    assert_eq!(sim.now_ms, 3000, "two at a time: {:?}", sim.spans);
}

#[test]
fn exclusive_task_waits_for_the_whole_node_and_keeps_it() {
    let mut exclusive = request(2, 1, 100);
    exclusive.constraints.takes_all_cores = true;
    let loads = [load(request(1, 1, 0), 1000), load(exclusive, 1000), load(request(3, 1, 200), 1000)];
    assert_eq!(run("policy = 'fifo'", 4, &loads), [(0, 1000), (1000, 2000), (2000, 3000)]);
}

#[test]
fn gang_reservation_times_out() {
    let gang = SimJob { tasks: 4, ..load(SchedRequest { gang: true, ..request(2, 1, 1000) }, 1000) };
    let loads = [load(request(1, 1, 0), 60_000), gang, load(request(3, 1, 2000), 1000)];
    let times = run("gang_timeout = '10s'", 4, &loads);
    assert!(times[1..5].iter().all(|times| *times == (60_000, 61_000)), "{times:?}");
    assert_eq!(times[5].0, 11_000);
    // Submit a job whose five tasks must start together, on a cluster with only four cores. The job can never
    // start, but it must not block other jobs.
    let loads = [SimJob { tasks: 5, ..loads[1].clone() }, load(request(3, 4, 2000), 1000)];
    let mut sim = Sim::new(&loads, vec![node("n", 4)]);
    assert!(!sim.run(&SchedulingPolicy::default()));
    assert_eq!((sim.active.len(), sim.tasks[5].ended_ms), (5, Some(3000)));
    // The `gang` policy makes every job's tasks start together.
    let array = SimJob { tasks: 4, ..load(request(2, 1, 0), 1000) };
    let times = run("policy = 'gang'", 4, &[load(request(1, 1, 0), 5000), array]);
    assert!(times[1..].iter().all(|(began, _)| *began == 5000), "{times:?}");
    let large = SimJob { tasks: 8, ..load(request(1, 1, 0), 1000) };
    assert_eq!(run("policy = 'gang'", 4, &[large])[7], (1000, 2000), "it goes one by one");
}

#[test]
fn repeatedly_requeued_task_is_no_longer_preempted() {
    let victim = SchedRequest { priority: 1, preempt: Preempt::Requeue, ..request(1, 1, 0) };
    let mut loads = vec![load(victim, 10_000)];
    loads.extend((2..100).map(|job| load(SchedRequest { priority: 9, ..request(job, 1, job * 2000) }, 1000)));
    let times = run("policy = 'priority'", 1, &loads);
    assert!(times[0].1 < 25_000, "{:?}", times[0]);
    assert_eq!(times[1].0, 4000, "the higher priority did not wait");
}

const POLICIES: [&str; 6] = ["fifo", "gang", "round-robin", "mlfq", "priority", "fair"];

#[test]
fn task_without_cores_starts_on_full_node() {
    let loads = [load(request(1, 1, 0), 10_000), load(request(2, 0, 500), 100)];
    for name in POLICIES {
        assert_eq!(run(&format!("policy = '{name}'"), 1, &loads)[1].0, 500, "{name}");
    }
}

#[test]
fn frozen_tasks_per_node_are_limited() {
    let requests: Vec<_> = (0..700).map(|job| request(job, 1, job)).collect();
    let queued = |request| SchedTask { request, index: 0, state: SchedState::Queued, ran_ms: 0 };
    let mut items: Vec<_> = requests.iter().map(queued).collect();
    let (policy, mut memory) = (policy("policy = 'round-robin'\nquantum = '1s'"), SchedulerMemory::default());
    let mut most = 0;
    for now_ms in (1..800).map(|round| round * 1000) {
        let round = round(&policy, &mut memory, now_ms, &items, &[node("n", 1)]);
        carry_out(&mut items, &round.decisions, now_ms);
        most = most.max(items.iter().filter(|item| matches!(item.state, SchedState::Frozen { .. })).count());
    }
    assert_eq!(most, 512);
}

#[test]
fn user_at_quota_does_not_block_others() {
    let mut loads: Vec<_> = (1..101).map(|job| load(request(job, 1, 0), 1000)).collect();
    loads.push(load(SchedRequest { uid: 7, ..request(101, 2, 500) }, 1000));
    for name in POLICIES {
        let policy = limited(&format!("policy = '{name}'"), "[users.1000]\ncpus = 2");
        let times = run_by(&policy, 4, &loads);
        assert_eq!(times[100].0, 500, "{name}");
        assert!(times[99].1 >= 50_000, "{name}: the limited user runs two tasks at a time");
    }
}

#[test]
fn small_jobs_do_not_starve_large_job_under_quota() {
    let quotas = ["[users.1000]\ncpus = 3", "[groups.100]\ncpus = '75%'", "[jobs.USER]\ncpus = '75%'"];
    // Submit a steady stream of one-core jobs, and one job that needs three cores. Whenever a core becomes
    // free, a small job is waiting to take it. The large job must still get to start.
    let mut loads: Vec<_> = (1..201).map(|job| load(request(job, 1, job * 300), 1000)).collect();
    loads[3].request.need.cpus = 3;
    for (quotas, name) in quotas.iter().flat_map(|quotas| POLICIES.map(|name| (quotas, name))) {
        let times = run_by(&limited(&format!("policy = '{name}'"), quotas), 4, &loads);
        assert!(times[3].0 < 10_000, "{name}, {quotas}: {:?}", times[3]);
    }
}

#[test]
fn tasks_time_share_core_quota() {
    let loads: Vec<_> = (1..5).map(|job| load(request(job, 1, 0), 10_000)).collect();
    let times = run_by(&limited("policy = 'round-robin'", "[users.1000]\ncpus = 1"), 4, &loads);
    assert!(times.iter().all(|(began, ended)| *began <= 3000 && *ended >= 37_000), "{times:?}");
    let times = run_by(&limited("policy = 'round-robin'", "[users.1000]\nrunning = 1"), 4, &loads);
    assert_eq!(times[0], (0, 10_000), "a started task is not displaced");
}

#[test]
fn paused_task_counts_against_quota() {
    let held = Arc::new(request(1, 2, 0));
    let mut nodes = [node("n", 4)];
    nodes[0].held.push((Arc::clone(&held), held.need));
    let request = request(2, 1, 0);
    let items = [SchedTask { request: &request, index: 0, state: SchedState::Queued, ran_ms: 0 }];
    let decisions =
        |text| round(&limited("", text), &mut SchedulerMemory::default(), 0, &items, &nodes).decisions.len();
    assert_eq!((decisions("[users.1000]\ncpus = 2"), decisions("[users.1000]\ncpus = 3")), (0, 1));
    assert_eq!((decisions("[users.1000]\nrunning = 1"), decisions("[users.1000]\nrunning = 2")), (0, 1));
    // A percentage quota is based on a total of six cores here. The node offers four cores, and the paused
    // task occupies two more.
    assert_eq!((decisions("[users.1000]\ncpus = '33%'"), decisions("[users.1000]\ncpus = '50%'")), (0, 1));
}

#[test]
fn why_names_the_limit() {
    let requests = [request(1, 3, 0), request(2, 2, 1)];
    let mut items = requests.each_ref().map(|request| SchedTask {
        request,
        index: 0,
        state: SchedState::Queued,
        ran_ms: 0,
    });
    items[0].state = SchedState::Running { node: 0, since_ms: 0 };
    let why = |quotas: &str| {
        why(&limited("", quotas), &SchedulerMemory::default(), 10, &items, &[node("n1", 8)], 1)
            .expect("it waits")
    };
    assert_eq!(
        why("[users.1000]\ncpus = 4"),
        "sched/quotas: user 1000 may use 4 cpus at once; 3 are in use, and this job needs 2"
    );
    assert!(
        why("[jobs.USER]\nrunning = 1").starts_with("sched/quotas: all jobs of type USER may use 1 tasks")
    );
    assert!(why("[groups.'*']\ncpus = 5").starts_with("it is next"));
}

#[test]
fn default_quotas_define_types_without_limits() {
    let quotas = Quotas::parse(DEFAULT_QUOTAS).expect("presets");
    let types: Vec<_> = quotas.types().collect();
    let wanted =
        ["AI_INFERENCE", "BLOCKCHAIN_VALIDATOR", "DATA_PROCESSING", "NETWORK_NODE", "SYSTEM", "USER"];
    assert_eq!(types, wanted);
    assert_eq!((quotas.priority("AI_INFERENCE"), quotas.priority("USER")), (Some(7), Some(5)));
    assert_eq!(quotas.queued(QuotaOwner::User(0)), None);
    // The commented-out example in the default file must be valid when uncommented.
    let example: String = DEFAULT_QUOTAS
        .lines()
        .skip_while(|line| !line.starts_with("# [users"))
        .collect::<Vec<_>>()
        .join("\n");
    let example = with_numeric_ids(&example.replace("# ", ""), |part, name| {
        (part == "groups" && name == "lab").then_some(9)
    });
    let quotas = Quotas::parse(&example).unwrap_or_else(|e| panic!("{example}: {e}"));
    assert_eq!(quotas.queued(QuotaOwner::User(0)), Some(1000));
}

#[test]
fn names_become_numbers_and_stay_as_comments() {
    let number =
        |part: &str, name: &str| (part == "users" && name.starts_with("ann")).then_some(name.len() as u32);
    let text = "users = { ann = { cpus = 1 }, anna = {} }\n[groups.5] # five\n";
    let rewritten = with_numeric_ids(text, number);
    assert_eq!(rewritten, "users = { 3 = { cpus = 1 }, 4 = {} }  # anna  # ann\n[groups.5] # five\n");
    assert_eq!(
        with_numeric_ids("[users.\"ann e\"] # she\ncpus = 1", number),
        "[users.5] # she  # ann e\ncpus = 1"
    );
    for same in ["[users.bob]\ncpus = 1", "[groups.ann]", "[users.'*']", "no table"] {
        assert_eq!(with_numeric_ids(same, number), same);
    }
}

#[test]
fn refused_quotas_name_line_and_key() {
    for (text, line, word) in [
        ("x", 1, ""),
        ("\ncpus = 1", 2, "[jobs.TYPE]"),
        ("[tenants.a]\n", 1, "tenants"),
        ("[users.5]\n[users.bob]\n", 2, "bob"),
        ("[users]\n5 = 3\n", 2, "a table"),
        ("[users.5]\npriority = 3", 2, "priority"),
        ("[jobs.A]\nqueued = 3", 2, "queued"),
        ("[jobs.A]\ncpus = '101%'", 2, "0% to 100%"),
        ("[jobs.A]\ncpus = '16G'", 2, "cpus: expected a number"),
        ("[jobs.A]\nmem = 'much'", 2, "16G"),
        ("[jobs.A]\nrunning = '50%'", 2, "running"),
        ("[jobs.A]\npriority = 11", 2, "priority"),
        ("[memory.A]\ndurability = 'tape'", 2, "disk, memory or scratch"),
        ("[memory.A]\ncpus = 3", 2, "durability, pin, share"),
        ("[memory.A]\nshare = 'a'\n[shares]\nb = '1%'", 2, "\"a\" in [shares]"),
        ("\nshares = 3", 2, "[shares]"),
        ("[shares]\na = '1%'\n'a b' = '1%'", 3, "letters"),
        ("[shares]\na = '101%'", 2, "0% to 100%"),
        ("[shares]\na = 'much'", 2, "a: expected a number such as \"16G\""),
    ] {
        let why = Quotas::parse(text).expect_err(text).to_string();
        assert!(why.starts_with(&format!("line {line}: ")) && why.contains(word), "{text:?}: {why}");
    }
}

#[test]
fn explanation_names_shortage_and_estimate() {
    let nodes = [node("n1", 4), node("n2", 2)];
    let mut requests =
        [request(1, 3, 0), request(2, 4, 1), request(3, 2, 2), request(4, 9, 3), request(5, 1, 4)];
    requests[4].need.gpu_milli = 1000;
    let mut items = requests.each_ref().map(|request| SchedTask {
        request,
        index: 0,
        state: SchedState::Queued,
        ran_ms: 0,
    });
    items[0].state = SchedState::Running { node: 0, since_ms: 0 };
    let mut memory = SchedulerMemory::default();
    memory.learn("job1", 40_000);
    let why =
        |memory: &SchedulerMemory, at| why(&SchedulingPolicy::default(), memory, 10_000, &items, &nodes, at);
    assert_eq!(why(&memory, 0), None);
    let line = why(&memory, 1).expect("it waits");
    assert_eq!(line, "it is next; needs 4 cpus, 1 are free on n1; expected to start in about 30 s");
    assert!(why(&memory, 2).expect("it waits").starts_with("queued with 1 ahead of it"));
    memory.learn("job2", 5000);
    assert!(
        why(&memory, 1)
            .expect("it waits")
            .ends_with("; expected to start in about 30 s; expected to run for 5 s")
    );
    let line = why(&memory, 3).expect("it waits");
    assert_eq!(line, "no node is large enough; needs 9 cpus, 4 are free on n1");
    assert_eq!(why(&memory, 4).expect("it waits"), "it needs a GPU, and no node has one in service");
    let stuck = |at| is_unschedulable(&why(&memory, at).expect("it waits"));
    assert_eq!([1, 2, 3, 4].map(stuck), [false, false, true, true]);
    assert!(
        !why(&SchedulerMemory::default(), 1).expect("it waits").contains("about"),
        "nothing is known of job1"
    );
}

#[test]
fn job_that_waits_for_a_draining_node_is_not_unschedulable() {
    let mut nodes = [node("n1", 4)];
    nodes[0].draining = true;
    let requests = [request(1, 4, 0), request(2, 5, 1)];
    let items = requests.each_ref().map(|request| SchedTask {
        request,
        index: 0,
        state: SchedState::Queued,
        ran_ms: 0,
    });
    let why = |at| why(&SchedulingPolicy::default(), &SchedulerMemory::default(), 10_000, &items, &nodes, at);
    assert_eq!(
        [0, 1].map(|at| kos_core::job::why_kind(&why(at).expect("it waits"))),
        [Some("room"), Some("never")]
    );
}

#[test]
fn policies_are_printed_as_they_are_read() {
    let texts = [
        "",
        "policy = 'gang'\ngang_timeout = 90",
        "policy = 'round-robin'\nquantum = '100ms'\nplacement = 'pack'",
        "policy = 'mlfq'\nlevels = 5\nquantum = '20ms'\nboost = '5s'\naging = '1m'\nplacement = 'best-fit'",
        "policy = 'priority'\npreemptive = false\naging = '10m'\nbackfill = false",
        "policy = 'fair'\nhalf_life = '7d'\n[shares]\nlab = 3\n'lab/1000' = 2\n1001 = 1",
        "[[reservation]]\nname = 'a \"b\"'\nnode = 'n1'\nfrom = 2024-02-29T23:59:58Z\nuntil = 2026-12-31T00:00:00Z\nuids = [1, 2]\n[[reservation]]\ncpus = 3\nuntil = 2000-03-01T00:00:00Z",
    ];
    for text in texts {
        let read = policy(text);
        assert_eq!(policy(&read.to_string()), read, "{read}");
    }
    assert!(
        policy(texts[6]).to_string().contains("from = 2024-02-29T23:59:58Z\nuntil = 2026-12-31T00:00:00Z")
    );
}

#[test]
fn refused_policies_name_line_and_key() {
    for (text, line, word) in [
        ("policy = 'best'", 1, "best"),
        ("\nquantum = '1s'", 2, "quantum"),
        ("policy = 'mlfq'\nquantum = '1ms'", 2, "quantum"),
        ("policy = 'mlfq'\nlevels = 1", 2, "levels"),
        ("policy = 'mlfq'\nboost = '1y'", 2, "boost"),
        ("policy = 'fair'\n[shares]\na = 0", 2, "a:"),
        ("placement = 3", 1, "placement"),
        ("backfill = 1", 1, "backfill"),
        ("x", 1, ""),
        ("[[reservation]]\ncpus = 1\nuntil = 2026-01-01T00:00:00", 1, "until"),
        ("[[reservation]]\nuntil = 2026-01-01T00:00:00Z", 1, "cpus"),
    ] {
        let why = SchedulingPolicy::parse(text).expect_err(text).to_string();
        assert!(why.starts_with(&format!("line {line}: ")) && why.contains(word), "{text:?}: {why}");
    }
}

fn carry_out(items: &mut [SchedTask<'_>], decisions: &[Decision], now_ms: u64) {
    for decision in decisions {
        let item = &mut items[decision.item];
        item.state = match (decision.action, item.state) {
            (SchedAction::Start { node }, _) | (SchedAction::Thaw, SchedState::Frozen { node }) => {
                SchedState::Running { node, since_ms: now_ms }
            }
            (SchedAction::Freeze, SchedState::Running { node, .. }) => SchedState::Frozen { node },
            (_, state) => state,
        };
    }
}

/// Prints the duration of each scheduling round. The target is 50 ms.
#[test]
fn ten_thousand_tasks_on_a_thousand_nodes() {
    for (cpus, largest) in [(8, 8), (16, 1)] {
        rounds(cpus, largest);
    }
}

fn rounds(cpus: u32, largest: u64) {
    let nodes: Vec<_> = (0..1000).map(|at| node(&format!("n{at}"), cpus)).collect();
    let rng = &mut Rng::new(1);
    let requests: Vec<_> = (0..10_000)
        .map(|job| SchedRequest {
            uid: rng.within(0..100) as u32,
            priority: rng.within(1..11) as u8,
            limit_ms: rng.one_in(2).then(|| rng.within(1..100) * 1000),
            ..request(job, rng.within(1..largest + 1) as u32, job)
        })
        .collect();
    // These quotas are checked for every task, but restrict only a few.
    let quotas = "[users.'*']\ncpus = '50%'\n[users.7]\ncpus = 10\n[jobs.USER]\nmem = '90%'";
    for (name, quotas) in POLICIES.into_iter().flat_map(|name| [(name, ""), (name, quotas)]) {
        let policy = limited(&format!("policy = '{name}'"), quotas);
        let mut memory = SchedulerMemory::default();
        let mut items: Vec<_> = requests
            .iter()
            .map(|request| SchedTask { request, index: 0, state: SchedState::Queued, ran_ms: 0 })
            .collect();
        let mut took = Vec::new();
        for now_ms in [10_000, 10_500, 12_000] {
            let began = Instant::now();
            let round = round(&policy, &mut memory, now_ms, &items, &nodes);
            took.push((began.elapsed(), round.decisions.len()));
            carry_out(&mut items, &round.decisions, now_ms);
        }
        println!("{cpus} cpus, {name}, {} bytes of quotas: {took:?}", quotas.len());
        assert!(took[0].1 > 1000, "{name} started few");
    }
}
