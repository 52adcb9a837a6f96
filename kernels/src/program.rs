//! The final steps in a forked child: applying limits, switching user, redirecting output and executing the
//! job's program.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use kos_types::resource_limits;
use rustix::fs::{FileType, Mode, OFlags};
use rustix::process::{Resource, Rlimit, Signal};

use crate::sandbox::{SandboxFactory, unblock_signals};
use crate::{Sandbox, Task, home, signed};

/// The exit status for a program that cannot be executed. Like `NOT_FOUND`, it follows the shell's
/// convention.
pub(crate) const CANNOT_RUN: i32 = 126;
const NOT_FOUND: i32 = 127;
/// The maximum length of a shebang line that Linux reads.
const LINE_BYTES: u64 = 256;
/// The limit on the reason why a program could not start.
const REPORT_BYTES_MAX: usize = 1000;
/// The limit on open files for each process of a job.
const FILES_MAX: u64 = 65_536;

/// Executes the task's program. Returns only on failure, with the exit status to use.
pub(crate) fn run(
    task: &Task,
    sandboxes: &SandboxFactory,
    is_full: bool,
    bell: Option<&OwnedFd>,
    error_writer: &mut File,
) -> i32 {
    let program = task.argv.first().map_or("", String::as_str);
    let open_entrance =
        |()| bell.map_or(Ok(()), |bell| crate::sandbox::entrance::spawn(task, sandboxes.config(), bell));
    let prepared = prepare_process(task, sandboxes, is_full).and_then(open_entrance);
    let failed = match prepared.and_then(|()| signed::verified_argv(task)) {
        Err(e) => e,
        Ok(argv) => {
            let mut command = Command::new(sandboxes.program(&argv[0]));
            command
                .arg0(program)
                .args(&argv[1..])
                .env_clear()
                .envs(task.env.iter().map(|(name, value)| (name, value)));
            command.envs(sandboxes.config().slurm_commands.variables(task)).stdin(Stdio::null()).exec()
        }
    };
    let is_missing = failed.kind() == io::ErrorKind::NotFound;
    let interpreter = if is_missing { missing_interpreter(&sandboxes.program(program)) } else { None };
    let why = interpreter.map_or_else(
        || failed.to_string(),
        |name| format!("its interpreter {name} does not exist, or is hidden by the job's sandbox"),
    );
    report_failure(error_writer, &format!("cannot start {program}: {why}"));
    if is_missing { NOT_FOUND } else { CANNOT_RUN }
}

/// Tells the launcher why the task could not start. The report is a single write that ends with NUL, so that
/// the launcher can separate the reports of several processes.
pub(crate) fn report_failure(error_writer: &mut File, why: &str) {
    // The launcher reads the pipe only after the sandbox has ended, so a long report would block for ever.
    let why = kos_types::abridged(why, REPORT_BYTES_MAX);
    // Ignore a write error, because there is no other way to report it.
    let _ = error_writer.write_all(format!("{why}\0").as_bytes());
}

/// Checks whether a script's `#!` line names an interpreter that does not exist. If so, returns the
/// interpreter's path.
fn missing_interpreter(program: &Path) -> Option<String> {
    let mut line = String::new();
    BufReader::new(File::open(program).ok()?.take(LINE_BYTES)).read_line(&mut line).ok()?;
    let name = line.strip_prefix("#!")?.split_whitespace().next()?;
    (!Path::new(name).exists()).then(|| name.to_owned())
}

/// Prepares this process to execute the job. It starts a new Unix session, sets resource limits, and switches
/// to the user who submitted the job. Only then does it open the job's files.
fn prepare_process(task: &Task, sandboxes: &SandboxFactory, is_full: bool) -> io::Result<()> {
    default_signals()?;
    rustix::process::setsid()?;
    kos_types::job_tag::set(task.attempt.job)?;
    crate::cores::pin(None, &task.cores)?;
    // In the host sandbox, the job may raise these limits again, as a login may.
    let default_limit = if task.sandbox == Sandbox::Host { soft_limit } else { limit };
    default_limit(Resource::Core, 0)?;
    default_limit(Resource::Nofile, FILES_MAX)?;
    // Let a task with RDMA devices lock all of its memory, because RDMA needs locked buffers. Other tasks may
    // lock only as much as the launcher's soft limit allows.
    let locked_bytes = if task.devices.is_empty() {
        rustix::process::getrlimit(Resource::Memlock).current
    } else {
        task.mem_bytes
    };
    default_limit(Resource::Memlock, locked_bytes.unwrap_or(libc::RLIM_INFINITY))?;
    if let Some(bytes) = task.mem_bytes.filter(|_| !sandboxes.has_controller("memory", is_full)) {
        // For `kos-upstream`, which transfers data from and to buckets, limit only the writable memory. Its
        // threads reserve far more address space than they use.
        limit(if task.is_fetcher() { Resource::Data } else { Resource::As }, bytes)?;
    }
    let user_home = task.user_home.as_deref().map(|home| (home, home::make(home, task)));
    let rules = sandboxes.become_submitter(task, is_full)?;
    // Set the parent-death signal again, because changing the user cleared it.
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let entered = std::env::set_current_dir(&task.cwd);
    entered.map_err(|e| {
        io::Error::new(e.kind(), format!("cannot enter the directory {}: {e}", task.cwd.display()))
    })?;
    rustix::stdio::dup2_stdout(append_to(&task.stdout)?)?;
    rustix::stdio::dup2_stderr(append_to(&task.stderr)?)?;
    // An image does not show the user's real home, so links to it would be useless.
    let user_home = user_home.filter(|_| task.image.is_none());
    if let Some((home, created)) = user_home
        && let Err(e) = created.and_then(|()| home::link(home, task))
    {
        // Only warn, because most jobs do not need the home directory.
        eprintln!("kosfs: {}: {e}", home.display());
    }
    if !task.hosts.is_empty() {
        write_hosts(&task.home.join("hosts"), &task.hosts)?;
    }
    rustix::process::umask(Mode::from_raw_mode(task.umask.unwrap_or(0o022)));
    rules.restrict()?;
    task.site.limits.iter().try_for_each(|(name, value)| resource_limits::apply(name, *value))
}

/// Writes the host list of a distributed job. All tasks of the job write the same bytes to the same file. The
/// file is not truncated first, because another task could then see it incomplete.
fn write_hosts(path: &Path, hosts: &[String]) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::from_raw_mode(0o644))?);
    let text: String = hosts.iter().flat_map(|line| [line, "\n"]).collect();
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

/// Resets all signal dispositions and the signal mask. Otherwise the job would inherit ignored signals, for
/// example from `nohup`.
fn default_signals() -> io::Result<()> {
    for signal in 1..=libc::SIGRTMAX() {
        #[expect(unsafe_code, reason = "no safe wrapper sets a signal's action")]
        // SAFETY: `SIG_DFL` installs no handler code. The call fails harmlessly for signals whose action
        // cannot be changed.
        let _ = unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
    unblock_signals()
}

/// Opens an output file for appending. Checks that it is still a regular file, because its owner may have
/// replaced it.
pub(crate) fn append_to(path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty())?;
    if FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode) != FileType::RegularFile {
        return Err(io::Error::other(format!("{} is not a regular file", path.display())));
    }
    rustix::fs::fcntl_setfl(&file, OFlags::APPEND)?;
    Ok(file)
}

/// Sets a resource's soft and hard limits to `max`, or to the current hard limit if that is lower.
pub(crate) fn limit(resource: Resource, max: u64) -> io::Result<()> {
    let now = rustix::process::getrlimit(resource);
    let max = now.maximum.map_or(max, |own| own.min(max));
    Ok(rustix::process::setrlimit(resource, Rlimit { current: Some(max), maximum: Some(max) })?)
}

fn soft_limit(resource: Resource, max: u64) -> io::Result<()> {
    let maximum = rustix::process::getrlimit(resource).maximum;
    let current = Some(maximum.map_or(max, |own| own.min(max)));
    Ok(rustix::process::setrlimit(resource, Rlimit { current, maximum })?)
}

/// Returns a shell-style exit status, and an explanation if a signal killed the process.
pub(crate) fn describe_exit(status: ExitStatus) -> (i32, String) {
    let signal = status.signal();
    let reason = signal.map_or_else(String::new, |signal| format!("ended by signal {signal}"));
    (status.code().or_else(|| signal.map(|signal| 128 + signal)).unwrap_or(CANNOT_RUN), reason)
}
