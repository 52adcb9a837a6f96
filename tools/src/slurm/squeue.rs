//! `squeue`: lists unfinished jobs. With `-t`, it can also list recently finished jobs.

use super::cells::{self, Column, line};
use super::entries::{SlurmEntry, SlurmFilter, find};
use super::error::SlurmResult;
use super::fields::{Field, FieldFormatter, by_letter, by_name, timestamp};
use super::selection::{resolve_uids, retain_selected};
use super::{options, step_entries};
use crate::cli::print_verbatim;
use crate::jobs::tree::JobsDir;
use std::cmp::Reverse;

const OPTIONS: &str = "account=A all,a array,r array-unique, clusters=M cluster= Format=O format=o federation, help, hide, \
    iterate=i jobs=j licenses=L local, long,l me, name=n noconvert, noheader,h nodelist=w partition=p priority,P qos=q \
    reservation=R sort=S start, state=t states=t steps:s user=u users=u verbose,v version,V";
const FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const STEP_FORMAT: &str = "%.15i %.8j %.9P %.8u %.9M %N";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.10l %.6D %R";
const UNSUPPORTED: &str = "help iterate licenses priority reservation start version";
const VARIABLES: &str = "ACCOUNT LICENSES NAMES=name PARTITION PRIORITY QOS SORT";
/// How long a finished job remains visible to `squeue -t`.
const FINISHED_VISIBLE_SECS: u64 = 3600;

pub(super) fn run(tree: &JobsDir, words: &[String]) -> SlurmResult {
    let mut parsed = options::parse(OPTIONS, words, false)?;
    parsed.add_environment(OPTIONS, "SQUEUE", VARIABLES);
    for (variable, overrides) in
        [("STATES", &["state"][..]), ("USERS", &["user", "me"]), ("FORMAT", &["long"])]
    {
        if !overrides.iter().any(|option| parsed.has(option)) {
            parsed.add_environment(OPTIONS, "SQUEUE", variable);
        }
    }
    parsed.refuse(UNSUPPORTED)?;
    if let Some(word) = parsed.positional.first() {
        return Err(format!("error: Unrecognized option: {word}").into());
    }
    let inherited = std::env::var("SQUEUE_FORMAT2")
        .ok()
        .filter(|names| !(names.is_empty() || parsed.has("format") || parsed.has("long")));
    let usual = if parsed.has("steps") {
        STEP_FORMAT
    } else if parsed.has("long") {
        LONG_FORMAT
    } else {
        FORMAT
    };
    let columns = match parsed.value("Format").or(inherited.as_deref()) {
        Some(names) => parse_long_format(names)?,
        None => parse_short_format(parsed.value("format").unwrap_or(usual))?,
    };
    let mut users = parsed.list("user");
    users.extend(parsed.list("users"));
    let mut states = parsed.list("states");
    states.extend(parsed.list("state"));
    let filter = SlurmFilter {
        jobs: [parsed.list("jobs"), parsed.list("steps")].concat(),
        uids: resolve_uids(&users, parsed.has("me"))?,
        names: parsed.list("name"),
        includes_finished: !states.is_empty(),
        states,
    };
    let (mut entries, missing) = find(tree, &filter)?;
    if !missing.is_empty() && entries.is_empty() {
        return Err("slurm_load_jobs error: Invalid job id specified".into());
    }
    let formatter = FieldFormatter::new(tree);
    entries.retain(|entry| {
        timestamp(entry, "ended")
            .is_none_or(|ended| formatter.now.saturating_sub(ended) <= FINISHED_VISIBLE_SECS)
    });
    if parsed.has("steps") {
        for job in std::mem::take(&mut entries) {
            match step_entries::running(tree, &job) {
                // Skip the steps of other users' jobs, which only the owner and root may see.
                Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => {}
                steps => entries.extend(steps?),
            }
        }
    }
    retain_selected(tree, &parsed, &mut entries)?;
    sort(&mut entries, &parsed.list("sort"), &formatter)?;
    if !parsed.has("noheader") {
        print_verbatim(line(&columns, |_, heading| heading.to_owned()));
    }
    for entry in &entries {
        print_verbatim(line(&columns, |field, _| formatter.value(entry, field)));
    }
    Ok(())
}

/// Sorts the entries. Each key is a field's letter from `squeue -o`, optionally preceded by `+` for ascending
/// or `-` for descending order.
fn sort(entries: &mut [SlurmEntry], keys: &[&str], formatter: &FieldFormatter<'_>) -> Result<(), String> {
    // Sort once per key, in reverse order. Each sort is stable, so the first key ends up taking precedence.
    for key in keys.iter().rev() {
        let letter = key.trim_start_matches(['+', '-']).parse().ok();
        let (field, _) = letter.and_then(by_letter).ok_or_else(|| format!("error: cannot sort by {key}"))?;
        let field = if field == Field::Id { Field::Number } else { field };
        let rank = |entry: &SlurmEntry| {
            // Compare numbers and durations by length first, so that 9 sorts before 10. Words such as
            // UNLIMITED come last.
            let value = formatter.value(entry, field);
            (if value.starts_with(|c: char| c.is_ascii_digit()) { value.len() } else { usize::MAX }, value)
        };
        if key.starts_with('-') {
            entries.sort_by_cached_key(|entry| Reverse(rank(entry)));
        } else {
            entries.sort_by_cached_key(rank);
        }
    }
    Ok(())
}

fn parse_short_format(format: &str) -> Result<Vec<Column<Field>>, String> {
    cells::parse_short_format(format, |letter| {
        by_letter(letter).map(|(field, heading)| (field, heading.to_owned()))
    })
}

fn parse_long_format(names: &str) -> Result<Vec<Column<Field>>, String> {
    cells::parse_long_format(names, "job", |name| Some((by_name(name)?, name.to_ascii_uppercase())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headed(columns: Result<Vec<Column<Field>>, String>) -> String {
        line(&columns.expect("a format"), |_, heading| heading.to_owned())
    }

    #[test]
    fn formats_have_widths_and_text_between_them() {
        assert_eq!(headed(parse_short_format("%T %B")), "STATE EXEC_HOST");
        assert_eq!(headed(parse_short_format("<%.4t|%6t|%3i>")), "<  ST|ST    |JOB>");
    }

    #[test]
    fn long_format_defaults_to_width_20() {
        assert_eq!(headed(parse_long_format("jobid:8,State")), "JOBID   STATE               ");
        assert_eq!(headed(parse_long_format("JobID:.8")), "   JOBID");
        assert_eq!(headed(parse_long_format("JobID:|,State:3 |,Name:")), "JOBID|STA |NAME");
    }

    #[test]
    fn all_spellings_of_jobs_option_parse() {
        for words in ["-h -j 12 -o %T", "--noheader --job 12", "-hj12", "--jobs=12"] {
            let words: Vec<_> = words.split(' ').map(str::to_owned).collect();
            let parsed = options::parse(OPTIONS, &words, false).expect("options");
            assert_eq!((parsed.list("jobs"), parsed.positional.len()), (vec!["12"], 0), "{words:?}");
        }
    }

    #[test]
    fn invalid_formats_are_refused() {
        assert!(
            parse_short_format("%?").is_err()
                && parse_short_format("%").is_err()
                && parse_long_format("x").is_err()
                && parse_long_format("State:99999").is_err()
        );
    }
}
