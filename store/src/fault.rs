//! Fault injection for tests. A *failpoint* is a named place in the commit path at which a test can cause a
//! failure.
//!
//! Failpoints do nothing until [`arm`] is called. Only the test program `fabricd-faults` calls it, with the
//! value of the environment variable `KOS_FAULTS`. That value is a comma-separated list:
//! - `POINT=ACTION@N` injects a fault the Nth time that the failpoint is reached.
//! - `POINT=ACTION@NxM` injects it M times in a row, starting with the Nth time.
//! - `poison` overflows the stack whenever the daemon handles one of the names `CRASH_IN_…`.
//! - `panic:NAME` makes each background thread of that name panic once, when it starts.
//! - `no-fsync` skips the fsync calls in kosfs's own code.
//!
//! The actions `io` and `nospace` return disk errors, and `abort` kills the process.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use kos_types::{Error, Kind, Result};
use rustix::io::Errno;

/// All points at which tests can inject a fault, in the order in which written data passes them.
pub const POINTS: [&str; 15] = [
    BATCH,
    SEGMENT,
    APPEND,
    SHARD_DIR_SYNC,
    SHARDS_DURABLE,
    METADATA_WRITE,
    METADATA_WRITTEN,
    LOG_SYNC,
    NODE_SYNCED,
    COLLECTED,
    FREE,
    MOVE,
    DISK_LIST_APPLIED,
    DISK_EMPTY,
    DISK_CLEARED,
];
/// A new range of stripe IDs is about to be reserved.
pub const BATCH: &str = "batch";
/// A segment file is about to be made.
pub const SEGMENT: &str = "segment";
/// A shard is about to be appended.
pub const APPEND: &str = "append";
/// A shard directory is about to be synced.
pub const SHARD_DIR_SYNC: &str = "place-sync";
/// A commit is half done. Its shards have reached the required durability, but its metadata has not been
/// written yet.
pub const SHARDS_DURABLE: &str = "settled";
/// The metadata store is about to be written.
pub const METADATA_WRITE: &str = "tables-write";
/// The metadata store has been written. An error here simulates a write whose outcome is unknown to the
/// caller.
pub const METADATA_WRITTEN: &str = "tables-written";
/// The metadata store's write-ahead log is about to be synced.
pub const LOG_SYNC: &str = "log-sync";
/// A shard node has synced shards but has not yet responded.
pub const NODE_SYNCED: &str = "kept";
/// Dead stripes have been deleted from the metadata, but their shards have not been freed yet.
pub const COLLECTED: &str = "collected";
/// A shard's disk blocks are about to be freed.
pub const FREE: &str = "free";
/// The shards that are stored in RAM (the memory tier) are about to be moved to disk.
pub const MOVE: &str = "move";

/// The node has just applied a change to its list of disks.
pub const DISK_LIST_APPLIED: &str = "disk-taken";
/// All shards have been moved out of a data directory, and the shard index no longer refers to the directory.
/// The directory's files have not been deleted yet.
pub const DISK_EMPTY: &str = "disk-empty";
/// The files of a drained data directory have been deleted. The directory is still in the node's list of
/// disks.
pub const DISK_CLEARED: &str = "disk-cleared";

static PLAN: OnceLock<Plan> = OnceLock::new();

#[derive(Debug, Default)]
struct Plan {
    no_fsync: bool,
    poison: bool,
    panicking_workers: Vec<String>,
    faults: Vec<Fault>,
}

#[derive(Debug)]
struct Fault {
    point: String,
    /// The error to inject, or `None` to abort the process.
    error: Option<Errno>,
    /// When to start injecting the fault. For example, 3 means the third time that the failpoint is
    /// reached. The next field says how many times in a row the fault is injected.
    first: u64,
    count: u64,
    passes: AtomicU64,
}

impl Plan {
    fn parse(text: &str) -> Option<Self> {
        let mut plan = Self::default();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            if item == "no-fsync" {
                plan.no_fsync = true;
            } else if item == "poison" {
                plan.poison = true;
            } else if let Some(name) = item.strip_prefix("panic:") {
                plan.panicking_workers.push(name.to_owned());
            } else {
                plan.faults.push(Fault::parse(item)?);
            }
        }
        Some(plan)
    }
}

impl Fault {
    fn parse(item: &str) -> Option<Self> {
        let (point, rest) = item.split_once('=')?;
        let (action, passes) = rest.split_once('@')?;
        let (first, count) = passes.split_once('x').unwrap_or((passes, "1"));
        let error = match action {
            "io" => Some(Errno::IO),
            "nospace" => Some(Errno::NOSPC),
            "abort" => None,
            _ => return None,
        };
        let (first, count) = (first.parse().ok()?, count.parse().ok()?);
        let known = POINTS.contains(&point);
        known.then(|| Self { point: point.to_owned(), error, first, count, passes: AtomicU64::new(0) })
    }
}

/// Arms this process's failpoints with a list of faults.
///
/// # Errors
/// The list is malformed, or the failpoints are already armed.
pub fn arm(faults: &str) -> Result<()> {
    let plan = Plan::parse(faults)
        .ok_or_else(|| Error::new(Kind::Invalid, format!("invalid list of faults: {faults:?}")))?;
    PLAN.set(plan).map_err(|_| Error::new(Kind::Invalid, "the failpoints are already armed"))
}

/// The message of a panic that a test has asked for.
pub const INJECTED_PANIC: &str = "fault: injected panic";

/// Marks the start of a background thread.
///
/// # Panics
/// If `KOS_FAULTS` names the thread.
pub fn panic_in_worker(name: &str) {
    let is_named = PLAN.get().is_some_and(|plan| plan.panicking_workers.iter().any(|named| named == name));
    assert!(!is_named, "{INJECTED_PANIC}");
}

/// Marks a failpoint in the calling code. Counts how often it is reached, and injects a fault when
/// `KOS_FAULTS` asks for one.
///
/// # Errors
/// The injected error.
pub fn at(point: &'static str) -> io::Result<()> {
    let Some(plan) = PLAN.get() else { return Ok(()) };
    for fault in plan.faults.iter().filter(|fault| fault.point == point) {
        let pass = fault.passes.fetch_add(1, Ordering::SeqCst) + 1;
        if pass < fault.first || pass - fault.first >= fault.count {
            continue;
        }
        kos_types::log!("fault: {point}, pass {pass}: {:?}", fault.error);
        match fault.error {
            Some(errno) => return Err(errno.into()),
            None => {
                kos_types::flush_log();
                // This stands for a kill or a power cut, which no request has caused.
                kos_types::crash_guard::blame_nobody();
                std::process::abort()
            }
        }
    }
    Ok(())
}

/// Whether `KOS_FAULTS` asks to skip fsync calls.
#[must_use]
pub fn fsync_is_out() -> bool {
    PLAN.get().is_some_and(|plan| plan.no_fsync)
}

/// The name of a new file or job file that crashes the daemon while it applies the command.
pub const CRASH_IN_COMMAND: &str = "crash-in-command";
/// The name whose lookup crashes the daemon.
pub const CRASH_IN_LOOKUP: &str = "crash-in-lookup";
/// The name of a job file that crashes the daemon whenever the scheduler loads the stored job.
pub const CRASH_IN_JOB: &str = "crash-in-job";

/// Imitates a bug that a user's input triggers, if `poison` is armed and `name` equals `trigger`.
pub fn overflow_stack_for(trigger: &str, name: &[u8]) {
    fn descend(depth: u64) -> u64 {
        let frame = std::hint::black_box([depth; 64]);
        if frame[0] == u64::MAX { 0 } else { descend(depth + 1) + std::hint::black_box(frame)[1] }
    }
    if PLAN.get().is_some_and(|plan| plan.poison) && name == trigger.as_bytes() {
        std::hint::black_box(descend(0));
    }
}
