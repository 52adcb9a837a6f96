//! Renders this machine's hardware and current load for `/kos/nodes/<node>/{cpu,memory,disks,gpus,network}`.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kos_kernels::Gpu;
use kos_types::Error;
use rustix::fs::{major, minor, statvfs};

use crate::jobs::agent_protocol::RdmaPort;
use crate::jobs::workers::Workers;
use crate::local::tiers::ShardDirUsage;
use crate::storage::memory_shares::ShareUsage;

/// Reads a file in `/proc`. On failure, returns a one-line message that the caller can display in place of
/// the file's contents.
fn proc(path: &str) -> Result<String, String> {
    fs::read_to_string(path).map_err(|e| format!("error {path}: {e}\n"))
}

/// Looks up a field in text that consists of `name: value` lines. Returns the string "unknown" if the field
/// is missing.
#[must_use]
pub fn field<'a>(text: &'a str, name: &str) -> &'a str {
    let value = text.lines().filter_map(|line| line.split_once(':')).find(|(key, _)| key.trim() == name);
    value.map_or("unknown", |(_, value)| value.trim())
}

/// Looks up a field whose value is in `kB`, and returns the value in bytes. Returns the string "unknown" if
/// there is no such value.
#[must_use]
pub fn bytes(text: &str, name: &str) -> String {
    let number = field(text, name).strip_suffix("kB").and_then(|kib| kib.trim().parse::<u64>().ok());
    number.map_or_else(|| "unknown".to_owned(), |kib| (kib * 1024).to_string())
}

/// Renders the `cpu` file: cores, model, load, caches and NUMA nodes.
#[must_use]
pub fn cpu() -> String {
    let (info, load) = match (proc("/proc/cpuinfo"), proc("/proc/loadavg")) {
        (Ok(info), Ok(load)) => (info, load),
        (Err(e), _) | (_, Err(e)) => return e,
    };
    // Count the cores that this process may use. A container or `taskset` may restrict it to some of the
    // machine's cores.
    let usable = std::thread::available_parallelism().map_or(0, usize::from);
    let cores = info.lines().filter(|line| line.starts_with("processor")).count();
    let load = load.split(' ').take(3).collect::<Vec<_>>().join(" ");
    let model = match ["model name", "CPU implementer", "CPU part"].map(|name| field(&info, name)) {
        ["unknown", implementer, part] if part != "unknown" => {
            format!("ARM implementer {implementer}, part {part}")
        }
        [name, ..] => name.to_owned(),
    };
    format!("cores {cores}\ncores_usable {usable}\nmodel {model}\nload {load}\n{}{}", caches(), numa())
}

/// Returns the sorted names in `dir`, or nothing if it cannot be read.
#[must_use]
pub fn names(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// Lists the entries of `dir` whose names are `prefix` followed by a number, such as `node0`. Returns each
/// entry's name and path.
fn numbered_entries(dir: &str, prefix: &str) -> impl Iterator<Item = (String, PathBuf)> {
    let is_one =
        move |name: &String| name.strip_prefix(prefix).is_some_and(|rest| rest.parse::<u32>().is_ok());
    names(dir).into_iter().filter(is_one).map(|name| (name.clone(), Path::new(dir).join(name)))
}

fn read_attribute(path: &Path, file: &str) -> String {
    fs::read_to_string(path.join(file)).map_or_else(|_| "unknown".to_owned(), |text| text.trim().to_owned())
}

/// Describes the CPU caches of core 0, each with the cores that share it.
fn caches() -> String {
    let line = |(_, path): (_, PathBuf)| {
        let [level, kind, size, cores] =
            ["level", "type", "size", "shared_cpu_list"].map(|file| read_attribute(&path, file));
        format!("cache L{level} {kind} {size} cores {cores}\n")
    };
    numbered_entries("/sys/devices/system/cpu/cpu0/cache", "index").map(line).collect()
}

fn numa() -> String {
    let line =
        |(name, path): (String, PathBuf)| format!("numa {name} cores {}\n", read_attribute(&path, "cpulist"));
    numbered_entries("/sys/devices/system/node", "node").map(line).collect()
}

/// Renders the `memory` control file. It shows how much memory the system, the daemon and the memory tier
/// use.
///
/// The `tier` argument is the memory tier's (used bytes, total bytes). The `shares` argument is the usage of
/// each quota within that tier.
#[must_use]
pub fn memory(tier: Result<(u64, u64), Error>, shares: Vec<ShareUsage>) -> String {
    let (info, own) = match (proc("/proc/meminfo"), proc("/proc/self/status")) {
        (Ok(info), Ok(own)) => (info, own),
        (Err(e), _) | (_, Err(e)) => return e,
    };
    let (used, total) = match tier {
        Ok(usage) => usage,
        Err(e) => return format!("error {e}\n"),
    };
    let shares = share_lines(shares);
    format!(
        "bytes_total {}\nbytes_available {}\ntier_bytes_total {total}\ntier_bytes_used {used}\n\
         daemon_bytes {}\ndaemon_bytes_peak {}\n{shares}",
        bytes(&info, "MemTotal"),
        bytes(&info, "MemAvailable"),
        bytes(&own, "VmRSS"),
        bytes(&own, "VmHWM"),
    )
}

/// Describes the shares of the memory tier, with one line for each.
#[must_use]
pub fn share_lines(shares: Vec<ShareUsage>) -> String {
    let line = |ShareUsage { name, bytes_used, bytes_max }| {
        format!("share {name} bytes_used {bytes_used} bytes_total {bytes_max}\n")
    };
    shares.into_iter().map(line).collect()
}

/// The device a directory is on, as mount(8) shows it.
fn device(dir: &Path) -> io::Result<String> {
    let (table, dev) = (kos_types::mounts::table()?, fs::metadata(dir)?.dev());
    let mount = kos_types::mounts::containing(&table, &dir.canonicalize()?);
    let number = || format!("{}:{}", major(dev), minor(dev));
    Ok(mount.map_or_else(number, |mount| kos_types::printable(&mount.source).into_owned()))
}

/// Renders the `disks` file, with one paragraph for each shard directory.
#[must_use]
pub fn disks(shard_dirs: Vec<ShardDirUsage>) -> String {
    let mut text = String::new();
    for (number, shard_dir) in shard_dirs.into_iter().enumerate() {
        let _ = writeln!(text, "place {number}\ndir {}", shard_dir.dir.display());
        match device(&shard_dir.dir).and_then(|device| Ok((device, statvfs(&shard_dir.dir)?))) {
            Ok((device, space)) => {
                let (total, free) = (space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize);
                let _ = writeln!(text, "device {device}\nbytes_total {total}\nbytes_free {free}");
            }
            Err(e) => {
                let _ = writeln!(text, "device unknown: {e}");
            }
        }
        let _ = writeln!(text, "bytes_shards {}", shard_dir.bytes_shards);
        for (kind, times) in ["read", "write", "sync"].into_iter().zip(shard_dir.times) {
            let _ =
                writeln!(text, "{kind}_count {}\n{kind}_seconds {:.6}", times.count, times.sum.as_secs_f64());
            text.extend(times.p99.map(|p99| format!("{kind}_p99_seconds {:.6}\n", p99.as_secs_f64())));
        }
        let _ = match shard_dir.failed {
            None => writeln!(text, "failed no\n"),
            Some(e) => writeln!(text, "failed {e}\n"),
        };
    }
    text
}

/// Counts the data directories in the output of [`disks`].
pub(crate) fn count_disks(text: &str) -> usize {
    let dirs = text.lines().filter_map(|line| line.strip_prefix("dir "));
    std::collections::BTreeSet::from_iter(dirs.map(|dir| crate::local::tiers::data_dir_of(dir.as_ref())))
        .len()
}

/// Returns the data directories that accept no shards, according to the output of [`disks`].
pub(crate) fn failed_disks(text: &str) -> std::collections::BTreeSet<String> {
    let failed = text.split("\n\n").filter(|place| !place.ends_with("\nfailed no"));
    let dirs = failed.filter_map(|place| place.lines().find_map(|line| line.strip_prefix("dir ")));
    dirs.map(|dir| crate::local::tiers::data_dir_of(dir.as_ref()).display().to_string()).collect()
}

/// Renders the `gpus` control file, with one paragraph per GPU.
///
/// The file lists the GPUs of each worker for which `includes_worker` returns true. The `usage` argument is
/// the output of `gpus::usage_text`, and supplies each GPU's current usage. If that text mentions any other
/// GPUs, they are listed last.
#[must_use]
pub fn gpus(workers: &Workers, includes_worker: impl Fn(&str) -> bool, usage: &str) -> String {
    let mut text = String::new();
    let mut usage: Vec<_> = usage.split_terminator("\n\n").filter_map(|one| one.split_once('\n')).collect();
    let selected = workers.status().into_iter().filter(|worker| includes_worker(&worker.name));
    for info in selected.filter_map(|worker| workers.info(&worker.name)) {
        let devices = workers.devices(&info.name);
        for Gpu { minor, vendor, uuid, model, mem_bytes, .. } in &info.machine.gpus {
            let _ = writeln!(text, "gpu {minor}\nworker {}\nmodel {model}\nuuid {uuid}", info.name);
            let _ = writeln!(text, "bytes_total {mem_bytes}\nvendor {}", vendor.name());
            if let Some(out) = devices.gpus_out.iter().find(|out| out.minor == *minor) {
                let _ = writeln!(text, "out {}", out.reason());
            }
            let is_it = |(name, _): &(&str, &str)| name.strip_prefix("gpu ") == Some(&minor.to_string());
            let used = usage
                .iter()
                .position(is_it)
                .map_or_else(String::new, |at| format!("{}\n", usage.remove(at).1));
            let _ = writeln!(text, "{used}");
        }
    }
    for (name, used) in usage {
        let _ = writeln!(text, "{name}\n{used}\n");
    }
    text
}

/// Lists the ports of this machine's RDMA adapters.
#[must_use]
pub fn rdma_ports() -> Vec<RdmaPort> {
    const ADAPTERS: &str = "/sys/class/infiniband";
    let mut ports = Vec::new();
    for adapter in names(ADAPTERS) {
        for (number, dir) in numbered_entries(&format!("{ADAPTERS}/{adapter}/ports"), "") {
            let [state, rate, kind] = ["state", "rate", "link_layer"].map(|file| read_attribute(&dir, file));
            // Linux shows the state with its number, as in `4: ACTIVE`.
            let state = state.rsplit(' ').next().unwrap_or_default().to_lowercase();
            ports.push(RdmaPort { name: format!("{adapter}/{number}"), state, rate, kind });
        }
    }
    ports
}

/// Renders the `network` control file, with one paragraph per RDMA port. `includes_worker` selects the workers
/// of one machine, which all report the same ports.
#[must_use]
pub fn network(workers: &Workers, includes_worker: impl Fn(&str) -> bool) -> String {
    let worker = workers.status().into_iter().find(|worker| worker.pid != 0 && includes_worker(&worker.name));
    let devices = worker.map(|worker| workers.devices(&worker.name)).unwrap_or_default();
    let paragraph = |RdmaPort { name, state, rate, kind }: &RdmaPort| {
        format!("port {name}\nstate {state}\nrate {rate}\nkind {kind}\n\n")
    };
    devices.ports.iter().map(paragraph).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_whole_name() {
        let text = "MemTotalX:  1 kB\nMemTotal:  2 kB\nName\t: three: four\n";
        assert_eq!(bytes(text, "MemTotal"), "2048");
        assert_eq!(field(text, "Name"), "three: four");
        assert_eq!((bytes(text, "Name").as_str(), field(text, "None")), ("unknown", "unknown"));
    }

    #[test]
    fn the_device_is_that_of_the_mount() {
        assert_eq!(device(Path::new("/proc")).expect("proc"), "proc");
        assert!(device(Path::new("/none")).is_err());
    }
}
