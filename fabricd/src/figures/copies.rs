//! Which machine has which sealed files in its memory.

use std::collections::BTreeSet;

use kos_core::read;
use kos_types::{Attr, Kind, NodeId, Result};

use super::table::{Table, Text};
use crate::committer::NodeState;

/// Each copy: its file, its node, and the bytes that are there.
pub(super) fn all(node: &NodeState) -> Result<Vec<(Attr, NodeId, u64)>> {
    let files: BTreeSet<_> = node.copies.files().into_iter().chain(node.near.files()).collect();
    let mut all = Vec::new();
    for ino in files {
        let attr = match read::inode(&*node.db, ino) {
            // It is gone.
            Err(e) if e.kind() == Kind::Stale => continue,
            inode => inode?.attr,
        };
        all.extend(node.holders(ino).into_iter().map(|(holder, bytes)| (attr.clone(), holder, bytes)));
    }
    Ok(all)
}

/// A row for each. What files are called is for who may look there.
pub(crate) fn copies(node: &NodeState) -> Result<String> {
    let mut table = Table::new(["inode", "uid", "size", "node", "bytes"]);
    for (attr, holder, bytes) in all(node)? {
        table.row([&attr.ino.0, &attr.uid, &attr.size, &Text(&holder.name()), &bytes]);
    }
    Ok(table.text())
}
