//! Prevents the reuse of IDs after a crash.
//!
//! A power failure can lose the newest metadata changes. Those changes may have allocated inode numbers and
//! other IDs that surviving clients still use. After an unclean shutdown, each ID counter therefore jumps
//! ahead. The jump is larger than the number of IDs that the lost changes could have allocated.

use alloc::vec::Vec;

use kos_types::Result;

use crate::record::StateRecord;
use crate::{Changes, MetadataRead, job, keys, read};

/// The approximate maximum number of metadata records that are written between two disk syncs.
pub const UNSYNCED_MAX: u64 = 1 << 18;
/// How far the counters for sequence numbers and session IDs jump ahead after an unclean shutdown. Each jump
/// also uses up inode numbers, because they are derived from sequence numbers. The inode number space is
/// large enough for 16 million jumps.
const SKIPPED: u64 = 4 * UNSYNCED_MAX;
/// How far the counter for snapshot IDs (view IDs) jumps ahead after an unclean shutdown. The counter wraps
/// around, so the skipped IDs become available again in its next cycle.
const VIEWS_SKIPPED: u64 = 64;
/// How far the job ID counter jumps ahead if metadata changes may have been lost. The jump keeps the IDs of
/// lost jobs from being reused.
///
/// A crash loses at most about `UNSYNCED_MAX` records. Each job writes more than thirty records, so fewer
/// than 10,000 jobs can be lost. Large array jobs use many IDs each, so the jump may not cover all of their
/// IDs.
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

/// Returns the metadata changes that make the ID counters jump ahead after a crash. Earlier leaders may have
/// handed out IDs that the metadata does not record, and the jump avoids reusing them. `times` is the number
/// of such leaders. A new leader must write and sync the returned changes before it allocates any ID.
///
/// The job ID counter jumps only if metadata may really have been lost, according to the argument `lost`.
/// Users have to type job IDs, so they should stay short.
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
    // If the metadata was damaged, turn off the change tracking of the `fences` module. That tracking tells
    // whether a file has changed since a mount was cut off. With records missing, it could report a changed
    // file as unchanged.
    state.tracking.take_if(|_| lost == MetadataLoss::Any);
    // Make the job ID counter jump ahead in two cases:
    // - The metadata was damaged.
    // - An unclean shutdown may have lost recent changes.
    //
    // Older kosfs versions do not record whether a shutdown was clean, and leave `is_clean` as `None`. Treat
    // that as a clean shutdown here.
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
