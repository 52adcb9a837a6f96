//! The soft resource limits (`ulimit`) that `sbatch` passes to a job, and `srun` to a step.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limits, by Slurm's names.
const RESOURCES: [(&str, Resource); 10] = [
    ("STACK", Resource::Stack),
    ("NOFILE", Resource::Nofile),
    ("MEMLOCK", Resource::Memlock),
    ("CORE", Resource::Core),
    ("AS", Resource::As),
    ("CPU", Resource::Cpu),
    ("DATA", Resource::Data),
    ("FSIZE", Resource::Fsize),
    ("NPROC", Resource::Nproc),
    ("RSS", Resource::Rss),
];
/// The limits that are passed on unless the user chooses. A login machine sets the others to protect itself.
const USUAL: &str = "STACK,NOFILE,MEMLOCK,CORE";
/// The value of a limit that is not set.
pub const UNLIMITED: u64 = u64::MAX;

/// Returns the names that a value of `--propagate` selects. `None` stands for the option's absence.
///
/// # Errors
/// Returns a message if a name is unknown.
pub fn selected(option: Option<&str>) -> Result<Vec<&'static str>, String> {
    let all = RESOURCES.map(|(name, _)| name);
    match option.unwrap_or(USUAL).to_ascii_uppercase().as_str() {
        "" | "ALL" => Ok(all.into()),
        "NONE" => Ok(Vec::new()),
        list => {
            let known = |name| all.into_iter().find(|own| *own == name);
            let names: Option<_> = list.split(',').map(known).collect();
            names.ok_or_else(|| format!("{list}: expected ALL, NONE, or some of {}", all.join(",")))
        }
    }
}

fn resource(name: &str) -> Option<Resource> {
    RESOURCES.iter().find(|(own, _)| *own == name).map(|(_, resource)| *resource)
}

/// Returns this process's soft limits with these names.
#[must_use]
pub fn current(names: &[&'static str]) -> Vec<(&'static str, u64)> {
    let limit = |name| Some((name, getrlimit(resource(name)?).current.unwrap_or(UNLIMITED)));
    names.iter().copied().filter_map(limit).collect()
}

/// Sets a soft limit of this process, as far as the hard limit allows. It never lowers the limits on open files and on
/// locked memory, which are small in a login shell. This allocates no memory, so a forked child may call it.
///
/// # Errors
/// Those of setrlimit(2).
pub fn apply(name: &str, value: u64) -> std::io::Result<()> {
    let Some(resource) = resource(name) else { return Ok(()) };
    let Rlimit { current, maximum } = getrlimit(resource);
    let is_only_raised = matches!(resource, Resource::Nofile | Resource::Memlock);
    let least = if is_only_raised { current.unwrap_or(UNLIMITED) } else { 0 };
    let value = value.max(least).min(maximum.unwrap_or(UNLIMITED));
    Ok(setrlimit(resource, Rlimit { current: (value != UNLIMITED).then_some(value), maximum })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_selects_limits_by_name() {
        let count = |option| selected(option).ok().map(|names| names.len());
        let options = [None, Some(""), Some("all"), Some("NONE"), Some("stack,AS"), Some("heap")];
        assert_eq!(options.map(count), [Some(4), Some(10), Some(10), Some(0), Some(2), None]);
    }
}
