//! Allocates the ID of a new node. The new ID is higher than every ID in the member list or the allowlist,
//! and higher than every ID that was allocated before.

use std::io;
use std::path::Path;

use kos_types::NodeId;
use kos_types::atomic_file::write;

use crate::auth::allowlist::Allowlist;
use crate::auth::authority::{CertificateAuthority, read};
use crate::statedir::members::MemberEntry;
use crate::statedir::tls_files::DIR;

/// The file that stores the most recently allocated node ID.
const LAST_NODE: &str = "last-node";

impl CertificateAuthority {
    /// Allocates a new node ID. It is higher than all previously allocated IDs, all IDs in `members`, and all
    /// IDs in the allowlist.
    ///
    /// # Errors
    /// If no ID is left, or the allocation cannot be persisted.
    pub fn allocate_node_id(state: &Path, members: &[MemberEntry]) -> io::Result<NodeId> {
        let dir = state.join(DIR);
        let last = read(&dir.join(LAST_NODE))?.and_then(|text| text.trim().parse().ok());
        let known = members.iter().map(|member| member.id).max();
        let allowlisted = Allowlist::load(state).map_err(io::Error::other)?.last_node();
        let next = last.max(known).max(allowlisted).unwrap_or(NodeId::FIRST.0).checked_add(1);
        let next =
            next.ok_or_else(|| io::Error::other("all node IDs have been used, so no machine can join"))?;
        write(&dir, LAST_NODE, format!("{next}\n"))?;
        Ok(NodeId(next))
    }
}
