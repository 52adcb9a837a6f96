//! The usage and the limits of the users and directories that have a quota, for `sys/metrics`. A directory is named
//! by its inode number, because every user can read the metrics.

use std::fmt::Write as _;

use kos_core::quota::{self, ACCOUNTS_MAX, Account, QuotaUsage};
use kos_core::{MetadataRead, cache_dir};
use kos_types::Result;

use super::help::metric_header;

type Reading = fn(&QuotaUsage) -> u64;

const METRICS: [(&str, Reading); 4] = [
    ("kos_quota_bytes", |usage| usage.bytes),
    ("kos_quota_bytes_max", |usage| usage.bytes_max),
    ("kos_quota_inodes", |usage| usage.inodes),
    ("kos_quota_inodes_max", |usage| usage.inodes_max),
];

pub(crate) fn prometheus<T: MetadataRead>(db: &T) -> Result<String> {
    let mut accounts = Vec::new();
    for (uid, own) in quota::users(db, ACCOUNTS_MAX)? {
        accounts.push((format!("uid=\"{uid}\""), quota::with_defaults(db, Account::User(uid), own)?));
    }
    for (dir, usage) in quota::all_trees(db, ACCOUNTS_MAX)? {
        // A cache directory is meant to be full, and has metrics of its own.
        if cache_dir::find(db, dir)?.is_none() {
            accounts.push((format!("inode=\"{}\"", dir.0), usage));
        }
    }
    accounts.retain(|(_, usage)| usage.is_limited());
    let mut text = String::new();
    for (name, read) in METRICS.into_iter().filter(|_| !accounts.is_empty()) {
        text += &metric_header(name, "gauge");
        for (label, usage) in accounts.iter().filter(|(_, usage)| read(usage) < u64::MAX) {
            let _ = writeln!(text, "{name}{{{label}}} {}", read(usage));
        }
    }
    Ok(text)
}
