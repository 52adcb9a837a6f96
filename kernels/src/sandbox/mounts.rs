//! Builds the mount namespace of a full sandbox.
//!
//! The job sees the machine's files read-only, the kosfs mount both at its own path and at `/kos`, and a
//! private `/tmp` and `/proc`. The node's data directories and the sockets in `/run` are hidden.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, open, openat2, readlinkat};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags, UnmountFlags,
    fsconfig_create, fsmount, fsopen, mount_bind, mount_change, move_mount, unmount,
};

use super::bind_mount::{DetachedMount, mount_tmpfs, replace_file};
use super::config::{KOS, SandboxConfig};
use super::hosts::{self, HOSTS};
use super::image::OpenedImage;
use super::users::as_submitter;
use super::{accounts, empty_dirs, gpu_driver, readonly, root, with_context};
use crate::gpus::{Gpu, RENDER_DIR};
use crate::{Sandbox, Task};

/// The temporary directories. In the full sandbox, they all refer to one tmpfs that is private to the job, unless
/// the first two are on a disk.
pub(super) const SCRATCH: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// This directory is hidden, because a job could use the system services' sockets in it to escape the
/// sandbox.
pub(super) const RUN_DIR: &str = "/run";
/// The DNS configuration file. It may be a symbolic link into `/run`, which the sandbox hides.
const RESOLVER: &str = "/etc/resolv.conf";
/// The host directories that are mounted into every container image.
const HOST_DIRS: [&str; 2] = ["/dev", "/sys"];

/// Sets up the sandbox's mounts. The calling process must already be in a new mount namespace.
///
/// Without a task, this only tests that the setup is possible. `image` replaces the
/// machine's root filesystem, and `tmp` is the directory on a disk that becomes `/tmp`.
pub(super) fn set_up(
    sandbox_config: &SandboxConfig,
    task: Option<&Task>,
    image: Option<&OpenedImage>,
    tmp: Option<&File>,
) -> io::Result<()> {
    stop_propagation()?;
    // Detach all other kosfs mounts from the sandbox. A later unmount on the host may not propagate into this
    // namespace. The job would then keep that filesystem alive. Those of this filesystem return as bind mounts.
    for other in kosfs_mount_points()?.iter().filter(|other| **other != sandbox_config.mount) {
        match unmount(other, UnmountFlags::DETACH) {
            // Ignore EINVAL and ENOENT. They mean that another process has just unmounted this mount, and
            // perhaps removed its directory. EACCES means that neither this user nor their jobs can reach it.
            Err(Errno::INVAL | Errno::NOENT | Errno::ACCESS) | Ok(()) => (),
            failed => with_context(&other.display().to_string(), failed)?,
        }
    }
    let hidden = sandbox_config.hidden.iter().map(PathBuf::as_path).filter(|_| image.is_none());
    let covered = hidden.chain([Path::new(RUN_DIR)]).filter(|dir| image.is_some() || dir.exists());
    let covered: Vec<_> = covered.chain(SCRATCH.iter().map(Path::new)).collect();
    let is_covered = |path: &Path| covered.iter().any(|dir| path.starts_with(dir));
    let mut preserved = preserved_mounts(sandbox_config, task, is_covered)?;
    let (proc, tmp) = (new_procfs()?, tmp.map(DiskScratch::open).transpose()?);
    let writable = task.iter().filter(|_| image.is_none()).flat_map(|task| &task.site.writable);
    let writable = writable.map(|dir| DetachedMount::clone_recursive(dir)).collect::<io::Result<Vec<_>>>()?;
    let account_files = task.map(|task| accounts::files(task, image.map(|image| &image.root)));
    let account_files = account_files.transpose()?.unwrap_or_default();
    let binds = task.map(|task| super::binds::open(sandbox_config, task)).transpose()?.unwrap_or_default();
    let volumes = task
        .iter()
        .flat_map(|task| &task.empty_dirs)
        .map(|(dir, _)| dir.as_path())
        .filter(|dir| !is_covered(dir));
    let volumes: Vec<_> =
        volumes.chain(binds.iter().map(|bind| bind.target)).map(|dir| (dir, FileType::Directory)).collect();
    if let Some((image, task)) = image.zip(task) {
        if gpu_driver::is_needed(task) {
            for (shown, path) in gpu_driver::files(&image.config)? {
                preserved.push(DetachedMount::clone_from_path(&shown, &path, false)?);
            }
        }
        let machine = HOST_DIRS.map(|dir| DetachedMount::clone_recursive(dir.as_ref()));
        let machine = machine.into_iter().collect::<io::Result<Vec<_>>>()?;
        let own =
            [RUN_DIR, "/proc"].into_iter().chain(SCRATCH).map(|dir| (Path::new(dir), FileType::Directory));
        let shown = machine.iter().chain(&preserved).filter(|preserved| !is_covered(&preserved.path));
        let shown = shown
            .map(|preserved| Ok((&*preserved.path, preserved.kind()?)))
            .collect::<io::Result<Vec<_>>>()?;
        // Request a mount point for `/etc/hosts`, unless the image's `/etc` is a symbolic link. Creating the
        // mount point would replace that link with a directory.
        let is_etc_linked = readlinkat(&image.root, "etc", Vec::new()).is_ok();
        let hosts = (!is_etc_linked).then_some((Path::new(HOSTS), FileType::RegularFile));
        let own =
            own.chain(volumes).chain(account_files.iter().map(|(path, _)| (*path, FileType::RegularFile)));
        root::pivot_to_image(&image.root, task, &own.chain(shown).chain(hosts).collect::<Vec<_>>())?;
        machine.iter().try_for_each(DetachedMount::attach)?;
    } else if let Some(task) = task.filter(|_| volumes.iter().any(|(dir, _)| !dir.exists())) {
        // Treat the machine's files as an image, to which mount points can be added.
        let machine = open("/", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let own = [SCRATCH[0], "/proc", KOS].map(|dir| (Path::new(dir), FileType::Directory));
        root::pivot_to_image(&machine, task, &[&own[..], &volumes].concat())?;
    }
    with_context("read-only", readonly::remount_all())?;
    writable.iter().try_for_each(DetachedMount::attach)?;
    for dir in covered[..covered.len() - SCRATCH.len()].iter().filter(|dir| dir.exists()) {
        // Hide the directory under an empty tmpfs. Mode 711 lets the job reach the mounts that are reattached
        // below it.
        mount_tmpfs(dir, "mode=711,size=32m")?;
    }
    let size =
        task.and_then(|task| task.mem_bytes).map_or_else(String::new, |bytes| format!(",size={bytes}"));
    mount_tmpfs(SCRATCH[0].as_ref(), &format!("mode=1777{size}"))?;
    for dir in SCRATCH[1..].iter().filter(|dir| Path::new(dir).exists()) {
        with_context(dir, mount_bind(SCRATCH[0], *dir))?;
    }
    tmp.map_or(Ok(()), |tmp| tmp.attach())?;
    task.map_or(Ok(()), empty_dirs::mount_all)?;
    preserved.iter().try_for_each(DetachedMount::attach)?;
    account_files.iter().try_for_each(|(path, text)| replace_file(path, text, RUN_DIR.as_ref()))?;
    task.map_or(Ok(()), |task| hosts::install(task, RUN_DIR.as_ref()))?;
    let has_render_nodes = |task: &&Task| task.gpus.iter().any(|gpu| gpu.render_node().is_some());
    task.filter(has_render_nodes).map_or(Ok(()), show_only_own_render_nodes)?;
    attach_procfs(&proc)?;
    task.map_or(Ok(()), |task| binds.iter().try_for_each(|bind| bind.attach(task)))?;
    if task.is_some_and(needs_procfs_protection) { protect_procfs() } else { Ok(()) }
}

/// Lets mounts propagate from the host into the sandbox, but never back.
pub(super) fn stop_propagation() -> io::Result<()> {
    with_context("mounts", mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC))
}

/// Returns the machine's directories that a task's sandbox replaces with others.
pub(super) fn replaced<'a>(task: &Task, config: &'a SandboxConfig) -> impl Iterator<Item = &'a Path> {
    let (own, hidden): (&[&str], &[PathBuf]) = match task.sandbox {
        Sandbox::Full => (&[SCRATCH[0], SCRATCH[1], SCRATCH[2], RUN_DIR], &config.hidden),
        Sandbox::Host if task.site.tmp.is_some() => (&[SCRATCH[0], SCRATCH[1]], &[]),
        Sandbox::Host | Sandbox::Light => (&[], &[]),
    };
    own.iter().map(Path::new).chain(hidden.iter().map(PathBuf::as_path))
}

/// A directory on a disk that becomes `/tmp` and `/var/tmp`.
pub(super) struct DiskScratch(DetachedMount);

impl DiskScratch {
    pub(super) fn open(dir: &File) -> io::Result<Self> {
        DetachedMount::clone_from_fd(SCRATCH[0].into(), dir, true).map(Self)
    }

    pub(super) fn attach(&self) -> io::Result<()> {
        self.0.attach()?;
        if Path::new(SCRATCH[1]).exists() {
            with_context(SCRATCH[1], mount_bind(SCRATCH[0], SCRATCH[1]))?;
        }
        Ok(())
    }
}

/// Replaces `/dev/dri` with a directory that contains only the task's own GPUs. AMD's runtime skips a GPU whose
/// device file is missing, but fails to start if Landlock denies access to the file.
pub(super) fn show_only_own_render_nodes(task: &Task) -> io::Result<()> {
    let own = task.gpus.iter().filter_map(Gpu::render_node);
    let own: Vec<_> =
        own.map(|path| DetachedMount::clone_from_path(&path, &path, true)).collect::<io::Result<_>>()?;
    mount_tmpfs(RENDER_DIR.as_ref(), "mode=755,size=1m")?;
    own.iter().try_for_each(DetachedMount::attach)
}

/// Returns whether the system settings in `/proc` must be mounted read-only for this task. This is needed for
/// GPU tasks that run as root: Landlock lets GPU tasks write to `/proc`, and file permissions do not restrict
/// root.
pub(super) const fn needs_procfs_protection(task: &Task) -> bool {
    task.uid == 0 && !task.gpus.is_empty()
}

/// Makes everything in `/proc` read-only, except for the directories of processes.
fn protect_procfs() -> io::Result<()> {
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let is_process = entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
        if !is_process && !entry.file_type()?.is_symlink() {
            DetachedMount::clone_from_path(&entry.path(), &entry.path(), false)?.attach()?;
        }
    }
    Ok(())
}

/// Creates a detached procfs for the new PID namespace. Linux allows this only while the host's `/proc` is
/// still visible.
pub(super) fn new_procfs() -> io::Result<OwnedFd> {
    let context = with_context("/proc", fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC))?;
    with_context("/proc", fsconfig_create(&context))?;
    let flags = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    with_context("/proc", fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, flags))
}

pub(super) fn attach_procfs(proc: &OwnedFd) -> io::Result<()> {
    with_context("/proc", move_mount(proc, "", CWD, "/proc", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH))
}

/// Returns the existing system directories that every full sandbox replaces with a tmpfs. The node's data
/// directories are not included.
pub(super) fn covered() -> Vec<&'static str> {
    SCRATCH.into_iter().chain([RUN_DIR]).filter(|dir| Path::new(dir).exists()).collect()
}

/// Clones the mounts that the job must still be able to use. The caller then makes the machine's filesystems
/// read-only, hides some directories, and attaches these clones on top.
fn preserved_mounts(
    sandbox_config: &SandboxConfig,
    task: Option<&Task>,
    is_covered: impl Fn(&Path) -> bool,
) -> io::Result<Vec<DetachedMount>> {
    let mut preserved = Vec::new();
    let take_as = DetachedMount::clone_from_path;
    let take = |path: &Path, is_writable| take_as(path, path, is_writable);
    let has_kos_dir = sandbox_config.has_kos_dir || task.is_some_and(|task| task.image.is_some());
    if sandbox_config.mount != Path::new(KOS) && has_kos_dir {
        preserved.push(take_as(KOS.as_ref(), &sandbox_config.mount, true)?);
    }
    match task.filter(|task| task.has_path_restrictions() && is_covered(&sandbox_config.mount)) {
        None => preserved.push(take(&sandbox_config.mount, true)?),
        // In this case kosfs is mounted under a directory such as `/tmp`. Landlock gives the job full access
        // to everything under that directory, so it cannot enforce the task's `reads` and `writes` settings.
        // Enforce them by bind-mounting only the listed paths instead of all of kosfs.
        Some(task) => {
            let reads = task.reads.iter().map(|path| (path, false));
            for (path, is_writable) in reads.chain(task.writes.iter().map(|path| (path, true))) {
                let mount_path = sandbox_config.mount_path(path)?;
                // Resolve the path as the submitter, because a bind mount bypasses the permissions of its
                // parent directories.
                let at = as_submitter(task, || mount_path.open(sandbox_config))?;
                preserved.push(DetachedMount::clone_from_fd(
                    sandbox_config.mount.join(&mount_path.relative_path),
                    &at,
                    is_writable,
                )?);
            }
            // Mount the job's own directory last, so that a mount for a path in `reads` or `writes` cannot
            // cover it.
            preserved.push(take(&task.home, true)?);
        }
    }
    for alias in task.iter().flat_map(|task| &task.site.aliases) {
        // Follow no links, because a user may have replaced a directory since it was mounted.
        let (flags, path) =
            (OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, sandbox_config.mount.join(&alias.place));
        match openat2(CWD, &path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
            Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR | Errno::ACCESS) => {}
            at => {
                let at = with_context(&path.display().to_string(), at)?;
                preserved.push(DetachedMount::clone_from_fd(alias.point.clone(), &at, !alias.is_read_only)?);
            }
        }
    }
    if task.is_some_and(|task| !task.gpus.is_empty())
        && let Some(socket) = sandbox_config.gpu_memory()
        && let Some(dir) =
            socket.parent().filter(|dir| is_covered(dir) || task.is_some_and(|task| task.image.is_some()))
    {
        // Mount the socket's directory, because a restarted GPU memory service creates a new socket there.
        preserved.push(take(dir, false)?);
    }
    if let Some(task) = task.filter(|_| is_covered(RUN_DIR.as_ref())) {
        for (shown, path) in sandbox_config.slurm_commands.files(task) {
            preserved.push(take_as(&shown, path, false)?);
        }
    }
    if task.is_some_and(|task| task.network) {
        let has_image = task.is_some_and(|task| task.image.is_some());
        let resolver = fs::canonicalize(RESOLVER).ok();
        match resolver {
            Some(resolver) if has_image => preserved.push(take_as(RESOLVER.as_ref(), &resolver, false)?),
            Some(resolver) if is_covered(&resolver) => preserved.push(take(&resolver, false)?),
            _ => {}
        }
        if has_image && Path::new(HOSTS).exists() {
            preserved.push(take(HOSTS.as_ref(), false)?);
        }
    }
    Ok(preserved)
}

/// Returns the mount points of all kosfs mounts. Any of them may expose the same files as the node's own
/// mount.
pub(super) fn kosfs_mount_points() -> io::Result<Vec<PathBuf>> {
    let table = kos_types::mounts::all()?;
    Ok(table.into_iter().filter(|mount| mount.is_kosfs()).map(|mount| mount.point).collect())
}
