//! Adds up the GPU usage that workers report, and stops the jobs that their watchdog finds idle or stalled.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use kos_core::job::watchdog::{Observation, Verdict, WatchLimits, Watchdog};
use kos_core::{job, read};
use kos_kernels::{Attempt, GpuSample};
use kos_types::{EndCause, GpuUsage, Job, JobId, JobOp, Kind, Result};

use super::{RunnerState, attempt, id};

const PERIOD_MS: u64 = 1000;
/// A longer gap between two observations means that the leader was held up, and does not count against a job.
const GAP_MS_MAX: u64 = 5000;
const STORE_PERIOD_MS: u64 = 30_000;

#[derive(Default)]
struct WatchedJob {
    watchdog: Watchdog,
    attempts: BTreeSet<Attempt>,
    unstored: GpuUsage,
    unstored_ms: u64,
}

#[derive(Default)]
pub(super) struct JobWatch {
    observed_ms: u64,
    jobs: BTreeMap<JobId, WatchedJob>,
    /// The running attempts that must end, each with the outcome to record.
    pub(super) stopped: BTreeMap<Attempt, (EndCause, String)>,
}

impl JobWatch {
    pub(super) fn due_ms(&self) -> Option<u64> {
        (!self.jobs.is_empty()).then_some(self.observed_ms + PERIOD_MS)
    }
}

impl RunnerState {
    pub(super) fn watch_jobs(&mut self) -> Result<()> {
        let gap_ms = self.now_ms() - self.watch.observed_ms;
        if gap_ms < PERIOD_MS {
            return Ok(());
        }
        self.watch.observed_ms += gap_ms;
        let is_watched = |job: &JobId| {
            self.active
                .jobs
                .get(job)
                .is_some_and(|entry| entry.spec.gpus > 0 || entry.spec.stall_secs.is_some())
        };
        let jobs: BTreeSet<_> = self.runs.keys().map(|&(job, _)| job).filter(is_watched).collect();
        self.watch.jobs.retain(|job, _| jobs.contains(job));
        self.watch.stopped.retain(|&stopped, _| {
            self.runs.contains_key(&id(stopped)) || self.disconnected.contains_key(&id(stopped))
        });
        let mut notes = BTreeMap::new();
        for job in jobs {
            match self.observe(job, gap_ms.min(GAP_MS_MAX))? {
                Verdict::Continue => {}
                Verdict::Note(line) => drop(notes.insert(job, line)),
                Verdict::Stop(cause, why) => self.watch.stopped.extend(
                    self.watch.jobs[&job].attempts.iter().map(|&attempt| (attempt, (cause, why.clone()))),
                ),
            }
            if self.watch.jobs[&job].unstored_ms >= STORE_PERIOD_MS {
                self.store_gpu_usage(job)?;
            }
        }
        self.node.schedule().notes = notes;
        Ok(())
    }

    fn observe(&mut self, job: JobId, ms: u64) -> Result<Verdict> {
        let (entry, runs) = (
            &self.active.jobs[&job],
            self.runs.range((job, 0)..=(job, u32::MAX)).map(|(_, assigned)| assigned),
        );
        let workers: BTreeSet<_> = runs.clone().map(|assigned| assigned.worker).collect();
        let samples: Vec<_> =
            workers.into_iter().map(|worker| self.workers().get(worker)?.gpu_sample(job)).collect();
        let sum = samples.iter().flatten().copied().fold(GpuSample::default(), GpuSample::combine);
        let is_running = runs.clone().all(|assigned| assigned.run.since_ms.is_some())
            && (entry.spec.image.is_none() || job::download_progress(&*self.node.db, &entry.job)?.is_none());
        let seen = Observation {
            ran_ms: if is_running { ms } else { 0 },
            uses_gpus: samples.iter().all(Option::is_some).then_some(sum.percent > 0),
            output_bytes: self.output_bytes(&entry.job)?,
        };
        let (watched, attempts) =
            (self.watch.jobs.entry(job).or_default(), runs.map(|assigned| attempt(&assigned.run)).collect());
        (watched.unstored, watched.unstored_ms) =
            (watched.unstored.combine(sum.over(ms)), watched.unstored_ms + ms);
        if mem::replace(&mut watched.attempts, attempts) != watched.attempts {
            watched.watchdog = Watchdog::default();
            return Ok(Verdict::Continue);
        }
        Ok(watched
            .watchdog
            .observe(WatchLimits::of(&entry.job, &entry.spec, self.node.schedule().policy.idle_ms), seen))
    }

    fn output_bytes(&self, job: &Job) -> Result<u64> {
        let db = &*self.node.db;
        let size = |name: &[u8]| match read::dentry(db, job.dir, name)?
            .map(|entry| read::inode(db, entry.ino))
            .transpose()
        {
            Err(e) if e.kind() == Kind::NotFound => Ok(0),
            inode => inode.map(|inode| inode.map_or(0, |inode| inode.attr.size)),
        };
        Ok(size(b"stdout")?.wrapping_add(size(b"stderr")?))
    }

    pub(super) fn store_gpu_usage(&mut self, job: JobId) -> Result<()> {
        let Some(usage) = self.watch.jobs.get(&job).map(|watched| watched.unstored) else { return Ok(()) };
        if usage.measured_ms > 0 {
            self.propose(JobOp::ChargeGpus(job, usage))?;
            self.watch
                .jobs
                .entry(job)
                .and_modify(|watched| (watched.unstored, watched.unstored_ms) = Default::default());
        }
        Ok(())
    }
}
