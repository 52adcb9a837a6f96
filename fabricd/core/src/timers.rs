//! Stores the mark of the leader's clock, and moves all timers after a step. [`crate::clock`] explains these terms.

use alloc::vec::Vec;

use kos_types::Result;

use crate::clock::{ClockReading, ClockStep, MARK_AGE_SECS_MAX, TAKEOVER_SECS_MAX};
use crate::record::RecordReader;
use crate::{Changes, MetadataRead, Overlay, fences, job, keys, maintenance};

/// The result of [`follow`].
#[derive(Debug)]
pub struct ClockUpdate {
    /// The new mark and the moved timers, which must be written atomically.
    pub changes: Changes,
    pub step: Option<ClockStep>,
}

impl ClockUpdate {
    /// Renews the mark, and leaves the timers as they are.
    #[must_use]
    pub fn mark_only(now: ClockReading) -> Self {
        let mark = Vec::from(now.wall_secs.to_le_bytes());
        Self { changes: Changes::from([(keys::CLOCK_MARK.to_vec(), Some(mark))]), step: None }
    }
}

/// Renews the mark, and moves the timers if the clock has made a step. `marked` is the reading at which this leader
/// last stored the mark, or `None` for a new leader.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn follow<T: MetadataRead>(
    tables: &T,
    marked: Option<ClockReading>,
    now: ClockReading,
) -> Result<ClockUpdate> {
    let to = now.wall_secs;
    let from = match marked {
        Some(marked) => Some(marked.steady_secs(now)).filter(|from| *from != to),
        None => stored_mark(tables)?
            .filter(|mark| mark.abs_diff(to) > TAKEOVER_SECS_MAX)
            .map(|mark| mark.saturating_add(MARK_AGE_SECS_MAX)),
    };
    let step = from.map(|from| ClockStep { from, to });
    let mut tables = Overlay::new(tables);
    if let Some(step) = step {
        job::move_timers(&mut tables, step)?;
        maintenance::move_timers(&mut tables, step)?;
        fences::move_timers(&mut tables, step)?;
    }
    tables.merge(ClockUpdate::mark_only(now).changes);
    Ok(ClockUpdate { changes: tables.into_changes(), step })
}

fn stored_mark<T: MetadataRead>(tables: &T) -> Result<Option<i64>> {
    tables.get(keys::CLOCK_MARK)?.map(|bytes| RecordReader(&bytes).u64().map(u64::cast_signed)).transpose()
}
