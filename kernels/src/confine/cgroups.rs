//! Control groups: they bound what all processes of a job use together, and hold them still. Version 1, version 2 and
//! both at once: each control is taken where the machine has it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{FlockOperation, flock, getxattr};

use super::mounts::unescaped;
use super::step;
use crate::Task;

const CONTROLS: [&str; 3] = ["memory", "cpu", "pids"];
/// How names of launchers' groups begin. Earlier programs clear away what begins with `kosfs-`, also of other machines.
const PREFIX: &str = "kos-jobs-";
/// Launchers of other containers may have the same process number.
const NAMES_MAX: u32 = 1000;
/// Where the processes of a service are that is to pass controls on.
const SERVICE: &str = "kosfs";
/// By these a service manager says that it leaves a group to its service.
const LEFT_TO_IT: [&str; 2] = ["trusted.delegate", "user.delegate"];
/// Rounds in which processes that start others are moved.
const ROUNDS: usize = 100;
/// Microseconds in which a job has its share of processors once.
const PERIOD_US: u64 = 100_000;
/// What a killed launcher started dies at once; far more than that takes.
const SWEEP: Duration = Duration::from_secs(2);

/// A group in one of the machine's hierarchies.
#[derive(Debug, Clone)]
struct Dir {
    path: PathBuf,
    /// The launcher's group, locked while that lives: this holds for all containers that share the hierarchy, as no number does.
    _held: Rc<File>,
    /// Of version 2, which also freezes.
    is_unified: bool,
    controls: Vec<&'static str>,
}

/// Where this launcher makes its jobs' groups.
#[derive(Debug, Default)]
pub(super) struct Groups {
    own: Vec<Dir>,
    /// Groups that were made: each is called by its number.
    made: u64,
}

impl Groups {
    /// Make this launcher's own, and clear away those of launchers that are gone.
    pub(super) fn find() -> io::Result<Self> {
        let (groups, table) =
            (fs::read_to_string("/proc/self/cgroup")?, fs::read_to_string("/proc/self/mountinfo")?);
        let hierarchies: Vec<_> = table.lines().filter_map(|line| Hierarchy::of(line, &groups)).collect();
        let mut own = Vec::new();
        for hierarchy in hierarchies.iter().filter(|hierarchy| !hierarchy.is_unified) {
            // It may be mounted twice, and a process is in one group of each.
            let is_new = |dir: &Dir| !dir.controls.iter().any(|control| hierarchy.controls.contains(control));
            if own.iter().all(is_new) {
                own.extend(hierarchy.own(&hierarchy.group).ok());
            }
        }
        let is_elsewhere = |control| own.iter().any(|dir: &Dir| dir.controls.contains(&control));
        let wanted = CONTROLS.iter().filter(|control| !is_elsewhere(control)).count();
        for hierarchy in hierarchies.iter().filter(|hierarchy| hierarchy.is_unified) {
            if own.iter().any(|dir: &Dir| dir.is_unified) {
                break;
            }
            // A group with processes in it passes no controls on, unless it is the top.
            let service = hierarchy.of_service();
            let first = hierarchy.own(service.as_deref().unwrap_or(&hierarchy.group)).ok();
            if first.as_ref().is_some_and(|dir| service.is_some() || dir.controls.len() >= wanted) {
                own.extend(first);
                continue;
            }
            match hierarchy.own(&hierarchy.mount) {
                Ok(top) => {
                    first.inspect(|first| sweep(&first.path, Instant::now()));
                    own.push(top);
                }
                Err(_) => own.extend(first),
            }
        }
        Ok(Self { own, made: 0 })
    }

    /// Controls that this machine does not let the launcher have.
    pub(super) fn missing(&self) -> Vec<&'static str> {
        CONTROLS.into_iter().filter(|control| !self.has(control)).collect()
    }

    pub(super) fn has(&self, control: &str) -> bool {
        self.own.iter().any(|dir| dir.controls.contains(&control))
    }

    /// Make a task's group, with its limits.
    pub(super) fn make(&mut self, task: &Task) -> io::Result<Group> {
        self.made += 1;
        let name = self.made.to_string();
        let mut group = Group { dirs: Vec::new(), is_full: None };
        for own in &self.own {
            let dir = Dir { path: own.path.join(&name), ..own.clone() };
            let settings = dir.settings(task);
            // The memory's always: it says what was used.
            if settings.is_empty() && !dir.is_unified && !dir.controls.contains(&"memory") {
                continue;
            }
            step(&dir.path.display().to_string(), fs::create_dir(&dir.path))?;
            group.dirs.push(dir.clone());
            for (file, value) in settings {
                match write(&dir.path, file, &value) {
                    // Swap is not counted everywhere.
                    Err(e) if e.kind() == ErrorKind::NotFound && file.contains("sw") => (),
                    other => other?,
                }
            }
            if task.mem_bytes.is_some() && !dir.is_unified && dir.controls.contains(&"memory") {
                group.is_full = Some(tell_when_full(&dir.path)?);
            }
        }
        Ok(group)
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        for dir in &self.own {
            sweep(&dir.path, Instant::now());
        }
    }
}

/// One that is mounted.
struct Hierarchy {
    mount: PathBuf,
    /// Where this process is in it.
    group: PathBuf,
    is_unified: bool,
    controls: Vec<&'static str>,
}

impl Hierarchy {
    /// From a line of the table of mounts, and what the kernel says of this process.
    fn of(mounted: &str, groups: &str) -> Option<Self> {
        let (place, kind) = mounted.split_once(" - ")?;
        let mut kind = kind.split(' ');
        let is_unified = match kind.next()? {
            "cgroup" => false,
            "cgroup2" => true,
            _ => return None,
        };
        let options: Vec<_> = kind.nth(1)?.split(',').collect();
        let controls: Vec<_> =
            CONTROLS.into_iter().filter(|control| !is_unified && options.contains(control)).collect();
        // Number, controls, path.
        let mut lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, path) = lines.find(|(names, _)| {
            if is_unified {
                names.is_empty()
            } else {
                controls.first().is_some_and(|c| names.split(',').any(|name| name == *c))
            }
        })?;
        let mut place = place.split(' ').skip(3);
        let (root, mount) = (unescaped(place.next()?), unescaped(place.next()?));
        // In a container the mount may show a part only.
        let below = Path::new(path).strip_prefix(root).unwrap_or_else(|_| Path::new(""));
        Some(Self { group: mount.join(below), mount, is_unified, controls })
    }

    /// The group that a service manager has left to this process's service: what bounds that bounds jobs in it, too. Its processes
    /// go into one below, so that it can pass controls on.
    fn of_service(&self) -> Option<PathBuf> {
        let is_left = |group: &Path| {
            group != self.mount && LEFT_TO_IT.iter().any(|name| getxattr(group, *name, &mut [0; 1]) == Ok(1))
        };
        let above = self.group.parent().filter(|_| self.group.ends_with(SERVICE));
        let group = above.into_iter().chain([&*self.group]).find(|group| is_left(group))?;
        let moved = gather(group).inspect_err(|e| kos_types::log!("kos-kernels: control groups: {e}"));
        moved.ok().map(|()| group.to_owned())
    }

    /// Make this launcher's group at one of its places.
    fn own(&self, at: &Path) -> io::Result<Dir> {
        clear(at)?;
        let (path, held) = claim(at)?;
        let mut controls = self.controls.clone();
        if self.is_unified {
            let passed_on = fs::read_to_string(at.join("cgroup.subtree_control"))?;
            for control in CONTROLS {
                let pass_on = |dir, sign| write(dir, "cgroup.subtree_control", &format!("{sign}{control}"));
                if pass_on(at, '+').is_err() {
                    continue;
                }
                if pass_on(&path, '+').is_ok() {
                    controls.push(control);
                } else if !passed_on.split_whitespace().any(|other| other == control) {
                    // A group with processes in it passes some on all the same, and then nobody can enter those below.
                    pass_on(at, '-')?;
                }
            }
        }
        Ok(Dir { path, _held: Rc::new(held), is_unified: self.is_unified, controls })
    }
}

impl Dir {
    fn settings(&self, task: &Task) -> Vec<(&'static str, String)> {
        let mut settings = Vec::new();
        let has = |control| self.controls.contains(&control);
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
            settings.push(("pids.max", pids.to_string()));
        }
        settings
    }
}

/// One job's group.
#[derive(Debug)]
pub(crate) struct Group {
    dirs: Vec<Dir>,
    /// Readable when its memory was not enough. Version 2 ends all of it by itself.
    pub(super) is_full: Option<OwnedFd>,
}

impl Group {
    /// Move this process into it.
    pub(super) fn enter(&self) -> io::Result<()> {
        self.dirs.iter().try_for_each(|dir| write(&dir.path, "cgroup.procs", "0"))
    }

    /// Hold all of it still, or have it go on. False where the machine cannot.
    pub(super) fn freeze(&self, is_still: bool) -> bool {
        let value = if is_still { "1" } else { "0" };
        self.dirs.iter().any(|dir| dir.is_unified && write(&dir.path, "cgroup.freeze", value).is_ok())
    }

    /// Most bytes that it used at once, if the machine counts them.
    pub(super) fn mem_peak_bytes(&self) -> Option<u64> {
        let dir = self.memory()?;
        let file = if dir.is_unified { "memory.peak" } else { "memory.max_usage_in_bytes" };
        fs::read_to_string(dir.path.join(file)).ok()?.trim().parse().ok()
    }

    /// Whether the kernel ended something for want of memory, or was about to.
    pub(super) fn was_full(&self) -> bool {
        if self.is_full.as_ref().is_some_and(|event| rustix::io::read(event, &mut [0; 8]).is_ok()) {
            return true;
        }
        let Some(dir) = self.memory() else { return false };
        let file = if dir.is_unified { "memory.events" } else { "memory.oom_control" };
        let text = fs::read_to_string(dir.path.join(file)).unwrap_or_default();
        text.lines().filter_map(|line| line.strip_prefix("oom_kill ")).any(|count| count != "0")
    }

    fn memory(&self) -> Option<&Dir> {
        self.dirs.iter().find(|dir| dir.controls.contains(&"memory"))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        for dir in &self.dirs {
            // What stays goes with the launcher's own.
            let _ = fs::remove_dir(&dir.path);
        }
    }
}

fn write(dir: &Path, file: &str, value: &str) -> io::Result<()> {
    let path = dir.join(file);
    // Not `fs::write`: it would ask to create and truncate.
    let written = File::options()
        .write(true)
        .open(&path)
        .and_then(|mut file| io::Write::write_all(&mut file, value.as_bytes()));
    step(&path.display().to_string(), written)
}

/// Version 1 ends one process of the group, and tells who asked.
fn tell_when_full(dir: &Path) -> io::Result<OwnedFd> {
    let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
    let control = File::open(dir.join("memory.oom_control"))?;
    write(dir, "cgroup.event_control", &format!("{} {}", event.as_raw_fd(), control.as_raw_fd()))?;
    Ok(event)
}

/// Have all processes of a group in one below it.
fn gather(group: &Path) -> io::Result<()> {
    let below = group.join(SERVICE);
    match fs::create_dir(&below) {
        Err(e) if e.kind() != ErrorKind::AlreadyExists => return step(&below.display().to_string(), Err(e)),
        _ => {}
    }
    for _ in 0..ROUNDS {
        let left = fs::read_to_string(group.join("cgroup.procs"))?;
        if left.is_empty() {
            return Ok(());
        }
        for pid in left.lines() {
            // It may have ended; what stays is met again.
            let _ = write(&below, "cgroup.procs", pid);
        }
    }
    Err(io::Error::other(format!("{}: its processes cannot be moved", group.display())))
}

/// A new group, locked.
fn claim(at: &Path) -> io::Result<(PathBuf, File)> {
    let pid = std::process::id();
    for nth in 0..NAMES_MAX {
        let path = at.join(format!("{PREFIX}{pid}-{nth}"));
        match fs::create_dir(&path) {
            Err(e) if e.kind() == ErrorKind::AlreadyExists => continue,
            made => made?,
        }
        // Until it is locked another launcher may take it for left over.
        if let Some(held) = lock(&path)
            && path.exists()
        {
            return Ok((path, held));
        }
    }
    Err(io::Error::other(format!(
        "cannot create a control group in {}: other launchers already have {NAMES_MAX} groups there",
        at.display()
    )))
}

/// None while another launcher has it.
fn lock(group: &Path) -> Option<File> {
    let group = File::open(group).ok()?;
    flock(&group, FlockOperation::NonBlockingLockExclusive).ok().map(|()| group)
}

/// Remove groups of launchers that do not run any more.
fn clear(at: &Path) -> io::Result<()> {
    for entry in fs::read_dir(at)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(PREFIX) {
            continue;
        }
        if let Some(_held) = lock(&entry.path()) {
            sweep(&entry.path(), Instant::now() + SWEEP);
        }
    }
    Ok(())
}

/// End and remove a launcher's groups, as far as that is done by then.
fn sweep(own: &Path, until: Instant) {
    loop {
        // Only version 2 has it.
        let _ = write(own, "cgroup.kill", "1");
        for entry in fs::read_dir(own).into_iter().flatten().flatten() {
            // Files cannot be removed, and go with their directory.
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
