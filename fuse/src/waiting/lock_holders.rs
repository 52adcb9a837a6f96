//! Checks in /proc whether a process has certain kosfs files open. After the mount has lost a file lock, it
//! uses this to find the processes that may still rely on that lock.

use std::fs;

use kos_types::Ino;

/// Whether a process has a matching kosfs file open. `thread` is the ID of any thread of the process, and
/// `is_wanted` decides which inodes match. Returns false if the process is not visible in /proc.
pub(super) fn has_open(thread: u32, is_wanted: impl Fn(Ino) -> bool) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{thread}/fdinfo")) else { return false };
    // Skip the entries in /proc that cannot be read. The process has just closed those descriptors.
    let mut descriptions = descriptors.flatten().filter_map(|entry| fs::read_to_string(entry.path()).ok());
    descriptions.any(|text| {
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let ino = field("ino:").and_then(|number| number.parse().ok());
        ino.is_some_and(|ino| is_wanted(Ino(ino))) && field("mnt_id:").is_some_and(|id| is_kosfs(thread, id))
    })
}

fn is_kosfs(thread: u32, mount_id: &str) -> bool {
    let mounts = fs::read_to_string(format!("/proc/{thread}/mountinfo")).unwrap_or_default();
    let line = mounts.lines().find(|line| line.split(' ').next() == Some(mount_id));
    let kind = line.and_then(|line| line.split_once(" - ")?.1.split(' ').next());
    kind.is_some_and(|kind| kind.ends_with(".kosfs"))
}
