//! `kos rmtree`: removes directory trees. The leader removes as much as it can, and ordinary system calls remove the
//! rest, which gives the usual error for each entry that must stay.

use std::ffi::OsStr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_types::fabric::{REMOVAL_RUNNING, TreeRemoval};
use kos_types::xattr::REMOVE_CONTENTS;
use kos_types::{HOMES, JOBS, KERNELS, ROOT};
use rustix::fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, XattrFlags, fgetxattr, fsetxattr};
use rustix::fs::{openat2, unlinkat};
use rustix::io::Errno;

use super::{beneath, locate};
use crate::cli::progress::{Progress, Unit};
use crate::cli::{Exit, Failure, Outcome, print_error};

const POLL: Duration = Duration::from_millis(2);
/// Each level of the walk keeps a directory open.
const DEPTH_MAX: usize = 500;

#[derive(Debug, clap::Args)]
pub(crate) struct Rmtree {
    /// Directories or files on kosfs
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
}

struct Remover {
    removed: u64,
    has_failed: bool,
    /// False once the mount has said that the leader cannot help.
    asks_leader: bool,
    progress: Progress,
}

pub(crate) fn run(args: &Rmtree) -> Outcome {
    if let Err(mut failure) = args.paths.iter().try_for_each(|path| split(path).map(drop)) {
        failure.message.push_str("; nothing was removed");
        return Err(failure);
    }
    let progress = Progress::new("removing", Unit::Items("files"));
    let mut remover = Remover { removed: 0, has_failed: false, asks_leader: true, progress };
    for path in &args.paths {
        match split(path) {
            Ok((parent, name)) => {
                remover.asks_leader = true;
                remover.remove(parent.as_fd(), (name, path), 0);
            }
            Err(failure) => remover.fail(&failure.message),
        }
    }
    Ok(if remover.has_failed { Exit::Failed } else { Exit::Done })
}

/// Returns the open directory that holds an existing entry on kosfs, and the entry's name.
fn split(path: &Path) -> Outcome<(std::fs::File, &OsStr)> {
    let refuse = |why| Failure::new(format!("cannot remove {}: {why}", path.display()));
    let last = path.as_os_str().as_bytes().rsplit(|&byte| byte == b'/').find(|part| !part.is_empty());
    let name = path.file_name().filter(|name| Some(name.as_bytes()) == last);
    let name = name.ok_or_else(|| refuse("name the directory itself, not `.` or `..`"))?;
    let parent =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    if locate(parent).is_err() {
        locate(path)?;
        return Err(refuse(
            "it is a mount point or a symbolic link that leads into kosfs; name the entries inside it",
        ));
    }
    let dir = beneath::anchor(parent).map_err(|e| Failure::io("open", parent, &e))?;
    let entry = rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW);
    let entry = entry.map_err(|e| Failure::io("remove", path, &e.into()))?;
    if [ROOT, HOMES, JOBS, KERNELS].iter().any(|top| top.0 == entry.st_ino) {
        return Err(refuse("it is one of kosfs's top-level directories"));
    }
    Ok((dir, name))
}

impl Remover {
    fn fail(&mut self, message: &str) {
        self.progress.clear();
        print_error(message);
        self.has_failed = true;
    }

    /// Removes an entry of `parent` and all that is below it. Returns whether the entry is gone.
    fn remove(&mut self, parent: BorrowedFd<'_>, (name, path): (&OsStr, &Path), depth: usize) -> bool {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let removed = match openat2(parent, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
            Err(Errno::NOTDIR | Errno::LOOP) => unlinkat(parent, name, AtFlags::empty()),
            Err(Errno::XDEV) => Err(Errno::BUSY),
            Ok(_) if depth == DEPTH_MAX => Err(Errno::NAMETOOLONG),
            Ok(dir) => match self.empty(dir, path, depth) {
                Ok(false) => return false,
                emptied => emptied.and_then(|_| unlinkat(parent, name, AtFlags::REMOVEDIR)),
            },
            // An empty directory can be removed even if it cannot be listed.
            Err(e) => unlinkat(parent, name, AtFlags::REMOVEDIR).map_err(|_| e),
        };
        match removed {
            Ok(()) | Err(Errno::NOENT) => {
                self.removed += 1;
                self.progress.update(self.removed, 0);
                true
            }
            Err(e) => {
                self.fail(&Failure::io("remove", path, &e.into()).message);
                false
            }
        }
    }

    /// Removes a directory's entries. Returns false if it has reported one that stays.
    fn empty(&mut self, dir: OwnedFd, path: &Path, depth: usize) -> rustix::io::Result<bool> {
        // After any error, the walk below removes what is left, or reports the same cause.
        if self.asks_leader && self.empty_on_leader(&dir) == Err(Errno::OPNOTSUPP) {
            self.asks_leader = false;
        }
        let mut is_empty = true;
        for entry in Dir::read_from(&dir)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                is_empty &= self.remove(dir.as_fd(), (name, &path.join(name)), depth + 1);
            }
        }
        Ok(is_empty)
    }

    fn empty_on_leader(&mut self, dir: &OwnedFd) -> rustix::io::Result<()> {
        let (before, mut state, mut value) = (self.removed, TreeRemoval::default(), [0; 8192]);
        while !state.has_ended {
            fsetxattr(dir, REMOVE_CONTENTS, state.to_string().as_bytes(), XattrFlags::REPLACE)?;
            state = loop {
                std::thread::sleep(POLL);
                let len = fgetxattr(dir, REMOVE_CONTENTS, &mut value)?;
                match &*String::from_utf8_lossy(&value[..len]) {
                    REMOVAL_RUNNING => {}
                    outcome => break outcome.parse().map_err(|_| Errno::OPNOTSUPP)?,
                }
            };
            self.removed = before + state.removed;
            self.progress.update(self.removed, 0);
        }
        Ok(())
    }
}
