//! Restricts the files that a job may open, using Landlock. The rules apply in addition to file permissions,
//! and also to root. File names and attributes remain visible.
#![expect(unsafe_code, reason = "no safe wrapper has these calls")]

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::ptr;

use rustix::fs::{Mode, OFlags};

use super::mounts::{self, SCRATCH};
use super::users::as_submitter;
use super::{SandboxConfig, empty_dirs, with_context};
use crate::{Task, gpus};

/// The `LANDLOCK_ACCESS_FS_*` bits for read-only access: execute, read a file and list a directory.
const READ: u64 = 1 | 1 << 2 | LIST;
const WRITE: u64 = 1 << 1;
const TRUNCATE: u64 = 1 << 14;
const LIST: u64 = 1 << 3;
/// The access rights that apply to non-directories: execute, write, read, truncate and device ioctl.
const FILE_RIGHTS: u64 = 1 | 1 << 1 | 1 << 2 | 1 << 14 | 1 << 15;
/// The number of filesystem access rights in each Landlock ABI version, starting with version 1.
const RIGHTS: [u32; 5] = [13, 14, 15, 15, 16];
/// The first Landlock ABI version that can also confine signals and abstract Unix sockets.
const SCOPED: usize = 6;
const SIGNALS_AND_ABSTRACT_SOCKETS: u64 = 0b11;
/// Devices that every program may need.
pub(super) const DEVICES: &[&str] = &["null", "zero", "full", "random", "urandom", "tty", "ptmx", "pts"];

/// Linux's `struct landlock_ruleset_attr`.
#[repr(C)]
struct RulesetAttr {
    files: u64,
    network: u64,
    scoped: u64,
}

/// Linux's `struct landlock_path_beneath_attr`.
#[repr(C, packed)]
struct PathBeneathAttr {
    allowed: u64,
    parent: i32,
}

/// A Landlock ruleset. It has no effect until `restrict` is called.
#[derive(Debug)]
pub(super) struct LandlockRuleset {
    rules: OwnedFd,
    all: u64,
}

/// The first Landlock ABI version that allows renames and links between directories.
pub(super) const RENAMES: usize = 2;

/// Returns the highest Landlock ABI version that works. RHEL 9.7 reports one whose rulesets it refuses.
///
/// # Errors
/// Fails if Landlock is not available.
pub(super) fn version() -> io::Result<usize> {
    let mut version = reported_version()?;
    loop {
        match LandlockRuleset::new(version) {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput && version > 1 => version -= 1,
            created => return created.map(|_| version),
        }
    }
}

/// Names the restrictions that an ABI version lacks. Version 0 stands for no Landlock.
pub(super) const fn missing(version: usize) -> &'static [&'static str] {
    match version {
        0 => &["landlock"],
        1 => &["landlock-renames"],
        2 => &["landlock-truncation", "landlock-signals"],
        3..SCOPED => &["landlock-signals"],
        _ => &[],
    }
}

fn reported_version() -> io::Result<usize> {
    const VERSION: libc::c_uint = 1;
    // SAFETY: a version query reads no memory, so the null pointer is valid.
    let version = unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, ptr::null::<RulesetAttr>(), 0_usize, VERSION)
    };
    usize::try_from(version).map_err(|_| io::Error::last_os_error())
}

/// Returns whether the task runs as the launcher's own user. File permissions do not protect the node's data
/// directories from such a task.
pub(super) fn runs_as_launcher_user(task: &Task) -> bool {
    task.uid == rustix::process::geteuid().as_raw()
}

/// Returns whether the task needs no rules of its own, and can therefore use a shared, cached ruleset.
pub(super) fn can_share_rules(task: &Task, sandbox_config: &SandboxConfig) -> bool {
    !task.has_path_restrictions()
        && task.gpus.is_empty()
        && task.devices.is_empty()
        && task.site.writable.is_empty()
        && task.site.aliases.is_empty()
        && task.home.starts_with(&sandbox_config.mount)
}

impl LandlockRuleset {
    /// Builds the ruleset for a task. This resolves paths and lists directories outside the mount, but reads
    /// and writes no file data.
    pub(super) fn of(task: &Task, sandbox_config: &SandboxConfig, is_full: bool) -> io::Result<Self> {
        let rules = Self::new(sandbox_config.landlock_version)?;
        // Collect the paths that the task must not access. All of the machine's other files stay readable,
        // except for `/dev`.
        let mut denied = Vec::new();
        // Deny the node's data directories if the task runs in the light sandbox as the launcher's user. No
        // other task can reach them anyway: the full sandbox hides them, and file permissions keep out other
        // users.
        if !is_full && runs_as_launcher_user(task) {
            denied.extend(sandbox_config.hidden.iter().cloned());
        }
        if task.has_path_restrictions() {
            denied.extend([sandbox_config.mount.clone(), super::config::KOS.into()]);
            // Deny all other kosfs mounts too. Skip this for a task in a container image. The only other
            // kosfs mounts that such a task sees are the bind-mounted files of its image, which must stay
            // readable.
            if task.image.is_none() {
                denied.extend(mounts::kosfs_mount_points()?);
            }
        }
        // Grant full access to the temporary directories. In the light sandbox, leave out any denied paths
        // under them. The full sandbox need not do that, because its temporary directories are private to the
        // job.
        let scratch = if is_full { &[][..] } else { &denied };
        SCRATCH.iter().try_for_each(|dir| rules.allow_except(dir.as_ref(), scratch, rules.all))?;
        denied.push("/dev".into());
        rules.allow("/".as_ref(), LIST)?;
        rules.allow_except("/".as_ref(), &denied, READ)?;
        for name in DEVICES {
            rules.allow_except(&Path::new("/dev").join(name), &[], rules.all)?;
        }
        for path in gpus::device_nodes(&task.gpus).iter().chain(&task.devices) {
            rules.allow_except(path, &[], rules.all)?;
        }
        rules.allow(&task.home, rules.all)?;
        empty_dirs::sources(task).try_for_each(|dir| rules.allow(&dir, rules.all))?;
        let (binds, outside): (Vec<_>, Vec<_>) = (task.image.iter().flat_map(|image| &image.mounts))
            .partition(|(source, ..)| sandbox_config.relative_path(source).is_ok());
        outside.iter().try_for_each(|(_, target, _)| rules.allow(target, rules.all))?;
        let reads = task
            .reads
            .iter()
            .map(|path| (path, READ))
            .chain(binds.iter().map(|(source, ..)| (source, rules.all)));
        for (path, rights) in reads.chain(task.writes.iter().map(|path| (path, rules.all))) {
            let mount_path = sandbox_config.mount_path(path)?;
            let at = as_submitter(task, || mount_path.open(sandbox_config))?;
            with_context(&path.display().to_string(), rules.allow_file_or_dir(&at, rights))?;
        }
        if !task.gpus.is_empty() {
            // Let GPU tasks write to all of `/proc`, because `cuInit` must open `/proc/self/task/TID/comm`
            // with `O_TRUNC`. Allowing only `/proc/self/task` would not work for the task's child processes.
            //
            // The exception is a task that runs as root in the light sandbox. It may write only to
            // `/proc/self/task`, because it could otherwise change system settings. In the full sandbox,
            // those settings are mounted read-only.
            let own = if task.uid == 0 && !is_full { "/proc/self/task" } else { "/proc" };
            rules.allow(own.as_ref(), READ | WRITE | TRUNCATE)?;
        }
        if !task.has_path_restrictions() {
            rules.allow(&sandbox_config.mount, rules.all)?;
            // A rule for the filesystem's root does not apply through a mount of a subtree.
            let aliases = task.site.aliases.iter().map(|alias| &alias.point);
            let writable = task.site.writable.iter().filter(|_| task.image.is_none());
            aliases.chain(writable).try_for_each(|dir| rules.allow_except(dir, &denied, rules.all))?;
        }
        Ok(rules)
    }

    /// Allows reading and executing the given open file, whatever its path.
    pub(super) fn allow_program(&self, program: &File) -> io::Result<()> {
        self.allow_at(program, READ & FILE_RIGHTS)
    }

    fn new(version: usize) -> io::Result<Self> {
        let rights = RIGHTS[version.clamp(1, RIGHTS.len()) - 1];
        let all = (1 << rights) - 1;
        let scoped = if version >= SCOPED { SIGNALS_AND_ABSTRACT_SOCKETS } else { 0 };
        let handled = RulesetAttr { files: all, network: 0, scoped };
        // SAFETY: the size matches the structure. Older Linux versions accept it as long as the fields that
        // they do not know are zero.
        let created = unsafe {
            libc::syscall(
                libc::SYS_landlock_create_ruleset,
                &raw const handled,
                size_of::<RulesetAttr>(),
                0_u32,
            )
        };
        let created =
            i32::try_from(created).ok().filter(|&fd| fd >= 0).ok_or_else(io::Error::last_os_error)?;
        // SAFETY: Linux has just created this descriptor, and nothing else owns it.
        let rules = unsafe { OwnedFd::from_raw_fd(created) };
        Ok(Self { rules, all })
    }

    /// Grants `rights` on `path` and everything beneath it.
    fn allow(&self, path: &Path, rights: u64) -> io::Result<()> {
        let at = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        with_context(
            &path.display().to_string(),
            at.map_err(io::Error::from).and_then(|at| self.allow_file_or_dir(&at, rights)),
        )
    }

    /// Grants rights on an open directory or file. It first tries to grant all of the rights. If that fails,
    /// it grants only the rights that apply to files.
    ///
    /// This avoids calling `stat` to learn the type, which could block on a stalled filesystem that the job
    /// does not even need.
    fn allow_file_or_dir(&self, at: &OwnedFd, rights: u64) -> io::Result<()> {
        self.allow_at(at, rights & self.all).or_else(|_| self.allow_at(at, rights & self.all & FILE_RIGHTS))
    }

    fn allow_at(&self, at: &impl AsRawFd, allowed: u64) -> io::Result<()> {
        const PATH_BENEATH: libc::c_int = 1;
        let beneath = PathBeneathAttr { allowed, parent: at.as_raw_fd() };
        let (rules, beneath) = (self.rules.as_raw_fd(), &raw const beneath);
        // SAFETY: both descriptors are open, and the structure outlives the call.
        let added =
            unsafe { libc::syscall(libc::SYS_landlock_add_rule, rules, PATH_BENEATH, beneath, 0_u32) };
        if added == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Grants `rights` on everything under `path`, except for the denied paths.
    ///
    /// Landlock has no deny rules. To exclude a path, this therefore allows each of its siblings
    /// individually. Siblings that are created later stay inaccessible.
    fn allow_except(&self, path: &Path, denied: &[PathBuf], rights: u64) -> io::Result<()> {
        if denied.iter().any(|denied| denied == path) {
            return Ok(());
        }
        if !denied.iter().any(|denied| denied.starts_with(path)) {
            // Ignore errors, so that a missing or broken path simply stays inaccessible.
            return self.allow(path, rights).or(Ok(()));
        }
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            // Skip symbolic links, because they may point to a denied path. A link to an allowed path still
            // works, because the target has its own rule.
            if !entry.file_type()?.is_symlink() {
                self.allow_except(&entry.path(), denied, rights)?;
            }
        }
        Ok(())
    }

    /// Irreversibly applies the ruleset to this process and its future children.
    pub(super) fn restrict(&self) -> io::Result<()> {
        // SAFETY: the descriptor is open, and the call only restricts this process's access rights.
        let done = unsafe { libc::syscall(libc::SYS_landlock_restrict_self, self.rules.as_raw_fd(), 0_u32) };
        if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }
}
