//! Stores a machine's rack name in its data directory. A rack is a group of machines that may fail together.

use std::fs;
use std::io;
use std::path::Path;

use kos_types::{atomic_file, ignore_not_found};

const FILE: &str = "rack";
const BYTES_MAX: usize = 63;

/// Whether `name` is a valid rack name.
#[must_use]
pub fn is_valid_rack(name: &str) -> bool {
    let is_fine = |c: char| c.is_alphanumeric() || "-_./".contains(c);
    !name.is_empty() && name.len() <= BYTES_MAX && name.chars().all(is_fine)
}

/// Returns the rack name stored in a data directory, if one is configured.
#[must_use]
pub fn rack(state: &Path) -> Option<String> {
    let text = fs::read_to_string(state.join(FILE)).ok()?;
    Some(text.trim().to_owned()).filter(|name| is_valid_rack(name))
}

/// Stores the machine's rack name. An empty name removes the setting.
///
/// # Errors
/// If the file cannot be written or removed.
pub fn set_rack(state: &Path, name: &str) -> io::Result<()> {
    if name.is_empty() {
        ignore_not_found(fs::remove_file(state.join(FILE)))
    } else {
        atomic_file::write(state, FILE, name)
    }
}
