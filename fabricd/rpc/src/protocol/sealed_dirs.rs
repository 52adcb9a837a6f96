//! The listing from which a mount caches all the small sealed files of a directory under one read lease.

use kos_types::{Dirent, Extent, Seal};
use serde::{Deserialize, Serialize};

/// Consecutive entries of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedPage {
    pub entries: Vec<SealedEntry>,
    pub is_last: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedEntry {
    pub dirent: Dirent,
    /// Set if the directory's read lease covers this file.
    pub file: Option<SealedFile>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedFile {
    pub seal: Seal,
    /// The names of all extended attributes.
    pub xattrs: Vec<Vec<u8>>,
    /// The file's extents in order. Those with inline data may be left out.
    pub extents: Vec<Extent>,
}
