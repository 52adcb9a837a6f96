//! Delays a job until its declared inputs (`reads`) are downloaded from external storage, so that its cores
//! and GPUs do not idle during the download. Jobs with the same input share one download, called a
//! *prefetch*. After an error the job starts anyway, and reading a file then fetches the data or reports the
//! error.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::mem;

use kos_types::upstream::PrefetchProgress;
use kos_types::{Ino, JobId, Result};

/// The interval at which a prefetch is polled.
const POLL_MS: u64 = 200;
/// At most this many inputs of one job are downloaded at once, because each directory limits its concurrent
/// prefetches.
const CONCURRENT_MAX: usize = 8;

/// How much of a job's input has been fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FetchedBytes {
    done: u64,
    total: Option<u64>,
}

impl FetchedBytes {
    /// Describes the download's progress for the `why` file, which tells users why the job is waiting.
    pub(super) fn reason(self) -> String {
        const MB: u64 = 1_000_000;
        let total = self.total.map(|total| format!(" of {}", total.div_ceil(MB))).unwrap_or_default();
        format!("it waits for its upstream data: {}{total} MB fetched", self.done / MB)
    }
}

struct PendingInputs {
    unfinished: BTreeSet<Ino>,
    finished_bytes: u64,
    /// True if the job was polled in the current scheduling round. Otherwise `end_round` removes this entry.
    is_wanted: bool,
}

struct SharedPrefetch {
    ticket: u64,
    progress: PrefetchProgress,
    due_ms: u64,
    /// True if a job has needed the input in the current scheduling round. Otherwise `end_round` removes this
    /// entry.
    is_wanted: bool,
}

/// Tracks the inputs that must be downloaded from external storage before queued jobs can start.
#[derive(Default)]
pub(super) struct UpstreamInputs {
    jobs: BTreeMap<JobId, PendingInputs>,
    prefetches: BTreeMap<Ino, SharedPrefetch>,
}

impl UpstreamInputs {
    /// Advances the downloads of a queued job's inputs. Returns their progress, or `None` if the job may
    /// start.
    ///
    /// `find` lists the inputs to download, and is called once per job. `prefetch` starts or polls one
    /// download. It receives the input's inode and a random number that identifies the download.
    pub(super) fn poll(
        &mut self,
        job: JobId,
        now_ms: u64,
        find: impl FnOnce() -> Result<BTreeSet<Ino>>,
        mut prefetch: impl FnMut(Ino, u64) -> Result<PrefetchProgress>,
    ) -> Option<FetchedBytes> {
        let report =
            |e: &str| kos_types::log!("fabricd: jobs: cannot prefetch an input of job {}: {e}", job.0);
        let inputs = self.jobs.entry(job).or_insert_with(|| {
            let unfinished = find().inspect_err(|e| report(&e.to_string())).unwrap_or_default();
            PendingInputs { unfinished, finished_bytes: 0, is_wanted: true }
        });
        inputs.is_wanted = true;
        let (mut active, mut done, mut total) = (0, inputs.finished_bytes, Some(inputs.finished_bytes));
        inputs.unfinished.retain(|&ino| {
            if active == CONCURRENT_MAX {
                total = None;
                return true;
            }
            let shared = self.prefetches.entry(ino).or_insert_with(|| SharedPrefetch {
                ticket: RandomState::new().hash_one(ino.0),
                progress: PrefetchProgress::default(),
                due_ms: now_ms,
                is_wanted: true,
            });
            shared.is_wanted = true;
            if shared.due_ms <= now_ms {
                // Round the next poll time up to a multiple of `POLL_MS`, so that one scheduling round polls
                // all downloads.
                shared.due_ms = (now_ms + 1).next_multiple_of(POLL_MS);
                shared.progress = prefetch(ino, shared.ticket).unwrap_or_else(|e| PrefetchProgress {
                    is_finished: true,
                    error: Some(e.to_string()),
                    ..PrefetchProgress::default()
                });
                shared.progress.error.as_deref().into_iter().for_each(report);
            }
            let PrefetchProgress { bytes_done, bytes_total, is_finished, .. } = shared.progress;
            done = done.saturating_add(bytes_done);
            total = total.zip(bytes_total).map(|(sum, bytes)| sum.saturating_add(bytes));
            if is_finished {
                inputs.finished_bytes = inputs.finished_bytes.saturating_add(bytes_done);
            } else {
                active += 1;
            }
            !is_finished
        });
        (active > 0).then_some(FetchedBytes { done, total })
    }

    /// Forgets the jobs that were not polled in this round, and their prefetches. Returns when the next poll is due.
    pub(super) fn end_round(&mut self) -> Option<u64> {
        self.jobs.retain(|_, inputs| mem::take(&mut inputs.is_wanted));
        self.prefetches.retain(|_, shared| mem::take(&mut shared.is_wanted) && !shared.progress.is_finished);
        self.prefetches.values().map(|shared| shared.due_ms).min()
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Error, Kind};

    use super::*;

    const fn progress(megabytes: u64) -> PrefetchProgress {
        PrefetchProgress {
            bytes_done: megabytes * 1_000_000,
            bytes_total: Some(9_000_000),
            is_finished: megabytes == 9,
            error: None,
        }
    }

    #[test]
    fn jobs_share_a_prefetch_and_wait_until_it_has_finished() {
        let (mut inputs, mut tickets) = (UpstreamInputs::default(), Vec::new());
        let waiting = Some("it waits for its upstream data: 2 of 9 MB fetched");
        assert_eq!(waiting.and_then(kos_core::job::why_kind), Some("data"));
        for (now_ms, megabytes, why) in
            [(0, 2, waiting), (1, 5, waiting), (POLL_MS, 9, None), (9 * POLL_MS, 0, None)]
        {
            for job in [JobId(1), JobId(2)] {
                let prefetch = |_, ticket| {
                    tickets.push(ticket);
                    Ok(progress(megabytes))
                };
                let bytes = inputs.poll(job, now_ms, || Ok([Ino(5)].into()), prefetch);
                assert_eq!(bytes.map(FetchedBytes::reason).as_deref(), why);
            }
            assert_eq!(inputs.end_round(), why.map(|_| POLL_MS));
        }
        assert_eq!(tickets, [tickets[0]; 2]);
    }

    #[test]
    fn a_job_starts_if_its_prefetch_fails() {
        let busy = |_, _| Err(Error::new(Kind::Busy, "too many prefetches"));
        assert_eq!(UpstreamInputs::default().poll(JobId(1), 0, || Ok([Ino(5)].into()), busy), None);
    }

    #[test]
    fn prefetches_are_limited_and_end_with_their_job() {
        let mut inputs = UpstreamInputs::default();
        let bytes = inputs.poll(JobId(1), 0, || Ok((1..99).map(Ino).collect()), |_, _| Ok(progress(1)));
        assert_eq!(bytes, Some(FetchedBytes { done: 8_000_000, total: None }));
        assert_eq!([inputs.end_round(), inputs.end_round()], [Some(POLL_MS), None]);
        assert!(inputs.jobs.is_empty());
    }
}
