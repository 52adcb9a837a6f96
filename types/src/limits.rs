//! The filesystem's and scheduler's limits, with the reasons for their values.

/// How long a mount's requests wait for an unreachable leader, unless the mount option `timeout` is set.
pub const LEADER_WAIT: core::time::Duration = core::time::Duration::from_mins(10);
/// The maximum length of a file name, as POSIX programs and the kernel's VFS expect.
pub const NAME_BYTES_MAX: usize = 255;
/// The maximum length of a symbolic link's target: PATH_MAX minus the terminating NUL.
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// The maximum length of an extended attribute's name, as in the VFS.
pub const XATTR_NAME_BYTES_MAX: usize = 255;
/// The maximum length of an extended attribute's value, as in the VFS.
pub const XATTR_VALUE_BYTES_MAX: usize = 65_536;
/// The maximum file size, which is the largest value of the signed type off_t.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;
/// The maximum number of hard links to an inode. It is far below the limit of the u32 link count.
pub const LINKS_MAX: u32 = 1_000_000;
/// The maximum user data per stripe: large enough to amortize erasure coding and commits, and small enough to
/// buffer several stripes per open file.
pub const STRIPE_BYTES_MAX: usize = 4 << 20;
/// The maximum size of an inline extent, whose data is stored in the metadata instead of a stripe. Files up
/// to this size stay inline permanently.
///
/// The limit is large enough for most source files and mail messages. It also keeps records small enough for
/// the database and its log.
pub const INLINE_BYTES_MAX: usize = 4096;
/// The maximum inline data per commit, so that writing one commit to the log does not delay others.
pub const INLINE_COMMIT_MAX: usize = 128 << 10;
/// The maximum inline data per `ExtentMap`, so that the response fits in one message.
pub const INLINE_RESPONSE_MAX: usize = 128 << 10;
/// The minimum size at which a sealed (immutable) file gets a cached copy in the memory tier. For smaller
/// files, such a copy gains nothing over the page cache.
pub const SEALED_CACHE_FILE_BYTES_MIN: u64 = 64 << 10;
/// A directory's lease can cover sealed files below this size. A mount has a read lease for every 2 MiB of its memory,
/// so it can lease all the larger files that fit there one by one.
pub const COVERED_FILE_BYTES_MAX: u64 = 2 << 20;
/// The maximum number of shard directories per node. The value is higher than the number of disks in a
/// machine, and low enough that a set of directories fits in a u32 bitmask.
pub const SHARD_DIRS_MAX: usize = 32;
/// The size of the block that one checksum covers.
pub const BLOCK_BYTES: usize = 4096;
/// The number of bytes that a mount may buffer on any machine. A machine with much memory allows up to three
/// times as many. The layout of the mount's shared memory depends on this value, so it must not change.
pub const DIRTY_BYTES_BASE: usize = 256 << 20;
/// The maximum time, in seconds, for which a write stays buffered. The mount cannot rely on sync(2) to
/// trigger a flush, because the kernel may not forward that call to a FUSE daemon.
pub const DIRTY_AGE_SECS_MAX: u64 = 5;
/// The maximum number of changes in a group commit. It bounds latency, because each change waits for the
/// whole group.
pub const GROUP_MAX: usize = 64;
/// The maximum number of entries returned by one directory listing request.
pub const LIST_ENTRIES_MAX: usize = 1024;
/// The maximum size of a job specification: enough for any reasonable script, and small enough for one
/// database record.
pub const JOB_SPEC_BYTES_MAX: usize = 1 << 20;
/// The maximum total size of the environment variables of a submitted job. The limit is generous because HPC
/// systems use the `module` tool. Its variables and shell functions take up tens of kilobytes.
pub const JOB_ENV_BYTES_MAX: usize = 256 << 10;
/// The maximum number of unfinished jobs, which bounds the scheduler's memory. Finished jobs are limited like files.
pub const JOBS_MAX: u64 = 100_000;
/// The maximum number of times that a task may lose its worker. Without this limit, a job that crashes its
/// worker would be retried forever.
pub const JOB_ATTEMPTS_MAX: u32 = 8;
/// The maximum number of retries that a job may request for a failed task.
pub const JOB_RETRIES_MAX: u32 = 100;
/// The maximum delay before a failed task is retried.
pub const JOB_BACKOFF_SECS_MAX: u64 = 3600;
/// The maximum number of tasks per job. Each running or failed task needs its own record.
pub const JOB_TASKS_MAX: u32 = 100_000;
/// The maximum number of jobs that one job may depend on.
pub const JOB_AFTER_MAX: usize = 1024;
/// The maximum number of extents in one response.
pub const EXTENTS_MAX: usize = 4096;
/// The maximum number of extended attributes per inode. Real programs set far fewer. With names of typical
/// length, a list of this many still fits the kernel's 64 KiB limit for listxattr(2).
pub const XATTRS_MAX: usize = 1024;
/// The maximum number of stored replies per session. The leader stores each reply until the client
/// acknowledges it, so that a retry gets the same answer. A client has far fewer requests in flight than
/// this.
pub const STORED_REPLIES_MAX: u64 = 4096;
/// The exclusive upper limit on commit sequence numbers. It ensures that a sequence number's first byte is
/// zero in big-endian order.
///
/// Some database keys end in a file name followed by a sequence number. The zero byte terminates the name, so
/// that these keys sort correctly.
pub const SEQ_MAX: u64 = 1 << 56;
/// The maximum number of cache directories. The leader checks the usage of each one many times a second.
pub const CACHE_DIRS_MAX: usize = 256;
/// The maximum number of inodes in all cache directories together. The leader tracks each one in memory.
pub const CACHE_INODES_MAX: u64 = 8_000_000;
/// The maximum number of files in one report of opened cache files, so that the report fits in one message.
pub const CACHE_OPENS_MAX: usize = 4096;
/// How long a write waits for files to be evicted from cache directories.
pub const EVICTION_WAIT: std::time::Duration = std::time::Duration::from_secs(5);
/// The number of inode numbers that a mount reserves at once for its deferred creates.
pub const RESERVED_INODES: u64 = 512;
/// The maximum number of files that are sealed together. One lease request must cover all of them.
pub const SEAL_BATCH_MAX: usize = 40;

/// The maximum number of rows in `sched/usage`.
pub const USAGE_ROWS_MAX: usize = 10_000;

/// The use of a limit that all users share.
#[derive(Debug, Clone, Copy)]
pub struct SharedLimit {
    /// The number of items that may exist.
    pub max: usize,
    /// The number of items that all users hold together.
    pub used: usize,
}

impl SharedLimit {
    /// A user may hold this many times as many items as remain free. One user can thus take three quarters.
    const HELD_PER_FREE: usize = 3;

    /// The number of items below which no user is refused.
    #[must_use]
    pub const fn free_for_all(max: usize) -> usize {
        max / (Self::HELD_PER_FREE + 1) * Self::HELD_PER_FREE
    }

    /// Checks that the user `uid`, who holds `held` items, may add one. `items` names them in the plural.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn admit(self, uid: u32, held: usize, items: &str) -> Result<(), String> {
        let Self { max, used } = self;
        if used >= max {
            return Err(format!("the limit of {max} {items} has been reached"));
        }
        if uid != 0 && held >= Self::HELD_PER_FREE * (max - used) {
            let free = max - used;
            return Err(format!(
                "user {uid} has {held} {items}, and the remaining {free} are kept for other users"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod shared_limit_tests {
    use super::SharedLimit;

    #[test]
    fn each_user_leaves_a_share_and_root_may_take_the_rest() {
        let mut limit = SharedLimit { max: 256, used: 0 };
        let held = [1, 2, 3, 0].map(|uid| {
            let before = limit.used;
            while limit.admit(uid, limit.used - before, "items").is_ok() {
                limit.used += 1;
            }
            limit.used - before
        });
        assert_eq!(held, [SharedLimit::free_for_all(256), 48, 12, 4]);
    }
}
