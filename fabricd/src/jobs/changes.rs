//! Tracks which jobs and tasks have changed, so that the job runner and the job index reload only those.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use kos_core::{Changes, keys};
use kos_types::{JobId, lock};

/// Identifies a metadata record. `(job, None)` is the job's own record, and `(job, Some(index))` is the
/// record of one of its tasks.
pub(crate) type JobRecordKey = (JobId, Option<u32>);

/// The set of changed job and task records. `None` means that any record may have changed.
#[derive(Debug)]
pub(crate) struct ChangedJobs(Mutex<Option<BTreeSet<JobRecordKey>>>);

impl Default for ChangedJobs {
    fn default() -> Self {
        Self(Mutex::new(Some(BTreeSet::new())))
    }
}

impl ChangedJobs {
    fn records(&self) -> MutexGuard<'_, Option<BTreeSet<JobRecordKey>>> {
        lock(&self.0)
    }

    /// Returns the job and task records that a batch of metadata changes modifies.
    pub(crate) fn records_in(changes: &Changes) -> Vec<JobRecordKey> {
        let (first, last) = (keys::job(JobId(0)), keys::job(JobId(u64::MAX)));
        let record = |key: &Vec<u8>| {
            let (id, task) = (JobId(keys::field(key, 1)), keys::last_u32(key));
            let is_task = *key == keys::job_task(id, task);
            (is_task || *key == keys::job(id)).then_some((id, is_task.then_some(task)))
        };
        changes.range(first..last).filter_map(|(key, _)| record(key)).collect()
    }

    pub(crate) fn add(&self, more: Vec<JobRecordKey>) {
        if let Some(records) = &mut *self.records() {
            records.extend(more);
        }
    }

    /// Marks every record as changed, which forces a full reload.
    pub(crate) fn mark_all(&self) {
        *self.records() = None;
    }

    /// Returns and clears the records changed since the last call. `None` means that all must be reloaded.
    pub(crate) fn take(&self) -> Option<BTreeSet<JobRecordKey>> {
        self.records().replace(BTreeSet::new())
    }
}
