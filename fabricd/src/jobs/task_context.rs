//! Decides what a task is told about its user, its directories and the administrator's settings.

use std::path::{Path, PathBuf};

use kos_core::job::isolation::Isolation;
use kos_core::job::spec::Spec;
use kos_kernels::{DiskTmp, Site, StartDir};
use kos_types::{Job, is_working_dir};

use super::user::JobUser;

/// Returns the directory from which a Slurm script was submitted, if the script should start there.
fn submit_dir<'a>(job: &'a Job, spec: &Spec) -> Option<&'a Path> {
    let is_expected = spec.slurm.is_some() && spec.actor.is_none() && !spec.is_restricted();
    str::from_utf8(&job.submitter.cwd).ok().map(Path::new).filter(|dir| is_expected && dir.is_absolute())
}

/// Returns the directory in which a job starts, as far as the leader can tell. `work` is the job's own directory for that.
pub(super) fn start_dir<'a>(job: &'a Job, spec: &Spec, mount: &Path, work: &'a Path) -> &'a Path {
    submit_dir(job, spec).filter(|dir| dir.strip_prefix(mount).is_ok_and(is_working_dir)).unwrap_or(work)
}

/// Returns the directory that the job's file asks for. It is empty or relative to the start directory, or absolute.
pub(super) fn requested_dir(spec: &Spec) -> &str {
    let slurm =
        spec.slurm.as_ref().and_then(|slurm| slurm.container.workdir.as_deref().or(slurm.chdir.as_deref()));
    slurm.or_else(|| spec.kubernetes.as_ref()?.working_dir.as_deref()).unwrap_or("")
}

/// Returns the host name of a Kubernetes pod, such as `train-3`. Programs take their index from it.
fn pod_name(job_name: &[u8], task: u32) -> String {
    const LABEL_BYTES_MAX: usize = 63;
    let (suffix, plain) =
        (format!("-{task}"), |&byte: &u8| if byte.is_ascii_alphanumeric() { char::from(byte) } else { '-' });
    job_name.iter().take(LABEL_BYTES_MAX - suffix.len()).map(plain).chain(suffix.chars()).collect()
}

pub(super) fn site(
    (job, task): (&Job, u32),
    spec: &Spec,
    user: &JobUser,
    isolation: &Isolation,
    mount: &Path,
) -> Site {
    let chdir = Path::new(requested_dir(spec));
    let start = submit_dir(job, spec).filter(|dir| !dir.starts_with(mount)).map(|dir| {
        // A stored script may be submitted again from another directory.
        let recorded = spec.submission.as_ref().filter(|recorded| Path::new(&recorded.dir) == dir);
        StartDir {
            submitted: dir.to_owned(),
            place: recorded.and_then(|recorded| recorded.place.as_ref()).map(PathBuf::from),
            is_required: recorded.is_some() && chdir.is_relative(),
            chdir: chdir.to_owned(),
        }
    });
    let bytes_min = spec.slurm.as_ref().map_or(0, |slurm| slurm.tmp_bytes);
    Site {
        account: user.account.clone(),
        start,
        writable: isolation.writable.iter().filter(|_| !spec.is_restricted()).map(PathBuf::from).collect(),
        tmp: isolation.tmp_dir.as_ref().map(|dir| DiskTmp { dir: dir.into(), bytes_min }),
        limits: spec.submission.iter().flat_map(|recorded| recorded.limits.clone()).collect(),
        hostname: spec.kubernetes.as_ref().map(|_| pod_name(&job.name, task)),
        aliases: Vec::new(),
    }
}
