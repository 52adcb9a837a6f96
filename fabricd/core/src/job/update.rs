//! Validates a change to a submitted job's settings, and updates the job's record.

use kos_types::{Error, Ino, JobState, Kind, Result};

use super::{admission, read, record, spec};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// Handles a new value of [`spec::UPDATE_ATTRIBUTE`] on `dir`. Call this before the value is stored.
pub(crate) fn update<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    dir: Ino,
    text: &[u8],
    may_extend: bool,
) -> Result<()> {
    let job = read::of_dir(&txn.tables, dir)?.map(|id| read::job(&txn.tables, id)).transpose()?;
    let Some(mut job) = job.filter(|job| job.state != JobState::New && !job.state.is_ended()) else {
        return Err(Error::new(Kind::Invalid, "only a queued or running job can be updated"));
    };
    let (old, mut new) = (read::spec(&txn.tables, &job)?, spec::parse(&read::text(&txn.tables, job.id)?)?);
    admission::refuse_fetcher(&old, "update")?;
    spec::apply_update(&mut new, text)?;
    // A user cannot extend the time limit of a job that has started. The scheduler may have let it overtake other
    // jobs only because its limit was short.
    let is_longer = new.time_secs.unwrap_or(u64::MAX) > old.time_secs.unwrap_or(u64::MAX);
    if job.started.is_some() && (is_longer && !may_extend || new.begin != old.begin) {
        return Err(Error::new(
            Kind::NotPermitted,
            "a job that has started cannot get a new start time, and only root can give it more time",
        ));
    }
    if job.tasks.started > 0 && new.has_element_jobs() != old.has_element_jobs() {
        return Err(Error::new(
            Kind::Invalid,
            "an array that has started cannot change its number of machines",
        ));
    }
    if let Some(name) = new.name {
        job.name = name.into_bytes();
    }
    // Store the record even if it is unchanged, because that makes the job runner reload the job.
    txn.tables.put(keys::job(job.id), record::encode(txn.seq(), &job));
    Ok(())
}
