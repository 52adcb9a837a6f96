//! Handles `--tier-ram`, the size of the memory tier. The memory tier is the tmpfs in which a node keeps file
//! data in RAM. This module chooses the size, remembers it for later starts, and resizes a tier that is in
//! use.

use rustix::mount::{MountFlags, mount_remount};

use crate::cli::{self, Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::process::daemon::DaemonProcess;
use crate::process::mounts;

/// The file in the data directory that stores the last `--tier-ram` value, in bytes.
const REMEMBERED: &str = "tier-ram";
/// The source that the mount table shows for a memory tier.
const SOURCE: &str = "kosfs-ram";

/// Returns how many bytes of RAM each storage node on this machine may use for file data. The first two
/// arguments are the data directories of those nodes. The machine's total is divided equally among them.
///
/// The total is chosen as follows:
/// 1. If the user passed `--tier-ram` (the argument `given`), that value is used. It is also stored for later
///    starts, and applied to running nodes.
/// 2. Otherwise the stored value is used, if there is one.
/// 3. Otherwise the total is a quarter of the available memory.
pub(crate) fn size(data_dir: &DataDir, others: &[DataDir], given: Option<u64>) -> Outcome<u64> {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let limit = kos_types::usable_memory();
    let nodes = 1 + others.len() as u64;
    let Some(bytes) = given else {
        let default = || memory(&meminfo, "MemAvailable:").map(|bytes| bytes.min(limit) / 4);
        let unknown = || Failure::new("cannot determine the available memory; give --tier-ram SIZE");
        return Ok(remembered(data_dir)?.or_else(default).ok_or_else(unknown)? / nodes);
    };
    if let Some(warning) = size_warning(bytes, memory(&meminfo, "MemTotal:").map(|total| total.min(limit))) {
        cli::print_error(warning);
    }
    if remembered(data_dir).ok().flatten() != Some(bytes) {
        let written = data_dir.write(REMEMBERED, format!("{bytes}\n").as_bytes());
        written.map_err(|error| Failure::io("write to", &data_dir.path, &error))?;
    }
    if rustix::process::geteuid().is_root() {
        std::iter::once(data_dir).chain(others).try_for_each(|node| resize(node, bytes / nodes))?;
    } else if bytes > 0 {
        cli::print_error(
            "--tier-ram: only a node that runs as root has a memory tier; all data is stored on disk",
        );
    }
    Ok(bytes / nodes)
}

/// Whether `bytes` differs from a size that an earlier start has stored.
pub(crate) fn is_new_size(data_dir: &DataDir, bytes: u64) -> bool {
    remembered(data_dir).is_ok_and(|stored| stored.is_some_and(|stored| stored != bytes))
}

fn remembered(data_dir: &DataDir) -> Outcome<Option<u64>> {
    let path = data_dir.path.join(REMEMBERED);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(|error| Failure::io("read", &path, &error))?,
    };
    let damaged =
        |_| Failure::new(format!("{} does not contain a size; give --tier-ram SIZE", path.display()));
    text.trim().parse().map(Some).map_err(damaged)
}

/// Whether the node's memory tier is mounted. It stays mounted when the daemon is killed.
pub(crate) fn is_mounted(data_dir: &DataDir) -> Outcome<bool> {
    let table =
        mounts::table().map_err(|error| Failure::new(format!("cannot read the table of mounts: {error}")))?;
    let dir = data_dir.path.join("ram");
    Ok(table.iter().any(|mount| mount.point == dir && mount.source == SOURCE))
}

/// Resizes a node's memory tier. If that is not possible now, tells the user why, and that the new size
/// applies after a restart.
fn resize(data_dir: &DataDir, bytes: u64) -> Outcome<()> {
    let later =
        |why: &str| print_line(format_args!("{why}; the new size applies after `kos down` and `kos up`"));
    if !is_mounted(data_dir)? {
        if bytes > 0
            && (DaemonProcess::find(data_dir)?.is_some() || DaemonProcess::find_store(data_dir)?.is_some())
        {
            later("the node was started without a memory tier");
        }
        return Ok(());
    }
    let dir = data_dir.path.join("ram");
    let tier = rustix::fs::statvfs(&dir).map_err(|errno| Failure::io("access", &dir, &errno.into()))?;
    let (blocks, used) = (bytes.div_ceil(tier.f_frsize), tier.f_blocks - tier.f_bfree);
    let mib = |blocks: u64| (blocks * tier.f_frsize) >> 20;
    if blocks == tier.f_blocks {
        return Ok(());
    }
    // Postpone the resize if the tier holds more data than the new size allows. Also postpone a size of 0,
    // which tmpfs would treat as unlimited.
    if blocks == 0 || blocks < used {
        later(&format!(
            "the memory tier stays at {} MiB, of which {} MiB are in use",
            mib(tier.f_blocks),
            mib(used)
        ));
        return Ok(());
    }
    let remount = |more: &str| {
        mount_remount(
            &dir,
            MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOEXEC,
            format!("size={bytes}{more}"),
        )
    };
    // Retry with `noswap`. If the tmpfs was mounted with that option, some kernels refuse a remount that
    // omits it.
    remount("")
        .or_else(|_| remount(",noswap"))
        .map_err(|errno| Failure::io("resize", &dir, &errno.into()))?;
    print_line(format_args!(
        "resized the memory tier from {} MiB to {} MiB",
        mib(tier.f_blocks),
        mib(blocks)
    ));
    Ok(())
}

fn size_warning(bytes: u64, total: Option<u64>) -> Option<String> {
    match total {
        _ if (1..1 << 20).contains(&bytes) => Some(format!(
            "--tier-ram: {bytes} bytes is too small to hold data; for {bytes} MiB, write {bytes}M"
        )),
        Some(total) if bytes > total => Some(format!(
            "--tier-ram: {} MiB is more than the {} MiB of RAM in this machine",
            bytes >> 20,
            total >> 20
        )),
        _ => None,
    }
}

fn memory(meminfo: &str, key: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Unmounts the tmpfs in which the node keeps data in RAM (the memory tier). A killed daemon leaves it
/// mounted.
pub(crate) fn unmount_memory_tier(data_dir: &DataDir) -> Outcome<()> {
    if is_mounted(data_dir)? {
        let ram = data_dir.path.join("ram");
        // Unmount lazily, because programs may still be reading sealed files directly from this tmpfs. The
        // memory of those files is freed when the programs close them.
        rustix::mount::unmount(&ram, rustix::mount::UnmountFlags::DETACH)
            .map_err(|errno| Failure::io("unmount", &ram, &errno.into()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn available_memory_is_read_in_bytes() {
        assert_eq!(
            memory("MemTotal:  10 kB\nMemAvailable:    4096 kB\n", "MemAvailable:"),
            Some(4096 * 1024)
        );
        assert_eq!(memory("MemTotal:  10 kB\n", "MemAvailable:"), None);
        assert_eq!(memory("MemAvailable: many kB\n", "MemAvailable:"), None);
    }

    #[test]
    fn implausible_sizes_cause_warning() {
        let warning = |bytes| size_warning(bytes, Some(8 << 30)).unwrap_or_default();
        assert_eq!(warning(512), "--tier-ram: 512 bytes is too small to hold data; for 512 MiB, write 512M");
        assert_eq!(
            warning(100 << 30),
            "--tier-ram: 102400 MiB is more than the 8192 MiB of RAM in this machine"
        );
        assert_eq!([0, 1 << 20, 8 << 30].map(warning), [""; 3]);
    }
}
