//! The administrator's configuration in the control file `sched/quotas`. It defines job quotas, job types,
//! memory types (named sets of storage defaults for files) and shares (named portions of the memory tier).
//!
//! The configuration is validated when it is written, and stored as text in the metadata. `config` parses it,
//! and `shares` gives each share a permanent number. `value` parses individual TOML values, also for the
//! scheduling policy. Storage quotas are separate, in `crate::quota`.

mod config;
mod shares;
pub(crate) mod value;

use kos_types::Result;

pub(crate) use config::QuotaVector;
pub use config::{
    DEFAULT_JOB_TYPE, DEFAULT_QUOTAS, MemoryPreset, QuotaOwner, Quotas, quotas, quotas_text, with_numeric_ids,
};
pub(crate) use shares::share_number;
pub use shares::shares;

use crate::{MetadataRead, Overlay, keys};

/// Validates and stores a new `sched/quotas`.
pub(crate) fn set_quotas<T: MetadataRead>(tables: &mut Overlay<'_, T>, text: &str) -> Result<()> {
    shares::assign_numbers(tables, &Quotas::parse(text)?)?;
    tables.put(keys::QUOTAS.to_vec(), text.as_bytes().to_vec());
    Ok(())
}
