//! What the jobs' tree takes: directories that all users share, and the names and files that may be dropped there.

use std::time::Duration;

use kos_types::{
    Attr, Error, FileKind, Ino, JOBS, JOBS_BY_NAME, JOBS_REJECTED, JOBS_VIEWS, Kind, Result, Submitter,
    limits,
};

/// Longest name of a dropped file: `rejected/NAME.error` must be a name.
const NAME_BYTES_MAX: usize = limits::NAME_BYTES_MAX - ".error".len();
const SUID_SGID: u32 = 0o6000;
/// Anybody who may write a job's file decides what its owner runs.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// How long the kernel may cache names of a directory: not at all where the fabric changes them itself.
pub(crate) fn names_ttl(dir: Ino, ttl: Duration) -> Duration {
    if is_ours(dir) { Duration::ZERO } else { ttl }
}

/// Whether a directory is one of the jobs' tree that all users share.
pub(crate) fn is_ours(dir: Ino) -> bool {
    matches!(dir, JOBS | JOBS_BY_NAME | JOBS_REJECTED) || JOBS_VIEWS.iter().any(|&(_, view)| view == dir)
}

/// Names that editors and copiers use before the real one.
pub(crate) fn is_ignored(name: &[u8]) -> bool {
    name.starts_with(b".") || [&b"~"[..], b".tmp", b".part"].iter().any(|end| name.ends_with(end))
}

/// The error of what the jobs' tree refuses.
pub(crate) fn not_permitted(why: &str) -> Error {
    Error::new(Kind::NotPermitted, why)
}

/// Whether such an inode may be made in a directory, and the mode bits it may have.
pub(crate) fn check_place(dir: Ino, kind: FileKind, mode: u32) -> Result<u32> {
    if !is_ours(dir) {
        return Ok(mode);
    }
    if dir != JOBS || kind != FileKind::File || mode & SUID_SGID != 0 {
        return Err(not_permitted("jobs: only regular files can be submitted, directly into jobs/"));
    }
    Ok(mode & !WRITABLE_BY_OTHERS)
}

/// Whether a file may be dropped under a name.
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

/// Whether a file may run as `submitter`: it is his, and nobody else can have written it.
pub(crate) fn check_file(attr: &Attr, submitter: &Submitter) -> Result<()> {
    if attr.uid != submitter.uid {
        return Err(not_permitted("the file belongs to another user: copy it instead"));
    }
    if attr.kind != FileKind::File || attr.mode & SUID_SGID != 0 {
        return Err(not_permitted("a job file must be a regular file without the setuid and setgid bits"));
    }
    // A group with its user's own number is his alone, as distributions make one for each user.
    let by_others = if attr.gid == attr.uid { 0o002 } else { WRITABLE_BY_OTHERS };
    if attr.mode & by_others != 0 {
        return Err(not_permitted("other users can write to the job file: run chmod go-w on it"));
    }
    Ok(())
}
