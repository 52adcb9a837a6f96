//! Adapts a task's paths to this machine, on which links and further mounts lead into kosfs. This runs in the task's
//! first process, before any mount has changed, because looking up a path can hang.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kos_types::is_working_dir;
use kos_types::mounts::Filesystem;

use super::users::as_submitter;
use super::{SandboxConfig, mounts, with_context};
use crate::task_context::Alias;
use crate::{Sandbox, Task};

pub(super) fn localize(task: &Task, config: &SandboxConfig, filesystem: &Filesystem) -> io::Result<Task> {
    let mut local = task.clone();
    // A directory may exist on only some machines.
    local.site.writable = task.site.writable.iter().filter_map(|dir| fs::canonicalize(dir).ok()).collect();
    let paths = Paths { task, config, filesystem, writable: local.site.writable.clone() };
    let aliases = filesystem.aliases().filter(|(mount, _)| paths.is_visible(&mount.point));
    local.site.aliases = aliases
        .map(|(mount, place)| Alias { point: mount.point.clone(), place, is_read_only: mount.is_read_only })
        .collect();
    as_submitter(task, || {
        paths.translate_declared(&mut local);
        paths.choose_home(&mut local);
        paths.choose_start(&mut local)
    })?;
    Ok(local)
}

/// Gives a task that has arrived at a spare sandbox what [`localize`] found for the sandbox's template.
pub(super) fn adopt(task: &mut Task, template: &Task) {
    if template.user_home.is_none()
        && let Some(home) = home_of(template)
    {
        replace_home(task, home);
    }
    task.site = template.site.clone();
}

/// Returns the home directory that kosfs has chosen for a task, which the task's own variables may override.
pub(super) fn home_of(task: &Task) -> Option<&Path> {
    task.site.account.as_ref().map(|account| task.user_home.as_deref().unwrap_or(&account.user.home))
}

fn replace_home(task: &mut Task, home: &Path) {
    if let Some(substitute) = task.user_home.take() {
        let uses =
            task.env.iter_mut().filter(|(name, value)| name == "HOME" && Path::new(value) == substitute);
        uses.for_each(|(_, value)| *value = home.to_string_lossy().into_owned());
    }
}

struct Paths<'a> {
    task: &'a Task,
    config: &'a SandboxConfig,
    filesystem: &'a Filesystem,
    writable: Vec<PathBuf>,
}

impl Paths<'_> {
    /// Whether the task finds the machine's file under this path.
    fn is_visible(&self, path: &Path) -> bool {
        self.task.image.is_none()
            && !mounts::replaced(self.task, self.config).any(|dir| path.starts_with(dir))
    }

    /// Whether the sandbox lets the task write to a directory outside kosfs.
    fn lets_write(&self, dir: &Path) -> bool {
        let real = fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned());
        self.is_visible(dir)
            && self.is_visible(&real)
            && (self.task.sandbox == Sandbox::Host || self.writable.iter().any(|own| real.starts_with(own)))
    }

    /// Returns the path under which the task reaches a place. It prefers the user's own spelling.
    fn spelling(&self, own: &Path, place: &Path) -> PathBuf {
        let leads_there = |real: PathBuf| {
            self.filesystem.place(&real).as_deref() == Some(place)
                && (self.is_visible(&real) || real.starts_with(&self.config.mount))
        };
        if self.is_visible(own) && fs::canonicalize(own).is_ok_and(leads_there) {
            own.to_owned()
        } else {
            self.config.mount.join(place)
        }
    }

    fn translate_declared(&self, local: &mut Task) {
        let of_image = local.image.iter_mut().flat_map(|image| {
            [&mut image.path].into_iter().chain(image.mounts.iter_mut().map(|(source, ..)| source))
        });
        for path in local.reads.iter_mut().chain(&mut local.writes).chain(of_image) {
            if path.is_absolute()
                && self.config.relative_path(path).is_err()
                && let Ok(real) = fs::canonicalize(&path)
            {
                *path = self.filesystem.place(&real).map_or(real, |place| self.config.mount.join(place));
            }
        }
    }

    /// Replaces a substitute home with the real one, if the task can write there.
    fn choose_home(&self, local: &mut Task) {
        let Some(account) = self.task.site.account.as_ref().filter(|_| !self.task.is_fetcher()) else {
            return;
        };
        let real = &account.user.home;
        let place = self.filesystem.resolve(real).filter(|place| is_working_dir(place));
        if let Some((image, place)) = local.image.as_mut().zip(place.as_ref()) {
            image.home = self.config.mount.join(place);
        }
        let home = match place {
            Some(place) => self.spelling(real, &place),
            None if real.parent().is_some() && self.lets_write(real) && real.is_dir() => real.clone(),
            None => return,
        };
        replace_home(local, &home);
        local.site.account.iter_mut().for_each(|account| account.user.home.clone_from(&home));
    }

    fn choose_start(&self, local: &mut Task) -> io::Result<()> {
        let Some(start) = &self.task.site.start else { return Ok(()) };
        let submitted = &start.submitted;
        let dir = match start.place.clone().or_else(|| self.filesystem.resolve(submitted)) {
            Some(place) if is_working_dir(&place) => self.spelling(submitted, &place),
            None if self.lets_write(submitted) && (start.is_required || submitted.is_dir()) => {
                let what = format!("the job was submitted from {}; on this machine", submitted.display());
                with_context(&what, fs::metadata(submitted))?;
                submitted.clone()
            }
            _ => return Ok(()),
        };
        local.cwd = dir.join(&start.chdir);
        let variables = local.env.iter_mut().filter(|(name, _)| name == "SLURM_SUBMIT_DIR");
        variables.for_each(|(_, value)| *value = dir.to_string_lossy().into_owned());
        if start.chdir.as_os_str().is_empty() {
            // A shell keeps this spelling, which may contain links.
            local.env.push(("PWD".to_owned(), dir.to_string_lossy().into_owned()));
        }
        Ok(())
    }
}
