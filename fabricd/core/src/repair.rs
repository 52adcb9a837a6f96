//! The settings in `sys/repair`, which say when shards are rebuilt and how fast data is repaired, moved and scrubbed.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt;
use core::time::Duration;

use kos_types::{Result, units};
use toml::de::DeValue;

use crate::bounded_toml;
use crate::quotas::value::{Millis, ParseResult, error_at, millis, number};

/// The longest accepted text.
const TEXT_BYTES_MAX: usize = 16 << 10;
/// A lower rate is most likely a number whose unit was forgotten.
const RATE_MIN: u64 = 1 << 20;
/// A shorter delay would start a rebuild whenever a daemon restarts.
const DELAY_MS_MIN: u64 = 10_000;

/// The contents of `sys/repair`. Rates are the bytes of shards that are read and written per second and machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairSettings {
    /// How long a machine that vanished may be absent before its shards are rebuilt.
    pub delay_after_crash: Duration,
    /// The same for a machine that announced its stop.
    pub delay_after_stop: Duration,
    /// The share of the time for which background transfers run while programs read or write.
    pub busy_percent: u32,
    /// The limit for rebuilds, drains, balancing and requested scrubs.
    pub rate_max: Option<u64>,
    /// The limit for the weekly scrub.
    pub scrub_rate: Option<u64>,
}

impl Default for RepairSettings {
    fn default() -> Self {
        Self {
            delay_after_crash: Duration::from_mins(10),
            delay_after_stop: Duration::from_mins(30),
            busy_percent: 50,
            rate_max: None,
            // A machine reads 29 TB in a week.
            scrub_rate: Some(48 << 20),
        }
    }
}

impl RepairSettings {
    /// Returns these settings with the changes that `text` makes.
    ///
    /// # Errors
    /// `Invalid`, with the line number and the problem.
    pub fn with(mut self, text: &str) -> Result<Self> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(error_at(text, TEXT_BYTES_MAX, "the file is longer than 16 KiB"));
        }
        let table = bounded_toml::parse(text).map_err(|e| error_at(text, e.at, &e.why))?;
        for (key, value) in table.get_ref() {
            self.set(key.get_ref(), value.get_ref()).map_err(|why| error_at(text, key.span().start, &why))?;
        }
        Ok(self)
    }

    fn set(&mut self, key: &str, value: &DeValue<'_>) -> ParseResult<()> {
        let delay = || millis(key, value, DELAY_MS_MIN).map(Duration::from_millis);
        match key {
            "delay_after_crash" => self.delay_after_crash = delay()?,
            "delay_after_stop" => self.delay_after_stop = delay()?,
            "busy_percent" => self.busy_percent = number(key, value, 1..=100)?,
            "rate_max" => self.rate_max = rate(key, value)?,
            "scrub_rate" => self.scrub_rate = rate(key, value)?,
            _ => {
                let known = "delay_after_crash, delay_after_stop, busy_percent, rate_max or scrub_rate";
                return Err(format!("{key}: unknown key; expected {known}"));
            }
        }
        Ok(())
    }
}

fn rate(key: &str, value: &DeValue<'_>) -> ParseResult<Option<u64>> {
    let bytes = match value {
        DeValue::String(text) if text == "none" => return Ok(None),
        DeValue::String(text) => units::size(text.strip_suffix("/s").unwrap_or(text)).ok(),
        DeValue::Integer(number) => u64::from_str_radix(number.as_str(), number.radix()).ok(),
        _ => None,
    };
    let wrong = || format!("{key}: expected \"none\" or bytes per second, such as \"200M\", at least 1M");
    bytes.filter(|bytes| *bytes >= RATE_MIN).map(Some).ok_or_else(wrong)
}

fn rate_text(rate: Option<u64>) -> String {
    match rate {
        None => "none".to_string(),
        Some(bytes) if bytes.is_multiple_of(1 << 20) => format!("{}M", bytes >> 20),
        Some(bytes) => bytes.to_string(),
    }
}

impl fmt::Display for RepairSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "delay_after_crash = {}", Millis(self.delay_after_crash.as_millis() as u64))?;
        writeln!(f, "delay_after_stop = {}", Millis(self.delay_after_stop.as_millis() as u64))?;
        writeln!(f, "busy_percent = {}", self.busy_percent)?;
        writeln!(f, "rate_max = \"{}\"", rate_text(self.rate_max))?;
        writeln!(f, "scrub_rate = \"{}\"", rate_text(self.scrub_rate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_settings_parse_to_themselves() {
        let text = "delay_after_stop = '2 hours'\r\nrate_max = \"1.5GB/s\" # 12 Gbit\nscrub_rate = 'none'\nbusy_percent = 100";
        let (default, parsed) =
            (RepairSettings::default(), RepairSettings::default().with(text).expect("valid"));
        let (delay_after_stop, rate_max) = (Duration::from_hours(2), Some(1_500_000_000));
        assert_eq!(
            parsed,
            RepairSettings { delay_after_stop, rate_max, scrub_rate: None, busy_percent: 100, ..default }
        );
        assert_eq!(default.with(&parsed.to_string()), Ok(parsed));
        assert_eq!(parsed.with(&default.to_string()), Ok(default));
    }

    #[test]
    fn bad_line_is_named() {
        for bad in [
            "delay = 60",
            "delay_after_crash = 1",
            "busy_percent = 0",
            "rate_max = 200",
            "rate_max = 200M",
            "[rate_max]",
        ] {
            let error = RepairSettings::default().with(&format!("# rates\n{bad}\n")).expect_err(bad);
            assert!(error.step().starts_with("line 2: "), "{error}");
        }
    }
}
