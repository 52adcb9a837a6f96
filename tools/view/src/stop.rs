//! Decides from the cluster's status whether a machine may be stopped now.

use std::fmt;

use serde_json::Value;

/// A cluster elects its leader by majority vote only if it has at least this many metadata replicas.
const VOTERS_MIN: usize = 3;

/// A reason not to stop a machine yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopRisk {
    /// No other machine that stores data is running.
    LastMachine,
    /// The other machines may not hold enough shards. The list names the nodes that are away.
    Unreadable(Vec<String>),
    Quorum,
    /// The machine leads, and its leadership is moving or cannot move.
    Leads,
    /// The named machine began its maintenance first, and the cluster cannot do without both.
    Behind(String),
    /// The number of tasks that run on the machine.
    Tasks(u64),
    /// The leader is new, and has not heard from the machine's workers.
    TasksUnknown,
}

impl fmt::Display for StopRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LastMachine => f.write_str("the filesystem would be unavailable, because no other machine is running"),
            Self::Unreadable(away) if away.is_empty() => f.write_str(
                "some files may be unreadable without this machine: the other machines lack the redundancy, or kosfs is still checking it",
            ),
            Self::Unreadable(away) => write!(f, "some files may be unreadable without this machine while {} is away", away.join(", ")),
            Self::Quorum => f.write_str("the cluster may lose its quorum: at most half of the metadata replicas stay up without this machine"),
            Self::Leads => f.write_str("it is still the leader"),
            Self::Behind(other) => write!(f, "{other} is in maintenance and may be stopped at any moment"),
            Self::TasksUnknown => f.write_str("the new leader does not know yet whether it runs tasks"),
            Self::Tasks(1) => f.write_str("it runs a task"),
            Self::Tasks(count) => write!(f, "it runs {count} tasks"),
        }
    }
}

fn list<'a>(status: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> + Clone + use<'a> {
    status[key].as_array().into_iter().flatten()
}

fn node_name(node: &Value) -> String {
    format!("node-{}", node["id"])
}

fn machine_of(worker: &Value) -> &str {
    worker["machine"].as_str().unwrap_or_default()
}

/// Returns the names of the machines that `name` can mean: a node's name or number, a worker's name, or a host name.
#[must_use]
pub fn machines_named(status: &Value, name: &str) -> Vec<String> {
    let has_host = |entry: &Value| {
        entry["host"].as_str().is_some_and(|host| host == name || host.split('.').next() == Some(name))
    };
    let mut nodes: Vec<_> = list(status, "nodes")
        .filter(|node| node_name(node) == name || node_name(node) == format!("node-{name}") || has_host(node))
        .collect();
    // With `kos up --nodes`, the main node stands for its machine.
    nodes.dedup_by_key(|node| {
        node["addr"].as_str().and_then(|addr| addr.rsplit_once(':')).map(|(ip, _)| ip.to_owned())
    });
    let workers = list(status, "workers")
        .filter(|worker| worker["name"] == name || machine_of(worker) == name || has_host(worker));
    let absent = list(status, "maintenance")
        .filter_map(|window| window["machine"].as_str())
        .filter(|machine| *machine == name);
    let mut names: Vec<_> = workers
        .map(machine_of)
        .chain(absent)
        .map(str::to_owned)
        .chain(nodes.into_iter().map(node_name))
        .collect();
    names.sort();
    names.dedup();
    names
}

/// Returns the number of tasks that run on the machine.
#[must_use]
pub fn tasks(status: &Value, machine: &str) -> u64 {
    workers(status, machine).filter_map(|worker| worker["busy"].as_u64()).sum()
}

/// Whether the machine may run tasks that the status does not show yet.
#[must_use]
pub fn has_unknown_tasks(status: &Value, machine: &str) -> bool {
    status["workers_reconnecting"] == true && workers(status, machine).next().is_none()
}

/// Returns the entries of the machine's workers.
pub fn workers<'a>(status: &'a Value, machine: &'a str) -> impl Iterator<Item = &'a Value> {
    list(status, "workers").filter(move |worker| machine_of(worker) == machine)
}

/// Returns the reasons not to stop a machine, which is named like `node-2`.
#[must_use]
pub fn risks(status: &Value, machine: &str) -> Vec<StopRisk> {
    let node = list(status, "nodes").find(|node| node_name(node) == machine && node["away"].is_null());
    let mut risks = node.map(|node| storage_risks(status, node)).unwrap_or_default();
    risks.extend(Some(tasks(status, machine)).filter(|count| *count > 0).map(StopRisk::Tasks));
    risks.extend((node.is_some() && has_unknown_tasks(status, machine)).then_some(StopRisk::TasksUnknown));
    risks
}

fn storage_risks(status: &Value, node: &Value) -> Vec<StopRisk> {
    let (own, others): (Vec<_>, Vec<_>) =
        list(status, "nodes").partition(|other| other["host"] == node["host"]);
    let (up, away): (Vec<_>, Vec<_>) = others.into_iter().partition(|other| other["away"].is_null());
    if up.is_empty() {
        return vec![StopRisk::LastMachine];
    }
    let replicas = |nodes: &[&Value]| nodes.iter().filter(|node| node["copy"].is_string()).count();
    let all_replicas = replicas(&own) + replicas(&up) + replicas(&away);
    let voters = |nodes: &[&Value]| {
        nodes.iter().filter(|node| node["copy"].is_string() && node["learner"] != true).count()
    };
    let keeps_quorum =
        |stopped: usize| all_replicas < VOTERS_MIN || 2 * (voters(&up) - stopped) > all_replicas;
    let mut risks = Vec::new();
    if own.iter().any(|node| node["spare"] == false) {
        risks.push(StopRisk::Unreadable(away.iter().copied().map(node_name).collect()));
    }
    if replicas(&own) > 0 && !keeps_quorum(0) {
        risks.push(StopRisk::Quorum);
    }
    if !risks.is_empty() {
        return risks;
    }
    let is_in = |window: &Value, node: &Value| window["machine"] == node_name(node);
    let window_of = |node: &Value| list(status, "maintenance").find(|window| is_in(window, node));
    let has_free_replica = up.iter().any(|other| other["copy"].is_string() && window_of(other).is_none());
    let hands_over = window_of(node).is_some_and(|window| !window["until"].is_null() || has_free_replica);
    if own.iter().any(|node| node["id"] == status["leader"])
        && (hands_over || status["leader_may_fail"] != true)
    {
        risks.push(StopRisk::Leads);
    }
    // A maintenance without an expiry only keeps jobs away, and can last for weeks.
    let earlier = list(status, "maintenance")
        .take_while(|window| !is_in(window, node))
        .filter(|window| !window["until"].is_null());
    let planned: Vec<_> =
        earlier.filter_map(|window| up.iter().copied().find(|other| is_in(window, other))).collect();
    let has_margin =
        status["nodes_may_fail"].as_u64() > Some(planned.len() as u64) && keeps_quorum(voters(&planned));
    risks.extend(planned.first().filter(|_| !has_margin).map(|first| StopRisk::Behind(node_name(first))));
    risks
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cluster(count: u64) -> Value {
        let node = |id| json!({ "id": id, "host": format!("gpu{id}.lab"), "addr": format!("10.0.0.{id}:7660"), "spare": true, "copy": "in sync" });
        json!({ "nodes": Vec::from_iter((1..=count).map(node)), "leader": 1, "leader_may_fail": count > 2, "nodes_may_fail": 1,
            "workers": [{ "name": "node-2-1", "machine": "node-2", "host": "gpu2.lab", "busy": 0 }, { "name": "worker-a", "machine": "worker-a", "host": "spot", "busy": 2 }] })
    }

    #[test]
    fn any_machine_of_a_healthy_idle_cluster_may_stop() {
        assert_eq!(
            ["node-1", "node-2", "worker-a"].map(|name| risks(&cluster(3), name)),
            [vec![], vec![], vec![StopRisk::Tasks(2)]]
        );
        assert_eq!(
            ["node-1", "node-2"].map(|name| risks(&cluster(2), name)),
            [vec![StopRisk::Leads], vec![]]
        );
        assert_eq!(risks(&cluster(1), "node-1"), [StopRisk::LastMachine]);
    }

    #[test]
    fn machine_must_not_stop_before_a_new_leader_knows_its_tasks() {
        let mut status = cluster(3);
        status["workers_reconnecting"] = true.into();
        assert_eq!(
            ["node-2", "node-3"].map(|name| risks(&status, name)),
            [vec![], vec![StopRisk::TasksUnknown]]
        );
    }

    #[test]
    fn second_of_three_machines_endangers_files_and_quorum() {
        let mut status = cluster(3);
        (status["nodes"][2]["away"], status["nodes"][1]["spare"]) = (json!({ "since": 1 }), false.into());
        assert_eq!(risks(&status, "node-2"), [StopRisk::Unreadable(vec!["node-3".into()]), StopRisk::Quorum]);
        assert_eq!(risks(&status, "node-3"), []);
    }

    #[test]
    fn machines_in_maintenance_stop_in_the_order_in_which_it_began() {
        let mut status = cluster(3);
        status["maintenance"] =
            json!([{ "machine": "node-3", "until": 9 }, { "machine": "node-1", "until": 9 }]);
        let behind = || StopRisk::Behind("node-3".into());
        assert_eq!(
            ["node-3", "node-2", "node-1"].map(|name| risks(&status, name)),
            [vec![], vec![behind()], vec![StopRisk::Leads, behind()]]
        );
        status["maintenance"] = json!([{ "machine": "node-3", "until": null }]);
        assert_eq!(risks(&status, "node-2"), []);
    }

    #[test]
    fn leader_waits_for_no_handover_if_all_machines_only_keep_jobs_away() {
        let mut status = cluster(3);
        let window = |id| json!({ "machine": format!("node-{id}"), "until": null });
        status["maintenance"] = (1..=2).map(window).collect();
        assert_eq!(risks(&status, "node-1"), [StopRisk::Leads]);
        status["maintenance"] = (1..=3).map(window).collect();
        assert_eq!(risks(&status, "node-1"), []);
    }

    #[test]
    fn learner_does_not_count_towards_the_quorum() {
        let mut status = cluster(3);
        status["nodes"][1]["learner"] = true.into();
        assert_eq!(["node-2", "node-3"].map(|name| risks(&status, name)), [vec![], vec![StopRisk::Quorum]]);
    }

    #[test]
    fn machine_is_found_by_each_of_its_names() {
        for name in ["node-2", "2", "gpu2", "gpu2.lab", "node-2-1"] {
            assert_eq!(machines_named(&cluster(3), name), ["node-2"], "{name}");
        }
        assert_eq!(
            (machines_named(&cluster(3), "spot"), machines_named(&cluster(3), "gpu")),
            (vec!["worker-a".to_owned()], vec![])
        );
    }
}
