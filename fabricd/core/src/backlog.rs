//! Work that is too long for one command, because all other commands wait while one is applied. The command records
//! what is left, and the leader repeats `Op::WorkOffBacklog` until nothing is.

use kos_types::Result;

use crate::txn::Txn;
use crate::{MetadataRead, job, keys, quota, truncation};

/// Whether there is work under the key prefix `table`, such as [`keys::BACKLOG`].
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn has_work<T: MetadataRead>(tables: &T, table: &[u8]) -> Result<bool> {
    Ok(!tables.scan_prefix(table, 1)?.is_empty())
}

pub(crate) fn work_off<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    txn.ignores_quotas = true;
    if job::has_unchecked_jobs(&txn.tables)? {
        job::close_unchecked_jobs(txn)
    } else if has_work(&txn.tables, keys::BACKLOG_JOBS)? {
        job::resolve_backlog(txn)
    } else if has_work(&txn.tables, keys::BACKLOG_TRUNCATIONS)? {
        truncation::work_off(txn)
    } else {
        quota::count_backlog(txn)
    }
}
