//! Tests of distributed jobs: what happens to the other ranks when one rank ends.

use kos_core::job::sched::{NodeView, Request, Resources, least_nodes};
use kos_core::job::{job, spec, spec_of, task};
use kos_core::read;
use kos_types::{Cause, Job, JobId, JobOp, JobState};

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

fn ends(fs: &mut Fs, id: JobId, (rank, attempt): (u32, u32), exit: i32, cause: Cause) -> Job {
    end_task(fs, id, (rank, attempt), exit, cause).expect("ends")
}

#[test]
fn one_that_fails_ends_all_and_its_exit_status_is_the_jobs() {
    for cause in [Cause::Itself, Cause::Time] {
        let (mut fs, id) = begun("");
        ends(&mut fs, id, (2, 1), 0, Cause::Itself);
        let failed = ends(&mut fs, id, (1, 1), 7, cause);
        assert_eq!((failed.cancel, failed.state), (true, JobState::Running), "the last one is asked to end");
        let ended = ends(&mut fs, id, (0, 1), 143, Cause::Itself);
        assert_eq!((ended.state, ended.exit), (JobState::Failed, Some(7)), "{}", ended.reason);
        assert!(ended.reason.contains("one of its ranks"), "{}", ended.reason);
    }
    let (mut fs, id) = begun("");
    run(&mut fs, JobOp::CancelTask(id, 1)).expect("asked");
    assert!(job(&fs.tables, id).expect("a job").cancel, "one without the others is of no use");
    (0..RANKS).for_each(|rank| drop(ends(&mut fs, id, (rank, 1), 143, Cause::Itself)));
    assert_eq!(job(&fs.tables, id).map(|job| job.state), Ok(JobState::Cancelled));
}

#[test]
fn all_begin_anew_with_one_that_is_lost_or_tried_again() {
    for cause in [Cause::Lost, Cause::Itself] {
        let (mut fs, id) = begun("--retries=1");
        assert!(read::lookup(&fs.tables, job(&fs.tables, id).expect("a job").dir, b"hosts").is_ok());
        ends(&mut fs, id, (2, 1), 0, Cause::Itself);
        let lost = ends(&mut fs, id, (1, 1), 1, cause);
        assert_eq!((lost.tasks.again, lost.tasks.done, lost.tasks.running), (2, 0, 1));
        // The remaining rank restarts with the others, and its exit does not count as a failure.
        let rest = ends(&mut fs, id, (0, 1), 1, Cause::Itself);
        assert_eq!(
            (rest.tasks.again, rest.state, rest.failures),
            (3, JobState::Ready, u32::from(cause == Cause::Itself))
        );
        all_begin(&mut fs, id);
        for rank in 0..RANKS {
            assert_eq!(task(&fs.tables, id, rank).expect("reads").map(|task| task.attempt), Some(2));
            ends(&mut fs, id, (rank, 2), 0, Cause::Itself);
        }
        assert_eq!(job(&fs.tables, id).map(|job| (job.state, job.exit)), Ok((JobState::Done, Some(0))));
    }
}

#[test]
fn a_script_that_is_done_does_not_begin_again_with_a_lost_machine() {
    let mut fs = start();
    let id = submit(&mut fs, "x", b"#!/bin/sh\n#SBATCH --nodes=3\n", None).expect("accepted").id;
    run(&mut fs, JobOp::Ready(id)).expect("closed");
    all_begin(&mut fs, id);
    ends(&mut fs, id, (0, 1), 0, Cause::Itself);
    ends(&mut fs, id, (1, 1), 0, Cause::Itself);
    let done = ends(&mut fs, id, (2, 1), 137, Cause::Lost);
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
fn tasks_that_no_machine_holds_alone_are_spread_over_the_fewest() {
    let text = b"#!/bin/sh\n#SBATCH -n 6 --mem-per-cpu=1M\n";
    let spec = spec::parse(text).expect("a job");
    let node = |cpus| NodeView {
        name: String::new(),
        capacity: Resources { cpus, mem_bytes: 1 << 30, gpus: 0 },
        labels: Vec::new(),
        draining: false,
        held: Vec::new(),
    };
    let least = |cores: &[u32]| {
        let of = |count| {
            let spread = spec::on_machines(&spec, count);
            let spec = if count == 1 { Some(&spec) } else { spread.as_ref() };
            spec.map(|spec| {
                let cpus = spec.cpus.expect("of its tasks");
                assert_eq!(spec.mem_bytes, Some(u64::from(cpus) << 20));
                let need = Resources { cpus, mem_bytes: 0, gpus: 0 };
                Request { need, ..crate::sched::request(1, 1, 0) }
            })
        };
        least_nodes(of, &cores.iter().map(|&cpus| node(cpus)).collect::<Vec<_>>())
    };
    assert_eq!(
        [least(&[8, 1]), least(&[4, 4, 4]), least(&[2, 3, 2]), least(&[2, 2])],
        [None, Some(2), Some(3), None]
    );
    let mut fs = start();
    let id = submit(&mut fs, "x", text, None).expect("accepted").id;
    run(&mut fs, JobOp::Ready(id)).expect("closed");
    let divided = run(&mut fs, JobOp::Divide(id, 3)).expect("divided");
    let spec = spec_of(&fs.tables, &divided).expect("a job");
    assert_eq!((spec.cpus, spec.gang, spec.array.count), (Some(2), true, 3));
    all_begin(&mut fs, id);
    assert!(ends(&mut fs, id, (1, 1), 1, Cause::Itself).cancel, "one that fails ends all");
}
