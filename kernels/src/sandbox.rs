//! The sandbox, which isolates a job's processes from the rest of the machine.
//!
//! Every sandbox runs the program as the user who submitted it. There are three kinds:
//! - The *light* sandbox restricts file access with Landlock, and filters system calls with seccomp. A Unix session
//!   identifies the job's processes.
//! - The *full* sandbox adds namespaces, cgroups and an init process. It can use a container image. It can
//!   also be set up before its task arrives, and is then called a *spare*.
//! - The *host* sandbox has only the cgroups and the init process.
//!
//! If the machine lacks one of these mechanisms, that is logged once at startup, and the others still apply.
//!
//! This code runs in the launcher, which must have only one thread because it forks. Steps that may hang run
//! in the forked child.
#![expect(
    unsafe_code,
    reason = "no safe wrapper forks into namespaces, or exits without running exit handlers"
)]

mod accounts;
mod bind_mount;
mod binds;
mod cgroups;
mod config;
pub(crate) mod disk_tmp;
mod empty_dirs;
pub(crate) mod entrance;
mod foreign_gpus;
mod gpu_driver;
mod host_mounts;
mod hosts;
mod image;
mod init;
mod landlock;
mod mounts;
mod netns_proxy;
mod networks;
mod paths;
mod port_owner;
mod process;
mod pulled;
mod readonly;
mod root;
mod seccomp;
mod session;
mod slurm_commands;
mod spare_memory;
mod spares;
mod users;
mod write_scope;

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use kos_types::mounts::{Filesystem, OWN_TABLE};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, waitpid};

use crate::image::ImageConfig;
use crate::{AttemptCommand, FETCHER, KERNEL, Sandbox, Task, program};
use cgroups::LauncherCgroups;
use networks::{NetworkNamespace, NetworkNamespacePool};
use process::SandboxResources;
use slurm_commands::SlurmCommands;
use spares::{SPARES_MAX, SPARES_PER_KIND, SpareKind, SpareSandbox};

pub use config::SandboxConfig;
pub(crate) use init::unblock_signals;
pub(crate) use process::SandboxProcess;

/// The namespaces that are created for each full sandbox. No network namespace is created here, because a
/// sandbox either uses the host's network or joins a namespace from a pool.
const NAMESPACES: libc::c_int = libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWIPC;

/// How long a cached Landlock ruleset is reused for new jobs. A ruleset allows only the top-level directories
/// that existed when it was built. After a directory is created, new jobs may therefore be denied access to
/// it for up to this long.
const SHARED_RULES_TTL: Duration = Duration::from_secs(1);

const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
/// How long to wait for an unused, prepared sandbox to exit after it is killed. It is idle, so it normally
/// needs far less time.
const SPARE_EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// Creates sandboxes with the isolation mechanisms that this machine supports.
#[derive(Debug)]
pub(crate) struct SandboxFactory {
    config: SandboxConfig,
    /// Prepared sandboxes that are waiting for a task, oldest first.
    spares: Vec<SpareSandbox>,
    /// The open `/proc/self/mountinfo`, which is polled to detect mounts and unmounts.
    mounts: File,
    has_namespaces: bool,

    groups: LauncherCgroups,
    networks: NetworkNamespacePool,
    /// The `kos-kernel` executable, if it is installed.
    kernel: Option<File>,
    /// The `kos-upstream` executable, once a task has needed it.
    fetcher: Option<File>,
    /// Cached Landlock rulesets, each with its creation time. Index 1 is for tasks that run as the launcher's
    /// user. Index 0 is for all other users.
    ///
    /// Tasks share these rulesets, because building one takes as long as starting a program. To share a
    /// ruleset, a task must run in the light sandbox and have no `reads` or `writes` setting.
    shared_rules: [Option<(Instant, Rc<landlock::LandlockRuleset>)>; 2],
}

/// Opens `kos-kernel`, which is in the same directory as the running executable. An upgrade may later replace
/// both executables on disk. Through the open file, this launcher can still run the `kos-kernel` of its own
/// version.
fn kernel_program() -> Option<File> {
    std::env::current_exe().and_then(|own| File::open(own.with_file_name(KERNEL))).ok()
}

impl SandboxFactory {
    pub(crate) fn detect(mut sandbox_config: SandboxConfig) -> io::Result<Self> {
        init::block_signals()?;
        sandbox_config.slurm_commands = SlurmCommands::locate()?;
        // Adopt the orphaned processes of jobs that have no PID namespace (`Sandbox::Light`), so that they
        // can be found and killed.
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let groups =
            LauncherCgroups::set_up().inspect_err(|e| kos_types::log!("kos-kernels: control groups: {e}"));
        let groups = groups.unwrap_or_default();
        // Create `/kos` as a mount point for sandboxes. It is never removed, because other jobs may be using
        // it. It is read-only, so that nothing stores files in it outside a sandbox.
        let made = DirBuilder::new().mode(0o555).create(config::KOS);
        sandbox_config.has_kos_dir =
            made.map_or_else(|e| e.kind() == io::ErrorKind::AlreadyExists, |()| true);
        let is_root = rustix::process::geteuid().is_root();
        let namespaces = if is_root {
            Ok(())
        } else {
            // AppArmor may allow the namespace and refuse its ID maps. A process cannot leave such a namespace.
            with_context(
                "user namespace",
                try_in_child(0, users::enter_user_namespace).and_then(|()| users::enter_user_namespace()),
            )
        };
        let namespaces = namespaces
            .and_then(|()| try_in_child(NAMESPACES, || mounts::set_up(&sandbox_config, None, None, None)));
        let landlock = landlock::version();
        let missing = groups.missing();
        if !missing.is_empty() {
            let missing = missing.join(", ");
            kos_types::log!(
                "kos-kernels: no control groups for {missing}: jobs get per-process limits instead"
            );
        }
        if let Err(e) = &namespaces {
            kos_types::log!("kos-kernels: no namespaces ({e}): all jobs run in the light sandbox");
        }
        if let Err(e) = &landlock {
            kos_types::log!(
                "kos-kernels: no Landlock ({e}): jobs can open every file that their user can open"
            );
        }
        let has_namespaces = namespaces.is_ok();
        sandbox_config.landlock_version = landlock.unwrap_or(0);
        let mut lacking = landlock::missing(sandbox_config.landlock_version).to_vec();
        lacking.extend((!has_namespaces).then_some("namespaces"));
        lacking.extend((!missing.is_empty()).then_some("cgroups"));
        sandbox_config.missing = lacking.join(" ");
        let kernel = kernel_program();
        let mounts = File::open(OWN_TABLE)?;
        let (spares, networks, common) = (Vec::new(), NetworkNamespacePool::default(), [None, None]);
        Ok(Self {
            config: sandbox_config,
            spares,
            mounts,
            has_namespaces,
            groups,
            networks,
            kernel,
            fetcher: None,
            shared_rules: common,
        })
    }

    pub(crate) const fn config(&self) -> &SandboxConfig {
        &self.config
    }

    /// Starts an attempt. The child process sets up its own sandbox, so that a hang during setup cannot block
    /// the launcher.
    pub(crate) fn start(&mut self, task: &Task) -> io::Result<SandboxProcess> {
        if task.is_fetcher() {
            // Open the executable for each task, because it may have been installed or upgraded in the meantime.
            let path = std::env::current_exe()?.with_file_name(FETCHER);
            let what = format!("{FETCHER} must be installed at {}", path.display());
            self.fetcher = Some(with_context(&what, File::open(path))?);
            self.shared_rules = [None, None];
        }
        if self.kernel.is_none() && task.argv.iter().any(|word| word == KERNEL) {
            self.kernel = kernel_program();
            // Discard the cached rulesets and the sandboxes prepared in advance, because they have no access
            // to the newly opened `kos-kernel`.
            self.shared_rules = [None, None];
            self.discard_spares();
        }
        if is_ready(self.mounts(), NOW)? {
            self.discard_spares();
        }
        let kind = SpareKind::of(task, &self.config);
        if let Some(at) = self.spares.iter().position(|spare| kind.as_ref() == Some(&spare.kind)) {
            let spare = self.spares.remove(at);
            if spare.assign(task)? {
                return Ok(spare.process);
            }
            self.discard_spare(spare);
        }
        if task.sandbox != Sandbox::Light && self.has_namespaces {
            return self.start_full(task, None);
        }
        let needs = [
            (task.sandbox == Sandbox::Host, "the host sandbox needs namespaces"),
            (task.image.is_some(), "an image needs the full sandbox"),
            (task.service.is_some(), "a service needs the full sandbox"),
            (!task.local_ranks.is_empty(), "`per_node` needs the full sandbox"),
            (!task.empty_dirs.is_empty(), "an emptyDir volume needs the full sandbox"),
        ];
        if let Some((_, what)) = needs.into_iter().find(|(applies, _)| *applies) {
            return Err(io::Error::other(format!("{what}, but this machine does not allow namespaces")));
        }
        self.refresh_shared_rules(task)?;
        self.fork_sandbox(task, SandboxResources::Light, None)
    }

    /// Starts a full sandbox. If `task_reader` is `None`, the sandbox runs `task` right away.
    ///
    /// Otherwise the sandbox is set up in advance, and `task` is only a template for its settings. The
    /// sandbox then waits until its real task arrives on the pipe `task_reader`.
    fn start_full(&mut self, task: &Task, task_reader: Option<File>) -> io::Result<SandboxProcess> {
        let group = self.groups.create(task)?;
        let network = if task.network { None } else { Some(self.networks.acquire(task.uid)?) };
        self.fork_sandbox(task, SandboxResources::Full { group, network }, task_reader)
    }

    fn fork_sandbox(
        &self,
        task: &Task,
        resources: SandboxResources,
        task_reader: Option<File>,
    ) -> io::Result<SandboxProcess> {
        let covers_gpus = self.covers_gpus(task)?;
        let namespaces = match resources {
            SandboxResources::Light if covers_gpus => libc::CLONE_NEWNS,
            SandboxResources::Light => 0,
            _ if task.sandbox == Sandbox::Host => NAMESPACES & !libc::CLONE_NEWIPC,
            _ if task.site.hostname.is_some() => NAMESPACES | libc::CLONE_NEWUTS,
            _ => NAMESPACES,
        };
        let (why, error_writer) = pipe_with(PipeFlags::CLOEXEC)?;
        match fork(namespaces)? {
            Some(pid) => Ok(SandboxProcess {
                pid,
                resources,
                pidfd: pidfd_open(pid, PidfdFlags::empty())?,
                error_pipe: why.into(),
            }),
            None => {
                // Close the child's copy of the error pipe's read end, which leaves the launcher as the only
                // reader. The child can then tell from the pipe whether the launcher has exited.
                drop(why);
                exit_child(self.child(task, (&resources, covers_gpus), task_reader, error_writer.into()))
            }
        }
    }

    /// Rebuilds the shared Landlock ruleset for this kind of task if it is missing or has expired.
    fn refresh_shared_rules(&mut self, task: &Task) -> io::Result<()> {
        let common = usize::from(landlock::runs_as_launcher_user(task));
        let is_old =
            self.shared_rules[common].as_ref().is_none_or(|(since, _)| since.elapsed() > SHARED_RULES_TTL);
        if self.uses_landlock(task) && is_old && landlock::can_share_rules(task, &self.config) {
            self.shared_rules[common] = Some((Instant::now(), self.rules(task, false)?));
        }
        Ok(())
    }

    /// Landlock's first version forbids all renames between directories, so only a task that asks for restrictions gets it.
    fn uses_landlock(&self, task: &Task) -> bool {
        self.config.landlock_version >= if task.has_path_restrictions() { 1 } else { landlock::RENAMES }
    }

    /// Whether CUDA finds only the task's own GPUs.
    pub(crate) fn hides_other_gpus(&self, task: &Task) -> bool {
        self.has_namespaces && task.sandbox != Sandbox::Light
    }

    /// Whether mounts must cover other jobs' GPUs in a full or light sandbox, because Landlock does not deny them.
    fn covers_gpus(&self, task: &Task) -> io::Result<bool> {
        let is_needed = self.has_namespaces && task.sandbox != Sandbox::Host && !self.uses_landlock(task);
        Ok(is_needed && foreign_gpus::exist(task)?)
    }

    fn rules(&self, task: &Task, is_full: bool) -> io::Result<Rc<landlock::LandlockRuleset>> {
        let rules = landlock::LandlockRuleset::of(task, &self.config, is_full)?;
        // Allow the job to execute `kos-kernel` and `kos-upstream`. Identify them by descriptor, because the
        // sandbox may hide their directory, for example under `/tmp`.
        self.kernel.iter().chain(&self.fetcher).try_for_each(|program| rules.allow_program(program))?;
        Ok(Rc::new(rules))
    }

    fn files(&self, task: &Task, is_full: bool) -> io::Result<Rc<landlock::LandlockRuleset>> {
        let common = self.shared_rules[usize::from(landlock::runs_as_launcher_user(task))].as_ref();
        match common.filter(|_| !is_full && landlock::can_share_rules(task, &self.config)) {
            Some((_, rules)) => Ok(Rc::clone(rules)),
            None => self.rules(task, is_full),
        }
    }

    /// Returns the path through which to execute the program `name`.
    pub(crate) fn program(&self, name: &str) -> PathBuf {
        let opened = match name {
            KERNEL => self.kernel.as_ref(),
            FETCHER => self.fetcher.as_ref(),
            _ => None,
        };
        // Execute `kos-kernel` and `kos-upstream` through their open descriptors, because the job's user may
        // have no access to the directory that contains them.
        opened.map_or_else(|| name.into(), |file| format!("/proc/self/fd/{}", file.as_raw_fd()).into())
    }

    /// Sets up sandboxes in advance, for future tasks that have the same settings as `task`.
    pub(crate) fn prepare(&mut self, task: &Task) {
        let Some(kind) = SpareKind::of(task, &self.config).filter(|_| self.has_namespaces) else { return };
        let waiting = self.spares.iter().filter(|spare| spare.kind == kind).count();
        for _ in waiting..SPARES_PER_KIND {
            // Ignore errors, because preparing a sandbox is only an optimization. If the problem persists, it
            // is reported when the next task starts.
            let Ok((task_reader, task_writer)) = spares::task_pipe() else { return };
            let Ok(process) = self.start_full(task, Some(task_reader)) else { return };
            if self.spares.len() == SPARES_MAX {
                let oldest = self.spares.remove(0);
                self.discard_spare(oldest);
            }
            self.spares.push(SpareSandbox { kind: kind.clone(), process, task_writer });
        }
    }

    /// Adjusts the memory limit that the tasks without `mem` share. Call this at least once a second.
    pub(crate) fn adjust_shared_limit(&mut self) {
        self.groups.adjust_shared_limit();
    }

    /// Makes the next call of [`Self::adjust_shared_limit`] measure the memory again.
    pub(crate) const fn expire_shared_limit(&mut self) {
        self.groups.expire_shared_limit();
    }

    /// Releases a sandbox whose processes have all exited, and returns its network namespace to the pool.
    pub(crate) fn release(&mut self, process: SandboxProcess) {
        if let SandboxResources::Full { network: Some(network), .. } = process.resources {
            self.networks.release(network);
        }
    }

    fn discard_spare(&mut self, spare: SpareSandbox) {
        spare.process.stop(AttemptCommand::Force);
        // Wait only briefly for the killed sandbox to exit, and abandon it if it hangs. A longer wait would
        // block the launcher for all jobs.
        if is_ready(PollFd::new(&spare.process.pidfd, PollFlags::IN), SPARE_EXIT_TIMEOUT)
            .is_ok_and(|ended| ended)
        {
            let _ = waitpid(Some(spare.process.pid), WaitOptions::empty());
        }
        self.release(spare.process);
    }

    /// Kills all sandboxes that were prepared in advance. Call this when they are out of date or no longer
    /// needed.
    pub(crate) fn discard_spares(&mut self) {
        std::mem::take(&mut self.spares).into_iter().for_each(|spare| self.discard_spare(spare));
    }

    pub(crate) const fn spares(&self) -> usize {
        self.spares.len()
    }

    /// Returns a poll entry that fires once after any filesystem is mounted or unmounted. The caller must
    /// then discard the sandboxes that were prepared in advance. They have an outdated copy of the mount
    /// table, which would keep unmounted filesystems alive.
    pub(crate) fn mounts(&self) -> PollFd<'_> {
        PollFd::new(&self.mounts, PollFlags::PRI)
    }

    /// Sets up the sandbox and runs the task in the forked child. Returns the child's exit status.
    fn child(
        &self,
        task: &Task,
        (resources, covers_gpus): (&SandboxResources, bool),
        task_reader: Option<File>,
        mut error_writer: File,
    ) -> i32 {
        let run = || {
            die_with_launcher(&error_writer)?;
            with_context("niceness or oom_score_adj", kos_types::survival::expose_job())?;
            let local = paths::localize(task, &self.config, &Filesystem::at(&self.config.mount)?)?;
            // Switching to the submitter's filesystem IDs has cleared the parent-death signal.
            die_with_launcher(&error_writer)?;
            if covers_gpus {
                foreign_gpus::hide(task)?;
            }
            match resources {
                SandboxResources::Light => Ok(program::run(&local, self, false, None, &mut error_writer)),
                SandboxResources::Full { group, network } => {
                    group.enter()?;
                    self.run_init(&local, network.as_ref(), task_reader, &mut error_writer)
                }
            }
        };
        run().unwrap_or_else(|e| cannot_start(&mut error_writer, &e))
    }

    /// Completes a sandbox that has namespaces, starts its programs and becomes its init process. Returns only in a
    /// program's process that could not be executed, or after an error.
    fn run_init(
        &self,
        task: &Task,
        network: Option<&NetworkNamespace>,
        task_reader: Option<File>,
        error_writer: &mut File,
    ) -> io::Result<i32> {
        let proxy = with_context(
            "set up the service's port forwarding",
            task.service.as_ref().map(netns_proxy::open).transpose(),
        )?;
        // Open the image before access is restricted, because it may have to be downloaded and unpacked.
        let image = task.image.as_ref().map(|image| image::open(self, task, image)).transpose()?;
        network.map_or(Ok(()), |network| with_context("network", network.enter()))?;
        if task.has_path_restrictions() {
            write_scope::restrict(&self.config, task)?;
        }
        let tmp = task.site.tmp.as_ref().map(|tmp| disk_tmp::create(tmp, task.attempt)).transpose()?;
        if task.sandbox == Sandbox::Host {
            host_mounts::set_up(task, tmp.as_ref())?;
        } else {
            if let Some(name) = &task.site.hostname {
                with_context("set the host name", rustix::system::sethostname(name.as_bytes()))?;
            }
            if self.uses_landlock(task) {
                foreign_gpus::remove(task)?;
            }
            mounts::set_up(&self.config, Some(task), image.as_ref(), tmp.as_ref())?;
        }
        let config = image.map(|image| image.config);
        die_with_launcher(error_writer)?;
        let (mut programs, bell) =
            (Vec::new(), rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC)?);
        for rank in 0..task.local_ranks.len().max(1) {
            let Some(program) = fork(0)? else {
                let task =
                    task_reader.map_or_else(|| Ok(task.clone()), |reader| spares::receive(reader, task))?;
                let task = task_for_process(task, rank, config.as_ref())?;
                return Ok(program::run(&task, self, true, (rank == 0).then_some(&bell), error_writer));
            };
            programs.push(program);
        }
        let host_port = task.service.as_ref().filter(|_| task.network).map(|service| service.port);
        proxy.map_or(Ok(()), |listener| netns_proxy::spawn_helper(listener, host_port))?;
        // `serve` closes the descriptors that other variables own, so those variables must not be dropped.
        let served = init::serve(programs, &bell, tmp.as_ref(), error_writer);
        exit_child(served.unwrap_or_else(|e| cannot_start(error_writer, &e)))
    }

    /// Returns whether the job's cgroup has the given controller. If it does, the cgroup enforces the limit
    /// on that resource, and no per-process limit is needed.
    pub(crate) fn has_controller(&self, control: &str, is_full: bool) -> bool {
        is_full && self.groups.has(control)
    }

    /// Switches to the submitting user. Returns the Landlock and seccomp restrictions, which the caller must
    /// still apply.
    pub(crate) fn become_submitter(&self, task: &Task, is_full: bool) -> io::Result<Restrictions> {
        if task.sandbox == Sandbox::Host {
            return users::switch_user(task).map(|()| Restrictions { files: None, denials: None });
        }
        let files = if self.uses_landlock(task) { Some(self.files(task, is_full)?) } else { None };
        if files.is_none() && task.has_path_restrictions() {
            return Err(io::Error::other(
                "cannot enforce `reads` and `writes`: this machine's Linux kernel has no Landlock",
            ));
        }
        users::become_submitter(task)?;
        let denials = seccomp::ExtraDenials { sessions: !is_full, network: !is_full && !task.network };
        Ok(Restrictions { files, denials: Some(denials) })
    }
}

/// Returns `task` as process number `rank` of the sandbox should run it, with that process's environment
/// variables and the container image's defaults added.
fn task_for_process(mut task: Task, rank: usize, image: Option<&ImageConfig>) -> io::Result<Task> {
    task.env.extend(task.local_ranks.get(rank).into_iter().flatten().cloned());
    if let Some((config, asked)) = image.zip(task.image.clone()) {
        config.apply_defaults(&asked, &mut task)?;
        if gpu_driver::is_needed(&task) {
            gpu_driver::extend_search_paths(config, &mut task.env);
        }
    }
    Ok(task)
}

/// The Landlock and seccomp restrictions to apply just before the job's program is executed.
pub(crate) struct Restrictions {
    files: Option<Rc<landlock::LandlockRuleset>>,
    /// `None` if the job is not restricted at all.
    denials: Option<seccomp::ExtraDenials>,
}

impl Restrictions {
    pub(crate) fn restrict(self) -> io::Result<()> {
        let Some(denials) = self.denials else { return Ok(()) };
        rustix::thread::set_no_new_privs(true)?;
        self.files.map_or(Ok(()), |files| with_context("Landlock", files.restrict()))?;
        with_context("seccomp", seccomp::install(denials))
    }
}

/// Finds out whether `attempt` succeeds, in a child process with the given new namespaces.
fn try_in_child<T>(namespaces: libc::c_int, attempt: impl FnOnce() -> io::Result<T>) -> io::Result<()> {
    let (why, error_writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let Some(child) = fork(namespaces)? else {
        let tried = attempt();
        let sent = tried.is_err_and(|e| File::from(error_writer).write_all(e.to_string().as_bytes()).is_ok());
        exit_child(i32::from(sent));
    };
    drop(error_writer);
    let why = io::read_to_string(File::from(why))?;
    waitpid(Some(child), WaitOptions::empty())?;
    if why.is_empty() { Ok(()) } else { Err(io::Error::other(why)) }
}

/// Forks into the new namespaces that the `CLONE_*` flags select. Returns the child's PID in the parent, and
/// `None` in the child.
fn fork(namespaces: libc::c_int) -> io::Result<Option<Pid>> {
    let flags = libc::c_long::from(namespaces | libc::SIGCHLD);
    // SAFETY: this process has only one thread, so the child inherits consistent state. Without `CLONE_VM`,
    // the child gets its own copy of the stack, as with fork(2).
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) };
    if pid == 0 {
        return Ok(None);
    }
    let pid = i32::try_from(pid).ok().and_then(|pid| Pid::from_raw(pid.max(0)));
    pid.map(Some).ok_or_else(io::Error::last_os_error)
}

/// Reports that a task cannot start, and returns its exit status.
fn cannot_start(error_writer: &mut File, why: &io::Error) -> i32 {
    program::report_failure(error_writer, &format!("cannot start: {why}"));
    program::CANNOT_RUN
}

/// Exits a forked child without running the exit handlers that it inherited from the parent.
fn exit_child(status: i32) -> ! {
    // SAFETY: `_exit` has no preconditions and does not return.
    unsafe { libc::_exit(status) }
}

/// Makes Linux kill this process when the launcher exits, for any reason.
fn die_with_launcher(error_writer: &File) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // Check whether the launcher exited before the call above, in which case no signal will come. The
    // launcher is the pipe's only reader, so poll(2) then reports an error on the pipe.
    if is_ready(PollFd::new(error_writer, PollFlags::empty()), NOW)? {
        return Err(io::Error::other("the launcher ended"));
    }
    Ok(())
}

/// Returns whether the descriptor reports an event within the timeout `max`.
fn is_ready(fd: PollFd<'_>, max: Timespec) -> io::Result<bool> {
    Ok(poll(&mut [fd], Some(&max))? > 0)
}

/// Prefixes an error's message with `what`, the operation or path that failed.
fn with_context<T, E: Into<io::Error>>(what: &str, result: Result<T, E>) -> io::Result<T> {
    result.map_err(|e| {
        let e = e.into();
        io::Error::new(e.kind(), format!("{what}: {e}"))
    })
}
