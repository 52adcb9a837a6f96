//! Tests of the features for Slurm users: job IDs for array tasks, cancelling and requeueing single tasks,
//! exported environments, and accounting.

use kos_core::job::{
    UsageAccount, elements, environment, job, monthly_usage, newest_public, spec, spec_warnings, task, text,
};
use kos_core::{MetadataRead, keys};
use kos_types::{EndCause, JobId, JobOp, JobState, Kind, Result, Submitter, limits};

use crate::fs::Fs;
use crate::job::{begin_task, end_task, run, start, submit};

const ARRAY: &[u8] = b"#!/bin/sh\n#SBATCH --array=1-3\n";
const PLAIN: &[u8] = b"#!/bin/sh\n";

fn closed(fs: &mut Fs, name: &str, text: &[u8]) -> JobId {
    let id = submit(fs, name, text, None).expect("accepted").id;
    run(fs, JobOp::Ready(id)).expect("ready").id
}

#[test]
fn array_tasks_have_their_own_job_ids() {
    let mut fs = start();
    let ids = [PLAIN, ARRAY, PLAIN, b"#!/bin/sh\n#KOS --array=9\n", PLAIN];
    let ids = ids.map(|text| closed(&mut fs, "x", text).0);
    assert_eq!(ids, [1, 2, 6, 7, 8]);
    let array = job(&fs.tables, JobId(2)).expect("kept");
    assert_eq!([0, 2, 3].map(|task| array.task_job_id(task).0), [3, 5, 2]);
    assert_eq!(job(&fs.tables, JobId(7)).expect("kept").task_job_id(3), JobId(7));
    let newest =
        |max| newest_public(&fs.tables, max).expect("reads").iter().map(|job| job.id.0).collect::<Vec<_>>();
    assert_eq!((newest(4), newest(99)), (vec![2, 6, 7, 8], ids.to_vec()));
    let refused = submit(&mut fs, "y", b"#!/bin/sh\n#KOS --after=4\n", None).expect_err("a task").to_string();
    assert!(refused.contains("a task of job 2"), "{refused}");
    let refused =
        submit(&mut fs, "y", b"#!/bin/sh\n#KOS --after=9\n", None).expect_err("nothing").to_string();
    assert!(refused.contains("no such job"), "{refused}");
}

/// The tasks of an array job must get their IDs even if the job began as an ordinary job.
///
/// This can happen because a job is submitted whenever its file is closed. A shell may close the file after
/// writing only its first lines, which submits an ordinary job. Later lines can then turn that job into an
/// array job.
#[test]
fn resubmitted_array_gets_task_ids() {
    let mut fs = start();
    let first = submit(&mut fs, "a", PLAIN, None).expect("accepted").id;
    let again = submit(&mut fs, "a", ARRAY, Some(first)).expect("an array now");
    assert_eq!((again.id, again.task_job_id(2)), (JobId(1), JobId(4)));
    let other = submit(&mut fs, "b", PLAIN, None).expect("accepted").id;
    closed(&mut fs, "c", PLAIN);
    let moved = submit(&mut fs, "b", ARRAY, Some(other)).expect("an array now");
    assert_eq!((other, moved.id, moved.task_job_id(0)), (JobId(5), JobId(7), JobId(8)));
    assert_eq!(job(&fs.tables, other).map_err(|e| e.kind()), Err(Kind::NotFound));
}

#[test]
fn one_task_is_cancelled_whether_it_has_begun_or_not() {
    let mut fs = start();
    let id = closed(&mut fs, "x", b"#!/bin/sh\n#SBATCH --array=0-4\n#KOS --retries=5\n");
    let cancel = |fs: &mut Fs, task| run(fs, JobOp::CancelTask(id, task));
    begin_task(&mut fs, id, 0).expect("begins");
    cancel(&mut fs, 0).expect("runs");
    assert!(task(&fs.tables, id, 0).expect("reads").expect("runs").cancel);
    for task in [3, 1, 1] {
        cancel(&mut fs, task).expect("waits");
    }
    assert!(cancel(&mut fs, 5).is_err());
    assert_eq!(end_task(&mut fs, id, (0, 1), 143, EndCause::Exited).map(|job| job.tasks.requeued), Ok(0));
    assert_eq!(job(&fs.tables, id).map(|job| job.tasks.started), Ok(2), "1 is passed over");
    assert!(begin_task(&mut fs, id, 1).is_err());
    assert_eq!(begin_task(&mut fs, id, 2).map(|job| job.tasks.started), Ok(4));
    end_task(&mut fs, id, (2, 1), 1, EndCause::Exited).expect("is tried again");
    cancel(&mut fs, 2).expect("waits again");
    begin_task(&mut fs, id, 4).expect("begins");
    let over = end_task(&mut fs, id, (4, 1), 0, EndCause::Exited).expect("ends");
    assert_eq!(
        (over.state, over.exit, over.tasks.done, over.tasks.running),
        (JobState::Failed, Some(143), 1, 0)
    );
    assert_eq!(cancel(&mut fs, 4), Ok(over));
    let last = closed(&mut fs, "y", b"#!/bin/sh\n#KOS --array=2\n");
    run(&mut fs, JobOp::CancelTask(last, 0)).expect("waits");
    assert_eq!(run(&mut fs, JobOp::CancelTask(last, 1)).map(|job| job.state), Ok(JobState::Failed));
}

fn from(fs: &mut Fs, options: &str, env: &[u8]) -> Result<JobId> {
    let text = format!("#!/bin/sh\n#SBATCH {options}\n").into_bytes();
    let submitter = Submitter { uid: 7, gid: 8, groups: Vec::new(), cwd: Vec::new(), env: env.to_vec() };
    run(fs, JobOp::Submit { file_name: b"x".to_vec(), submitter, mode: 0o644, text, again: None })
        .map(|job| job.id)
}

#[test]
fn job_inherits_only_exported_variables() {
    const ENV: &[u8] =
        b"SAMPLE=a=b\0HOME=/root\0KOS_TASK=3\0SLURM_JOB_ID=1\0TMPDIR=/x\0BAD=\xff\0PATH=/a\0EMPTY=\0";
    let mut fs = start();
    let found = |fs: &Fs, id| {
        let spec = spec::parse(&text(&fs.tables, id).expect("text")).expect("a script");
        let found = environment(&fs.tables, id, &spec).expect("reads");
        found.map(|found| found.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>())
    };
    for (options, wanted) in [
        ("--time=5", &["SAMPLE=a=b", "PATH=/a", "EMPTY="][..]),
        ("--export=ALL,B=1", &["SAMPLE=a=b", "PATH=/a", "EMPTY="]),
        ("--export=SAMPLE,NONE_SUCH", &["SAMPLE=a=b"]),
        ("--export=NONE", &[]),
    ] {
        let id = from(&mut fs, options, ENV).expect(options);
        assert_eq!(found(&fs, id).expect("known"), wanted, "{options}");
        let record = fs.tables.get(&keys::job(id)).expect("reads").expect("kept");
        assert!(!record.windows(6).any(|word| word == b"SAMPLE"), "others read the record");
        assert_eq!(spec_warnings(&fs.tables, id, &text(&fs.tables, id).expect("text")), Ok(String::new()));
    }
    let unknown = from(&mut fs, "--time=5", b"").expect("accepted");
    assert_eq!(found(&fs, unknown), None);
    let why = spec_warnings(&fs.tables, unknown, &text(&fs.tables, unknown).expect("text")).expect("reads");
    assert!(why.contains("--export") && why.contains("kos submit"), "{why}");
    let why = |refused: Result<JobId>| refused.expect_err("refused").to_string();
    assert!(why(from(&mut fs, "--export=SAMPLE", b"")).contains("SAMPLE=VALUE"));
    let large = vec![b'x'; limits::JOB_ENV_BYTES_MAX + 1];
    assert!(why(from(&mut fs, "--time=5", &large)).contains("--export=NONE"));
    from(&mut fs, "--export=NONE", &large).expect("it asks for nothing");
}

#[test]
fn requeued_task_restarts() {
    let mut fs = start();
    let id = closed(&mut fs, "x", b"#!/bin/sh\n#SBATCH --array=0-1\n");
    let requeue = |fs: &mut Fs, task| run(fs, JobOp::Requeue(id, task));
    assert!(requeue(&mut fs, None).is_err(), "nothing runs");
    for task in 0..2 {
        begin_task(&mut fs, id, task).expect("begins");
    }
    requeue(&mut fs, Some(1)).expect("runs");
    assert!(task(&fs.tables, id, 1).expect("reads").expect("runs").cancel, "its attempt is to end");
    // A requeued task runs again even if it exits successfully.
    let job = end_task(&mut fs, id, (1, 1), 0, EndCause::Exited).expect("ends");
    assert_eq!((job.state, job.tasks.requeued, job.tasks.done), (JobState::Running, 1, 0));
    assert_eq!(begin_task(&mut fs, id, 1).map(|job| job.attempt), Ok(2));
    assert_eq!(end_task(&mut fs, id, (1, 2), 0, EndCause::Exited).map(|job| job.tasks.done), Ok(1));
    // A later cancellation overrides the requeue.
    requeue(&mut fs, None).expect("one runs");
    run(&mut fs, JobOp::CancelTask(id, 0)).expect("runs");
    let over = end_task(&mut fs, id, (0, 1), 143, EndCause::Exited).expect("ends");
    assert_eq!((over.state, over.tasks.requeued), (JobState::Failed, 0));
}

/// A new leader knows only the task's record, so the record must not restart the grace period.
#[test]
fn moved_task_records_the_end_of_its_grace_period() {
    let mut fs = start();
    let id = closed(&mut fs, "x", PLAIN);
    begin_task(&mut fs, id, 0).expect("begins");
    run(&mut fs, JobOp::Move { id, task: None, grace_secs: 60 }).expect("runs");
    let record = task(&fs.tables, id, 0).expect("reads").expect("runs");
    assert_eq!(kos_core::job::requests::move_deadline(&record), Some(fs.clock + 60));
}

#[test]
fn finished_attempts_are_accounted_by_month() {
    let mut fs = start();
    let large = closed(&mut fs, "x", b"#!/bin/sh\n#SBATCH -n 4 --gpus=2 --mem=8G\n");
    let small = closed(&mut fs, "y", PLAIN);
    for id in [large, small] {
        begin_task(&mut fs, id, 0).expect("begins");
    }
    fs.clock += 3600;
    for id in [large, small] {
        end_task(&mut fs, id, (0, 1), 0, EndCause::Exited).expect("ends");
    }
    let sums = monthly_usage(&fs.tables, 9).expect("reads");
    let [(UsageAccount { month, uid: 7, gid: 8 }, sums)] = &sums[..] else { panic!("{sums:?}") };
    assert_eq!(month, "1970-01");
    let hours = |number: u64| number / 3_600_000;
    assert_eq!(
        (sums.attempts, hours(sums.core_ms), hours(sums.gpu_ms), hours(sums.mib_ms >> 10)),
        (2, 5, 2, 8)
    );
    // The usage report must list the newest month first, and no more months than requested. An attempt that
    // ended as `Lost` must not count as usage.
    closed(&mut fs, "z", PLAIN);
    for (attempt, cause) in [(1, EndCause::Lost), (2, EndCause::Exited)] {
        begin_task(&mut fs, JobId(3), 0).expect("begins");
        fs.clock += 40 * 86_400;
        end_task(&mut fs, JobId(3), (0, attempt), 0, cause).expect("ends");
    }
    let months =
        |max| monthly_usage(&fs.tables, max).expect("reads").into_iter().map(|(account, _)| account.month);
    assert!(months(9).count() == 2 && months(9).is_sorted_by(|later, earlier| later > earlier));
    assert_eq!(months(1).next(), months(9).next());
}

#[test]
fn element_that_spans_machines_is_a_job_that_alone_is_charged() {
    let mut fs = start();
    let id = closed(&mut fs, "x", b"#!/bin/sh\n#SBATCH -N2 --array=5,7\n#KOS --retries=3\n");
    let begin = JobOp::Start { id, task: 0, node: elements::OWN_JOB.into(), data: String::new() };
    run(&mut fs, begin).expect("begins");
    let element = job(&fs.tables, JobId(2)).expect("created");
    assert_eq!((element.state, element.tasks.total), (JobState::Ready, 2));
    assert_eq!(kos_core::job::spec_of(&fs.tables, &element).map(|spec| spec.retries), Ok(3));
    fs.clock += 3600;
    assert_eq!(end_task(&mut fs, id, (0, 1), 1, EndCause::Exited).map(|job| job.tasks.requeued), Ok(0));
    assert!(monthly_usage(&fs.tables, 9).expect("reads").is_empty());
    assert_eq!(closed(&mut fs, "y", PLAIN), JobId(4));
}
