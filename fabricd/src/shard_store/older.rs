//! A node that answers as one from before the cluster's record does, for tests of two versions side by side.

use std::sync::atomic::{AtomicBool, Ordering};

use kos_types::{Error, Kind, Result};

static IS_OLDER: AtomicBool = AtomicBool::new(false);

/// Only a program for tests says so, as it begins.
pub fn speak_older() {
    IS_OLDER.store(true, Ordering::Relaxed);
}

/// Before what such a node cannot read.
pub(super) fn is_understood() -> Result<()> {
    if IS_OLDER.load(Ordering::Relaxed) {
        Err(Error::new(Kind::Invalid, "an unknown message"))
    } else {
        Ok(())
    }
}
