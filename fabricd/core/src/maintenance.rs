//! Stores which machines are in maintenance. Such a machine gets no new jobs and avoids leading, but keeps its data.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::admin::{MAINTENANCE_SECS_MAX, NONE, REASON_BYTES_MAX};
use kos_types::{Error, Kind, Result};

use crate::clock::ClockStep;
use crate::txn::Txn;
use crate::{MetadataRead, Overlay, keys};

/// More than the storage nodes and job-only machines that a cluster can have.
const WINDOWS_MAX: usize = 512;

/// One machine's maintenance. Times are seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaintenanceWindow {
    /// The name of a node, or of a machine that only runs jobs.
    pub machine: String,
    pub since: i64,
    /// The expiry. Only a maintenance that has one makes rebuilds wait longer than usual.
    pub until: Option<i64>,
    pub reason: String,
}

impl MaintenanceWindow {
    #[must_use]
    pub fn is_open(&self, now: i64) -> bool {
        self.until.is_none_or(|until| now < until)
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.splitn(4, ' ');
        let (machine, since) = (words.next()?.to_owned(), words.next()?.parse().ok()?);
        let until = Some(words.next()?).filter(|word| *word != NONE).map(str::parse).transpose().ok()?;
        Some(Self { machine, since, until, reason: words.next()?.to_owned() })
    }

    fn line(&self) -> String {
        let until = self.until.map_or_else(|| NONE.to_owned(), |until| until.to_string());
        format!("{} {} {until} {}\n", self.machine, self.since, self.reason)
    }
}

/// Returns the stored windows in the order in which they began. Some may have expired.
///
/// # Errors
/// `Io` if the metadata cannot be read or the list is damaged.
pub fn windows<T: MetadataRead>(tables: &T) -> Result<Vec<MaintenanceWindow>> {
    let text = tables.get(keys::MAINTENANCE)?.unwrap_or_default();
    let all: Option<_> = String::from_utf8_lossy(&text).lines().map(MaintenanceWindow::parse).collect();
    all.ok_or_else(|| Error::new(Kind::Io, "the list of machines in maintenance is damaged"))
}

pub(crate) fn begin<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    machine: &str,
    secs: Option<u64>,
    reason: &str,
) -> Result<()> {
    let refuse = |kind, why: &str| Err(Error::new(kind, format!("maintenance: {why}")));
    if machine.is_empty() || machine.contains(char::is_whitespace) {
        return refuse(Kind::Invalid, "invalid machine name");
    }
    if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
        return refuse(
            Kind::Invalid,
            &format!("the reason must be one line of at most {REASON_BYTES_MAX} bytes"),
        );
    }
    if secs.is_some_and(|secs| !(1..=MAINTENANCE_SECS_MAX).contains(&secs)) {
        return refuse(Kind::Invalid, "the duration must be between one second and seven days");
    }
    let (mut all, now) = (open_windows(txn)?, txn.now.secs);
    let (until, reason) = (secs.map(|secs| now.saturating_add_unsigned(secs)), reason.to_owned());
    // A machine that is now going to stop must not overtake one that has already been told that it may.
    all.retain(|window| window.machine != machine || window.until.is_some() || until.is_none());
    let is_full = all.len() >= WINDOWS_MAX;
    match all.iter_mut().find(|window| window.machine == machine) {
        Some(window) => (window.until, window.reason) = (until, reason),
        None if is_full => {
            return refuse(Kind::NoSpace, &format!("{WINDOWS_MAX} machines are already in maintenance"));
        }
        None => all.push(MaintenanceWindow { machine: machine.to_owned(), since: now, until, reason }),
    }
    store(&mut txn.tables, &all);
    Ok(())
}

pub(crate) fn end<T: MetadataRead>(txn: &mut Txn<'_, T>, machine: &str) -> Result<()> {
    let mut all = open_windows(txn)?;
    all.retain(|window| window.machine != machine);
    store(&mut txn.tables, &all);
    Ok(())
}

fn open_windows<T: MetadataRead>(txn: &Txn<'_, T>) -> Result<Vec<MaintenanceWindow>> {
    Ok(windows(&txn.tables)?.into_iter().filter(|window| window.is_open(txn.now.secs)).collect())
}

pub(crate) fn move_timers<T: MetadataRead>(tables: &mut Overlay<'_, T>, step: ClockStep) -> Result<()> {
    let mut all = windows(tables)?;
    for window in &mut all {
        let since = step.convert(window.since, 0);
        if since != window.since {
            window.since = since;
            window.until = window.until.map(|until| step.convert(until, MAINTENANCE_SECS_MAX));
        }
    }
    store(tables, &all);
    Ok(())
}

fn store<T: MetadataRead>(tables: &mut Overlay<'_, T>, all: &[MaintenanceWindow]) {
    if all.is_empty() {
        tables.delete(keys::MAINTENANCE.to_vec());
    } else {
        tables.put(
            keys::MAINTENANCE.to_vec(),
            all.iter().map(MaintenanceWindow::line).collect::<String>().into_bytes(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_is_read_as_it_was_stored() {
        for (until, reason) in [(Some(9), "new  kernel "), (None, "")] {
            let window =
                MaintenanceWindow { machine: "node-2".into(), since: 5, until, reason: reason.into() };
            assert_eq!(
                window.line().lines().map(MaintenanceWindow::parse).collect::<Vec<_>>(),
                [Some(window.clone())]
            );
            assert_eq!((window.is_open(8), window.is_open(9)), (true, until.is_none()));
        }
    }
}
