//! The cached metadata of one inode, and the queries that it can answer.

use std::collections::BTreeMap;

use kos_types::limits::{LIST_ENTRIES_MAX, XATTR_NAME_BYTES_MAX};
use kos_types::xattr::{ANY_STANDBY, COPIES, LAYOUT, STANDBY, STORED_AS, USAGE};
use kos_types::{Attr, Dirent, Error, Ino, Kind, Result};
use kos_types::{JOB_SPEC_MODE_XATTR, JOB_SUMMARY_XATTR};

use super::extents::CachedExtents;
use crate::limits::QUOTA_CREDIT_BYTES;
use crate::protocol::message::{MountRequest, MountResponse};
use crate::protocol::trailer::{DirMetadata, InheritedSettings, InodeMetadata, SpaceRule, SpareOpen};

/// How many microseconds the client may cache a file's storage policy, or the fact that plenty of space is
/// free. No lease can protect these values, because they also depend on the cluster's nodes and disks.
const UNLEASED_LIFETIME: u64 = 1_000_000;

/// Returns the inode that a request queries, or `None` if the response can never be cached.
pub(crate) fn queried_inode(request: &MountRequest) -> Option<Ino> {
    match *request {
        // Never cache these extended attributes, because the leader computes them for each request.
        MountRequest::Xattr(_, ref name)
            if matches!(&name[..], USAGE | COPIES | LAYOUT | STORED_AS | STANDBY | ANY_STANDBY)
                || [JOB_SUMMARY_XATTR, JOB_SPEC_MODE_XATTR].iter().any(|own| own.as_bytes() == name) =>
        {
            None
        }
        MountRequest::Attr(ino)
        | MountRequest::Parent(ino)
        | MountRequest::JobOf(ino)
        | MountRequest::Sharing(ino)
        | MountRequest::Policy(ino)
        | MountRequest::Xattr(ino, _)
        | MountRequest::Xattrs(ino)
        | MountRequest::Extents { ino, .. }
        | MountRequest::ListSealed { dir: ino, .. }
        | MountRequest::List { dir: ino, .. } => Some(ino),
        _ => None,
    }
}

/// A point in time, used to decide whether an inode's cached inherited settings are still valid. The cache
/// compares the value from when it fetched the settings with the current value.
#[derive(Debug, Clone, Copy)]
pub(super) struct SettingsAge {
    /// The cache's `settings_generation`, which increases whenever the leader invalidates the settings that
    /// inodes inherit from their directories.
    pub(super) generation: u64,
    pub(super) time: u64,
    /// The cache's `spent_credit`.
    pub(super) spent_credit: u64,
}

impl SettingsAge {
    /// Whether the room that the leader found at this time may still be used at `now`.
    pub(super) const fn has_credit(self, now: Self) -> bool {
        now.time < self.time + UNLEASED_LIFETIME && now.spent_credit < self.spent_credit + QUOTA_CREDIT_BYTES
    }
}

/// Consecutive entries of a directory.
#[derive(Debug)]
struct ListingPage {
    entries: Vec<Dirent>,
    is_last: bool,
}

#[derive(Debug)]
pub(super) struct CachedInode {
    pub(super) attr: Attr,
    /// All extended attributes. A value is `None` until it has been fetched.
    xattrs: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    dir: Option<DirMetadata>,
    inherited: Option<(InheritedSettings, SettingsAge)>,
    /// The parts of a directory's listing. Each key is the cookie after which the part begins.
    pages: BTreeMap<u64, ListingPage>,
    pub(super) extents: CachedExtents,
    pub(super) spare_open: Option<SpareOpen>,
    /// The memory that the extended attributes and the listing use.
    heap_bytes: usize,
}

impl CachedInode {
    pub(super) fn new(metadata: &InodeMetadata) -> Self {
        let empty = || (0, ListingPage { entries: Vec::new(), is_last: true });
        Self {
            attr: metadata.attr.clone(),
            xattrs: metadata.xattrs.iter().map(|name| (name.clone(), None)).collect(),
            dir: metadata.dir,
            inherited: None,
            pages: metadata.dir.is_some_and(|dir| dir.is_empty).then(empty).into_iter().collect(),
            extents: CachedExtents::default(),
            spare_open: None,
            heap_bytes: metadata.xattrs.len() * XATTR_NAME_BYTES_MAX,
        }
    }

    /// Estimates the memory that this cache entry uses.
    pub(super) const fn bytes(&self) -> usize {
        size_of::<Self>() + self.heap_bytes + self.extents.bytes()
    }

    /// Adds the optional parts of the metadata that came with a lease.
    pub(super) fn update(&mut self, metadata: InodeMetadata, age: SettingsAge) {
        if let Some(mut settings) = metadata.inherited {
            // If the response has no rule for reserving space, keep the cached rule. A cached `SessionCredit`
            // rule is valid only briefly and must not be renewed here, so pass `u64::MAX` as the time to make
            // it count as expired.
            settings.space =
                settings.space.or_else(|| self.space_rule(SettingsAge { time: u64::MAX, ..age }));
            self.inherited = Some((settings, age));
        }
        if let Some(map) = metadata.extents {
            self.extents.insert(map.size, map);
        }
    }

    /// Returns the inherited settings if they are still valid. The flag is true if they are also younger than
    /// `UNLEASED_LIFETIME`.
    fn settings(&self, now: SettingsAge) -> Option<(InheritedSettings, bool)> {
        let (settings, age) = self.inherited.filter(|(_, age)| age.generation == now.generation)?;
        Some((settings, now.time < age.time + UNLEASED_LIFETIME))
    }

    pub(super) fn space_rule(&self, now: SettingsAge) -> Option<SpaceRule> {
        let (settings, age) = self.inherited.filter(|(_, age)| age.generation == now.generation)?;
        settings.space.map(|rule| {
            if rule == SpaceRule::SessionCredit && !age.has_credit(now) { SpaceRule::InAdvance } else { rule }
        })
    }

    /// Answers a query about this inode, or returns `None` if the answer is not cached.
    pub(super) fn answer(&self, request: &MountRequest, now: SettingsAge) -> Option<Result<MountResponse>> {
        Some(Ok(match *request {
            MountRequest::Attr(_) => MountResponse::Attr(self.attr.clone()),
            MountRequest::Parent(_) => MountResponse::Ino(self.dir?.parent),
            MountRequest::JobOf(_) => MountResponse::JobOf(self.dir?.job),
            MountRequest::Sharing(_) => MountResponse::Sharing(self.settings(now)?.0.sharing),
            MountRequest::Policy(_) => {
                MountResponse::Policy(self.settings(now).filter(|&(_, is_recent)| is_recent)?.0.policy)
            }
            MountRequest::Xattrs(_) => MountResponse::Names(self.xattrs.keys().cloned().collect()),
            MountRequest::Xattr(_, ref name) => match self.xattrs.get(name) {
                Some(value) => MountResponse::Bytes(value.clone()?),
                None => return Some(Err(Error::new(Kind::NoAttr, "xattr"))),
            },
            MountRequest::Extents { off, len, .. } => {
                MountResponse::Extents(self.extents.get(self.attr.size, off, len)?)
            }
            MountRequest::List { after, max, .. } => MountResponse::Entries(self.list(after, max as usize)?),
            _ => return None,
        }))
    }

    fn list(&self, after: u64, max: usize) -> Option<Vec<Dirent>> {
        let (_, page) = self.pages.range(..=after).next_back()?;
        let rest = &page.entries[page.entries.partition_point(|entry| entry.cookie <= after)..];
        (page.is_last || !rest.is_empty()).then(|| rest[..rest.len().min(max)].to_vec())
    }

    /// Caches the leader's response to a query. The inode must have been leased while the leader answered.
    pub(super) fn remember(&mut self, request: &MountRequest, response: &MountResponse) {
        match (request, response) {
            (MountRequest::Xattr(_, name), MountResponse::Bytes(value)) => {
                self.heap_bytes += value.len();
                self.xattrs.insert(name.clone(), Some(value.clone()));
            }
            (&MountRequest::Extents { off, len, .. }, MountResponse::Extents(map)) => {
                self.extents.insert(off.saturating_add(len), map.clone());
            }
            (&MountRequest::List { after, max, .. }, MountResponse::Entries(entries)) => {
                self.heap_bytes +=
                    entries.iter().map(|entry| size_of::<Dirent>() + entry.name.len()).sum::<usize>();
                let is_last = entries.len() < (max as usize).min(LIST_ENTRIES_MAX);
                self.pages.insert(after, ListingPage { entries: entries.clone(), is_last });
            }
            _ => {}
        }
    }
}
