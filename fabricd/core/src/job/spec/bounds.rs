//! The checks that apply only when a job is submitted. A job that an earlier release has stored must still parse.

use alloc::format;
use alloc::string::String;

use kos_types::{Error, Kind, Result};

use super::Spec;
use crate::job::plan::GRACE_SECS_MAX;

/// Linux's limits on a path, and on one argument or variable.
const PATH_BYTES_MAX: usize = 4095;
const ARGUMENT_BYTES_MAX: usize = (128 << 10) - 1;
/// The limit on a label, and on a job's name in a list.
const LABEL_BYTES_MAX: usize = 1024;
/// The limit on the items in a list of labels or names, which the scheduler reads in every round.
const LABELS_MAX: usize = 4096;

fn check_lengths(key: &str, lengths: impl IntoIterator<Item = usize>, max: usize) -> Result<()> {
    let too_long =
        |len| Error::new(Kind::Invalid, format!("{key}: a value has {len} bytes; the limit is {max}"));
    lengths.into_iter().find(|&len| len > max).map(too_long).map_or(Ok(()), Err)
}

fn check<'a>(key: &str, values: impl IntoIterator<Item = &'a String>, max: usize) -> Result<()> {
    check_lengths(key, values.into_iter().map(String::len), max)
}

pub(crate) fn check_bounds(spec: &Spec) -> Result<()> {
    let command = spec.command.as_deref().unwrap_or_default();
    check("command", command.first(), PATH_BYTES_MAX)?;
    check("command or args", command.iter().chain(&spec.args), ARGUMENT_BYTES_MAX)?;
    check_lengths(
        "env",
        spec.env.iter().map(|(name, value)| name.len() + 1 + value.len()),
        ARGUMENT_BYTES_MAX,
    )?;
    check("reads or writes", spec.reads.iter().chain(&spec.writes), PATH_BYTES_MAX)?;
    check("after", spec.after.iter().map(|(_, name)| name), LABEL_BYTES_MAX)?;
    for (key, path) in
        [("image", &spec.image), ("actor", &spec.actor), ("output", &spec.output), ("error", &spec.error)]
    {
        check(key, path, PATH_BYTES_MAX)?;
    }
    for (key, labels) in [("on", &spec.on), ("with", &spec.with), ("apart", &spec.apart)] {
        check(key, labels, LABEL_BYTES_MAX)?;
        if labels.len() > LABELS_MAX {
            return Err(Error::new(
                Kind::Invalid,
                format!("{key}: the list has {} items; the limit is {LABELS_MAX}", labels.len()),
            ));
        }
    }
    if spec.grace_secs > GRACE_SECS_MAX {
        let why = format!("the grace period after SIGTERM can be at most {GRACE_SECS_MAX} seconds");
        return Err(Error::new(Kind::Invalid, why));
    }
    if let Some(slurm) = &spec.slurm {
        if slurm.is_test {
            return Err(Error::new(Kind::Invalid, "--test-only works only with sbatch: remove the option"));
        }
        check("a Slurm option", slurm.variables.iter().map(|(_, value)| value), ARGUMENT_BYTES_MAX / 2)?;
        check("chdir", &slurm.chdir, PATH_BYTES_MAX)?;
        for (key, label) in [
            ("partition", &slurm.partition),
            ("account", &slurm.account),
            ("qos", &slurm.qos),
            ("GPU type", &slurm.gpu_type),
        ] {
            check(key, label, LABEL_BYTES_MAX)?;
        }
    }
    if let Some(pod) = &spec.kubernetes {
        check("image or namespace", pod.image.iter().chain(&pod.namespace), LABEL_BYTES_MAX)?;
        check(
            "workingDir or mountPath",
            pod.working_dir.iter().chain(pod.empty_dirs.iter().map(|(path, _)| path)),
            PATH_BYTES_MAX,
        )?;
    }
    Ok(())
}
