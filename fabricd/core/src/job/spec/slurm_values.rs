//! Parses the values of Slurm's options that both jobs and steps take, and those that need no other option.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::units::{self, digits};

/// Splits a list of names at `,` and `&`. Slurm allows further operators in such lists, such as `|`. Returns
/// `None` if the list uses any of those.
pub(super) fn plain_names(list: &str) -> Option<impl Iterator<Item = &str>> {
    let is_plain = list.chars().all(|c| c.is_alphanumeric() || "-_.=,&".contains(c));
    is_plain.then(|| list.split([',', '&']).filter(|name| !name.is_empty()))
}

/// Parses a time limit: `MINUTES`, `MINUTES:SECONDS`, `HH:MM:SS`, `DAYS-HH`, `DAYS-HH:MM` or `DAYS-HH:MM:SS`.
/// Returns `None` for an unlimited time.
///
/// # Errors
/// Returns a message that quotes the invalid value and lists the accepted forms.
pub fn time_limit_secs(value: &str) -> Result<Option<u64>, String> {
    if ["-1", "unlimited", "infinite"].iter().any(|word| value.eq_ignore_ascii_case(word)) {
        return Ok(None);
    }
    let (days, clock) = value.split_once('-').map_or((None, value), |(days, clock)| (Some(days), clock));
    let parts: Option<Vec<u64>> = clock.split(':').map(digits).collect();
    let secs = match (days, parts.as_deref()) {
        (None, Some(&[m])) => m.checked_mul(60),
        (None, Some(&[m, s])) => m.checked_mul(60).and_then(|secs| secs.checked_add(s)),
        (None, Some(&[0, 0, 0])) => Some(0),
        (None, Some(&[_, _, _])) => units::seconds(value).ok(),
        (None, None) if value.ends_with(char::is_alphabetic) => units::seconds(value).ok(),
        (Some(days), Some(&[h, ref rest @ ..])) if rest.len() < 3 => {
            let of = |at: usize| rest.get(at).copied().unwrap_or(0);
            let units = [(digits(days), 86_400), (Some(h), 3600), (Some(of(0)), 60), (Some(of(1)), 1)];
            units.into_iter().try_fold(0_u64, |sum, (count, secs)| sum.checked_add(count?.checked_mul(secs)?))
        }
        _ => None,
    };
    if secs == Some(0) {
        return Ok(None);
    }
    secs.and_then(|secs| units::seconds(&secs.to_string()).ok()).map(Some).ok_or_else(|| {
        format!("{value}: expected minutes or a time such as 90:00, 2:00:00 or 1-12:00:00, up to one year")
    })
}

/// Parses a memory size. The unit is case-insensitive and defaults to megabytes.
pub(super) fn bytes(value: &str) -> Result<u64, String> {
    let word = value.to_ascii_uppercase();
    let unit = |word: &str| word.ends_with(['K', 'M', 'G', 'T']);
    let word = word.strip_suffix('B').filter(|word| unit(word)).unwrap_or(&word);
    let found = match digits(word) {
        Some(_) => units::bytes(&format!("{word}M")),
        None => units::bytes(word).or_else(|_| units::bytes(value)),
    };
    found.map_err(|_| format!("{value}: expected megabytes or a size such as 512M, 16G or 16gb"))
}

/// Parses `--distribution`, and returns whether consecutive tasks go to different machines. The levels after the first
/// concern sockets and cores, to which kosfs does not bind tasks.
///
/// # Errors
/// Returns a message that quotes the invalid value.
pub fn is_cyclic(value: &str) -> Result<bool, String> {
    match value.split([':', ',']).next() {
        Some("block" | "*") => Ok(false),
        Some("cyclic") => Ok(true),
        _ => Err(format!("{value}: expected block or cyclic")),
    }
}

/// Parses `--gpu-bind`. Returns how many GPUs each task sees, or `None` if it sees all GPUs of its step.
///
/// # Errors
/// Returns a message that quotes the invalid value.
pub fn bound_gpus(value: &str) -> Result<Option<u32>, String> {
    let kind = value.trim_start_matches("verbose,");
    match kind.strip_prefix("per_task:").map(str::parse) {
        Some(Ok(count)) => Ok(Some(count)),
        _ if kind == "single:1" => Ok(Some(1)),
        _ if matches!(kind, "none" | "closest") => Ok(None),
        _ => Err(format!("{value}: expected none, closest, single:1 or per_task:COUNT")),
    }
}
