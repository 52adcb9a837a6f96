//! Lets jobs select a node by its machine's host name, if that name is unambiguous.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::view::NodeView;

/// The prefixes of the labels that hold a node's name and its machine's host name.
const NODE: &str = "node=";
const HOST: &str = "host=";

/// Lets jobs select a node by host name, by giving each node the extra label `node=HOST`. Skips a label that
/// would be ambiguous: several nodes have that host name, or some node already has the label.
pub fn add_host_aliases(nodes: &mut [NodeView]) {
    let hosts: Vec<Option<String>> = nodes.iter().map(|node| host(node).map(String::from)).collect();
    for (at, host) in hosts.iter().enumerate() {
        let Some(own) = host else { continue };
        let label = format!("{NODE}{own}");
        let is_taken = nodes.iter().any(|node| node.labels.contains(&label));
        if !is_taken && hosts.iter().filter(|other| *other == host).count() == 1 {
            nodes[at].labels.push(label);
        }
    }
}

fn host(node: &NodeView) -> Option<&str> {
    node.labels.iter().find_map(|label| label.strip_prefix(HOST))
}

/// Returns the nodes whose host name matches a `node=HOST` label. Used to explain that the label is
/// ambiguous.
pub(super) fn nodes_on_host<'a>(label: &str, nodes: &'a [NodeView]) -> Vec<&'a str> {
    let Some(name) = label.strip_prefix(NODE) else { return Vec::new() };
    nodes.iter().filter(|node| host(node) == Some(name)).map(|node| node.name.as_str()).collect()
}
