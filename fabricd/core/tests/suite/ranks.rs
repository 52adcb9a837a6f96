//! Tests of distributed jobs. The tasks of such a job are called ranks. The tests check what happens to the
//! other ranks when one rank ends.

use kos_core::job::sched::{NodeView, Resources, SchedRequest, min_node_count};
use kos_core::job::{job, spec, spec_of, task};
use kos_core::read;
use kos_types::{EndCause, Job, JobId, JobOp, JobState};

use crate::fs::Fs;
use crate::job::{begin_task, end_task, run, start, submit};

const RANKS: u32 = 3;

fn begun(options: &str) -> (Fs, JobId) {
    let mut fs = start();
    let text = format!("#!/bin/sh\n#KOS --ranks={RANKS} {options}\n");
    let id = submit(&mut fs, "x", text.as_bytes(), None).expect("accepted").id;
    run(&mut fs, JobOp::Ready(id)).expect("closed");
    all_begin(&mut fs, id);
    (fs, id)
}

fn all_begin(fs: &mut Fs, id: JobId) {
    (0..RANKS).for_each(|rank| drop(begin_task(fs, id, rank).expect("begins")));
}

fn ends(fs: &mut Fs, id: JobId, (rank, attempt): (u32, u32), exit: i32, cause: EndCause) -> Job {
    end_task(fs, id, (rank, attempt), exit, cause).expect("ends")
}

#[test]
fn failed_rank_stops_job_and_sets_exit_status() {
    for cause in [EndCause::Exited, EndCause::TimeLimit] {
        let (mut fs, id) = begun("");
        ends(&mut fs, id, (2, 1), 0, EndCause::Exited);
        let failed = ends(&mut fs, id, (1, 1), 7, cause);
        assert_eq!((failed.cancel, failed.state), (true, JobState::Running), "the last one is asked to end");
        let ended = ends(&mut fs, id, (0, 1), 143, EndCause::Exited);
        assert_eq!((ended.state, ended.exit), (JobState::Failed, Some(7)), "{}", ended.reason);
        assert!(ended.reason.contains("one of its ranks"), "{}", ended.reason);
    }
    let (mut fs, id) = begun("");
    run(&mut fs, JobOp::CancelTask(id, 1)).expect("asked");
    assert!(job(&fs.tables, id).expect("a job").cancel, "one without the others is of no use");
    (0..RANKS).for_each(|rank| drop(ends(&mut fs, id, (rank, 1), 143, EndCause::Exited)));
    assert_eq!(job(&fs.tables, id).map(|job| job.state), Ok(JobState::Cancelled));
}

#[test]
fn lost_or_retried_rank_restarts_all_ranks() {
    for cause in [EndCause::Lost, EndCause::Exited] {
        let (mut fs, id) = begun("--retries=1");
        assert!(read::lookup(&fs.tables, job(&fs.tables, id).expect("a job").dir, b"hosts").is_ok());
        ends(&mut fs, id, (2, 1), 0, EndCause::Exited);
        let lost = ends(&mut fs, id, (1, 1), 1, cause);
        assert_eq!((lost.tasks.requeued, lost.tasks.done, lost.tasks.running), (2, 0, 1));
        // End the last rank that is still running. It must be requeued together with the other ranks. Its
        // exit must not count as a further failure.
        let rest = ends(&mut fs, id, (0, 1), 1, EndCause::Exited);
        assert_eq!(
            (rest.tasks.requeued, rest.state, rest.failures),
            (3, JobState::Ready, u32::from(cause == EndCause::Exited))
        );
        all_begin(&mut fs, id);
        for rank in 0..RANKS {
            assert_eq!(task(&fs.tables, id, rank).expect("reads").map(|task| task.attempt), Some(2));
            ends(&mut fs, id, (rank, 2), 0, EndCause::Exited);
        }
        assert_eq!(job(&fs.tables, id).map(|job| (job.state, job.exit)), Ok((JobState::Done, Some(0))));
    }
}

#[test]
fn finished_script_does_not_restart_for_lost_machine() {
    let mut fs = start();
    let id = submit(&mut fs, "x", b"#!/bin/sh\n#SBATCH --nodes=3\n", None).expect("accepted").id;
    run(&mut fs, JobOp::Ready(id)).expect("closed");
    all_begin(&mut fs, id);
    ends(&mut fs, id, (0, 1), 0, EndCause::Exited);
    ends(&mut fs, id, (1, 1), 0, EndCause::Exited);
    let done = ends(&mut fs, id, (2, 1), 137, EndCause::Lost);
    assert_eq!((done.state, done.exit), (JobState::Done, Some(0)), "{}", done.reason);
}

#[test]
fn an_array_and_ranks_exclude_each_other() {
    let mut fs = start();
    for options in ["--array=3", "--sandbox=light", "--actor=/kos/mem/x"] {
        let text = format!("#!/bin/sh\n#KOS --ranks=3 {options}\n");
        let refused = submit(&mut fs, "x", text.as_bytes(), None).expect_err(options).to_string();
        assert!(refused.contains("ranks"), "{refused}");
    }
}

#[test]
fn oversized_job_is_split_across_fewest_machines() {
    let text = b"#!/bin/sh\n#SBATCH -n 6 --mem-per-cpu=1M\n";
    let spec = spec::parse(text).expect("a job");
    let node = |cpus| NodeView {
        name: String::new(),
        capacity: Resources { cpus, mem_bytes: 1 << 30, gpu_milli: 0, net_mbit: 0 },
        labels: Vec::new(),
        draining: false,
        held: Vec::new(),
        shared_gpus: Vec::new(),
    };
    let least = |cores: &[u32]| {
        let of = |count| {
            let spread = spec::split_across_machines(&spec, count);
            let spec = if count == 1 { Some(&spec) } else { spread.as_ref() };
            spec.map(|spec| {
                let cpus = spec.cpus.expect("of its tasks");
                assert_eq!(spec.mem_bytes, Some(u64::from(cpus) << 20));
                let need = Resources { cpus, mem_bytes: 0, gpu_milli: 0, net_mbit: 0 };
                SchedRequest { need, ..crate::sched::request(1, 1, 0) }
            })
        };
        min_node_count(of, &cores.iter().map(|&cpus| node(cpus)).collect::<Vec<_>>())
    };
    assert_eq!(
        [least(&[8, 1]), least(&[4, 4, 4]), least(&[2, 3, 2]), least(&[2, 2])],
        [None, Some(2), Some(3), None]
    );
    let mut fs = start();
    let id = submit(&mut fs, "x", text, None).expect("accepted").id;
    run(&mut fs, JobOp::Ready(id)).expect("closed");
    let divided = run(&mut fs, JobOp::SetTaskCount(id, 3)).expect("divided");
    let spec = spec_of(&fs.tables, &divided).expect("a job");
    assert_eq!((spec.cpus, spec.gang, spec.tasks().count), (Some(2), true, 3));
    all_begin(&mut fs, id);
    assert!(ends(&mut fs, id, (1, 1), 1, EndCause::Exited).cancel, "one that fails ends all");
}

#[test]
fn first_failed_rank_gives_the_job_its_reason() {
    for first in [
        (EndCause::TimeLimit, "its time was over"),
        (EndCause::Exited, "used more than its 64 MiB of memory"),
    ] {
        let (mut fs, id) = begun("");
        for (task, (cause, reason)) in
            (0..).zip([first, (EndCause::Exited, "killed"), (EndCause::Exited, "")])
        {
            let (reason, usage) = (reason.to_owned(), kos_types::Usage::default());
            run(&mut fs, JobOp::End { id, task, attempt: 1, exit: 137, reason, cause, usage }).expect("ends");
        }
        let ended = job(&fs.tables, id).expect("a job");
        assert_eq!((ended.state, &*ended.reason), (JobState::Failed, first.1));
    }
}
