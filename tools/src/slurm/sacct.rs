//! `sacct`: lists jobs, including finished ones. kosfs keeps no records of job steps, so `-X`, which hides
//! them, has no effect.

use super::cells::{Cell, Side};
use super::entries::{Wanted, find};
use super::fields::{Field, Look, by_account};
use super::state::State;
use super::{Said, options, users_of};
use crate::cli::say;
use crate::jobs::tree::Tree;

const OPTIONS: &str = "accounts=A allclusters,L allocations,X allusers,a array, associations=x brief,b clusters=M completion,c \
    constraints=C delimiter= duplicates,D endtime=E env-vars, federation, file=f flags=F format=o group=g gid= groups= \
    helpformat,e help,h jobs=j local, long,l name= ncpus=I nnodes=i noconvert, nodelist=N noheader,n parsable,p parsable2,P \
    partition=r qos=q reason=R starttime=S state=s timelimit-max=K timelimit-min=k truncate,T uid= user=u units= \
    verbose,v version,V wckeys=W whole-hetjob:";
const FORMAT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF: &str = "JobID,State,ExitCode";
const WIDTH: usize = 10;
/// The default widths of the job ID column and of the timestamp columns.
const ID_WIDTH: usize = 12;
const TIME_WIDTH: usize = 20;

pub(super) fn run(tree: &Tree, words: &[String]) -> Said {
    let typed = options::parse(OPTIONS, words, false)?;
    let usual = if typed.has("brief") { BRIEF } else { FORMAT };
    let columns = columns(typed.value("format").unwrap_or(usual))?;
    let mut users = typed.list("user");
    users.extend(typed.list("uid"));
    // Show only the current user's jobs, unless users or job IDs were specified.
    let is_own = users.is_empty() && !typed.has("allusers") && !typed.has("jobs");
    let wanted = Wanted {
        jobs: typed.list("jobs"),
        uids: users_of(&users, is_own)?,
        names: typed.list("name"),
        states: typed.list("state"),
        ended: true,
    };
    let (mut entries, _missing) = find(tree, &wanted)?;
    entries.retain(|entry| entry.job.is_in_partition(tree, &typed.list("partition")));
    let look = Look::new(tree);
    let delimiter = typed.value("delimiter").unwrap_or("|");
    let parsable = typed.has("parsable") || typed.has("parsable2");
    let line = |value: &dyn Fn(Field, &'static str) -> String| {
        let values = columns.iter().map(|&(field, name, cell)| {
            let value = value(field, name);
            if parsable { value } else { cell.of(&value) + " " }
        });
        let end = if typed.has("parsable") { delimiter } else { "" };
        values.collect::<Vec<_>>().join(if parsable { delimiter } else { "" }) + end
    };
    if !typed.has("noheader") {
        say(line(&|_, name| name.to_owned()));
        if !parsable {
            say(line(&|field, name| "-".repeat(width(field, name))));
        }
    }
    for entry in &entries {
        say(line(&|field, _| match field {
            Field::Nodes if entry.state == State::Pending => "None assigned".to_owned(),
            _ => look.value(entry, field),
        }));
    }
    Ok(())
}

/// Parses a list of column names with optional widths, such as `JobID,State%20`.
fn columns(format: &str) -> Result<Vec<(Field, &'static str, Cell)>, String> {
    let one = |word: &str| {
        let (name, width_said) = word.split_once('%').unwrap_or((word, ""));
        let (field, name) =
            by_account(name).ok_or_else(|| format!("error: Invalid field requested: \"{name}\""))?;
        let side = if field == Field::Id { Side::Left } else { Side::Right };
        let cell = match width_said.strip_prefix('-') {
            Some(digits) => Cell::of_width(digits, Side::Left)?,
            None => Cell::of_width(width_said, side)?,
        };
        let width = cell.width.or_else(|| Some(width(field, name)));
        Ok((field, name, Cell { width, marks: true, ..cell }))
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
