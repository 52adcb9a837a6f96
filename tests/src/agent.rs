//! Observes and controls the agents of a test daemon.

use std::fs;
use std::path::PathBuf;

use crate::send_signal;

/// A process that runs jobs for a daemon.
#[derive(Debug)]
pub struct Agent {
    /// The directory under `nodes` that holds the agent's control files.
    pub(crate) dir: PathBuf,
}

impl Agent {
    /// Returns the agent's name, as listed under `nodes`.
    #[must_use]
    pub fn name(&self) -> String {
        self.dir.file_name().expect("a name").to_string_lossy().into_owned()
    }

    /// Returns the value of `key` in the agent's `status` file.
    #[must_use]
    pub fn status(&self, key: &str) -> Option<String> {
        let text = fs::read_to_string(self.dir.join("status")).expect("status");
        text.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(' ')?.to_owned()))
    }

    /// Returns the agent's PID, or `None` if it is not running.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.status("pid")?.parse().ok().filter(|&pid| pid != 0)
    }

    /// Writes a command to the agent's `ctl` file.
    pub fn ctl(&self, line: &str) {
        fs::write(self.dir.join("ctl"), line).expect("ctl");
    }

    /// Sends a signal to the agent's process.
    pub fn send_signal(&self, signal: rustix::process::Signal) {
        send_signal(self.pid().expect("an agent"), signal);
    }
}
