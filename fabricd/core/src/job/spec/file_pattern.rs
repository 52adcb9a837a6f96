//! The names of files that Slurm has a job print to, with patterns such as `%x-%j.out`.

use alloc::format;
use alloc::string::{String, ToString};

/// Digits that a number may be filled up to, as Slurm has it.
const WIDTH_MAX: usize = 10;
const PATTERNS: &str = "%j %A %a %x %u %N %n %t %s %J %b, or %% for a percent sign";

/// Which task a name is for.
#[derive(Debug, Clone, Copy)]
pub struct Printer<'a> {
    /// Its job's number.
    pub job: u64,
    /// Its own number, where the tasks of its job have some; else the job's.
    pub id: u64,
    /// Its number, in an array.
    pub task: Option<u32>,
    /// The job's name.
    pub name: &'a str,
    /// Its user.
    pub user: &'a str,
    /// Where it runs.
    pub node: &'a str,
}

/// Whether every pattern in it is known.
pub(super) fn check(file: &str) -> Result<(), String> {
    if file.is_empty() || file.contains('\0') {
        return Err(format!("{file:?}: expected a file name"));
    }
    let nobody = Printer { job: 0, id: 0, task: None, name: "", user: "", node: "" };
    fill(file, &nobody).map(drop).ok_or_else(|| format!("{file}: unknown % pattern; use {PATTERNS}"))
}

/// The name of the file for one task; none when a pattern is not known.
#[must_use]
pub fn fill(file: &str, of: &Printer<'_>) -> Option<String> {
    // A backslash anywhere turns patterns off.
    if file.contains('\\') {
        return Some(file.replace('\\', ""));
    }
    let mut parts = file.split('%');
    let mut out = String::from(parts.next()?);
    while let Some(part) = parts.next() {
        let pattern = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let width: usize = part[..part.len() - pattern.len()].parse().unwrap_or(0);
        let Some(letter) = pattern.chars().next() else {
            // Two percent signs: the second one begins a part that is plain text.
            out.push('%');
            out.push_str(parts.next()?);
            continue;
        };
        let number = |number: u64| format!("{number:0width$}", width = width.min(WIDTH_MAX));
        // Slurm has this number for none.
        let task = of.task.unwrap_or(u32::MAX - 1);
        match letter {
            'j' => out.push_str(&number(of.id)),
            'A' => out.push_str(&number(of.job)),
            'a' => out.push_str(&number(task.into())),
            'b' => out.push_str(&number((task % 10).into())),
            'n' | 't' => out.push_str(&number(0)),
            'J' => out.push_str(&of.id.to_string()),
            's' => out.push_str("batch"),
            'x' => out.push_str(of.name),
            'u' => out.push_str(of.user),
            'N' => out.push_str(of.node),
            _ => return None,
        }
        out.push_str(&pattern[1..]);
    }
    Some(out)
}
