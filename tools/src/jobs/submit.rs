//! `kos submit`: writes job files into the jobs directory, as `cp` would, and prints the job IDs.

use super::args::Submit;
use super::tree::{JobHandle, JobsDir};
use super::{here, service_start, spec, wait};
use crate::cli::{Exit, Failure, Outcome, print_error, print_line};
use kos_core::job::sched::is_unschedulable;
use kos_core::job::spec::INHERIT_MARK;
use kos_core::job::{ENVIRONMENT_UNKNOWN, UNNAMED_MARK};
use kos_types::limits::JOB_SPEC_BYTES_MAX;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Flock, FlockType, fcntl_getlk};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long to wait if the job file's name is taken by a file that nobody has locked. Every running `kos
/// submit` locks its own file. A file without a lock was therefore abandoned, or belongs to another program.
const UNLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum total time to wait while another file has the name that the job file needs. By default, a
/// mount waits equally long for a cluster leader.
const NAME_IN_USE_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest delay between attempts to create a job file whose name is in use.
const NAME_POLL_MAX: Duration = Duration::from_millis(250);
/// The sticky bit, with which [`submit`] marks the job files that it creates. Only marked files are ever
/// removed as abandoned. An unmarked file belongs to another program, which may take any amount of time to
/// write it.
const SUBMISSION: u32 = 0o1000;
const POLL: Duration = Duration::from_millis(5);
/// How long to wait for a submitted job to leave the state `new`. The state changes when the kernel reports
/// the last close of the job file. The kernel sends that report only after close(2) has returned.
const LISTED_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn run(args: &Submit) -> Outcome {
    let tree = JobsDir::open(&args.place)?;
    let program = (!args.command.is_empty()).then(|| command(&tree, args));
    let (mut jobs, mut status) = (Vec::new(), 0);
    for job in args.files.iter().map(|path| submit_file(&tree, path)).chain(program) {
        match job {
            Ok(job) => {
                print_line(job.id);
                let why = first_explanation(&job);
                if let Some(why) = why.lines().next().filter(|line| is_unschedulable(line)) {
                    print_error(format_args!("job {} is waiting: {why}", job.id));
                }
                if why.contains(ENVIRONMENT_UNKNOWN) {
                    print_error(format_args!("warning: {ENVIRONMENT_UNKNOWN}"));
                }
                jobs.push(job);
            }
            Err(failure) => {
                print_error(failure.message);
                status = 1;
            }
        }
    }
    if args.wait {
        let (services, jobs): (Vec<_>, Vec<_>) = jobs.into_iter().partition(service_start::is_service);
        for service in &services {
            status = status.max(service_start::await_verdict(service)?);
        }
        status = status.max(wait::until_finished(&jobs)?);
    }
    Ok(Exit::Job(status))
}

/// Returns the mode for a job that is submitted from `file`.
pub(crate) fn job_mode(file: &File) -> io::Result<u32> {
    let found = file.metadata()?;
    let has_acl = rustix::fs::fgetxattr(file, kos_types::xattr::ACL, &mut [0_u8; 0]).is_ok();
    let is_for_own_group = found.gid() == rustix::process::getegid().as_raw() && !has_acl;
    Ok(kos_types::JobOp::mode_from_file(found.mode() & 0o777, is_for_own_group))
}

pub(super) fn submit_file(tree: &JobsDir, path: &Path) -> Outcome<JobHandle> {
    let failed = |e: io::Error| Failure::io("read", path, &e);
    let file = File::open(path).map_err(|e| {
        let hint = if e.kind() == ErrorKind::NotFound {
            "; to run a program: kos submit -- PROGRAM ARG…"
        } else {
            ""
        };
        let mut failure = failed(e);
        failure.message += hint;
        failure
    })?;
    let mode = job_mode(&file).map_err(failed)?;
    let mut text = Vec::new();
    // Read at most one byte more than the size limit. That is enough for an oversized file to be rejected.
    file.take(JOB_SPEC_BYTES_MAX as u64 + 1).read_to_end(&mut text).map_err(failed)?;
    if text.is_empty() {
        return Err(Failure::new(format!("{}: the file is empty", path.display())));
    }
    for (number, line) in (1..).zip(text.split(|&byte| byte == b'\n')) {
        if line.starts_with(b"# KOS --") {
            print_error(format_args!(
                "{}:{number}: this is a comment, not an option; write #KOS without a space",
                path.display()
            ));
        }
    }
    submit(tree, path, &text, mode)
}

fn command(tree: &JobsDir, args: &Submit) -> Outcome<JobHandle> {
    let options = &args.options.0;
    let name = options.iter().find(|(key, _)| *key == "name").and_then(|(_, names)| names.last());
    let is_unnamed_service = name.is_none() && options.iter().any(|(key, _)| *key == "port");
    // An image has its own environment, and a WebAssembly program gets only what it is given.
    let is_foreign = options.iter().any(|(key, _)| *key == "image") || args.command[0].ends_with(".wasm");
    // The mount cannot tell an empty environment from an unknown one.
    let inherits = !args.clean_env && !is_foreign && std::env::vars_os().next().is_some();
    let marks = [(inherits, INHERIT_MARK), (is_unnamed_service, UNNAMED_MARK)];
    let marks: String = marks.into_iter().filter_map(|(applies, mark)| applies.then_some(mark)).collect();
    let name = name.map_or_else(|| default_name(&args.command[0]), String::as_str);
    let command = if args.here {
        here::wrap(&args.place.dir()?, &args.command)?
    } else {
        here::warn_about_relative_paths(&args.command);
        args.command.clone()
    };
    submit(tree, Path::new(name), (spec::to_toml(options, &command) + &marks).as_bytes(), 0o666)
}

/// Returns the name for a job whose command starts with `program`. Every user can read the name. By mistake, `program`
/// may be a whole command line or an assignment such as `TOKEN=secret`, so only its first word counts.
pub(crate) fn default_name(program: &str) -> &str {
    let is_separator = |c: char| c.is_whitespace() || c == '=';
    let first =
        program.split(is_separator).find(|word| !word.is_empty()).filter(|_| !Path::new(program).is_file());
    let path = first.unwrap_or(program);
    path.rsplit('/').next().unwrap_or(path)
}

/// Submits a job and returns it. `text` is the contents of the job file. The last component of `path` is the
/// name for that file.
///
/// The function keeps two descriptors for the file. Closing the first creates the job, and the second is used
/// to ask for the job's ID. If the mount cannot answer that, the job is looked up by
/// name. The second descriptor keeps the name taken during that lookup.
pub(crate) fn submit(tree: &JobsDir, path: &Path, text: &[u8], mode: u32) -> Outcome<JobHandle> {
    let refused = |why: String| Failure::new(format!("{}: {why}", path.display()));
    let name = path.file_name().ok_or_else(|| refused("not a valid job name; use a file name".to_owned()))?;
    let job_file = tree.dir.join(name);
    let failed = |e: io::Error| Failure::io("write", &job_file, &e);
    let mut file = create(&job_file, mode).map_err(|e| match e.kind() {
        ErrorKind::InvalidInput => {
            refused("a number is reserved for a job ID; choose another name".to_owned())
        }
        ErrorKind::AlreadyExists => refused(format!(
            "{} is still being written by another program; wait, or remove that file",
            job_file.display()
        )),
        _ => failed(e),
    })?;
    let own = file.metadata().map_err(failed)?.ino();
    let withdraw = |e| {
        // Remove the job file, so that a partially written script does not run. Check its inode number first,
        // because after an outage another submission may have reused the name.
        if fs::metadata(&job_file).is_ok_and(|found| found.ino() == own) {
            let _left = fs::remove_file(&job_file);
        }
        failed(e)
    };
    let last = lock(&file).and_then(|()| file.try_clone()).map_err(withdraw)?;
    file.write_all(text).map_err(withdraw)?;
    close(file).map_err(|e| match why_rejected(tree, name, &e) {
        Some(why) => refused(format!("refused: {}", why.trim_end())),
        None => failed(e),
    })?;
    if let Some(id) = accepted_job(&last) {
        // Returning closes `last`, the file's last descriptor. That queues the job, even if another
        // submission has removed the file meanwhile.
        return Ok(tree.job(id));
    }

    // Lock the file again, because closing any descriptor of a file releases the process's POSIX lock on it.
    lock(&last).map_err(withdraw)?;
    let Some(job) = tree.named(Path::new(name)) else {
        fs::remove_file(&job_file).map_err(failed)?;
        return Err(refused(
            "names like .*, *~, *.tmp and *.part mark unfinished files; choose another name".to_owned(),
        ));
    };
    // Check that this submission's file still exists. The file's lock is lost if the leader disconnects this
    // mount as unresponsive. Another submission may then have replaced the file, and the job found above may
    // belong to that submission.
    if last.metadata().map_err(failed)?.nlink() == 0 {
        return Err(refused(format!(
            "{} was removed during the submission; submit the job again",
            job_file.display()
        )));
    }
    close(last).map_err(failed)?;
    Ok(job)
}

/// Asks the mount for the ID of the job that it has created from an open job file.
fn accepted_job(file: &File) -> Option<u64> {
    let mut id = [0_u8; 20];
    let len = rustix::fs::fgetxattr(file, kos_types::JOB_ID_XATTR, &mut id).ok()?;
    str::from_utf8(&id[..len]).ok()?.parse().ok()
}

/// Locks a job file, which shows other submissions that its writer is alive.
fn lock(file: &File) -> io::Result<()> {
    Ok(fcntl_lock(file, FlockOperation::NonBlockingLockExclusive)?)
}

/// Returns whether another process has locked a job file.
///
/// This queries the lock without trying to take it. An attempt could succeed if the leader has disconnected
/// the holder's mount as unresponsive. That mount would then lose all its locks and buffered writes.
fn is_locked(path: &Path) -> io::Result<bool> {
    match File::open(path) {
        Ok(file) => Ok(fcntl_getlk(&file, &Flock::from(FlockType::WriteLock))?.is_some()),
        // Treat another user's unreadable file as unlocked. This is safe, because this process cannot remove
        // that file either.
        Err(e) if e.kind() == ErrorKind::PermissionDenied => Ok(false),
        Err(e) => Err(e),
    }
}

/// Creates the job file. If another submission is using the same name, waits for it to finish.
///
/// A submission leaves its file behind if its mount dies. This function removes such a file once it has been
/// unlocked for [`UNLOCKED_TIMEOUT`].
fn create(path: &Path, mode: u32) -> io::Result<File> {
    let start = Instant::now();
    let (mut occupant, mut waited) = (None, Duration::ZERO);
    loop {
        let in_use = match File::options().write(true).create_new(true).mode(mode | SUBMISSION).open(path) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists && start.elapsed() < NAME_IN_USE_TIMEOUT => e,
            other => return other,
        };
        // The existing file counts as abandoned once this loop has waited long enough. Count only the sleeps
        // as waiting time, and not the filesystem calls. Slow calls mean an outage or overload, which delays
        // the file's writer too.
        let pause = (start.elapsed() / 20).clamp(POLL, NAME_POLL_MAX);
        sleep(pause);
        waited += pause;
        // If the file cannot be examined, it has probably just been submitted. The next attempt finds out.
        let Ok(file) = fs::metadata(path) else { continue };
        let is_submission = file.is_file() && file.mode() & SUBMISSION != 0;
        let is_replaced = occupant.replace(file.ino()) != Some(file.ino());
        if is_replaced || is_submission && waited > NAME_POLL_MAX && is_locked(path).unwrap_or(true) {
            waited = Duration::ZERO;
        } else if waited > UNLOCKED_TIMEOUT {
            if !is_submission {
                return Err(in_use);
            }
            kos_types::ignore_not_found(fs::remove_file(path))?;
        }
    }
}

/// Closes a file and returns the error of close(2), which dropping the file would discard.
pub(crate) fn close(file: File) -> io::Result<()> {
    #[expect(unsafe_code, reason = "the standard library hides the error of close")]
    // SAFETY: `into_raw_fd` gives up ownership of the descriptor, so nothing else closes it.
    let closed = unsafe { rustix::io::try_close(file.into_raw_fd()) };
    Ok(closed?)
}

/// Waits briefly until the job leaves the state `new` and appears in job listings.
fn await_listed(job: &JobHandle) {
    let start = Instant::now();
    while start.elapsed() < LISTED_TIMEOUT
        && job.status().is_ok_and(|status| status.display("state") == "new")
    {
        sleep(POLL);
    }
}

/// Says why no node can run a new job, if that is so. The job stays queued, because a suitable node may join later.
pub(crate) fn why_unschedulable(job: &JobHandle) -> Option<String> {
    first_explanation(job).lines().next().filter(|line| is_unschedulable(line)).map(str::to_owned)
}

/// Returns the file `why` of a new job.
fn first_explanation(job: &JobHandle) -> String {
    await_listed(job);
    // Ignore read errors, because the job may already have run and been removed.
    job.read("why").unwrap_or_default()
}

/// Returns the reason why a job file was rejected, if the error from close(2) indicates a rejection.
fn why_rejected(tree: &JobsDir, name: &OsStr, e: &io::Error) -> Option<String> {
    let is_rejection = matches!(
        e.kind(),
        ErrorKind::InvalidInput | ErrorKind::WouldBlock | ErrorKind::QuotaExceeded | ErrorKind::Unsupported
    );
    is_rejection.then(|| tree.rejection_reason(name))?
}
