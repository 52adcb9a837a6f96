//! Reports the entries that a recursive command leaves out.

use crate::cli::print_error;
use std::path::Path;

pub(super) const OTHER_FILESYSTEM: &str = "it is on another filesystem";
/// The number of entries that are reported by name.
const NAMED_MAX: u64 = 10;

/// Names the first skipped entries at once, and reports the number of further ones when it is dropped.
#[derive(Default)]
pub(super) struct Skipped {
    count: u64,
}

impl Skipped {
    pub(super) fn add(&mut self, path: &Path, why: &str) {
        self.count += 1;
        if self.count <= NAMED_MAX {
            print_error(format_args!("skipped {}: {why}", path.display()));
        }
    }
}

impl Drop for Skipped {
    fn drop(&mut self) {
        if self.count > NAMED_MAX {
            print_error(format_args!("skipped {} more entries", self.count - NAMED_MAX));
        }
    }
}
