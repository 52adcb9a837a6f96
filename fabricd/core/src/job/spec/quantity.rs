//! Parses Kubernetes resource quantities, such as `0.5`, `500m` or `512Mi`.

use alloc::format;

use super::error::SpecError;
use super::tree::SpecItem;

/// The maximum number of decimal places.
const PLACES_MAX: usize = 9;

/// Parses a positive quantity, and returns it in thousandths of a unit, rounded up.
pub(super) fn thousandths(item: &SpecItem) -> Result<u64, SpecError> {
    let word = item.as_word()?;
    let found = read(word).and_then(|found| u64::try_from(found).ok()).filter(|&found| found > 0);
    found.ok_or_else(|| {
        item.error(format!("{word}: expected a positive quantity, such as 2, 0.5, 500m, 500M or 512Mi"))
    })
}

fn read(word: &str) -> Option<u128> {
    let at = word.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(word.len());
    let (number, suffix) = word.split_at(at);
    let factor: u128 = match suffix {
        "m" => 1,
        "" => 1000,
        "k" => 1_000_000,
        "M" => 1_000_000_000,
        "G" => 1_000_000_000_000,
        "T" => 1_000_000_000_000_000,
        // Kubernetes does not define the suffix `K`. It is accepted here as `Ki`.
        "K" | "Ki" => 1000 << 10,
        "Mi" => 1000 << 20,
        "Gi" => 1000 << 30,
        "Ti" => 1000 << 40,
        _ => return None,
    };
    let (whole, part) = number.split_once('.').unwrap_or((number, ""));
    if part.len() > PLACES_MAX {
        return None;
    }
    let digits: u64 = format!("{whole}{part}").parse().ok()?;
    Some((u128::from(digits) * factor).div_ceil(10_u128.pow(part.len() as u32)))
}
