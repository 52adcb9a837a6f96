//! Switches the user and groups with which the console accesses files. Linux performs the permission checks,
//! so this module contains no access rules.

use rustix::process::{Gid, Uid, chdir, geteuid};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::io::{self, ErrorKind};
use std::process::{Command, Stdio};
use std::thread;

/// The user and group ID of `nobody`, which is also Linux's default overflow ID.
pub(crate) const NOBODY: u32 = 65534;

/// Permanently drops root privileges, if the process has them. Call this before starting any other thread,
/// because it affects only the calling thread.
pub(crate) fn drop_privileges() -> io::Result<()> {
    // Leave the inherited working directory, so that its filesystem is not kept busy.
    chdir("/")?;
    if geteuid().is_root() {
        let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
        set_thread_groups(&[])?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
    }
    Ok(set_no_new_privs(true)?)
}

/// A user ID and that user's groups.
#[derive(Debug, Clone)]
pub(crate) struct UserCredentials {
    uid: u32,
    /// The user's group IDs, starting with the primary group.
    groups: Vec<u32>,
}

impl UserCredentials {
    /// Returns credentials without the user's groups. They suffice to access files that the user owns.
    pub(crate) fn without_groups(uid: u32) -> Self {
        Self { uid, groups: vec![NOBODY] }
    }

    /// Looks up a user's current groups. It runs `id`, which also consults directory services such as LDAP.
    pub(crate) fn look_up(uid: u32) -> io::Result<Self> {
        if !geteuid().is_root() {
            // An unprivileged process already has its user's groups, and cannot change them.
            return Ok(Self::without_groups(uid));
        }
        let output = Command::new("id").args(["-G", &uid.to_string()]).stdin(Stdio::null()).output()?;
        let groups = String::from_utf8_lossy(&output.stdout);
        match groups.split_whitespace().map(str::parse).collect::<Result<Vec<u32>, _>>() {
            Ok(groups) if output.status.success() && !groups.is_empty() => Ok(Self { uid, groups }),
            _ => Err(io::Error::new(
                ErrorKind::PermissionDenied,
                format!("user {uid} has no account on this machine"),
            )),
        }
    }

    /// Runs `work` in a new thread that has exactly these credentials. The thread is never reused.
    pub(crate) fn run_as<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        thread::scope(|scope| {
            let handle = thread::Builder::new().spawn_scoped(scope, || self.assume().map(|()| work()))?;
            handle.join().map_err(|_panic| {
                io::Error::other("internal error in the console; see log/console.log in the data directory")
            })?
        })
    }

    fn assume(&self) -> io::Result<()> {
        let own = geteuid();
        if !own.is_root() {
            let is_own = own.as_raw() == self.uid;
            return if is_own { Ok(()) } else { Err(ErrorKind::PermissionDenied.into()) };
        }
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        set_thread_groups(&groups)?;
        // Change only the effective IDs, which govern file access. Changing the real user ID would let the
        // user send signals to this process.
        set_thread_res_gid(Gid::ROOT, groups[0], Gid::ROOT)?;
        Ok(set_thread_res_uid(Uid::ROOT, Uid::from_raw(self.uid), Uid::ROOT)?)
    }
}
