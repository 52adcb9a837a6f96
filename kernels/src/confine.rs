//! Keeps what runs apart from the rest of the machine; a file for each mechanism. What a machine refuses is said once,
//! and everything else holds all the same.
#![expect(
    unsafe_code,
    reason = "no safe wrapper forks into namespaces, or ends a process without its last rites"
)]

mod cgroups;
mod door;
mod hosts;
mod image;
mod init;
mod landlock;
mod mounts;
mod networks;
mod readonly;
mod regions;
mod root;
mod seccomp;
mod session;
mod spares;
mod users;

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

use crate::{KERNEL, Sandbox, Stop, Task, gpu_memory, program};
use cgroups::{Group, Groups};
use networks::{Network, Networks};
use spares::{Kind, OF_A_KIND, SPARES_MAX, Spare};

pub(crate) use init::release_signals;

/// Processes, files, and what they say to each other; the network is one that is there already.
const NAMESPACES: libc::c_int = libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWIPC;

/// A new directory at the top of the machine's tree may be closed to jobs for so long.
const COMMON_TTL: Duration = Duration::from_secs(1);

const NOW: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
/// Far more than a process takes to end that waits for nothing but its task.
const SOON: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// What the launcher is told of its node.
#[derive(Debug)]
pub struct Site {
    /// Where the filesystem is mounted.
    pub mount: PathBuf,
    /// Directories that no job sees: the node's state.
    pub hidden: Vec<PathBuf>,
    /// Whether there is a directory for the mount to appear at, also.
    is_at_kos: bool,
}

impl Site {
    /// A node's.
    #[must_use]
    pub const fn new(mount: PathBuf, hidden: Vec<PathBuf>) -> Self {
        Self { mount, hidden, is_at_kos: false }
    }

    /// The socket at which programs find GPU memory, if somebody holds any.
    pub(crate) fn gpu_memory(&self) -> Option<PathBuf> {
        // The first is that of the node.
        let socket = gpu_memory::socket(self.hidden.first()?).ok()?;
        socket.exists().then_some(socket)
    }

    /// What a task names as its own, by either name of the mount.
    fn region(&self, path: &Path) -> io::Result<Region> {
        let below = self.below(path)?.to_owned();
        let mount = rustix::fs::open(&self.mount, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        Ok(Region { below, mount: step(&self.mount.display().to_string(), mount)? })
    }

    pub(crate) fn below<'a>(&self, path: &'a Path) -> io::Result<&'a Path> {
        path.strip_prefix(&self.mount).or_else(|_| path.strip_prefix(mounts::KOS)).map_err(|_| {
            let (path, mount) = (path.display(), self.mount.display());
            io::Error::other(format!("{path}: paths in `reads`, `writes` and `image` must be under {mount}"))
        })
    }
}

/// A region that is yet to be looked up.
struct Region {
    below: PathBuf,
    mount: OwnedFd,
}

impl Region {
    /// Links lead to other regions, and to nothing else.
    fn open(&self, site: &Site) -> io::Result<OwnedFd> {
        let path = site.mount.join(&self.below);
        let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        let found = match self.open_at(&self.below, inside) {
            // By a whole path, which may lead back here.
            Err(Errno::XDEV) => {
                let path = step(&path.display().to_string(), fs::canonicalize(&path))?;
                self.open_at(site.below(&path)?, inside | ResolveFlags::NO_SYMLINKS)
            }
            found => found,
        };
        step(&path.display().to_string(), found)
    }

    fn open_at(&self, below: &Path, how: ResolveFlags) -> rustix::io::Result<OwnedFd> {
        let below = if below.as_os_str().is_empty() { Path::new(".") } else { below };
        openat2(&self.mount, below, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), how)
    }
}

/// What this machine lets the launcher use.
#[derive(Debug)]
pub(crate) struct Means {
    site: Site,
    /// First processes that have no task yet, the oldest first.
    spares: Vec<Spare>,
    /// Says when something was mounted or unmounted.
    mounts: File,
    has_namespaces: bool,
    has_landlock: bool,
    groups: Groups,
    networks: Networks,
    /// The program that runs kernels, if it is there.
    kernel: Option<File>,
    /// In the light sandbox, what tasks that name no files of theirs may open, and since when: for those of this process's
    /// user, and for others'. To look it all up takes as long as to start a program.
    common: [Option<(Instant, Rc<landlock::Rules>)>; 2],
}

/// The program that runs kernels and belongs to this one, also when both are replaced.
fn kernel_program() -> Option<File> {
    std::env::current_exe().and_then(|own| File::open(own.with_file_name(KERNEL))).ok()
}

impl Means {
    pub(crate) fn find(mut site: Site) -> io::Result<Self> {
        init::hold_signals()?;
        // What jobs leave in the light sandbox becomes a child of this process, and is found.
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let groups = Groups::find().inspect_err(|e| kos_types::log!("kos-kernels: control groups: {e}"));
        let groups = groups.unwrap_or_default();
        // Nobody removes it: another job may stand there. Outside of jobs nothing is mounted at it, so it takes no files.
        let made = DirBuilder::new().mode(0o555).create(mounts::KOS);
        site.is_at_kos = made.map_or_else(|e| e.kind() == io::ErrorKind::AlreadyExists, |()| true);
        let is_root = rustix::process::geteuid().is_root();
        let namespaces = if is_root { Ok(()) } else { step("user namespace", users::leave_others()) };
        let namespaces = namespaces.and_then(|()| try_namespaces(&site));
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
        let (has_namespaces, has_landlock) = (namespaces.is_ok(), landlock.is_ok());
        let kernel = kernel_program();
        let mounts = File::open("/proc/self/mountinfo")?;
        let (spares, networks, common) = (Vec::new(), Networks::default(), [None, None]);
        Ok(Self { site, spares, mounts, has_namespaces, has_landlock, groups, networks, kernel, common })
    }

    pub(crate) const fn site(&self) -> &Site {
        &self.site
    }

    /// Begin an attempt. What it needs may hang, so that it is done in a process of its own.
    pub(crate) fn start(&mut self, task: &Task) -> io::Result<Leader> {
        if self.kernel.is_none() && task.argv.iter().any(|word| word == KERNEL) {
            self.kernel = kernel_program();
            // Made without it.
            self.common = [None, None];
            self.dismiss_spares();
        }
        if shows(self.mounts(), NOW)? {
            self.dismiss_spares();
        }
        let kind = Kind::of(task, &self.site);
        if let Some(at) = self.spares.iter().position(|spare| kind.as_ref() == Some(&spare.kind)) {
            let spare = self.spares.remove(at);
            if spare.give(task)? {
                return Ok(spare.leader);
            }
            self.dismiss(spare);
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
        self.refresh_common(task)?;
        self.fork_leader(task, Cell::Light, None)
    }

    /// With an `order` it waits for its task, which is like this one.
    fn start_full(&mut self, task: &Task, order: Option<File>) -> io::Result<Leader> {
        let group = self.groups.make(task)?;
        let network = if task.network { None } else { Some(self.networks.take(task.uid)?) };
        self.fork_leader(task, Cell::Full { group, network }, order)
    }

    fn fork_leader(&self, task: &Task, cell: Cell, order: Option<File>) -> io::Result<Leader> {
        let namespaces = if matches!(cell, Cell::Full { .. }) { NAMESPACES } else { 0 };
        let (why, tell_why) = pipe_with(PipeFlags::CLOEXEC)?;
        match fork(namespaces)? {
            Some(pid) => {
                Ok(Leader { pid, cell, ended: pidfd_open(pid, PidfdFlags::empty())?, why: why.into() })
            }
            None => {
                // Where nobody else reads, this process knows that the launcher has ended.
                drop(why);
                leave(self.child(task, &cell, order, tell_why.into()))
            }
        }
    }

    /// Have the rules that this task shares with others as the machine's files are now.
    fn refresh_common(&mut self, task: &Task) -> io::Result<()> {
        let common = usize::from(landlock::is_own(task));
        let is_old = self.common[common].as_ref().is_none_or(|(since, _)| since.elapsed() > COMMON_TTL);
        if self.has_landlock && is_old && landlock::is_common(task, &self.site) {
            self.common[common] = Some((Instant::now(), self.rules(task, false)?));
        }
        Ok(())
    }

    fn rules(&self, task: &Task, is_full: bool) -> io::Result<Rc<landlock::Rules>> {
        let rules = landlock::Rules::of(task, &self.site, is_full)?;
        // It may be where the job sees something else, as in /tmp.
        self.kernel.as_ref().map_or(Ok(()), |kernel| rules.allow_program(kernel))?;
        Ok(Rc::new(rules))
    }

    fn files(&self, task: &Task, is_full: bool) -> io::Result<Rc<landlock::Rules>> {
        let common = self.common[usize::from(landlock::is_own(task))].as_ref();
        match common.filter(|_| !is_full && landlock::is_common(task, &self.site)) {
            Some((_, rules)) => Ok(Rc::clone(rules)),
            None => self.rules(task, is_full),
        }
    }

    /// Where a job's program is.
    pub(crate) fn program(&self, name: &str) -> PathBuf {
        match &self.kernel {
            // By its descriptor: jobs of users may not reach the directory that it is in.
            Some(kernel) if name == KERNEL => format!("/proc/self/fd/{}", kernel.as_raw_fd()).into(),
            _ => name.into(),
        }
    }

    /// Have everything ready for the next tasks like this one.
    pub(crate) fn prepare(&mut self, task: &Task) {
        let Some(kind) = Kind::of(task, &self.site).filter(|_| self.has_namespaces) else { return };
        let waiting = self.spares.iter().filter(|spare| spare.kind == kind).count();
        for _ in waiting..OF_A_KIND {
            // Whatever is wrong is told by the next task, which then begins without.
            let Ok((order, tell)) = spares::order() else { return };
            let Ok(leader) = self.start_full(task, Some(order)) else { return };
            if self.spares.len() == SPARES_MAX {
                let oldest = self.spares.remove(0);
                self.dismiss(oldest);
            }
            self.spares.push(Spare { kind: kind.clone(), leader, tell });
        }
    }

    /// Nothing of it runs any more.
    pub(crate) fn take_back(&mut self, leader: Leader) {
        if let Cell::Full { network: Some(network), .. } = leader.cell {
            self.networks.give_back(network);
        }
    }

    fn dismiss(&mut self, spare: Spare) {
        spare.leader.stop(Stop::Force);
        // One that hangs is left behind: this process serves everybody.
        if shows(PollFd::new(&spare.leader.ended, PollFlags::IN), SOON).is_ok_and(|ended| ended) {
            let _ = waitpid(Some(spare.leader.pid), WaitOptions::empty());
        }
        self.take_back(spare.leader);
    }

    /// Their trees are not as the machine's is now, or they are not needed any more.
    pub(crate) fn dismiss_spares(&mut self) {
        std::mem::take(&mut self.spares).into_iter().for_each(|spare| self.dismiss(spare));
    }

    pub(crate) const fn spares(&self) -> usize {
        self.spares.len()
    }

    /// Seen once when something was mounted or unmounted. Then the spares are to go: they would also keep what was unmounted.
    pub(crate) fn mounts(&self) -> PollFd<'_> {
        PollFd::new(&self.mounts, PollFlags::PRI)
    }

    /// In the new process; what this returns is its exit status.
    fn child(&self, task: &Task, cell: &Cell, order: Option<File>, mut tell_why: File) -> i32 {
        let done = end_with_launcher(&tell_why).and_then(|()| match cell {
            Cell::Light => Ok(program::run(task, self, false, &mut tell_why)),
            Cell::Full { group, network } => {
                group.enter()?;
                let door = step(
                    "set up the service's port forwarding",
                    task.service.as_ref().map(door::open).transpose(),
                )?;
                network.as_ref().map_or(Ok(()), |network| step("network", network.enter()))?;
                // Before anything holds it back: it may have to be unpacked.
                let image =
                    task.image.as_ref().map(|image| image::open(&self.site, task, image)).transpose()?;
                if task.is_narrowed() {
                    regions::hold(&self.site, task)?;
                }
                mounts::arrange(&self.site, Some(task), image.as_ref().map(|image| &image.root))?;
                let config = image.map(|image| image.config);
                // To look something up as somebody else takes it back.
                end_with_launcher(&tell_why)?;
                match fork(0)? {
                    Some(program) => {
                        door.map_or(Ok(()), door::keep)?;
                        init::serve(program, &mut tell_why)
                    }
                    None => {
                        let mut given = order.map(spares::receive).transpose()?;
                        if let Some((config, asked)) = config.zip(task.image.as_ref()) {
                            config.complete(asked, given.insert(task.clone()))?;
                        }
                        Ok(program::run(given.as_ref().unwrap_or(task), self, true, &mut tell_why))
                    }
                }
            }
        });
        done.unwrap_or_else(|e| {
            // Nobody is left to be told that even this fails.
            let _ = write!(tell_why, "cannot start: {e}");
            program::CANNOT_RUN
        })
    }

    /// Whether the job's group bounds this, so that its processes need not be bounded one by one.
    pub(crate) fn bounds(&self, control: &str, is_full: bool) -> bool {
        is_full && self.groups.has(control)
    }

    /// Become the submitter, who may open files as the rules say when they are in force.
    pub(crate) fn become_submitter(&self, task: &Task, is_full: bool) -> io::Result<Rules> {
        let files = if self.has_landlock { Some(self.files(task, is_full)?) } else { None };
        if files.is_none() && task.is_narrowed() {
            return Err(io::Error::other(
                "cannot enforce `reads` and `writes`: this machine's Linux kernel has no Landlock",
            ));
        }
        users::become_submitter(task)?;
        let further = seccomp::Further { sessions: !is_full, network: !is_full && !task.network };
        Ok(Rules { files, further })
    }
}

/// What a program is held to from its first instruction on.
pub(crate) struct Rules {
    files: Option<Rc<landlock::Rules>>,
    further: seccomp::Further,
}

impl Rules {
    pub(crate) fn restrict(self) -> io::Result<()> {
        rustix::thread::set_no_new_privs(true)?;
        self.files.map_or(Ok(()), |files| step("Landlock", files.restrict()))?;
        step("seccomp", seccomp::refuse(self.further))
    }
}

/// What holds one attempt.
#[derive(Debug)]
enum Cell {
    Light,
    Full { group: Group, network: Option<Network> },
}

/// An attempt's first process, whose end is its end.
#[derive(Debug)]
pub(crate) struct Leader {
    pub(crate) pid: Pid,
    cell: Cell,
    /// Readable when it ended.
    pub(crate) ended: OwnedFd,
    /// What it said before it became its program: why it could not.
    pub(crate) why: File,
}

impl Leader {
    /// Pass an order on.
    pub(crate) fn stop(&self, how: Stop) {
        let pid = self.pid;
        match (&self.cell, how) {
            (Cell::Light, Stop::Freeze) => session::signal(pid, Signal::STOP),
            (Cell::Light, Stop::Thaw) => session::signal(pid, Signal::CONT),
            (Cell::Light, Stop::Tell(number)) => {
                if let Some(told) = Signal::from_named_raw(number) {
                    signal(pid, told);
                }
            }
            (Cell::Full { .. }, Stop::Tell(number)) => init::tell_program(pid, number),
            (Cell::Light, Stop::Ask) => session::ask(pid),
            (Cell::Light, Stop::Force) => session::kill(pid),
            (Cell::Full { group, .. }, Stop::Freeze) => {
                if !group.freeze(true) {
                    signal(pid, init::FREEZE);
                }
            }
            (Cell::Full { group, .. }, Stop::Thaw) => {
                group.freeze(false);
                signal(pid, init::THAW);
            }
            (Cell::Full { group, .. }, Stop::Ask) => {
                group.freeze(false);
                signal(pid, Signal::TERM);
            }
            // All others in its namespace end with it.
            (Cell::Full { .. }, Stop::Force) => signal(pid, Signal::KILL),
        }
    }

    /// It ended, or does now: so does all that it left. The launcher has `others` like it.
    pub(crate) fn clear(&self, others: usize) -> io::Result<()> {
        match self.cell {
            Cell::Light => session::clear(self.pid, others),
            Cell::Full { .. } => {
                self.stop(Stop::Force);
                Ok(())
            }
        }
    }

    /// Readable when its memory was not enough.
    pub(crate) fn is_full(&self) -> Option<BorrowedFd<'_>> {
        match &self.cell {
            Cell::Full { group, .. } => group.is_full.as_ref().map(AsFd::as_fd),
            Cell::Light => None,
        }
    }

    /// The most that it used at once, where that is counted, and whether it wanted more than it may have.
    pub(crate) fn memory(&self) -> (Option<u64>, bool) {
        match &self.cell {
            Cell::Full { group, .. } => (group.mem_peak_bytes(), group.was_full()),
            Cell::Light => (None, false),
        }
    }
}

fn signal(pid: Pid, signal: Signal) {
    // It may have ended.
    let _ = kill_process(pid, signal);
}

/// Whether a job's tree can be laid out here.
fn try_namespaces(site: &Site) -> io::Result<()> {
    let (why, tell_why) = pipe_with(PipeFlags::CLOEXEC)?;
    let Some(child) = fork(NAMESPACES)? else {
        let tried = mounts::arrange(site, None, None);
        let told = tried.is_err_and(|e| File::from(tell_why).write_all(e.to_string().as_bytes()).is_ok());
        leave(i32::from(told));
    };
    drop(tell_why);
    let why = io::read_to_string(File::from(why))?;
    waitpid(Some(child), WaitOptions::empty())?;
    if why.is_empty() { Ok(()) } else { Err(io::Error::other(why)) }
}

/// A new process, in new namespaces of these kinds. None: this is it.
fn fork(namespaces: libc::c_int) -> io::Result<Option<Pid>> {
    let flags = libc::c_long::from(namespaces | libc::SIGCHLD);
    // SAFETY: this process has one thread, so the child may do whatever the parent could. It has a stack of its own, as after fork.
    let pid = unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) };
    if pid == 0 {
        return Ok(None);
    }
    let pid = i32::try_from(pid).ok().and_then(|pid| Pid::from_raw(pid.max(0)));
    pid.map(Some).ok_or_else(io::Error::last_os_error)
}

/// End a forked process. What the program has registered for its own end is not for this one.
fn leave(status: i32) -> ! {
    // SAFETY: nothing runs after it.
    unsafe { libc::_exit(status) }
}

/// However the launcher ends.
fn end_with_launcher(tell_why: &File) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // It may have ended just before: then nobody listens any more.
    if shows(PollFd::new(tell_why, PollFlags::empty()), NOW)? {
        return Err(io::Error::other("the launcher ended"));
    }
    Ok(())
}

/// Whether there is something to be seen within that time.
fn shows(fd: PollFd<'_>, max: Timespec) -> io::Result<bool> {
    Ok(poll(&mut [fd], Some(&max))? > 0)
}

/// Say where something failed.
fn step<T, E: Into<io::Error>>(what: &str, result: Result<T, E>) -> io::Result<T> {
    result.map_err(|e| {
        let e = e.into();
        io::Error::new(e.kind(), format!("{what}: {e}"))
    })
}
