//! Chooses the next entries to remove from a tree, in the order of `rm -r` and with a user's permissions.
//!
//! The plan covers only the plain case. It ends at the first directory that needs another rule or an error message, and
//! the caller then continues with ordinary system calls.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::fabric::REMOVAL_DEPTH_MAX;
use kos_types::{Dirent, FileKind, Ino, Op, Result, Viewer, xattr};

use crate::lease::LeaseLimits;
use crate::{MetadataRead, keys, read, visibility};

/// The most entries in one batch.
const ENTRIES_MAX: usize = 256;
/// The entries that are listed at once. The rest of a page is wasted if a subdirectory fills the batch.
const PAGE: usize = 32;
const READ_WRITE_SEARCH: u16 = 7;
const STICKY: u32 = 0o1000;
const PERMISSIONS: u32 = 0o7777;

/// Entries that one lease request covers. A directory follows its contents.
#[derive(Debug)]
pub struct RemovalBatch {
    top: Ino,
    /// Each entry with its directory.
    pub entries: Vec<(Ino, Dirent)>,
    /// The directories that lose entries or are removed.
    pub dirs: BTreeSet<Ino>,
    /// The cookie of the last chosen entry in each unfinished directory.
    pub cookies: BTreeMap<Ino, u64>,
    /// Whether no further batch follows.
    pub is_last: bool,
}

/// Why the walk of a directory has ended.
#[derive(PartialEq, Eq)]
enum WalkEnd {
    Emptied,
    BatchFull,
    Refused,
}

/// Whether `user` may list an ordinary directory and remove all its entries, whoever owns them.
fn may_empty<T: MetadataRead>(tables: &T, user: &Viewer, dir: Ino) -> Result<bool> {
    let attr = read::dir(tables, dir)?.attr;
    let is_special = attr.mode & !PERMISSIONS != 0
        || tables.get(&keys::link(dir))?.is_some()
        || read::own_xattr(tables, dir, xattr::STANDBY)?.is_some();
    Ok(match user.uid {
        _ if is_special => false,
        0 => true,
        uid if uid == attr.uid => attr.mode >> 6 & 7 == u32::from(READ_WRITE_SEARCH),
        _ => attr.mode & STICKY == 0 && visibility::permits_other(tables, user, &attr, READ_WRITE_SEARCH)?,
    })
}

impl RemovalBatch {
    /// Chooses entries below `top`, continuing after `cookies`.
    ///
    /// # Errors
    /// `Stale` if a directory is deleted meanwhile, `Io`.
    pub fn plan<T: MetadataRead>(
        tables: &T,
        user: &Viewer,
        top: Ino,
        cookies: BTreeMap<Ino, u64>,
    ) -> Result<Self> {
        let mut batch = Self {
            top,
            entries: Vec::new(),
            dirs: BTreeSet::new(),
            cookies: BTreeMap::new(),
            is_last: false,
        };
        batch.is_last = batch.walk(tables, user, (top, 1), &cookies)? != WalkEnd::BatchFull;
        Ok(batch)
    }

    fn walk<T: MetadataRead>(
        &mut self,
        tables: &T,
        user: &Viewer,
        (dir, depth): (Ino, usize),
        earlier: &BTreeMap<Ino, u64>,
    ) -> Result<WalkEnd> {
        if depth > REMOVAL_DEPTH_MAX || !may_empty(tables, user, dir)? {
            return Ok(WalkEnd::Refused);
        }
        self.cookies.insert(dir, earlier.get(&dir).copied().unwrap_or(0));
        loop {
            let page = read::list(tables, dir, self.cookies[&dir], PAGE)?;
            if page.is_empty() {
                return Ok(WalkEnd::Emptied);
            }
            for entry in page {
                let subdir = (entry.attr.kind == FileKind::Dir).then_some(entry.attr.ino);
                match subdir
                    .map(|subdir| self.walk(tables, user, (subdir, depth + 1), earlier))
                    .transpose()?
                {
                    None | Some(WalkEnd::Emptied) => {}
                    Some(end) => return Ok(end),
                }
                if self.entries.len() == ENTRIES_MAX
                    || self.dirs.len() + 2 > LeaseLimits::DEFAULT.request_wants
                {
                    return Ok(WalkEnd::BatchFull);
                }
                self.dirs.extend(subdir.into_iter().chain([dir]));
                self.cookies.retain(|&listed, _| Some(listed) != subdir);
                self.cookies.insert(dir, entry.cookie);
                self.entries.push((dir, entry));
            }
        }
    }

    /// Returns the batch's commands, or `None` if a permission or a subdirectory has changed since the plan. The caller
    /// must hold the leases on [`Self::dirs`], which keep both as they are.
    ///
    /// # Errors
    /// `Stale` if a directory was deleted, `Io`.
    pub fn commands<T: MetadataRead>(&self, tables: &T, user: &Viewer) -> Result<Option<Vec<Op>>> {
        for &dir in &self.dirs {
            if !may_empty(tables, user, dir)? || !read::is_below(tables, dir, self.top)? {
                return Ok(None);
            }
        }
        let command = |(parent, entry): &(Ino, Dirent)| {
            let (parent, name) = (*parent, entry.name.clone());
            if entry.attr.kind != FileKind::Dir {
                return Ok(Some(Op::Unlink { parent, name }));
            }
            let is_same = read::dentry(tables, parent, &name)?.is_some_and(|now| now.ino == entry.attr.ino);
            Ok(is_same.then_some(Op::Rmdir { parent, name }))
        };
        self.entries.iter().map(command).collect()
    }
}
