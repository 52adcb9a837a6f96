//! The leader's copy of the maintenance windows, so that the scheduler and the failure detectors never wait for the
//! metadata.

use std::sync::Mutex;
use std::time::Duration;

use kos_core::MetadataRead;
use kos_core::clock::ClockReading;
use kos_core::maintenance::{self, MaintenanceWindow};
use kos_types::{Result, lock};

use crate::clock;

#[derive(Debug, Default)]
pub(crate) struct MaintenanceWindows(Mutex<Option<(Vec<MaintenanceWindow>, ClockReading)>>);

impl MaintenanceWindows {
    pub(crate) fn load<T: MetadataRead>(&self, tables: &T) -> Result<()> {
        let loaded = maintenance::windows(tables)?;
        *lock(&self.0) = Some((loaded, clock::read()));
        Ok(())
    }

    /// Calls `query` with the windows and the time. The time ignores a step of the wall clock until the committer has
    /// moved the windows and loaded them again.
    fn query<R: Default>(&self, query: impl FnOnce(&[MaintenanceWindow], i64) -> R) -> R {
        let loaded = lock(&self.0);
        let Some((windows, loaded_at)) = &*loaded else { return R::default() };
        query(windows, loaded_at.steady_secs(clock::read()))
    }

    /// Returns the windows that have not expired, in the order in which they began.
    pub(crate) fn open(&self) -> Vec<MaintenanceWindow> {
        self.query(|windows, now| windows.iter().filter(|window| window.is_open(now)).cloned().collect())
    }

    pub(crate) fn contains(&self, machine: &str) -> bool {
        self.query(|windows, now| {
            windows.iter().any(|window| window.machine == machine && window.is_open(now))
        })
    }

    /// Returns the time until the machine's maintenance expires, if it has an expiry that lies ahead.
    pub(crate) fn time_left(&self, machine: &str) -> Option<Duration> {
        self.query(|windows, now| {
            let until = windows.iter().find(|window| window.machine == machine)?.until?;
            u64::try_from(until - now).ok().filter(|secs| *secs > 0).map(Duration::from_secs)
        })
    }
}
