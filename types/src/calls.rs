//! Metrics of the filesystem calls that a mount serves: counts, latencies and the slowest calls.

use std::cmp::Reverse;
use std::time::Duration;

use crate::Histogram;

/// The name of a hidden control file on the leader. A mount reports its [`CallMetrics`] by writing them to
/// this file as JSON. Older daemons lack this file and return `NotFound`.
pub const REPORT: &str = "calls";
/// The control file that reports the last hour's metrics: throughput, latency and the number of busy CPU
/// cores.
pub const HISTORY: &str = "sys/history";
/// The name of a hidden control file for carrying the last hour's metrics across a failover. A mount reads
/// the metrics from the old leader's [`HISTORY`] file. After the failover, the mount writes them to this file
/// on the new leader.
pub const RESTORE_HISTORY: &str = "history";
/// The control file that shows which users, jobs and machines make the calls.
pub const LOAD: &str = "sys/load";
/// The most callers that one report lists.
pub const CALLERS_MAX: usize = 1024;
/// Calls that take at least this long are reported individually.
pub const SLOW_THRESHOLD: Duration = Duration::from_millis(10);
/// The maximum number of individually reported calls. The slowest are kept.
pub const SLOW_MAX: usize = 50;

/// The categories of filesystem calls for which latency is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum CallKind {
    Lookup,
    Getattr,
    Setattr,
    Open,
    Create,
    Remove,
    Rename,
    List,
    Read,
    Write,
    Close,
    Fsync,
    Xattr,
    Other,
}

impl CallKind {
    /// The display name of each variant, in declaration order.
    pub const NAMES: [&str; 14] = [
        "lookup", "getattr", "setattr", "open", "create", "remove", "rename", "list", "read", "write",
        "close", "fsync", "xattr", "other",
    ];
}

/// A filesystem call that took at least `SLOW_THRESHOLD`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SlowCall {
    pub call: CallKind,
    pub took: Duration,
    /// The user who made the call.
    pub uid: u32,
    /// The inode that the call accessed. For a call that takes a file name, such as lookup, this is the
    /// parent directory.
    pub inode: u64,
}

/// An amount of filesystem calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Load {
    pub calls: u64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

impl Load {
    pub const fn add(&mut self, more: Self) {
        self.calls = self.calls.saturating_add(more.calls);
        self.read_bytes = self.read_bytes.saturating_add(more.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(more.written_bytes);
    }
}

/// A user, and the job in which the user's program runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct CallSource {
    pub uid: u32,
    pub job: Option<u64>,
}

/// Metrics of the filesystem calls in one time interval.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(default))]
pub struct CallMetrics {
    /// The host name of the machine that served the calls.
    pub host: String,
    /// One latency histogram for each kind of call, indexed by `CallKind`.
    pub times: [Histogram; CallKind::NAMES.len()],
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// The slowest calls, at most [`SLOW_MAX`].
    pub slow: Vec<SlowCall>,
    /// The calls whose source is known, from at most [`CALLERS_MAX`] sources.
    pub callers: Vec<(CallSource, Load)>,
}

impl CallMetrics {
    /// Returns the total number of calls of all kinds.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.times.iter().fold(0, |sum, times| sum.saturating_add(times.count()))
    }

    /// Adds the latency histograms and byte counts of `other`. Slow calls and callers are not merged.
    pub fn add(&mut self, other: &Self) {
        self.times.iter_mut().zip(&other.times).for_each(|(times, more)| times.add(more));
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
    }
}

/// Sorts the calls from slowest to fastest, and keeps the first [`SLOW_MAX`].
pub fn keep_slowest<T>(all: &mut Vec<T>, took: impl Fn(&T) -> Duration) {
    all.sort_by_key(|one| Reverse(took(one)));
    all.truncate(SLOW_MAX);
}

const _: () = assert!(CallKind::Other as usize + 1 == CallKind::NAMES.len());
