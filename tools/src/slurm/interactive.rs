//! Interactive jobs, which `srun`, `salloc` and `kos shell` create. Such a job has no batch script. It holds
//! resources and runs steps until the command that created it exits.

use super::error::{SlurmResult, print_slurm_error};
use super::sbatch;
use super::step::allocation::Allocation;
use super::step::{ledger, server};
use crate::jobs::tree::{JobHandle, JobsDir};
use crate::jobs::{CANCEL, submit};
use kos_core::job::sched::is_unschedulable;
use kos_core::job::spec::{self, SLURM_STEPS, submission};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::io::Write;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SCRIPT: &[u8] = b"#!/bin/sh\nexec \"$KOS_MOUNT\"/bin/srun --serve\n";
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);
/// How long a job may be queued before the user is told why.
const SILENT_WAIT: Duration = Duration::from_secs(1);

pub(super) struct InteractiveJob {
    /// The name of the command, for messages and for the job file.
    pub(super) command: &'static str,
    /// The `#SBATCH` and `#KOS` lines that request the resources.
    pub(super) header: Vec<String>,
    pub(super) is_quiet: bool,
    /// How long the job may wait for its resources.
    pub(super) wait_max: Option<Duration>,
}

impl InteractiveJob {
    /// Submits the job, waits for it to start, and calls `work`. Then ends the job with the exit status that
    /// `work` returns.
    pub(super) fn run(
        &self,
        tree: &JobsDir,
        work: impl FnOnce(&Allocation) -> SlurmResult<u8>,
    ) -> SlurmResult<u8> {
        let has_image = self.header.iter().any(|line| line.contains("image="));
        let export = if has_image { kos_types::image::DOWNLOAD_VARIABLES } else { "NONE" };
        let own =
            format!("{}\n#SBATCH --no-requeue --export={export}\n#KOS --on={SLURM_STEPS}", sbatch::MARK);
        let script = submission::attach(SCRIPT, &[&[own], &self.header[..]].concat());
        sbatch::warn_about_ignored(
            self.command,
            &spec::parse(&script).map_err(|e| format!("error: {e}"))?,
            false,
        );
        let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM])?;
        let job = submit::submit(tree, Path::new(self.command), &script, 0o666)?;
        let mut owner = ledger::lock(&job.dir.join(server::OWNER))?;
        let status = self.await_start(tree, &job, &mut signals).and_then(|allocation| work(&allocation));
        match &status {
            Ok(status) => owner.write_all(status.to_string().as_bytes())?,
            Err(_) => job.write_ctl(CANCEL)?,
        }
        // Wait for the job's end, so that the user's next command finds the resources free.
        while !job.status()?.has_ended() && signals.pending().next().is_none() {
            sleep(POLL_MIN);
        }
        super::retention::remove_old_periodically(tree, job.id)?;
        status
    }

    fn await_start(&self, tree: &JobsDir, job: &JobHandle, signals: &mut Signals) -> SlurmResult<Allocation> {
        let (since, id, mut is_silent) = (Instant::now(), job.id, self.is_quiet);
        loop {
            if signals.pending().next().is_some() {
                return Err(format!("Job allocation {id} has been revoked").into());
            }
            if let Some(allocation) = Allocation::published(tree.job(id), None)? {
                return Ok(allocation);
            }
            let (status, why) = (job.status()?, job.read("why")?);
            let why = why.lines().next().unwrap_or_default();
            if status.has_ended() {
                let errors = job.read("stderr")?;
                return Err(format!("error: job {id} did not start: {why}\n{errors}").trim_end().into());
            }
            let queued_for =
                if status.count("tasks_running") == 0 { since.elapsed() } else { Duration::ZERO };
            if self.wait_max.is_some_and(|max| queued_for > max.max(SILENT_WAIT)) {
                return Err(format!("error: Unable to allocate resources: {why}").into());
            }
            if !is_silent && queued_for > SILENT_WAIT {
                let hint = if is_unschedulable(why) { "; press Ctrl-C to cancel it" } else { "" };
                print_slurm_error(
                    self.command,
                    &format!("job {id} queued and waiting for resources: {why}{hint}"),
                );
                is_silent = true;
            }
            sleep((since.elapsed() / 20).clamp(POLL_MIN, POLL_MAX));
        }
    }
}
