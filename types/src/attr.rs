//! The results of stat(2), readdir(3) and statfs(2).

use crate::{Access, Cred, Error, Ino, Kind, Result};

/// A point in time since the Unix epoch, to the nanosecond; `nanos` is below 10^9.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Time {
    /// Seconds, negative before 1970.
    pub secs: i64,
    /// Nanoseconds within the second.
    pub nanos: u32,
}

impl Time {
    /// Returns a file's new timestamp after a write. `self` is the file's existing timestamp, and `at` is the
    /// time of the write.
    ///
    /// The result is normally the later of the two, because mounts can commit their writes out of order.
    /// However, if the existing timestamp is in the future, the result is always the time of the write.
    #[must_use]
    pub fn after_write(self, at: Self, now: Self) -> Self {
        if self > now { at } else { self.max(at) }
    }
}

/// The type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum FileKind {
    File,
    Dir,
    Symlink,
    /// Named pipe.
    Fifo,
    /// Unix socket.
    Socket,
    CharDev,
    BlockDev,
}

/// Flag in [`Attr::mode`]: the inode cannot be modified (`chattr +i`).
pub const IMMUTABLE: u32 = 1 << 16;
/// Flag in [`Attr::mode`]: the inode can only be appended to (`chattr +a`).
pub const APPEND_ONLY: u32 = 1 << 17;
/// Flag in [`Attr::mode`]: the inode was created below a cache directory, so the leader may delete it and
/// snapshots omit it. The flag never changes, and the inode can never get a name outside that directory.
pub const EVICTABLE: u32 = 1 << 18;
/// Flag in [`Attr::mode`]: the inode is a cache directory, which means that it has `user.kos.cache`.
pub const CACHE_ROOT: u32 = 1 << 19;
/// Flag in [`Attr::mode`]: the inode is an upstream directory, or was imported into one. Such a tree is also a
/// cache, so the inode has `CACHE_ROOT` or `EVICTABLE` as well.
pub const UPSTREAM: u32 = 1 << 20;

/// The attributes of one inode.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Attr {
    pub ino: Ino,
    pub kind: FileKind,
    /// The permission, setuid, setgid and sticky bits (07777), plus flags such as [`IMMUTABLE`].
    pub mode: u32,
    /// The hard link count, which starts at 2 for a directory.
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// Device number of a device node.
    pub rdev: u32,
    /// Size in bytes.
    pub size: u64,
    /// The number of bytes that hold data, excluding holes.
    pub bytes: u64,
    pub atime: Time,
    /// Last change of the data.
    pub mtime: Time,
    /// Last change of the inode.
    pub ctime: Time,
    /// Creation time.
    pub btime: Time,
    /// True if the file's contents and size are immutable.
    pub sealed: bool,
}

impl Attr {
    /// Whether a read at `now` must update the access time, which happens at most once a day.
    #[must_use]
    pub const fn needs_access_time(&self, now: Time) -> bool {
        matches!(self.kind, FileKind::File) && now.secs.saturating_sub(self.atime.secs) >= 24 * 60 * 60
    }

    /// Returns the attributes of an empty inode created at `time`. The link count is 2 for a directory and 1
    /// otherwise.
    #[must_use]
    pub const fn new(ino: Ino, kind: FileKind, mode: u32, Cred { uid, gid }: Cred, time: Time) -> Self {
        let nlink = if matches!(kind, FileKind::Dir) { 2 } else { 1 };
        let (atime, mtime, ctime, btime) = (time, time, time, time);
        Self {
            ino,
            kind,
            mode,
            nlink,
            uid,
            gid,
            rdev: 0,
            size: 0,
            bytes: 0,
            atime,
            mtime,
            ctime,
            btime,
            sealed: false,
        }
    }

    /// Whether the inode is below a cache directory.
    #[must_use]
    pub const fn is_evictable(&self) -> bool {
        self.mode & EVICTABLE != 0
    }

    /// Whether the inode is a cache directory.
    #[must_use]
    pub const fn is_cache_root(&self) -> bool {
        self.mode & CACHE_ROOT != 0
    }

    /// Whether the inode is a cache directory or is below one.
    #[must_use]
    pub const fn is_in_cache_tree(&self) -> bool {
        self.is_evictable() || self.is_cache_root()
    }

    /// Whether the inode is an upstream directory, or was imported into one.
    #[must_use]
    pub const fn is_upstream(&self) -> bool {
        self.mode & UPSTREAM != 0
    }

    /// Whether part of the file's data has yet to be fetched from its upstream.
    #[must_use]
    pub const fn has_unfetched_data(&self) -> bool {
        self.is_upstream() && self.bytes < self.size
    }

    /// Returns `st_blocks`. Unfetched data counts as allocated, because tar and other tools would otherwise take it
    /// for a hole, and copy zeros.
    #[must_use]
    pub const fn blocks(&self) -> u64 {
        if self.is_upstream() { self.size } else { self.bytes }.div_ceil(512)
    }

    /// Checks that the inode may be opened in the given access mode. On success, returns the attributes
    /// unchanged.
    ///
    /// # Errors
    /// `NotPermitted` for writing to a sealed or immutable file.
    pub fn check_open(self, access: Access) -> Result<Self> {
        if self.is_upstream() && access == Access::Write {
            return Err(Error::new(Kind::ReadOnly, "open: upstream directories are read-only"));
        }
        if (self.sealed || self.mode & IMMUTABLE != 0) && access == Access::Write {
            return Err(Error::new(Kind::NotPermitted, "open: the file is sealed or immutable"));
        }
        Ok(self)
    }
}

/// One entry of a directory listing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Dirent {
    /// The entry's position in the listing. Entries are listed in cookie order, and an entry's cookie never
    /// changes.
    pub cookie: u64,
    /// Name, 1 to 255 bytes, without `/` and NUL.
    pub name: Vec<u8>,
    /// The attributes of the inode that the entry refers to.
    pub attr: Attr,
}

/// The capacity and usage of the storage pool. Byte counts refer to user data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SpaceUsage {
    pub bytes_total: u64,
    /// How many more bytes of user data can be written.
    pub bytes_free: u64,
    pub inodes_used: u64,
}

/// A read-only view of the file tree at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Snapshot {
    /// The snapshot's directory name under `snap/`.
    pub name: Vec<u8>,
    /// The snapshot's ID. It is embedded in the inode numbers of the snapshot's files; see `Ino::view`.
    pub view: u64,
    /// When the snapshot was taken.
    pub taken: Time,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_write_lowers_only_a_future_timestamp() {
        let at = |secs| Time { secs, nanos: 0 };
        for (was, wrote, is) in [(5, 7, 7), (7, 5, 7), (20, 7, 7), (10, 7, 10)] {
            assert_eq!(at(was).after_write(at(wrote), at(10)), at(is), "{was} {wrote}");
        }
    }
}
