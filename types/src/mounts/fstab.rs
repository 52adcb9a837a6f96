//! Reads `/etc/fstab`.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use super::unescape;

/// The file's path.
pub const PATH: &str = "/etc/fstab";

/// One line of the file.
#[derive(Debug)]
pub struct Entry {
    /// The mount point, without a trailing slash.
    pub point: PathBuf,
    /// Whether the line mounts kosfs at boot.
    pub is_kosfs_at_boot: bool,
}

/// Returns the file's entries. A missing file has none.
///
/// # Errors
/// If the file cannot be read.
pub fn read() -> io::Result<Vec<Entry>> {
    match std::fs::read(PATH) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        text => Ok(parse(&text?)),
    }
}

/// Parses the file's contents, and skips comments and lines without a mount point.
#[must_use]
pub fn parse(text: &[u8]) -> Vec<Entry> {
    let entry = |line: &[u8]| {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        words.next().filter(|source| !source.starts_with(b"#"))?;
        let point = PathBuf::from(OsString::from_vec(unescape(words.next()?))).components().collect();
        let is_kosfs = matches!(words.next(), Some(b"kosfs" | b"fuse.kosfs"));
        let is_manual =
            words.next().unwrap_or_default().split(|byte| *byte == b',').any(|option| option == b"noauto");
        Some(Entry { point, is_kosfs_at_boot: is_kosfs && !is_manual })
    };
    text.split(|byte| *byte == b'\n').filter_map(entry).collect()
}
