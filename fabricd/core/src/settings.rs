//! Validates the beginning of a settings file while the rest is still being written.

use alloc::format;

use kos_types::Result;

use crate::job::sched::{NEEDS_END, NEEDS_RESOURCES, Quotas, SchedulingPolicy};
use crate::repair::RepairSettings;
use crate::{MetadataRead, auto_snapshots, bounded_toml, keys};

/// The parse errors to ignore while a file is only partly written. Each error is recognised by a substring of
/// its message. These errors report that something is missing, and a later line could still supply it.
const INCOMPLETE: [&str; 4] = [crate::quotas::NEEDS_MEMORY_TABLE, NEEDS_RESOURCES, NEEDS_END, "in [shares]"];

/// Returns the scheduling policy as it was written, without defaults filled in.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn policy_text<T: MetadataRead>(tables: &T) -> Result<alloc::string::String> {
    Ok(alloc::string::String::from_utf8_lossy(&tables.get(keys::POLICY)?.unwrap_or_default()).into_owned())
}

/// Validates a partly written `sched/policy`.
///
/// # Errors
/// `Invalid`, with the invalid line.
pub fn check_policy(start: &str) -> Result<()> {
    check_toml(start, |text| SchedulingPolicy::parse(text).map(drop))
}

/// Validates a partly written `sched/quotas`. The callback `numbered` must replace the user and group names
/// in a text with their IDs.
///
/// # Errors
/// `Invalid`, with the invalid line.
pub fn check_quotas(start: &str, numbered: impl Fn(&str) -> alloc::string::String) -> Result<()> {
    check_toml(start, |text| Quotas::parse(&numbered(text)).map(drop))
}

/// Validates a partly written `sys/snapshots`.
///
/// # Errors
/// `Invalid`, with the invalid line.
pub fn check_snapshots(start: &str) -> Result<()> {
    let (lines, rest) = split_last_line(start);
    let may_continue = ["hourly ", "daily ", "weekly "].iter().any(|word| word.starts_with(rest));
    auto_snapshots::check_rules(if may_continue { lines } else { start })
}

/// Validates a partly written `sys/repair`.
///
/// # Errors
/// `Invalid`, with the invalid line.
pub fn check_repair(start: &str) -> Result<()> {
    // An unfinished number can be too small.
    check_toml(split_last_line(start).0, |text| RepairSettings::default().with(text).map(drop))
}

/// Splits `text` into its complete lines and the unterminated rest.
fn split_last_line(text: &str) -> (&str, &str) {
    text.split_at(text.rfind('\n').map_or(0, |at| at + 1))
}

fn check_toml(start: &str, parse: impl Fn(&str) -> Result<()>) -> Result<()> {
    let is_toml = |text: &str| bounded_toml::parse(text).is_ok();
    let text = if is_toml(start) { start } else { split_last_line(start).0 };
    // The text may end inside a multi-line array, so also try it with the array closed.
    let closed = format!("{text}]");
    match parse(if !is_toml(text) && is_toml(&closed) { &closed } else { text }) {
        Err(e) if INCOMPLETE.iter().any(|part| e.step().contains(part)) => Ok(()),
        checked => checked,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_start_of_a_valid_text_passes_and_a_bad_line_fails() {
        let policy = "policy = \"fair\"\n[[reservation]]\nnode = \"a\"\nuids = [\n1,\n]\n";
        (0..=policy.len()).for_each(|len| check_policy(&policy[..len]).expect("a valid start"));
        let quotas = "[memory.A]\nshare = \"a\"\n[shares]\n";
        (0..=quotas.len())
            .for_each(|len| check_quotas(&quotas[..len], |text| text.into()).expect("a valid start"));
        assert!(check_policy("nonsense\n").is_err() && check_policy("policy = \"best\"").is_err());
        assert!(check_snapshots("daily 2\nhour").is_ok() && check_snapshots("yearly 2").is_err());
    }
}
