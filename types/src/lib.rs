//! The types that all kosfs crates share.
//!
//! The main parts are identifiers, file attributes, metadata commands (`Op`), job records, lease messages,
//! errors, limits and the [`Fabric`] trait, through which a mount calls the filesystem backend. Many of the
//! types are sent over the network in a positional encoding, so the order of their fields and variants must
//! not change.
//!
//! The crate depends on no other kosfs crate and contains no filesystem logic. Only a few small helpers
//! perform I/O, such as [`log!`], [`linux_since`], [`make_dir`], [`caller`], [`FailureTimeout`],
//! [`atomic_file`], [`mounts`] and [`accounts`].
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod accounts;
pub mod admin;
pub mod atomic_file;
mod attr;
mod cache;
mod calendar;
pub mod caller;
pub mod calls;
#[cfg(feature = "serde")]
pub mod check;
mod command;
pub mod crash_guard;
mod dir;
pub mod disk_probe;
mod error;
pub mod fabric;
mod failure_timeout;
mod gpu_usage;
pub mod histogram;
mod ids;
pub mod image;
mod job;
pub mod job_tag;
pub mod lease;
pub mod limits;
mod linux;
mod lock;
mod log;
mod losses;
mod memory_limit;
pub mod mirror;
pub mod mounts;
mod mutex;
mod overload;
mod parallel;
mod partitioned;
mod placement;
mod policy;
mod priority;
pub mod procfs;
pub mod resource_limits;
pub mod sizing;
pub mod state_files;
pub mod survival;
mod text;
mod timeout_scale;
pub mod units;
pub mod unnamed_file;
pub mod upstream;
pub mod version;
mod viewer;
pub mod xattr;

pub use atomic_file::ignore_not_found;
pub use attr::{
    APPEND_ONLY, Attr, CACHE_ROOT, Dirent, EVICTABLE, FileKind, IMMUTABLE, Snapshot, SpaceUsage, Time,
    UPSTREAM,
};
pub use cache::{Cache, GenerationalCache};
pub use calendar::{utc, utc_secs};
pub use command::{
    Command, Cred, DeferredCreate, EvictedName, ExtentPut, IdempotencyKey, JobChange, Op, OpEffects, Origin,
    PolicyChange, Recode, RenameMode, Reply, SetAttr, SetSize, StagedExtent, TimeChange, XattrMode,
};
pub use dir::make_dir;
pub use error::{Error, Kind, Result};
pub use fabric::{Access, Extent, ExtentMap, Fabric, Source};
pub use failure_timeout::{FailureTimeout, detection_time};
pub use gpu_usage::GpuUsage;
pub use histogram::Histogram;
pub use ids::{Ino, ROOT, Seal, Seq, SessionId, StripeId, VIEWS, set_snapshot_numbers, snapshot_numbers};
pub use job::{
    EndCause, HOMES, JOB_ID_XATTR, JOB_SPEC_MODE_XATTR, JOB_SUMMARY_XATTR, JOB_TREES, JOBS, JOBS_BY_NAME,
    JOBS_REJECTED, JOBS_VIEWS, Job, JobId, JobOp, JobState, JobTask, KERNELS, START_FAILURE, Sandbox,
    Submitter, TaskCounts, Usage, displaced_link_name, is_working_dir, names_in_snapshot,
};
#[doc(hidden)]
pub use linux::lacks_linux;
pub use linux::linux_since;
pub use lock::{FileLock, LockKind, LockOutcome};
pub use log::{LogLevel, flush_log, log_at, log_line, start_log_thread};
pub use losses::{Loss, Losses};
pub use memory_limit::{machine_memory, usable_memory};
pub use mutex::{lock, try_lock};
pub use overload::{overload_factor, start_overload_monitor};
pub use parallel::map_unordered;
pub use partitioned::{PARTITIONS, Partitioned};
pub use placement::{NodeId, Placement};
pub use policy::{Class, Compress, Consistency, Geometry, Pin, Policy, RecodingProgress, Share, Sharing};
pub use priority::raise_thread_priority;
pub use text::{abridged, line_field, plain_text, printable, printable_lines, quoted, utf8_text};
pub use timeout_scale::{scaled_timeout, set_timeout_divisor};
pub use viewer::{NOBODY, PERSONAL_FILES, Viewer, permits_everybody};
