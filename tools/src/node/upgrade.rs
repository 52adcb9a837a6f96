//! `kos upgrade`: replaces this machine's processes with the installed programs, without unmounting.

use kos_types::version::{self, CLUSTER_VERSION_MIN};
use serde_json::{Map, Value};

use crate::cli::{self, Exit, Failure, Outcome};
use crate::node::console;
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::finalize;
use crate::node::machine::Machine;
use crate::node::member::local_metadata;
use crate::node::member::membership::LocalMembership;
use crate::node::nodes;
use crate::node::standalone::replace::refuse_unknown;
use crate::node::status;

pub(crate) fn run(args: &cli::Upgrade) -> Outcome {
    let node = DataDir::primary(&args.at.place()?)?;
    if node.condition()? != DataDirCondition::Initialized {
        return Err(not_running(&node));
    }
    if args.finish {
        return finalize::run(&node);
    }
    let lock = node.lock()?;
    let status = finalize::mount_of(&node)?.and_then(|mount| status::try_read_cluster(&mount));
    if let Some(why) = status.as_ref().and_then(version_obstacle) {
        return Err(Failure::new(format!("nothing was changed: {why}")));
    }
    let membership = LocalMembership::load(&node)?;
    if membership.is_some()
        && let Some(leader) = local_metadata::local_leader_dir(&node)?
    {
        // A cluster's upgrade waits for no mount, so `--without` is only validated.
        refuse_unknown(&leader, &args.without)?;
    }
    // The upgrade may convert this node into a cluster member. That happens in another process, which takes the lock.
    let _lock = (membership.is_some() || !nodes::needs_conversion(&node)?).then_some(lock);
    if !Machine::new(&node, membership.as_ref()).upgrade(&args.without)? {
        return Err(not_running(&node));
    }
    console::upgrade(&node);
    Ok(Exit::Done)
}

/// Says why the cluster with this status is too old to be upgraded while it runs.
fn version_obstacle(status: &Map<String, Value>) -> Option<String> {
    let nodes = status.get("nodes").and_then(Value::as_array).into_iter().flatten();
    let refusal = nodes.filter(|node| node["state"] == "up").find_map(|node| {
        version::check(format_args!("node-{}", node["id"]), node["version"].as_str()?).err()
    });
    if let Some(error) = refusal {
        return Some(error.step().to_owned());
    }
    (status.get("upgrade")?["version"].as_u64() < Some(CLUSTER_VERSION_MIN.into()))
        .then(|| "the previous upgrade is not finished; first run: kos upgrade --finish".to_owned())
}

pub(crate) fn not_running(node: &DataDir) -> Failure {
    let dir = node.path.display();
    Failure::not_running(format!(
        "not running: there is nothing to upgrade in {dir}; to start kosfs, run: kos up"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_release_or_unfinished_upgrade_is_refused() {
        let obstacle =
            |json| version_obstacle(&serde_json::from_str(json).expect("JSON")).unwrap_or_default();
        let old = obstacle(r#"{"nodes": [{"id": 2, "state": "up", "version": "0.3.0+62dfd75e"}]}"#);
        assert!(old.starts_with("node-2 runs a release before 0.4.0"), "{old}");
        assert!(obstacle(r#"{"upgrade": {"version": 3}}"#).ends_with("kos upgrade --finish"));
        for json in [
            r#"{"nodes": [{"id": 1, "state": "up", "version": "0.4.0"}]}"#,
            r#"{"upgrade": {"version": 4}}"#,
            "{}",
        ] {
            assert_eq!(obstacle(json), "", "{json}");
        }
    }
}
