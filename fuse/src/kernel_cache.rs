//! What the kernel caches of a mount: pages, names and attributes, which sessions invalidate, and copies of sealed files, which
//! it reads in place.

use std::any::Any;
use std::fmt;
use std::fs::File;
use std::io;
use std::sync::Arc;

use kos_types::Ino;

/// How the kernel is to treat an open file.
#[derive(Debug, Clone)]
pub(crate) enum Caching {
    /// Page cache, kept from the last open.
    Keep,
    /// Page cache, emptied at this open.
    Fresh,
    /// Every read and write comes here.
    Direct,
    /// The kernel reads a copy of the file itself.
    InPlace(Backing),
}

/// A copy that a session has registered with the kernel. The kernel is told to forget it when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Backing {
    /// The kernel's number of it; 0 where only the session may know.
    pub(crate) id: u32,
    /// The session's own record of it.
    pub(crate) held: Arc<dyn Any + Send + Sync>,
}

impl fmt::Debug for Backing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backing").finish_non_exhaustive()
    }
}

/// Registers a copy with the kernel.
pub(crate) type Register<'a> = &'a dyn Fn(&File) -> io::Result<Backing>;

/// For opens that are never of a copy.
pub(crate) fn no_copy(_: &File) -> io::Result<Backing> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The kernel's caches of a mount. Whoever calls waits for requests to be served: it must not
/// serve any itself, nor hold a lock that one of them may want.
pub(crate) trait Caches: Send + Sync {
    /// Have the pages of a file written back and dropped. No error when the kernel knows none.
    ///
    /// # Errors
    /// When the kernel could not.
    fn drop_pages(&self, file: Ino) -> io::Result<()> {
        self.drop_range(file, 0, 0)
    }

    /// The same for `len` bytes from `off` on; all of them for none.
    ///
    /// # Errors
    /// When the kernel could not.
    fn drop_range(&self, file: Ino, off: u64, len: u64) -> io::Result<()>;

    /// Have a name looked up again. Unless it `stays`, it is dropped as if it were removed. This waits for the directory's lock.
    ///
    /// # Errors
    /// When the kernel could not.
    fn drop_name(&self, name: (Ino, &[u8]), stays: bool) -> io::Result<()>;

    /// Have the attributes of an inode asked for again. This alone waits for no request.
    ///
    /// # Errors
    /// When the kernel could not.
    fn drop_attributes(&self, file: Ino) -> io::Result<()>;

    /// Have the kernel take a file to have at least `size` bytes, more than none. What it has of its pages stays.
    ///
    /// # Errors
    /// When the kernel could not.
    fn enlarge(&self, file: Ino, size: u64) -> io::Result<()>;
}
