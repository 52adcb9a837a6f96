//! Predicts where a batch script will start and what it can write to, so that `sbatch` can say so at once.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{env, fs};

use kos_core::job::TMP_IN_MEMORY;
use kos_core::job::isolation::Isolation;
use kos_core::job::sched::SchedulingPolicy;
use kos_core::job::spec::{Spec, Submission};
use kos_types::mounts::Filesystem;
use kos_types::{is_working_dir, resource_limits};

use super::error::SlurmResult;
use crate::cli::Failure;

const REMEDY: &str = "an administrator can add it to `writable` in sched/policy, or set host_sandbox there";

/// What `sbatch` knows about its surroundings.
pub(super) struct Landing {
    filesystem: Filesystem,
    isolation: Isolation,
    current_dir: PathBuf,
}

impl Landing {
    pub(super) fn find(mount: &Path) -> SlurmResult<Self> {
        let path = mount.join("sched/isolation");
        let text = match fs::read_to_string(&path) {
            // A leader of release 0.3.0 has neither the file nor the settings.
            Err(e) if e.kind() == ErrorKind::NotFound => String::new(),
            text => text.map_err(|e| Failure::io("read", &path, &e))?,
        };
        let policy = SchedulingPolicy::parse(&text).map_err(|e| format!("error: {}: {e}", path.display()))?;
        let current_dir = env::current_dir().unwrap_or_default();
        Ok(Self { filesystem: Filesystem::at(mount)?, isolation: policy.isolation, current_dir })
    }

    /// Describes this process for the job's header.
    pub(super) fn submission(&self, spec: &Spec, script: Option<&Path>) -> SlurmResult<Submission> {
        let names =
            resource_limits::selected(spec.slurm.as_ref().and_then(|slurm| slurm.propagate.as_deref()))?;
        let text = |path: PathBuf| path.components().collect::<PathBuf>().to_string_lossy().into_owned();
        let is_chosen = spec
            .slurm
            .as_ref()
            .and_then(|slurm| slurm.chdir.as_ref())
            .is_some_and(|dir| dir.starts_with('/'));
        let starts_here =
            !spec.is_restricted() && spec.actor.is_none() && self.writable(spec, &self.current_dir).is_some();
        Ok(Submission {
            script: script.map(|path| text(self.current_dir.join(path))),
            work_dir: (is_chosen || starts_here).then(|| text(self.work_dir(spec))),
            host: Some(rustix::system::uname().nodename().to_string_lossy().into_owned()),
            dir: self.current_dir.to_string_lossy().into_owned(),
            place: self.filesystem.place(&self.current_dir).map(|place| place.to_string_lossy().into_owned()),
            limits: resource_limits::current(&names)
                .into_iter()
                .map(|(name, max)| (name.to_owned(), max))
                .collect(),
        })
    }

    fn work_dir(&self, spec: &Spec) -> PathBuf {
        let chdir = spec.slurm.as_ref().and_then(|slurm| slurm.chdir.as_deref());
        chdir.map_or_else(|| self.current_dir.clone(), |chdir| self.current_dir.join(chdir))
    }

    fn place(&self, dir: &Path) -> Option<PathBuf> {
        // Another job may still have to create the directory.
        self.filesystem.resolve(dir).or_else(|| self.filesystem.place(dir))
    }

    /// Returns a path under which the job can write to `dir` on any machine, if there is one.
    fn writable(&self, spec: &Spec, dir: &Path) -> Option<PathBuf> {
        let Some(place) = self.place(dir) else {
            let lets_write =
                |dir: &Path| dir.to_str().is_some_and(|dir| self.isolation.lets_write(spec, dir));
            let is_listed_target = |listed: &String| {
                let rest = fs::canonicalize(listed)
                    .ok()
                    .and_then(|real| Some(dir.strip_prefix(real).ok()?.to_owned()));
                rest.is_some_and(|rest| lets_write(&Path::new(listed).join(rest)))
            };
            return (lets_write(dir) || self.isolation.writable.iter().any(is_listed_target))
                .then(|| dir.to_owned());
        };
        let is_declared =
            |declared: &String| self.place(Path::new(declared)).is_some_and(|own| place.starts_with(own));
        let may_write =
            is_working_dir(&place) && (!spec.is_restricted() || spec.writes.iter().any(is_declared));
        may_write.then(|| self.filesystem.main().join(place))
    }

    /// Returns the directory for the job's output files. Without one, the output stays in the job's own directory.
    pub(super) fn output_dir(&self, spec: &Spec) -> Option<PathBuf> {
        self.writable(spec, &self.work_dir(spec))
    }

    /// Warns if the script names its home directory, and the job gets a substitute for it.
    fn home_warning(&self, spec: &Spec, script: &str) -> Option<String> {
        let home = PathBuf::from(env::var_os("HOME")?);
        let is_named = ["~/", "$HOME", "${HOME"].iter().any(|name| script.contains(name));
        (is_named && self.place(&home).is_none() && self.writable(spec, &home).is_none()).then(|| {
            format!(
                "the job's HOME is a substitute for {}, which it cannot write to; {REMEDY}",
                home.display()
            )
        })
    }

    fn output_warnings(&self, spec: &Spec) -> Vec<String> {
        let dirs =
            [&spec.output, &spec.error].into_iter().flatten().filter_map(|file| Path::new(file).parent());
        let is_out_of_reach = |dir: &&Path| {
            // The name of a directory can contain a pattern such as `%j`.
            let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir);
            dir.is_absolute()
                && !["/dev", "/proc"].iter().any(|own| dir.starts_with(own))
                && self.place(existing).is_none()
                && self.writable(spec, dir).is_none()
        };
        let mut dirs: Vec<_> = dirs.filter(is_out_of_reach).collect();
        dirs.dedup();
        dirs.iter()
            .map(|dir| format!("the job cannot leave its output in {}; {REMEDY}", dir.display()))
            .collect()
    }

    /// Says where the job will not do what a Slurm script expects.
    pub(super) fn warnings(&self, spec: &Spec, script: &str, job_dir: &Path) -> Vec<String> {
        let (mut warnings, slurm) = (Vec::new(), spec.slurm.clone().unwrap_or_default());
        let (current, work_dir) = (self.current_dir.display(), self.work_dir(spec));
        let is_chosen = slurm.container.workdir.iter().chain(&slurm.chdir).any(|dir| dir.starts_with('/'));
        let elsewhere = format!("the job starts in {} instead of {current}", job_dir.join("work").display());
        if is_chosen {
            if slurm.container.workdir.is_none() && !spec.is_restricted() && self.output_dir(spec).is_none() {
                warnings.push(format!("the job cannot write to {}; {REMEDY}", work_dir.display()));
            }
        } else if spec.is_restricted() || spec.actor.is_some() {
            warnings.push(format!(
                "{elsewhere}, because it sets `reads`, `writes` or `actor`; choose with --chdir"
            ));
        } else if self.current_dir.to_str().is_none() {
            warnings.push(format!("{elsewhere}, because that path is not UTF-8"));
        } else if self.writable(spec, &self.current_dir).is_none() {
            let is_fixable = self.place(&self.current_dir).is_none() && spec.image.is_none();
            let remedy = if is_fixable { format!(", or {REMEDY}") } else { String::new() };
            let shared = self.filesystem.main().join("mem");
            warnings.push(format!(
                "{elsewhere}, which it cannot write to; work under {}{remedy}",
                shared.display()
            ));
        }
        if spec.image.is_none() && !spec.is_restricted() {
            warnings.extend(self.home_warning(spec, script).into_iter().chain(self.output_warnings(spec)));
        }
        warnings.extend(
            (slurm.tmp_bytes > 0 && self.isolation.tmp_dir.is_none()).then(|| TMP_IN_MEMORY.to_owned()),
        );
        warnings
    }
}
