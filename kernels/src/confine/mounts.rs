//! Builds the mount namespace of a full sandbox.
//!
//! The job sees the machine's files read-only, the kosfs mount both at its own path and at `/kos`, and a
//! private `/tmp` and `/proc`. The node's data directories and the sockets in `/run` are hidden.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs, open};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags,
    OpenTreeFlags, UnmountFlags, fsconfig_create, fsmount, fsopen, mount, mount_bind, mount_change,
    mount_remount, move_mount, open_tree, unmount,
};

use super::users::as_submitter;
use super::{Site, hosts, readonly, root, step};
use crate::Task;

/// The path at which jobs can always find kosfs, whatever its actual mount point.
pub(super) const KOS: &str = "/kos";
/// The temporary directories. In the full sandbox, they all refer to one tmpfs that is private to the job.
pub(super) const SCRATCH: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// This directory is hidden, because a job could use the system services' sockets in it to escape the
/// sandbox.
pub(super) const SERVICES: &str = "/run";
/// The DNS configuration. It may be a link into the hidden `/run`.
const RESOLVER: &str = "/etc/resolv.conf";
/// The machine's static table of host names.
pub(super) const HOSTS: &str = "/etc/hosts";
/// The host directories that are mounted into every container image.
const OF_MACHINE: [&str; 2] = ["/dev", "/sys"];

/// Sets up the sandbox's mounts. The calling process must already be in a new mount namespace.
///
/// Without a task, this only tests that the setup is possible. `image` is a directory that replaces the
/// machine's root filesystem.
pub(super) fn arrange(site: &Site, task: Option<&Task>, image: Option<&OwnedFd>) -> io::Result<()> {
    // Use slave propagation, so that mounts propagate from the host into the sandbox but never back.
    let slave = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    step("mounts", mount_change("/", slave))?;
    // Detach other kosfs mounts. If unmounts do not propagate into this namespace, the job would keep those
    // mounts alive.
    for other in of_this_filesystem()?.iter().filter(|other| **other != site.mount) {
        match unmount(other, UnmountFlags::DETACH) {
            // The mount was unmounted concurrently, and its directory may have been removed too.
            Err(Errno::INVAL | Errno::NOENT) | Ok(()) => (),
            failed => step(&other.display().to_string(), failed)?,
        }
    }
    let hidden = site.hidden.iter().map(PathBuf::as_path).filter(|_| image.is_none());
    let covered = hidden.chain([Path::new(SERVICES)]).filter(|dir| image.is_some() || dir.exists());
    let covered: Vec<_> = covered.chain(SCRATCH.iter().map(Path::new)).collect();
    let is_covered = |path: &Path| covered.iter().any(|dir| path.starts_with(dir));
    let kept = kept(site, task, is_covered)?;
    let proc = step("/proc", own_proc())?;
    if let Some((image, task)) = image.zip(task) {
        let machine = OF_MACHINE.map(|dir| Kept::whole(dir.as_ref()));
        let machine = machine.into_iter().collect::<io::Result<Vec<_>>>()?;
        let own =
            [SERVICES, "/proc"].into_iter().chain(SCRATCH).map(|dir| (Path::new(dir), FileType::Directory));
        let shown = machine.iter().chain(&kept).filter(|kept| !is_covered(&kept.path));
        let shown = shown.map(|kept| Ok((&*kept.path, kept.kind()?))).collect::<io::Result<Vec<_>>>()?;
        root::change(image, task, &own.chain(shown).collect::<Vec<_>>())?;
        machine.iter().try_for_each(Kept::put_back)?;
    }
    step("read-only", readonly::all())?;
    for dir in &covered[..covered.len() - SCRATCH.len()] {
        // Hide the directory under an empty tmpfs. Mode 711 lets the job reach the mounts that are reattached
        // below it.
        mount_tmpfs(dir, "mode=711,size=1m")?;
    }
    let size =
        task.and_then(|task| task.mem_bytes).map_or_else(String::new, |bytes| format!(",size={bytes}"));
    mount_tmpfs(SCRATCH[0].as_ref(), &format!("mode=1777{size}"))?;
    for dir in SCRATCH[1..].iter().filter(|dir| Path::new(dir).exists()) {
        step(dir, mount_bind(SCRATCH[0], *dir))?;
    }
    kept.iter().try_for_each(Kept::put_back)?;
    hosts::lay(task.map_or(&[], |task| &task.hosts))?;
    step("/proc", move_mount(&proc, "", CWD, "/proc", MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH))
}

/// Creates a detached procfs for the new PID namespace. Linux allows this only while the host's `/proc` is
/// still visible.
fn own_proc() -> rustix::io::Result<OwnedFd> {
    let made = fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&made)?;
    let flags = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NODEV
        | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    fsmount(&made, FsMountFlags::FSMOUNT_CLOEXEC, flags)
}

/// Returns the existing system directories that every full sandbox replaces with a tmpfs. The node's data
/// directories are not included.
pub(super) fn covered() -> Vec<&'static str> {
    SCRATCH.into_iter().chain([SERVICES]).filter(|dir| Path::new(dir).exists()).collect()
}

/// Clones the mounts that must remain accessible after the tree has been made read-only and directories have
/// been hidden.
fn kept(site: &Site, task: Option<&Task>, is_covered: impl Fn(&Path) -> bool) -> io::Result<Vec<Kept>> {
    let mut kept = Vec::new();
    let take_as = |shown: &Path, path: &Path, is_writable| {
        let at =
            step(&path.display().to_string(), open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()))?;
        Kept::take(shown.to_owned(), &at, is_writable)
    };
    let take = |path: &Path, is_writable| take_as(path, path, is_writable);
    let has_place = site.is_at_kos || task.is_some_and(|task| task.image.is_some());
    if site.mount != Path::new(KOS) && has_place {
        kept.push(take_as(KOS.as_ref(), &site.mount, true)?);
    }
    match task.filter(|task| task.is_narrowed() && is_covered(&site.mount)) {
        None => kept.push(take(&site.mount, true)?),
        // The mount is under a replaced directory such as `/tmp`, where Landlock grants full access. Mount
        // only the listed paths, so that the rest stays unreachable.
        Some(task) => {
            let reads = task.reads.iter().map(|path| (path, false));
            for (path, is_writable) in reads.chain(task.writes.iter().map(|path| (path, true))) {
                let region = site.region(path)?;
                // Resolve the path as the submitter, because a bind mount bypasses the permissions of its
                // parent directories.
                let at = as_submitter(task, || region.open(site))?;
                kept.push(Kept::take(site.mount.join(&region.below), &at, is_writable)?);
            }
            // Mount the job's own directory last, because it may be inside one of the listed paths.
            kept.push(take(&task.home, true)?);
        }
    }
    if task.is_some_and(|task| !task.gpus.is_empty())
        && let Some(socket) = site.gpu_memory()
        && let Some(dir) =
            socket.parent().filter(|dir| is_covered(dir) || task.is_some_and(|task| task.image.is_some()))
    {
        // Mount the socket's directory, because a restarted GPU memory service creates a new socket there.
        kept.push(take(dir, false)?);
    }
    if task.is_some_and(|task| task.network) {
        let has_image = task.is_some_and(|task| task.image.is_some());
        let resolver = fs::canonicalize(RESOLVER).ok();
        match resolver {
            Some(resolver) if has_image => kept.push(take_as(RESOLVER.as_ref(), &resolver, false)?),
            Some(resolver) if is_covered(&resolver) => kept.push(take(&resolver, false)?),
            _ => {}
        }
        if has_image && Path::new(HOSTS).exists() {
            kept.push(take(HOSTS.as_ref(), false)?);
        }
    }
    Ok(kept)
}

pub(super) fn mount_tmpfs(dir: &Path, options: &str) -> io::Result<()> {
    let options = CString::new(options)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    step(&dir.display().to_string(), mount("tmpfs", dir, "tmpfs", flags, Some(&*options)))
}

/// A detached bind mount, which is cloned before its parent directory is hidden and reattached afterwards.
struct Kept {
    path: PathBuf,
    tree: OwnedFd,
    is_writable: bool,
}

impl Kept {
    fn take(path: PathBuf, at: &OwnedFd, is_writable: bool) -> io::Result<Self> {
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = step(&path.display().to_string(), open_tree(at, "", flags))?;
        Ok(Self { path, tree, is_writable })
    }

    /// Clones `path` together with all mounts below it. Each mount retains its own read-only flag.
    fn whole(path: &Path) -> io::Result<Self> {
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        let tree = step(&path.display().to_string(), open_tree(CWD, path, flags))?;
        Ok(Self { path: path.to_owned(), tree, is_writable: true })
    }

    fn kind(&self) -> io::Result<FileType> {
        Ok(FileType::from_raw_mode(fstat(&self.tree)?.st_mode))
    }

    fn put_back(&self) -> io::Result<()> {
        let name = self.path.display().to_string();
        if step(&name, self.kind())? == FileType::Directory {
            step(&name, fs::create_dir_all(&self.path))?;
        } else {
            step(&name, self.path.parent().map_or(Ok(()), fs::create_dir_all))?;
            step(&name, File::options().create(true).append(true).open(&self.path))?;
        }
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        step(&name, move_mount(&self.tree, "", CWD, &self.path, flags))?;
        if self.is_writable {
            return Ok(());
        }
        // A remount replaces all flags, and unprivileged users may not clear `nosuid`, `nodev` or `noexec`,
        // so repeat those flags.
        let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        if step(&name, fstatvfs(&self.tree))?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
            flags |= MountFlags::NOEXEC;
        }
        step(&name, mount_remount(&self.path, flags, ""))
    }
}

/// Returns the mount points of all kosfs mounts. Any of them may expose the same files as the node's own
/// mount.
pub(super) fn of_this_filesystem() -> io::Result<Vec<PathBuf>> {
    let table = fs::read_to_string("/proc/self/mountinfo")?;
    let is_one = |line: &&str| [" - fuse.kosfs ", " - fuseblk.kosfs "].iter().any(|kind| line.contains(kind));
    let lines = table.lines().filter(is_one);
    Ok(lines.filter_map(|line| line.split(' ').nth(4)).map(unescaped).collect())
}

/// Decodes a path from `/proc/self/mountinfo`, in which whitespace and backslashes are octal escapes.
pub(super) fn unescaped(field: &str) -> PathBuf {
    let mut parts = field.split('\\');
    let mut path = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(3).unwrap_or((part, ""));
        path.extend(u8::from_str_radix(code, 8));
        path.extend(rest.as_bytes());
    }
    PathBuf::from(std::ffi::OsString::from_vec(path))
}
