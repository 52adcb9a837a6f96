//! Reports the mirrors of this cluster, for health and `sys/metrics`.

use std::fmt::Write as _;

use kos_core::read;
use kos_types::mirror::{MirrorStatus, STATUS_XATTR_PREFIX, snapshot_prefix};
use kos_types::{ROOT, Result};

use super::help::metric_header;
use crate::committer::NodeState;

/// Returns the name and status of each mirror that still has a snapshot.
fn mirrors(node: &NodeState) -> Result<Vec<(String, MirrorStatus)>> {
    let (db, mut found) = (&*node.db, Vec::new());
    for attribute in read::xattrs(db, ROOT)? {
        let Some(name) = attribute.strip_prefix(STATUS_XATTR_PREFIX.as_bytes()) else { continue };
        let name = String::from_utf8_lossy(name).replace(|c: char| !c.is_ascii_alphanumeric(), "-");
        let prefix = snapshot_prefix(&name);
        if kos_core::snapshots(db)?.iter().any(|snapshot| snapshot.name.starts_with(prefix.as_bytes())) {
            let status = read::own_xattr(db, ROOT, &attribute)?.and_then(|value| MirrorStatus::parse(&value));
            found.extend(status.map(|status| (name, status)));
        }
    }
    Ok(found)
}

/// Describes each mirror that is late or incomplete at the Unix time `now`.
pub(crate) fn problems(node: &NodeState, now: i64) -> Result<Vec<String>> {
    Ok(mirrors(node)?.iter().filter_map(|(name, status)| status.problem(name, now)).collect())
}

pub(crate) fn prometheus(node: &NodeState, now: i64) -> Result<String> {
    let (mirrors, mut text) = (mirrors(node)?, String::new());
    let mut add = |metric: &str, value: &dyn Fn(MirrorStatus) -> u64| {
        text.extend((!mirrors.is_empty()).then(|| metric_header(metric, "gauge")));
        for (name, status) in &mirrors {
            let _ = writeln!(text, "{metric}{{mirror=\"{name}\"}} {}", value(*status));
        }
    };
    add("kos_mirror_lag_seconds", &|status| status.lag_secs(now));
    add("kos_mirror_missing_files", &|status| status.missing);
    Ok(text)
}
