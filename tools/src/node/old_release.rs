//! Keeps `kos upgrade` from starting this release beside a release before 0.3.0.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use kos_types::release::{CLUSTER_VERSION_MIN, is_too_old, too_old};
use serde_json::{Map, Value};

use crate::cli::{Failure, Outcome};
use crate::node::data_dir::DataDir;
use crate::node::status;
use crate::process::daemon;
use crate::process::mount_servers::MountServer;

/// `mount.kosfs` does not print its version, but only release 0.2.0 has these words in its help.
const OLD_MOUNT_HELP: &str = "at least one must respond";

/// Fails if a process of an older release uses this machine's kosfs, or if the cluster still admits such a release.
/// Supervisors do not count, because their protocol has not changed.
pub(super) fn refuse(node: &DataDir, mount: Option<&Path>) -> Outcome<()> {
    let refusal = |why: &str| Err(Failure::new(format!("nothing was changed: {why}")));
    let failed = |error| Failure::io("find the processes of", &node.path, &error);
    for (pid, role) in daemon::serving(node).map_err(failed)? {
        let version = ask(pid, &["--version"])?.map(|answer| answer.stdout).unwrap_or_default();
        if String::from_utf8_lossy(&version).strip_prefix("fabricd ").is_some_and(is_too_old) {
            return refusal(too_old(format_args!("the {role} (pid {pid})")).step());
        }
    }
    for server in MountServer::all(node).map_err(failed)? {
        let help = ask(server.pid, &["--help"])?.map(|answer| answer.stdout).unwrap_or_default();
        if String::from_utf8_lossy(&help).contains(OLD_MOUNT_HELP) {
            return refusal(&format!(
                "the mount at {} runs kosfs 0.2.0; unmount it first",
                server.dir.display()
            ));
        }
    }
    let obstacle = mount.and_then(status::try_read_cluster).and_then(|status| cluster_obstacle(&status));
    obstacle.map_or(Ok(()), |why| refusal(&why))
}

/// Runs the executable of a process. Returns `None` if the process has exited or belongs to another user, who
/// could have given any program a matching command line.
fn ask(pid: i32, args: &[&str]) -> Outcome<Option<Output>> {
    let is_own = || {
        let real_uid = format!("\nUid:\t{}\t", rustix::process::geteuid().as_raw());
        kos_types::procfs::read(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains(&real_uid))
    };
    let program = Path::new("/proc").join(pid.to_string()).join("exe");
    match is_own().then(|| Command::new(&program).args(args).stdin(Stdio::null()).output()).transpose() {
        Err(_) if !program.exists() => Ok(None),
        output => output.map_err(|error| Failure::io("run", &program, &error)),
    }
}

/// Says why the cluster with this status cannot take a machine of this release.
fn cluster_obstacle(status: &Map<String, Value>) -> Option<String> {
    // A leader of release 0.2.0 reports no pending upgrade at version 2, but it lists the releases of the nodes.
    let mut nodes = status.get("nodes").and_then(Value::as_array).into_iter().flatten();
    if let Some(node) =
        nodes.find(|node| node["state"] == "up" && node["version"].as_str().is_some_and(is_too_old))
    {
        return Some(too_old(format_args!("node-{}", node["id"])).step().to_owned());
    }
    (status.get("upgrade")?["version"].as_u64() < Some(CLUSTER_VERSION_MIN.into()))
        .then(|| "the upgrade to 0.3.0 is not finished; first run: kos upgrade --finish".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_below_version_3_is_refused() {
        let is_old = |json| cluster_obstacle(&serde_json::from_str(json).expect("JSON")).is_some();
        assert!(is_old(r#"{"upgrade": {"older": []}}"#) && is_old(r#"{"upgrade": {"version": 2}}"#));
        assert!(is_old(r#"{"nodes": [{"id": 1, "state": "up", "version": "0.2.0+4a0ff05c"}]}"#));
        assert!(!is_old(r#"{"nodes": [{"id": 1, "state": "up", "version": "0.3.0"}]}"#));
        assert!(!is_old(r#"{"upgrade": {"version": 3}}"#) && !is_old("{}"));
    }
}
