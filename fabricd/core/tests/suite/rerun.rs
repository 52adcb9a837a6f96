//! Tests of running a finished job again.

use kos_types::{EndCause, Job, JobId, JobOp, JobState, Kind, Result, TaskCounts};

use crate::fs::Fs;
use crate::job::{begin_task, end_task, queue_job, run, start};

fn rerun(fs: &mut Fs, id: JobId, only_failed: bool) -> Result<Job> {
    run(fs, JobOp::Rerun { id, only_failed })
}

fn run_task(fs: &mut Fs, id: JobId, task: u32, exit: i32) -> Job {
    let attempt = begin_task(fs, id, task).expect("starts").attempt;
    end_task(fs, id, (task, attempt), exit, EndCause::Exited).expect("ends")
}

#[test]
fn only_unsuccessful_tasks_run_again() {
    let mut fs = start();
    let id = queue_job(&mut fs, "array", "--array=4").expect("queued").id;
    run_task(&mut fs, id, 0, 0);
    run_task(&mut fs, id, 1, 3);
    assert_eq!(rerun(&mut fs, id, true).map_err(|e| e.kind()), Err(Kind::Invalid), "it has not finished");
    run(&mut fs, JobOp::CancelTask(id, 3)).expect("cancels");
    run(&mut fs, JobOp::Cancel(id)).expect("cancels");
    let again = rerun(&mut fs, id, true).expect("reruns");
    assert_eq!(again.tasks, TaskCounts { total: 4, started: 2, requeued: 1, running: 0, done: 1 });
    assert!(begin_task(&mut fs, id, 0).is_err(), "task 0 has succeeded");
    let [first, _, last] = [1, 2, 3].map(|task| run_task(&mut fs, id, task, 0));
    assert_eq!((first.attempt, last.state, last.exit), (2, JobState::Done, Some(0)));
    assert!(rerun(&mut fs, id, true).is_err(), "nothing has failed");
    assert_eq!(rerun(&mut fs, id, false).expect("reruns").tasks.requeued, 4);
}

#[test]
fn job_that_never_started_still_needs_its_dependencies() {
    let mut fs = start();
    let first = queue_job(&mut fs, "first", "").expect("queued").id;
    let second = queue_job(&mut fs, "second", "--afterok=first").expect("queued").id;
    run_task(&mut fs, first, 0, 1);
    assert!(rerun(&mut fs, second, false).expect_err("refused").to_string().contains("would never start"));
    rerun(&mut fs, first, false).expect("reruns");
    assert_eq!(rerun(&mut fs, second, false).expect("reruns").state, JobState::Waiting);
    run_task(&mut fs, first, 0, 0);
    assert_eq!(run_task(&mut fs, second, 0, 0).state, JobState::Done);
}

#[test]
fn job_that_has_run_waits_for_a_dependency_that_runs_again() {
    let mut fs = start();
    let first = queue_job(&mut fs, "first", "").expect("queued").id;
    let second = queue_job(&mut fs, "second", "--afterok=first").expect("queued").id;
    run_task(&mut fs, first, 0, 0);
    run_task(&mut fs, second, 0, 0);
    assert_eq!(rerun(&mut fs, second, false).expect("reruns").state, JobState::Ready);
    run_task(&mut fs, second, 0, 0);
    rerun(&mut fs, first, false).expect("reruns");
    assert_eq!(rerun(&mut fs, second, false).expect("reruns").state, JobState::Waiting);
    run_task(&mut fs, first, 0, 0);
    assert_eq!(run_task(&mut fs, second, 0, 0).state, JobState::Done);
}

#[test]
fn cancelled_task_has_not_succeeded_although_it_exits_with_0() {
    for (cancels_all, state) in [(false, JobState::Failed), (true, JobState::Cancelled)] {
        let mut fs = start();
        let id = queue_job(&mut fs, "array", "--array=2").expect("queued").id;
        run_task(&mut fs, id, 0, 0);
        begin_task(&mut fs, id, 1).expect("starts");
        run(&mut fs, if cancels_all { JobOp::Cancel(id) } else { JobOp::CancelTask(id, 1) })
            .expect("cancels");
        let ended = end_task(&mut fs, id, (1, 1), 0, EndCause::Exited).expect("ends");
        assert_eq!((ended.state, ended.tasks.done), (state, 1));
        assert_eq!(rerun(&mut fs, id, true).expect("reruns").tasks.requeued, 1);
    }
}

#[test]
fn ranks_run_again_together() {
    let mut fs = start();
    let id = queue_job(&mut fs, "ranks", "--ranks=2").expect("queued").id;
    run_task(&mut fs, id, 0, 0);
    assert_eq!(run_task(&mut fs, id, 1, 1).state, JobState::Failed);
    assert_eq!(rerun(&mut fs, id, true).expect("reruns").tasks.requeued, 2);
}
