//! As whom files are touched. The kernel decides what he may: nothing here knows any rule about it.

use rustix::process::{Gid, Uid, chdir, geteuid};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::io::{self, ErrorKind};
use std::process::{Command, Stdio};
use std::thread;

/// Whom the kernel takes for nobody, unless it is told otherwise.
pub(crate) const NOBODY: u32 = 65534;

/// Gives up root's rights for good, where it has them. Before there is a second thread, which would keep them.
pub(crate) fn give_up() -> io::Result<()> {
    // Not to keep a directory of the caller's busy.
    chdir("/")?;
    if geteuid().is_root() {
        let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
        set_thread_groups(&[])?;
        set_thread_res_gid(gid, gid, gid)?;
        set_thread_res_uid(uid, uid, uid)?;
    }
    Ok(set_no_new_privs(true)?)
}

/// A user with his groups.
#[derive(Debug, Clone)]
pub(crate) struct Rights {
    uid: u32,
    /// His own one first.
    groups: Vec<u32>,
}

impl Rights {
    /// Enough for what he owns.
    pub(crate) fn without_groups(uid: u32) -> Self {
        Self { uid, groups: vec![NOBODY] }
    }

    /// As this machine knows him now. `id` asks directory services, too.
    pub(crate) fn of(uid: u32) -> io::Result<Self> {
        if !geteuid().is_root() {
            // This process has his groups, and can take no others.
            return Ok(Self::without_groups(uid));
        }
        let said = Command::new("id").args(["-G", &uid.to_string()]).stdin(Stdio::null()).output()?;
        let groups = String::from_utf8_lossy(&said.stdout);
        match groups.split_whitespace().map(str::parse).collect::<Result<Vec<u32>, _>>() {
            Ok(groups) if said.status.success() && !groups.is_empty() => Ok(Self { uid, groups }),
            _ => Err(io::Error::new(
                ErrorKind::PermissionDenied,
                format!("user {uid} has no account on this machine"),
            )),
        }
    }

    /// Does something in a thread that has these rights and no others, and ends with it.
    pub(crate) fn act<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        thread::scope(|scope| {
            let acts = thread::Builder::new().spawn_scoped(scope, || self.take().map(|()| work()))?;
            acts.join().map_err(|_panic| {
                io::Error::other("internal error in the console; see log/console.log in the data directory")
            })?
        })
    }

    fn take(&self) -> io::Result<()> {
        let own = geteuid();
        if !own.is_root() {
            let is_own = own.as_raw() == self.uid;
            return if is_own { Ok(()) } else { Err(ErrorKind::PermissionDenied.into()) };
        }
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        set_thread_groups(&groups)?;
        // The effective ones alone, which files go by: with the real one he could send this process signals.
        set_thread_res_gid(Gid::ROOT, groups[0], Gid::ROOT)?;
        Ok(set_thread_res_uid(Uid::ROOT, Uid::from_raw(self.uid), Uid::ROOT)?)
    }
}
