//! Tells the kosfs mount which files a job may modify. Landlock stops the job from opening other files, but
//! not from changing their mode, owner, timestamps or extended attributes.

use std::io;

use rustix::fs::{Mode, OFlags, XattrFlags, fstat, open, setxattr};

use super::users::as_submitter;
use super::{Site, mounts, step};
use crate::Task;

/// The extended attribute that sets the restriction. Its value lists the inode numbers of the writable files
/// and directories.
const CONFINE: &str = "user.kos.confine";

/// Makes the mount reject changes from this mount namespace, except under the task's own directory and its
/// `writes`.
pub(super) fn hold(site: &Site, task: &Task) -> io::Result<()> {
    if !mounts::of_this_filesystem()?.contains(&site.mount) {
        return Ok(());
    }
    let home = open(&task.home, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let mut own = vec![fstat(step("home", home)?)?.st_ino.to_string()];
    for path in &task.writes {
        let region = site.region(path)?;
        own.push(fstat(as_submitter(task, || region.open(site))?)?.st_ino.to_string());
    }
    step("regions", setxattr(&site.mount, CONFINE, own.join(" ").as_bytes(), XattrFlags::empty()))
}
