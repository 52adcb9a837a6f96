//! `squeue`: lists unfinished jobs. With `-t`, it can also list recently finished jobs.

use super::cells::{Cell, Part, Side, parts, unknown};
use super::entries::{Wanted, find};
use super::fields::{Field, Look, at, by_letter, by_name};
use super::{Said, options, users_of};
use crate::cli::say;
use crate::jobs::tree::Tree;

const OPTIONS: &str = "account=A all,a array,r array-unique, clusters=M cluster= Format=O format=o federation, help, hide, \
    iterate=i jobs=j licenses=L local, long,l me, name=n noconvert, noheader,h nodelist=w partition=p priority,P qos=q \
    reservation=R sort=S start, state=t states=t steps=s user=u users=u verbose,v version,V";
const FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const WIDTH: usize = 20;
/// How long a finished job remains visible to `squeue -t`.
const KEPT_SECS: u64 = 3600;

/// Literal text, optionally followed by a field with its heading and column format.
struct Column {
    text: String,
    field: Option<(Field, String, Cell)>,
}

pub(super) fn run(tree: &Tree, words: &[String]) -> Said {
    let typed = options::parse(OPTIONS, words, false)?;
    let columns = match typed.value("Format") {
        Some(names) => named(names)?,
        None => lettered(typed.value("format").unwrap_or(FORMAT))?,
    };
    let mut users = typed.list("user");
    users.extend(typed.list("users"));
    let mut states = typed.list("states");
    states.extend(typed.list("state"));
    let wanted = Wanted {
        jobs: typed.list("jobs"),
        uids: users_of(&users, typed.has("me"))?,
        names: typed.list("name"),
        ended: !states.is_empty(),
        states,
    };
    let (mut entries, missing) = find(tree, &wanted)?;
    if !missing.is_empty() && entries.is_empty() {
        return Err("slurm_load_jobs error: Invalid job id specified".into());
    }
    let look = Look::new(tree);
    entries
        .retain(|entry| at(entry, "ended").is_none_or(|ended| look.now.saturating_sub(ended) <= KEPT_SECS));
    entries.retain(|entry| entry.job.is_in_partition(tree, &typed.list("partition")));
    if !typed.has("noheader") {
        say(line(&columns, |_, heading| heading.to_owned()));
    }
    for entry in &entries {
        say(line(&columns, |field, _| look.value(entry, field)));
    }
    Ok(())
}

fn line(columns: &[Column], value: impl Fn(Field, &str) -> String) -> String {
    let cell = |(field, heading, cell): &(Field, String, Cell)| cell.of(&value(*field, heading));
    let column = |column: &Column| column.text.clone() + &column.field.as_ref().map(cell).unwrap_or_default();
    columns.iter().map(column).collect()
}

/// Parses a `-o` format such as `%i %.9P`.
fn lettered(format: &str) -> Result<Vec<Column>, String> {
    let column = |(text, field): Part<'_>| {
        let named = |(letter, cell)| {
            let (field, heading) = by_letter(letter).ok_or_else(|| unknown(letter))?;
            Ok::<_, String>((field, heading.to_owned(), cell))
        };
        Ok(Column { text: text.to_owned(), field: field.map(named).transpose()? })
    };
    parts(format)?.into_iter().map(column).collect()
}

/// Parses a `-O` format such as `JobArrayID:10,State`. The default column width is 20.
fn named(names: &str) -> Result<Vec<Column>, String> {
    let one = |name: &str| {
        let (name, width) = name.split_once(':').unwrap_or((name, ""));
        let field =
            by_name(name).ok_or_else(|| format!("error: Invalid job format specification: {name}"))?;
        let cell = Cell { width: Some(WIDTH), ..Cell::default() };
        let cell = if width.is_empty() { cell } else { Cell::of_width(width, Side::Left)? };
        Ok(Column { text: String::new(), field: Some((field, name.to_ascii_uppercase(), cell)) })
    };
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headed(columns: Result<Vec<Column>, String>) -> String {
        line(&columns.expect("a format"), |_, heading| heading.to_owned())
    }

    #[test]
    fn formats_have_widths_and_text_between_them() {
        assert_eq!(headed(lettered("%T %B")), "STATE EXEC_HOST");
        assert_eq!(headed(lettered("<%.4t|%6t|%3i>")), "<  ST|ST    |JOB>");
    }

    #[test]
    fn names_make_columns_of_twenty() {
        assert_eq!(headed(named("jobid:8,State")), "JOBID   STATE               ");
        assert_eq!(headed(named("JobID:.8")), "   JOBID");
    }

    #[test]
    fn jobs_are_named_as_clients_name_them() {
        for words in ["-h -j 12 -o %T", "--noheader --job 12", "-hj12", "--jobs=12"] {
            let words: Vec<_> = words.split(' ').map(str::to_owned).collect();
            let typed = options::parse(OPTIONS, &words, false).expect("options");
            assert_eq!((typed.list("jobs"), typed.words.len()), (vec!["12"], 0), "{words:?}");
        }
    }

    #[test]
    fn what_is_not_known_is_told() {
        assert!(
            lettered("%?").is_err()
                && lettered("%").is_err()
                && named("x").is_err()
                && named("State:x").is_err()
        );
    }
}
