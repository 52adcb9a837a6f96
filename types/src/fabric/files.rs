//! The part of `Fabric` that reads names, attributes and extents.

use crate::{Access, Attr, Dirent, ExtentMap, Ino, Policy, Result, Sharing, Snapshot};

/// Reads file metadata, and tracks which files a mount has open.
pub trait Files: Send + Sync {
    /// Returns the attributes of the entry `name` in the directory `parent`.
    ///
    /// # Errors
    /// `NotFound`, `NotDir`, `NameTooLong`.
    fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr>;

    /// Returns the inodes that have no name but still exist. A mount calls this after its process restarts,
    /// because the previous process may have had them open.
    ///
    /// # Errors
    /// If the metadata cannot be read.
    fn unnamed(&self) -> Result<Vec<Ino>> {
        Ok(Vec::new())
    }

    /// Signals that a restarted mount process has reopened every file that the previous process had open.
    fn reopened(&self) {}

    /// Returns an inode's attributes.
    ///
    /// # Errors
    /// `Stale` if the inode no longer exists.
    fn attr(&self, ino: Ino) -> Result<Attr>;

    /// Returns an inode's parent directory, or any one parent if it has several hard links. The root and
    /// unlinked inodes are their own parents.
    ///
    /// # Errors
    /// `Stale` if the inode no longer exists.
    fn parent(&self, ino: Ino) -> Result<Ino>;

    /// Lists up to `max` directory entries, without `.` and `..`. Entries are sorted by cookie (their
    /// position in the listing). Only entries with a cookie greater than the argument `after` are returned.
    ///
    /// A network client may answer from its cache. Of each entry's attributes, only the inode number and the
    /// file type are then certain to be current.
    ///
    /// # Errors
    /// `Stale`, `NotDir`.
    fn list(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>>;

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `Invalid` if the inode is not a symbolic link.
    fn readlink(&self, ino: Ino) -> Result<Vec<u8>>;

    /// Returns the value of an extended attribute. Values inherited from a parent directory are not
    /// considered.
    ///
    /// # Errors
    /// `NoAttr`.
    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>>;

    /// Names of the extended attributes set on this inode.
    ///
    /// # Errors
    /// `Stale`.
    fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>>;

    /// Returns the storage policy for new stripes of this inode.
    ///
    /// # Errors
    /// `Stale` if the inode no longer exists.
    fn policy(&self, ino: Ino) -> Result<Policy>;

    /// Returns an inode's consistency mode and sealing settings.
    ///
    /// # Errors
    /// `Stale` if the inode no longer exists.
    fn sharing(&self, _ino: Ino) -> Result<Sharing> {
        Ok(Sharing::default())
    }

    /// Announces that the mount is about to use an inode. A network client then fetches the metadata and
    /// leases in one request, together with those of other entries in the same directory.
    fn prefetch(&self, _ino: Ino, _what: Prefetch) {}

    /// Whether [`Self::list`] can return the entries after the cookie `after` without a request to the
    /// leader.
    fn is_listing_cached(&self, _dir: Ino, _after: u64) -> bool {
        false
    }

    /// Whether the mount may postpone a change of the file's mode, group or times until the next commit. That
    /// is safe if no full quota, ACL or guest restriction could alter the outcome of the change.
    fn may_buffer_attributes(&self, _ino: Ino) -> bool {
        false
    }

    /// Returns where the file's bytes `off..off+len` are stored.
    ///
    /// # Errors
    /// `Stale` if the inode no longer exists.
    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap>;

    /// Lists the snapshots, oldest first. A snapshot is read through the same methods as the live tree,
    /// starting at the inode `ROOT.in_view(snapshot.view)`.
    ///
    /// # Errors
    /// `Io`.
    fn snapshots(&self) -> Result<Vec<Snapshot>>;

    /// Records that the inode has been opened, and returns its attributes. Two rules apply until the matching
    /// [`Self::close`]:
    /// - The inode continues to exist even if it is unlinked.
    /// - If it was opened for writing, it cannot be sealed (made immutable).
    ///
    /// # Errors
    /// `Stale`; `NotPermitted` for writing to a sealed file.
    fn open(&self, ino: Ino, access: Access) -> Result<Attr> {
        self.attr(ino)?.check_open(access)
    }

    /// Opens a file for a program that wants to write to it. To restore an earlier open, use [`Self::open`].
    ///
    /// # Errors
    /// `InUse` if the file is running as a program on another mount, and the errors of [`Self::open`].
    fn open_writer(&self, ino: Ino) -> Result<Attr> {
        self.open(ino, Access::Write)
    }

    /// Reports that programs have opened files that are in cache directories or need a new access time.
    /// Each item is (file, number of opens). A report can be lost.
    fn record_cache_opens(&self, _opens: &[(Ino, u32)]) {}

    /// Records that the inode has been closed. Each call undoes one call of [`Self::open`].
    fn close(&self, _ino: Ino, _access: Access) {}

    /// Looks up a name among the sealed files that are cached under their directory's lease.
    fn lookup_sealed(&self, _dir: Ino, _name: &[u8]) -> Option<Attr> {
        None
    }

    /// Whether this is a sealed file that is cached under its directory's lease. Reading it needs no other lease.
    fn is_cached_as_sealed(&self, _ino: Ino) -> bool {
        false
    }

    /// Hints that a program uses a small sealed file in `dir`, and may use the others too.
    fn prefetch_sealed_dir(&self, _dir: Ino) {}
}

/// The part of an inode that [`Files::prefetch`] loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefetch {
    /// Everything that stat(2) needs.
    Attributes,
    /// Everything that is needed to open and read a small file.
    Contents,
}
