//! The leader's copy of the maintenance windows, so that the scheduler and the failure detectors never wait for the
//! metadata.

use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use kos_core::MetadataRead;
use kos_core::maintenance::{self, MaintenanceWindow};
use kos_types::{Result, lock};

#[derive(Debug, Default)]
pub(crate) struct MaintenanceWindows(Mutex<Vec<MaintenanceWindow>>);

fn now() -> i64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs().cast_signed())
}

impl MaintenanceWindows {
    pub(crate) fn load<T: MetadataRead>(&self, tables: &T) -> Result<()> {
        let loaded = maintenance::windows(tables)?;
        *lock(&self.0) = loaded;
        Ok(())
    }

    /// Returns the windows that have not expired, in the order in which they began.
    pub(crate) fn open(&self) -> Vec<MaintenanceWindow> {
        lock(&self.0).iter().filter(|window| window.is_open(now())).cloned().collect()
    }

    pub(crate) fn contains(&self, machine: &str) -> bool {
        lock(&self.0).iter().any(|window| window.machine == machine && window.is_open(now()))
    }

    /// Returns the time until the machine's maintenance expires, if it has an expiry that lies ahead.
    pub(crate) fn time_left(&self, machine: &str) -> Option<Duration> {
        let until = lock(&self.0).iter().find(|window| window.machine == machine)?.until?;
        u64::try_from(until - now()).ok().filter(|secs| *secs > 0).map(Duration::from_secs)
    }
}
