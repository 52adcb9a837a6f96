//! Removes old jobs of the Slurm commands, because Slurm's clients never do. A job that holds the only copy of anything
//! stays.

use super::error::SlurmResult;
use super::sbatch::{MARK, OFFLINE_MARK};
use crate::cli::Failure;
use crate::jobs::ps;
use crate::jobs::tree::{JobHandle, JobsDir};
use kos_core::job::spec::{self, Spec};
use kos_view::status::unix_seconds;
use rustix::process::geteuid;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

/// How long finished jobs are kept.
const RETENTION_SECS: u64 = 7 * 86_400;
/// Old jobs are removed whenever a new job's ID is a multiple of this number.
const CLEANUP_EVERY: u64 = 100;
/// The entries that kosfs creates in a job's directory for its own use. Some have a suffix that starts with `-`.
const OWN_ENTRIES: [&str; 15] = [
    "spec",
    "status",
    "ctl",
    "wait",
    "why",
    "tasks",
    "nodes",
    "metrics",
    "hosts",
    "image",
    "image.lock",
    "owner",
    "allocation",
    "steps",
    "ssh",
];

/// Removes the current user's Slurm jobs that finished more than `RETENTION_SECS` ago, and left no files.
pub(super) fn remove_old_periodically(tree: &JobsDir, new_job: u64) -> SlurmResult {
    if !new_job.is_multiple_of(CLEANUP_EVERY) {
        return Ok(());
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let mut ended = ps::owned_by(tree, geteuid().as_raw(), true)?;
    ended.sort_unstable();
    for job in ended.into_iter().map(|id| tree.job(id)) {
        // Skip a job whose status cannot be read, because another process may have removed it.
        let Ok(status) = job.status() else { continue };
        let is_old = |key: &str| {
            let at = status.0.get(key).and_then(|at| unix_seconds(at.as_str()?));
            at.is_none_or(|at| now.saturating_sub(at) > RETENTION_SECS)
        };
        if !is_old("submitted") {
            break;
        }
        // A job that cannot be examined stays.
        if is_old("ended") && is_disposable(&job).unwrap_or(false) {
            fs::remove_dir_all(&job.dir).map_err(|e| Failure::io("remove", &job.dir, &e))?;
        }
    }
    Ok(())
}

/// Whether a Slurm command has submitted the job, and the job's directory holds nothing that the job has produced.
fn is_disposable(job: &JobHandle) -> io::Result<bool> {
    let text = fs::read(job.dir.join("spec"))?;
    if !String::from_utf8_lossy(&text).lines().any(|line| [MARK, OFFLINE_MARK].contains(&line)) {
        return Ok(false);
    }
    let Spec { output, error, .. } = spec::parse(&text).map_err(io::Error::other)?;
    for entry in fs::read_dir(&job.dir)? {
        let entry = entry?;
        let is_disposable = match &*entry.file_name().to_string_lossy() {
            "work" | "result" => fs::read_dir(entry.path())?.next().is_none(),
            "stdout" => entry.metadata()?.len() == 0 || outlasts(job, output.as_deref()),
            // Without `error`, both streams go to `stdout`. This file then says why the output has no copy.
            "stderr" => entry.metadata()?.len() == 0 || outlasts(job, error.as_deref()),
            name => OWN_ENTRIES.contains(&name.split_once('-').map_or(name, |(kind, _)| kind)),
        };
        if !is_disposable {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a job wrote a copy of its output to a file that is neither in the job's directory nor temporary.
fn outlasts(job: &JobHandle, file: Option<&str>) -> bool {
    const TEMPORARY: [&str; 5] = ["/tmp", "/var/tmp", "/dev/shm", "/dev/stdout", "/dev/stderr"];
    let is_on_kosfs = |file: &Path| job.dir.ancestors().nth(2).is_some_and(|mount| file.starts_with(mount));
    file.map(Path::new).is_some_and(|file| {
        file.is_absolute() && (is_on_kosfs(file) || !TEMPORARY.iter().any(|dir| file.starts_with(dir)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_with_the_only_copy_of_a_file_is_not_disposable() {
        let copied = format!("{MARK}\n#SBATCH -o /kos/mem/slurm-%j.out");
        for (header, files, expected) in [
            (MARK, &["steps-1.0/0", "allocation"][..], true),
            (&copied, &["stdout"], true),
            ("", &[], false),
            (MARK, &["stdout"], false),
            (&format!("{MARK}\n#SBATCH -o /tmp/out"), &["stdout"], false),
            (&copied, &["stdout", "stderr"], false),
            (&copied, &["work/model.pt"], false),
            (&copied, &["result/.hidden"], false),
            (&copied, &["model.pt"], false),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let job = JobHandle { id: 1, dir: dir.path().join("jobs/1") };
            for name in ["work", "result", "steps-1.0"] {
                fs::create_dir_all(job.dir.join(name)).expect("mkdir");
            }
            let script = format!("#!/bin/sh\n{header}\ntrue\n");
            let all = [("spec", &*script), ("stdout", ""), ("stderr", "")].into_iter();
            for (name, text) in all.chain(files.iter().map(|&name| (name, "data"))) {
                fs::write(job.dir.join(name), text).expect("write");
            }
            assert_eq!(is_disposable(&job).expect("reads"), expected, "{header} {files:?}");
        }
    }
}
