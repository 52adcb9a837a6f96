//! Opens a task's container image with the submitter's permissions. An archive is unpacked into the
//! submitter's home directory on the mount, and reused by that user's later jobs.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::ignore_not_found;
use kos_types::image::PROGRESS_XATTR;
use rustix::fs::{FileType, Mode, OFlags, fstat, openat};
use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Resource, WaitOptions, waitpid};

use super::pulled;
use super::users::{as_submitter, become_submitter};
use super::{die_with_launcher, exit_child, fork, with_context};
use crate::image::{CONFIG, ImageConfig, OCI_INDEX, ROOT, unpack};
use crate::{Task, home, program, signed};

/// The directory that caches unpacked images, relative to the user's home. Each entry's name consists of the
/// inode number and ctime of the image's archive. If the image is an OCI layout directory, its `index.json`
/// is used in place of the archive.
pub(super) const UNPACKED: &str = ".cache/kosfs-images";
/// How long to wait for another job that is unpacking the same archive.
const UNPACK_LOCK_TIMEOUT: Duration = Duration::from_secs(3600);
const LOCK_POLL: Duration = Duration::from_millis(100);
/// The address space limit of the process that unpacks an image. It must be large enough to hold all file
/// names of a large image in memory.
const MEM_BYTES: u64 = 2 << 30;

pub(super) struct OpenedImage {
    /// The image's root directory.
    pub(super) root: OwnedFd,
    pub(super) config: ImageConfig,
}

pub(super) fn open(
    sandboxes: &super::SandboxFactory,
    task: &Task,
    image: &crate::Image,
) -> io::Result<OpenedImage> {
    let sandbox_config = sandboxes.config();
    let look_up = |path: &Path| {
        let mount_path = sandbox_config.mount_path(path)?;
        as_submitter(task, || mount_path.open(sandbox_config))
    };
    let name = format!("image {}", image.path.display());
    let mut found = if image.path.is_absolute() {
        look_up(&image.path)?
    } else {
        // The download gets the rights of a job with the light sandbox and the network.
        let download = Task {
            network: true,
            reads: Vec::new(),
            writes: Vec::new(),
            empty_dirs: Vec::new(),
            image: None,
            site: crate::Site { account: task.site.account.clone(), ..crate::Site::default() },
            ..task.clone()
        };
        let restrict = || sandboxes.become_submitter(&download, false)?.restrict();
        with_context(&name, run_in_child(task, image, restrict, || pulled::provide(task, image)))?;
        look_up(&as_submitter(task, || pulled::path(task, image))?)?
    };
    let changed_at = |file: &OwnedFd| fstat(file).map(|stat| (stat.st_ctime, stat.st_ctime_nsec));
    let verify = |code: &crate::SignedCode| -> io::Result<_> {
        let before = changed_at(&found)?;
        let archive = with_context(&name, signed::reopen(&found, u64::MAX))?;
        code.verify(&image.path, archive, |path| sandbox_config.mount_path(path)?.open(sandbox_config))?;
        Ok(before)
    };
    let verified = task.signed.as_ref().map(|code| as_submitter(task, || verify(code))).transpose()?;
    if let Some(version) = with_context(&name, as_submitter(task, || version_file(&found)))? {
        let stat = fstat(&version)?;
        let unpacked = format!("{}-{}.{}", stat.st_ino, stat.st_ctime, stat.st_ctime_nsec);
        let dir = image.home.join(UNPACKED).join(unpacked);
        with_context(&name, as_submitter(task, || close_cache(&image.home)))?;
        found = match look_up(&dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let reopen = |fd: &OwnedFd| File::open(format!("/proc/self/fd/{}", fd.as_raw_fd()));
                with_context(
                    &name,
                    run_in_child(
                        task,
                        image,
                        || become_submitter(task),
                        || {
                            with_progress(task, |report| {
                                report("unpacking the image")?;
                                unpack_once(&reopen(&found)?, &reopen(&version)?, &dir)
                            })
                        },
                    ),
                )?;
                look_up(&dir)?
            }
            found => found?,
        };
        if let Some(before) = verified
            && changed_at(&version)? != before
        {
            return Err(io::Error::other(format!("{name} changed after its signature was checked")));
        }
    }
    with_context(&name, as_submitter(task, || open_dir(&found)))
}

/// Closes an existing cache of images to other users. Release 0.3.0 created it with the user's umask.
fn close_cache(home: &Path) -> io::Result<()> {
    let cache = home.join(UNPACKED);
    match fs::metadata(&cache) {
        Ok(found) if found.mode() & 0o077 != 0 => {
            fs::set_permissions(cache, fs::Permissions::from_mode(0o700))
        }
        // The lookup of the image reports any error.
        _ => Ok(()),
    }
}

/// Returns a file from which changes to the image can be detected. For an archive, that is the archive
/// itself. For an OCI layout directory, it is `index.json`. Returns `None` for other directories, which need
/// no unpacking.
fn version_file(image: &OwnedFd) -> io::Result<Option<OwnedFd>> {
    let is_file =
        |fd: &OwnedFd| fstat(fd).map(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile);
    if is_file(image)? {
        return image.try_clone().map(Some);
    }
    let inner =
        |name: &str| openat(image, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());
    match inner("oci-layout") {
        Err(Errno::NOENT) => return Ok(None),
        marker => marker?,
    };
    let index = with_context(OCI_INDEX, inner(OCI_INDEX))?;
    if !is_file(&index)? {
        return Err(io::Error::other(format!("{OCI_INDEX} is not a regular file")));
    }
    Ok(Some(index))
}

/// Opens an image directory, which either contains `rootfs` and `config.json` or is itself the root
/// filesystem.
fn open_dir(dir: &OwnedFd) -> io::Result<OpenedImage> {
    let inner = |name: &str, flags| match openat(dir, name, flags | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR) => Ok(None),
        found => found.map(Some),
    };
    // Opening `.` verifies that the submitter has search permission on the directory.
    let opened =
        |dir: &OwnedFd| openat(dir, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let config = inner(CONFIG, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK)?;
    match config.zip(inner(ROOT, OFlags::PATH | OFlags::NOFOLLOW | OFlags::DIRECTORY)?) {
        Some((config, root)) => {
            Ok(OpenedImage { root: opened(&root)?, config: ImageConfig::read(File::from(config))? })
        }
        None => Ok(OpenedImage { root: opened(dir)?, config: ImageConfig::of_root(dir)? }),
    }
}

/// Runs `work` in a child process, which `restrict` leaves with only the submitter's privileges.
fn run_in_child(
    task: &Task,
    image: &crate::Image,
    restrict: impl FnOnce() -> io::Result<()>,
    work: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    // An account's real home keeps its owner, who may be someone else.
    if task.is_substitute_home(&image.home) || !image.home.try_exists()? {
        home::make(&image.home, task)?;
    }
    let (error_reader, error_writer) = pipe_with(PipeFlags::CLOEXEC)?;
    let (mut error_reader, mut error_writer) = (File::from(error_reader), File::from(error_writer));
    let Some(child) = fork(0)? else {
        drop(error_reader);
        let done = restrict().and_then(|()| die_with_launcher(&error_writer)).and_then(|()| work());
        // If the error cannot be written, the parent still detects the failure from the exit status.
        let reported = done.map_or_else(|e| error_writer.write_all(e.to_string().as_bytes()), |()| Ok(()));
        exit_child(i32::from(reported.is_err()));
    };
    drop(error_writer);
    let mut message = String::new();
    error_reader.read_to_string(&mut message)?;
    let ended = waitpid(Some(child), WaitOptions::empty())?;
    match ended.and_then(|(_, status)| status.exit_status()) {
        Some(0) if message.is_empty() => Ok(()),
        Some(_) => Err(io::Error::other(message)),
        None => Err(io::Error::other("unpacking was killed by a signal or ran out of memory")),
    }
}

/// Unpacks an image into `dir`, unless that directory exists. `version` is the image's archive or index file.
/// It is locked, so that only one job on any machine unpacks the image at a time.
pub(super) fn unpack_once(source: &File, version: &File, dir: &Path) -> io::Result<()> {
    program::limit(Resource::As, MEM_BYTES)?;
    let began = Instant::now();
    loop {
        match version.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) if began.elapsed() < UNPACK_LOCK_TIMEOUT => {
                thread::sleep(LOCK_POLL)
            }
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other(format!(
                    "timed out after {UNPACK_LOCK_TIMEOUT:?} waiting for another job to release the image's lock"
                )));
            }
            Err(TryLockError::Error(e)) => return Err(e),
        }
    }
    if dir.exists() {
        return Ok(());
    }
    let new = dir.with_extension("new");
    // Remove the leftovers of an interrupted unpacking.
    ignore_not_found(fs::remove_dir_all(&new))?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir.parent().unwrap_or(dir))?;
    fs::create_dir(&new)?;
    let done = unpack(source, &new)
        // Make the unpacked files durable before the rename. On kosfs, syncing the directory is enough,
        // because that also syncs all previously closed files.
        .and_then(|()| File::open(&new)?.sync_all())
        .and_then(|()| fs::rename(&new, dir));
    // On failure, remove the partly unpacked image, which would otherwise count against the user's quota.
    done.map_err(|why| match fs::remove_dir_all(&new) {
        Ok(()) => why,
        Err(e) => io::Error::other(format!("{why}; cannot remove {}: {e}", new.display())),
    })
}

/// Runs `work`, which reports its progress for the job's `why` file. Meanwhile, the job is neither idle nor stalled.
pub(super) fn with_progress(
    task: &Task,
    work: impl FnOnce(&dyn Fn(&str) -> io::Result<()>) -> io::Result<()>,
) -> io::Result<()> {
    let report = |text: &str| match setxattr(&task.home, PROGRESS_XATTR, text.as_bytes(), XattrFlags::empty())
    {
        Err(Errno::NOTSUP) => Ok(()),
        set => set.map_err(io::Error::from),
    };
    let (done, cleared) = (work(&report), report(""));
    done.and(cleared)
}
