//! Exit codes, error messages, output and confirmation prompts of `kos` commands.

use crate::cli::locations;
use kos_fuse::FuseBackendKind;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_STDOUT_RESERVED: AtomicBool = AtomicBool::new(false);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Done,
    Failed,
    NotRunning,
    Degraded,
    /// A job's exit status, which `kos` uses as its own exit code.
    Job(u8),
}

impl From<Exit> for u8 {
    fn from(exit: Exit) -> Self {
        match exit {
            Exit::Done => 0,
            Exit::Failed => 1,
            Exit::NotRunning => 3,
            Exit::Degraded => 4,
            Exit::Job(status) => status,
        }
    }
}

/// The error of a failed command: its exit code, and a message that says what happened and what to do.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    pub(crate) message: String,
    /// True if the command failed because a non-root user lacked permission.
    pub(crate) denied: bool,
}

pub(crate) type Outcome<T = Exit> = Result<T, Failure>;

impl Failure {
    pub(crate) fn new(line: impl Into<String>) -> Self {
        Self { exit: Exit::Failed, message: line.into(), denied: false }
    }

    pub(crate) fn not_running(line: impl Into<String>) -> Self {
        Self { exit: Exit::NotRunning, message: line.into(), denied: false }
    }

    /// Returns the error for a command that finds no working kosfs mount at `mount`.
    pub(crate) fn not_mounted(mount: &Path) -> Self {
        Self::not_running(format!(
            "kosfs is not mounted at {}; start it with `kos up`, or give its mount point with --mount or KOS_MOUNT",
            mount.display()
        ))
    }

    /// Describes an I/O error on `path`. If a non-root user lacked permission, the message suggests the
    /// `sudo` command line.
    pub(crate) fn io(action: &str, path: &Path, error: &std::io::Error) -> Self {
        let denied =
            error.kind() == std::io::ErrorKind::PermissionDenied && !rustix::process::geteuid().is_root();
        let advice = if denied { format!("; try: {}", sudo_command()) } else { String::new() };
        let line = format!("cannot {action} {}: {error}{advice}", path.display());
        Self { exit: Exit::Failed, message: line, denied }
    }
}

/// Prints a line to stdout with control characters escaped, ignoring errors such as a closed pipe.
pub(crate) fn print_line(line: impl Display) {
    print_verbatim(kos_types::printable_lines(&line.to_string()));
}

/// Like [`print_line`], but escapes nothing. Use it for a format that the caller has chosen, with escaped values.
pub(crate) fn print_verbatim(line: impl Display) {
    let _ignored = if IS_STDOUT_RESERVED.load(Ordering::Relaxed) {
        writeln!(std::io::stderr(), "{line}")
    } else {
        writeln!(std::io::stdout(), "{line}")
    };
}

/// While `is_reserved` is true, messages go to stderr, because stdout is to hold only JSON.
pub(crate) fn reserve_stdout(is_reserved: bool) {
    IS_STDOUT_RESERVED.store(is_reserved, Ordering::Relaxed);
}

/// Prints an error or warning to stderr. Write errors are ignored, so that they neither stop the command nor
/// change its exit code.
pub(crate) fn print_error(line: impl Display) {
    let _ignored = writeln!(std::io::stderr(), "kos: {}", kos_types::printable_lines(&line.to_string()));
}

/// Asks the user a yes/no question. Without a terminal, returns true without asking.
pub(crate) fn confirms(question: &str) -> bool {
    if !(std::io::stdin().is_terminal() && std::io::stderr().is_terminal()) {
        return true;
    }
    let _ignored = write!(std::io::stderr(), "kos: {question} [y/N] ");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok()
        && matches!(answer.trim(), "y" | "Y" | "yes" | "Yes" | "YES")
}

/// Returns a command line that reruns the current command with `sudo`. It sets the kosfs environment
/// variables explicitly, because sudo would drop them.
pub(crate) fn sudo_command() -> String {
    let mut words = vec!["sudo".to_owned()];
    let variables: Vec<String> =
        ["KOS_MOUNT", "KOS_STATE", locations::CONFIG_VARIABLE, FuseBackendKind::VARIABLE]
            .iter()
            .filter_map(|name| std::env::var_os(name).map(|value| format!("{name}={}", shell_quote(&value))))
            .collect();
    if !variables.is_empty() {
        words.push("env".to_owned());
        words.extend(variables);
    }
    words.push(program_word());
    words.extend(std::env::args_os().skip(1).map(|word| shell_quote(&word)));
    words.join(" ")
}

/// Returns how to name this program in a suggested command: `kos` if it is in root's usual `PATH`, and
/// otherwise its full path.
fn program_word() -> String {
    const FOUND_BY_ROOT: [&str; 4] = ["/usr/local/bin", "/usr/bin", "/bin", "/usr/local/sbin"];
    match std::env::current_exe() {
        Ok(path) if !FOUND_BY_ROOT.iter().any(|dir| path.parent() == Some(Path::new(dir))) => {
            shell_quote(path.as_os_str())
        }
        _ => "kos".to_owned(),
    }
}

/// Quotes a word for a POSIX shell if necessary.
pub(crate) fn shell_quote(word: &OsStr) -> String {
    let text = word.to_string_lossy();
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-=:,@%+".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_only_when_needed() {
        assert_eq!(shell_quote(OsStr::new("/var/lib/kosfs")), "/var/lib/kosfs");
        assert_eq!(shell_quote(OsStr::new("")), "''");
        assert_eq!(shell_quote(OsStr::new("a b")), "'a b'");
        assert_eq!(shell_quote(OsStr::new("it's")), r"'it'\''s'");
    }
}
