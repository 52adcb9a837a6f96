//! Grants leases in the response to a request, and adds the metadata that the mount will need next.

use std::sync::atomic::Ordering;

use kos_rpc::limits::{PREFETCH_BYTES_MAX, PREFETCH_FILE_BYTES_MAX};
use kos_rpc::{
    DirMetadata, InheritedSettings, InodeMetadata, LeaseGrants, LeasePurpose, SpaceRule, SpareOpen,
};
use kos_types::fabric::{Files as _, Jobs as _, SealedCacheAccess as _};
use kos_types::lease::{Epoch, Lane, LeaseSpec, Mode, POLICIES, Span};
use kos_types::{Access, Attr, Consistency, FileKind, Ino, Result, lock};

use super::Session;

/// An inode is not cached if the names of its extended attributes are longer than this in total.
const XATTR_NAMES_BYTES_MAX: usize = 4096;
/// An upper bound on the size of an extent in a message, not counting its data.
pub(super) const EXTENT_BYTES: u64 = 40;

/// Returns the leases on an inode's contents that a mount needs for the given purpose.
fn content_leases(metadata: &InodeMetadata, purpose: LeasePurpose) -> Vec<LeaseSpec> {
    let mode = match purpose {
        LeasePurpose::Query | LeasePurpose::Write | LeasePurpose::SealedDir => return Vec::new(),
        LeasePurpose::Stat | LeasePurpose::Read => Mode::Shared,
        LeasePurpose::Create => Mode::Exclusive,
    };
    let is_relaxed =
        metadata.inherited.is_some_and(|settings| settings.sharing.consistency != Consistency::Strong);
    let lanes: &[Lane] = match metadata.attr.kind {
        FileKind::Dir => &[Lane::Data, Lane::Names],
        FileKind::File if !is_relaxed => &[Lane::Data],
        _ => &[],
    };
    lanes.iter().map(|&lane| LeaseSpec { ino: metadata.attr.ino, lane, span: Span::ALL, mode }).collect()
}

impl Session {
    pub(super) fn grant(&self, wanted: &[(Ino, LeasePurpose)]) -> LeaseGrants {
        if wanted.is_empty() || !self.may_get_read_leases() {
            return LeaseGrants::default();
        }
        let session = (self.origin.session, Epoch(self.origin.epoch));
        let is_worthwhile = |&&(ino, purpose): &&(Ino, LeasePurpose)| {
            !matches!(purpose, LeasePurpose::Stat | LeasePurpose::Read) || !self.has_other_writer(ino)
        };
        let mut inodes: Vec<Ino> = wanted.iter().filter(is_worthwhile).map(|&(ino, _)| ino).collect();
        inodes.extend(wanted.iter().any(|&(_, purpose)| purpose != LeasePurpose::Stat).then_some(POLICIES));
        let (leased, last_release) = self.sessions.leases.grant_read_leases(session, inodes);
        let mut grants = LeaseGrants { last_release, ..LeaseGrants::default() };
        let (mut offered, mut budget) = (Vec::new(), PREFETCH_BYTES_MAX);
        let has_policies = leased.last() == Some(&POLICIES);
        for &(ino, purpose) in wanted.iter().filter(|(ino, _)| leased.contains(ino)) {
            // If the inode cannot be read, send no metadata for it. The mount then caches nothing, and gets
            // the error when it queries the inode itself.
            let metadata = self.describe(ino, purpose, has_policies, &mut budget).unwrap_or(None);
            offered.extend(metadata.iter().flat_map(|metadata| content_leases(metadata, purpose)));
            grants.inodes.push((ino, metadata));
        }
        if !offered.is_empty() {
            grants.offer = self.sessions.leases.offer(session, &offered);
        }
        grants
    }

    /// Whether another mount has the file open for writing. A lease on such a file would be recalled soon.
    fn has_other_writer(&self, ino: Ino) -> bool {
        let table = lock(&self.sessions.table);
        let mut opens = table.opens.get(&ino).into_iter().flatten();
        opens.any(|(&session, counts)| session != self.number && counts.writes > 0)
    }

    /// Reads a leased inode's metadata, or returns `None` if the mount must not cache it. `budget` is the
    /// number of bytes of file contents that still fit into the response.
    fn describe(
        &self,
        ino: Ino,
        purpose: LeasePurpose,
        has_policies: bool,
        budget: &mut u64,
    ) -> Result<Option<InodeMetadata>> {
        let node = &self.sessions.node;
        let attr = node.attr(ino)?;
        let is_read = purpose == LeasePurpose::Read && attr.kind == FileKind::File;
        let gets_spare_open = is_read && SpareOpen::is_allowed(&attr);
        // A mount that cached an unavailable file could turn an earlier open into a spare open, and programs would
        // then get read errors instead of a cache miss. If the file is opened below, that open makes this check.
        if !gets_spare_open && self.sessions.is_cache_miss(&attr)? {
            return Ok(None);
        }
        // Mounts must not cache unlinked inodes or symbolic links. The leader deletes unlinked inodes, and
        // links to jobs, without recalling any lease, so a cached copy could become stale.
        if attr.nlink == 0 || attr.kind == FileKind::Symlink {
            return Ok(None);
        }
        let xattrs = node.xattrs(ino)?;
        if xattrs.iter().map(Vec::len).sum::<usize>() > XATTR_NAMES_BYTES_MAX {
            return Ok(None);
        }
        let dir = (attr.kind == FileKind::Dir).then(|| self.describe_dir(ino, purpose)).transpose()?;
        let needs_settings = has_policies && purpose != LeasePurpose::Stat;
        let inherited = needs_settings.then(|| self.inherited_settings(&attr, purpose)).transpose()?;
        let (mut extents, mut open) = (None, None);
        if is_read {
            if attr.size <= PREFETCH_FILE_BYTES_MAX.min(*budget) {
                let map = node.extents(ino, 0, attr.size)?;
                *budget = budget.saturating_sub(attr.size + EXTENT_BYTES * map.extents.len() as u64);
                extents = Some(map);
            }
            // Open the file last, so that no error can leave it open without the mount's knowledge.
            if gets_spare_open {
                let is_sealed = self.open(ino, Access::Read)?.sealed;
                open = Some(SpareOpen { seal: is_sealed.then(|| node.seal(ino)).flatten() });
            }
        }
        if purpose == LeasePurpose::SealedDir && attr.kind == FileKind::Dir {
            open = Some(self.open(ino, Access::Read).map(|_| SpareOpen { seal: None })?);
        }
        Ok(Some(InodeMetadata { attr, xattrs, dir, inherited, open, extents }))
    }

    fn describe_dir(&self, ino: Ino, purpose: LeasePurpose) -> Result<DirMetadata> {
        let node = &self.sessions.node;
        let parent = node.parent(ino)?;
        Ok(DirMetadata {
            parent,
            job: if parent == kos_types::JOBS { node.job_of(ino)? } else { None },
            is_empty: purpose == LeasePurpose::Create && node.list(ino, 0, 1)?.is_empty(),
        })
    }

    fn inherited_settings(&self, attr: &Attr, purpose: LeasePurpose) -> Result<InheritedSettings> {
        let node = &self.sessions.node;
        let is_new = purpose == LeasePurpose::Create;
        let is_written = is_new || attr.kind == FileKind::File && purpose == LeasePurpose::Write;
        let space = is_written.then(|| node.space_rule(attr.ino)).transpose()?;
        if space == Some(SpaceRule::SessionCredit) {
            let _alive = self.alive_guard()?;
            if !self.has_credit.swap(true, Ordering::Relaxed) {
                node.set_session_credit(true);
            }
        }
        let sharing = node.sharing(attr.ino)?;
        let may_defer =
            is_new && space == Some(SpaceRule::SessionCredit) && sharing.consistency == Consistency::Strong;
        let deferral = if may_defer { self.sessions.deferral_after(attr)? } else { None };
        Ok(InheritedSettings { sharing, policy: node.policy(attr.ino)?, space, deferral })
    }
}
