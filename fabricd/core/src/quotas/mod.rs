//! The administrator's configuration in the control file `sched/quotas`. The file defines:
//! - Job quotas and job types.
//! - Memory types, which are named sets of storage defaults for files.
//! - Shares, which are named portions of the memory tier.
//!
//! The configuration is validated when it is written, and is stored as text in the metadata. The module
//! `config` parses it. The module `shares` gives each share a permanent number. The module `value` parses
//! individual TOML values, both for this file and for the scheduling policy.
//!
//! Storage quotas are a separate feature; see `crate::quota`.

mod config;
mod prices;
mod shares;
pub(crate) mod value;

use kos_types::Result;

pub use config::{
    DEFAULT_JOB_TYPE, DEFAULT_QUOTAS, MemoryPreset, QuotaOwner, Quotas, quotas, quotas_text, with_numeric_ids,
};
pub(crate) use config::{NEEDS_MEMORY_TABLE, QuotaVector};

pub(crate) use shares::share_number;
pub use shares::shares;

use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// Validates and stores a new `sched/quotas`.
pub(crate) fn set_quotas<T: MetadataRead>(txn: &mut Txn<'_, T>, text: &str) -> Result<()> {
    let parsed = Quotas::parse(text)?;
    shares::assign_numbers(&mut txn.tables, &parsed)?;
    txn.tables.put(keys::QUOTAS.to_vec(), text.as_bytes().to_vec());
    Ok(())
}
