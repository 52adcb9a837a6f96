//! Lets jobs and reservations select a node by any of its names: its own, its machine's host name, and that host name
//! without its domain.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::view::NodeView;

/// Prefixes of node labels. `node=` is followed by the node's name. `host=` is followed by the host name of
/// the node's machine.
const NODE: &str = "node=";
const HOST: &str = "host=";

/// Adds labels so that `node=` and `host=` both accept all names of a node. A name is left out where it would be
/// ambiguous: `node=` must select one node, and `host=` the nodes of one machine.
pub fn add_host_aliases(nodes: &mut [NodeView]) {
    let names: Vec<(String, Option<String>)> =
        nodes.iter().map(|node| (node.name.clone(), host(node).map(String::from))).collect();
    for (node, (name, host)) in nodes.iter_mut().zip(&names) {
        let Some(host) = host else { continue };
        for alias in [host, short(host), name] {
            let named = || {
                let is_called = |other: &str| other == alias || short(other) == alias;
                names
                    .iter()
                    .filter(move |(name, host)| name == alias || host.as_deref().is_some_and(is_called))
            };
            let is_one_machine = named().all(|(_, other)| other.as_ref() == Some(host));
            for (prefix, is_clear) in [(NODE, named().count() == 1), (HOST, is_one_machine)] {
                let label = format!("{prefix}{alias}");
                if is_clear && !node.labels.contains(&label) {
                    node.labels.push(label);
                }
            }
        }
    }
}

fn short(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

/// Whether `name` is one of a node's names.
#[must_use]
pub fn is_named(node: &NodeView, name: &str) -> bool {
    node.name == name || node.labels.iter().any(|label| label.strip_prefix(HOST) == Some(name))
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
