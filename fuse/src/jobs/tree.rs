//! Rules for the shared directories under `jobs/`: which names and files may be submitted there.

use std::time::Duration;

use kos_types::{
    Attr, Dirent, Error, FileKind, Ino, JOBS, JOBS_BY_NAME, JOBS_REJECTED, JOBS_VIEWS, Kind, Result,
    Submitter, displaced_link_name, limits,
};

/// Maximum length of a job file's name, so that `rejected/NAME.error` is still a valid name.
const NAME_BYTES_MAX: usize = limits::NAME_BYTES_MAX - ".error".len();
const SUID_SGID: u32 = 0o6000;
/// The mode bits that give write access to the group and to others. A job file must not have these bits.
/// Otherwise another user could edit the file and run commands as its owner.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// Returns how long the kernel may cache names in `dir`. This is normally `ttl`. It is zero for `jobs/` and
/// its shared subdirectories, because the node changes their entries itself.
pub(crate) fn names_ttl(dir: Ino, ttl: Duration) -> Duration {
    if is_shared_job_dir(dir) { Duration::ZERO } else { ttl }
}

/// Whether `dir` is `jobs/` or one of its subdirectories that all users share.
pub(crate) fn is_shared_job_dir(dir: Ino) -> bool {
    matches!(dir, JOBS | JOBS_BY_NAME | JOBS_REJECTED) || JOBS_VIEWS.iter().any(|&(_, view)| view == dir)
}

/// Returns the name under which a user finds an entry of `jobs/by-name`, or `None` if the entry is another user's.
pub(crate) fn own_link_name(uid: u32, link: &Dirent) -> Option<&[u8]> {
    let hidden = displaced_link_name(uid, b"").unwrap_or_default();
    (link.attr.uid == uid).then(|| link.name.strip_prefix(&hidden[..]).unwrap_or(&link.name))
}

/// Whether the name looks like a temporary file of an editor or copy tool. Such files are not submitted as
/// jobs.
pub(crate) fn is_temporary_name(name: &[u8]) -> bool {
    name.starts_with(b".") || [&b"~"[..], b".tmp", b".part"].iter().any(|end| name.ends_with(end))
}

pub(crate) fn not_permitted(why: &str) -> Error {
    Error::new(Kind::NotPermitted, why)
}

/// Checks that an inode of this kind and mode may be created in `dir`, and returns the permitted mode bits.
pub(crate) fn check_create(dir: Ino, kind: FileKind, mode: u32) -> Result<u32> {
    if !is_shared_job_dir(dir) {
        return Ok(mode);
    }
    if dir != JOBS || kind != FileKind::File || mode & SUID_SGID != 0 {
        return Err(not_permitted("jobs: only regular files can be submitted, directly into jobs/"));
    }
    Ok(mode & !WRITABLE_BY_OTHERS)
}

/// Checks that `name` is valid for a job file.
pub(crate) fn check_name(name: &[u8]) -> Result<()> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Error::new(Kind::NameTooLong, "jobs: the name is too long"));
    }
    if name.iter().all(u8::is_ascii_digit) {
        return Err(Error::new(
            Kind::Invalid,
            "jobs: a number is reserved for a job ID; choose another name",
        ));
    }
    Ok(())
}

/// Checks that a job file may run as the submitting user. That user must own the file, and no other user may
/// have write access to it.
pub(crate) fn check_file(attr: &Attr, submitter: &Submitter) -> Result<()> {
    if attr.uid != submitter.uid {
        return Err(not_permitted("the file belongs to another user: copy it instead"));
    }
    if attr.kind != FileKind::File || attr.mode & SUID_SGID != 0 {
        return Err(not_permitted("a job file must be a regular file without the setuid and setgid bits"));
    }
    // Allow group write access if the file's group ID equals its owner's user ID. Such a group is assumed to
    // be the user's private group, which distributions create by default.
    let by_others = if attr.gid == attr.uid { 0o002 } else { WRITABLE_BY_OTHERS };
    if attr.mode & by_others != 0 {
        return Err(not_permitted("other users can write to the job file: run chmod go-w on it"));
    }
    Ok(())
}
