//! Submits, controls and removes jobs, with the same file operations that a user would run in a shell.

use crate::response::{HttpError, HttpResult};
use crate::source::MountAccess;
use axum::http::StatusCode;
use kos_view::status::StatusFields;
use rustix::fs::{AtFlags, OFlags, readlinkat, unlinkat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::IntoRawFd;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long to wait for a concurrent submission with the same file name to finish.
const NAME_CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a submitted job to leave the state `new`. A job stays `new` until the mount learns
/// that the job file is no longer open. Linux tells the mount asynchronously, so this can happen after
/// `close` has returned.
const READY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);
const NAME_BYTES_MAX: usize = 240;
const TEXT_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum JobAction {
    /// Submits a job file. A private job is visible only to its owner and root.
    Submit {
        name: String,
        text: Vec<u8>,
        is_private: bool,
    },
    Rerun(u64),
    Cancel(u64),
    Suspend(u64),
    Resume(u64),
    Move(u64),
    Remove(u64),
}

impl JobAction {
    /// Parses the verb in a URL, such as `cancel`, into an action on job `id`.
    pub(crate) fn from_verb(verb: &str, id: u64) -> Option<Self> {
        let all = [Self::Rerun, Self::Cancel, Self::Suspend, Self::Resume, Self::Move, Self::Remove];
        all.into_iter().map(|action| action(id)).find(|change| change.verb() == verb)
    }

    pub(crate) const fn verb(&self) -> &'static str {
        match self {
            Self::Submit { .. } => "submit",
            Self::Rerun(_) => "again",
            Self::Cancel(_) => "cancel",
            Self::Suspend(_) => "suspend",
            Self::Resume(_) => "resume",
            Self::Move(_) => "move",
            Self::Remove(_) => "remove",
        }
    }

    /// Returns the action's target for the audit log: a job ID, or the name of the submitted file.
    pub(crate) fn target(&self) -> String {
        match self {
            Self::Submit { name, .. } => name.chars().take(NAME_BYTES_MAX).collect(),
            Self::Rerun(id)
            | Self::Cancel(id)
            | Self::Suspend(id)
            | Self::Resume(id)
            | Self::Move(id)
            | Self::Remove(id) => id.to_string(),
        }
    }

    pub(crate) const fn creates_job(&self) -> bool {
        matches!(self, Self::Submit { .. })
    }

    /// Performs the action, and returns the ID of the job that was created or changed.
    pub(crate) fn perform(&self, source: &MountAccess) -> HttpResult<u64> {
        // Fail early if kosfs is not mounted, so that a missing mount is not reported as a missing job.
        source.dir("jobs")?;
        match *self {
            Self::Submit { ref name, ref text, is_private: closed } => submit_job(source, name, text, closed),
            Self::Rerun(id) => rerun(source, id),
            Self::Cancel(id) => cancel(source, id),
            Self::Suspend(id) => write_ctl(source, id, "suspend"),
            Self::Resume(id) => write_ctl(source, id, "resume"),
            Self::Move(id) => write_ctl(source, id, "move"),
            Self::Remove(id) => remove(source, id),
        }
    }
}

fn job_error(id: u64) -> impl Fn(io::Error) -> HttpError {
    move |why| HttpError::for_object(&format!("job {id}"), why)
}

fn status(source: &MountAccess, id: u64) -> HttpResult<StatusFields> {
    Ok(StatusFields::parse(
        &source.read_head(&format!("jobs/{id}/status"), TEXT_BYTES_MAX).map_err(job_error(id))?,
    ))
}

/// Opens the control file for the commands of operators, if the requester is one.
pub(crate) fn operator_commands(source: &MountAccess) -> Option<File> {
    source.uid.and_then(|_| source.open_as(kos_types::admin::COMMANDS_FILE, OFlags::WRONLY, 0).ok())
}

fn cancel(source: &MountAccess, id: u64) -> HttpResult<u64> {
    let is_denied = source
        .open_as(format!("jobs/{id}/ctl"), OFlags::WRONLY, 0)
        .is_err_and(|e| e.kind() == ErrorKind::PermissionDenied);
    if is_denied && let Some(mut commands) = operator_commands(source) {
        // The status of a private job is unreadable. Cancelling such a job after its end changes nothing.
        if status(source, id).is_ok_and(|status| status.has_ended()) {
            return Err(HttpError::new(StatusCode::CONFLICT, format!("Job {id} has ended already.")));
        }
        return commands.write_all(format!("cancel {id}").as_bytes()).map(|()| id).map_err(job_error(id));
    }
    write_ctl(source, id, "kill")
}

fn write_ctl(source: &MountAccess, id: u64, verb: &str) -> HttpResult<u64> {
    let mut ctl = source.open_as(format!("jobs/{id}/ctl"), OFlags::WRONLY, 0).map_err(job_error(id))?;
    let status = status(source, id)?;
    if status.has_ended() {
        let text = format!("Job {id} has ended already. Its state is {}.", status.display("state"));
        return Err(HttpError::new(StatusCode::CONFLICT, text));
    }
    match ctl.write_all(verb.as_bytes()) {
        Err(e) if e.kind() == ErrorKind::InvalidInput => Err(HttpError::new(
            StatusCode::CONFLICT,
            format!("Job {id} does not accept this command in its current state."),
        )),
        written => written.map(|()| id).map_err(job_error(id)),
    }
}

fn remove(source: &MountAccess, id: u64) -> HttpResult<u64> {
    // Check that the caller may control the job, by opening its `ctl` file for writing. Without this check,
    // an unauthorized removal could delete some of the job's files and then fail.
    match source.open_as(format!("jobs/{id}/ctl"), OFlags::WRONLY, 0) {
        // The caller owns the job, but has left one of its groups. That forbids only a rerun.
        Err(e) if Errno::from_io_error(&e) == Some(Errno::PERM) => {}
        opened => drop(opened.map_err(job_error(id))?),
    }
    if !status(source, id)?.has_ended() {
        return Err(HttpError::new(
            StatusCode::CONFLICT,
            format!("Cannot remove job {id}, because it has not ended. Cancel it first."),
        ));
    }
    fs::remove_dir_all(source.mount.join(format!("jobs/{id}"))).map(|()| id).map_err(job_error(id))
}

fn rerun(source: &MountAccess, id: u64) -> HttpResult<u64> {
    let status = status(source, id)?;
    if Some(status.count("uid")) != source.uid.map(u64::from) {
        return Err(HttpError::new(StatusCode::FORBIDDEN, format!("Only its owner can run job {id} again.")));
    }
    let mut ctl = source.open_as(format!("jobs/{id}/ctl"), OFlags::WRONLY, 0).map_err(job_error(id))?;
    match ctl.write_all(b"rerun") {
        Err(e) if e.kind() == ErrorKind::InvalidInput => Err(HttpError::new(
            StatusCode::CONFLICT,
            format!(
                "Job {id} cannot run again. It must have ended, must not be a service or an actor, and must not depend \
                 on a job that has failed."
            ),
        )),
        written => written.map(|()| id).map_err(job_error(id)),
    }
}

/// Returns an error message if `name` is not valid as the name of a job file.
fn name_error(name: &str) -> Option<&'static str> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(['/', '\0']) {
        Some("A job name must be 1 to 240 bytes long, and must not contain a slash or a NUL byte.")
    } else if name.starts_with('.') || ["~", ".tmp", ".part"].iter().any(|end| name.ends_with(end)) {
        Some(
            "A job name must not start with a dot or end in ~, .tmp or .part, because such names mark unfinished files.",
        )
    } else if name.bytes().all(|byte| byte.is_ascii_digit()) {
        Some("A job name must not be a number, because numbers are reserved for job IDs.")
    } else {
        None
    }
}

/// Submits a job file and returns the new job's ID.
///
/// The ID is read from the link `jobs/by-name/NAME`. Another submission with the same name would replace that
/// link, so this function keeps the name reserved until it has the ID:
///
/// 1. Write the job file, and keep two descriptors of it open.
/// 2. Close one descriptor. The node now validates the job.
/// 3. Read the link. The file is still in `jobs/`, which reserves the name.
/// 4. Close the other descriptor. The file now disappears from `jobs/`.
fn submit_job(source: &MountAccess, name: &str, text: &[u8], closed: bool) -> HttpResult<u64> {
    if let Some(why) = name_error(name).or_else(|| text.is_empty().then_some("The job file is empty.")) {
        return Err(HttpError::bad_request(why));
    }
    let mut file = create(source, name, if closed { 0o600 } else { 0o644 })?;
    let last = match file.try_clone().and_then(|last| file.write_all(text).map(|()| last)) {
        Ok(last) => last,
        Err(e) => {
            // Closing the file would submit the job. Unlink the file first, so that a partly written script
            // does not run.
            unlinkat(source.dir("jobs")?.0, name, AtFlags::empty()).map_err(io::Error::from)?;
            return Err(e.into());
        }
    };
    close(file).map_err(|why| rejected(source, name, why))?;
    let link = readlinkat(source.dir("jobs/by-name")?.0, name, Vec::new()).map_err(io::Error::from)?;
    let id = link.to_str().ok().and_then(|link| link.strip_prefix("../")?.parse().ok());
    let id = id.ok_or_else(|| io::Error::other("the link in jobs/by-name does not point to a job"))?;
    close(last)?;
    let started = Instant::now();
    while started.elapsed() < READY_TIMEOUT
        && status(source, id).is_ok_and(|status| status.display("state") == "new")
    {
        sleep(POLL);
    }
    Ok(id)
}

fn create(source: &MountAccess, name: &str, mode: u32) -> HttpResult<File> {
    let (started, flags) = (Instant::now(), OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
    loop {
        match source.open_as(format!("jobs/{name}"), flags, mode) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => {
                if started.elapsed() > NAME_CONFLICT_TIMEOUT || source.dir(&format!("jobs/{name}")).is_ok() {
                    let text = "A file or directory with this name already exists in jobs/. Choose another job name.";
                    return Err(HttpError::new(StatusCode::CONFLICT, text));
                }
                sleep(POLL);
            }
            created => return created.map_err(|why| HttpError::for_object("the jobs directory", why)),
        }
    }
}

/// Converts an error from closing a job file. If the node rejected the job, the result includes the node's
/// explanation from `jobs/rejected`.
fn rejected(source: &MountAccess, name: &str, why: io::Error) -> HttpError {
    let status = match why.kind() {
        ErrorKind::InvalidInput => StatusCode::BAD_REQUEST,
        ErrorKind::WouldBlock | ErrorKind::QuotaExceeded => StatusCode::TOO_MANY_REQUESTS,
        _ => return why.into(),
    };
    let explanation = source.read_head(&format!("jobs/rejected/{name}.error"), TEXT_BYTES_MAX);
    HttpError::new(
        status,
        format!("The job was rejected: {}", explanation.unwrap_or_else(|_unread| why.to_string()).trim_end()),
    )
}

/// Closes a file and returns the error of close(2), which dropping a `File` would discard.
fn close(file: File) -> io::Result<()> {
    #[expect(unsafe_code, reason = "the standard library hides the error of close")]
    // SAFETY: `into_raw_fd` transfers ownership of the descriptor, so nothing else closes it.
    let closed = unsafe { rustix::io::try_close(file.into_raw_fd()) };
    Ok(closed?)
}
