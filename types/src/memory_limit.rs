//! Finds out how much memory this process may use.

use std::path::Path;

/// Returns the machine's memory in bytes, or this process's cgroup limit if that is lower.
#[must_use]
pub fn usable_memory() -> u64 {
    machine_memory().min(cgroup_memory_limit().unwrap_or(u64::MAX))
}

/// Returns the machine's main memory in bytes. On NVIDIA's Grace, Linux also counts the memory of the GPUs, as NUMA
/// nodes without processors.
#[must_use]
pub fn machine_memory() -> u64 {
    let machine = rustix::system::sysinfo();
    (machine.totalram * u64::from(machine.mem_unit))
        .min(processor_memory("/sys/devices/system/node".as_ref()).unwrap_or(u64::MAX))
}

/// Returns the memory of the NUMA nodes that have processors, if any other node exists.
fn processor_memory(nodes: &Path) -> Option<u64> {
    let describe = |node: std::fs::DirEntry| {
        let read = |name| std::fs::read_to_string(node.path().join(name)).ok();
        let kib: u64 = read("meminfo")?.split_once("MemTotal:")?.1.split_whitespace().next()?.parse().ok()?;
        Some((!read("cpulist")?.trim().is_empty()).then_some(kib << 10))
    };
    let sizes: Vec<_> = std::fs::read_dir(nodes).ok()?.flatten().filter_map(describe).collect();
    Some(sizes.iter().flatten().sum()).filter(|&bytes| bytes > 0 && sizes.contains(&None))
}

/// Returns the cgroup memory limit that applies to this process, for example in a container. It is the lowest
/// limit among the process's cgroup and that cgroup's ancestors.
fn cgroup_memory_limit() -> Option<u64> {
    const GROUPS: &str = "/sys/fs/cgroup";
    let groups = crate::procfs::read("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let own = Path::new(GROUPS).join(own);
    let above = own.ancestors().take_while(|group| group.starts_with(GROUPS));
    let limit = |group: &Path| std::fs::read_to_string(group.join("memory.max")).ok()?.trim().parse().ok();
    above.filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn nodes_without_processors_are_left_out() {
        let nodes = tempfile::tempdir().expect("a directory");
        for (node, cpus, expected) in [(0, "0-71\n", None), (1, "72-143\n", None), (2, "\n", Some(20 << 10))]
        {
            let dir = nodes.path().join(format!("node{node}"));
            fs::create_dir(&dir).and_then(|()| fs::write(dir.join("cpulist"), cpus)).expect("cpulist");
            fs::write(dir.join("meminfo"), format!("Node {node} MemTotal:    10 kB\n")).expect("meminfo");
            assert_eq!(super::processor_memory(nodes.path()), expected);
        }
    }
}
