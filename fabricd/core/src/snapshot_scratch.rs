//! Decides which files a snapshot omits because their class is `scratch`.
//!
//! The view of such a snapshot hides the files' names, and pruning frees their old data. Both must reach the same
//! verdict for as long as the snapshot exists, so the verdict depends only on records that the snapshot preserves. A
//! memory type can be redefined, and therefore never makes a snapshot omit a file.

use alloc::collections::BTreeSet;

use kos_types::xattr::{DURABILITY, STANDBY, TYPE};
use kos_types::{Class, FileKind, Ino, Result, Seq};

use crate::record::Inode;
use crate::{MetadataRead, attributes, keys, read};

/// Returns the sequence numbers of the snapshots that omit `scratch` files. Some may have been deleted.
pub(crate) fn omitting<T: MetadataRead + ?Sized>(tables: &T) -> Result<BTreeSet<Seq>> {
    let list = tables.get(keys::SNAPSHOTS_WITHOUT_SCRATCH)?.unwrap_or_default();
    Ok(list.as_chunks::<8>().0.iter().map(|seq| Seq(u64::from_le_bytes(*seq))).collect())
}

/// Applies the rule to the inodes of one snapshot.
pub(crate) struct ScratchFiles<'a, T> {
    /// The snapshot's records.
    tables: &'a T,
    /// The directory that was examined last, and whether its class is `scratch`.
    last_dir: Option<(Ino, bool)>,
}

impl<'a, T: MetadataRead> ScratchFiles<'a, T> {
    pub(crate) const fn new(tables: &'a T) -> Self {
        Self { tables, last_dir: None }
    }

    /// Whether `ino` is a regular file whose class is `scratch` under all of its names. `dir` is one of its
    /// directories, if the caller knows any.
    pub(crate) fn contains(&mut self, ino: Ino, dir: Option<Ino>) -> Result<bool> {
        let own = self.own_setting(ino)?;
        // Most files are decided without a search for their other names.
        if let Some(dir) = dir
            && !own.map_or_else(|| self.is_scratch_dir(dir), Ok)?
        {
            return Ok(false);
        }
        let Some(record) = self.tables.get(&keys::inode(ino))? else { return Ok(false) };
        if Inode::decode(ino, &record)?.attr.kind != FileKind::File {
            return Ok(false);
        }
        for parent in read::parents(self.tables, ino)? {
            if !own.map_or_else(|| self.is_scratch_dir(parent), Ok)? || self.is_in_standby_tree(parent)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether an inode's own attributes choose `scratch`, or `None` if it inherits its class.
    fn own_setting(&self, ino: Ino) -> Result<Option<bool>> {
        match read::own_xattr(self.tables, ino, DURABILITY)? {
            Some(value) => Ok(Some(attributes::class(&value)? == Class::Scratch)),
            None => Ok(read::own_xattr(self.tables, ino, TYPE)?.map(|_| false)),
        }
    }

    fn is_scratch_dir(&mut self, dir: Ino) -> Result<bool> {
        if let Some((_, known)) = self.last_dir.filter(|&(last, _)| last == dir) {
            return Ok(known);
        }
        let is_scratch = self.nearest(dir, |at| self.own_setting(at))?;
        self.last_dir = Some((dir, is_scratch));
        Ok(is_scratch)
    }

    /// The copy of a mirror has the class `disk`, whatever its other attributes say.
    fn is_in_standby_tree(&self, dir: Ino) -> Result<bool> {
        self.nearest(dir, |at| Ok(read::own_xattr(self.tables, at, STANDBY)?.map(|_| true)))
    }

    /// Returns the first verdict on `dir` or an ancestor, or false if there is none.
    fn nearest(&self, mut dir: Ino, verdict: impl Fn(Ino) -> Result<Option<bool>>) -> Result<bool> {
        for _ in 0..crate::policy::DEPTH_MAX {
            if let Some(found) = verdict(dir)? {
                return Ok(found);
            }
            let Some(parent) = read::any_parent(self.tables, dir)? else { break };
            dir = parent;
        }
        Ok(false)
    }
}
