//! Caches all the small sealed files of a directory under the directory's read lease, so that a dataset of
//! millions of files needs only a few leases.
//!
//! Programs open these files without the leader's knowledge. The mount keeps the directory open instead, and the
//! leader then neither frees nor unseals the files.

use std::collections::HashMap;

use kos_types::limits::COVERED_FILE_BYTES_MAX;
use kos_types::{Access, Attr, Dirent, Error, ExtentMap, Ino, Kind, Result};
use kos_types::{Source, StripeId};

use super::MetadataCache;
use crate::protocol::message::{MountRequest, MountResponse, decode, encode};
use crate::protocol::sealed_dirs::{SealedEntry, SealedFile, SealedPage};
use crate::protocol::trailer::{InodeMetadata, LeasePurpose, SpareOpen};

/// Whole directories are fetched once the mount has fetched this many sealed files individually. The count starts
/// again when a directory is dropped, so that directories that keep changing waste little.
const FETCHES_MIN: u32 = 1024;
/// The cache stops growing at this size. Evicting would not help a program that reads all files in turn.
const BYTES_MAX: usize = 1 << 30;
/// Beyond this size, the cache leaves the files' inline data to the kernel's page cache.
const WITH_DATA_BYTES_MAX: usize = 256 << 20;
/// An estimate of the memory that the indexes need for one entry.
const INDEX_BYTES: usize = 160;

#[derive(Debug, Default)]
struct SealedDir {
    /// Each entry's cookie and its encoded `SealedEntry`, which is much smaller than the decoded one.
    entries: Vec<(u64, Box<[u8]>)>,
    /// The files that the directory's lease covers.
    by_name: HashMap<Box<[u8]>, Ino>,
    /// The stripes that the covered files' extents refer to.
    stripes: std::collections::HashSet<StripeId>,
    is_complete: bool,
    bytes: usize,
}

impl SealedDir {
    fn last_cookie(&self) -> u64 {
        self.entries.last().map_or(0, |(cookie, _)| *cookie)
    }

    fn list(&self, after: u64, max: usize) -> Option<Vec<Dirent>> {
        let rest = &self.entries[self.entries.partition_point(|(cookie, _)| *cookie <= after)..];
        let dirents = rest.iter().take(max).map(|(_, entry)| Some(decode::<SealedEntry>(entry).ok()?.dirent));
        (self.is_complete || !rest.is_empty()).then(|| dirents.collect())?
    }
}

#[derive(Debug, Default)]
pub(crate) struct SealedDirs {
    dirs: HashMap<Ino, SealedDir>,
    /// Each covered file's directory, and its index in that directory's entries.
    files: HashMap<Ino, (Ino, usize)>,
    bytes: usize,
    fetches: u32,
    /// The opens that the leader does not know: for each file, the directory that stands for each open.
    opens: HashMap<Ino, Vec<Ino>>,
    /// The closes of directories that must wait until the leader knows their open files.
    pub(super) held_closes: Vec<(Ino, Access)>,
}

impl SealedDirs {
    pub(super) fn count_fetch(&mut self, fetched: &InodeMetadata) {
        // A file that gets no spare open is fetched only for its attributes.
        let InodeMetadata { attr, open, .. } = fetched;
        let is_read = open.is_some() || !SpareOpen::is_allowed(attr) && attr.size < COVERED_FILE_BYTES_MAX;
        self.fetches = self.fetches.saturating_add(u32::from(attr.sealed && is_read));
    }

    pub(crate) const fn back_off(&mut self) {
        self.fetches = 0;
    }

    /// Adds the page that follows the cookie `after`, unless another thread has added it already.
    pub(super) fn insert(&mut self, ino: Ino, after: u64, page: &SealedPage) {
        let dir = self.dirs.entry(ino).or_default();
        if dir.last_cookie() != after {
            return;
        }
        for entry in &page.entries {
            let (Dirent { cookie, name, attr }, Ok(encoded)) = (&entry.dirent, encode(entry)) else { return };
            if let Some(file) = &entry.file {
                for extent in &file.extents {
                    if let Source::Stripe(stripe, _) = extent.source {
                        dir.stripes.insert(stripe);
                    }
                }
                dir.by_name.insert(name[..].into(), attr.ino);
                self.files.insert(attr.ino, (ino, dir.entries.len()));
            }
            let bytes = encoded.len() + name.len() + INDEX_BYTES;
            (dir.bytes, self.bytes) = (dir.bytes + bytes, self.bytes + bytes);
            dir.entries.push((*cookie, encoded[..].into()));
        }
        dir.is_complete = page.is_last;
    }

    pub(super) fn forget(&mut self, dir: Ino) {
        if let Some(dir) = self.dirs.remove(&dir) {
            dir.by_name.values().for_each(|ino| _ = self.files.remove(ino));
            self.bytes -= dir.bytes;
            self.back_off();
        }
    }

    pub(super) fn forget_users_of(&mut self, stripe: StripeId) {
        let users: Vec<_> =
            self.dirs.iter().filter(|(_, dir)| dir.stripes.contains(&stripe)).map(|(&ino, _)| ino).collect();
        users.into_iter().for_each(|dir| self.forget(dir));
    }

    pub(super) fn clear(&mut self) {
        (self.dirs, self.files, self.bytes, self.fetches) = Default::default();
    }

    fn file(&self, ino: Ino) -> Option<(Ino, Attr, SealedFile)> {
        let &(dir, index) = self.files.get(&ino)?;
        let entry: SealedEntry = decode(&self.dirs.get(&dir)?.entries[index].1).ok()?;
        Some((dir, entry.dirent.attr, entry.file?))
    }

    /// Answers a query about `ino`. Also returns the directory whose lease covers the answer.
    pub(super) fn answer(&self, ino: Ino, request: &MountRequest) -> Option<(Ino, Result<MountResponse>)> {
        if let MountRequest::List { after, max, .. } = *request {
            return Some((ino, Ok(MountResponse::Entries(self.dirs.get(&ino)?.list(after, max as usize)?))));
        }
        let (dir, attr, SealedFile { xattrs, extents, .. }) = self.file(ino)?;
        let response = match *request {
            MountRequest::Attr(_) => Ok(MountResponse::Attr(attr)),
            MountRequest::Xattrs(_) => Ok(MountResponse::Names(xattrs)),
            MountRequest::Xattr(_, ref name) if !xattrs.contains(name) => {
                Err(Error::new(Kind::NoAttr, "xattr"))
            }
            MountRequest::Extents { off, len, .. }
                if extents.iter().map(|extent| extent.len).sum::<u64>() == attr.size =>
            {
                let extents =
                    extents.iter().filter_map(|extent| extent.clip(off, off.saturating_add(len))).collect();
                Ok(MountResponse::Extents(ExtentMap { size: attr.size, extents }))
            }
            _ => return None,
        };
        Some((dir, response))
    }

    /// Removes one open that the leader does not know. Returns false if the file has none.
    pub(crate) fn close(&mut self, ino: Ino) -> bool {
        let Some(dirs) = self.opens.get_mut(&ino) else { return false };
        dirs.pop();
        if dirs.is_empty() {
            self.opens.remove(&ino);
        }
        true
    }

    pub(crate) fn unreported_opens(&self, ino: Ino) -> u32 {
        self.opens.get(&ino).map_or(0, |dirs| dirs.len() as u32)
    }

    /// Records that the mount is reporting all its open files to a new leader.
    pub(crate) fn forget_opens(&mut self) {
        self.opens.clear();
    }

    /// Lists the opens that keep a directory from being closed.
    pub(crate) fn opens_to_report(&self) -> Vec<Ino> {
        let is_held = |dir: &Ino| self.held_closes.contains(&(*dir, Access::Read));
        let blocking = self.opens.iter().filter(|(_, dirs)| dirs.iter().any(is_held));
        blocking.flat_map(|(&ino, dirs)| dirs.iter().map(move |_| ino)).collect()
    }

    /// Withholds from `closes` the directories that still stand for open files, and adds those that no longer do.
    pub(crate) fn hold_back_closes(&mut self, closes: &mut Vec<(Ino, Access)>) {
        closes.append(&mut self.held_closes);
        if !closes.is_empty() && !self.opens.is_empty() {
            let needed: std::collections::HashSet<Ino> = self.opens.values().flatten().copied().collect();
            self.held_closes.extend(closes.extract_if(.., |(ino, _)| needed.contains(ino)));
        }
    }
}

impl MetadataCache {
    /// Returns the directory whose lease covers this file, if there is one.
    pub(crate) fn sealed_dir_of(&self, now: u64, ino: Ino) -> Option<Ino> {
        self.sealed.files.get(&ino).filter(|_| self.is_live(now)).map(|&(dir, _)| dir)
    }

    pub(crate) fn lookup_sealed(&self, now: u64, dir: Ino, name: &[u8]) -> Option<Attr> {
        let &ino = self.sealed.dirs.get(&dir).filter(|_| self.is_live(now))?.by_name.get(name)?;
        self.sealed.file(ino).map(|(_, attr, _)| attr)
    }

    /// Opens a covered file for reading.
    pub(crate) fn open_sealed(&mut self, now: u64, ino: Ino) -> Option<(Attr, SpareOpen)> {
        let (dir, attr, file) = self.sealed.file(ino).filter(|_| self.is_live(now))?;
        self.sealed.opens.entry(ino).or_default().push(dir);
        Some((attr, SpareOpen { seal: Some(file.seal) }))
    }

    /// Returns the request for a directory's next page, if that is worth fetching.
    pub(crate) fn next_sealed_page(&self, now: u64, dir: Ino) -> Option<(MountRequest, LeasePurpose)> {
        let SealedDirs { dirs, bytes, fetches, .. } = &self.sealed;
        let is_due = dirs.get(&dir).map_or(*fetches >= FETCHES_MIN, |cached| !cached.is_complete);
        let (after, with_data) =
            (dirs.get(&dir).map_or(0, SealedDir::last_cookie), *bytes < WITH_DATA_BYTES_MAX);
        let purpose =
            if self.has_spare_open(now, dir) { LeasePurpose::Query } else { LeasePurpose::SealedDir };
        (is_due && *bytes < BYTES_MAX && self.is_wanted(now, dir))
            .then_some((MountRequest::ListSealed { dir, after, with_data }, purpose))
    }
}
