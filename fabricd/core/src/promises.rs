//! Finds the storage policies that apply to an extent: that of the live file, and that of the file in each
//! snapshot that contains the extent.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use kos_types::{Geometry, Ino, Policy, Result, Seq, StripeId};

use crate::policy::{self, DEPTH_MAX};
use crate::read_ahead::ReadAhead;
use crate::record::{ExtentLocation, ExtentRecord, Inode, birth};
use crate::{MetadataRead, SnapshotView, attributes, extents, history, keys, read};

/// The maximum number of directories whose last change or settings are remembered.
const DIRS_MAX: usize = 64 << 10;

/// An extent whose data is in a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StripedExtent {
    pub ino: Ino,
    pub off: u64,
    pub len: u64,
    pub stripe: StripeId,
    pub birth: Seq,
    /// The change that removed the extent from the live file. It is set if only snapshots have the extent.
    pub death: Option<Seq>,
}

impl StripedExtent {
    /// Decodes a live or preserved extent record. Returns `None` for inline data.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Option<Self>> {
        let ExtentRecord { birth, len, location: ExtentLocation::Stripe(stripe, _) } =
            ExtentRecord::decode(value)?
        else {
            return Ok(None);
        };
        let death = key.starts_with(keys::HISTORY).then(|| keys::death(key));
        let key = if death.is_some() { keys::original_key(key) } else { key };
        Ok(Some(Self { ino: Ino(keys::field(key, 1)), off: keys::field(key, 9), len, stripe, birth, death }))
    }
}

/// Returns the distinct erasure codes that attributes specify, also in snapshots.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn chosen_codes<T: MetadataRead>(tables: &T) -> Result<Vec<Geometry>> {
    let mut codes = Vec::new();
    for record in read::records(tables, b"X").chain(read::records(tables, b"HX")) {
        let (key, value) = record?;
        let key = if key.starts_with(keys::HISTORY) { keys::original_key(&key) } else { &key };
        if keys::xattr_name(key) == Some(policy::EC) {
            let code = attributes::geometry(read::payload(&value)?)?;
            codes.extend((!codes.contains(&code)).then_some(code));
        }
    }
    Ok(codes)
}

/// Resolves policies during one scan of the extents, which should visit each file's extents in a row.
#[derive(Debug)]
pub struct Promises<'a, T> {
    tables: &'a T,
    /// The same tables, for the records of the files themselves.
    files: ReadAhead<'a, T>,
    default: Geometry,
    /// The view number and the sequence number of each snapshot.
    snapshots: Vec<(u64, Seq)>,
    /// For some directories, the last change to the names or attributes of the directory or an ancestor.
    dir_changes: BTreeMap<Ino, Seq>,
    /// True if the tables cannot change during the scan, so that `dir_settings` stays valid.
    is_frozen: bool,
    /// The settings of some directories, in any view.
    dir_settings: BTreeMap<Ino, policy::PolicySettings>,
    /// The file that was examined last, with the last change that could have affected its policy.
    file: Option<(Ino, Seq)>,
    /// That file's policy in each view that was needed so far.
    policies: BTreeMap<u64, Option<Policy>>,
}

impl<'a, T: MetadataRead> Promises<'a, T> {
    /// `default` is the erasure code of files whose attributes specify none.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn new(tables: &'a T, default: Geometry) -> Result<Self> {
        let snapshots =
            history::records(tables)?.into_iter().map(|(view, record)| (view, record.seq)).collect();
        Ok(Self {
            tables,
            files: ReadAhead::new(tables, false),
            default,
            snapshots,
            dir_changes: BTreeMap::new(),
            is_frozen: false,
            dir_settings: BTreeMap::new(),
            file: None,
            policies: BTreeMap::new(),
        })
    }

    /// Declares that the tables cannot change, which saves most lookups for each file.
    #[must_use]
    pub fn frozen(self) -> Self {
        Self { is_frozen: true, files: ReadAhead::new(self.tables, true), ..self }
    }

    /// Returns each view that contains the extent, with the file's policy in that view. View 0 is the live
    /// filesystem. Deleted files, and files in cache or upstream directories, promise nothing and are omitted.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read, or `Stale` if a snapshot was deleted meanwhile.
    pub fn of(&mut self, extent: &StripedExtent) -> Result<Vec<(u64, Policy)>> {
        let changed = match self.file {
            Some((ino, changed)) if ino == extent.ino => changed,
            previous => {
                if previous.is_some_and(|(ino, _)| ino > extent.ino) {
                    // Another pass over the extents has begun.
                    self.files = ReadAhead::new(self.tables, self.is_frozen);
                }
                self.policies.clear();
                if self.snapshots.is_empty() { Seq(0) } else { self.last_change(extent.ino)? }
            }
        };
        self.file = Some((extent.ino, changed));
        let contains = |seq: Seq| extent.birth <= seq && extent.death.is_none_or(|death| seq < death);
        let mut found = Vec::new();
        for index in 0..=self.snapshots.len() {
            let (view, seq) = index.checked_sub(1).map_or((0, Seq(u64::MAX)), |index| self.snapshots[index]);
            if !contains(seq) {
                continue;
            }
            // A snapshot that is newer than the last change has the live policy, which saves most lookups.
            let source = if seq >= changed { 0 } else { view };
            let policy = match self.policies.get(&source) {
                Some(&known) => known,
                None => self.policy_in(source, extent.ino)?,
            };
            self.policies.insert(source, policy);
            found.extend(policy.map(|policy| (view, policy)));
        }
        Ok(found)
    }

    /// Returns the policy that a replacement for `stripe` must meet in a range of a file, or `None` if nothing is
    /// promised. Recoding changes all versions of the range, and must make none of them less safe.
    ///
    /// # Errors
    /// The errors of [`Self::of`].
    pub fn for_recoding(&mut self, ino: Ino, range: (u64, u64), stripe: StripeId) -> Result<Option<Policy>> {
        let mut policies = Vec::new();
        for (key, value) in extents::recoded_records(self.tables, ino, range, stripe)? {
            if let Some(version) = StripedExtent::decode(&key, &value)? {
                policies.extend(self.of(&version)?);
            }
        }
        Ok(policies.into_iter().map(|(_, policy)| policy).reduce(Policy::safest))
    }

    fn policy_in(&mut self, view: u64, ino: Ino) -> Result<Option<Policy>> {
        let tables = SnapshotView::for_inode(self.tables, ino.in_view(view))?;
        let files = SnapshotView::for_inode(&self.files, ino.in_view(view))?;
        let Some(record) = files.get(&keys::inode(ino))? else { return Ok(None) };
        let attr = Inode::decode(ino, &record)?.attr;
        if attr.nlink == 0 || attr.is_evictable() {
            return Ok(None);
        }
        if !self.is_frozen || self.dir_settings.len() > DIRS_MAX {
            self.dir_settings.clear();
        }
        let of_dir = |dir: Ino| {
            let known = self.dir_settings.get(&dir.in_view(view)).copied();
            known
                .map_or_else(|| policy::effective_settings(&tables, dir), Ok)
                .inspect(|&found| _ = self.dir_settings.insert(dir.in_view(view), found))
        };
        policy::effective_settings_with(&files, ino, of_dir)?.policy(self.default).map(Some)
    }

    /// Returns the last change to the names or attributes of a file or its ancestors.
    fn last_change(&mut self, file: Ino) -> Result<Seq> {
        if self.dir_changes.len() > DIRS_MAX {
            self.dir_changes.clear();
        }
        let mut last = last_own_change(&self.files, file)?;
        for parent in read::parents(&self.files, file)? {
            let (mut unknown, mut above) = (vec![parent], Seq(0));
            while let Some(&dir) = unknown.last().filter(|_| unknown.len() < DEPTH_MAX) {
                if let Some(&known) = self.dir_changes.get(&dir) {
                    above = known;
                    unknown.pop();
                    break;
                }
                let Some(up) = read::any_parent(self.tables, dir)? else { break };
                unknown.push(up);
            }
            for dir in unknown.into_iter().rev() {
                above = above.max(last_own_change(self.tables, dir)?);
                self.dir_changes.insert(dir, above);
            }
            last = last.max(above);
        }
        Ok(last)
    }
}

fn last_own_change<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Seq> {
    let mut last = Seq(0);
    for prefix in [keys::back_links(ino), keys::xattrs(ino)] {
        for record in read::records(tables, &prefix) {
            last = last.max(birth(&record?.1)?);
        }
        for record in read::records(tables, &[keys::HISTORY, &prefix].concat()) {
            last = last.max(keys::death(&record?.0));
        }
    }
    Ok(last)
}
