//! Discovers the cores, memory, disks and GPUs that an agent offers to the scheduler.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use kos_kernels::{Gpu, HardwareSettings};
use kos_rpc::{first_dir, local_nodes};
use kos_types::{Error, Result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::agent_protocol::WorkerResources;
use crate::{gpus, machine};

/// One agent's part of a shared machine. The cores, memory and GPUs are divided into equal parts. The `total`
/// field is the count of parts, and the `number` field is this part's index, starting at 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MachineSlice {
    number: usize,
    total: usize,
}

impl FromStr for MachineSlice {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let wrong = || format!("{text:?}: expected K/N, with K from 1 to N");
        let (number, of) = text.split_once('/').ok_or_else(wrong)?;
        let (number, of): (usize, usize) =
            (number.parse().map_err(|_| wrong())?, of.parse().map_err(|_| wrong())?);
        if number == 0 || number > of { Err(wrong()) } else { Ok(Self { number: number - 1, total: of }) }
    }
}

impl MachineSlice {
    /// Divides a list of resources, such as cores, among the machine's agents. Returns this agent's share.
    ///
    /// If there are fewer items than agents, the share may be empty. Set the `any` argument to get one item
    /// even then. Another agent uses that item too.
    fn share<T: Clone>(self, all: &[T], any: bool) -> Vec<T> {
        let share = &all[all.len() * self.number / self.total..all.len() * (self.number + 1) / self.total];
        match all.get(self.number % all.len().max(1)) {
            Some(one) if share.is_empty() && any => vec![one.clone()],
            _ => share.to_vec(),
        }
    }
}

/// Returns the resources that the agent offers to the scheduler. By default, that is the whole machine. If
/// the agent is limited to a part of the machine, this also pins the process to that part's cores.
pub(super) fn claim_resources(
    part: Option<MachineSlice>,
    settings: &HardwareSettings,
) -> Result<WorkerResources> {
    let gpus = gpus::offered(settings.gpu_vendor);
    let net_mbit = settings.net_mbit.unwrap_or_else(link_speed);
    if part.is_none() && settings.cpus.is_none() {
        return Ok(whole_machine(gpus, net_mbit));
    }
    let part = part.unwrap_or(MachineSlice { number: 0, total: 1 });
    let failed = |e: rustix::io::Errno| Error::io("cores", &e.into());
    let usable = sched_getaffinity(None).map_err(failed)?;
    let all: Vec<usize> = (0..CpuSet::MAX_CPU)
        .filter(|&core| usable.is_set(core))
        .take(settings.cpus.map_or(usize::MAX, usize::from))
        .collect();
    let cores = part.share(&all, true);
    let mut own = CpuSet::new();
    cores.iter().for_each(|&core| own.set(core));
    sched_setaffinity(None, &own).map_err(failed)?;
    let mem_bytes = memory() / part.total as u64;
    let net_mbit = net_mbit / u32::try_from(part.total).unwrap_or(u32::MAX);
    Ok(WorkerResources { cores, mem_bytes, disks: disks(), gpus: part.share(&gpus, false), net_mbit })
}

/// Returns the resources of the whole machine. Reports at least two cores, so that even a single-core machine
/// runs two jobs at once.
fn whole_machine(gpus: Vec<Gpu>, net_mbit: u32) -> WorkerResources {
    let cores = std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2));
    WorkerResources { cores: (0..cores).collect(), mem_bytes: memory(), disks: disks(), gpus, net_mbit }
}

/// Returns a worker's labels: its host name, its CPU architecture and, if they are set, its rack and cost.
pub(super) fn labels(data_dir: &Path, settings: &HardwareSettings) -> BTreeMap<String, String> {
    let uname = rustix::system::uname();
    let text = |name: &std::ffi::CStr| name.to_string_lossy().into_owned();
    [("host", text(uname.nodename())), ("arch", text(uname.machine()))]
        .into_iter()
        .chain(kos_rpc::rack(data_dir).map(|name| ("rack", name)))
        .chain((settings.cost > 0).then(|| ("cost", settings.cost.to_string())))
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
}

/// Returns the speed of the fastest physical link in Mbit/s, or 0 if no link reports one.
fn link_speed() -> u32 {
    let links =
        machine::names("/sys/class/net").into_iter().map(|name| Path::new("/sys/class/net").join(name));
    // Bridges and other virtual links report arbitrary speeds. For a link that is down, the read fails or gives -1.
    links
        .filter(|link| link.join("device").exists())
        .filter_map(|link| fs::read_to_string(link.join("speed")).ok()?.trim().parse::<u32>().ok())
        .max()
        .unwrap_or(0)
}

fn memory() -> u64 {
    let info = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    machine::bytes(&info, "MemTotal").parse().unwrap_or(0).min(kos_types::machine_memory())
}

/// Returns an agent's part of the memory tiers of the nodes below `data_dir`. `kos up` can resize them at any time.
pub(super) fn memory_tier_bytes(data_dir: &Path, part: Option<MachineSlice>) -> u64 {
    let size = |dir: PathBuf| {
        let tier = dir.join("ram");
        let is_mounted = fs::metadata(&tier).ok()?.dev() != fs::metadata(dir).ok()?.dev();
        let tier = rustix::fs::statvfs(tier).ok().filter(|_| is_mounted)?;
        Some(tier.f_blocks * tier.f_frsize)
    };
    let main = first_dir::current(local_nodes::machine_dir(data_dir));
    // A node whose directory is unreadable reports that itself.
    let nodes = local_nodes::list(&main).unwrap_or_default().into_values();
    nodes.chain([main]).filter_map(size).sum::<u64>() / part.map_or(1, |part| part.total as u64)
}

fn disks() -> Vec<(String, u64)> {
    let bytes = |name: &str| {
        let sectors = fs::read_to_string(Path::new("/sys/block").join(name).join("size")).ok()?;
        Some(sectors.trim().parse::<u64>().ok()? * 512)
    };
    let real =
        |name: &String| !["loop", "ram", "zram"].iter().any(|virtual_one| name.starts_with(virtual_one));
    let found = machine::names("/sys/block").into_iter().filter(real);
    found.filter_map(|name| bytes(&name).filter(|&bytes| bytes > 0).map(|bytes| (name, bytes))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(text: &str) -> MachineSlice {
        text.parse().expect("a part")
    }

    #[test]
    fn slices_cover_all_cores_and_each_gets_at_least_one() {
        let cores: Vec<usize> = (0..7).collect();
        let shares: Vec<_> = ["1/3", "2/3", "3/3"].map(|text| part(text).share(&cores, true)).into();
        assert_eq!(shares.concat(), cores);
        assert!(shares.iter().all(|share| share.len() >= 2));
        let few = ["1/4", "2/4", "3/4", "4/4"].map(|text| part(text).share(&[5, 9], true));
        assert!(few.iter().all(|share| share.len() == 1), "{few:?}");
        assert_eq!(part("1/2").share(&[0], false).len() + part("2/2").share(&[0], false).len(), 1);
        for wrong in ["0/2", "3/2", "1", "/", "a/b", "1/0"] {
            assert!(wrong.parse::<MachineSlice>().is_err(), "{wrong}");
        }
    }
}
