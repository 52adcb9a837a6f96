//! Job submission. A file that is written in `jobs/` becomes a job when its last writer closes it. A file
//! that is renamed or linked into `jobs/` becomes a job immediately.

use std::time::Duration;

use kos_types::{
    Attr, Dirent, Error, Fabric, FileKind, Ino, JOBS, JOBS_BY_NAME, Job, JobId, JobOp, JobState, Kind, Op,
    RenameMode, Result, Submitter, limits, lock, xattr,
};

use super::{Caller, Fs, Name};
use crate::jobs::{
    AcceptedJob, PendingSubmission, SUBMITTED_TTL, SubmitVerdict, check_create, check_file, check_name,
    is_shared_job_dir, is_temporary_name, not_permitted,
};

fn already_submitted() -> Error {
    Error::new(Kind::Stale, "this job file was already submitted or rejected")
}

impl<F: Fabric> Fs<F> {
    /// Checks that the rules for the `jobs/` tree allow this inode to be created. Returns the mode bits that
    /// the new inode may have.
    pub(crate) fn check_job_create(
        &self,
        (parent, name): Name<'_>,
        kind: FileKind,
        mode: u32,
        caller: Caller,
    ) -> Result<u32> {
        if self.job_file((parent, name))?.is_some() {
            return Err(Error::new(Kind::Exists, "create: the name is reserved for a job's control file"));
        }
        let mode = check_create(parent, kind, mode)?;
        if is_shared_job_dir(parent) {
            check_name(name)?;
            self.submissions.check_capacity(caller.uid(), |ino| self.fabric.attr(ino).is_err())?;
        }
        Ok(mode)
    }

    /// Checks that the rules for the `jobs/` tree allow an unnamed file (`O_TMPFILE`) in this directory.
    /// Returns the mode bits that the file may have. Such a file becomes a job only when it is linked into
    /// `jobs/`.
    pub(crate) fn check_job_tmpfile(dir: Ino, mode: u32) -> Result<u32> {
        check_create(dir, FileKind::File, mode)
    }

    /// Runs after a file is created. If it is a job file in `jobs/`, records it as a pending job submission.
    pub(crate) fn job_created(&self, (parent, name): Name<'_>, ino: Ino, caller: Caller) {
        if parent == JOBS && !is_temporary_name(name) {
            self.submissions.begin(ino, name, caller.submitter(self.idmapped), caller.umask());
        }
    }

    pub(crate) fn job_opened(&self, ino: Ino, handle: u64, flags: i32) {
        if flags & libc::O_ACCMODE != libc::O_RDONLY {
            self.submissions.opened(ino, handle);
        }
    }

    /// Runs before a lookup in `jobs/`. If a job file with this name was just closed, waits until its
    /// submission is complete.
    ///
    /// Submission removes the file, but a copy tool may still look it up to set its attributes. For such a
    /// lookup, returns the file's former attributes, so that the tool does not fail. Otherwise returns
    /// `None`.
    pub(crate) fn job_before_lookup(&self, (parent, name): Name<'_>, caller: Caller) -> Option<Attr> {
        if parent != JOBS {
            return None;
        }
        self.submissions.await_closing(|_, leaving| leaving == name);
        if is_temporary_name(name) {
            return None;
        }
        match self.fabric.lookup(JOBS, name) {
            Ok(file) if file.uid != caller.uid() && self.is_abandoned(&file) => {
                self.job_unlinked(JOBS, file.ino);
                if let Err(e) = self.unlink_internal((JOBS, name)) {
                    kos_types::log!("kos-fuse: cannot remove the empty job file of user {}: {e}", file.uid);
                }
                None
            }
            Ok(Attr { ino, kind: FileKind::File, uid, gid, .. }) => {
                self.submissions.note_foreign(ino, name, Submitter { uid, gid, ..Submitter::default() });
                None
            }
            Err(e) if e.kind() == Kind::NotFound => {
                self.submissions.recent.lookup_for_setattr(name, caller.pid)
            }
            _ => None,
        }
    }

    /// Whether a file in `jobs/` was closed without contents, and so only keeps its name from other users. If a program
    /// on another mount still has the file open, its job is submitted even after the name is removed.
    fn is_abandoned(&self, file: &Attr) -> bool {
        file.kind == FileKind::File
            && crate::file::now().secs - file.ctime.secs > 1
            && !self.is_open(file.ino)
            && self.attr(file.ino).is_ok_and(|attr| attr.size == 0)
    }

    /// Refuses to open another user's job file for writing, because the contents would run as that user.
    pub(crate) fn check_job_writer(&self, ino: Ino, caller: Caller) -> Result<()> {
        match self.submissions.submitter_of(ino) {
            // A file that root has given away is rejected when it is submitted.
            Some(owner) if owner != caller.uid() && self.fabric.attr(ino)?.uid == owner => {
                Err(not_permitted("another user is submitting a job under this name"))
            }
            _ => Ok(()),
        }
    }

    /// Refuses to open a job file for reading while another user submits it. The file's mode cannot protect it, because
    /// copy tools set the mode of their source.
    pub(crate) fn check_job_reader(&self, ino: Ino, caller: Caller) -> Result<()> {
        match self.submissions.submitter_of(ino) {
            Some(owner) if owner != caller.uid() && !super::is_privileged(caller.uid()) => {
                // A file that was moved out of `jobs/` is an ordinary file again.
                let is_submitted = self.fabric.parent(ino).is_ok_and(|dir| dir == JOBS || dir == ino);
                if is_submitted { Err(not_permitted("another user is submitting this job")) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }

    /// If the job file was just closed, waits until its submission is complete. The submission completes when
    /// the kernel's RELEASE request arrives, shortly after close(2).
    pub(super) fn await_submission(&self, ino: Ino) {
        self.submissions.await_closing(|leaving, _| leaving == ino);
    }

    /// Runs before a GETATTR. Submission removes a job file, but the kernel may still reach the file through
    /// a cached name. The result is:
    /// - `None` if the file was not just submitted, or is still open. The GETATTR proceeds normally.
    /// - The file's former attributes, if a copy tool is setting attributes on it.
    /// - Otherwise the error `Stale`, which makes the kernel repeat the lookup.
    pub(crate) fn job_before_getattr(&self, ino: Ino) -> Result<Option<Attr>> {
        self.await_submission(ino);
        if !self.submissions.recent.has(ino) || self.is_open(ino) {
            return Ok(None);
        }
        self.submissions.recent.being_set(ino).map(Some).ok_or_else(already_submitted)
    }

    /// Runs before a file is opened. Fails with `Stale` if the file was just submitted as a job, and so no
    /// longer exists. That error makes the kernel look up the name again.
    pub(crate) fn job_before_open(&self, ino: Ino) -> Result<()> {
        self.await_submission(ino);
        if self.submissions.recent.has(ino) { Err(already_submitted()) } else { Ok(()) }
    }

    /// Returns how long the kernel may cache the name of a newly created job file, or `None` for other files.
    pub(crate) fn job_name_ttl(&self, ino: Ino) -> Option<Duration> {
        self.submissions.find(ino).map(|_| SUBMITTED_TTL)
    }

    /// Waits for the submissions of all closed job files to complete, so that a following sync includes them.
    pub(crate) fn await_submissions(&self) {
        self.submissions.await_closing(|_, _| true);
    }

    /// Returns the ID of the job that was created from a job file which is still open.
    pub(super) fn accepted_job(&self, ino: Ino) -> Result<JobId> {
        match self.submissions.find(ino).as_ref().map(|submission| lock(submission)).as_deref() {
            Some(PendingSubmission { verdict: SubmitVerdict::Accepted(id), .. }) => Ok(*id),
            _ => Err(Error::new(Kind::NoAttr, "the file has not been accepted as a job")),
        }
    }

    pub(crate) fn job_written(&self, ino: Ino) {
        self.submissions.written(ino);
    }

    /// Handles close(2) of a job file by validating and submitting its current contents. If the job is
    /// rejected, close(2) returns the error.
    pub(crate) fn job_flushed(&self, ino: Ino, handle: u64) -> Result<()> {
        let Some(dropped) = self.submissions.find(ino) else { return Ok(()) };
        let mut dropped = lock(&dropped);
        if !dropped.writers.contains(&handle) {
            return Ok(());
        }
        if !dropped.written {
            return if let SubmitVerdict::Rejected(e) = &dropped.verdict { Err(e.clone()) } else { Ok(()) };
        }
        let validated = self.validate_submission(ino, &mut dropped);
        if validated.is_err() && dropped.writers.len() == 1 {
            // Move the file to `rejected/` now, so that it is there when close(2) returns. The kernel sends
            // RELEASE only afterwards.
            self.apply_verdict(ino, &dropped);
            self.submissions.mark_closing(ino);
        } else if validated.is_ok() {
            self.submissions.mark_closing(ino);
        }
        validated
    }

    /// Completes a submission when the job file's last writable handle is released.
    pub(crate) fn job_released(&self, ino: Ino, handle: u64) {
        let Some(found) = self.submissions.find(ino) else { return };
        let mut dropped = lock(&found);
        if dropped.writers.remove(&handle) && dropped.writers.is_empty() {
            self.finish_submission(ino, &mut dropped);
        }
    }

    /// Completes the submission of a job file that has no writers left.
    fn finish_submission(&self, ino: Ino, dropped: &mut PendingSubmission) {
        if dropped.written {
            // Validate the file again, because mapped pages can be written back after close(2). No program is
            // waiting for the result, so a rejection is reported only in `rejected/`.
            let _ = self.validate_submission(ino, dropped);
        }
        // Complete the submission only if the file has been validated. A file that was never written has not
        // been validated. It stays in `jobs/`, so that it can be written later.
        if dropped.verdict != SubmitVerdict::None {
            self.apply_verdict(ino, dropped);
            self.submissions.take(ino);
        }
    }

    /// Resumes a submission that was in progress when the mount's previous process was killed.
    ///
    /// If the job was already created, its record identifies the submitter. Otherwise the file's owner counts
    /// as the submitter, without any supplementary groups.
    pub(super) fn resume_submission(&self, entry: &Dirent, owner: Submitter) -> Result<()> {
        let (ino, name) = (entry.attr.ino, &entry.name);
        // Fetch the size again, because the size in the directory entry does not include buffered writes.
        let is_empty = self.attr(ino)?.size == 0;
        let before = if is_empty { None } else { self.pending_job(name)? };
        let submitter = before.as_ref().map_or(owner, |job| job.submitter.clone());
        self.submissions.begin(ino, name, submitter, None);
        let writers = self.writers_of(ino);
        for &handle in &writers {
            self.submissions.opened(ino, handle);
        }
        let Some(found) = self.submissions.find(ino) else { return Ok(()) };
        let mut dropped = lock(&found);
        dropped.written = !is_empty;
        dropped.verdict = before.map_or(SubmitVerdict::None, |job| SubmitVerdict::Accepted(job.id));
        if writers.is_empty() && dropped.verdict != SubmitVerdict::None {
            // Complete the submission now. The file was accepted as a job and has no writers. The previous
            // process must therefore have been killed while it handled the file's last close.
            //
            // A file that was not accepted yet is left alone, because another mount may still be writing it.
            self.finish_submission(ino, &mut dropped);
        }
        Ok(())
    }

    /// Finds an unfinished job submission by the name of its job file. A submission is unfinished if the job
    /// exists but is still waiting for the last writer to close the file.
    fn pending_job(&self, name: &[u8]) -> Result<Option<Job>> {
        let link = match self.fabric.lookup(JOBS_BY_NAME, name) {
            Ok(link) => self.fabric.readlink(link.ino)?,
            Err(e) if e.kind() == Kind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        let number = link.strip_prefix(b"../").and_then(|number| str::from_utf8(number).ok());
        let Some(id) = number.and_then(|number| number.parse().ok()) else { return Ok(None) };
        let job = self.fabric.job(JobId(id))?;
        Ok((job.state == JobState::New).then_some(job))
    }

    /// Acts on the result of a job file's validation. If the file was accepted, it is removed from `jobs/`
    /// and its job becomes ready to run. If it was rejected, it moves to `rejected/`.
    fn apply_verdict(&self, ino: Ino, dropped: &PendingSubmission) {
        match dropped.verdict {
            SubmitVerdict::None => {}
            SubmitVerdict::Accepted(id) => self.queue_accepted(AcceptedJob::new(id, &dropped.name, ino)),
            SubmitVerdict::Rejected(_) => {
                if let Err(e) = self.move_to_rejected(&dropped.name, ino) {
                    kos_types::log!("kos-fuse: job {}: {e}", String::from_utf8_lossy(&dropped.name));
                }
            }
        }
    }

    /// Removes an accepted job's file from `jobs/`, and queues the job. After a failure, `retry_unqueued` repeats both
    /// steps unless the job has been removed, so the submitter gets no error.
    fn queue_accepted(&self, mut job: AcceptedJob) {
        let queued = match self.unlink_submitted(&job.name, job.ino) {
            Err(e) if e.kind() != Kind::NotFound => Err(e),
            // Another mount may have removed the file since its lookup.
            _ => self.mark_job_ready(job.id),
        };
        let Err(e) = queued else { return };
        if job.last_error.replace(e.kind()) != Some(e.kind()) {
            kos_types::log!("kos-fuse: cannot queue job {}: {e}", job.id.0);
        }
        if e.kind() != Kind::NotFound {
            lock(&self.submissions.unqueued).push(job);
        }
    }

    /// Queues the jobs that an outage has held up. Called once a second.
    pub(crate) fn retry_unqueued(&self) {
        let jobs = std::mem::take(&mut *lock(&self.submissions.unqueued));
        for job in jobs {
            self.queue_accepted(job);
        }
    }

    /// Runs before an unlink. If the file has already been accepted as a job, withdraws the job.
    ///
    /// The withdrawal comes first for crash safety. If this process is killed before the unlink, the file
    /// still exists and is submitted again.
    pub(crate) fn job_unlinking(&self, (parent, name): Name<'_>) {
        if parent != JOBS {
            return;
        }
        let Ok(attr) = self.fabric.lookup(JOBS, name) else { return };
        let Some(found) = self.submissions.find(attr.ino) else { return };
        let mut dropped = lock(&found);
        if let SubmitVerdict::Accepted(id) = dropped.verdict {
            self.withdraw_job(id);
            (dropped.verdict, dropped.written) = (SubmitVerdict::None, true);
        }
    }

    /// Ends the submission of a file that was removed from `jobs/`, and withdraws its job.
    pub(crate) fn job_unlinked(&self, parent: Ino, ino: Ino) {
        if parent != JOBS {
            return;
        }
        let Some(dropped) = self.submissions.take(ino) else { return };
        if let SubmitVerdict::Accepted(id) = lock(&dropped).verdict {
            self.withdraw_job(id);
        }
    }

    fn mark_job_ready(&self, id: JobId) -> Result<()> {
        self.job_op(JobOp::Ready(id)).map(drop)
    }

    fn withdraw_job(&self, id: JobId) {
        if let Err(e) = self.job_op(JobOp::Withdraw(id)) {
            kos_types::log!("kos-fuse: cannot withdraw job {}: {e}", id.0);
        }
    }

    fn validate_submission(&self, ino: Ino, dropped: &mut PendingSubmission) -> Result<()> {
        dropped.written = false;
        let again = match dropped.verdict {
            SubmitVerdict::Accepted(id) => Some(id),
            SubmitVerdict::None | SubmitVerdict::Rejected(_) => None,
        };
        match self.submit(&dropped.name, ino, &dropped.submitter, dropped.umask, again) {
            Ok(id) => {
                dropped.verdict = SubmitVerdict::Accepted(id);
                Ok(())
            }
            Err(e) => {
                if let Some(id) = again {
                    self.withdraw_job(id);
                }
                dropped.verdict = SubmitVerdict::Rejected(e.clone());
                Err(e)
            }
        }
    }

    /// Submits a file as a job. If the job is rejected, records the reason in `rejected/`.
    ///
    /// An earlier close of the same file may already have created a job. The `again` argument then holds that
    /// job's ID.
    fn submit(
        &self,
        name: &[u8],
        ino: Ino,
        submitter: &Submitter,
        umask: Option<u32>,
        again: Option<JobId>,
    ) -> Result<JobId> {
        let attr = self.attr(ino);
        let has_no_acl = || self.fabric.xattr(ino, xattr::ACL).is_err_and(|e| e.kind() == Kind::NoAttr);
        let mode_of = |attr: &Attr| {
            JobOp::mode_from_file(
                attr.mode,
                attr.mode & 0o044 == 0o040 && attr.gid == submitter.gid && has_no_acl(),
            )
        };
        let mode = attr.as_ref().map_or(0, mode_of);
        let submitted = attr.and_then(|attr| {
            check_file(&attr, submitter)?;
            let mut text = vec![0; limits::JOB_SPEC_BYTES_MAX + 1];
            let len = self.files.read(ino, 0, &mut text)?;
            text.truncate(len);
            let (file_name, submitter) = (name.to_vec(), submitter.clone());
            self.job_op(JobOp::Submit {
                file_name,
                submitter,
                mode: JobOp::mode_with_umask(mode, umask),
                text,
                again,
            })
        });
        match submitted {
            Ok(job) => {
                self.clear_rejection(name);
                Ok(job.id)
            }
            Err(e) => {
                self.record_rejection(name, submitter, e.step());
                Err(e)
            }
        }
    }

    /// Unlinks a submitted file from `jobs/`. Its inode is freed once it is no longer open.
    fn unlink_submitted(&self, name: &[u8], ino: Ino) -> Result<()> {
        let attr = match self.fabric.lookup(JOBS, name) {
            Ok(attr) if attr.ino == ino => attr,
            Err(e) if e.kind() != Kind::NotFound => return Err(e),
            // There is nothing to unlink, because the file was already removed, or replaced by a rename.
            _ => return Ok(()),
        };
        self.submissions.recent.add(name, attr);
        self.unlink_internal((JOBS, name))
    }

    /// Unlinks a name on the mount's own initiative, without a request from the kernel.
    pub(super) fn unlink_internal(&self, (parent, name): Name<'_>) -> Result<()> {
        let removed = self.fabric.propose(Op::Unlink { parent, name: name.to_vec() });
        self.leases.names.changed((parent, name), None, None);
        let attr = removed?.into_unlinked()?;
        self.unlinked(&attr);
        self.free_if_unused(&attr);
        Ok(())
    }

    /// Frees an inode immediately if it has no links and is not open.
    pub(super) fn free_if_unused(&self, attr: &Attr) {
        if attr.nlink == 0 && !self.is_open(attr.ino) {
            self.files.queue_reap(attr.ino);
            // Free the inode now instead of with the next batch. Until it is freed, the kernel could still
            // reach it through a cached name.
            self.files.reap();
        }
    }

    /// Handles a rename(2) that involves the `jobs/` tree. Returns true if the rename is complete, and false
    /// if the caller must perform an ordinary rename.
    pub(crate) fn job_renamed(
        &self,
        from: Name<'_>,
        to: Name<'_>,
        mode: RenameMode,
        caller: Caller,
    ) -> Result<bool> {
        if self.job_file(from)?.is_some() || self.job_file(to)?.is_some() {
            return Err(not_permitted("rename: a job's control file cannot be renamed or replaced"));
        }
        if !is_shared_job_dir(from.0) && !is_shared_job_dir(to.0) {
            return Ok(false);
        }
        let source = self.attr(self.fabric.lookup(from.0, from.1)?.ino)?;
        let leaves_nothing = matches!(mode, RenameMode::Replace | RenameMode::NoReplace);
        if !leaves_nothing || source.kind != FileKind::File || is_shared_job_dir(to.0) && to.0 != JOBS {
            return Err(not_permitted("rename: only regular files can be submitted, directly into jobs/"));
        }
        if to.0 != JOBS || is_temporary_name(to.1) {
            self.job_unlinked(from.0, source.ino);
            return Ok(false);
        }
        check_name(to.1)?;
        if mode == RenameMode::NoReplace && self.fabric.lookup(JOBS, to.1).is_ok() {
            return Err(Error::new(Kind::Exists, "rename"));
        }
        if from == to {
            return Ok(true);
        }
        self.job_unlinked(from.0, source.ino);
        // If the source file was just closed, wait for the kernel's RELEASE request. Until then, the file
        // counts as open. An open file would stay visible under its new name after the submission.
        self.await_release(source.ino);
        let submitted = self.submit(to.1, source.ino, &caller.submitter(self.idmapped), caller.umask(), None);
        let id = submitted.map_err(|e| match e.kind() {
            Kind::Invalid => Error::new(Kind::NoJob, e.step()),
            _ => e,
        })?;
        let moved = self.unlink_internal(from).and_then(|()| self.remove_replaced_job_file(to.1));
        if let Err(e) = moved {
            self.withdraw_job(id);
            return Err(after_submission(e));
        }
        self.queue_accepted(AcceptedJob::new(id, to.1, source.ino));
        Ok(true)
    }

    /// Removes the file with this name from `jobs/`, if it exists. Called when a rename replaces a job file
    /// whose submission is unfinished.
    fn remove_replaced_job_file(&self, name: &[u8]) -> Result<()> {
        match self.fabric.lookup(JOBS, name) {
            Ok(attr) => {
                self.job_unlinked(JOBS, attr.ino);
                self.unlink_internal((JOBS, name))
            }
            Err(e) if e.kind() == Kind::NotFound => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Handles a link(2) that involves the `jobs/` tree. Returns the inode's attributes if it was submitted
    /// as a job, and `None` if the caller must create an ordinary link.
    pub(crate) fn job_linked(&self, ino: Ino, to: Name<'_>, caller: Caller) -> Result<Option<Attr>> {
        if self.job_file(to)?.is_some() {
            return Err(Error::new(Kind::Exists, "link: a job's control file cannot be linked or replaced"));
        }
        if !is_shared_job_dir(to.0) {
            return Ok(None);
        }
        let attr = self.attr(ino)?;
        if to.0 != JOBS || attr.kind != FileKind::File {
            return Err(not_permitted("link: only regular files can be submitted, directly into jobs/"));
        }
        check_name(to.1)?;
        if is_temporary_name(to.1) {
            return Ok(None);
        }
        if self.fabric.lookup(JOBS, to.1).is_ok() {
            return Err(Error::new(Kind::Exists, "link"));
        }
        let id = self.submit(to.1, ino, &caller.submitter(self.idmapped), caller.umask(), None)?;
        self.queue_accepted(AcceptedJob::new(id, to.1, ino));
        Ok(Some(attr))
    }
}

/// Converts `Fenced` into `Io`, for errors that occur after a job was submitted. The mount retries a request
/// that fails with `Fenced`, and the retry would submit the job a second time.
fn after_submission(e: Error) -> Error {
    match e.kind() {
        Kind::Fenced => {
            Error::new(Kind::Io, "the mount was fenced while it submitted a job, which may still run")
        }
        _ => e,
    }
}
