//! Lets jobs select a node by its machine's host name, if that name is unambiguous.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::view::NodeView;

/// Prefixes of node labels. `node=` is followed by the node's name. `host=` is followed by the host name of
/// the node's machine.
const NODE: &str = "node=";
const HOST: &str = "host=";

/// Gives each node the extra label `node=HOST`, so that jobs can select the node by its host name. The label
/// is left out if it would be ambiguous. That is the case if several nodes share the host name, or if some
/// node already has that label.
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

/// Given a label `node=HOST`, returns the names of all nodes on that host. If there are several, the caller
/// uses them to tell the user that the label is ambiguous.
pub(super) fn nodes_on_host<'a>(label: &str, nodes: &'a [NodeView]) -> Vec<&'a str> {
    let Some(name) = label.strip_prefix(NODE) else { return Vec::new() };
    nodes.iter().filter(|node| host(node) == Some(name)).map(|node| node.name.as_str()).collect()
}
