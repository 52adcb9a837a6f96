//! Submits *fetchers*: internal jobs that download files from remote storage into an upstream directory, or
//! upload the files of an export directory.
//!
//! A fetcher bypasses the queue and all quotas, so only the leader may submit one.

use alloc::format;

use kos_types::upstream::LinkOwner;
use kos_types::{Job, JobId, Kind, Result, Submitter, quoted};

use super::{lifecycle, read, spec, submit};
use crate::MetadataRead;
use crate::txn::Txn;

/// Queues a private job that downloads or uploads the files of the directory at `path`. The path starts at
/// the mount point, as in `/mem/data`.
///
/// `previous` is the directory's last such job. If that job is unfinished, it is cancelled. If it has
/// finished and has the same owner and job file, it is run again instead, so that periodic refreshes do not
/// accumulate jobs.
pub(crate) fn submit_fetcher<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    previous: Option<JobId>,
    name: &str,
    owner: &LinkOwner,
    path: &str,
    tasks: u32,
) -> Result<JobId> {
    let mut text = format!("upstream = {}\n", quoted(path));
    if tasks != 1 {
        text += &format!("array = {tasks}\n");
    }
    let spec = spec::parse(text.as_bytes())?;
    let submitter =
        Submitter { uid: owner.uid, gid: owner.gid, groups: owner.groups.clone(), ..Submitter::default() };
    txn.ignores_quotas = true;
    match previous.map(|id| read::job(&txn.tables, id)) {
        Some(Ok(job)) if !job.state.is_ended() => drop(lifecycle::cancel(txn, job.id)?),
        Some(Ok(job)) if job.submitter == submitter && is_reusable(&txn.tables, &job, &text)? => {
            return Ok(super::rerun::requeue_tasks(txn, job, false)?.id);
        }
        Some(Err(e)) if e.kind() != Kind::NotFound => return Err(e),
        _ => {}
    }
    let job = submit::create(txn, name.as_bytes(), &submitter, 0o600, (text.as_bytes(), &spec))?;
    Ok(lifecycle::ready(txn, job.id)?.id)
}

/// Whether `job` can be run again in place of a new job. Its job file must equal `text`, and its directory
/// must still contain the entries that a task needs in order to start.
fn is_reusable<T: MetadataRead>(tables: &T, job: &Job, text: &str) -> Result<bool> {
    for name in ["stdout", "stderr", "work"] {
        if crate::read::dentry(tables, job.dir, name.as_bytes())?.is_none() {
            return Ok(false);
        }
    }
    Ok(read::text(tables, job.id)? == text.as_bytes())
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use alloc::string::String;
    use alloc::vec::Vec;

    use kos_types::{EndCause, JobOp, JobState, Time, Usage};

    use super::*;
    use crate::job::{run, tree, update};
    use crate::metadata_store::Overlay;
    use crate::{InMemoryMetadata, initialise};

    type TestTxn<'a> = Txn<'a, InMemoryMetadata>;

    fn with_txn(test: impl FnOnce(&mut TestTxn<'_>)) {
        let mut tables = InMemoryMetadata::default();
        tables.write(initialise(Time::default()));
        let mut txn = Txn {
            tables: Overlay::new(&tables),
            state: crate::read::state(&tables).expect("state"),
            now: Time::default(),
            placed: &[],
            effects: Vec::new(),
            moved: BTreeMap::new(),
            ignores_quotas: false,
        };
        tree::make_tree(&mut txn).expect("job directories");
        test(&mut txn);
    }

    fn queue(txn: &mut TestTxn<'_>, previous: Option<JobId>, uid: u32, tasks: u32) -> Job {
        let owner = LinkOwner { uid, gid: 8, groups: [9].into() };
        let id =
            submit_fetcher(txn, previous, "upstream-5", &owner, "/mem/a \"b\"", tasks).expect("submitted");
        let job = read::job(&txn.tables, id).expect("job");
        assert_eq!((job.state, job.exit, job.started, job.failures), (JobState::Ready, None, None, 0));
        assert_eq!(read::active(&txn.tables, JobId(0), 9).expect("jobs"), core::slice::from_ref(&job));
        job
    }

    #[test]
    fn a_finished_fetcher_runs_again_with_new_attempt_numbers() {
        with_txn(|txn| {
            let Job { id, dir, .. } = queue(txn, None, 7, 2);
            assert!(!read::is_public(&txn.tables, dir));
            for (attempt, exit, state) in
                [(1, 0, JobState::Done), (2, 1, JobState::Failed), (3, 0, JobState::Done)]
            {
                for task in 0..2 {
                    lifecycle::start(txn, id, task, ("n", "")).expect("starts");
                    let (reason, cause, usage) = (String::new(), EndCause::Exited, Usage::default());
                    run(txn, &JobOp::End { id, task, attempt, exit, reason, cause, usage }).expect("ends");
                }
                assert_eq!(read::job(&txn.tables, id).expect("job").state, state);
                assert_eq!(queue(txn, Some(id), 7, 2).id, id);
            }
        });
    }

    #[test]
    fn an_unfinished_changed_or_damaged_fetcher_is_replaced() {
        with_txn(|txn| {
            let first = queue(txn, Some(JobId(99)), 7, 1).id;
            let mut job = queue(txn, Some(first), 7, 1);
            assert_eq!(read::job(&txn.tables, first).expect("job").state, JobState::Cancelled);
            for (uid, tasks, deleted, is_reused) in
                [(7, 1, None, true), (6, 1, None, false), (6, 2, None, false), (6, 2, Some(b"stderr"), false)]
            {
                let previous = lifecycle::cancel(txn, job.id).expect("cancelled").id;
                if let Some(name) = deleted {
                    tree::unlink_and_reap(txn, job.dir, name).expect("deleted");
                }
                job = queue(txn, Some(previous), uid, tasks);
                assert_eq!(job.id == previous, is_reused, "{uid} {tasks} {deleted:?}");
            }
        });
    }

    #[test]
    fn users_cannot_submit_suspend_or_update_a_fetcher() {
        with_txn(|txn| {
            let (job, text) = (queue(txn, None, 7, 1), b"upstream = \"/mem/a\"");
            let open = submit::submit(txn, b"a", &job.submitter, 0o600, b"#!/bin/sh\n").expect("submitted");
            for result in [
                submit::submit(txn, b"b", &job.submitter, 0o600, text).map(drop),
                submit::resubmit(txn, open.id, text, b"").map(drop),
                lifecycle::pause(txn, job.id, true).map(drop),
                update::update(txn, job.dir, b"TimeLimit=1", true),
            ] {
                assert!(result.expect_err("refused").step().contains("kosfs manages these jobs"));
            }
        });
    }
}
