//! Stores the environment variables that a job inherits from its submitter. They may contain passwords, so they are
//! kept in a separate record that is never sent to mounts.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::Job;
use kos_types::{Error, JobId, Kind, Result, limits};

use super::spec::{Export, Spec};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// The variables that a job does not inherit even with `--export=ALL`. There are two kinds:
///
/// - Variables that describe the submitter's login session or machine. They would be useless or unsafe in a
///   job.
/// - Variables that kosfs sets itself for each task.
const EXCLUDED_NAMES: &str = " HOME USER LOGNAME PWD OLDPWD SHLVL _ TMPDIR TMP TEMP XDG_RUNTIME_DIR DBUS_SESSION_BUS_ADDRESS DISPLAY \
     WAYLAND_DISPLAY XAUTHORITY TMUX TMUX_PANE STY LD_PRELOAD LD_AUDIT CUDA_VISIBLE_DEVICES JOB_COMPLETION_INDEX ";
const EXCLUDED_PREFIXES: [&str; 5] = ["KOS_", "SLURM", "SBATCH_", "SSH_", "XDG_SESSION_"];

/// The variables that kosfs gives a distributed job unless the user has set them. A job does not pass them on to the
/// jobs that it submits.
const RANK_NAMES: &str = " MASTER_ADDR MASTER_PORT PET_MASTER_ADDR PET_MASTER_PORT PET_NNODES PET_NODE_RANK NODE_RANK \
    RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE ";
/// The attribute of a job's directory that holds the submitter's umask in octal, unless that is 022.
const UMASK_XATTR: &[u8] = b"user.kos-umask";

/// Environment variables as `(name, value)` pairs.
pub type Variables = Vec<(String, String)>;

/// Whether a job inherits all variables that [`is_exportable`] accepts.
fn inherits_all(spec: &Spec) -> bool {
    spec.inherits_all || spec.slurm.as_ref().is_some_and(|slurm| slurm.export == Export::All)
}

/// Returns the variables that a job inherits by name.
fn inherited_names(spec: &Spec) -> impl Iterator<Item = &String> {
    let exported = match spec.slurm.as_ref().map(|slurm| &slurm.export) {
        Some(Export::Named(names)) => &names[..],
        _ => &[],
    };
    exported.iter().chain(&spec.inherited_names)
}

fn inherits_any(spec: &Spec) -> bool {
    inherits_all(spec) || inherited_names(spec).next().is_some()
}

/// Stores the environment variables that a job inherits. `env` is the submitter's environment, as NUL-terminated
/// `NAME=VALUE` entries. It is empty if the environment is unknown.
pub(super) fn store<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, spec: &Spec, env: &[u8]) -> Result<()> {
    let invalid = |why: String| Err(Error::new(Kind::Invalid, why));
    let is_stored = txn.tables.get(&keys::job_env(id))?.is_some();
    if !inherits_any(spec) {
        if is_stored {
            txn.tables.delete(keys::job_env(id));
        }
        return Ok(());
    }
    if env.len() > limits::JOB_ENV_BYTES_MAX {
        let max = limits::JOB_ENV_BYTES_MAX >> 10;
        let advice =
            if spec.slurm.is_some() { "--export=NONE,NAME=VALUE" } else { "--clean-env and NAME=VALUE" };
        return invalid(format!("the environment exceeds the limit of {max} KiB; use {advice}"));
    }
    if env.is_empty() {
        // Keep a stored environment. A process that takes over a mount while a job file is open may submit the file
        // again, without knowing the submitter's environment.
        return inherited_names(spec).next().filter(|_| !is_stored).map_or(Ok(()), |name| {
            invalid(format!(
                "the value of the variable {name} is unknown; submit the file with cp or `kos submit`, or write \
                 {name}=VALUE"
            ))
        });
    }
    let all = variables(env);
    let present: BTreeSet<&str> = all.iter().map(|(name, _)| &**name).collect();
    if let Some(name) = spec.inherited_names.iter().find(|name| !present.contains(&***name)) {
        return invalid(format!("env: the variable {name:?} is not set; export it, or write NAME=VALUE"));
    }
    let (named, is_in_job) = (BTreeSet::from_iter(inherited_names(spec)), present.contains("KOS_JOB_ID"));
    let is_wanted = |name: &String| {
        named.contains(name)
            || inherits_all(spec)
                && is_exportable(name)
                && !(is_in_job && RANK_NAMES.contains(&format!(" {name} ")))
    };
    let wanted = all.iter().filter(|(name, _)| is_wanted(name));
    let encoded: String = wanted.flat_map(|(name, value)| [name, "=", value, "\0"]).collect();
    txn.tables.put(keys::job_env(id), encoded.into_bytes());
    Ok(())
}

/// Whether `--export=ALL` passes this variable from the submitter to a job.
#[must_use]
pub fn is_exportable(name: &str) -> bool {
    !EXCLUDED_NAMES.contains(&format!(" {name} "))
        && !EXCLUDED_PREFIXES.iter().any(|begin| name.starts_with(begin))
}

/// Parses NUL-terminated `NAME=VALUE` entries. Entries that are not UTF-8 are dropped, because they cannot be
/// passed to a job.
fn variables(env: &[u8]) -> Variables {
    let words = env.split(|&byte| byte == 0).filter_map(|word| core::str::from_utf8(word).ok());
    let pairs = words.filter_map(|word| word.split_once('=')).filter(|(name, _)| !name.is_empty());
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the environment variables that a job inherits from its submitter. Returns `None` if the job should
/// inherit variables, but the submitter's environment was not recorded.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn environment<T: MetadataRead>(tables: &T, id: JobId, spec: &Spec) -> Result<Option<Variables>> {
    if !inherits_any(spec) {
        return Ok(Some(Variables::new()));
    }
    Ok(tables.get(&keys::job_env(id))?.map(|env| variables(&env)))
}

pub(super) fn store_umask<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &Job, umask: Option<u32>) {
    if let Some(mask) = umask.filter(|&mask| mask != 0o022) {
        txn.put_xattr(job.dir, UMASK_XATTR, format!("{mask:03o}").as_bytes());
    }
}

/// Returns the umask of a job's submitter, or `None` for the default.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn umask<T: MetadataRead>(tables: &T, job: &Job) -> Result<Option<u32>> {
    Ok(crate::read::own_xattr(tables, job.dir, UMASK_XATTR)?
        .and_then(|text| u32::from_str_radix(str::from_utf8(&text).ok()?, 8).ok()))
}
