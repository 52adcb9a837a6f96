//! Keeps the meaning of the `#SBATCH` lines in the jobs that release 0.4.0 stored. Such a job file has no submission
//! block (see `submission`), and differs from a newer one in these ways:
//!
//! - A repeated option adds to its earlier values, where the option takes a list.
//! - The options in [`IGNORED`] have no effect, and no option sets a variable of the job.
//! - `--ntasks-per-node` does not determine the number of machines.
//! - `--array=0-0%1` is no array.
//! - A few spellings are valid that getopt refuses.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::getopt::{Definition, Value};

pub(super) const IGNORED: [&str; 5] = ["deadline", "distribution", "exclusive", "mincpus", "overcommit"];

/// Translates the spellings `--t=5`, `--requeue=yes`, `-O1` and `--propagate STACK` for getopt.
pub(super) fn respell(known: &[Definition<'_>], words: &[String]) -> Vec<String> {
    let (mut respelled, mut words) = (Vec::new(), words.iter().peekable());
    while let Some(word) = words.next() {
        let (key, value) = match word.strip_prefix("--") {
            Some(long) => long.split_once('=').map_or((long, None), |(key, value)| (key, Some(value))),
            None => match word.strip_prefix('-').and_then(|short| short.split_at_checked(1)) {
                Some((key, value)) => (key, Some(value).filter(|value| !value.is_empty())),
                None => ("", None),
            },
        };
        let is_meant = |option: &&Definition<'_>| {
            option.name == key || option.letter.is_some_and(|letter| key.chars().eq([letter]))
        };
        let Some(&Definition { name, value: takes, .. }) = known.iter().find(is_meant) else {
            respelled.push(word.to_owned());
            continue;
        };
        let takes_next =
            |next: &&String| takes == Value::Required || name == "propagate" && !next.starts_with('-');
        respelled.push(match value.or_else(|| words.next_if(takes_next).map(String::as_str)) {
            Some(value) if takes != Value::Never => format!("--{name}={value}"),
            _ => format!("--{name}"),
        });
    }
    respelled
}
