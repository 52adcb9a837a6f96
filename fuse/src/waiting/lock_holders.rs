//! Checks in /proc whether a process has certain kosfs files open. After the mount has lost a file lock, it
//! uses this to find the processes that may still rely on that lock.

use std::collections::HashSet;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, thread};

use kos_types::Ino;

/// The time limit for examining all processes. Reading a process's mappings blocks while that process waits for
/// this mount in a call that changes its mappings.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Finds the processes that have one of the `locked` files open, and returns the inode numbers of all files that
/// they have open or mapped. Returns `None` if the search fails or finds no such process.
pub(super) fn files_of_holders(locked: HashSet<Ino>) -> Option<HashSet<Ino>> {
    let search = move || {
        let processes = fs::read_dir("/proc")
            .ok()?
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let mut files = HashSet::new();
        for process in processes.filter(|&process| has_open(process, |ino| locked.contains(&ino))) {
            has_open(process, |ino| {
                files.insert(ino);
                false
            });
            let maps = fs::read(format!("/proc/{process}/maps")).ok()?;
            files.extend(String::from_utf8_lossy(&maps).lines().filter_map(shared_inode));
        }
        (!files.is_empty()).then_some(files)
    };
    let (sender, found) = mpsc::channel();
    // The send fails only after the timeout.
    thread::Builder::new().name("lock-holders".into()).spawn(move || drop(sender.send(search()))).ok()?;
    found.recv_timeout(SEARCH_TIMEOUT).ok()?
}

/// Returns the inode number in a line of /proc/PID/maps, if the mapping is shared.
fn shared_inode(line: &str) -> Option<Ino> {
    let mut fields = line.split_whitespace();
    fields.nth(1).filter(|permissions| permissions.ends_with('s'))?;
    fields.nth(2)?.parse().ok().map(Ino)
}

/// Whether a process has a matching kosfs file open. `thread` is the ID of any thread of the process, and
/// `is_wanted` decides which inodes match. Returns false if the process is not visible in /proc.
pub(super) fn has_open(thread: u32, mut is_wanted: impl FnMut(Ino) -> bool) -> bool {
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
    let mounts = kos_types::mounts::all_of(thread).unwrap_or_default();
    mounts.iter().any(|mount| mount_id.parse() == Ok(mount.id) && mount.is_kosfs())
}
