//! `kos status`: prints the health of this machine and its cluster.
//!
//! On a standalone node, the report is based on the daemon's `status.json`. On a cluster member, it is based
//! on `sys/status` on the mount. The command also checks that the daemon is running and that the mount
//! responds.
//!
//! Reads from the mount have a timeout (see the module `reading`), so that a hung mount cannot block the
//! command.

pub(crate) mod reading;
pub(crate) mod transports;

use self::reading::read_within;
use crate::cli::{self, Exit, Failure, Outcome, print_line};
use crate::node::console;
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::encryption;
use crate::node::member::local_metadata;
use crate::node::member::membership::LocalMembership;
use crate::node::member::status::MemberHealth;
use crate::node::status_file::{defaults, parse_with_defaults, read_local, remarks_in};
use crate::process::daemon::DaemonProcess;
use crate::process::mounts;
use kos_fuse::probe::{self, ProbeOutcome};
use kos_kernels::gpu_memory::{self, socket};
use kos_rpc::JoinToken;
use kos_view::stop;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The daemon is considered hung if its status file is older than this. A healthy daemon updates the file
/// every second.
const AGE_MAX: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the leader to send the cluster's status. The timeout is long enough for a failover to
/// complete.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// The cluster's status file, relative to the mount point.
const STATUS: &str = "sys/status";

pub(crate) fn run(args: &cli::Status) -> Outcome {
    let report = match report(args) {
        // Without access to the data directory, use the world-readable status file on the mount.
        Err(failure) if failure.denied => with_console(
            mount_report(&args.at.mount()).ok_or(failure)?,
            console::address_for_mount(&args.at.mount()),
        ),
        known => known?,
    };
    let mut body = Value::Object(report.body);
    add_stop_risks(&mut body, report.machine);
    if args.json {
        print_line(format_args!("{body:#}"));
    } else {
        print_line(as_text(&body, &report.remarks));
    }
    Ok(exit_of(&body))
}

/// Adds whether this machine may be stopped now, if it stores data or runs jobs.
fn add_stop_risks(body: &mut Value, machine: Option<String>) {
    let named = stop::machines_named(body, &machine.unwrap_or_else(kos_rpc::local_hostname));
    if let [machine] = &named[..] {
        let risks: Vec<_> = stop::risks(body, machine).iter().map(ToString::to_string).collect();
        body["stop"] = json!({ "machine": machine, "may_stop": risks.is_empty(), "reasons": risks });
    }
}

fn stop_line(body: &Value) -> Option<String> {
    let reasons: Vec<_> = body["stop"]["reasons"].as_array()?.iter().map(display_value).collect();
    Some(if reasons.is_empty() {
        "reboot   this machine may be stopped now".to_owned()
    } else {
        format!("reboot   not now: {}", reasons.join("; "))
    })
}

/// Describes how full a node's disks are.
fn fullness(node: &Value) -> Option<String> {
    let (total, free) = node["bytes_total"].as_u64().zip(node["bytes_free"].as_u64())?;
    let percent = (u128::from(total.saturating_sub(free)) * 100).checked_div(total.into())?;
    Some(format!("  {percent}% of {} used", cli::progress::size(total)))
}

fn report(args: &cli::Status) -> Outcome<StatusReport> {
    let node = DataDir::primary(&args.at.place()?)?;
    let failed = |error: io::Error| Failure::io("read the status in", &node.path, &error);
    if encryption::is_locked(&node.path)? {
        let (mut body, remarks) = (defaults("down"), vec![encryption::locked_failure(&node.path).message]);
        body.insert("remarks".to_owned(), remarks.clone().into());
        // The membership is stored in the locked directory.
        body.insert("is_member".to_owned(), Value::Null);
        return Ok(StatusReport { body, remarks, machine: None });
    }
    let daemon = match node.condition()? {
        DataDirCondition::Initialized => DaemonProcess::find(&node)?,
        DataDirCondition::Missing | DataDirCondition::Empty => None,
    };
    let membership = LocalMembership::load(&node)?;
    let is_member = membership.is_some();
    let mut report = match (membership, &daemon) {
        (Some(joined), _) => member_report(&node, &joined)?,
        (None, Some(daemon)) => running_report(&node, daemon).map_err(failed)?,
        (None, None) => stopped_report(&node).map_err(failed)?,
    };
    report.body.insert("is_member".to_owned(), is_member.into());
    add_gpus(&mut report, &node);
    add_encryption(&mut report, &node);
    Ok(with_console(report, console::address_for_node(&node)))
}

/// Adds the encryption of each of this machine's disks. It is null for a disk that cannot be examined.
fn add_encryption(report: &mut StatusReport, node: &DataDir) {
    // Without a local report, any listed disks belong to another machine.
    if read_local(node).is_none_or(|own| !own.contains_key("disks")) {
        return;
    }
    let disks = report.body.get_mut("disks").and_then(Value::as_array_mut);
    for (index, disk) in disks.into_iter().flatten().enumerate() {
        // A failed disk may hang.
        let dir = disk["dir"].as_str().filter(|_| disk["state"] == "up" || disk["state"] == "draining");
        // The daemon may know the first directory by a relative path.
        let dir = dir.map(|dir| if index == 0 { node.path.as_path() } else { Path::new(dir) });
        let method = dir.and_then(|dir| encryption::devices::method(dir).ok());
        disk["encryption"] = method.into();
    }
}

/// Lists the disks, if any of them is encrypted.
fn disk_lines(body: &Value) -> Vec<String> {
    let disks = || body["disks"].as_array().into_iter().flatten();
    if disks().all(|disk| disk["encryption"].as_str().is_none_or(|method| method == "none")) {
        return Vec::new();
    }
    let line = |disk: &Value| {
        let method = disk["encryption"].as_str().unwrap_or("unknown");
        format!("disk     {}  (encryption: {method})", display_value(&disk["dir"]))
    };
    disks().map(line).collect()
}

fn with_console(mut report: StatusReport, address: Option<String>) -> StatusReport {
    report.body.extend(address.map(|address| ("web".to_owned(), address.into())));
    report
}

/// Adds this machine's GPU memory usage to the report, if the node has a GPU memory tier.
fn add_gpus(report: &mut StatusReport, node: &DataDir) {
    let Some(socket) = socket(&node.path).ok().filter(|socket| socket.exists()) else { return };
    match gpu_memory::status(&socket, PROBE_TIMEOUT) {
        Ok(gpus) => {
            let one = |gpu: gpu_memory::GpuMemoryStatus| {
                json!({ "gpu": gpu.minor, "bytes_total": gpu.bytes_total, "bytes_used": gpu.bytes_used,
                    "files": gpu.files.len(), "drained": gpu.is_drained })
            };
            report.body.insert("gpus".to_owned(), gpus.into_iter().map(one).collect());
        }
        Err(error) => {
            report
                .remarks
                .push(format!("the process that holds GPU memory is not running ({error}); run: kos up"));
            report.body.insert("remarks".to_owned(), report.remarks.clone().into());
        }
    }
}

/// Builds a report from the mount's status file alone. Returns `None` if the mount does not respond.
fn mount_report(mount: &Path) -> Option<StatusReport> {
    let dir = mounts::resolve(mount).ok()?;
    mounts::at(&dir).ok()?.filter(mounts::MountEntry::is_kosfs)?;
    if probe::statfs(&dir, PROBE_TIMEOUT).ok()? != ProbeOutcome::Fuse {
        return None;
    }
    let body = parse_with_defaults(&read_within(&dir.join(STATUS), READ_TIMEOUT).ok()??)?;
    let remarks = remarks_in(&body);
    Some(StatusReport { body, remarks, machine: None })
}

/// Reads the leader's status through a mount. Fails if the mount does not respond.
pub(crate) fn read_cluster(mount: &Path) -> Outcome<Map<String, Value>> {
    let unresponsive = || {
        Failure::new(format!(
            "cannot read the cluster's status from the mount {}; see kos status",
            mount.display()
        ))
    };
    mount_report(mount).map(|report| report.body).ok_or_else(unresponsive)
}

/// Reads the cluster's status through the mount. Returns `None` if that fails or takes longer than
/// `PROBE_TIMEOUT`.
pub(crate) fn try_read_cluster(mount: &Path) -> Option<Map<String, Value>> {
    parse_with_defaults(&read_within(&mount.join(STATUS), PROBE_TIMEOUT).ok()??)
}

#[derive(Debug)]
struct StatusReport {
    body: Map<String, Value>,
    remarks: Vec<String>,
    /// The name of this machine in its cluster, if the data directory records it.
    machine: Option<String>,
}

fn exit_of(body: &Value) -> Exit {
    match body["health"].as_str() {
        Some("ok") => Exit::Done,
        Some("down") => Exit::NotRunning,
        _ => Exit::Degraded,
    }
}

fn running_report(node: &DataDir, daemon: &DaemonProcess) -> io::Result<StatusReport> {
    let mut remarks = Vec::new();
    let path = node.status_file();
    let written = match std::fs::read(&path) {
        Ok(bytes) => parse_with_defaults(&bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    let known = written.is_some();
    let mut body = written.unwrap_or_else(|| defaults("degraded"));
    body.insert("supervisor_pid".to_owned(), daemon.supervisor.into());
    if !known || daemon.run.is_none() {
        remarks.push(format!(
            "fabricd (pid {}) is starting or stopping; see {}",
            daemon.pid,
            node.log_file().display()
        ));
    } else if std::fs::metadata(&path)?.modified()?.elapsed().is_ok_and(|age| age > AGE_MAX) {
        let (pid, limit) = (daemon.pid, AGE_MAX.as_secs());
        remarks.push(format!(
            "fabricd (pid {pid}) has not updated its status for more than {limit} s; it hangs or is stopped"
        ));
    }
    if let Some(run) = &daemon.run {
        let dir = mounts::resolve(&run.mount)?;
        let mounted = mounts::at(&dir)?.is_some_and(|mount| mount.is_kosfs());
        if !mounted || probe::statfs(&dir, PROBE_TIMEOUT)? != ProbeOutcome::Fuse {
            let state = if mounted { "hung" } else { "unmounted" };
            remarks.push(format!("{} does not answer; try: kos down, then kos up", dir.display()));
            mark_mount(&mut body, &run.mount.to_string_lossy(), state);
        }
    }
    let reported = remarks_in(&body);
    if !remarks.is_empty() {
        body.insert("health".to_owned(), "degraded".into());
    }
    remarks.extend(reported);
    remarks.extend(JoinToken::describe_active(&node.path)?);
    if !remarks.is_empty() {
        body.insert("remarks".to_owned(), remarks.clone().into());
    }
    Ok(StatusReport { body, remarks, machine: None })
}

fn mark_mount(body: &mut Map<String, Value>, dir: &str, state: &str) {
    let mounts = body.get_mut("mounts").and_then(Value::as_array_mut);
    for mount in mounts.into_iter().flatten().filter(|mount| mount["dir"] == dir) {
        mount["state"] = state.into();
    }
}

/// Builds the report for a cluster member by combining its own health with the cluster's.
fn member_report(state: &DataDir, joined: &LocalMembership) -> Outcome<StatusReport> {
    let MemberHealth { mut health, mut mounted, mut remarks } = joined.status(state)?;
    let mut body = defaults(health);
    // Read the cluster's status if the mount responds. On a guest machine the read returns `Ok(None)`,
    // because a guest mounts only one directory and has no status file.
    let read = if mounted == Some(true) {
        read_within(&joined.mount().join(STATUS), READ_TIMEOUT)
    } else {
        Ok(None)
    };
    match read.map(|bytes| bytes.map(|bytes| parse_with_defaults(&bytes))) {
        Ok(Some(Some(cluster))) => {
            if cluster["health"] != "ok" {
                health = "degraded";
            }
            remarks.extend(remarks_in(&cluster));
            body = cluster;
        }
        Err(error) => {
            health = "degraded";
            mounted = Some(error.kind() != io::ErrorKind::TimedOut);
            remarks.push(format!("cannot read {}: {error}", joined.mount().join(STATUS).display()));
        }
        Ok(Some(None)) => {
            health = "degraded";
            remarks.push("the leader did not report the cluster's status".to_owned());
        }
        Ok(None) => {}
    }
    let how = |responds| if responds { "mounted" } else { "hung" };
    let mount = |responds| json!({ "dir": joined.mount(), "source": joined.host(), "pid": null, "state": how(responds) });
    body.insert("health".to_owned(), health.into());
    let is_local = joined.is_local_cluster(state)?;
    // A local cluster lists all of its mounts, as a standalone node does.
    if !is_local || body["mounts"].as_array().is_none_or(Vec::is_empty) {
        body.insert("mounts".to_owned(), mounted.map(mount).into_iter().collect());
    }
    let socket = is_local.then(|| state.path.join("kos.sock").to_string_lossy().into_owned());
    body.insert("mount_source".to_owned(), socket.into());
    // Show this machine's disks rather than the leader's.
    let own = local_metadata::uses_raft(state).then(|| read_local(state)?.remove("disks")).flatten();
    body.extend(own.map(|disks| ("disks".to_owned(), disks)));
    body.insert("remarks".to_owned(), remarks.clone().into());
    Ok(StatusReport { body, remarks, machine: joined.worker_name() })
}

fn stopped_report(node: &DataDir) -> io::Result<StatusReport> {
    let mut body = defaults("down");
    let mut remarks = vec![format!("no daemon uses {}; to start one, run: kos up", node.path.display())];
    if let Some(run) = node.run_file()? {
        let dir = mounts::resolve(&run.mount)?;
        let mount = mounts::at(&dir)?.filter(mounts::MountEntry::is_kosfs);
        if let Some(mount) =
            mount.filter(|_| probe::statfs(&dir, PROBE_TIMEOUT).is_ok_and(ProbeOutcome::is_dead))
        {
            let dead = json!({ "dir": dir.to_string_lossy(), "source": mount.source, "pid": null, "state": "stale" });
            body.insert("mounts".to_owned(), json!([dead]));
            remarks.push(
                "the daemon died and left a dead mount; run `kos up` or `kos down` to remove it".to_owned(),
            );
        }
    }
    body.insert("remarks".to_owned(), remarks.clone().into());
    Ok(StatusReport { body, remarks, machine: None })
}

/// Lists the versions that the nodes run, each with its nodes. Returns `None` if no version is known.
fn version_line(body: &Value) -> Option<String> {
    let mut nodes = BTreeMap::<_, Vec<_>>::new();
    for node in body["nodes"].as_array()? {
        if let Some(version) = node["version"].as_str() {
            nodes.entry(version).or_default().push(display_value(&node["id"]));
        }
    }
    let groups: Vec<_> =
        nodes.iter().map(|(version, ids)| format!("{version} on node {}", ids.join(", "))).collect();
    (!groups.is_empty()).then(|| format!("version  {}", groups.join("; ")))
}

fn as_text(body: &Value, remarks: &[String]) -> String {
    let mut lines = vec![format!("health   {}", display_value(&body["health"]))];
    for mount in body["mounts"].as_array().into_iter().flatten() {
        let [dir, source, pid, state] =
            ["dir", "source", "pid", "state"].map(|key| display_value(&mount[key]));
        let served = mount["host"].as_str().map_or_else(|| format!("pid {pid}"), |host| format!("on {host}"));
        lines.push(format!("mount    {dir}  {state}  (source {source}, {served})"));
    }
    for node in body["nodes"].as_array().into_iter().flatten() {
        let [id, pid, state] = ["id", "pid", "state"].map(|key| display_value(&node[key]));
        let known =
            |key: &str| node[key].as_str().filter(|text| !text.is_empty()).map(|text| format!("{text}, "));
        let rack = node["rack"].as_str().map(|rack| format!("rack {rack}, "));
        let at: String = [known("host"), rack, known("addr")].into_iter().flatten().collect();
        let downtime = node["away"]["since"].as_u64().map(|since| {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs());
            format!(
                "  for {}: {}",
                kos_view::status::format_span(now.saturating_sub(since)),
                display_value(&node["away"]["why"])
            )
        });
        lines.push(format!(
            "node     {id}  {state}  ({at}pid {pid}){}",
            downtime.or_else(|| fullness(node)).unwrap_or_default()
        ));
    }
    lines.extend(version_line(body));
    lines.extend(transports::groups(body).iter().map(|group| format!("shards   {}", group.text)));
    lines.extend(disk_lines(body));
    if let Some(count) = body["nodes_may_fail"].as_u64() {
        let which = if body["leader_may_fail"] == true {
            "of the nodes (leader included)"
        } else {
            "of the nodes (leader excluded)"
        };
        lines.push(format!("spare    {count} {which} can fail without data loss"));
    }
    lines.extend(stop_line(body));
    let replica_nodes =
        body["nodes"].as_array().into_iter().flatten().filter(|node| node["copy"].is_string());
    let replica_nodes: Vec<_> =
        replica_nodes.map(|node| format!("{} {}", node["id"], display_value(&node["copy"]))).collect();
    if !replica_nodes.is_empty() {
        lines.push(format!("copies   metadata replicas on node {}", replica_nodes.join(", ")));
    }
    for worker in body["workers"].as_array().into_iter().flatten() {
        let [name, pid, state, busy, slots] =
            ["name", "pid", "state", "busy", "slots"].map(|key| display_value(&worker[key]));
        lines.push(format!("worker   {name}  {state}  ({busy} of {slots} slots busy, pid {pid})"));
    }
    if let Some(space) = body["usage"].as_object() {
        let gib = |key: &str| {
            let bytes = space.get(key).and_then(Value::as_u64).unwrap_or_default();
            format!("{:.1}", bytes as f64 / f64::from(1 << 30))
        };
        let [free, total, used, ram] =
            ["bytes_free", "bytes_total", "ram_bytes_used", "ram_bytes_total"].map(gib);
        lines.push(format!(
            "space    {free} of {total} GiB free; {used} of {ram} GiB of the memory tier used"
        ));
    }
    for gpu in body["gpus"].as_array().into_iter().flatten() {
        let [used, total] =
            ["bytes_used", "bytes_total"].map(|key| gpu[key].as_u64().unwrap_or_default() >> 20);
        let drained = if gpu["drained"] == true { "; drained, accepts no new files" } else { "" };
        let [number, files] = ["gpu", "files"].map(|key| display_value(&gpu[key]));
        lines.push(format!("gpu      {number}  {used} of {total} MiB used by {files} files{drained}"));
    }
    if body["health"] != "down" {
        let [leader, pid, replicas, spread] =
            ["leader", "leader_pid", "under_replicated_stripes", "under_spread_stripes"]
                .map(|key| display_value(&body[key]));
        lines.push(format!("leader   {leader}  (pid {pid})"));
        lines.push(format!("stripes  {replicas} under-replicated, {spread} under-spread"));
    }
    lines.extend(body["web"].as_str().map(|address| format!("web      {address}")));
    lines.extend(remarks.iter().map(|remark| format!("note     {remark}")));
    lines.join("\n")
}

/// Formats a JSON value for display, with `-` for null.
fn display_value(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROMISED: [&str; 9] = [
        "health",
        "mounts",
        "mount_source",
        "nodes",
        "nodes_up",
        "leader",
        "leader_pid",
        "under_replicated_stripes",
        "under_spread_stripes",
    ];

    #[test]
    fn guaranteed_fields_are_always_present() {
        for written in [&br#"{"health":"ok","nodes_up":1}"#[..], b"{}"] {
            let Some(body) = parse_with_defaults(written) else { panic!("not read") };
            assert!(PROMISED.iter().all(|key| body.contains_key(*key)));
        }
        assert!(parse_with_defaults(b"{\"health\":").is_none());
        assert!(parse_with_defaults(b"[]").is_none());
    }

    #[test]
    fn daemon_fields_override_defaults_and_pass_through() {
        let Some(body) = parse_with_defaults(br#"{"health":"ok","nodes_up":1,"usage":{"bytes":7}}"#) else {
            panic!("not read")
        };
        assert_eq!(
            (&body["health"], &body["nodes_up"], &body["usage"]["bytes"]),
            (&json!("ok"), &json!(1), &json!(7))
        );
    }

    #[test]
    fn health_decides_the_exit_code() {
        let exit = |health: &str| exit_of(&json!({ "health": health }));
        assert_eq!(
            (exit("ok"), exit("degraded"), exit("down")),
            (Exit::Done, Exit::Degraded, Exit::NotRunning)
        );
        assert_eq!(exit_of(&json!({})), Exit::Degraded);
    }

    #[test]
    fn a_hung_mount_is_marked_by_its_directory() {
        let written = br#"{"mounts":[{"dir":"/kos","state":"up"},{"dir":"/two","state":"up"}]}"#;
        let Some(mut body) = parse_with_defaults(written) else { panic!("not read") };
        mark_mount(&mut body, "/kos", "hung");
        assert_eq!(
            (&body["mounts"][0]["state"], &body["mounts"][1]["state"]),
            (&json!("hung"), &json!("up"))
        );
    }

    #[test]
    fn text_names_mounts_nodes_and_remarks() {
        let body = json!({ "health": "ok", "mounts": [{ "dir": "/kos", "source": "kosfs", "pid": 7, "state": "up" }],
            "nodes": [{ "id": 1, "addr": "local", "host": "box", "rack": "R3", "pid": 7, "state": "up" }], "leader": 1, "leader_pid": 7,
            "under_replicated_stripes": 0, "under_spread_stripes": 0,
            "usage": { "bytes_total": 8_u64 << 30, "bytes_free": 5_u64 << 29, "ram_bytes_total": 1 << 30, "ram_bytes_used": 0 } });
        let text = as_text(&body, &["hello".to_owned()]);
        assert_eq!(
            text,
            "health   ok\nmount    /kos  up  (source kosfs, pid 7)\nnode     1  up  (box, rack R3, local, pid 7)\n\
             space    2.5 of 8.0 GiB free; 0.0 of 1.0 GiB of the memory tier used\n\
             leader   1  (pid 7)\nstripes  0 under-replicated, 0 under-spread\nnote     hello"
        );
    }
}
