//! The options that `squeue`, `sacct` and `scancel` share for selecting jobs by label and by node.

use super::entries::{Label, SlurmEntry};
use super::error::SlurmResult;
use super::fields::FieldFormatter;
use super::options::{PARTITION, ParsedArgs};
use crate::cli::Outcome;
use crate::jobs::ps::uid_of;
use crate::jobs::tree::JobsDir;
use kos_core::job::spec::expand_hostlist;
use rustix::process::geteuid;

/// Keeps the entries that match `--partition`, `--account`, `--qos` and `--nodelist`.
pub(super) fn retain_selected(
    tree: &JobsDir,
    parsed: &ParsedArgs,
    entries: &mut Vec<SlurmEntry>,
) -> Result<(), String> {
    for (option, label) in [
        ("partition", Label::Partition),
        ("account", Label::Account),
        ("accounts", Label::Account),
        ("qos", Label::Qos),
    ] {
        let wanted = parsed.list(option);
        // Skip a filter that was not given. Also skip a partition filter that includes the default partition,
        // because every job belongs to that partition.
        if wanted.is_empty() || (option == "partition" && wanted.contains(&PARTITION)) {
            continue;
        }
        let is_wanted = |own: &str| own.split(',').any(|one| wanted.contains(&one));
        entries.retain(|entry| entry.job.label(tree, label).is_some_and(is_wanted));
    }
    if parsed.has("nodelist") {
        let (wanted, formatter) =
            (expand_hostlist(&parsed.list("nodelist").join(","))?, FieldFormatter::new(tree));
        entries.retain(|entry| {
            entry.node.iter().chain(&formatter.hosts_of(entry)).any(|name| wanted.contains(name))
        });
    }
    Ok(())
}

/// Resolves user names or numeric IDs to UIDs. If `me` is set, adds the current user.
pub(super) fn resolve_uids(names: &[&str], me: bool) -> SlurmResult<Vec<u64>> {
    let mut uids = names.iter().map(|name| uid_of(name)).collect::<Outcome<Vec<_>>>()?;
    uids.extend(me.then(|| u64::from(geteuid().as_raw())));
    Ok(uids)
}
