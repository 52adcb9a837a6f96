//! Expands Slurm's patterns for output file names, such as `%x-%j.out`.

use alloc::format;
use alloc::string::{String, ToString};

/// The maximum width to which a number is zero-padded, as in Slurm.
const WIDTH_MAX: usize = 10;
/// The longest pattern, which is Linux's limit for a path. It also bounds the expanded name.
const PATTERN_BYTES_MAX: usize = 4096;
const PATTERNS: &str = "%j %A %a %x %u %N %n %t %s %J %b, or %% for a percent sign";

/// The values that are substituted into a task's output file name.
#[derive(Debug, Clone, Copy)]
pub struct PatternValues<'a> {
    /// The job's ID (`%A`).
    pub job: u64,
    /// The value of `%j`, which is the job ID. In a Slurm array, each task has its own job ID, and that ID is
    /// used.
    pub id: u64,
    /// The task's number in an array job (`%a`).
    pub task: Option<u32>,
    /// The job's name (`%x`).
    pub name: &'a str,
    /// The submitter's user name (`%u`).
    pub user: &'a str,
    /// The name of the node that runs the task (`%N`).
    pub node: &'a str,
}

/// The additional values for output file names within a job step, which is one invocation of `srun`.
#[derive(Debug, Clone, Copy)]
pub struct StepValues {
    /// The step's ID (`%s`).
    pub step: u32,
    /// The node's index within the step (`%n`).
    pub node: u32,
    /// The task's index within the step (`%t`).
    pub rank: u32,
}

/// Checks that `file` is a valid file name and uses only known `%` patterns.
///
/// # Errors
/// Returns a message that says what is wrong with the name.
pub fn check(file: &str) -> Result<(), String> {
    if file.len() > PATTERN_BYTES_MAX {
        return Err(format!("the file name is longer than {PATTERN_BYTES_MAX} bytes"));
    }
    if file.is_empty() || file.contains('\0') {
        return Err(format!("{file:?}: expected a file name"));
    }
    let nobody = PatternValues { job: 0, id: 0, task: None, name: "", user: "", node: "" };
    fill(file, &nobody).map(drop).ok_or_else(|| format!("{file}: unknown % pattern; use {PATTERNS}"))
}

/// Expands the patterns in `file` for one task. Returns `None` if a pattern is unknown.
#[must_use]
pub fn fill(file: &str, of: &PatternValues<'_>) -> Option<String> {
    fill_for_step(file, of, None)
}

/// Like [`fill`], for a task of a job step (one invocation of `srun`). If `step` is `None`, the patterns
/// expand to the values for the batch script itself.
#[must_use]
pub fn fill_for_step(file: &str, of: &PatternValues<'_>, step: Option<StepValues>) -> Option<String> {
    // If the name contains a backslash, expand no `%` patterns and only remove the backslashes.
    if file.contains('\\') {
        return Some(file.replace('\\', ""));
    }
    let mut parts = file.split('%');
    let mut out = String::from(parts.next()?);
    while let Some(part) = parts.next() {
        let pattern = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let width: usize = part[..part.len() - pattern.len()].parse().unwrap_or(0);
        let Some(letter) = pattern.chars().next() else {
            // `%%` is a literal percent sign, so the text after it is not a pattern.
            out.push('%');
            out.push_str(parts.next()?);
            continue;
        };
        let number = |number: u64| format!("{number:0width$}", width = width.min(WIDTH_MAX));
        // If the job is not an array, use `u32::MAX - 1` as the task number, as Slurm does.
        let task = of.task.unwrap_or(u32::MAX - 1);
        match letter {
            'j' => out.push_str(&number(of.id)),
            'A' => out.push_str(&number(of.job)),
            'a' => out.push_str(&number(task.into())),
            'b' => out.push_str(&number((task % 10).into())),
            'n' => out.push_str(&number(step.map_or(0, |step| step.node.into()))),
            't' => out.push_str(&number(step.map_or(0, |step| step.rank.into()))),
            'J' => out
                .push_str(&step.map_or_else(|| of.id.to_string(), |step| format!("{}.{}", of.id, step.step))),
            's' => out.push_str(&step.map_or_else(|| "batch".into(), |step| number(step.step.into()))),
            'x' => out.push_str(of.name),
            'u' => out.push_str(of.user),
            'N' => out.push_str(of.node),
            _ => return None,
        }
        out.push_str(&pattern[1..]);
    }
    Some(out)
}
