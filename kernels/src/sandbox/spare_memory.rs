//! The memory limit that all tasks without `mem` share.
//!
//! Before Linux kills a process for lack of memory, it evicts the code of all programs, and the machine stalls for long
//! enough to lose its leases. The shared limit makes Linux kill a task while memory is still available. The limit
//! follows the available memory, because the memory tier and other programs grow and shrink.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::with_context;

/// The tasks leave this fraction of the memory available, within the following bounds.
const HEADROOM_DIVISOR: u64 = 16;
const HEADROOM_BYTES_MIN: u64 = 128 << 20;
const HEADROOM_BYTES_MAX: u64 = 4 << 30;
/// The tasks may always use this fraction of the memory, so that a leak in another program does not kill small tasks.
const GUARANTEE_DIVISOR: u64 = 4;

/// The names that differ between the two versions of cgroups.
pub(super) struct MemoryFiles {
    pub(super) limit: &'static str,
    usage: &'static str,
    /// The keys in `memory.stat` of the page cache, which Linux can reclaim.
    cache: [&'static str; 2],
}

impl MemoryFiles {
    pub(super) const V1: Self = Self {
        limit: "memory.limit_in_bytes",
        usage: "memory.usage_in_bytes",
        cache: ["total_active_file", "total_inactive_file"],
    };
    pub(super) const V2: Self =
        Self { limit: "memory.max", usage: "memory.current", cache: ["active_file", "inactive_file"] };

    /// Returns the limit that the cgroup `tasks` should have now.
    pub(super) fn shared_limit(&self, tasks: &Path) -> io::Result<u64> {
        let usage = self.usage(tasks)?;
        let machine = Memory {
            total: kos_types::machine_memory(),
            available: field(&read(Path::new("/proc/meminfo"))?, "MemAvailable:")? << 10,
        };
        let mut limit = machine.limit(usage);
        // A container or a systemd service can have less memory than the machine.
        for group in tasks.ancestors().skip(1).take_while(|group| group.join("cgroup.procs").exists()) {
            if let Some(total) = self.limit(group)?.filter(|&total| total < machine.total) {
                let available = total.saturating_sub(self.usage(group)?.unreclaimable);
                limit = limit.min(Memory { total, available }.limit(usage));
            }
        }
        Ok(limit)
    }

    fn limit(&self, group: &Path) -> io::Result<Option<u64>> {
        match read(&group.join(self.limit)) {
            // The root of cgroup v2 has no such file.
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            Ok(text) if text.trim() == "max" => Ok(None),
            text => number(&text?).map(Some),
        }
    }

    fn usage(&self, group: &Path) -> io::Result<Usage> {
        let total = number(&read(&group.join(self.usage))?)?;
        let stat = read(&group.join("memory.stat"))?;
        let cache = self.cache.iter().map(|key| field(&stat, key)).sum::<io::Result<u64>>()?;
        Ok(Usage { total, unreclaimable: total.saturating_sub(cache) })
    }
}

/// A cgroup's memory usage in bytes.
#[derive(Clone, Copy)]
struct Usage {
    total: u64,
    unreclaimable: u64,
}

/// The memory of the machine or of a cgroup, in bytes. The page cache counts as available.
#[derive(Clone, Copy)]
struct Memory {
    total: u64,
    available: u64,
}

impl Memory {
    /// Returns the limit for tasks with this usage. The limit is never below the usage, because setting it would then
    /// block the launcher while Linux reclaims memory.
    fn limit(self, tasks: Usage) -> u64 {
        let headroom = (self.total / HEADROOM_DIVISOR).clamp(HEADROOM_BYTES_MIN, HEADROOM_BYTES_MAX);
        let reachable = (tasks.unreclaimable + self.available).min(self.total);
        reachable.saturating_sub(headroom).max(self.total / GUARANTEE_DIVISOR).max(tasks.total)
    }
}

fn read(path: &Path) -> io::Result<String> {
    with_context(&path.display().to_string(), fs::read_to_string(path))
}

fn number(text: &str) -> io::Result<u64> {
    text.trim().parse().map_err(|_| io::Error::other(format!("{text:?} is not an amount of memory")))
}

/// Returns the number on the line that starts with the word `key`.
fn field(text: &str, key: &str) -> io::Result<u64> {
    let value = text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|&word| word == key).and_then(|_| words.next())
    });
    number(value.ok_or_else(|| io::Error::other(format!("Linux does not report {key}")))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn limit_leaves_headroom_but_spares_small_tasks_and_present_usage() {
        let limit = |available, total, unreclaimable| {
            Memory { total: 16_000 * MIB, available: available * MIB }
                .limit(Usage { total: total * MIB, unreclaimable: unreclaimable * MIB })
                / MIB
        };
        assert_eq!(limit(12_000, 0, 0), 11_000);
        assert_eq!(limit(4000, 9000, 8000), 11_000);
        assert_eq!(limit(100, 50, 50), 4000);
        assert_eq!(limit(100, 9000, 9000), 9000);
    }

    #[test]
    fn limit_follows_enclosing_unified_cgroup() {
        let root = tempfile::tempdir().expect("a directory");
        let create = |name: &str, max: &str, current: u64, cache: u64| {
            let group = root.path().join(name);
            fs::create_dir(&group).expect("a directory");
            let stat = format!("inactive_file {}\nactive_file 0\n", cache * MIB);
            let current = (current * MIB).to_string();
            for (file, text) in [
                ("cgroup.procs", ""),
                ("memory.max", max),
                ("memory.current", &current),
                ("memory.stat", &stat),
            ] {
                fs::write(group.join(file), text).expect("a file");
            }
            group
        };
        create("slice", &(512 * MIB).to_string(), 300, 100);
        create("slice/service", "max\n", 300, 100);
        let tasks = create("slice/service/tasks", "max\n", 60, 10);
        assert_eq!(MemoryFiles::V2.shared_limit(&tasks).expect("a limit"), (512 - 150 - 128) * MIB);
    }
}
