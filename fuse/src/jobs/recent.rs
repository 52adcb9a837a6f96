//! Remembers job files for a few seconds after they were submitted.
//!
//! Closing a job file submits it and removes it from `jobs/`. Copy tools then try to set the file's times and
//! mode by name. To keep them from failing, the name still resolves briefly for system calls that set
//! attributes. Those calls succeed and have no effect.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{fs, thread};

use kos_types::{Attr, Ino, SetAttr, lock};

/// How long the mount remembers a job file after its submission has removed it. The kernel may cache the name
/// of a new job file for the same time.
pub(crate) const SUBMITTED_TTL: Duration = Duration::from_secs(5);
/// Maximum number of submitted files that are remembered.
const FILES_MAX: usize = 4096;

/// The system calls that set the attributes of a file given by its path.
const SETTERS: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chmod,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utime,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_utimes,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_futimesat,
    libc::SYS_fchmodat,
    libc::SYS_fchownat,
    libc::SYS_utimensat,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    // The numbers of fchmodat2 and setxattrat. Some C libraries are too old to define constants for them.
    452,
    463,
];
/// How long the mount waits for the thread that sent a FUSE request to go to sleep. The mount needs to know
/// which system call the thread is in. /proc shows that only while the thread sleeps.
const ASLEEP_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_micros(50);

/// Whether `thread` is blocked in a system call that sets attributes. A LOOKUP request does not say which
/// system call caused it, so the call is read from /proc. If ptrace(2) is restricted, this works only in a
/// mount that runs as root.
fn sets_attributes(thread: u32) -> bool {
    let start = Instant::now();
    loop {
        let Ok(call) = fs::read_to_string(format!("/proc/{thread}/syscall")) else { return false };
        if !call.starts_with("running") || start.elapsed() >= ASLEEP_MAX {
            return is_setter(&call);
        }
        thread::sleep(POLL);
    }
}

/// Whether `call`, a line from /proc/PID/syscall, describes a system call that sets attributes.
fn is_setter(call: &str) -> bool {
    let mut words = call.split_whitespace();
    let Some(number) = words.next().and_then(|number| number.parse().ok()) else { return false };
    if number != libc::SYS_openat {
        return SETTERS.contains(&number);
    }
    // Count an open with O_PATH as setting attributes. C libraries use such an open to change a file's mode
    // without following a symbolic link.
    let flags = words.nth(2).and_then(|flags| i32::from_str_radix(flags.trim_start_matches("0x"), 16).ok());
    flags.is_some_and(|flags| flags & (libc::O_PATH | libc::O_DIRECTORY) == libc::O_PATH)
}

#[derive(Debug)]
struct SubmittedFile {
    since: Instant,
    attr: Attr,
    /// Whether a copy tool is in the middle of setting the file's attributes. The tool is considered finished
    /// once it has set the mode. Before that, it may also set extended attributes.
    is_being_set: bool,
}

impl SubmittedFile {
    fn is_recent(&self) -> bool {
        self.since.elapsed() < SUBMITTED_TTL
    }
}

#[derive(Debug, Default)]
struct SubmittedFiles {
    /// The recently submitted job files, by inode. Expired entries stay until the map is full.
    all: HashMap<Ino, SubmittedFile>,
    /// The most recently submitted file for each name.
    names: HashMap<Vec<u8>, Ino>,
    newest: Option<Instant>,
}

/// The job files that were submitted or rejected in the last few seconds.
#[derive(Debug, Default)]
pub(crate) struct RecentSubmissions {
    files: Mutex<SubmittedFiles>,
    /// Whether `files` has any entries. Usually it has none, and requests then need not lock it.
    any: AtomicBool,
}

impl RecentSubmissions {
    fn files(&self) -> Option<MutexGuard<'_, SubmittedFiles>> {
        if !self.any.load(Ordering::SeqCst) {
            return None;
        }
        let mut files = lock(&self.files);
        if files.newest.is_some_and(|newest| newest.elapsed() >= SUBMITTED_TTL) {
            *files = SubmittedFiles::default();
            self.any.store(false, Ordering::SeqCst);
        }
        Some(files)
    }

    pub(crate) fn add(&self, name: &[u8], attr: Attr) {
        let files = &mut *lock(&self.files);
        let (count, now) = (files.all.len(), Instant::now());
        if count == files.all.capacity() || count >= FILES_MAX {
            files.all.retain(|_, file| file.is_recent());
            files.names.retain(|_, ino| files.all.contains_key(ino));
        }
        if files.all.len() < FILES_MAX {
            files.names.insert(name.to_vec(), attr.ino);
            files.all.insert(attr.ino, SubmittedFile { since: now, attr, is_being_set: false });
        }
        files.newest = Some(now);
        self.any.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has(&self, ino: Ino) -> bool {
        self.files().is_some_and(|files| files.all.get(&ino).is_some_and(SubmittedFile::is_recent))
    }

    /// Looks up a job file that was just submitted and removed. If the calling thread is setting attributes,
    /// for example with chmod(2), returns the file's former attributes. Otherwise returns `None`.
    pub(crate) fn lookup_for_setattr(&self, name: &[u8], thread: u32) -> Option<Attr> {
        let ino = *self.files()?.names.get(name)?;
        if !sets_attributes(thread) {
            return None;
        }
        let mut files = self.files()?;
        let file = files.all.get_mut(&ino).filter(|file| file.is_recent())?;
        file.is_being_set = true;
        Some(file.attr.clone())
    }

    /// Returns the attributes that a job file had before its submission removed it. Returns `None` unless a
    /// copy tool is in the middle of setting the file's attributes.
    pub(crate) fn being_set(&self, ino: Ino) -> Option<Attr> {
        self.files()?
            .all
            .get(&ino)
            .filter(|file| file.is_recent() && file.is_being_set)
            .map(|file| file.attr.clone())
    }

    /// Pretends to apply a setattr to a job file that was just submitted and removed, and returns the file's
    /// former attributes. Returns `None` for any other file. Also returns `None` for a truncation, which
    /// needs the file to exist.
    pub(crate) fn set(&self, ino: Ino, set: &SetAttr) -> Option<Attr> {
        let mut files = self.files()?;
        let file = files.all.get_mut(&ino).filter(|file| file.is_recent() && set.size.is_none())?;
        file.is_being_set = set.mode.is_none();
        Some(file.attr.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attribute_setting_syscalls_are_recognized() {
        let call = |number: libc::c_long, flags: i32| {
            is_setter(&format!("{number} 0xffffff9c 0x7ffe {flags:#x} 0x0 0x0 0x0 0x7ffd 0x7f10\n"))
        };
        assert!(call(libc::SYS_fchmodat, 0o755) && call(libc::SYS_utimensat, 0));
        assert!(call(libc::SYS_openat, libc::O_PATH | libc::O_NOFOLLOW));
        assert!(!call(libc::SYS_openat, libc::O_WRONLY | libc::O_CREAT) && !call(libc::SYS_statx, 0));
        assert!(!is_setter("running\n") && !is_setter("-1 0x7ffd 0x7f10\n"));
    }
}
