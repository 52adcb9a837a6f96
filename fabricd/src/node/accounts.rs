//! Reports the storage usage of users and of directory trees with a quota.

use kos_core::quota::{self, ACCOUNTS_MAX, QuotaUsage};
use kos_core::{read, visibility};
use kos_types::{Result, Viewer};

use super::MetadataServer;

/// The storage usage of one user, or of one directory tree with a quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountUsage {
    /// The account's name: `user <uid>` or `tree <path>`. The path is relative to `mem`.
    pub name: String,
    /// The bytes and inodes in use, and their limits.
    pub usage: QuotaUsage,
}

impl MetadataServer {
    /// Returns the storage usage of each user, and of each directory tree that has a quota and that
    /// `viewer` may know. The result has at
    /// most [`ACCOUNTS_MAX`] entries of each kind.
    ///
    /// # Errors
    /// `Io`.
    pub fn accounts(&self, viewer: &Viewer) -> Result<Vec<AccountUsage>> {
        let db = &*self.state.db;
        let mut out = Vec::new();
        for (uid, usage) in quota::users(db, ACCOUNTS_MAX)? {
            let usage = quota::with_defaults(db, quota::Account::User(uid), usage)?;
            out.push(AccountUsage { name: format!("user {uid}"), usage });
        }
        for (dir, usage) in quota::all_trees(db, ACCOUNTS_MAX)? {
            if visibility::may_know(db, viewer, dir) != Ok(true) {
                continue;
            }
            let path = match read::path_below_mount(db, dir) {
                Some(path) => path.strip_prefix("/mem").map_or_else(|| format!("/..{path}"), str::to_owned),
                None => String::from_utf8_lossy(&read::path(db, dir)?).into_owned(),
            };
            out.push(AccountUsage { name: format!("tree {}", kos_types::line_field(&path)), usage });
        }
        Ok(out)
    }

    /// Returns the lines of `sys/usage` with the default limits of users.
    pub(crate) fn default_quota_lines(&self) -> Result<String> {
        let (bytes, inodes) = quota::default_limits(&*self.state.db)?;
        let limits = [("bytes", bytes), ("inodes", inodes)].into_iter().filter(|(_, max)| *max < u64::MAX);
        Ok(limits.map(|(name, max)| format!("default_{name}_max {max}\n")).collect())
    }

    /// Returns the lines of `sys/usage` that say why its accounts are incomplete.
    pub(crate) fn account_caveats(&self) -> Result<String> {
        let db = &*self.state.db;
        let is_cut =
            quota::users(db, ACCOUNTS_MAX + 1)?.len().max(quota::all_trees(db, ACCOUNTS_MAX + 1)?.len())
                > ACCOUNTS_MAX;
        let counting =
            kos_core::backlog::has_work(db, kos_core::keys::BACKLOG_DIRS)?.then(|| "counting 1\n".to_owned());
        Ok(counting.into_iter().chain(is_cut.then(|| format!("truncated {ACCOUNTS_MAX}\n"))).collect())
    }
}
