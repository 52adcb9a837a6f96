//! Chooses the cores of a task that has a CPU limit. Libraries size their thread pools by a process's CPU affinity, and
//! Linux allocates memory on the NUMA node where a thread runs, which should be the node of the task's GPUs.
//!
//! A *core* is a logical CPU, as in a job's key `cpus`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::{fs, io};

use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

use crate::{Sandbox, Task};

#[derive(Debug)]
struct Core {
    number: usize,
    numa_node: Option<u32>,
    /// The lowest number among the cores that share a physical core with this core.
    physical: usize,
}

impl Core {
    /// A container may hide the topology. Each core then counts as a physical core on the same node.
    fn read(number: usize) -> Self {
        let dir = format!("/sys/devices/system/cpu/cpu{number}");
        let mut entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let numa_node =
            entries.find_map(|entry| entry.file_name().to_str()?.strip_prefix("node")?.parse().ok());
        let siblings = fs::read_to_string(dir + "/topology/thread_siblings_list").unwrap_or_default();
        let physical = siblings.split([',', '-', '\n']).next().and_then(|first| first.parse().ok());
        Self { number, numa_node, physical: physical.unwrap_or(number) }
    }
}

/// The cores that the launcher may give to tasks.
#[derive(Debug)]
pub(crate) struct Topology(Vec<Core>);

impl Topology {
    pub(crate) fn read() -> io::Result<Self> {
        let usable = sched_getaffinity(None)?;
        Ok(Self((0..CpuSet::MAX_CPU).filter(|&core| usable.is_set(core)).map(Core::read).collect()))
    }

    /// Returns the cores for a task, or none if it may use all. `taken` lists the cores of the other running tasks.
    pub(crate) fn assign(&self, task: &Task, taken: &[usize]) -> Vec<usize> {
        let count = task.cpu_milli.map_or(usize::MAX, |milli| milli.div_ceil(1000) as usize);
        if count >= self.0.len() || task.sandbox == Sandbox::Light {
            return Vec::new();
        }
        let nodes: Vec<_> = task.gpus.iter().filter_map(|gpu| gpu.numa_node).collect();
        self.choose(count, &nodes, taken, task.attempt.job as usize)
    }

    /// Divides `count` cores among `nodes`, or takes them from the emptiest node. A free core of another node is better
    /// than a shared core. `offset` breaks ties, so that several launchers on one machine do not all start at core 0.
    fn choose(&self, count: usize, nodes: &[u32], taken: &[usize], offset: usize) -> Vec<usize> {
        let (mut load, mut physical_load, mut free) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        taken.iter().for_each(|&number| *load.entry(number).or_insert(0) += 1);
        for core in &self.0 {
            let tasks: u32 = *load.entry(core.number).or_insert(0);
            *physical_load.entry(core.physical).or_insert(0) += tasks;
            *free.entry(core.numa_node).or_insert(0) += u32::from(tasks == 0);
        }
        let emptiest = free.into_iter().min_by_key(|&(_, free)| Reverse(free)).and_then(|(node, _)| node);
        let mut left: Vec<_> = self.0.iter().collect();
        left.rotate_left(offset % self.0.len());
        let take = |nth: usize| {
            let node = nodes.get(nth * nodes.len() / count).copied().or(emptiest);
            let cost =
                |core: &Core| (load[&core.number], core.numa_node != node, physical_load[&core.physical]);
            let core = left.remove((0..left.len()).min_by_key(|&at| cost(left[at]))?);
            physical_load.entry(core.physical).and_modify(|tasks| *tasks += 1);
            Some(core.number)
        };
        (0..count).filter_map(take).collect()
    }
}

/// Restricts a thread, or the calling thread, to `cores`. Does nothing if that list is empty.
pub(crate) fn pin(thread: Option<Pid>, cores: &[usize]) -> io::Result<()> {
    let mut set = CpuSet::new();
    cores.iter().for_each(|&core| set.set(core));
    match (!cores.is_empty()).then(|| sched_setaffinity(thread, &set)) {
        // The cores have gone offline or left the container, or the thread has exited. The CPU quota still applies.
        None | Some(Err(rustix::io::Errno::INVAL | rustix::io::Errno::SRCH)) => Ok(()),
        Some(pinned) => Ok(pinned?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_are_free_near_the_gpus_and_on_separate_physical_cores() {
        // Node 0 has the physical cores 0 and 1, and node 1 has 2 and 3. Cores 4 to 7 are their second threads.
        let core = |number| Core { number, numa_node: Some((number % 4 / 2) as u32), physical: number % 4 };
        let topology = Topology((0..8).map(core).collect());
        let choose = |count, nodes, taken| topology.choose(count, nodes, taken, 0);
        assert_eq!(choose(3, &[1], &[]), [2, 3, 6]);
        assert_eq!(choose(4, &[0, 1], &[]), [0, 1, 2, 3]);
        assert_eq!(choose(2, &[1], &[2, 3, 6]), [7, 0]);
        assert_eq!(choose(2, &[], &[0]), [2, 3]);
        assert_eq!(choose(2, &[0], &[0, 1, 2, 3, 4, 5, 6]), [7, 0]);
    }
}
