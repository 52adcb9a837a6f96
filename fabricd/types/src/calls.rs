//! What programs asked of a mount, and how long they waited for it.

use std::cmp::Reverse;
use std::time::Duration;

use crate::Histogram;

/// No control file: what a mount writes there are its [`Calls`], as JSON. Earlier daemons answer that there is none.
pub const REPORT: &str = "calls";
/// The control file with the throughput, latency and busy cores of the last hour.
pub const HISTORY: &str = "sys/history";
/// Not a control file: a mount writes an earlier leader's [`HISTORY`] to this path. Release 0.1.0 returns `NotFound`.
pub const RESTORE_HISTORY: &str = "history";
/// Calls are told one by one from so long on.
pub const SLOW: Duration = Duration::from_millis(10);
/// So many of them, the slowest.
pub const SLOW_MAX: usize = 50;

/// A kind of call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Call {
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

impl Call {
    /// Their names, in their order.
    pub const NAMES: [&str; 14] = [
        "lookup", "getattr", "setattr", "open", "create", "remove", "rename", "list", "read", "write",
        "close", "fsync", "xattr", "other",
    ];
}

/// One call that was slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SlowCall {
    /// Of which kind.
    pub call: Call,
    /// How long it took.
    pub took: Duration,
    /// Whose it was.
    pub uid: u32,
    /// Its file, or the directory of its name.
    pub inode: u64,
}

/// The calls of some time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(default))]
pub struct Calls {
    /// The name of their machine.
    pub host: String,
    /// For each kind.
    pub times: [Histogram; Call::NAMES.len()],
    /// What reads answered.
    pub read_bytes: u64,
    /// What writes brought.
    pub written_bytes: u64,
    /// At most [`SLOW_MAX`].
    pub slow: Vec<SlowCall>,
}

impl Calls {
    /// How many there were.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.times.iter().fold(0, |sum, times| sum.saturating_add(times.count()))
    }

    /// Add the times and bytes of others.
    pub fn add(&mut self, other: &Self) {
        self.times.iter_mut().zip(&other.times).for_each(|(times, more)| times.add(more));
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
    }
}

/// Leave the [`SLOW_MAX`] slowest, and these first.
pub fn keep_slowest<T>(all: &mut Vec<T>, took: impl Fn(&T) -> Duration) {
    all.sort_by_key(|one| Reverse(took(one)));
    all.truncate(SLOW_MAX);
}

const _: () = assert!(Call::Other as usize + 1 == Call::NAMES.len());
