//! Describes an edit of a settings file that is too long for one record of the audit log.

use kos_types::admin::RECORD_BYTES_MAX;

/// Leaves room in a record for the name of the file.
const PART_BYTES_MAX: usize = RECORD_BYTES_MAX - 100;
/// A larger edit would push too many other actions out of the log.
const PARTS_MAX: usize = 32;

/// Returns the settings of a file, each with the header of its table.
fn settings(text: &str) -> Vec<String> {
    let mut table = "";
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let qualified = lines.map(|line| {
        if line.starts_with('[') {
            table = line;
            return line.to_owned();
        }
        format!("{table} {line}").trim_start().to_owned()
    });
    qualified.collect()
}

/// Returns the texts of the records for replacing `old` with `new`. A short file is quoted whole. Otherwise the texts
/// list the removed and the added settings.
pub(super) fn describe(old: &str, new: &str) -> Vec<String> {
    if new.len() <= PART_BYTES_MAX {
        return vec![new.trim().to_owned()];
    }
    let (old, new) = (settings(old), settings(new));
    let only_in = |verb: &str, one: &[String], other: &[String]| {
        let other: std::collections::HashSet<_> = other.iter().collect();
        Vec::from_iter(one.iter().filter(|line| !other.contains(line)).map(|line| format!("{verb} {line}")))
    };
    let mut parts: Vec<String> = Vec::new();
    for change in [only_in("remove", &old, &new), only_in("add", &new, &old)].concat() {
        match parts.last_mut() {
            Some(part) if part.len() + change.len() < PART_BYTES_MAX => part.extend(["; ", &change]),
            _ => parts.push(change),
        }
    }
    if parts.len() > PARTS_MAX {
        let omitted = parts.drain(PARTS_MAX - 1..).count();
        parts.push(format!("{omitted} further records of changes are omitted"));
    }
    if parts.is_empty() {
        parts.push("no setting changed".to_owned());
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_file_is_described_by_its_changes() {
        let file =
            |value: &str| format!("# {}\n[a]\nx = 1\n[b]\nx = {value}\n", "-".repeat(RECORD_BYTES_MAX));
        assert_eq!(describe(&file("1"), &file("2")), ["remove [b] x = 1; add [b] x = 2"]);
        assert_eq!(describe(&file("1"), &file("1")), ["no setting changed"]);
        assert_eq!(describe(&file("1"), "x = 1\n"), ["x = 1"]);
        let parts = describe("", &Vec::from_iter((0..9000).map(|n| format!("k{n} = 1"))).join("\n"));
        assert!(parts.len() == PARTS_MAX && parts[PARTS_MAX - 1].contains("omitted"), "{parts:?}");
    }
}
