//! Switches the user and groups with which the console accesses files. Linux performs the permission checks,
//! so this module contains no access rules.

use crate::jobs::now;
use rustix::process::{Gid, Uid, chdir, geteuid};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::io::{self, ErrorKind};
use std::process::{Command, Stdio};
use std::thread;

pub(crate) use kos_types::NOBODY;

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

    /// Looks up a user's current groups by running the `id` command, which also consults directory services
    /// such as LDAP. Fails if the account is missing or locked.
    pub(crate) fn look_up(uid: u32) -> io::Result<Self> {
        if !geteuid().is_root() {
            // Skip the lookup if this process is not root. Such a process cannot change its groups, and
            // already has the groups of its own user.
            return Ok(Self::without_groups(uid));
        }
        let output = Command::new("id").args(["-G", &uid.to_string()]).stdin(Stdio::null()).output()?;
        let groups = String::from_utf8_lossy(&output.stdout);
        match groups.split_whitespace().map(str::parse).collect::<Result<Vec<u32>, _>>() {
            Ok(groups) if output.status.success() && !groups.is_empty() => {
                refuse_locked(uid).map(|()| Self { uid, groups })
            }
            _ => Err(io::Error::new(
                ErrorKind::PermissionDenied,
                format!("user {uid} has no account on this machine"),
            )),
        }
    }

    /// Runs `work` in a new thread that has this user's ID and groups. The thread is never reused, so no
    /// other work runs with those credentials.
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

/// Fails if the shadow database says that an account is locked. Root is exempt, because systems that rely on
/// sudo lock its password.
fn refuse_locked(uid: u32) -> io::Result<()> {
    if uid == 0 {
        return Ok(());
    }
    let user = database_entry("passwd", &uid.to_string())?;
    let shadow = database_entry("shadow", user.split(':').next().unwrap_or_default())?;
    if is_locked(&shadow, now() / 86_400) {
        let why = format!("the account of user {uid} is locked or has expired");
        return Err(io::Error::new(ErrorKind::PermissionDenied, why));
    }
    Ok(())
}

/// Returns a line of a system database, or an empty string if it has no such key.
fn database_entry(database: &str, key: &str) -> io::Result<String> {
    const NO_SUCH_KEY: i32 = 2;
    let output = Command::new("getent").args(["--", database, key]).stdin(Stdio::null()).output()?;
    match output.status.code() {
        Some(0 | NO_SUCH_KEY) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        _ => Err(io::Error::other(format!("`getent {database}` failed: {}", output.status))),
    }
}

/// Returns whether a shadow(5) line describes an expired account or a locked password. A locked password is a
/// hash with `!` in front. A `!` without a hash does not count: it means that no password was ever set, which
/// is usual for users with SSH keys.
fn is_locked(shadow: &str, today: u64) -> bool {
    let field = |nth| shadow.split(':').nth(nth).unwrap_or_default();
    let (password, expires) = (field(1), field(7).parse::<u64>());
    (password.starts_with('!') && !password.trim_matches(['!', '*']).is_empty())
        || expires.is_ok_and(|day| day <= today)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_and_expired_accounts_differ_from_those_without_a_password() {
        for line in ["a:!$y$hash:1:0:9:7:::", "a:!:1:0:9:7::1:", "a:$y$hash:1:0:9:7::100:"] {
            assert!(is_locked(line, 100), "{line}");
        }
        for line in ["", "a:!:1:0:9:7:::", "a:!*:1::::::", "a:*:1::::::", "a:$y$hash:1:0:9:7::101:"] {
            assert!(!is_locked(line, 100), "{line}");
        }
    }
}
