//! Prevents the reuse of IDs after a crash.
//!
//! A power failure can lose the newest metadata changes, while surviving clients still use the inode numbers
//! and other IDs that those changes allocated. After an unclean shutdown, the counters therefore skip more
//! IDs than can have been lost.

use alloc::vec::Vec;

use kos_types::Result;

use crate::record::StateRecord;
use crate::{Changes, MetadataRead, job, keys, read};

/// The approximate limit on the number of records written between two syncs.
pub const UNSYNCED_MAX: u64 = 1 << 18;
/// The number of sequence numbers and session IDs to skip after an unclean shutdown. Inode numbers derive
/// from sequence numbers, so each skip also uses up inode numbers. There are enough for 16 million skips.
const SKIPPED: u64 = 4 * UNSYNCED_MAX;
/// The number of snapshot IDs (view IDs) to skip after an unclean shutdown. These IDs wrap around, so the
/// skipped IDs are reused after all others.
const VIEWS_SKIPPED: u64 = 64;
/// The number of job IDs to skip if metadata changes may have been lost. Each job writes more than thirty
/// records, and about `UNSYNCED_MAX` records can be unsynced. Only large array jobs can therefore use more
/// IDs than this between two syncs.
const JOBS_SKIPPED: u64 = 10_000;

/// How much metadata may have been lost in an unclean shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataLoss {
    /// No acknowledged change was lost, because only the process crashed or other replicas had the changes.
    Nothing,
    /// A power failure may have lost the most recent changes.
    Tail,
    /// The metadata was damaged, so any record may be outdated.
    Any,
}

/// Returns the changes that advance the ID counters past any IDs whose allocation was lost. A starting leader
/// must write and sync these changes before it allocates any ID. `times` is the number of earlier leaders
/// whose allocations may be missing.
///
/// Job IDs should stay short, because users have to type them. They are therefore skipped only if `lost` says
/// that changes may have been lost.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn on_startup<T: MetadataRead>(tables: &T, lost: MetadataLoss, times: u64) -> Result<Changes> {
    let mut state = read::state(tables)?;
    let mut changes = Changes::new();
    if state.is_clean != Some(true) || lost == MetadataLoss::Any {
        state.seq.0 += SKIPPED * times;
        state.session += SKIPPED * times;
        state.view += VIEWS_SKIPPED * times;
    }
    // Damaged metadata may have lost the record that a file changed after a mount was fenced. End the
    // tracking period (see `fences`), so that no file is wrongly considered unchanged.
    state.tracking.take_if(|_| lost == MetadataLoss::Any);
    // Older versions do not record whether they shut down cleanly (`None`), so that case skips no job IDs.
    if state.is_clean == Some(false) && lost == MetadataLoss::Tail || lost == MetadataLoss::Any {
        changes
            .extend(job::skip_job_ids(tables, JOBS_SKIPPED)?.map(|jobs| (keys::JOBS.to_vec(), Some(jobs))));
    }
    changes.extend([record(StateRecord { is_clean: Some(false), ..state })]);
    Ok(changes)
}

/// Returns the change that marks a clean shutdown. It must be written last.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn on_clean_shutdown<T: MetadataRead>(tables: &T) -> Result<Changes> {
    Ok(Changes::from([record(StateRecord { is_clean: Some(true), ..read::state(tables)? })]))
}

fn record(state: StateRecord) -> (Vec<u8>, Option<Vec<u8>>) {
    (keys::STATE.to_vec(), Some(state.encode()))
}
