//! Reaches a running job from outside, for `kos shell --job`, `kos ssh` and `srun --jobid`.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};
use std::{io, thread};

use kos_types::Sandbox;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::error::SlurmResult;
use super::step::allocation::Allocation;
use crate::jobs::find::{JobRef, find_live};
use crate::jobs::tree::{JobHandle, JobsDir};

const START_TIMEOUT: Duration = Duration::from_mins(1);
const POLL: Duration = Duration::from_millis(50);

/// Returns the allocation of a job or task, and starts its step server if necessary.
pub(super) fn attach(tree: &JobsDir, word: &str) -> SlurmResult<Allocation> {
    let JobRef { job, task } = find_live(tree, word)?;
    let (id, task) = (job.id, task.unwrap_or(0));
    become_owner(&job)?;
    if let Some(interactive) = Allocation::published(tree.job(id), None)? {
        interactive.check_running().map_err(|why| format!("error: {why}"))?;
        return Ok(interactive);
    }
    if job.spec()?.sandbox == Some(Sandbox::Light) {
        return Err(format!("error: job {id} cannot be entered, because it has the light sandbox").into());
    }
    let (mut since, mut is_requested) = (Instant::now(), false);
    while since.elapsed() < START_TIMEOUT {
        if job.status()?.display("state") != "running"
            || !job.read("tasks")?.contains(&format!("\n{task}\trunning\t"))
        {
            return Err(format!("error: job {word} is not running: {}", job.read("why")?.trim_end()).into());
        }
        if !std::mem::replace(&mut is_requested, true) {
            job.write_ctl(&format!("enter {task}"))?;
        }
        if let Some(found) =
            Allocation::published(tree.job(id), Some(task))?.filter(|found| found.check_running().is_ok())
        {
            return Ok(found);
        }
        if rustix::fs::getxattr(&job.dir, kos_types::image::PROGRESS_XATTR, &mut [0; 0])
            .is_ok_and(|len| len > 0)
        {
            since = Instant::now();
        }
        thread::sleep(POLL);
    }
    Err(format!("error: job {id} does not answer; it may have been started by an older release, or on a machine without namespaces").into())
}

/// Root acts as the job's owner, because the step server must read the files that this process creates. The process
/// has only one thread at this point.
fn become_owner(job: &JobHandle) -> SlurmResult<()> {
    let dir = job.dir.metadata()?;
    let (uid, gid) = (Uid::from_raw(dir.uid()), Gid::from_raw(dir.gid()));
    if uid == geteuid() {
        return Ok(());
    }
    if !geteuid().is_root() {
        return Err(format!("error: job {} belongs to another user", job.id).into());
    }
    let log =
        std::fs::File::options().write(true).open(job.dir.join("../..").join(kos_types::admin::AUDIT_FILE));
    kos_types::ignore_not_found(
        log.and_then(|mut log| log.write_all(format!("enter job {}", job.id).as_bytes())),
    )?;
    Ok(set_thread_groups(&[])
        .and_then(|()| set_thread_res_gid(gid, gid, gid))
        .and_then(|()| set_thread_res_uid(uid, uid, uid))
        .map_err(io::Error::from)?)
}
