//! Names, attributes and extents, read.

use crate::{Access, Attr, Dirent, ExtentMap, Ino, Policy, Result, Sharing, Snapshot};

/// What a front end reads of files, and which it has open.
pub trait Files: Send + Sync {
    /// The inode that `name` in `parent` names.
    ///
    /// # Errors
    /// `NotFound`, `NotDir`, `NameTooLong`.
    fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr>;

    /// Inodes without a name that an earlier process of this mount may have had in use.
    ///
    /// # Errors
    /// As the fabric says.
    fn unnamed(&self) -> Result<Vec<Ino>> {
        Ok(Vec::new())
    }

    /// All that an earlier process of this mount had open is open again, by this one.
    fn reopened(&self) {}

    /// Attributes.
    ///
    /// # Errors
    /// `Stale` when the inode is gone.
    fn attr(&self, ino: Ino) -> Result<Attr>;

    /// The directory that holds an inode, or one of those that do; the root and what was removed hold themselves.
    ///
    /// # Errors
    /// `Stale`.
    fn parent(&self, ino: Ino) -> Result<Ino>;

    /// At most `max` entries with a cookie above `after`, in cookie order, without `.` and `..`.
    ///
    /// # Errors
    /// `Stale`, `NotDir`.
    fn list(&self, dir: Ino, after: u64, max: usize) -> Result<Vec<Dirent>>;

    /// Target of a symbolic link.
    ///
    /// # Errors
    /// `Invalid` when it is none.
    fn readlink(&self, ino: Ino) -> Result<Vec<u8>>;

    /// Value of an extended attribute as it was set on this inode.
    ///
    /// # Errors
    /// `NoAttr`.
    fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>>;

    /// Names of the extended attributes set on this inode.
    ///
    /// # Errors
    /// `Stale`.
    fn xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>>;

    /// What new stripes of this inode are written with.
    ///
    /// # Errors
    /// `Stale`.
    fn policy(&self, ino: Ino) -> Result<Policy>;

    /// How this inode is shared by its users.
    ///
    /// # Errors
    /// `Stale`.
    fn sharing(&self, _ino: Ino) -> Result<Sharing> {
        Ok(Sharing::default())
    }

    /// How new files in a directory are: as that itself, but no change of its names changes it.
    ///
    /// # Errors
    /// `Stale`.
    fn sharing_in(&self, dir: Ino) -> Result<Sharing> {
        self.sharing(dir)
    }

    /// Where the bytes `off..off+len` are.
    ///
    /// # Errors
    /// `Stale`.
    fn extents(&self, ino: Ino, off: u64, len: u64) -> Result<ExtentMap>;

    /// The snapshots, oldest first. Their trees are read as the live one is, by inodes of their
    /// view; the root of each is [`crate::ROOT`] in it.
    ///
    /// # Errors
    /// `Io`.
    fn snapshots(&self) -> Result<Vec<Snapshot>>;

    /// Somebody here uses the inode until [`Self::close`] is called as often: it lives so long
    /// without a name, and while it is open for writing it is not sealed. Answers its attributes.
    ///
    /// # Errors
    /// `Stale`; `NotPermitted` for writing to a sealed file.
    fn open(&self, ino: Ino, access: Access) -> Result<Attr> {
        self.attr(ino)?.opened(access)
    }

    /// The end of one [`Self::open`].
    fn close(&self, _ino: Ino, _access: Access) {}
}
