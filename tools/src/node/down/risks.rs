//! Warns if stopping this machine could make files unreadable or cost the cluster its quorum.

use serde_json::{Map, Value};

/// A cluster elects its leader by majority vote only if it has at least this many metadata replicas. Smaller
/// clusters therefore get no warning about losing the quorum.
const VOTERS_MIN: usize = 3;

/// Returns the warnings about stopping the machine `host`, based on the cluster's status.
pub(super) fn warnings(status: &Map<String, Value>, host: &str) -> Vec<&'static str> {
    let nodes = status.get("nodes").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let (own, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node["host"] == host);
    let is_up = |node: &&&Value| node["away"].is_null();
    let has_replica = |node: &&&Value| node["copy"].is_string();
    let mut warnings = Vec::new();
    if !others.iter().any(|node| is_up(&node)) {
        return warnings;
    }
    if own.iter().any(|node| node["spare"] == false) {
        warnings.push("warning: some files may be unreadable until this machine runs again: the other machines lack the redundancy");
    }
    let replicas = own.iter().chain(&others).filter(has_replica).count();
    let left = others.iter().filter(has_replica).filter(is_up).count();
    if own.iter().any(|node| has_replica(&node)) && replicas >= VOTERS_MIN && 2 * left <= replicas {
        warnings.push("warning: the cluster may lose its quorum: at most half of the metadata replicas stay up without this machine");
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stopping_a_second_of_three_machines_warns_of_files_and_quorum() {
        let count = |away: Value| {
            let node = |host, gone: &Value| json!({ "host": host, "spare": away.is_null(), "copy": "in sync", "away": gone });
            let nodes = json!([node("a", &Value::Null), node("b", &Value::Null), node("c", &away)]);
            warnings(&Map::from_iter([("nodes".to_owned(), nodes)]), "a").len()
        };
        assert_eq!((count(Value::Null), count(json!({ "since": 1 }))), (0, 2));
    }
}
