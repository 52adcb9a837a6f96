//! Changes to a job's settings after its submission, as made by `scontrol update`. They are stored apart from
//! the job file, because a running shell may still be reading that file.

use alloc::format;
use alloc::string::String;

use kos_types::{Error, Kind, Result};

use super::begin::Begin;
use super::error::SpecError;
use super::fields::Spec;
use super::tree::SpecItem;
use super::{keys, ranks, slurm, slurm_values};

/// The extended attribute, on a job's directory, that stores the settings changed by `scontrol update`. Its
/// value consists of `Field=value` lines.
pub const UPDATE_ATTRIBUTE: &[u8] = b"user.kos.update";
/// Setting this attribute sets [`UPDATE_ATTRIBUTE`], and may give a running job more time. Linux lets only root set it.
pub const PRIVILEGED_UPDATE_ATTRIBUTE: &[u8] = b"trusted.kos.update";

/// The line of [`UPDATE_ATTRIBUTE`] with which `scontrol hold` keeps a job's tasks from starting.
pub const HOLD_UPDATE: &str = "Hold=yes\n";

/// The field in which the leader records across how many machines it has split each element of an array.
pub(crate) const ELEMENT_NODES_FIELD: &str = "elementnodes";

/// Applies the lines of [`UPDATE_ATTRIBUTE`] to a job's specification.
///
/// # Errors
/// `Invalid` for an unknown field or an invalid value.
pub fn apply_update(spec: &mut Spec, text: &[u8]) -> Result<()> {
    for line in String::from_utf8_lossy(text).lines().filter(|line| !line.is_empty()) {
        let (field, value) = line.split_once('=').unwrap_or((line, ""));
        set(spec, field, &SpecItem::text(0, value))
            .map_err(|e| Error::new(Kind::Invalid, format!("{field}: {}", e.why)))?;
    }
    slurm::schedule_signal(spec);
    Ok(())
}

fn set(spec: &mut Spec, field: &str, item: &SpecItem) -> core::result::Result<(), SpecError> {
    let (value, invalid) = (item.as_text()?, |why| item.error(why));
    match &*field.to_ascii_lowercase() {
        "jobname" | "name" => keys::set(spec, "name", item)?,
        "timelimit" => spec.time_secs = slurm_values::time_limit_secs(value).map_err(invalid)?,
        "starttime" => spec.begin = Some(Begin::parse(value).map_err(invalid)?),
        ELEMENT_NODES_FIELD if let Some(slurm) = spec.slurm.clone().filter(|_| spec.array.is_some()) => {
            slurm.set_nodes(spec, item.as_number(2..=ranks::RANKS_MAX)?);
            ranks::finalize(spec).map_err(|e| item.error(e.step()))?;
        }
        "hold" => spec.is_held = item.as_bool()?,
        "arraytaskthrottle" => {
            let array = spec.array.as_mut().filter(|_| !spec.gang);
            array.ok_or_else(|| item.error("the job is not an array of independent tasks"))?.at_once =
                Some(item.as_number(0..=u32::MAX)?).filter(|&max| max > 0).unwrap_or(u32::MAX)
        }
        _ => {
            return Err(item.error("only JobName, TimeLimit, StartTime and ArrayTaskThrottle can be changed"));
        }
    }
    Ok(())
}
