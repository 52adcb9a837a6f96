//! Describes which transport each pair of machines uses for file data.

use std::collections::BTreeMap;

use serde_json::Value;

/// The machines that reach one node in the same way.
pub(crate) struct TransportGroup {
    pub(crate) text: String,
    /// True if these machines use TCP because RDMA has failed.
    pub(crate) is_fallback: bool,
}

/// Returns no groups if no node has RDMA enabled.
pub(crate) fn groups(status: &Value) -> Vec<TransportGroup> {
    let nodes =
        status["nodes"].as_array().filter(|nodes| nodes.iter().any(|node| node["transports"].is_object()));
    let mut groups = Vec::new();
    for node in nodes.into_iter().flatten() {
        let mut machines = BTreeMap::<_, Vec<&str>>::new();
        match node["transports"].as_object() {
            None => machines.extend([("tcp", vec!["all machines"])]),
            Some(peers) if peers.is_empty() => machines.extend([("none sent yet", vec!["all machines"])]),
            Some(peers) => {
                for (ip, transport) in peers {
                    machines.entry(transport.as_str().unwrap_or_default()).or_default().push(ip);
                }
            }
        }
        groups.extend(machines.into_iter().map(|(transport, ips)| TransportGroup {
            text: format!("node {} with {}: {transport}", node["id"], ips.join(", ")),
            is_fallback: transport.starts_with("tcp:"),
        }));
    }
    groups
}
