//! Tests of services: their specifications, their addresses, and rolling updates.

use kos_core::job::rolling::{Running, Standing, Turn, Version, turns};
use kos_core::job::{SERVICES_MAX, port, spec, task};
use kos_core::read;
use kos_types::{Cause, Job, JobOp, JobState, Submitter};

use crate::fs::Fs;
use crate::invariants;
use crate::job::{begin_task, end_task, run, start, submit};
use crate::rng::for_seeds;

const SERVICE: &[u8] = b"command = \"serve\"\nport = 8000\nhealth = \"/ready\"\ncopies = 3\n";

fn dropped(fs: &mut Fs, name: &str) -> (Job, u16) {
    let id = submit(fs, name, SERVICE, None).expect("accepted").id;
    (run(fs, JobOp::Ready(id)).expect("closed"), port(&fs.tables, id).expect("reads").expect("a port"))
}

#[test]
fn what_is_wrong_is_refused_with_its_line() {
    for (keys, said) in [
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
        assert!(refused.contains(said), "{keys}: {refused}");
    }
    let refused =
        spec::parse(b"#!/bin/sh\n#SBATCH -c 2\n#KOS --port=80\n").expect_err("of Slurm").to_string();
    assert!(refused.contains("line 3: a service cannot use #SBATCH lines"), "{refused}");
    let script =
        spec::parse(b"#!/bin/sh\n#KOS --copies=3\n#KOS --port=8000 --health=/ready\n").expect("a script");
    assert_eq!(script.service, spec::parse(SERVICE).expect("a table").service);
}

#[test]
fn versions_of_a_service_have_one_address_and_all_others_another() {
    let mut fs = start();
    let (first, own) = dropped(&mut fs, "x");
    let file = read::lookup(&fs.tables, first.dir, b"address").expect("its file");
    assert_eq!((file.size, file.mode, first.tasks.total), ("127.0.0.1:61000\n".len() as u64, 0o444, 3));
    let (second, same) = dropped(&mut fs, "x");
    let submitter = Submitter { uid: 70, ..Submitter::default() };
    let of_other =
        JobOp::Submit { dropped: "x".into(), submitter, mode: 0o644, text: SERVICE.into(), again: None };
    let of_other = run(&mut fs, of_other).expect("accepted").id;
    assert_eq!(same, own);
    assert_ne!(port(&fs.tables, of_other), Ok(Some(own)));
    run(&mut fs, JobOp::Withdraw(of_other)).expect("withdrawn");
    let replaced = run(&mut fs, JobOp::Cancel(first.id)).expect("cancelled");
    assert_eq!(replaced.reason, format!("replaced by job {}", second.id.0));

    let mut ports: Vec<_> =
        (1..SERVICES_MAX).map(|number| dropped(&mut fs, &format!("s{number}")).1).collect();
    ports.push(own);
    ports.sort_unstable();
    ports.dedup();
    assert_eq!(ports.len(), SERVICES_MAX);
    let refused = submit(&mut fs, "more", SERVICE, None).expect_err("too many").to_string();
    assert!(refused.contains("cancel a service"), "{refused}");
    assert_eq!(
        run(&mut fs, JobOp::Cancel(second.id)).expect("cancelled").reason,
        "cancelled before it started"
    );
    dropped(&mut fs, "more");
    invariants::check(&fs.tables);
}

#[test]
fn a_copy_begins_again_however_often_it_fails_or_is_lost() {
    let mut fs = start();
    let id = dropped(&mut fs, "x").0.id;
    for attempt in 1..=40 {
        begin_task(&mut fs, id, 0).expect("begins");
        let cause = if attempt % 2 == 0 { Cause::Lost } else { Cause::Itself };
        assert_eq!(end_task(&mut fs, id, (0, attempt), 1, cause).expect("ends").state, JobState::Ready);
        let task = task(&fs.tables, id, 0).expect("reads").expect("a task");
        assert!(task.state == JobState::Ready && task.not_before.secs - task.started.secs < 100, "{task:?}");
    }
}

fn version(wanted: usize, copies: &[Standing]) -> Version {
    let running = |(task, &standing)| Running { task, worker: u64::from(task), standing };
    Version { wanted, copies: (0..).zip(copies).map(running).collect() }
}

/// Applies a rollout step to a version. New instances start out unhealthy.
fn follow(version: &mut Version, turn: &Turn) {
    for copy in version.copies.iter_mut().filter(|copy| turn.leave.contains(&copy.task)) {
        copy.standing = Standing::Leaving;
    }
    let is_free = |task: &u32| version.copies.iter().all(|copy| copy.task != *task);
    let free: Vec<_> = (0..).take(version.wanted).filter(is_free).take(turn.may_start).collect();
    version.copies.extend(free.into_iter().map(|task| Running {
        task,
        worker: 0,
        standing: Standing::Silent,
    }));
}

#[test]
fn an_update_ends_and_never_has_fewer_healthy_copies_than_both_versions_want() {
    for_seeds(200, |seed| {
        let mut rng = crate::rng::Rng::new(seed);
        let [old, new] = [(); 2].map(|()| rng.within(1..6) as usize);
        let mut both = [version(old, &vec![Standing::Healthy; old]), version(new, &[])];
        for _ in 0..1000 {
            let turns = turns(&both, 0);
            if turns[0].is_over {
                return assert_eq!((both[0].copies.len(), both[1].count(Standing::Healthy)), (0, new));
            }
            both.iter_mut().zip(&turns).for_each(|(version, turn)| follow(version, turn));
            let [healthy, silent] =
                [Standing::Healthy, Standing::Silent].map(|how| both.each_ref().map(|one| one.count(how)));
            assert!(healthy[0] + healthy[1] >= old.min(new), "{both:?}");
            assert!(healthy[0] == 0 || silent[1] <= 1, "one after the other: {both:?}");
            both[0].copies.retain(|copy| copy.standing != Standing::Leaving || rng.one_in(2));
            both[1]
                .copies
                .iter_mut()
                .filter(|_| rng.one_in(3))
                .for_each(|copy| copy.standing = Standing::Healthy);
        }
        panic!("no end: {both:?}");
    });
}

#[test]
fn old_copies_stay_while_new_ones_are_not_healthy_or_not_known() {
    use Standing::{Healthy, Silent, Unknown};
    let nothing = Turn::default;
    let whole = version(3, &[Healthy; 3]);
    assert_eq!(turns(&[whole.clone(), version(3, &[Silent])], 0), [nothing(), nothing()]);
    assert_eq!(turns(&[version(3, &[Healthy]), version(3, &[Unknown, Healthy])], 0), [nothing(), nothing()]);
    // An old instance restarts when a new one is unhealthy, unless it was stopped to free resources.
    let half = [version(3, &[Healthy; 2]), version(3, &[Silent])];
    assert_eq!([0, 1].map(|gone| turns(&half, gone)[0].may_start), [1, 0]);
    // An unhealthy old instance is stopped first.
    assert_eq!(turns(&[version(3, &[Healthy, Silent, Healthy]), version(3, &[Healthy])], 0)[0].leave, [1]);
    // An intermediate version that never became healthy is stopped immediately.
    let three = turns(&[whole.clone(), version(3, &[Silent]), version(3, &[])], 0);
    assert_eq!(three, [nothing(), Turn { leave: vec![0], ..nothing() }, Turn { may_start: 1, ..nothing() }]);
    assert!(turns(&[whole, version(3, &[]), version(3, &[])], 0)[1].is_over);
}
