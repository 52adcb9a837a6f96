//! Tests of the job lifecycle, and of the invariants of job records.

use kos_core::job::plan::{ActiveAttempt, AttemptAction};
use kos_core::job::spec;
use kos_core::job::{active, all, job, of_dir, tasks, text};
use kos_core::{MetadataRead, keys, read};
use kos_types::{
    Cred, EndCause, FileKind, JOBS, JOBS_BY_NAME, Job, JobId, JobOp, JobState, Kind, Op, ROOT, Reply, Result,
    Submitter, Usage, limits,
};

use crate::fs::Fs;
use crate::invariants;
use crate::rng::{Rng, for_seeds};

const GOOD: &[u8] = b"#!/bin/sh\n";
const ONCE: &[u8] = b"#!/bin/sh\n#KOS --restart=no --name=other\n";

pub(crate) fn start() -> Fs {
    let mut fs = Fs::new();
    assert_eq!(fs.run(Op::Job(JobOp::Open { resumes: false })), Ok(Reply::Done));
    fs
}

pub(crate) fn run(fs: &mut Fs, op: JobOp) -> Result<Job> {
    match fs.run(Op::Job(op))? {
        Reply::Job(job) => Ok(job),
        other => panic!("expected a job: {other:?}"),
    }
}

pub(crate) fn submit(fs: &mut Fs, name: &str, text: &[u8], again: Option<JobId>) -> Result<Job> {
    let submitter = Submitter { uid: 7, gid: 8, groups: vec![9, 10], cwd: Vec::new(), env: Vec::new() };
    run(fs, JobOp::Submit { file_name: name.into(), submitter, mode: 0o644, text: text.to_vec(), again })
}

fn begin(fs: &mut Fs, id: JobId) -> Result<Job> {
    begin_task(fs, id, 0)
}

pub(crate) fn begin_task(fs: &mut Fs, id: JobId, task: u32) -> Result<Job> {
    run(fs, JobOp::Start { id, task, node: "n".into(), data: String::new() })
}

fn end(fs: &mut Fs, id: JobId, attempt: u32, exit: i32) -> Result<Job> {
    end_task(fs, id, (0, attempt), exit, EndCause::Exited)
}

pub(crate) fn end_task(
    fs: &mut Fs,
    id: JobId,
    (task, attempt): (u32, u32),
    exit: i32,
    cause: EndCause,
) -> Result<Job> {
    let usage = Usage { cpu_ms: 10, mem_bytes: 1 << task, ..Usage::default() };
    run(fs, JobOp::End { id, task, attempt, exit, reason: String::new(), cause, usage })
}

/// Submits a script with these `#KOS` options, and closes its file so that the job is queued.
pub(crate) fn queue_job(fs: &mut Fs, name: &str, options: &str) -> Result<Job> {
    let id = submit(fs, name, format!("#!/bin/sh\n#KOS {options}\n").as_bytes(), None)?.id;
    run(fs, JobOp::Ready(id))
}

pub(crate) fn rmdir(fs: &mut Fs, id: JobId) -> Result<Reply> {
    let found = job(&fs.tables, id)?;
    for name in ["stdout", "stderr"] {
        fs.unlink(found.dir, name)?;
    }
    for name in ["work", "result"] {
        fs.run(Op::Rmdir { parent: found.dir, name: name.into() })?;
    }
    fs.run(Op::Rmdir { parent: JOBS, name: id.0.to_string().into_bytes() })
}

#[test]
fn job_runs_and_removal_leaves_no_records() {
    let mut fs = start();
    let new = submit(&mut fs, "x", GOOD, None).expect("accepted");
    assert_eq!((new.id, new.state, new.exit), (JobId(1), JobState::New, None));
    assert_eq!(of_dir(&fs.tables, new.dir), Ok(Some(new.id)));
    let link = read::lookup(&fs.tables, JOBS_BY_NAME, b"x").expect("link").ino;
    assert_eq!(read::readlink(&fs.tables, link), Ok(b"../1".to_vec()));
    assert_eq!(
        read::lookup(&fs.tables, new.dir, b"stdout").map(|attr| (attr.uid, attr.mode)),
        Ok((7, 0o600))
    );
    let again = submit(&mut fs, "x", ONCE, Some(new.id)).expect("accepted again");
    assert_eq!((again.id, &again.name[..]), (new.id, &b"other"[..]));
    assert_eq!(text(&fs.tables, new.id).as_deref(), Ok(ONCE));
    assert_eq!(begin(&mut fs, new.id).map_err(|e| e.kind()), Err(Kind::Busy), "not ready");
    run(&mut fs, JobOp::Ready(new.id)).expect("ready");
    let running = begin(&mut fs, new.id).expect("starts");
    assert_eq!((running.state, running.attempt, &*running.node), (JobState::Running, 1, "n"));
    assert_eq!(begin(&mut fs, new.id).map_err(|e| e.kind()), Err(Kind::Busy), "once an attempt");
    assert_eq!(end(&mut fs, new.id, 2, 0).map_err(|e| e.kind()), Err(Kind::Busy), "no such attempt");
    let done = end(&mut fs, new.id, 1, 0).expect("ends");
    assert_eq!((done.state, done.exit), (JobState::Done, Some(0)));
    assert_eq!(end(&mut fs, new.id, 1, 0).map_err(|e| e.kind()), Err(Kind::Busy), "once");
    assert_eq!(run(&mut fs, JobOp::Cancel(new.id)).map(|job| job.state), Ok(JobState::Done));
    assert_eq!(active(&fs.tables, JobId(0), 9), Ok(vec![]));
    rmdir(&mut fs, new.id).expect("removed");
    assert_eq!(job(&fs.tables, new.id).map_err(|e| e.kind()), Err(Kind::NotFound));
    assert_eq!(fs.tables.get(&keys::job_need(new.id)), Ok(None));
    assert!(read::lookup(&fs.tables, JOBS_BY_NAME, b"x").is_err());
    assert_eq!(
        submit(&mut fs, "y", GOOD, None).map(|job| job.id),
        Ok(JobId(2)),
        "numbers are not used again"
    );
    invariants::check(&fs.tables);
}

#[test]
fn task_count_changes_only_before_start() {
    let mut fs = start();
    let id = queue_job(&mut fs, "x", "").expect("accepted").id;
    for tasks in [5, 2] {
        assert_eq!(run(&mut fs, JobOp::SetTaskCount(id, tasks)).map(|job| job.tasks.total), Ok(tasks));
    }
    begin(&mut fs, id).expect("starts");
    assert_eq!(run(&mut fs, JobOp::SetTaskCount(id, 9)).map(|job| job.tasks.total), Ok(2));
    end(&mut fs, id, 1, 0).expect("ends");
    assert_eq!(begin_task(&mut fs, id, 1).map(|job| job.tasks.done), Ok(1));
    let done = end_task(&mut fs, id, (1, 1), 0, EndCause::Exited).expect("ends");
    assert_eq!(done.state, JobState::Done);
    assert_eq!(run(&mut fs, JobOp::SetTaskCount(id, 3)), Ok(done));
}

#[test]
fn rejected_and_withdrawn_jobs_leave_no_records() {
    let mut fs = start();
    let before = fs.tables.clone();
    assert_eq!(submit(&mut fs, "x", b"nonsense", None).map_err(|e| e.kind()), Err(Kind::Invalid));
    assert_eq!(fs.tables, before);
    let new = submit(&mut fs, "x", GOOD, None).expect("accepted");
    run(&mut fs, JobOp::Withdraw(new.id)).expect("withdrawn");
    assert_eq!(read::list(&fs.tables, JOBS, 0, 9).map(|list| list.len()), Ok(6), "the directories that stay");
    assert_eq!(read::list(&fs.tables, JOBS_BY_NAME, 0, 9), Ok(vec![]));
    assert!(fs.tables.get(&keys::job_text(new.id)).expect("tables").is_none());
    invariants::check(&fs.tables);
}

#[test]
fn built_in_job_directories_cannot_be_removed() {
    let mut fs = start();
    for name in ["by-name", "rejected"] {
        let gone = fs.run(Op::Rmdir { parent: JOBS, name: name.into() });
        assert_eq!(gone.map_err(|e| e.kind()), Err(Kind::NotPermitted));
    }
    let links = read::lookup(&fs.tables, JOBS, b"by-name").expect("by-name");
    assert_eq!(links.mode & 0o1022, 0, "where everybody may write, Linux follows no link of another user");
}

#[test]
fn job_with_lost_worker_restarts_if_allowed() {
    let mut fs = start();
    let ids: Vec<_> = [GOOD, ONCE, GOOD]
        .iter()
        .map(|text| submit(&mut fs, "x", text, None).expect("accepted").id)
        .collect();
    for &id in &ids {
        run(&mut fs, JobOp::Ready(id)).expect("ready");
        begin(&mut fs, id).expect("starts");
    }
    run(&mut fs, JobOp::Cancel(ids[2])).expect("cancelled");
    fs.run(Op::Job(JobOp::Open { resumes: false })).expect("opens");
    let running = active(&fs.tables, JobId(0), 9).expect("reads");
    assert!(running.iter().all(|job| job.state == JobState::Running), "their workers may live");
    let lose = |fs: &mut Fs, id, attempt| end_task(fs, id, (0, attempt), 137, EndCause::Lost);
    let states: Vec<_> = ids.iter().map(|&id| lose(&mut fs, id, 1).expect("lost").state).collect();
    use JobState::{Cancelled, Lost, Ready};
    assert_eq!(states, [Ready, Lost, Cancelled]);
    for attempt in 2..=limits::JOB_ATTEMPTS_MAX {
        assert_eq!(begin(&mut fs, ids[0]).map(|job| job.attempt), Ok(attempt));
        let late = [lose(&mut fs, ids[0], attempt - 1), end(&mut fs, ids[0], attempt - 1, 0)];
        let refused = late.into_iter().all(|late| late.is_err_and(|e| e.kind() == Kind::Busy));
        assert!(refused, "it was taken away");
        lose(&mut fs, ids[0], attempt).expect("lost");
    }
    assert_eq!(job(&fs.tables, ids[0]).map(|job| job.state), Ok(Lost), "it had its attempts");
    assert_eq!(active(&fs.tables, JobId(0), 9), Ok(vec![]));
}

#[test]
fn flapping_machine_does_not_use_up_attempts_unless_it_never_ends() {
    for (options, attempts) in [("--restart=yes", 9 * limits::JOB_ATTEMPTS_MAX), ("--restart=no", 1)] {
        let mut fs = start();
        let id = queue_job(&mut fs, "x", options).expect("queued").id;
        for attempt in 1..=attempts {
            begin(&mut fs, id).expect("starts");
            let reason = kos_core::job::LOST_TO_FLAPPING.to_owned();
            let usage = Usage::default();
            let lost = JobOp::End { id, task: 0, attempt, exit: 137, reason, cause: EndCause::Lost, usage };
            let expected = if attempt < attempts { JobState::Ready } else { JobState::Lost };
            assert_eq!(run(&mut fs, lost).map(|job| job.state), Ok(expected), "attempt {attempt}");
        }
    }
}

#[test]
fn open_job_file_stays_new_if_mount_survives_restart() {
    let mut fs = start();
    let cred = Cred { uid: 0, gid: 0 };
    let (kind, mode, umask, rdev) = (FileKind::File, 0o600, 0, 0);
    let file =
        Op::Create { parent: JOBS, name: "a".into(), kind, mode, umask, cred, rdev, target: Vec::new() };
    fs.run(file).expect("create");
    let [dropped, closed] = ["a", "b"].map(|name| submit(&mut fs, name, GOOD, None).expect("accepted").id);
    fs.run(Op::Job(JobOp::Open { resumes: true })).expect("opens");
    let state = |id| job(&fs.tables, id).map(|job| job.state);
    assert_eq!((state(dropped), state(closed)), (Ok(JobState::New), Ok(JobState::Ready)));
}

#[test]
fn array_starts_tasks_in_order_and_retries_failures() {
    let mut fs = start();
    let id = queue_job(&mut fs, "x", "--array=3 --retries=1 --backoff=10").expect("accepted").id;
    assert_eq!(begin_task(&mut fs, id, 1).map_err(|e| e.kind()), Err(Kind::Busy), "not the next one");
    for task in 0..3 {
        assert_eq!(
            begin_task(&mut fs, id, task).map(|job| (job.attempt, job.tasks.running)),
            Ok((1, task + 1))
        );
    }
    assert_eq!(begin_task(&mut fs, id, 3).map_err(|e| e.kind()), Err(Kind::Busy), "there is no more");
    end_task(&mut fs, id, (1, 1), 0, EndCause::Exited).expect("ends");
    end_task(&mut fs, id, (0, 1), 3, EndCause::Exited).expect("ends");
    let half = end_task(&mut fs, id, (2, 1), 4, EndCause::TimeLimit).expect("ends");
    assert_eq!((half.state, half.tasks.requeued, half.tasks.done), (JobState::Ready, 1, 1));
    let records = tasks(&fs.tables, id, 0, 9).expect("reads");
    assert_eq!(
        records.iter().map(|task| task.state).collect::<Vec<_>>(),
        [JobState::Ready, JobState::Failed]
    );
    let after = records[0].not_before.secs - records[0].started.secs;
    assert!((10..20).contains(&after), "{after} seconds");
    assert_eq!(begin_task(&mut fs, id, 0).map(|job| job.attempt), Ok(2));
    let over = end_task(&mut fs, id, (0, 2), 3, EndCause::Exited).expect("ends");
    assert_eq!((over.state, over.exit, over.tasks.done), (JobState::Failed, Some(4), 1));
    assert_eq!((over.usage.cpu_ms, over.usage.mem_bytes), (40, 4));
    rmdir(&mut fs, id).expect("removed");
    assert_eq!(tasks(&fs.tables, id, 0, 9), Ok(vec![]));
}

#[test]
fn kubernetes_job_fails_at_backoff_limit_or_deadline() {
    let text = |spec: &str| {
        format!(
            "apiVersion: batch/v1\nkind: Job\nspec:\n  completions: 9\n  parallelism: 3\n  {spec}\n  template:\n    spec:\n      \
             containers:\n      - command: [x]\n"
        )
    };
    let mut fs = start();
    let three_begin = |fs: &mut Fs, spec: &str| {
        let id = submit(fs, "x", text(spec).as_bytes(), None).expect("accepted").id;
        run(fs, JobOp::Ready(id)).expect("closed");
        (0..3).for_each(|task| drop(begin_task(fs, id, task).expect("begun")));
        id
    };
    let id = three_begin(&mut fs, "backoffLimit: 1");
    let first = end_task(&mut fs, id, (0, 1), 3, EndCause::Exited).expect("ends");
    assert_eq!((first.cancel, first.tasks.requeued, first.failures), (false, 1, 1));
    let second = end_task(&mut fs, id, (1, 1), 4, EndCause::Exited).expect("ends");
    assert_eq!((second.cancel, second.state), (true, JobState::Running), "what runs is asked to end");
    let last = end_task(&mut fs, id, (2, 1), 143, EndCause::Exited).expect("ends");
    assert_eq!((last.state, last.exit), (JobState::Failed, Some(143)));
    assert!(last.reason.contains("backoffLimit"), "{}", last.reason);

    let id = three_begin(&mut fs, "activeDeadlineSeconds: 100");
    for task in 0..3 {
        assert_eq!(end_task(&mut fs, id, (task, 1), 0, EndCause::Exited).map(|job| job.cancel), Ok(false));
    }
    fs.clock += 100;
    let late = run(&mut fs, JobOp::Cancel(id)).expect("none runs");
    assert_eq!((late.state, late.exit, &*late.reason), (JobState::Failed, Some(143), "its time was over"));
    let id = three_begin(&mut fs, "activeDeadlineSeconds: 100");
    run(&mut fs, JobOp::Cancel(id)).expect("somebody asks for it");
    for task in 0..3 {
        end_task(&mut fs, id, (task, 1), 143, EndCause::Exited).expect("ends");
    }
    assert_eq!(job(&fs.tables, id).map(|job| job.state), Ok(JobState::Cancelled));
}

#[test]
fn older_job_records_are_decoded() {
    let mut fs = start();
    let now = queue_job(&mut fs, "x", "--cpus=2").expect("accepted");
    let record = fs.tables.get(&keys::job(now.id)).expect("reads").expect("a record");
    // Truncate the record to imitate three older formats:
    // - 4 bytes shorter: lacks the `data` field.
    // - 8 bytes shorter: also lacks `reserved_ids`.
    // - 16 bytes shorter: also lacks `failures` and the submitter's directory.
    for lacks in [4, 8, 16] {
        let earlier = record[..record.len() - lacks].to_vec();
        fs.tables.write([(keys::job(now.id), Some(earlier))].into());
        assert_eq!(job(&fs.tables, now.id).as_ref(), Ok(&now));
    }
    begin(&mut fs, now.id).expect("begins");
    let key = keys::job_task(now.id, 0);
    let record = fs.tables.get(&key).expect("reads").expect("a record");
    let begun = tasks(&fs.tables, now.id, 0, 9).expect("reads");
    // Drop the record's last byte to simulate the older format, which lacks the `cancel` flag. The record
    // must still decode.
    fs.tables.write([(key, Some(record[..record.len() - 1].to_vec()))].into());
    assert_eq!(tasks(&fs.tables, now.id, 0, 9), Ok(begun));
}

#[test]
fn preempted_task_always_restarts() {
    let mut fs = start();
    let id = queue_job(&mut fs, "x", "--name=x").expect("accepted").id;
    for attempt in 1..20 {
        assert_eq!(begin(&mut fs, id).map(|job| job.attempt), Ok(attempt));
        let state = end_task(&mut fs, id, (0, attempt), 137, EndCause::Preempted).map(|job| job.state);
        assert_eq!(state, Ok(JobState::Ready));
    }
}

#[test]
fn dependencies_unblock_or_cancel_jobs() {
    let mut fs = start();
    let first = queue_job(&mut fs, "first", "--name=a").expect("accepted").id;
    let done = queue_job(&mut fs, "x", "--afterok=first").expect("accepted");
    assert_eq!((done.state, &done.after[..]), (JobState::Waiting, &[first][..]));
    let any = queue_job(&mut fs, "y", &format!("--after={},{}", first.0, done.id.0)).expect("accepted").id;
    let bad = queue_job(&mut fs, "z", "--afternotok=first").expect("accepted").id;
    let follower = queue_job(&mut fs, "v", "--afterok=z").expect("accepted").id;
    begin(&mut fs, first).expect("starts");
    assert_eq!(begin(&mut fs, done.id).map_err(|e| e.kind()), Err(Kind::Busy), "it waits");
    end(&mut fs, first, 1, 0).expect("ends");
    let state = |fs: &Fs, id| job(&fs.tables, id).map(|job| job.state);
    assert_eq!((state(&fs, done.id), state(&fs, any)), (Ok(JobState::Ready), Ok(JobState::Waiting)));
    for id in [bad, follower] {
        let never = job(&fs.tables, id).expect("kept");
        assert!(
            never.state == JobState::Cancelled && never.reason.contains("dependency not met"),
            "{never:?}"
        );
    }
    run(&mut fs, JobOp::Cancel(done.id)).expect("cancelled");
    assert_eq!(state(&fs, any), Ok(JobState::Ready), "it does not ask how");
    for (options, why) in [
        ("--after=99", "no such job"),
        ("--after=nobody", "no such job"),
        ("--after=w", "no such job"),
        ("--afterok=z", "never start"),
        ("--afternotok=first", "never start"),
    ] {
        let refused = queue_job(&mut fs, "w", options).expect_err(options);
        assert!(refused.kind() == Kind::Invalid && refused.to_string().contains(why), "{refused}");
    }
}

#[test]
fn a_file_written_again_cannot_make_two_jobs_wait_for_each_other() {
    let mut fs = start();
    let first = submit(&mut fs, "a", GOOD, None).expect("accepted").id;
    let second = queue_job(&mut fs, "b", "--after=a").expect("accepted").id;
    let circle = format!("#!/bin/sh\n#KOS --after={}\n", second.0);
    let refused = submit(&mut fs, "a", circle.as_bytes(), Some(first)).expect_err("a circle");
    assert!(refused.to_string().contains("submitted before it"), "{refused}");
    run(&mut fs, JobOp::Withdraw(first)).expect("withdrawn");
    assert_eq!(job(&fs.tables, second).map(|job| job.state), Ok(JobState::Ready));
}

#[test]
fn paused_job_starts_no_tasks_and_can_be_cancelled() {
    let mut fs = start();
    let id = queue_job(&mut fs, "x", "--array=2").expect("accepted").id;
    begin(&mut fs, id).expect("starts");
    assert_eq!(run(&mut fs, JobOp::Pause(id, true)).map(|job| job.state), Ok(JobState::Suspended));
    assert_eq!(begin_task(&mut fs, id, 1).map_err(|e| e.kind()), Err(Kind::Busy));
    assert_eq!(run(&mut fs, JobOp::Pause(id, false)).map(|job| job.state), Ok(JobState::Running));
    run(&mut fs, JobOp::Pause(id, true)).expect("pauses");
    run(&mut fs, JobOp::Cancel(id)).expect("cancelled");
    assert_eq!(end(&mut fs, id, 1, 143).map(|job| job.state), Ok(JobState::Cancelled));
}

#[test]
fn accepted_job_finishes_despite_exceeded_quota() {
    let mut fs = start();
    let with_callback = b"#!/bin/sh\n#KOS --callback=http://localhost/\n";
    let id = submit(&mut fs, "x", with_callback, None).expect("accepted").id;
    let open = submit(&mut fs, "y", GOOD, None).expect("accepted").id;
    fs.set_xattr(ROOT, b"trusted.kos.quota.uid.7", b"inodes=1").expect("quota");
    assert_eq!(submit(&mut fs, "z", GOOD, None).map_err(|e| e.kind()), Err(Kind::QuotaExceeded));
    run(&mut fs, JobOp::Ready(id)).expect("ready");
    begin(&mut fs, id).expect("begins");
    assert_eq!(end(&mut fs, id, 1, 0).map(|job| job.state), Ok(JobState::Done));
    assert_eq!(
        job(&fs.tables, JobId(open.0 + 1)).map(|job| job.state),
        Ok(JobState::Ready),
        "the callback is queued"
    );
    assert_eq!(fs.run(Op::Job(JobOp::Open { resumes: false })), Ok(Reply::Done));
    assert_eq!(job(&fs.tables, open).map(|job| job.state), Ok(JobState::Lost));
    invariants::check(&fs.tables);
}

#[test]
fn unfinished_jobs_are_bounded_and_one_user_leaves_a_share() {
    let mut fs = start();
    let first = submit(&mut fs, "x", GOOD, None).expect("accepted");
    let counters = [10 * limits::JOBS_MAX; 2].iter().flat_map(|v| v.to_le_bytes()).collect();
    fs.tables.write([(keys::JOBS.to_vec(), Some(counters))].into());
    submit(&mut fs, "y", GOOD, None).expect("finished jobs do not count");
    let queue = |fs: &mut Fs, uid, ids: std::ops::Range<u64>, value: Option<Vec<u8>>| {
        let keys = ids.flat_map(|id| [keys::job_active(JobId(id)), keys::queued(false, uid, JobId(id))]);
        fs.tables.write(keys.map(|key| (key, value.clone())).collect());
    };
    let refusal = |fs: &mut Fs| submit(fs, "z", GOOD, None).map(drop).map_err(|e| e.kind());
    let (own, most) = (first.submitter.uid, 10..10 + limits::JOBS_MAX * 3 / 4);
    queue(&mut fs, own, most.clone(), Some(Vec::new()));
    assert_eq!(refusal(&mut fs), Err(Kind::Busy));
    queue(&mut fs, own, most.clone(), None);
    queue(&mut fs, own + 1, most, Some(Vec::new()));
    assert_eq!(refusal(&mut fs), Ok(()), "another user holds the jobs");
    queue(&mut fs, 0, 10..10 + limits::JOBS_MAX, Some(Vec::new()));
    assert_eq!(refusal(&mut fs), Err(Kind::Busy));
}

#[test]
fn submission_over_queued_limit_is_rejected() {
    let mut fs = start();
    let quotas = |fs: &mut Fs, text: &str| fs.run(Op::Job(JobOp::Quotas(text.into())));
    assert_eq!(quotas(&mut fs, "[users.7]\nqueued = 2\n"), Ok(Reply::Done));
    let first = queue_job(&mut fs, "a", "").expect("first");
    queue_job(&mut fs, "b", "").expect("second");
    let refused = queue_job(&mut fs, "c", "").expect_err("a third");
    assert_eq!(refused.kind(), Kind::QuotaExceeded);
    assert!(refused.step().starts_with("user 7 has reached the limit of 2 waiting jobs"), "{refused}");
    // Running and finished jobs do not count as queued, but a job that awaits a retry does.
    begin(&mut fs, first.id).expect("begins");
    queue_job(&mut fs, "c", "").expect("another one waits");
    end_task(&mut fs, first.id, (0, 1), 1, EndCause::Lost).expect("lost");
    assert!(queue_job(&mut fs, "d", "").is_err());
    run(&mut fs, JobOp::Cancel(first.id)).expect("cancelled");
    assert!(queue_job(&mut fs, "d", "").is_err());
    rmdir(&mut fs, JobId(first.id.0 + 1)).expect("removed");
    queue_job(&mut fs, "d", "").expect("room for one");
    assert_eq!(quotas(&mut fs, "[users.7]\n[groups.'*']\nqueued = 1\n"), Ok(Reply::Done));
    assert!(
        queue_job(&mut fs, "e", "")
            .expect_err("the group's")
            .step()
            .starts_with("group 8 has reached the limit of 1 ")
    );
    assert_eq!(quotas(&mut fs, "[users.ann]").expect_err("a name").kind(), Kind::Invalid);
}

#[test]
fn job_type_must_be_defined_in_quotas() {
    let mut fs = start();
    queue_job(&mut fs, "a", "--type=AI_INFERENCE").expect("a preset");
    let refused = queue_job(&mut fs, "b", "--type=GAMES").expect_err("none");
    assert!(refused.step().contains("GAMES") && refused.step().contains("AI_INFERENCE"), "{refused}");
    fs.run(Op::Job(JobOp::Quotas("[jobs.GAMES]\n".into()))).expect("a table of one's own");
    queue_job(&mut fs, "b", "--type=GAMES").expect("there is one now");
    queue_job(&mut fs, "c", "--type=USER").expect("always there");
    assert!(queue_job(&mut fs, "d", "--type=AI_INFERENCE").is_err());
}

#[test]
fn random_commands_keep_job_records_consistent() {
    for_seeds(4, any_order);
}

fn any_order(seed: u64) {
    let mut rng = Rng::new(seed);
    let mut fs = start();
    let mut known = Vec::new();
    for step in 0..1000 {
        let id = JobId(1 + rng.within(0..8 + known.len() as u64 / 8));
        let before = job(&fs.tables, id).ok();
        // Commands may fail. The checks below verify that the records stay consistent either way.
        let _ = match rng.within(0..12) {
            0 | 1 => submit(&mut fs, ["a", "b"][rng.within(0..2) as usize], GOOD, None)
                .map(|job| known.push(job.id)),
            2 => submit(&mut fs, "a", ONCE, Some(id)).map(drop),
            3 => run(&mut fs, JobOp::Withdraw(id)).map(drop),
            4 => run(&mut fs, JobOp::Ready(id)).map(drop),
            5 => begin(&mut fs, id).map(drop),
            6 => end(&mut fs, id, 1 + rng.within(0..2) as u32, rng.within(0..2) as i32).map(drop),
            7 => run(&mut fs, JobOp::Cancel(id)).map(drop),
            8 => run(&mut fs, JobOp::Pause(id, rng.within(0..2) == 0)).map(drop),
            9 => {
                let options =
                    ["--array=3 --retries=1", "--after=a", "--afterok=1,2"][rng.within(0..3) as usize];
                queue_job(&mut fs, "c", options).map(|job| known.push(job.id))
            }
            10 => run(&mut fs, JobOp::CancelTask(id, rng.within(0..3) as u32)).map(drop),
            _ => rmdir(&mut fs, id).map(drop),
        };
        let after = job(&fs.tables, id).ok();
        if let (Some(before), Some(after)) = (before, after) {
            assert!(
                !before.state.is_ended() || before == after,
                "seed {seed}, step {step}: {before:?} {after:?}"
            );
            assert!(after.attempt <= before.attempt + 1, "seed {seed}, step {step}: {after:?}");
        }
        if step % 100 == 0 {
            check(&fs, seed);
        }
    }
    check(&fs, seed);
}

/// Checks that each job has its records and its directory, and that no stray records exist.
fn check(fs: &Fs, seed: u64) {
    invariants::check(&fs.tables);
    let dirs: Vec<_> = read::list(&fs.tables, JOBS, 0, limits::LIST_ENTRIES_MAX)
        .expect("lists")
        .into_iter()
        .filter(|entry| entry.attr.kind == FileKind::Dir && entry.name.iter().all(u8::is_ascii_digit))
        .map(|entry| entry.attr.ino)
        .collect();
    let of_table =
        |table: u8, len| fs.tables.iter().filter(|(key, _)| key[0] == table && key.len() == len).count();
    let jobs: Vec<_> =
        dirs.iter().map(|&dir| of_dir(&fs.tables, dir).expect("reads").expect("a job")).collect();
    assert_eq!((of_table(b'J', 9), of_table(b'J', 10)), (jobs.len(), jobs.len()), "seed {seed}");
    assert_eq!(all(&fs.tables, JobId(0), 9999).map(|all| all.len()), Ok(jobs.len()));
    let mut waits = 0;
    for &id in &jobs {
        let job = job(&fs.tables, id).expect("kept");
        let records = tasks(&fs.tables, id, 0, 9999).expect("reads");
        let count = |state| records.iter().filter(|task| task.state == state).count() as u32;
        let (running, again) = (count(JobState::Running), count(JobState::Ready));
        let counted = job.tasks;
        assert_eq!(
            (counted.running, counted.started),
            // Count only the records of tasks that have started. Those tasks have an index below
            // `counted.started`. The filter is needed because a task also gets a record if it is cancelled
            // before it starts.
            (
                running,
                counted.done + records.iter().filter(|task| task.index < counted.started).count() as u32
            ),
            "seed {seed}: {job:?}"
        );
        assert!(counted.requeued == again && counted.started <= counted.total, "seed {seed}: {job:?}");
        waits += job.after.len();
    }
    assert_eq!(of_table(b'J', 18), waits, "seed {seed}: who follows whom");
    let running = jobs.iter().filter(|&&id| !job(&fs.tables, id).expect("kept").state.is_ended()).count();
    assert_eq!(
        (of_table(b'W', 9), active(&fs.tables, JobId(0), 9999).map(|all| all.len())),
        (running, Ok(running))
    );
    let counters = fs.tables.get(keys::JOBS).expect("tables").unwrap_or_else(|| vec![0; 16]);
    assert_eq!(
        u64::from_le_bytes(counters[8..16].try_into().expect("8 bytes")),
        jobs.len() as u64,
        "seed {seed}"
    );
}

#[test]
fn attempt_is_terminated_paused_or_checkpointed_when_due() {
    let mut fs = start();
    let job = queue_job(&mut fs, "x", "--name=x").expect("accepted");
    let new = ActiveAttempt {
        id: job.id,
        task: 0,
        attempt: 1,
        limit_ms: Some(100),
        checkpoint_ms: None,
        last_checkpoint_ms: 0,
        ran_ms: 0,
        since_ms: Some(1000),
        paused: false,
        is_preempted: false,
        terminate_sent_ms: None,
        grace_ms: 700,
        spared_until_ms: 0,
        is_killed: false,
    };
    let step = |run: ActiveAttempt, now_ms| run.next_action(now_ms, Some(&job));
    assert_eq!(
        (step(new, 1099), step(new, 1100), new.due_ms()),
        (None, Some(AttemptAction::Terminate), Some(1100))
    );
    let asked = ActiveAttempt { terminate_sent_ms: Some(1100), ..new };
    assert_eq!((step(asked, 1099 + 700), step(asked, 1100 + 700)), (None, Some(AttemptAction::Kill)));
    assert_eq!(step(ActiveAttempt { is_killed: true, ..asked }, 99_999), None);
    assert_eq!(new.next_action(1000, None), Some(AttemptAction::Kill), "removed");
    let saves = ActiveAttempt { checkpoint_ms: Some(30), last_checkpoint_ms: 20, ..new };
    assert_eq!(
        (step(saves, 1049), step(saves, 1050), saves.due_ms()),
        (None, Some(AttemptAction::Checkpoint), Some(1050))
    );
    assert_eq!(step(ActiveAttempt { is_preempted: true, ..new }, 1000), Some(AttemptAction::Terminate));
    let with = |cancel, pause| Job { cancel, pause, ..job.clone() };
    assert_eq!(new.next_action(1000, Some(&with(true, true))), Some(AttemptAction::Terminate));
    assert_eq!(new.next_action(1000, Some(&with(false, true))), Some(AttemptAction::Pause));
    let mut paused = ActiveAttempt { paused: true, ..new };
    paused.set_frozen(true, 1090);
    assert_eq!(
        (paused.next_action(9000, Some(&with(false, true))), step(paused, 9000)),
        (None, Some(AttemptAction::Resume))
    );
    paused.set_frozen(false, 9000);
    assert_eq!(
        (paused.ran_by(9009), paused.is_timed_out(9009), paused.is_timed_out(9010)),
        (99, false, true)
    );
}

#[test]
fn callback_is_submitted_exactly_once() {
    let mut fs = start();
    let asked = br#"name = 'a"b'
command = "exit 3"
callback = "http://[::1]:80/x?a=1&b=2""#;
    let with_callback = submit(&mut fs, "told", asked, None).expect("accepted");
    run(&mut fs, JobOp::Ready(with_callback.id)).expect("closed");
    let quiet = queue_job(&mut fs, "quiet", "--name=callback").expect("accepted");
    for id in [with_callback.id, quiet.id] {
        begin(&mut fs, id).expect("begun");
        end(&mut fs, id, 1, 3).expect("ended");
    }
    let callback = job(&fs.tables, JobId(3)).expect("the callback job");
    assert_eq!(
        (callback.state, &*callback.file_name, callback.submitter.uid),
        (JobState::Ready, &b"callback-1"[..], 7)
    );
    let spec = spec::parse(&text(&fs.tables, callback.id).expect("its text")).expect("it is read");
    assert!(!spec.command.expect("a command").concat().contains("[::1]"), "command lines are public");
    let (_, request) = spec.env.first().expect("a variable");
    let start = r#"json = "{\"id\":1,\"name\":\"a\\\"b\",\"state\":\"failed\",\"exit\":3,"#;
    assert!(request.starts_with(&format!("url = \"http://[::1]:80/x?a=1&b=2\"\n{start}")), "{request}");
    // Run the callback job to its end. A callback job is submitted automatically when another job ends. Then
    // check that no further job exists. The callback job must not trigger another callback, and neither must
    // a job that asked for none.
    begin(&mut fs, callback.id).expect("begun");
    end(&mut fs, callback.id, 1, 0).expect("ended");
    assert_eq!(job(&fs.tables, JobId(4)).map_err(|e| e.kind()), Err(Kind::NotFound));
    invariants::check(&fs.tables);
}

#[test]
fn an_actor_is_started_again_however_often_it_fails() {
    let mut fs = start();
    let actor = queue_job(&mut fs, "actor", "--actor=/kos/mem/state").expect("accepted");
    assert!(read::lookup(&fs.tables, actor.dir, b"inbox").is_ok());
    for attempt in 1..=3 * limits::JOB_ATTEMPTS_MAX {
        begin(&mut fs, actor.id).expect("begun");
        let cause = if attempt % 2 == 0 { EndCause::Lost } else { EndCause::Exited };
        assert_eq!(
            end_task(&mut fs, actor.id, (0, attempt), 1, cause).map(|job| job.state),
            Ok(JobState::Ready)
        );
    }
    begin(&mut fs, actor.id).expect("begun");
    let ended = end(&mut fs, actor.id, 3 * limits::JOB_ATTEMPTS_MAX + 1, 0);
    assert_eq!(ended.map(|job| job.state), Ok(JobState::Done), "it may end by itself");
    let refused = queue_job(&mut fs, "two", "--actor=/kos/mem/state --array=2");
    assert_eq!(refused.map_err(|e| e.kind()), Err(Kind::Invalid));
}

#[test]
fn dependency_by_name_prefers_the_submitters_own_job() {
    let mut fs = start();
    let own = queue_job(&mut fs, "prep", "").expect("accepted").id;
    let [_, shared] = ["prep", "shared"].map(|name| {
        let (submitter, text) = (Submitter { uid: 99, ..Submitter::default() }, GOOD.to_vec());
        let op = JobOp::Submit { file_name: name.into(), submitter, mode: 0o644, text, again: None };
        run(&mut fs, op).expect("accepted").id
    });
    let both = format!("--afterok=prep,{}", shared.0);
    assert_eq!(queue_job(&mut fs, "next", &both).expect("accepted").after, [own, shared]);
    let singleton = queue_job(&mut fs, "x", "\n#SBATCH -d singleton -J prep").expect("accepted");
    assert_eq!((singleton.state, singleton.after), (JobState::Waiting, vec![own]));
}

#[test]
fn job_name_has_no_control_characters() {
    assert_eq!(queue_job(&mut start(), "a\n9\t\x1b[2J", "").expect("accepted").name, b"a?9??[2J");
}
