//! The oldest release that can run in one cluster with this release. Stored data has no such limit.

use std::fmt::Display;

use crate::{Error, Kind, Result};

/// The major and minor number of the oldest supported release.
const RELEASE_MIN: (u32, u32) = (0, 4);
/// The lowest cluster version at which this release serves requests. It is the newest one of `RELEASE_MIN`.
pub const CLUSTER_VERSION_MIN: u32 = 4;

/// Checks the version that `peer` reports, such as `0.4.0+8c36edeb`.
///
/// # Errors
/// `Unsupported` if the release is too old.
pub fn check(peer: impl Display, version: &str) -> Result<()> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    match numbers.next().flatten().zip(numbers.next().flatten()) {
        Some(release) if release < RELEASE_MIN => Err(too_old(peer)),
        _ => Ok(()),
    }
}

/// Returns the error that refuses a running process of an unsupported release.
pub fn too_old(peer: impl Display) -> Error {
    let (major, minor) = RELEASE_MIN;
    Error::new(
        Kind::Unsupported,
        format!(
            "{peer} runs a release before {major}.{minor}.0, which cannot run beside this release; either upgrade all \
             machines to {major}.{minor}.0 first and run `kos upgrade --finish`, or run `kos down` on all of them, \
             install this release and run `kos up`"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_number() {
        for version in ["0.1.0", "0.3.0+62dfd75e", "0.3.12"] {
            assert_eq!(check("node-2", version).map_err(|e| e.kind()), Err(Kind::Unsupported), "{version}");
        }
        for version in ["0.4.0+8c36edeb", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION")] {
            assert_eq!(check("node-2", version), Ok(()), "{version}");
        }
    }
}
