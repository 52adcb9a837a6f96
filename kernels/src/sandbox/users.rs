//! Switches a job's process to the submitting user, and drops the capabilities that could affect the rest of
//! the machine.
#![expect(
    unsafe_code,
    reason = "no safe wrapper creates a user namespace, or sets the filesystem user and group IDs"
)]

use std::fs;
use std::io;

use rustix::thread::{
    CapabilitySet, Gid, Uid, UnshareFlags, remove_capability_from_bounding_set, set_thread_groups,
    set_thread_res_gid, set_thread_res_uid, unshare_unsafe,
};

use crate::Task;

/// The capabilities that root's jobs retain: managing any user's files, changing user, sending signals and
/// binding low ports.
const RETAINED_CAPABILITIES: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::NET_BIND_SERVICE);

/// Like [`switch_user`], and also drops the capabilities that no job may regain.
pub(super) fn become_submitter(task: &Task) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return switch_user(task);
    }
    for capability in (0..64).map(|number| CapabilitySet::from_bits_retain(1 << number)) {
        if RETAINED_CAPABILITIES.contains(capability) {
            continue;
        }
        match remove_capability_from_bounding_set(capability) {
            // EINVAL means that the number is beyond the last capability that Linux knows.
            Err(rustix::io::Errno::INVAL) => break,
            other => other?,
        }
    }
    switch_user(task)
}

/// Permanently switches to the task's user and groups. A non-root launcher cannot switch users, so this fails
/// for any task of another user.
pub(super) fn switch_user(task: &Task) -> io::Result<()> {
    let (uid, own) = (Uid::from_raw(task.uid), rustix::process::geteuid());
    if !own.is_root() {
        return if own == uid { Ok(()) } else { Err(rustix::io::Errno::PERM.into()) };
    }
    let (gid, groups) = (Gid::from_raw(task.gid), task.groups.iter().map(|&gid| Gid::from_raw(gid)));
    set_thread_groups(&groups.collect::<Vec<_>>())?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}

/// Runs `look_up` with the submitter's filesystem IDs and groups, so that directory permissions apply. The
/// process must have only one thread.
pub(super) fn as_submitter<T>(task: &Task, look_up: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let own = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    if own.0 != 0 || task.uid == 0 {
        return look_up();
    }
    let set_fs_ids = |groups: &[u32], (uid, gid): (u32, u32)| {
        let groups: Vec<_> = groups.iter().map(|&gid| Gid::from_raw(gid)).collect();
        set_thread_groups(&groups)?;
        // SAFETY: these calls change only the IDs used for file access. They return the previous IDs, and
        // cannot fail for root.
        unsafe {
            libc::setfsgid(gid);
            libc::setfsuid(uid);
        }
        io::Result::Ok(())
    };
    set_fs_ids(&task.groups, (task.uid, task.gid))?;
    let found = look_up();
    set_fs_ids(&[], own)?;
    found
}

/// Enters a user namespace that maps only the current user, so that a non-root launcher can create other
/// namespaces. Job programs lose the resulting capabilities at exec.
pub(super) fn enter_user_namespace() -> io::Result<()> {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    // SAFETY: the descriptor table is not unshared, and the process has only one thread.
    unsafe { unshare_unsafe(UnshareFlags::NEWUSER) }?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {uid} 1"))?;
    fs::write("/proc/self/gid_map", format!("{gid} {gid} 1"))
}
