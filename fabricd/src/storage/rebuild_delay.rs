//! Decides how long the leader waits for an absent node. This module does no I/O.

use std::ffi::OsStr;
use std::time::Duration;

use kos_core::repair::RepairSettings;
use kos_types::{Error, Kind, Result, scaled_timeout};

/// After this time, the shards of an absent node count as missing, and reads stop waiting for it.
const OUT_DELAY: Duration = Duration::from_mins(1);
/// Tests set this environment variable to a shorter time for all delays, in seconds.
const VARIABLE: &str = "KOS_TEST_REBUILD_DELAY";

/// Which of an absent node's missing shards are not rebuilt yet, because the node is expected back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RebuildHold {
    #[default]
    None,
    /// The shards of the stripes that would survive the loss of a further machine.
    UnlessCritical,
    All,
}

/// The built-in delays, which tests shorten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RebuildDelays {
    out: Duration,
    pub(crate) defaults: RepairSettings,
}

impl RebuildDelays {
    pub(crate) fn from_environment() -> Result<Self> {
        Self::parse(std::env::var_os(VARIABLE).as_deref())
    }

    fn parse(value: Option<&OsStr>) -> Result<Self> {
        let (usual, max) = (RepairSettings::default(), OUT_DELAY.as_secs());
        let mut delays = [OUT_DELAY, usual.delay_after_crash, usual.delay_after_stop].map(scaled_timeout);
        if let Some(value) = value {
            let secs =
                value.to_str().and_then(|text| text.parse().ok()).filter(|secs| (1..=max).contains(secs));
            let why =
                || format!("{VARIABLE}={}: expected a number of seconds from 1 to {max}", value.display());
            delays = [Duration::from_secs(secs.ok_or_else(|| Error::new(Kind::Invalid, why()))?); 3];
        }
        let [out, delay_after_crash, delay_after_stop] = delays;
        Ok(Self { out, defaults: RepairSettings { delay_after_crash, delay_after_stop, ..usual } })
    }

    /// Judges a node that has been silent for some time. Returns `None` while its shards count as present. Otherwise
    /// returns which of them wait, and for how much longer.
    pub(crate) fn judge(
        &self,
        settings: &RepairSettings,
        silence: Duration,
        has_announced_stop: bool,
        maintenance_left: Option<Duration>,
    ) -> Option<(RebuildHold, Duration)> {
        let (hold, delay) = if let Some(left) = maintenance_left {
            (RebuildHold::All, settings.delay_after_stop.max(silence + left))
        } else if has_announced_stop {
            (RebuildHold::All, settings.delay_after_stop)
        } else {
            (RebuildHold::UnlessCritical, settings.delay_after_crash)
        };
        if silence >= delay {
            Some((RebuildHold::None, Duration::ZERO))
        } else {
            (silence >= self.out).then(|| (hold, delay - silence))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_node_is_awaited_for_longer_than_a_crashed_one() {
        let delays = RebuildDelays::parse(None).expect("no variable");
        let hold = |settings, secs, has_stopped| {
            delays.judge(&settings, Duration::from_secs(secs), has_stopped, None).map(|(hold, _)| hold)
        };
        let (none, critical, all) =
            (Some(RebuildHold::None), Some(RebuildHold::UnlessCritical), Some(RebuildHold::All));
        assert_eq!(
            [59, 60, 599, 600].map(|secs| hold(delays.defaults, secs, false)),
            [None, critical, critical, none]
        );
        assert_eq!(
            [59, 60, 1799, 1800].map(|secs| hold(delays.defaults, secs, true)),
            [None, all, all, none]
        );
        let hasty = RepairSettings { delay_after_crash: Duration::from_secs(20), ..delays.defaults };
        assert_eq!([19, 20].map(|secs| hold(hasty, secs, false)), [None, none]);
    }

    #[test]
    fn node_in_maintenance_is_awaited_until_that_expires() {
        let (delays, hour) = (RebuildDelays::parse(None).expect("no variable"), Duration::from_hours(1));
        let judge = |left| delays.judge(&delays.defaults, 3 * hour, false, left);
        assert_eq!(
            [Some(hour), None].map(judge),
            [Some((RebuildHold::All, hour)), Some((RebuildHold::None, Duration::ZERO))]
        );
    }

    #[test]
    fn the_variable_can_only_shorten_the_delays() {
        let short = RebuildDelays::parse(Some(OsStr::new("5"))).expect("valid");
        assert_eq!([short.out, short.defaults.delay_after_stop], [Duration::from_secs(5); 2]);
        for bad in ["", "0", "61", "5s", "-1"] {
            let error = RebuildDelays::parse(Some(OsStr::new(bad))).expect_err(bad);
            assert!(error.to_string().contains(VARIABLE), "{error}");
        }
    }
}
