//! The oldest release beside which this one runs. It still opens everything that older releases stored.

use std::fmt::Display;

use crate::{Error, Kind};

/// The lowest cluster version at which this release serves. Release 0.3.0 introduced it.
pub const CLUSTER_VERSION_MIN: u32 = 3;

/// Whether a process that reports `version`, such as `0.2.0+4a0ff05c`, cannot run beside this release.
#[must_use]
pub fn is_too_old(version: &str) -> bool {
    version.starts_with("0.1.") || version.starts_with("0.2.")
}

/// Returns the error with which this release refuses a running process of a release before 0.3.0.
pub fn too_old(peer: impl Display) -> Error {
    Error::new(
        Kind::Unsupported,
        format!(
            "{peer} runs kosfs 0.2.0 or older, which cannot run beside this release; either upgrade all machines to \
             0.3.0 first and run `kos upgrade --finish`, or run `kos down` on all of them, install this release and \
             run `kos up`"
        ),
    )
}
