//! How long a node may be unreachable before its shards are rebuilt on other nodes.

use std::ffi::OsStr;
use std::time::Duration;

use kos_types::{Error, Kind, Result, scaled_timeout};

/// The default rebuild delay, which is long enough for a node to reboot.
const DEFAULT: Duration = Duration::from_mins(1);
/// Tests set this environment variable to a shorter delay, in seconds.
const VARIABLE: &str = "KOS_TEST_REBUILD_DELAY";

/// Returns the rebuild delay: the default, unless the test variable overrides it.
pub(super) fn configured() -> Result<Duration> {
    parse(std::env::var_os(VARIABLE).as_deref())
}

fn parse(value: Option<&OsStr>) -> Result<Duration> {
    let Some(value) = value else { return Ok(scaled_timeout(DEFAULT)) };
    let max = DEFAULT.as_secs();
    let secs = value.to_str().and_then(|text| text.parse().ok()).filter(|secs| (1..=max).contains(secs));
    secs.map(Duration::from_secs).ok_or_else(|| {
        let why = format!("{VARIABLE}={}: expected a number of seconds from 1 to {max}", value.display());
        Error::new(Kind::Invalid, why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_can_only_shorten_the_delay() {
        assert_eq!(parse(None), Ok(DEFAULT));
        assert_eq!(parse(Some(OsStr::new("5"))), Ok(Duration::from_secs(5)));
        for bad in ["", "0", "61", "5s", "-1"] {
            let error = parse(Some(OsStr::new(bad))).expect_err(bad);
            assert!(error.to_string().contains(VARIABLE), "{error}");
        }
    }
}
