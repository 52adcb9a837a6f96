//! `sstat`: shows what running jobs use. kosfs measures a job as a whole, so it appears as the step `batch`.

use super::entries::{SlurmFilter, find};
use super::error::SlurmResult;
use super::fields::{Field, FieldFormatter};
use super::state::SlurmState;
use super::{options, sacct};
use crate::jobs::tree::JobsDir;

const OPTIONS: &str = "allsteps,a fields= format=o jobs=j noconvert, noheader,n parsable,p parsable2,P";
const FORMAT: &str = "JobID,NTasks,AveCPU,MaxRSS";

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let parsed = options::parse(OPTIONS, words, false)?;
    let ids = parsed.list("jobs").into_iter().chain(parsed.positional.iter().map(String::as_str));
    let jobs: Vec<_> = ids.map(|id| id.strip_suffix(".batch").unwrap_or(id)).collect();
    if jobs.is_empty() || jobs.iter().any(|id| id.contains(['.', '_'])) {
        return Err(
            "error: name whole jobs with --jobs; kosfs does not measure single steps or array tasks".into()
        );
    }
    let (entries, _) = find(tree, &SlurmFilter { jobs: jobs.clone(), ..SlurmFilter::default() })?;
    let entries: Vec<_> = entries.into_iter().filter(|entry| entry.state == SlurmState::Running).collect();
    if entries.is_empty() {
        return Err(format!("error: no steps running for job {}", jobs.join(",")).into());
    }
    let formatter = FieldFormatter::new(tree);
    let format = parsed.value("format").or_else(|| parsed.value("fields")).unwrap_or(FORMAT);
    sacct::print_table(&parsed, format, &entries, |entry, field| match field {
        Field::Id => format!("{}.batch", entry.id()),
        _ => formatter.value(entry, field),
    })
}
