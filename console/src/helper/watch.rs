//! Stops the console if the kosfs daemon disappears without a `kos down` command. The checks read `/proc`.
//! They never access the kosfs mount, because an access would keep the mount busy.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the mount may be absent before the console exits. An upgrade can unmount it briefly.
const UNMOUNTED_TIMEOUT: Duration = Duration::from_secs(10);
/// The names of the executables that serve mounts.
const SERVERS: [&[u8]; 2] = [b"fabricd", b"mount.kosfs"];

/// Exits the process once the data directory is gone, the filesystem is unmounted, or no process is left that
/// could serve the mount.
pub(super) fn exit_with_node(mount: &Path, state: &Path) {
    let (mut seen, mut server) = (Instant::now(), None);
    while seen.elapsed() < UNMOUNTED_TIMEOUT && !matches!(state.try_exists(), Ok(false)) {
        thread::sleep(POLL_INTERVAL);
        // Look for a running FUSE server process, in addition to checking the mount table. A mount stays in
        // the table after its server has died, for as long as any process remains in the mount namespace.
        server = server.filter(|known: &PathBuf| is_mount_server(known)).or_else(find_server);
        if server.is_some() && is_mounted(mount) {
            seen = Instant::now();
        }
    }
    std::process::exit(0);
}

fn find_server() -> Option<PathBuf> {
    fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path()).find(|process| is_mount_server(process))
}

/// Returns whether a process runs one of the `SERVERS` and is in the same mount namespace as the console.
/// `process` is the path `/proc/PID`.
fn is_mount_server(process: &Path) -> bool {
    let words = fs::read(process.join("cmdline")).unwrap_or_default();
    let program = words.split(|&byte| byte == 0).next().unwrap_or_default();
    SERVERS.iter().any(|server| program.ends_with(server))
        && fs::read_link(process.join("ns/mnt")).ok() == fs::read_link("/proc/self/ns/mnt").ok()
}

fn is_mounted(mount: &Path) -> bool {
    kos_types::mounts::all().map_or(true, |table| table.iter().any(|entry| entry.point == mount))
}
