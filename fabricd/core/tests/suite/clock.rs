//! Tests that timers keep the time that they have left when the clock makes a step.

use std::time::Duration;

use kos_core::clock::ClockReading;
use kos_core::job::requests::move_deadline;
use kos_core::job::{exceeded_limit, job, spec_of, task};
use kos_core::{maintenance, read};
use kos_types::admin::AdminOp;
use kos_types::{EndCause, JobId, JobOp, Op, Reply, Time};

use crate::fs::Fs;
use crate::job::{begin_task, end_task, queue_job, run, start, submit};

const HOUR: i64 = 3600;
const START: i64 = 1_800_000_000;
const STEPS: [i64; 3] = [8 * HOUR, -8 * HOUR, 100_000 * HOUR];

const fn reading(wall_secs: i64, uptime_secs: u64) -> ClockReading {
    ClockReading { wall_secs, monotonic: Duration::from_secs(uptime_secs) }
}

fn follow(fs: &mut Fs, marked: Option<ClockReading>, now: ClockReading) {
    let update = kos_core::timers::follow(&fs.tables, marked, now).expect("reads");
    fs.tables.write(update.changes);
    fs.clock = now.wall_secs;
}

fn marked_filesystem() -> Fs {
    let mut fs = start();
    follow(&mut fs, None, reading(START, 0));
    fs
}

/// Starts one timer of each kind. Job 1 runs and is being moved, and job 2 waits for a retry.
fn start_timers(fs: &mut Fs) {
    for name in ["moved", "retried"] {
        let id = queue_job(fs, name, "--retries=1 --backoff=10m").expect("queued").id;
        begin_task(fs, id, 0).expect("starts");
    }
    run(fs, JobOp::Move { id: JobId(1), task: None, grace_secs: 300 }).expect("moves");
    end_task(fs, JobId(2), (0, 1), 1, EndCause::Exited).expect("fails");
    let begin =
        AdminOp::BeginMaintenance { machine: "node-2".into(), secs: Some(3600), reason: String::new() };
    fs.run(Op::Admin(begin)).expect("begins");
    let Ok(Reply::Session(session, ..)) = fs.run(Op::OpenSession) else { panic!("expected a session") };
    fs.run(Op::FenceSession { session }).expect("fences");
}

fn timers(fs: &Fs) -> [i64; 5] {
    let [moved, retried] = [1, 2].map(|id| task(&fs.tables, JobId(id), 0).expect("reads").expect("a task"));
    [
        moved.started.secs,
        move_deadline(&moved).expect("a deadline"),
        retried.not_before.secs,
        maintenance::windows(&fs.tables).expect("reads")[0].until.expect("an expiry"),
        read::state(&fs.tables).expect("reads").tracking.expect("a tracking period").until,
    ]
}

#[test]
fn timers_follow_a_clock_that_is_set() {
    for step in STEPS {
        let mut fs = marked_filesystem();
        start_timers(&mut fs);
        let before = timers(&fs);
        assert!(reading(START, 0).covers(reading(START + 20, 20)));
        assert!(!reading(START, 0).covers(reading(START + 20 + step, 20)));
        follow(&mut fs, Some(reading(START, 0)), reading(START + 20 + step, 20));
        assert_eq!(timers(&fs), before.map(|secs| secs + step));
    }
}

#[test]
fn timers_follow_a_new_leader_with_another_clock() {
    for step in STEPS {
        let mut fs = marked_filesystem();
        start_timers(&mut fs);
        let before = timers(&fs);
        follow(&mut fs, None, reading(START + 20 + step, 0));
        for (after, before) in timers(&fs).into_iter().zip(before) {
            assert!(after.abs_diff(before + step) <= 30, "{before} + {step} became {after}");
        }
    }
}

#[test]
fn timers_run_through_an_ordinary_failover_and_an_idle_day() {
    let mut fs = marked_filesystem();
    start_timers(&mut fs);
    let before = timers(&fs);
    follow(&mut fs, None, reading(START + 60, 0));
    follow(&mut fs, Some(reading(START + 60, 0)), reading(START + 60 + 24 * HOUR, 24 * 3600));
    assert_eq!(timers(&fs), before);
}

#[test]
fn timers_of_a_leader_that_stored_no_mark_stay() {
    let mut fs = marked_filesystem();
    fs.clock += 1000 * HOUR;
    start_timers(&mut fs);
    let [started, _, retry, maintenance, tracking] = timers(&fs);
    follow(&mut fs, None, reading(START + 1000 * HOUR + 20, 0));
    let after = timers(&fs);
    assert_eq!([after[0], after[2], after[3], after[4]], [started, retry, maintenance, tracking]);
}

#[test]
fn deadline_of_a_job_does_not_pass_with_a_step() {
    const MANIFEST: &str = "apiVersion: batch/v1\nkind: Job\nmetadata:\n  name: a\nspec:\n  activeDeadlineSeconds: 100\n  \
                            template:\n    spec:\n      containers:\n      - name: a\n        command: [/bin/true]\n";
    let mut fs = marked_filesystem();
    let id = submit(&mut fs, "a.yaml", MANIFEST.as_bytes(), None).expect("accepted").id;
    run(&mut fs, JobOp::Ready(id)).expect("queued");
    begin_task(&mut fs, id, 0).expect("starts");
    follow(&mut fs, None, reading(START + 8 * HOUR, 0));
    let job = job(&fs.tables, id).expect("reads");
    let spec = spec_of(&fs.tables, &job).expect("parses");
    let is_over = |secs| exceeded_limit(&spec, &job, Time { secs: fs.clock + secs, nanos: 0 }).is_some();
    assert_eq!([0, 100].map(is_over), [false, true]);
}
