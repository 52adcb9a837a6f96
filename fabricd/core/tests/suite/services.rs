//! Tests of services: their specifications, their addresses, and rolling updates.

use kos_core::job::rollout::{RolloutHealth, RolloutInstance, RolloutStep, RolloutVersion, plan_rollout};
use kos_core::job::{SERVICES_MAX, UNNAMED_MARK, port, spec, task};
use kos_core::read;
use kos_types::{EndCause, Job, JobOp, JobState, Submitter};

use crate::fs::Fs;
use crate::invariants;
use crate::job::{begin_task, end_task, run, start, submit};
use crate::rng::for_seeds;

const SERVICE: &[u8] = b"command = \"serve\"\nport = 8000\nhealth = \"/ready\"\ncopies = 3\n";

fn submit_service(fs: &mut Fs, name: &str) -> (Job, u16) {
    let id = submit(fs, name, SERVICE, None).expect("accepted").id;
    (run(fs, JobOp::Ready(id)).expect("closed"), port(&fs.tables, id).expect("reads").expect("a port"))
}

#[test]
fn invalid_service_is_rejected_with_line_number() {
    for (keys, expected) in [
        ("copies = 2", "line 2: `health` and `copies` apply only to services"),
        ("name = \"x\"\nhealth = \"/\"", "line 3: `health` and `copies` apply only to services"),
        ("port = 65536", "line 2: "),
        ("port = 0", "line 2: "),
        ("port = 80\ncopies = 65", "line 3: "),
        ("port = 80\nhealth = \"ready\"", "line 3: health: expected a URL path"),
        ("port = 80\nhealth = \"/a\\r\\nb\"", "line 3: health: expected a URL path"),
        ("array = 2\nport = 80", "line 3: a service cannot have `array`"),
        ("port = 80\nranks = 2", "line 2: a service cannot have `array`"),
        ("port = 80\nsandbox = \"light\"", "line 2: `port` needs a native program in the full sandbox"),
        ("port = 80\nactor = \"/kos/mem/x\"", "line 2: `port` needs a native program in the full sandbox"),
    ] {
        let refused =
            spec::parse(format!("command = \"x\"\n{keys}\n").as_bytes()).expect_err(keys).to_string();
        assert!(refused.contains(expected), "{keys}: {refused}");
    }
    let refused =
        spec::parse(b"#!/bin/sh\n#SBATCH -c 2\n#KOS --port=80\n").expect_err("of Slurm").to_string();
    assert!(refused.contains("line 3: a service cannot use #SBATCH lines"), "{refused}");
    let script =
        spec::parse(b"#!/bin/sh\n#KOS --copies=3\n#KOS --port=8000 --health=/ready\n").expect("a script");
    assert_eq!(script.service, spec::parse(SERVICE).expect("a table").service);
}

#[test]
fn only_versions_of_one_service_share_a_port() {
    let mut fs = start();
    let (first, own) = submit_service(&mut fs, "x");
    let file = read::lookup(&fs.tables, first.dir, b"address").expect("its file");
    assert_eq!((file.size, file.mode, first.tasks.total), ("127.0.0.1:61000\n".len() as u64, 0o444, 3));
    let (second, same) = submit_service(&mut fs, "x");
    let submitter = Submitter { uid: 70, ..Submitter::default() };
    let of_other =
        JobOp::Submit { file_name: "x".into(), submitter, mode: 0o644, text: SERVICE.into(), again: None };
    let of_other = run(&mut fs, of_other).expect("accepted").id;
    assert_eq!(same, own);
    assert_ne!(port(&fs.tables, of_other), Ok(Some(own)));
    run(&mut fs, JobOp::Withdraw(of_other)).expect("withdrawn");
    let replaced = run(&mut fs, JobOp::Cancel(first.id)).expect("cancelled");
    assert_eq!(replaced.reason, format!("replaced by job {}", second.id.0));

    let share = kos_types::limits::SharedLimit::free_for_all(SERVICES_MAX);
    let mut ports: Vec<_> =
        (1..share).map(|number| submit_service(&mut fs, &format!("s{number}")).1).collect();
    ports.push(own);
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), share);
    let refused = submit(&mut fs, "more", SERVICE, None).expect_err("too many").to_string();
    assert!(refused.contains("cancel a service"), "{refused}");
    let submitter = Submitter { uid: 70, ..Submitter::default() };
    let of_other =
        JobOp::Submit { file_name: "y".into(), submitter, mode: 0o644, text: SERVICE.into(), again: None };
    let of_other = run(&mut fs, of_other).expect("another user's share").id;
    run(&mut fs, JobOp::Withdraw(of_other)).expect("withdrawn");
    assert_eq!(
        run(&mut fs, JobOp::Cancel(second.id)).expect("cancelled").reason,
        "cancelled before it started"
    );
    submit_service(&mut fs, "more");
    invariants::check(&fs.tables);
}

#[test]
fn failed_or_lost_instance_always_restarts() {
    let mut fs = start();
    let id = submit_service(&mut fs, "x").0.id;
    for attempt in 1..=40 {
        begin_task(&mut fs, id, 0).expect("begins");
        let cause = if attempt % 2 == 0 { EndCause::Lost } else { EndCause::Exited };
        assert_eq!(end_task(&mut fs, id, (0, attempt), 1, cause).expect("ends").state, JobState::Ready);
        let task = task(&fs.tables, id, 0).expect("reads").expect("a task");
        assert!(task.state == JobState::Ready && task.not_before.secs - task.started.secs < 100, "{task:?}");
    }
}

fn version(wanted: usize, instances: &[RolloutHealth]) -> RolloutVersion {
    let running = |(task, &health)| RolloutInstance { task, worker: u64::from(task), health };
    RolloutVersion { wanted, instances: (0..).zip(instances).map(running).collect() }
}

/// Carries out one step of a rolling update, by starting and stopping instances of one service version. New
/// instances start out unhealthy.
fn apply_step(version: &mut RolloutVersion, step: &RolloutStep) {
    for instance in version.instances.iter_mut().filter(|instance| step.to_stop.contains(&instance.task)) {
        instance.health = RolloutHealth::Stopping;
    }
    let is_free = |task: &u32| version.instances.iter().all(|instance| instance.task != *task);
    let free: Vec<_> = (0..).take(version.wanted).filter(is_free).take(step.may_start).collect();
    version.instances.extend(free.into_iter().map(|task| RolloutInstance {
        task,
        worker: 0,
        health: RolloutHealth::Unhealthy,
    }));
}

#[test]
fn rollout_completes_and_keeps_enough_healthy_instances() {
    for_seeds(200, |seed| {
        let mut rng = crate::rng::Rng::new(seed);
        let [old, new] = [(); 2].map(|()| rng.within(1..6) as usize);
        let mut both = [version(old, &vec![RolloutHealth::Healthy; old]), version(new, &[])];
        for _ in 0..1000 {
            let steps = plan_rollout(&both, 0);
            if steps[0].is_retired {
                return assert_eq!(
                    (both[0].instances.len(), both[1].count(RolloutHealth::Healthy)),
                    (0, new)
                );
            }
            both.iter_mut().zip(&steps).for_each(|(version, step)| apply_step(version, step));
            let [healthy, unhealthy] = [RolloutHealth::Healthy, RolloutHealth::Unhealthy]
                .map(|how| both.each_ref().map(|one| one.count(how)));
            assert!(healthy[0] + healthy[1] >= old.min(new), "{both:?}");
            assert!(healthy[0] == 0 || unhealthy[1] <= 1, "one after the other: {both:?}");
            both[0].instances.retain(|instance| instance.health != RolloutHealth::Stopping || rng.one_in(2));
            both[1]
                .instances
                .iter_mut()
                .filter(|_| rng.one_in(3))
                .for_each(|instance| instance.health = RolloutHealth::Healthy);
        }
        panic!("no end: {both:?}");
    });
}

#[test]
fn old_instances_stay_until_new_ones_are_healthy() {
    use RolloutHealth::{Healthy, Unhealthy, Unknown};
    let nothing = RolloutStep::default;
    let whole = version(3, &[Healthy; 3]);
    assert_eq!(plan_rollout(&[whole.clone(), version(3, &[Unhealthy])], 0), [nothing(), nothing()]);
    assert_eq!(
        plan_rollout(&[version(3, &[Healthy]), version(3, &[Unknown, Healthy])], 0),
        [nothing(), nothing()]
    );
    // The old version is one instance short, and the new version is not healthy yet. The missing instance
    // must be restarted, unless it was stopped on purpose to free resources.
    let half = [version(3, &[Healthy; 2]), version(3, &[Unhealthy])];
    assert_eq!([0, 1].map(|gone| plan_rollout(&half, gone)[0].may_start), [1, 0]);
    // An unhealthy old instance is stopped first.
    assert_eq!(
        plan_rollout(&[version(3, &[Healthy, Unhealthy, Healthy]), version(3, &[Healthy])], 0)[0].to_stop,
        [1]
    );
    // A third version arrives before the second version has become healthy. The second version must be
    // stopped immediately.
    let three = plan_rollout(&[whole.clone(), version(3, &[Unhealthy]), version(3, &[])], 0);
    assert_eq!(
        three,
        [nothing(), RolloutStep { to_stop: vec![0], ..nothing() }, RolloutStep { may_start: 1, ..nothing() }]
    );
    assert!(plan_rollout(&[whole, version(3, &[]), version(3, &[])], 0)[1].is_retired);
}

#[test]
fn unnamed_service_replaces_only_the_same_command_and_port() {
    let mut fs = start();
    let mut address = |module: &str, own_port: u16, mark: &str| {
        let text = format!("command = ['python', '-m', '{module}']\nport = {own_port}\n{mark}");
        let name = if mark.is_empty() { "chosen" } else { "python" };
        let id = submit(&mut fs, name, text.as_bytes(), None).expect("accepted").id;
        run(&mut fs, JobOp::Ready(id)).expect("closed");
        port(&fs.tables, id).expect("reads").expect("a port")
    };
    let notebook = address("notebook", 8888, UNNAMED_MARK);
    assert_ne!(address("dashboard", 8888, UNNAMED_MARK), notebook);
    assert_ne!(address("notebook", 6006, UNNAMED_MARK), notebook);
    assert_eq!(address("notebook", 8888, UNNAMED_MARK), notebook);
    assert_eq!(address("notebook", 8888, ""), address("dashboard", 6006, ""));
}
