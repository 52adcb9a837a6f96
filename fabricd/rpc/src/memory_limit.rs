//! Finds out how much memory this process may use.

use std::path::Path;

/// Returns the cgroup memory limit that applies to this process, for example in a container. It is the lowest
/// limit among the process's cgroup and that cgroup's ancestors.
#[must_use]
pub fn cgroup_memory_limit() -> Option<u64> {
    const GROUPS: &str = "/sys/fs/cgroup";
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let own = Path::new(GROUPS).join(own);
    let above = own.ancestors().take_while(|group| group.starts_with(GROUPS));
    let limit = |group: &Path| std::fs::read_to_string(group.join("memory.max")).ok()?.trim().parse().ok();
    above.filter_map(limit).min()
}
