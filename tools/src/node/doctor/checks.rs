//! Decides what is wrong from the facts that `kos doctor` has collected. Does no I/O.

use super::finding::{Finding, Level};
use crate::cli::progress::size;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;

/// The name under which findings about the whole cluster are listed.
pub(super) const CLUSTER: &str = "(cluster)";
/// The oldest Linux version with FUSE passthrough. With that feature, the kernel reads sealed (immutable)
/// files directly from the local cache.
const PASSTHROUGH_KERNEL: (u32, u32) = (6, 9);
const DIRECT_MMAP_KERNEL: (u32, u32) = (6, 6);
const TMPFILE_KERNEL: (u32, u32) = (6, 1);
const OLDEST_KERNEL: (u32, u32) = (5, 14);
const CLOCK_SKEW_SECS_MAX: u64 = 2;
const FREE_PERCENT_MIN: u64 = 5;

/// The output of `probe.sh` on one machine.
pub(super) struct Probe(pub(super) String);

impl Probe {
    pub(super) fn host(&self) -> &str {
        facts(&self.0, "host").next().unwrap_or("(unknown)")
    }

    pub(super) fn time(&self) -> Option<u64> {
        facts(&self.0, "time").next()?.parse().ok()
    }
}

/// Returns the values of the lines that start with `key`.
fn facts<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| line.strip_prefix(key)?.strip_prefix(' '))
}

pub(super) fn kernel(probe: &Probe) -> Finding {
    let release = facts(&probe.0, "kernel").next().unwrap_or_default();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse().ok());
    let (level, advice) = match numbers.next().zip(numbers.next()) {
        None => (Level::Warning, "; cannot parse the version"),
        Some(version) if version < OLDEST_KERNEL => {
            (Level::Problem, " is not supported; install 6.1 or later")
        }
        Some(version) if version < TMPFILE_KERNEL => (
            Level::Warning,
            " is untested, has no O_TMPFILE on kosfs, and is slower with shared and sealed files than 6.9",
        ),
        Some(version) if version < DIRECT_MMAP_KERNEL => (
            Level::Warning,
            " works, but 6.6 is faster if machines write to one file, and 6.9 reads sealed files faster",
        ),
        Some(version) if version < PASSTHROUGH_KERNEL => {
            (Level::Warning, " works, but 6.9 or later reads sealed files faster")
        }
        Some(_) => (Level::Ok, ""),
    };
    Finding::new(level, "kernel", probe.host(), format!("Linux {release}{advice}"))
}

/// Lists the features that a machine lacks, each with its consequence.
pub(super) fn features(probe: &Probe) -> impl Iterator<Item = Finding> {
    facts(&probe.0, "missing").map(|feature| {
        let (level, message) = match feature {
            "landlock" => (
                Level::Problem,
                "no Landlock: jobs with `reads` or `writes` fail; install Linux 5.19 or later",
            ),
            "landlock-renames" => (
                Level::Problem,
                "Landlock 1: jobs with `reads` or `writes` cannot rename between directories; \
                 install Linux 5.19 or later",
            ),
            "landlock-truncation" => (
                Level::Warning,
                "the light sandbox does not keep jobs from truncating files; that needs Linux 6.2",
            ),
            "landlock-signals" => {
                (Level::Warning, "the light sandbox does not confine signals; that needs Linux 6.12")
            }
            "namespaces" => (
                Level::Problem,
                "no namespaces: jobs cannot use images, and get only the light sandbox; start kosfs as root",
            ),
            "cgroups" => (
                Level::Warning,
                "a cgroup controller is unavailable: some limits apply to each process instead of each job",
            ),
            "avx2" => (Level::Warning, "the processor has no AVX2, so erasure coding is slower"),
            other => (Level::Warning, other),
        };
        Finding::new(level, "features", probe.host(), message)
    })
}

/// Checks whether FUSE is available on `machine`. `opened` is the result of opening `/dev/fuse` there.
pub(super) fn fuse(machine: &str, opened: io::Result<()>) -> Finding {
    let Err(error) = opened else { return Finding::new(Level::Ok, "fuse", machine, "FUSE is available") };
    let (level, advice) = match error.kind() {
        // A permission error is only a warning, because only the user who mounts kosfs needs access to the
        // device.
        ErrorKind::PermissionDenied => (
            Level::Warning,
            "start kosfs as root; a container needs `--device /dev/fuse --cap-add SYS_ADMIN`",
        ),
        _ => (Level::Problem, "run `sudo modprobe fuse`; a container needs `--device /dev/fuse`"),
    };
    Finding::new(level, "fuse", machine, format!("cannot open /dev/fuse: {error}; {advice}"))
}

/// Checks that a machine's clock agrees with the leader's. Both clocks have timed the same event:
///
/// - `time`: the event's timestamp on one clock.
/// - `window`: the event's earliest and latest possible time on the other clock.
///
/// If the clocks agree, the timestamp lies inside the window. Otherwise its distance from the window is a
/// lower bound on the clock skew.
pub(super) fn clock(machine: &str, time: Option<u64>, window: Option<RangeInclusive<u64>>) -> Finding {
    let skew = time
        .zip(window)
        .map(|(time, window)| window.start().saturating_sub(time).max(time.saturating_sub(*window.end())));
    let (level, message) = match skew {
        None => (Level::Warning, "not checked: the probe job did not report the time".to_owned()),
        Some(0..=CLOCK_SKEW_SECS_MAX) => (Level::Ok, "the clock agrees with the leader's".to_owned()),
        Some(skew) => (
            Level::Problem,
            format!("the clock differs from the leader's by at least {skew} s; enable NTP on all machines"),
        ),
    };
    Finding::new(level, "clock", machine, message)
}

/// Reports whether `probe.sh` could connect from its machine to each storage node. Returns no findings if
/// there were no nodes to connect to.
pub(super) fn ports(probe: &Probe) -> Vec<Finding> {
    let finding = |line: &str| {
        let (address, exit_status) = line.rsplit_once(' ')?;
        let address = address.replace(' ', " port ");
        let (level, message) = match exit_status {
            "0" => (Level::Ok, "can connect to the nodes".to_owned()),
            "126" | "127" => (Level::Warning, "not checked: install `bash` and `timeout`".to_owned()),
            _ => (
                Level::Problem,
                format!(
                    "cannot connect to {address}; start the node there, or allow the port in the firewall"
                ),
            ),
        };
        Some(Finding::new(level, "ports", probe.host(), message))
    };
    // Sort the lines for stable output, because the connection attempts finish in any order.
    facts(&probe.0, "connect").collect::<BTreeSet<_>>().into_iter().filter_map(finding).collect()
}

/// Checks that user and group IDs are consistent across machines. Each machine is compared with the machines
/// that precede it in `probes`.
pub(super) fn accounts(probes: &[&Probe]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (kind, tool) in [("user", "usermod -u"), ("group", "groupmod -g")] {
        let (mut known, mut by_name, mut by_id) = (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
        for probe in probes {
            let host = probe.host();
            let all = facts(&probe.0, kind).filter_map(|account| account.rsplit_once(' '));
            let new: Vec<_> = all.filter(|account| !known.contains(account)).collect();
            for (name, id) in &new {
                let (level, conflict) = match (by_name.get(name), by_id.get(id)) {
                    (Some((other_id, other_host)), _) => {
                        (Level::Problem, format!("ID {other_id} on {other_host}"))
                    }
                    // The same ID has different names on two machines. This is only a warning, because both
                    // names may belong to the same person. For example, cloud images give their default user
                    // different names.
                    (None, Some((other_name, other_host))) => {
                        (Level::Warning, format!("that ID is {other_name} on {other_host}"))
                    }
                    (None, None) => continue,
                };
                let message =
                    format!("{kind} {name} has ID {id}, but {conflict}; align the IDs with `{tool}`");
                findings.push(Finding::new(level, "users", host, message));
            }
            for (name, id) in new {
                known.insert((name, id));
                by_name.entry(name).or_insert((id, host));
                by_id.entry(id).or_insert((name, host));
            }
            findings.push(Finding::new(Level::Ok, "users", host, "no conflicting user or group IDs"));
        }
    }
    findings
}

/// Finds the owners of files who have an account on some machines, but not on all.
pub(super) fn missing_owners(probes: &[Probe]) -> Vec<Finding> {
    let mut by_host = BTreeMap::<_, BTreeSet<_>>::new();
    for probe in probes {
        by_host.entry(probe.host()).or_default().extend(facts(&probe.0, "owner"));
    }
    let all: BTreeSet<_> = by_host.values().flatten().copied().collect();
    let finding = |(host, known): (&&str, &BTreeSet<&str>)| {
        let missing = Vec::from_iter(all.difference(known).copied()).join(", ");
        let message = format!(
            "these users own files, but have no account here: {missing}; check the machine's name service"
        );
        (!missing.is_empty()).then(|| Finding::new(Level::Warning, "users", host, message))
    };
    by_host.iter().filter_map(finding).collect()
}

/// Finds the owners of files who have an account on no machine.
pub(super) fn unknown_owners(owners: &[u32], probes: &[Probe]) -> Option<Finding> {
    let accounts = probes.iter().flat_map(|probe| facts(&probe.0, "user"));
    let known: BTreeSet<u32> =
        accounts.filter_map(|account| account.rsplit(' ').next()?.parse().ok()).collect();
    let unknown =
        Vec::from_iter(owners.iter().filter(|uid| !known.contains(uid)).map(u32::to_string)).join(", ");
    let message = format!("these user IDs own files, but have an account on no checked machine: {unknown}");
    (!probes.is_empty() && !unknown.is_empty())
        .then(|| Finding::new(Level::Warning, "users", CLUSTER, message))
}

pub(super) fn gpus(probe: &Probe) -> Finding {
    let count = facts(&probe.0, "gpu").count();
    let driverless = facts(&probe.0, "gpu").filter(|&driver| driver != "nvidia").count();
    let has = |part| facts(&probe.0, "cuda").any(|found| found == part);
    let (level, message) = if count == 0 {
        (Level::Ok, "no NVIDIA GPUs".to_owned())
    } else if driverless > 0 {
        (
            Level::Warning,
            format!("{driverless} of {count} NVIDIA GPUs do not use NVIDIA's driver; install it"),
        )
    } else if !has("library") {
        (Level::Warning, "ldconfig does not list libcuda.so; install it and run `sudo ldconfig`".to_owned())
    } else if !has("uvm") {
        (Level::Warning, "/dev/nvidia-uvm is missing; run `nvidia-modprobe -u -c 0` at boot".to_owned())
    } else {
        (Level::Ok, format!("NVIDIA GPUs with a driver: {count}"))
    };
    Finding::new(level, "gpus", probe.host(), message)
}

/// Checks the health of a node's disks. The input is the text of the node's `disks` control file, which has
/// one paragraph for each shard directory.
pub(super) fn disks(machine: &str, text: &str) -> Vec<Finding> {
    let finding = |paragraph: &str| {
        let field = |key| facts(paragraph, key).next();
        let bytes = |key| field(key)?.parse::<u64>().ok();
        let (dir, device) = (field("dir")?, field("device")?);
        let (level, message) = match (field("failed")?, bytes("bytes_free").zip(bytes("bytes_total"))) {
            ("no", Some((free, total))) if free >= total / 100 * FREE_PERCENT_MIN => {
                (Level::Ok, "the disks work and have free space".to_owned())
            }
            ("no", Some((free, total))) => (
                Level::Warning,
                format!(
                    "{device} has only {} of {} free; delete files or run `kos disk add`",
                    size(free),
                    size(total)
                ),
            ),
            ("no", None) => (Level::Problem, format!("cannot access {dir}; check that its disk is mounted")),
            (why, _) => (
                Level::Problem,
                format!("{dir} has failed: {why}; check `dmesg` and `kos disk` on that machine"),
            ),
        };
        Some(Finding::new(level, "disks", machine, message))
    };
    let mut findings: Vec<_> = text.split("\n\n").filter_map(finding).collect();
    if findings.is_empty() {
        let message = "not checked: the node did not report its disks; see `kos status`";
        findings.push(Finding::new(Level::Warning, "disks", machine, message));
    }
    findings
}

/// Checks the health in `sys/status`, which covers redundancy and unresponsive nodes and disks.
pub(super) fn health(status: &Value) -> Finding {
    if status["health"] == "ok" {
        return Finding::new(Level::Ok, "health", CLUSTER, "the cluster is healthy");
    }
    let remarks = status["remarks"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let message = remarks.chain(["see `kos status`"]).collect::<Vec<_>>().join("; ");
    Finding::new(Level::Problem, "health", CLUSTER, message)
}

pub(super) fn transports(status: &Value) -> impl Iterator<Item = Finding> {
    crate::node::status::transports::groups(status).into_iter().map(|group| {
        Finding::new(
            if group.is_fallback { Level::Problem } else { Level::Ok },
            "transport",
            CLUSTER,
            group.text,
        )
    })
}

#[cfg(test)]
mod tests {
    use super::Level::{Ok, Problem, Warning};
    use super::*;

    fn probe(text: &str) -> Probe {
        Probe(text.to_owned())
    }

    fn levels(findings: &[Finding]) -> Vec<Level> {
        findings.iter().map(|finding| finding.level).collect()
    }

    #[test]
    fn kernels_are_compared_by_number() {
        let kernels = ["kernel 5.4.0-1", "kernel 5.15.0", "kernel 6.12-rc1", ""];
        assert_eq!(kernels.map(|text| kernel(&probe(text)).level), [Problem, Warning, Ok, Warning]);
    }

    #[test]
    fn clock_may_be_two_seconds_outside_the_window() {
        let times = [Some(97), Some(98), Some(107), Some(108), None];
        assert_eq!(
            times.map(|time| clock("a", time, Some(100..=105)).level),
            [Problem, Ok, Ok, Problem, Warning]
        );
    }

    #[test]
    fn missing_tools_are_not_reported_as_a_closed_port() {
        let connections =
            probe("connect 10.0.0.1 7660 0\nconnect 10.0.0.2 7660 124\nconnect 10.0.0.3 7660 127");
        assert_eq!(levels(&ports(&connections)), [Ok, Problem, Warning]);
    }

    #[test]
    fn accounts_are_compared_between_all_machines() {
        let probes = [
            "host a",
            "host b\nuser ann 1000\nuser alias 1000\ngroup staff 1000",
            "host c\nuser ann 1001\nuser bob 1000\ngroup staff 1000",
        ];
        let conflicts =
            accounts(&probes.map(probe).each_ref()).into_iter().filter(|finding| finding.level != Ok);
        let conflict = |level, message| Finding::new(level, "users", "c", message);
        assert_eq!(
            conflicts.collect::<Vec<_>>(),
            [
                conflict(Problem, "user ann has ID 1001, but ID 1000 on b; align the IDs with `usermod -u`"),
                conflict(
                    Warning,
                    "user bob has ID 1000, but that ID is ann on b; align the IDs with `usermod -u`"
                ),
            ]
        );
    }

    #[test]
    fn gpus_need_the_driver_its_library_and_its_device() {
        let probes = [
            "",
            "gpu nvidia\ncuda uvm\ncuda library",
            "gpu nvidia\ngpu \ncuda uvm\ncuda library",
            "gpu nvidia\ncuda uvm",
            "gpu nvidia\ncuda library",
        ];
        assert_eq!(probes.map(|text| gpus(&probe(text)).level), [Ok, Ok, Warning, Warning, Warning]);
    }

    #[test]
    fn full_failed_and_missing_disks_are_reported() {
        let disk = |free, failed| {
            format!("dir /d\ndevice /dev/d\nbytes_total 1000\nbytes_free {free}\nfailed {failed}\n\n")
        };
        let text = disk(50, "no")
            + &disk(49, "no")
            + &disk(50, "I/O error")
            + "dir /e\ndevice unknown\nfailed no\n\n";
        assert_eq!(levels(&disks("a", &text)), [Ok, Warning, Problem, Problem]);
        assert_eq!(levels(&disks("a", "error timed out\n")), [Warning]);
    }
}
