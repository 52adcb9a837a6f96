//! Numbers that are given out once. A power cut may take the end of the tables, and whoever lives on may still have what was
//! numbered there: so the next start skips more than can be lost.

use alloc::vec::Vec;

use kos_types::Result;

use crate::record::State;
use crate::{Changes, Tables, job, keys, read};

/// About so many records are written without a sync, and no more.
pub const UNSYNCED_MAX: u64 = 1 << 18;
/// Commits and sessions that are skipped. Inode numbers are made of commits, and have room for 16 million such starts.
const SKIPPED: u64 = 4 * UNSYNCED_MAX;
/// The same of views, which are given out again after all others.
const VIEWS_SKIPPED: u64 = 64;
/// The same of jobs: each is more than thirty records. Only large arrays have more numbers than that.
const JOBS_SKIPPED: u64 = 10_000;

/// What is known of the tables where a start finds no orderly end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// All that was answered should be there: only a process has ended, or other machines had it, too.
    Nothing,
    /// A power cut may have taken their end.
    End,
    /// Any of them may be old: they were damaged.
    Any,
}

/// What a start writes, and syncs, before it gives out a number. People type those of jobs: they go on where they can. So many
/// `times` others may have begun before, and what they gave out is lost.
///
/// # Errors
/// `Io` when the tables cannot be read.
pub fn begin<T: Tables>(tables: &T, lost: Lost, times: u64) -> Result<Changes> {
    let mut state = read::state(tables)?;
    let mut changes = Changes::new();
    if state.is_whole != Some(true) || lost == Lost::Any {
        state.seq.0 += SKIPPED * times;
        state.session += SKIPPED * times;
        state.view += VIEWS_SKIPPED * times;
    }
    // Damaged tables may lack a content version.
    state.tracking.take_if(|_| lost == Lost::Any);
    // Of an earlier program's end nothing is known.
    if state.is_whole == Some(false) && lost == Lost::End || lost == Lost::Any {
        changes.extend(job::skip(tables, JOBS_SKIPPED)?.map(|jobs| (keys::JOBS.to_vec(), Some(jobs))));
    }
    changes.extend([record(State { is_whole: Some(false), ..state })]);
    Ok(changes)
}

/// What an orderly end writes last.
///
/// # Errors
/// `Io` when the tables cannot be read.
pub fn end<T: Tables>(tables: &T) -> Result<Changes> {
    Ok(Changes::from([record(State { is_whole: Some(true), ..read::state(tables)? })]))
}

fn record(state: State) -> (Vec<u8>, Option<Vec<u8>>) {
    (keys::STATE.to_vec(), Some(state.encode()))
}
