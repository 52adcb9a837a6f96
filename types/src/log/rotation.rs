//! Bounds the size of a log file that several processes append to.
//!
//! The file is copied and truncated instead of renamed, because the other processes keep writing to their descriptors.
//! A line that one of them writes during the copy can be lost.

use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::fd::AsFd as _;
use std::path::Path;

const BYTES_MAX: u64 = 16 << 20;
/// Standard error is rotated only if it has one of these names. Any other file belongs to the user.
const LOGS: [&str; 2] = ["fabricd.log", "mount.log"];

pub(super) fn rotate_stderr_if_full() -> io::Result<()> {
    let size = rustix::fs::fstat(io::stderr().as_fd())?.st_size;
    if size.cast_unsigned() <= BYTES_MAX {
        return Ok(());
    }
    let path = fs::read_link("/proc/self/fd/2")?;
    let is_ours = path.file_name().is_some_and(|name| LOGS.iter().any(|log| name == *log));
    if is_ours { rotate(&path, BYTES_MAX) } else { Ok(()) }
}

/// Moves the end of a log that is longer than `max` to `NAME.1`. The log is emptied even if the copy fails, because
/// the usual cause is a full disk.
fn rotate(path: &Path, max: u64) -> io::Result<()> {
    let mut log = File::options().read(true).write(true).open(path)?;
    // Another process may be rotating the file, or may just have done so.
    if log.try_lock().is_err() || log.metadata()?.len() <= max {
        return Ok(());
    }
    log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(2 * max)))?;
    let copied = File::create(path.with_extension("log.1")).and_then(|mut old| {
        old.set_permissions(log.metadata()?.permissions())?;
        io::copy(&mut log, &mut old)
    });
    log.set_len(0)?;
    copied.map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn writer_continues_at_the_start_of_a_rotated_log() {
        let dir = tempfile::tempdir().expect("creates");
        let path = dir.path().join("mount.log");
        let mut writer = File::options().create(true).append(true).open(&path).expect("opens");
        let mut append = |text: &str| {
            writer.write_all(text.as_bytes()).and_then(|()| rotate(&path, 4)).expect("writes");
            [&path, &dir.path().join("mount.log.1")].map(|path| fs::read_to_string(path).unwrap_or_default())
        };
        assert_eq!(append("abcd"), ["abcd", ""]);
        assert_eq!(append("e"), ["", "abcde"]);
        assert_eq!(append("f"), ["f", "abcde"]);
        assert_eq!(append("0123456789"), ["", "23456789"]);
    }
}
