//! `sacct`: lists jobs, including finished ones. A step is listed only if its ID is given.

use super::cells::{Alignment, ColumnFormat};
use super::entries::{SlurmEntry, SlurmFilter, find};
use super::error::SlurmResult;
use super::fields::{Field, FieldFormatter, by_sacct_name, timestamp};
use super::options::{self, ParsedArgs};
use super::selection::{resolve_uids, retain_selected};
use super::state::SlurmState;
use super::times::parse_time;
use crate::cli::print_verbatim;
use crate::jobs::tree::JobsDir;

const OPTIONS: &str = "accounts=A allclusters,L allocations,X allusers,a array, associations=x brief,b clusters=M completion,c \
    constraints=C delimiter= duplicates,D endtime=E env-vars, federation, file=f flags=F format=o group=g gid= groups= \
    helpformat,e help,h jobs=j local, long,l name= ncpus=I nnodes=i noconvert, nodelist=N noheader,n parsable,p parsable2,P \
    partition=r qos=q reason=R starttime=S state=s timelimit-max=K timelimit-min=k truncate,T uid= user=u units= \
    verbose,v version,V wckeys=W whole-hetjob:";
const UNSUPPORTED: &str = "associations completion constraints env-vars file flags gid group groups help helpformat long ncpus \
    nnodes reason timelimit-max timelimit-min truncate units version wckeys";
const FORMAT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF: &str = "JobID,State,ExitCode";
const WIDTH: usize = 10;
/// The default widths of the job ID column and of the timestamp columns.
const ID_WIDTH: usize = 12;
const TIME_WIDTH: usize = 20;

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let mut parsed = options::parse(OPTIONS, words, false)?;
    parsed.refuse(UNSUPPORTED)?;
    if !parsed.has("brief") {
        parsed.add_environment(OPTIONS, "SACCT", "FORMAT");
    }
    let usual = if parsed.has("brief") { BRIEF } else { FORMAT };
    let mut users = parsed.list("user");
    users.extend(parsed.list("uid"));
    // Show only the current user's jobs, unless users or job IDs were specified.
    let is_own = users.is_empty() && !parsed.has("allusers") && !parsed.has("jobs");
    let filter = SlurmFilter {
        jobs: parsed.list("jobs"),
        uids: resolve_uids(&users, is_own)?,
        names: parsed.list("name"),
        states: parsed.list("state"),
        includes_finished: true,
    };
    let (mut entries, _missing) = find(tree, &filter)?;
    retain_selected(tree, &parsed, &mut entries)?;
    entries.retain(|entry| entry.step.is_none() || !parsed.has("allocations"));
    let formatter = FieldFormatter::new(tree);
    if let Some(start) = parsed.value("starttime") {
        let start = parse_time(start, formatter.now)?;
        entries.retain(|entry| timestamp(entry, "ended").is_none_or(|ended| ended >= start));
    }
    // Skip the filter for `--endtime=now`. It would hide new jobs if the leader's clock is ahead of this
    // machine's.
    if let Some(end) = parsed.value("endtime").filter(|end| *end != "now") {
        let end = parse_time(end, formatter.now)?;
        entries.retain(|entry| timestamp(entry, "submitted").is_none_or(|submitted| submitted <= end));
    }
    print_table(&parsed, parsed.value("format").unwrap_or(usual), &entries, |entry, field| match field {
        Field::Nodes if entry.state == SlurmState::Pending => "None assigned".to_owned(),
        _ => formatter.value(entry, field),
    })
}

/// Prints the columns that `format` lists, in the style that the options choose.
pub(super) fn print_table(
    parsed: &ParsedArgs,
    format: &str,
    entries: &[SlurmEntry],
    value: impl Fn(&SlurmEntry, Field) -> String,
) -> SlurmResult {
    let columns = columns(format)?;
    let delimiter = parsed.value("delimiter").unwrap_or("|");
    let parsable = parsed.has("parsable") || parsed.has("parsable2");
    let line = |value: &dyn Fn(Field, &'static str) -> String| {
        let values = columns.iter().map(|&(field, name, cell)| {
            let value = value(field, name);
            if parsable { value } else { cell.render(&value) + " " }
        });
        let end = if parsed.has("parsable") { delimiter } else { "" };
        values.collect::<Vec<_>>().join(if parsable { delimiter } else { "" }) + end
    };
    if !parsed.has("noheader") {
        print_verbatim(line(&|_, name| name.to_owned()));
        if !parsable {
            print_verbatim(line(&|field, name| "-".repeat(width(field, name))));
        }
    }
    entries.iter().for_each(|entry| print_verbatim(line(&|field, _| value(entry, field))));
    Ok(())
}

/// Parses a list of column names with optional widths, such as `JobID,State%20`.
fn columns(format: &str) -> Result<Vec<(Field, &'static str, ColumnFormat)>, String> {
    let one = |word: &str| {
        let (name, given_width) = word.split_once('%').unwrap_or((word, ""));
        let (field, name) =
            by_sacct_name(name).ok_or_else(|| format!("error: Invalid field requested: \"{name}\""))?;
        let side = if field == Field::Id { Alignment::Left } else { Alignment::Right };
        let cell = match given_width.strip_prefix('-') {
            Some(digits) => ColumnFormat::parse(digits, Alignment::Left)?,
            None => ColumnFormat::parse(given_width, side)?,
        };
        let width = cell.width.or_else(|| Some(width(field, name)));
        Ok((field, name, ColumnFormat { width, marks_truncation: true, ..cell }))
    };
    format.split(',').map(str::trim).filter(|word| !word.is_empty()).map(one).collect()
}

fn width(field: Field, name: &str) -> usize {
    match field {
        Field::Id => ID_WIDTH,
        Field::Submitted | Field::Started | Field::Ended => TIME_WIDTH,
        _ => WIDTH.max(name.len()),
    }
}
