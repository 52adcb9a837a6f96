//! Reports which nodes cache which sealed files in memory.

use kos_core::read;
use kos_types::{Attr, Kind, NodeId, Result};

use super::table::{TextCell, TsvTable};
use crate::committer::NodeState;

/// Lists every cached copy of a sealed (immutable) file, with the file's attributes, the caching node and the
/// number of cached bytes.
pub(super) fn cache_entries(node: &NodeState) -> Result<Vec<(Attr, NodeId, u64)>> {
    let mut all = Vec::new();
    for ino in node.sealed_caches.files() {
        let attr = match read::inode(&*node.db, ino) {
            // Skip a file that has been deleted since it was cached.
            Err(e) if e.kind() == Kind::Stale => continue,
            inode => inode?.attr,
        };
        all.extend(
            node.sealed_caches.holders(ino).into_iter().map(|(holder, bytes)| (attr.clone(), holder, bytes)),
        );
    }
    Ok(all)
}

/// Renders `sys/copies`, with one row per cache entry. File names are omitted, because the reader may not be
/// permitted to see them.
pub(crate) fn sealed_cache_table(node: &NodeState) -> Result<String> {
    let mut table = TsvTable::new(["inode", "uid", "size", "node", "bytes"]);
    for (attr, holder, bytes) in cache_entries(node)? {
        table.row([&attr.ino.0, &attr.uid, &attr.size, &TextCell(&holder.name()), &bytes]);
    }
    Ok(table.text())
}
