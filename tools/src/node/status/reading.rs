//! Reads or writes a file on a mount that may hang. The access runs in a child process, which can be abandoned on a
//! timeout. A thread would not work: this process could not exit while the thread waits for a FUSE reply.

use std::io::{self, Read as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// Returns the contents of the file at `path`, or `None` if it cannot be read. Fails with `TimedOut` after
/// `limit`.
pub(crate) fn read_within(path: &Path, limit: Duration) -> io::Result<Option<Vec<u8>>> {
    let mut command = Command::new("cat");
    output_within(command.arg("--").arg(path), limit)
}

/// Writes one line to the control file at `path`. Returns false if that is refused, and `TimedOut` after `limit`.
pub(crate) fn write_within(path: &Path, line: &str, limit: Duration) -> io::Result<bool> {
    let mut command = Command::new("sh");
    command.args(["-c", r#"[ -e "$1" ] && printf '%s\n' "$2" >"$1""#, "sh"]).arg(path).arg(line);
    output_within(&mut command, limit).map(|output| output.is_some())
}

/// Returns the output of a command, or `None` if the command fails.
fn output_within(command: &mut Command, limit: Duration) -> io::Result<Option<Vec<u8>>> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let (done, read) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let mut bytes = Vec::new();
        // Ignore a failed send, which means that the caller has timed out.
        drop(done.send(stdout.read_to_end(&mut bytes).map(|_| bytes)));
    })?;
    let Ok(bytes) = read.recv_timeout(limit) else {
        child.kill()?;
        return Err(io::ErrorKind::TimedOut.into());
    };
    child.wait()?.success().then_some(bytes).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_never_opens_times_out() {
        let dir = tempfile::tempdir().expect("a directory");
        let fifo = dir.path().join("fifo");
        assert!(read_within(&fifo, Duration::from_mins(1)).expect("cat runs").is_none());
        assert!(Command::new("mkfifo").arg(&fifo).status().expect("mkfifo").success());
        let error = read_within(&fifo, Duration::from_millis(50)).expect_err("no writer");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
