//! Fails a test if a daemon has panicked. The daemons survive most panics, so a test could otherwise pass.

use std::fs;
use std::path::Path;

use kos_store::fault::INJECTED_PANIC;

/// The logs of some daemons. Read them before a cleanup deletes them, and check them after the cleanup.
#[derive(Debug, Default)]
#[must_use]
pub struct DaemonLogs(String);

impl DaemonLogs {
    pub const fn new(text: String) -> Self {
        Self(text)
    }

    /// Reads all logs of a data directory. Tests remove and break such directories, so any log may be missing.
    pub fn of_data_dir(state: &Path) -> Self {
        let files = ["log", "first/log"]
            .into_iter()
            .flat_map(|dir| fs::read_dir(state.join(dir)))
            .flatten()
            .flatten();
        let logs = files
            .filter(|file| file.file_type().is_ok_and(|kind| kind.is_file()))
            .flat_map(|file| fs::read(file.path()));
        Self(logs.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).collect())
    }

    /// Returns the place and the message of each panic that no failpoint has caused.
    fn unexpected_panics(&self) -> Vec<String> {
        let with_next = self.0.lines().zip(self.0.lines().skip(1).chain([""]));
        let panics =
            with_next.filter(|(line, next)| line.contains(" panicked at ") && *next != INJECTED_PANIC);
        panics.map(|(place, message)| format!("{place} {message}")).collect()
    }

    /// Fails the test if the logs contain an unexpected panic, unless the test has already failed.
    pub fn assert_no_panic(&self) {
        let panics = self.unexpected_panics();
        assert!(panics.is_empty() || std::thread::panicking(), "a daemon panicked:\n{}", panics.join("\n"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "panicked:\nthread 'rebuilder' (8) panicked at b.rs:2:2: overflow")]
    fn only_an_injected_panic_is_accepted() {
        let dir = tempfile::tempdir().expect("a directory");
        let text = format!(
            "thread 'scrubber' (7) panicked at a.rs:1:1:\n{INJECTED_PANIC}\n\
             thread 'rebuilder' (8) panicked at b.rs:2:2:\noverflow\n"
        );
        fs::create_dir(dir.path().join("log"))
            .and_then(|()| fs::write(dir.path().join("log/mount.log"), text))
            .expect("write");
        DaemonLogs::of_data_dir(dir.path()).assert_no_panic();
    }
}
