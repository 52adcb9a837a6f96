//! Lets one read lease on a directory cover all the small sealed files in it.
//!
//! A mount opens such files without telling the leader, and keeps the directory open instead. Before one of the
//! files changes, the leader therefore recalls the directory's lease. It then counts the file as open until the
//! mount has closed the directory.

use kos_lease::ChangeGuard;
use kos_rpc::limits::PREFETCH_BYTES_MAX;
use kos_rpc::{SealedEntry, SealedFile, SealedPage};
use kos_types::fabric::{Files as _, SealedCacheAccess as _};
use kos_types::limits::{COVERED_FILE_BYTES_MAX, LIST_ENTRIES_MAX};
use kos_types::{Attr, Error, Extent, FileKind, Ino, Kind, Op, Result, Source, lock, xattr};

use super::grants::EXTENT_BYTES;
use super::invalidation::found;
use super::{Sessions, recall_timeout};

/// Whether a directory's lease can cover this inode, provided that the inode is sealed.
fn is_coverable(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.nlink == 1 && attr.size < COVERED_FILE_BYTES_MAX
}

const fn inline_bytes(extent: &Extent) -> u64 {
    if matches!(extent.source, Source::Inline(_)) { extent.len } else { 0 }
}

impl Sessions {
    /// Lists the entries that follow the cookie `after`, with all that is needed to read the sealed ones.
    pub(super) fn sealed_page(&self, dir: Ino, after: u64, with_data: bool) -> Result<SealedPage> {
        if !self.is_ordinary_dir(&self.node.attr(dir)?)? {
            return Err(Error::new(Kind::Unsupported, "this directory's lease cannot cover its files"));
        }
        let listing = self.node.list(dir, after, LIST_ENTRIES_MAX)?;
        let (mut page, mut bytes) =
            (SealedPage { entries: Vec::new(), is_last: listing.len() < LIST_ENTRIES_MAX }, 0);
        for dirent in listing {
            if bytes > PREFETCH_BYTES_MAX {
                page.is_last = false;
                break;
            }
            let file = self.describe_sealed(&dirent.attr, with_data)?;
            if let Some(SealedFile { xattrs, extents, .. }) = &file {
                bytes += extents.iter().map(|extent| EXTENT_BYTES + inline_bytes(extent)).sum::<u64>();
                bytes += xattrs.iter().map(|name| name.len() as u64).sum::<u64>();
            }
            page.entries.push(SealedEntry { dirent, file });
        }
        Ok(page)
    }

    fn describe_sealed(&self, attr: &Attr, with_data: bool) -> Result<Option<SealedFile>> {
        let Some(seal) = (attr.sealed && is_coverable(attr)).then(|| self.node.seal(attr.ino)).flatten()
        else {
            return Ok(None);
        };
        let xattrs = self.node.xattrs(attr.ino)?;
        // The mount assumes that the file has the settings of its directory.
        if xattrs.iter().any(|name| xattr::is_policy(name) && name != xattr::SEAL) {
            return Ok(None);
        }
        let mut extents = self.node.extents(attr.ino, 0, attr.size)?.extents;
        extents.retain(|extent| with_data || inline_bytes(extent) == 0);
        Ok(Some(SealedFile { seal, xattrs, extents }))
    }

    /// Recalls the leases of the directories that may cover any of `changed`, the inodes that `ops` change.
    pub(super) fn recall_sealed_dirs(
        &self,
        ops: &[Op],
        changed: &[Ino],
        keep_waiting: &dyn Fn() -> bool,
    ) -> Result<Option<ChangeGuard>> {
        if ops.iter().all(|op| matches!(op, Op::Create { .. } | Op::CreateDeferred(_) | Op::Commit { .. })) {
            return Ok(None);
        }
        // A link takes no lease on its file, so the file may become sealed before the link is applied.
        let is_link = matches!(ops, [Op::Link { .. }]);
        let mut covered = Vec::new();
        for &ino in changed.iter().filter(|&&ino| ino != kos_types::lease::POLICIES) {
            if found(self.node.attr(ino))?.is_some_and(|attr| (attr.sealed || is_link) && is_coverable(&attr))
            {
                covered.extend(found(self.node.parent(ino))?.map(|dir| (dir, ino)));
            }
        }
        if covered.is_empty() {
            return Ok(None);
        }
        let dirs = covered.iter().map(|&(dir, _)| dir).collect();
        let guard = self.leases.begin_change(dirs, recall_timeout(), keep_waiting)?;
        let table = &mut *lock(&self.table);
        for (dir, ino) in covered {
            let sessions: Vec<u64> =
                table.opens.get(&dir).into_iter().flat_map(|opens| opens.keys().copied()).collect();
            for session in sessions {
                if table.implied_opens.entry((session, dir)).or_default().insert(ino) {
                    table.opens.entry(ino).or_default().entry(session).or_default().reads += 1;
                }
            }
        }
        Ok(Some(guard))
    }
}
