//! The results of `kos doctor`, and how they are printed.

use crate::jobs::table;
use serde::Serialize;
use std::iter;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Ok,
    /// kosfs works, but a feature is missing or a check could not run.
    Warning,
    Problem,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    #[serde(rename = "result")]
    pub(super) level: Level,
    pub(super) machine: String,
    pub(super) check: &'static str,
    pub(super) message: String,
}

impl Finding {
    pub(super) fn new(level: Level, check: &'static str, machine: &str, message: impl Into<String>) -> Self {
        Self { level, machine: machine.to_owned(), check, message: message.into() }
    }
}

/// Sorts the findings by machine and removes duplicates. Duplicates arise because a machine is checked once
/// for each of its workers and nodes. If a check both passed and failed on a machine, only the failure is
/// kept.
pub(super) fn merge(findings: Vec<Finding>) -> Vec<Finding> {
    let (passed, failed): (Vec<_>, Vec<_>) =
        findings.into_iter().partition(|finding| finding.level == Level::Ok);
    let mut merged: Vec<Finding> = Vec::new();
    for finding in failed.into_iter().chain(passed) {
        let repeats = |known: &Finding| match finding.level {
            Level::Ok => (&known.machine, known.check) == (&finding.machine, finding.check),
            Level::Warning | Level::Problem => *known == finding,
        };
        if !merged.iter().any(repeats) {
            merged.push(finding);
        }
    }
    merged.sort_by(|one, other| (&one.machine, one.check).cmp(&(&other.machine, other.check)));
    merged
}

/// Formats a table and a summary line.
pub(super) fn text(findings: &[Finding]) -> String {
    let rows = findings.iter().map(|finding| {
        let result = match finding.level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Problem => "problem",
        };
        [result, &finding.machine, finding.check, &finding.message].map(str::to_owned)
    });
    let head = ["RESULT", "MACHINE", "CHECK", "DETAILS"].map(str::to_owned);
    let count = |level| findings.iter().filter(|finding| finding.level == level).count();
    format!(
        "{}\n\nproblems: {}, warnings: {}",
        table::render(&iter::once(head).chain(rows).collect::<Vec<_>>(), None),
        count(Level::Problem),
        count(Level::Warning)
    )
}

#[cfg(test)]
mod tests {
    use super::Level::{Ok, Problem};
    use super::*;

    #[test]
    fn merging_removes_repetitions_but_no_distinct_problem() {
        let port =
            |(level, machine, message): (Level, &str, &str)| Finding::new(level, "ports", machine, message);
        let found = [
            (Ok, "b", ""),
            (Ok, "b", ""),
            (Ok, "a", ""),
            (Problem, "a", "x"),
            (Problem, "a", "x"),
            (Problem, "a", "y"),
        ];
        assert_eq!(
            merge(found.map(port).into()),
            [(Problem, "a", "x"), (Problem, "a", "y"), (Ok, "b", "")].map(port)
        );
    }
}
