//! A task's image, looked up as its submitter, who also unpacks an archive: into his home on the mount, once for all his jobs.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{FileType, Mode, OFlags, fstat, openat};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::process::{Resource, WaitOptions, waitpid};

use super::users::{as_submitter, become_submitter};
use super::{Site, end_with_launcher, fork, leave, step};
use crate::image::{CONFIG, Config, ROOT, unpack};
use crate::{Task, home, program};

/// In the home, a directory for each archive, by its number and when it last changed.
const UNPACKED: &str = ".cache/kosfs-images";
/// For others who unpack the same archive.
const UNPACKED_WITHIN: Duration = Duration::from_secs(3600);
const LOCK_POLL: Duration = Duration::from_millis(100);
/// Memory of who unpacks: for the names of a large image.
const MEM_BYTES: u64 = 2 << 30;

pub(super) struct Image {
    /// The root of its files.
    pub(super) root: OwnedFd,
    pub(super) config: Config,
}

pub(super) fn open(site: &Site, task: &Task, image: &crate::Image) -> io::Result<Image> {
    let look_up = |path: &Path| {
        let region = site.region(path)?;
        as_submitter(task, || region.open(site))
    };
    let name = format!("image {}", image.path.display());
    let mut found = look_up(&image.path)?;
    let about = fstat(&found)?;
    if FileType::from_raw_mode(about.st_mode) == FileType::RegularFile {
        let unpacked = format!("{}-{}.{}", about.st_ino, about.st_ctime, about.st_ctime_nsec);
        let dir = image.home.join(UNPACKED).join(unpacked);
        found = match look_up(&dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                step(&name, have_unpacked(&found, &dir, task, image))?;
                look_up(&dir)?
            }
            found => found?,
        };
    }
    step(&name, as_submitter(task, || of_dir(&found)))
}

/// One that has a root and a word on it, or is a root.
fn of_dir(dir: &OwnedFd) -> io::Result<Image> {
    let inner = |name: &str, flags| match openat(dir, name, flags | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR) => Ok(None),
        found => found.map(Some),
    };
    // Only who may search a directory finds itself in it.
    let opened =
        |dir: &OwnedFd| openat(dir, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let config = inner(CONFIG, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK)?;
    match config.zip(inner(ROOT, OFlags::PATH | OFlags::NOFOLLOW | OFlags::DIRECTORY)?) {
        Some((config, root)) => Ok(Image { root: opened(&root)?, config: Config::read(File::from(config))? }),
        None => Ok(Image { root: opened(dir)?, config: Config::default() }),
    }
}

/// By a process of its own, which is nobody but the submitter.
fn have_unpacked(archive: &OwnedFd, dir: &Path, task: &Task, image: &crate::Image) -> io::Result<()> {
    home::make(&image.home, task)?;
    let (why, tell_why) = pipe_with(PipeFlags::CLOEXEC)?;
    let (mut why, mut tell_why) = (File::from(why), File::from(tell_why));
    let Some(child) = fork(0)? else {
        drop(why);
        let done = become_submitter(task)
            .and_then(|()| end_with_launcher(&tell_why))
            .and_then(|()| program::limit(Resource::As, MEM_BYTES))
            .and_then(|()| File::open(format!("/proc/self/fd/{}", archive.as_raw_fd())))
            .and_then(|archive| unpack_once(&archive, dir));
        // Who waits for it sees that it has ended.
        let told = done.map_or_else(|e| tell_why.write_all(e.to_string().as_bytes()), |()| Ok(()));
        leave(i32::from(told.is_err()));
    };
    drop(tell_why);
    let mut said = String::new();
    why.read_to_string(&mut said)?;
    let ended = waitpid(Some(child), WaitOptions::empty())?;
    match ended.and_then(|(_, status)| status.exit_status()) {
        Some(0) if said.is_empty() => Ok(()),
        Some(_) => Err(io::Error::other(said)),
        None => Err(io::Error::other("unpacking was killed by a signal or ran out of memory")),
    }
}

/// Others may begin with the same one, on other machines too.
fn unpack_once(archive: &File, dir: &Path) -> io::Result<()> {
    let began = Instant::now();
    loop {
        match archive.try_lock() {
            Ok(()) => break,
            Err(TryLockError::WouldBlock) if began.elapsed() < UNPACKED_WITHIN => thread::sleep(LOCK_POLL),
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other(format!(
                    "timed out after {UNPACKED_WITHIN:?} waiting for another job to release the image's lock"
                )));
            }
            Err(TryLockError::Error(e)) => return Err(e),
        }
    }
    if dir.exists() {
        return Ok(());
    }
    let new = dir.with_extension("new");
    // Of one that was ended.
    match fs::remove_dir_all(&new) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => fs::create_dir_all(&new)?,
    }
    unpack(archive, &new)?;
    // All that was closed before is stable with it.
    File::open(&new)?.sync_all()?;
    fs::rename(&new, dir)
}
