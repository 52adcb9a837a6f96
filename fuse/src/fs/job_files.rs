//! Operations on the virtual files in a job's directory, such as `status` and `ctl`, which are generated from
//! the job's record. All other names under `jobs/` are ordinary stored inodes.

use std::sync::Arc;

use kos_types::{
    Attr, Cred, Dirent, Error, Fabric, FileKind, Ino, JOBS_BY_NAME, Job, JobId, JobOp, JobTask, Kind, Op,
    Result, SetAttr, displaced_link_name, limits,
};
use kos_types::{GpuUsage, JOB_SPEC_MODE_XATTR};

use super::Caller;
use super::attributes::is_truncation;
use super::{Fs, InodeDomain, Name, is_privileged};
use crate::jobs::{COOKIE_BASE, JobFile, is_output, not_permitted, status};
use crate::waiting::{Deliver, Requester, exit_status};

/// The usage text for a job's `ctl` file.
const CTL_USAGE: &str = "expected kill, suspend, resume or requeue; kill N and requeue N act on \
     task N, as numbered in the file tasks; also move [SECONDS [N]], enter N, rerun and rerun-failed";

impl<F: Fabric> Fs<F> {
    pub(super) fn job_op(&self, op: JobOp) -> Result<Job> {
        self.fabric.propose(Op::Job(op))?.into_job()
    }

    /// Checks whether a name refers to a virtual file in a job's directory, such as `status`. If so, returns
    /// the job's ID and the kind of file.
    pub(crate) fn job_file(&self, (parent, name): Name<'_>) -> Result<Option<(JobId, JobFile)>> {
        let Some(file) = JobFile::named(name) else { return Ok(None) };
        if !InodeDomain::of(parent).is_stored() {
            return Ok(None);
        }
        Ok(self.fabric.job_of(parent)?.map(|id| (id, file)))
    }

    /// Looks up the caller's own job in `jobs/by-name`. Root, who may read every job, gets another user's job if it has
    /// none of that name. Returns `None` for other directories.
    /// It is safe to give each caller a different result, because the kernel never caches these names.
    pub(crate) fn job_link(&self, (parent, name): Name<'_>, caller: Caller) -> Option<Result<Attr>> {
        if parent != JOBS_BY_NAME || matches!(name, b"." | b"..") {
            return None;
        }
        let (uid, newest) = (caller.uid(), self.fabric.lookup(parent, name));
        if newest.as_ref().is_ok_and(|link| link.uid == uid) {
            return Some(newest);
        }
        let own = displaced_link_name(uid, name).map(|hidden| self.fabric.lookup(parent, &hidden));
        let own = own.filter(|own| !own.as_ref().is_err_and(|e| e.kind() == Kind::NotFound));
        Some(own.unwrap_or_else(|| match newest {
            Ok(_) if !is_privileged(uid) => Err(Error::new(Kind::NotFound, "you have no job of this name")),
            newest => newest,
        }))
    }

    pub(crate) fn job_file_attr(&self, id: JobId, file: JobFile) -> Result<Attr> {
        self.attr_of(&self.job_or_stale(id)?, file)
    }

    fn job_or_stale(&self, id: JobId) -> Result<Job> {
        self.fabric.job(id).map_err(|e| match e.kind() {
            Kind::NotFound => Error::new(Kind::Stale, "the job was removed"),
            _ => e,
        })
    }

    fn attr_of(&self, job: &Job, file: JobFile) -> Result<Attr> {
        let size = self.job_file_text(job, file)?.len() as u64;
        let time = job.ended.or(job.started).unwrap_or(job.submitted);
        let mode = if file == JobFile::Spec { self.spec_mode(job)? } else { JobFile::ALL[file as usize].2 };
        let owner = Cred { uid: job.submitter.uid, gid: job.submitter.gid };
        let made = Attr::new(file.ino(job.id), FileKind::File, mode, owner, time);
        Ok(Attr { size, btime: job.submitted, ..made })
    }

    /// Returns the mode of a job's `spec`. The file is private if the leader is too old to tell.
    fn spec_mode(&self, job: &Job) -> Result<u32> {
        let mode = match self.fabric.xattr(job.dir, JOB_SPEC_MODE_XATTR.as_bytes()) {
            Err(e) if matches!(e.kind(), Kind::NoAttr | Kind::NotFound | Kind::Stale) => Vec::new(),
            value => value?,
        };
        let mode = str::from_utf8(&mode).ok().and_then(|mode| u32::from_str_radix(mode, 8).ok());
        Ok(mode.unwrap_or(JobFile::ALL[JobFile::Spec as usize].2))
    }

    fn job_file_text(&self, job: &Job, file: JobFile) -> Result<Vec<u8>> {
        match file {
            JobFile::Spec => self.fabric.job_spec(job.id),
            JobFile::Status => Ok(status::text(job).into_bytes()),
            JobFile::Ctl => Ok(format!("{CTL_USAGE}\n").into_bytes()),
            // While the job runs, the file appears empty and reads of it block.
            JobFile::Wait if job.state.is_ended() => Ok(exit_status(job)),
            JobFile::Wait => Ok(Vec::new()),
            JobFile::Why => Ok((self.fabric.job_why(job.id)? + "\n").into_bytes()),
            JobFile::Tasks => Ok(status::tasks(&self.job_tasks(job.id)?).into_bytes()),
            JobFile::Nodes => Ok(status::nodes(job, &self.job_tasks(job.id)?).into_bytes()),
            JobFile::Metrics => {
                let gpus = match self.fabric.xattr(job.dir, GpuUsage::XATTR) {
                    Err(e) if matches!(e.kind(), Kind::NoAttr | Kind::NotFound) => Vec::new(),
                    value => value?,
                };
                Ok((status::metrics(job) + &status::gpu_metrics(GpuUsage::decode(&gpus))).into_bytes())
            }
        }
    }

    fn job_tasks(&self, id: JobId) -> Result<Vec<JobTask>> {
        let (mut tasks, mut from) = (Vec::new(), Some(0));
        while let Some(index) = from {
            let more = self.fabric.job_tasks(id, index, limits::LIST_ENTRIES_MAX)?;
            from = more.last().and_then(|task| task.index.checked_add(1));
            tasks.extend(more);
        }
        Ok(tasks)
    }

    /// Opens a job's virtual file, and returns its current contents. Reads through the new descriptor will
    /// see these contents.
    pub(crate) fn job_file_open(&self, id: JobId, file: JobFile, flags: i32) -> Result<Arc<[u8]>> {
        if flags & libc::O_ACCMODE != libc::O_RDONLY && file != JobFile::Ctl {
            return Err(not_permitted("ctl is the only writable control file of a job"));
        }
        Ok(self.job_file_text(&self.fabric.job(id)?, file)?.into())
    }

    /// Keeps a user who has left a group from regaining it, by rerunning a job that was submitted with that group.
    pub(crate) fn check_ctl_open(&self, ino: Ino, caller: Caller) -> Result<()> {
        let InodeDomain::Job(id, JobFile::Ctl) = InodeDomain::of(ino) else { return Ok(()) };
        let job = self.fabric.job(id)?;
        if !job.state.is_ended() || is_privileged(caller.uid()) {
            return Ok(());
        }
        let (now, then) = (caller.submitter(self.idmapped), job.submitter);
        if then.groups.iter().chain([&then.gid]).all(|gid| *gid == now.gid || now.groups.contains(gid)) {
            return Ok(());
        }
        Err(not_permitted("the job was submitted with a group that the caller does not have"))
    }

    /// Handles setattr on a job's virtual file. Only truncating `ctl` is allowed, because a shell redirection
    /// does that before it writes.
    pub(crate) fn job_file_set(&self, id: JobId, file: JobFile, set: &SetAttr) -> Result<Attr> {
        if file != JobFile::Ctl || !is_truncation(set) {
            return Err(not_permitted("ctl is the only writable control file of a job"));
        }
        self.job_file_attr(id, file)
    }

    pub(crate) fn job_file_write(&self, id: JobId, file: JobFile, data: &[u8]) -> Result<()> {
        if file != JobFile::Ctl {
            return Err(not_permitted("ctl is the only writable control file of a job"));
        }
        if data.trim_ascii().is_empty() {
            return Ok(());
        }
        self.job_op(
            parse_command(id, data).ok_or_else(|| Error::new(Kind::Invalid, format!("ctl: {CTL_USAGE}")))?,
        )
        .map(drop)
    }

    /// Cancels a job. This is also called when a user unlinks one of the job's virtual files. `rm -r` on a
    /// job's directory therefore stops the job.
    pub(crate) fn job_cancel(&self, id: JobId) -> Result<()> {
        self.job_op(JobOp::Cancel(id)).map(drop)
    }

    /// Whether the given process uses this file as its job output. This is true if the file is in a job's
    /// directory, and is the process's standard output or standard error.
    pub(crate) fn is_own_output(&self, ino: Ino, pid: u32) -> bool {
        // Check `is_writable` first, because it is cheap and usually false: programs rarely reopen or
        // truncate a file that is already open for writing.
        self.leases.is_writable(ino)
            && is_output(ino, pid)
            && self.fabric.parent(ino).is_ok_and(|dir| self.fabric.job_of(dir).is_ok_and(|job| job.is_some()))
    }

    /// Whether this inode is a job's `wait` file. A read of that file blocks until the job ends.
    pub(crate) fn is_wait(&self, ino: Ino) -> bool {
        matches!(InodeDomain::of(ino), InodeDomain::Job(_, JobFile::Wait))
    }

    /// Replies to a read of a job's `wait` file as soon as the job has ended.
    pub(crate) fn wait(&self, ino: Ino, requester: Requester, off: u64, deliver: Deliver<Vec<u8>>) {
        match InodeDomain::of(ino) {
            InodeDomain::Job(id, JobFile::Wait) => {
                self.job_waiters.read(&*self.fabric, id, requester, off, deliver)
            }
            _ => deliver(Err(Error::new(Kind::Stale, "wait: no such file"))),
        }
    }

    /// Lists the virtual files in a job's directory, by passing each one to the callback `add`. Returns true
    /// if the callback reported that the reply is full.
    pub(crate) fn job_files_list(
        &self,
        dir: Ino,
        after: u64,
        add: &mut impl FnMut(&Dirent) -> bool,
    ) -> Result<bool> {
        if after >= COOKIE_BASE + JobFile::ALL.len() as u64 - 1 {
            return Ok(false);
        }
        let Some(id) = self.fabric.job_of(dir)? else { return Ok(false) };
        let job = self.job_or_stale(id)?;
        for (cookie, (file, name, _)) in (COOKIE_BASE..).zip(JobFile::ALL) {
            // A program that reads all listed files, such as `cp -r`, would block until the job ends.
            if cookie > after && (file != JobFile::Wait || job.state.is_ended()) {
                let attr = self.attr_of(&job, file)?;
                if add(&Dirent { cookie, name: name.as_bytes().to_vec(), attr }) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

pub(crate) fn parse_command(id: JobId, data: &[u8]) -> Option<JobOp> {
    const GRACE_SECS: u32 = 60;
    let mut words = str::from_utf8(data).ok()?.split_ascii_whitespace();
    let (command, numbers) =
        (words.next()?, words.map(|word| word.parse().ok()).collect::<Option<Vec<u32>>>()?);
    Some(match (command, &numbers[..]) {
        ("kill", []) => JobOp::Cancel(id),
        ("kill", &[task]) => JobOp::CancelTask(id, task),
        ("suspend" | "resume", []) => JobOp::Pause(id, command == "suspend"),
        ("requeue", [] | [_]) => JobOp::Requeue(id, numbers.first().copied()),
        ("move", [] | [_] | [_, _]) => JobOp::Move {
            id,
            task: numbers.get(1).copied(),
            grace_secs: numbers.first().copied().unwrap_or(GRACE_SECS),
        },
        ("rerun" | "rerun-failed", []) => JobOp::Rerun { id, only_failed: command != "rerun" },
        ("enter", &[task]) => JobOp::Enter(id, task),
        _ => return None,
    })
}
