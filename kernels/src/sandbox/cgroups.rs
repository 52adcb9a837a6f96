//! Control groups (cgroups), which limit the combined resource usage of a job's processes and can freeze
//! them. Cgroup v1, v2 and hybrid setups are supported: each controller is used in the hierarchy that
//! provides it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::mounts::{self, MountEntry};
use kos_types::procfs;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{FlockOperation, flock, getxattr};
use rustix::process::Pid;

use super::spare_memory::MemoryFiles;
use super::with_context;
use crate::Task;

const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];
/// The name prefix of each launcher's cgroup. It must not start with `kosfs-`: older kosfs versions remove
/// every cgroup with that prefix, even if it belongs to another container.
const PREFIX: &str = "kos-jobs-";
/// The number of name suffixes to try for the launcher's cgroup. The name contains the launcher's PID, but
/// needs a suffix because launchers in other containers may have the same PID.
const NAMES_MAX: u32 = 1000;
/// The name of the child cgroup into which the processes of the systemd service are moved. The move leaves
/// the service's own cgroup empty. Only an empty cgroup can enable controllers for its children.
const SERVICE: &str = "kosfs";
/// The extended attributes with which systemd marks a cgroup as delegated to a service.
const DELEGATE_XATTRS: [&str; 2] = ["trusted.delegate", "user.delegate"];
/// The maximum number of passes for moving all processes out of a cgroup. One pass may not be enough, because
/// processes can fork during it.
const ROUNDS: usize = 100;
/// The period over which a job's CPU quota is enforced, in microseconds.
const PERIOD_US: u64 = 100_000;
/// How long to wait for a dead launcher's cgroups to become empty. Their processes normally die immediately.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which the memory limit of the tasks without `mem` is adjusted.
const SHARED_LIMIT_PERIOD: Duration = Duration::from_secs(1);

/// A cgroup's directory in one hierarchy.
#[derive(Debug, Clone)]
struct CgroupDir {
    path: PathBuf,
    /// A file lock on the launcher's cgroup, which tells other launchers that the cgroup is still in use.
    /// Checking a PID instead would not work across containers that share the hierarchy.
    _lock: Rc<File>,
    /// Whether this is the cgroup v2 hierarchy, which also provides the freezer.
    is_unified: bool,
    controllers: Vec<&'static str>,
}

/// The launcher's own cgroups, one per hierarchy, under which it creates the cgroups of jobs.
#[derive(Debug, Default)]
pub(super) struct LauncherCgroups {
    dirs: Vec<CgroupDir>,
    /// The parent of the tasks without `mem`, in the hierarchy that has the memory controller. It is a sibling of the
    /// launcher's cgroup, because cgroup v1 would otherwise report its lack of memory to the other tasks too.
    shared: Option<CgroupDir>,
    shared_limit_set_at: Option<Instant>,
    /// Whether the last attempt to set that limit has failed.
    is_shared_limit_failing: bool,
    /// The number of job cgroups created so far, which is used to name them.
    created: u64,
}

impl LauncherCgroups {
    /// Creates this launcher's cgroups, and removes the cgroups of dead launchers.
    pub(super) fn set_up() -> io::Result<Self> {
        let (groups, table) = (procfs::read("/proc/self/cgroup")?, mounts::all()?);
        let hierarchies: Vec<_> = table.iter().filter_map(|mount| Hierarchy::of(mount, &groups)).collect();
        let mut own = Vec::new();
        for hierarchy in hierarchies.iter().filter(|hierarchy| !hierarchy.is_unified) {
            // Skip a second mount of the same hierarchy, because a process can be in only one cgroup per
            // hierarchy.
            let is_new = |dir: &CgroupDir| {
                !dir.controllers.iter().any(|control| hierarchy.controllers.contains(control))
            };
            if own.iter().all(is_new) {
                own.extend(hierarchy.create_launcher_cgroup(&hierarchy.group).ok());
            }
        }
        let is_elsewhere = |control| own.iter().any(|dir: &CgroupDir| dir.controllers.contains(&control));
        let wanted = CONTROLLERS.iter().filter(|control| !is_elsewhere(control)).count();
        for hierarchy in hierarchies.iter().filter(|hierarchy| hierarchy.is_unified) {
            if own.iter().any(|dir: &CgroupDir| dir.is_unified) {
                break;
            }
            // Choose the parent of the launcher's cgroup, in this order:
            // - The cgroup that systemd has delegated to this service.
            // - This process's current cgroup, if it provides the needed controllers. In v2 it may not,
            //   because a cgroup that contains processes cannot enable controllers for its children.
            // - The root cgroup, which is exempt from that rule.
            let service = hierarchy.delegated_cgroup();
            let first = hierarchy.create_launcher_cgroup(service.as_deref().unwrap_or(&hierarchy.group)).ok();
            if first.as_ref().is_some_and(|dir| service.is_some() || dir.controllers.len() >= wanted) {
                own.extend(first);
                continue;
            }
            match hierarchy.create_launcher_cgroup(&hierarchy.mount) {
                Ok(top) => {
                    first.inspect(|first| sweep(&first.path, Instant::now()));
                    own.push(top);
                }
                Err(_) => own.extend(first),
            }
        }
        let shared = own.iter().find(|dir| dir.controllers.contains(&"memory")).and_then(|dir| {
            let hierarchy = hierarchies
                .iter()
                .find(|at| at.is_unified == dir.is_unified && dir.path.starts_with(&at.mount))?;
            let created = hierarchy.create_launcher_cgroup(dir.path.parent()?);
            created
                .inspect_err(|e| kos_types::log!("kos-kernels: jobs without `mem` get no memory limit: {e}"))
                .ok()
        });
        Ok(Self { dirs: own, shared, shared_limit_set_at: None, is_shared_limit_failing: false, created: 0 })
    }

    /// Adjusts the memory limit of the tasks without `mem`, if that is due.
    pub(super) fn adjust_shared_limit(&mut self) {
        let is_due = self.shared_limit_set_at.is_none_or(|at| at.elapsed() >= SHARED_LIMIT_PERIOD);
        let Some(shared) = self.shared.as_ref().filter(|_| is_due) else { return };
        let files = if shared.is_unified { MemoryFiles::V2 } else { MemoryFiles::V1 };
        let limit = files.shared_limit(&shared.path);
        let written = limit.and_then(|bytes| write(&shared.path, files.limit, &bytes.to_string()));
        // The previous limit stays in force after an error.
        if let Err(e) = &written
            && !self.is_shared_limit_failing
        {
            kos_types::log!("kos-kernels: cannot adjust the memory limit of jobs without `mem`: {e}");
        }
        self.is_shared_limit_failing = written.is_err();
        self.shared_limit_set_at = Some(Instant::now());
    }

    /// Makes the next adjustment due at once, because a task with its own limit has freed its memory.
    pub(super) const fn expire_shared_limit(&mut self) {
        self.shared_limit_set_at = None;
    }

    /// Returns the controllers that are not available to the launcher.
    pub(super) fn missing(&self) -> Vec<&'static str> {
        CONTROLLERS.into_iter().filter(|control| !self.has(control)).collect()
    }

    pub(super) fn has(&self, control: &str) -> bool {
        self.dirs.iter().any(|dir| dir.controllers.contains(&control))
    }

    /// Creates a task's cgroup and sets its limits.
    pub(super) fn create(&mut self, task: &Task) -> io::Result<JobCgroup> {
        self.created += 1;
        let name = self.created.to_string();
        let mut group = JobCgroup { dirs: Vec::new(), oom_event: None };
        for own in &self.dirs {
            let is_shared = task.mem_bytes.is_none() && own.controllers.contains(&"memory");
            let parent = self.shared.as_ref().filter(|_| is_shared).unwrap_or(own);
            let dir = CgroupDir { path: parent.path.join(&name), ..parent.clone() };
            let settings = dir.settings(task);
            // Skip a v1 hierarchy if the task sets no limit in it. The memory hierarchy is never skipped,
            // because it also measures peak usage.
            if settings.is_empty() && !dir.is_unified && !dir.controllers.contains(&"memory") {
                continue;
            }
            with_context(&dir.path.display().to_string(), fs::create_dir(&dir.path))?;
            group.dirs.push(dir.clone());
            for (file, value) in settings {
                match write(&dir.path, file, &value) {
                    // Skip a swap limit if its file is missing, as it is when swap accounting is disabled.
                    Err(e) if e.kind() == ErrorKind::NotFound && file.contains("sw") => (),
                    other => other?,
                }
            }
            if task.mem_bytes.is_some() && !dir.is_unified && dir.controllers.contains(&"memory") {
                group.oom_event = Some(register_oom_event(&dir.path)?);
            }
        }
        Ok(group)
    }
}

impl Drop for LauncherCgroups {
    fn drop(&mut self) {
        for dir in self.dirs.iter().chain(&self.shared) {
            sweep(&dir.path, Instant::now());
        }
    }
}

/// A mounted cgroup hierarchy.
struct Hierarchy {
    mount: PathBuf,
    /// The directory of this process's cgroup in the hierarchy.
    group: PathBuf,
    is_unified: bool,
    controllers: Vec<&'static str>,
}

impl Hierarchy {
    /// `groups` is the contents of `/proc/self/cgroup`. Returns `None` unless `mounted` is a relevant cgroup mount.
    fn of(mounted: &MountEntry, groups: &str) -> Option<Self> {
        let is_unified = match &*mounted.fstype {
            "cgroup" => false,
            "cgroup2" => true,
            _ => return None,
        };
        let controllers: Vec<_> =
            CONTROLLERS.into_iter().filter(|control| !is_unified && mounted.has_option(control)).collect();
        // Each line has the form `ID:CONTROLLERS:PATH`.
        let mut lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) = lines.find(|(names, _)| {
            if is_unified {
                names.is_empty()
            } else {
                controllers.first().is_some_and(|c| names.split(',').any(|name| name == *c))
            }
        })?;
        let (root, mount) = (&mounted.root, mounted.point.clone());
        // Make the cgroup's path relative to the root of the cgroup mount. In a container, that mount may
        // expose only a subtree of the hierarchy.
        let below = Path::new(path).strip_prefix(root).unwrap_or_else(|_| Path::new(""));
        Some(Self { group: mount.join(below), mount, is_unified, controllers })
    }

    /// Returns the cgroup that systemd has delegated to this process's service, if any. Jobs are created
    /// under that cgroup, so that the service's limits also apply to them.
    ///
    /// As a side effect, this moves the service's processes into a child cgroup. Controllers cannot be
    /// enabled while the delegated cgroup itself contains processes.
    fn delegated_cgroup(&self) -> Option<PathBuf> {
        let is_delegated = |group: &Path| {
            group != self.mount
                && DELEGATE_XATTRS.iter().any(|name| getxattr(group, *name, &mut [0; 1]) == Ok(1))
        };
        let above = self.group.parent().filter(|_| self.group.ends_with(SERVICE));
        let group = above.into_iter().chain([&*self.group]).find(|group| is_delegated(group))?;
        let moved = move_to_leaf(group).inspect_err(|e| kos_types::log!("kos-kernels: control groups: {e}"));
        moved.ok().map(|()| group.to_owned())
    }

    /// Creates this launcher's cgroup in the parent directory `at`, and enables the available controllers.
    fn create_launcher_cgroup(&self, at: &Path) -> io::Result<CgroupDir> {
        remove_stale(at)?;
        let (path, locked) = claim(at)?;
        let mut controllers = self.controllers.clone();
        if self.is_unified {
            let enabled = fs::read_to_string(at.join("cgroup.subtree_control"))?;
            for control in CONTROLLERS {
                let set_controller =
                    |dir, sign| write(dir, "cgroup.subtree_control", &format!("{sign}{control}"));
                if set_controller(at, '+').is_err() {
                    continue;
                }
                if set_controller(&path, '+').is_ok() {
                    controllers.push(control);
                } else if !enabled.split_whitespace().any(|other| other == control) {
                    // Disable the controller in the parent again, because the new cgroup cannot use it.
                    // Leaving it enabled is harmful if the parent contains processes: Linux would let no
                    // process enter the parent's child cgroups.
                    set_controller(at, '-')?;
                }
            }
        }
        Ok(CgroupDir { path, _lock: Rc::new(locked), is_unified: self.is_unified, controllers })
    }
}

impl CgroupDir {
    fn settings(&self, task: &Task) -> Vec<(&'static str, String)> {
        let mut settings = Vec::new();
        let has = |control| self.controllers.contains(&control);
        if let Some(bytes) = task.mem_bytes.filter(|_| has("memory")) {
            let files = if self.is_unified {
                [("memory.max", bytes), ("memory.swap.max", 0)]
            } else {
                [("memory.limit_in_bytes", bytes), ("memory.memsw.limit_in_bytes", bytes)]
            };
            settings.extend(files.map(|(file, bytes)| (file, bytes.to_string())));
            settings.extend(self.is_unified.then(|| ("memory.oom.group", "1".to_owned())));
        }
        if let Some(milli) = task.cpu_milli.filter(|_| has("cpu")) {
            let quota = u64::from(milli) * PERIOD_US / 1000;
            settings.push(if self.is_unified {
                ("cpu.max", format!("{quota} {PERIOD_US}"))
            } else {
                ("cpu.cfs_quota_us", quota.to_string())
            });
        }
        if let Some(pids) = task.pids.filter(|_| has("pids")) {
            // The process in `entrance` does not count.
            settings.push(("pids.max", (pids + 1).min(1 << 22).to_string()));
        }
        settings
    }
}

/// One attempt's cgroup, with a directory in each hierarchy that it uses.
#[derive(Debug)]
pub(crate) struct JobCgroup {
    dirs: Vec<CgroupDir>,
    /// An eventfd that signals an out-of-memory condition with cgroup v1. Cgroup v2 needs none, because Linux
    /// kills the whole group.
    pub(super) oom_event: Option<OwnedFd>,
}

impl JobCgroup {
    /// Moves the calling process into the cgroup.
    pub(super) fn enter(&self) -> io::Result<()> {
        self.dirs.iter().try_for_each(|dir| write(&dir.path, "cgroup.procs", "0"))
    }

    /// Freezes or thaws all processes in the cgroup. Returns false if the cgroup v2 freezer is unavailable.
    pub(super) fn freeze(&self, is_frozen: bool) -> bool {
        let value = if is_frozen { "1" } else { "0" };
        self.dirs.iter().any(|dir| dir.is_unified && write(&dir.path, "cgroup.freeze", value).is_ok())
    }

    pub(super) fn threads(&self) -> io::Result<Vec<Pid>> {
        let dir = self.dirs.first().ok_or_else(|| io::Error::other("the task has no control group"))?;
        let list =
            fs::read_to_string(dir.path.join(if dir.is_unified { "cgroup.threads" } else { "tasks" }))?;
        Ok(list.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)).collect())
    }

    /// Returns the cgroup's peak memory usage, if Linux reports it.
    pub(super) fn mem_peak_bytes(&self) -> Option<u64> {
        let dir = self.memory()?;
        let file = if dir.is_unified { "memory.peak" } else { "memory.max_usage_in_bytes" };
        fs::read_to_string(dir.path.join(file)).ok()?.trim().parse().ok()
    }

    /// Returns whether the OOM killer has killed a process in the cgroup, or was about to.
    pub(super) fn was_oom(&self) -> bool {
        if self.oom_event.as_ref().is_some_and(|event| rustix::io::read(event, &mut [0; 8]).is_ok()) {
            return true;
        }
        let Some(dir) = self.memory() else { return false };
        let file = if dir.is_unified { "memory.events" } else { "memory.oom_control" };
        let text = fs::read_to_string(dir.path.join(file)).unwrap_or_default();
        text.lines().filter_map(|line| line.strip_prefix("oom_kill ")).any(|count| count != "0")
    }

    fn memory(&self) -> Option<&CgroupDir> {
        self.dirs.iter().find(|dir| dir.controllers.contains(&"memory"))
    }
}

impl Drop for JobCgroup {
    fn drop(&mut self) {
        for dir in &self.dirs {
            // Ignore errors. Any leftover is removed later with the launcher's own cgroup.
            let _ = fs::remove_dir(&dir.path);
        }
    }
}

fn write(dir: &Path, file: &str, value: &str) -> io::Result<()> {
    let path = dir.join(file);
    // Avoid `fs::write`, which would try to create and truncate the control file.
    let written = File::options()
        .write(true)
        .open(&path)
        .and_then(|mut file| io::Write::write_all(&mut file, value.as_bytes()));
    with_context(&path.display().to_string(), written)
}

/// Registers an eventfd for the OOM notifications of cgroup v1. Its OOM killer kills only one process, so the
/// launcher must kill the rest.
fn register_oom_event(dir: &Path) -> io::Result<OwnedFd> {
    let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    let control = File::open(dir.join("memory.oom_control"))?;
    write(dir, "cgroup.event_control", &format!("{} {}", event.as_raw_fd(), control.as_raw_fd()))?;
    Ok(event)
}

/// Moves all processes of `group` into its child cgroup `SERVICE`.
fn move_to_leaf(group: &Path) -> io::Result<()> {
    let below = group.join(SERVICE);
    match fs::create_dir(&below) {
        Err(e) if e.kind() != ErrorKind::AlreadyExists => {
            return with_context(&below.display().to_string(), Err(e));
        }
        _ => {}
    }
    for _ in 0..ROUNDS {
        let left = fs::read_to_string(group.join("cgroup.procs"))?;
        if left.is_empty() {
            return Ok(());
        }
        for pid in left.lines() {
            // Ignore errors. Either the process has exited, or the enclosing loop tries to move it again.
            let _ = write(&below, "cgroup.procs", pid);
        }
    }
    Err(io::Error::other(format!("{}: its processes cannot be moved", group.display())))
}

/// Creates and locks a uniquely named cgroup in the parent directory `at`.
fn claim(at: &Path) -> io::Result<(PathBuf, File)> {
    let pid = std::process::id();
    for nth in 0..NAMES_MAX {
        let path = at.join(format!("{PREFIX}{pid}-{nth}"));
        match fs::create_dir(&path) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => continue,
            made => made?,
        }
        if let Some(locked) = lock(&path) {
            return Ok((path, locked));
        }
    }
    Err(io::Error::other(format!(
        "cannot create a control group in {}: other launchers already have {NAMES_MAX} groups there",
        at.display()
    )))
}

/// Locks a cgroup's directory. Returns `None` if another launcher holds the lock.
fn lock(group: &Path) -> Option<File> {
    lock_opened(File::open(group).ok()?, group)
}

/// Locks `opened` if it still is the directory at `path`. Another launcher may have removed it as abandoned, and a
/// launcher with the same PID in another container may have reused its name.
fn lock_opened(opened: File, path: &Path) -> Option<File> {
    flock(&opened, FlockOperation::NonBlockingLockExclusive).ok()?;
    (opened.metadata().ok()?.ino() == fs::metadata(path).ok()?.ino()).then_some(opened)
}

/// Removes the cgroups that dead launchers have left in the directory `at`.
fn remove_stale(at: &Path) -> io::Result<()> {
    for entry in fs::read_dir(at)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(PREFIX) {
            continue;
        }
        if let Some(_lock) = lock(&entry.path()) {
            sweep(&entry.path(), Instant::now() + SWEEP_TIMEOUT);
        }
    }
    Ok(())
}

/// Kills the processes in a launcher's cgroups and removes the cgroups, retrying until the deadline.
fn sweep(own: &Path, until: Instant) {
    loop {
        // Ignore errors, because `cgroup.kill` exists only in cgroup v2.
        let _ = write(own, "cgroup.kill", "1");
        for entry in fs::read_dir(own).into_iter().flatten().flatten() {
            // Ignore errors. The listing includes the cgroup's control files, which cannot be removed
            // individually. They disappear with their directory.
            let _ = fs::remove_dir(entry.path());
        }
        match fs::remove_dir(own) {
            Err(e) if e.kind() == ErrorKind::ResourceBusy && Instant::now() < until => {
                thread::sleep(Duration::from_millis(5));
            }
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_directory_is_not_locked_through_its_old_handle() {
        let root = tempfile::tempdir().expect("a directory");
        let path = root.path().join("group");
        let old = fs::create_dir(&path).and_then(|()| File::open(&path)).expect("opens");
        fs::remove_dir(&path).and_then(|()| fs::create_dir(&path)).expect("replaces");
        assert!(lock_opened(old, &path).is_none());
        assert!(lock(&path).is_some());
    }
}
