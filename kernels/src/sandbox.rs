//! The sandbox, which isolates a job's processes from the rest of the machine.
//!
//! Every sandbox runs the program as the user who submitted it. It also restricts file access with Landlock,
//! and filters system calls with seccomp. There are two kinds:
//! - The *light* sandbox adds only a Unix session, which identifies the job's processes.
//! - The *full* sandbox adds namespaces, cgroups and an init process. It can use a container image. It can
//!   also be set up before its task arrives, and is then called a *spare*.
//!
//! If the machine lacks one of these mechanisms, that is logged once at startup, and the others still apply.
//!
//! This code runs in the launcher, which must have only one thread because it forks. Steps that may hang run
//! in the forked child.
#![expect(
    unsafe_code,
    reason = "no safe wrapper forks into namespaces, or exits without running exit handlers"
)]

mod binds;
mod cgroups;
mod empty_dirs;
pub(crate) mod entrance;
mod gpu_driver;
mod hosts;
mod image;
mod init;
mod landlock;
mod mounts;
mod netns_proxy;
mod networks;
mod port_owner;
mod pulled;
mod readonly;
mod root;
mod seccomp;
mod session;
mod slurm_commands;
mod spares;
mod users;
mod write_scope;

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, kill_process, pidfd_open, waitpid};

use crate::image::ImageConfig;
use crate::{AttemptCommand, FETCHER, KERNEL, Sandbox, Task, gpu_memory, program};
use cgroups::{JobCgroup, LauncherCgroups};
use networks::{NetworkNamespace, NetworkNamespacePool};
use slurm_commands::SlurmCommands;
use spares::{SPARES_MAX, SPARES_PER_KIND, SpareKind, SpareSandbox};

pub(crate) use init::unblock_signals;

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

/// The node's paths that the launcher needs to build sandboxes.
#[derive(Debug)]
pub struct SandboxConfig {
    /// The mount point of kosfs.
    pub mount: PathBuf,
    /// The directories to hide from jobs, which are the node's data directories.
    pub hidden: Vec<PathBuf>,
    /// Whether the directory `/kos` exists. If it does, sandboxes can bind-mount kosfs there, in addition to
    /// the actual mount point.
    has_kos_dir: bool,
    pub(crate) slurm_commands: SlurmCommands,
    /// The usable Landlock ABI version, or 0.
    landlock_version: usize,
    /// The isolation mechanisms that this machine lacks, separated by spaces.
    pub(crate) missing: String,
}

impl SandboxConfig {
    /// Creates the configuration from the node's mount point and the directories to hide.
    #[must_use]
    pub const fn new(mount: PathBuf, hidden: Vec<PathBuf>) -> Self {
        Self {
            mount,
            hidden,
            has_kos_dir: false,
            slurm_commands: SlurmCommands::NONE,
            landlock_version: 0,
            missing: String::new(),
        }
    }

    /// Returns the socket path of the node's GPU memory service, if the socket exists.
    pub(crate) fn gpu_memory(&self) -> Option<PathBuf> {
        // The first hidden directory is the node's main data directory.
        let socket = gpu_memory::socket(self.hidden.first()?).ok()?;
        socket.exists().then_some(socket)
    }

    /// Converts a path from a task's settings (`reads`, `writes` or `image`) to a path relative to the kosfs
    /// mount. The given path may start with the mount point or with `/kos`.
    fn mount_path(&self, path: &Path) -> io::Result<MountRelativePath> {
        let below = self.relative_path(path)?.to_owned();
        let mount = rustix::fs::open(&self.mount, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        Ok(MountRelativePath {
            relative_path: below,
            mount: with_context(&self.mount.display().to_string(), mount)?,
        })
    }

    pub(crate) fn relative_path<'a>(&self, path: &'a Path) -> io::Result<&'a Path> {
        path.strip_prefix(&self.mount).or_else(|_| path.strip_prefix(mounts::KOS)).map_err(|_| {
            let (path, mount) = (path.display(), self.mount.display());
            io::Error::other(format!("{path}: paths in `reads`, `writes` and `image` must be under {mount}"))
        })
    }
}

/// A path relative to the kosfs mount. It is opened in a separate step, so that the lookup can run with the
/// permissions of the job's submitter.
struct MountRelativePath {
    relative_path: PathBuf,
    mount: OwnedFd,
}

impl MountRelativePath {
    /// Opens the path with `O_PATH`. Symbolic links are followed only if their target is within the mount.
    fn open(&self, sandbox_config: &SandboxConfig) -> io::Result<OwnedFd> {
        let path = sandbox_config.mount.join(&self.relative_path);
        let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        let found = match self.open_at(&self.relative_path, inside) {
            // The path left the mount, for example through an absolute link. Accept it if it finally resolves
            // to a file within the mount.
            Err(Errno::XDEV) => {
                let path = with_context(&path.display().to_string(), fs::canonicalize(&path))?;
                self.open_at(sandbox_config.relative_path(&path)?, inside | ResolveFlags::NO_SYMLINKS)
            }
            found => found,
        };
        with_context(&path.display().to_string(), found)
    }

    fn open_at(&self, below: &Path, how: ResolveFlags) -> rustix::io::Result<OwnedFd> {
        let below = if below.as_os_str().is_empty() { Path::new(".") } else { below };
        openat2(&self.mount, below, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), how)
    }
}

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
        let made = DirBuilder::new().mode(0o555).create(mounts::KOS);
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
            .and_then(|()| try_in_child(NAMESPACES, || mounts::set_up(&sandbox_config, None, None)));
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
        let mounts = File::open("/proc/self/mountinfo")?;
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
        if task.sandbox == Sandbox::Full && self.has_namespaces {
            return self.start_full(task, None);
        }
        if task.image.is_some() {
            return Err(io::Error::other(
                "an image needs the full sandbox, but this machine does not allow namespaces",
            ));
        }
        if task.service.is_some() {
            return Err(io::Error::other(
                "a service needs the full sandbox, but this machine does not allow namespaces",
            ));
        }
        if !task.local_ranks.is_empty() {
            return Err(io::Error::other(
                "`per_node` needs the full sandbox, but this machine does not allow namespaces",
            ));
        }
        if !task.empty_dirs.is_empty() {
            return Err(io::Error::other(
                "an emptyDir volume needs the full sandbox, but this machine does not allow namespaces",
            ));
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
        let namespaces = if matches!(resources, SandboxResources::Full { .. }) { NAMESPACES } else { 0 };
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
                exit_child(self.child(task, &resources, task_reader, error_writer.into()))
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
        resources: &SandboxResources,
        task_reader: Option<File>,
        mut error_writer: File,
    ) -> i32 {
        let done = die_with_launcher(&error_writer).and_then(|()| match resources {
            SandboxResources::Light => Ok(program::run(task, self, false, None, &mut error_writer)),
            SandboxResources::Full { group, network } => {
                group.enter()?;
                let proxy = with_context(
                    "set up the service's port forwarding",
                    task.service.as_ref().map(netns_proxy::open).transpose(),
                )?;

                // Open the image before access is restricted, because it may have to be downloaded and unpacked.
                let image = task.image.as_ref().map(|image| image::open(self, task, image)).transpose()?;
                network.as_ref().map_or(Ok(()), |network| with_context("network", network.enter()))?;
                if task.has_path_restrictions() {
                    write_scope::restrict(&self.config, task)?;
                }
                mounts::set_up(&self.config, Some(task), image.as_ref())?;
                let config = image.map(|image| image.config);
                // Set the parent-death signal again, because switching to the submitter's filesystem IDs
                // cleared it.
                die_with_launcher(&error_writer)?;
                let (mut programs, bell) =
                    (Vec::new(), rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC)?);
                for rank in 0..task.local_ranks.len().max(1) {
                    let Some(program) = fork(0)? else {
                        let task = task_reader.map_or_else(|| Ok(task.clone()), spares::receive)?;
                        let task = task_for_process(task, rank, config.as_ref())?;
                        return Ok(program::run(
                            &task,
                            self,
                            true,
                            (rank == 0).then_some(&bell),
                            &mut error_writer,
                        ));
                    };
                    programs.push(program);
                }
                let host_port = task.service.as_ref().filter(|_| task.network).map(|service| service.port);
                proxy.map_or(Ok(()), |listener| netns_proxy::spawn_helper(listener, host_port))?;
                // `serve` closes the descriptors that other variables own, so those variables must not be dropped.
                let served = init::serve(programs, &bell, &mut error_writer);
                exit_child(served.unwrap_or_else(|e| cannot_start(&mut error_writer, &e)))
            }
        });
        done.unwrap_or_else(|e| cannot_start(&mut error_writer, &e))
    }

    /// Returns whether the job's cgroup has the given controller. If it does, the cgroup enforces the limit
    /// on that resource, and no per-process limit is needed.
    pub(crate) fn has_controller(&self, control: &str, is_full: bool) -> bool {
        is_full && self.groups.has(control)
    }

    /// Switches to the submitting user. Returns the Landlock and seccomp restrictions, which the caller must
    /// still apply.
    pub(crate) fn become_submitter(&self, task: &Task, is_full: bool) -> io::Result<Restrictions> {
        let files = if self.uses_landlock(task) { Some(self.files(task, is_full)?) } else { None };
        if files.is_none() && task.has_path_restrictions() {
            return Err(io::Error::other(
                "cannot enforce `reads` and `writes`: this machine's Linux kernel has no Landlock",
            ));
        }
        users::become_submitter(task)?;
        let denials = seccomp::ExtraDenials { sessions: !is_full, network: !is_full && !task.network };
        Ok(Restrictions { files, denials })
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
    denials: seccomp::ExtraDenials,
}

impl Restrictions {
    pub(crate) fn restrict(self) -> io::Result<()> {
        rustix::thread::set_no_new_privs(true)?;
        self.files.map_or(Ok(()), |files| with_context("Landlock", files.restrict()))?;
        with_context("seccomp", seccomp::install(self.denials))
    }
}

/// The kind of sandbox in which an attempt runs, with the resources that the sandbox holds.
#[derive(Debug)]
enum SandboxResources {
    Light,
    Full { group: JobCgroup, network: Option<NetworkNamespace> },
}

/// The process at the root of an attempt's process tree. The attempt ends when this process exits.
#[derive(Debug)]
pub(crate) struct SandboxProcess {
    pub(crate) pid: Pid,
    resources: SandboxResources,
    /// A pidfd that becomes readable when the process exits.
    pub(crate) pidfd: OwnedFd,
    /// The pipe through which the process reports why the program could not start, or which signal killed it.
    pub(crate) error_pipe: File,
}

impl SandboxProcess {
    /// Suspends, resumes, signals or terminates the attempt.
    pub(crate) fn stop(&self, how: AttemptCommand) {
        let pid = self.pid;
        match (&self.resources, how) {
            (SandboxResources::Light, AttemptCommand::Freeze) => session::signal(pid, Signal::STOP),
            (SandboxResources::Light, AttemptCommand::Thaw) => session::signal(pid, Signal::CONT),
            (SandboxResources::Light, AttemptCommand::Tell(number)) => {
                if let Some(sent) = Signal::from_named_raw(number) {
                    signal(pid, sent);
                }
            }
            (SandboxResources::Full { .. }, AttemptCommand::Tell(number)) => {
                init::signal_program(pid, number)
            }
            (SandboxResources::Light, AttemptCommand::Ask) => session::terminate(pid),
            (SandboxResources::Light, AttemptCommand::Force) => session::kill(pid),
            (SandboxResources::Full { group, .. }, AttemptCommand::Freeze) => {
                if !group.freeze(true) {
                    signal(pid, init::FREEZE);
                }
            }
            (SandboxResources::Full { group, .. }, AttemptCommand::Thaw) => {
                group.freeze(false);
                signal(pid, init::THAW);
            }
            (SandboxResources::Full { group, .. }, AttemptCommand::Ask) => {
                group.freeze(false);
                signal(pid, Signal::TERM);
            }
            // Killing the init process also kills every other process in its PID namespace.
            (SandboxResources::Full { .. }, AttemptCommand::Force) => signal(pid, Signal::KILL),
        }
    }

    /// Kills all remaining processes of the attempt. `others` is the number of other sandboxes that the
    /// launcher has, including those that are still waiting for a task.
    pub(crate) fn kill_remaining(&self, others: usize) -> io::Result<()> {
        match self.resources {
            SandboxResources::Light => session::kill_remaining(self.pid, others),
            SandboxResources::Full { .. } => {
                self.stop(AttemptCommand::Force);
                Ok(())
            }
        }
    }

    /// Returns an eventfd that becomes readable when the attempt runs out of memory. It exists only with
    /// cgroup v1.
    pub(crate) fn oom_event(&self) -> Option<BorrowedFd<'_>> {
        match &self.resources {
            SandboxResources::Full { group, .. } => group.oom_event.as_ref().map(AsFd::as_fd),
            SandboxResources::Light => None,
        }
    }

    /// Returns the attempt's peak memory usage, if a cgroup measures it, and whether the attempt ran out of
    /// memory.
    pub(crate) fn memory(&self) -> (Option<u64>, bool) {
        match &self.resources {
            SandboxResources::Full { group, .. } => (group.mem_peak_bytes(), group.was_oom()),
            SandboxResources::Light => (None, false),
        }
    }
}

fn signal(pid: Pid, signal: Signal) {
    // Ignore errors, because the process may have exited already.
    let _ = kill_process(pid, signal);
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
