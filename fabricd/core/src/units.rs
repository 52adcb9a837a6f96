//! Parses human-readable durations and sizes.

use alloc::format;
use alloc::string::{String, ToString};

/// The longest accepted duration, which is one year. No node is expected to stay up for longer.
const TIME_SECS_MAX: u64 = 366 * 86_400;

/// Parses a duration into seconds: a plain number, a number with a unit, or `HH:MM:SS`.
pub(crate) fn seconds(value: &str) -> Result<u64, String> {
    let parts = value.split(':').map(digits);
    let secs = if value.contains(':') {
        let clock = |sum: Option<u64>, part: Option<u64>| sum?.checked_mul(60)?.checked_add(part?);
        if value.split(':').count() == 3 { parts.fold(Some(0), clock) } else { None }
    } else {
        let (number, unit) =
            with_unit(value, &[("s", 1), ("m", 60), ("h", 3600), ("d", 86_400), ("min", 60)]);
        digits(number).and_then(|number| number.checked_mul(unit))
    };
    secs.filter(|secs| (1..=TIME_SECS_MAX).contains(secs)).ok_or_else(|| {
        format!("{value}: expected seconds or a duration such as 10m, 2h, 1d or HH:MM:SS, at most a year")
    })
}

/// Parses a positive size in bytes. All unit suffixes are powers of 1024.
pub(crate) fn bytes(value: &str) -> Result<u64, String> {
    let (number, unit) = with_unit(
        value,
        &[
            ("Ki", 1 << 10),
            ("Mi", 1 << 20),
            ("Gi", 1 << 30),
            ("Ti", 1 << 40),
            ("K", 1 << 10),
            ("M", 1 << 20),
            ("G", 1 << 30),
            ("T", 1 << 40),
        ],
    );
    let bytes = digits(number).and_then(|count| count.checked_mul(unit)).filter(|&bytes| bytes > 0);
    bytes.ok_or_else(|| format!("{value}: expected bytes or a size such as 512M or 2G"))
}

/// Splits a value into its number and its unit suffix. Returns the number as text, and the multiplier that
/// the suffix stands for. The multiplier is 1 if there is no suffix.
pub(crate) fn with_unit<'a>(value: &'a str, units: &[(&str, u64)]) -> (&'a str, u64) {
    let found = units.iter().find_map(|&(unit, factor)| Some((value.strip_suffix(unit)?, factor)));
    found.unwrap_or((value, 1))
}

/// Parses a number that consists only of digits. Unlike `str::parse`, it rejects a leading `+`.
pub(crate) fn digits(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.to_string().parse().ok() } else { None }
}
