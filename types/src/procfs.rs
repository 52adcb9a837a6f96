//! Reads files in `/proc`. They contain the names of processes and paths, which need not be UTF-8.

use std::path::Path;
use std::{fs, io};

/// Returns the text of a file in `/proc`, with a replacement character for each invalid sequence. Linux cuts a
/// process's name after 15 bytes, which can be in the middle of a character.
///
/// # Errors
/// Fails if the file cannot be read, for example because its process has exited.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = fs::read(path)?;
    Ok(String::from_utf8(bytes).unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn name_that_is_cut_inside_a_character_leaves_the_rest_readable() {
        let read = || super::read("/proc/thread-self/status");
        let thread = std::thread::Builder::new().name("обучение".into()).spawn(read).expect("starts");
        let status = thread.join().expect("ends").expect("reads");
        assert!(status.starts_with("Name:\tобучени\u{fffd}\n") && status.contains("\nUid:"), "{status}");
    }
}
