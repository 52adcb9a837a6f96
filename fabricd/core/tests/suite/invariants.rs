//! The invariants that the metadata must satisfy after every command.

use std::collections::{BTreeMap, BTreeSet};

use kos_core::consistency::{self, ConsistencyObserver};
use kos_core::quota::Account;
use kos_core::record::{
    Dentry, ExtentLocation, ExtentRecord, Inode, QuotaUsage, SnapshotRecord, StateRecord, Stripe,
};
use kos_core::{InMemoryMetadata, keys};
use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::{FileKind, HOMES, Ino, JOBS, KERNELS, ROOT, Result, Seq, StripeId};

/// All metadata records, decoded and grouped by table.
#[derive(Default)]
struct DecodedMetadata {
    state: StateRecord,
    inodes: BTreeMap<Ino, Inode>,
    dentries: BTreeMap<(Ino, Vec<u8>), Dentry>,
    /// The inode and name at each readdir position of each directory.
    listings: BTreeMap<(Ino, u64), (Ino, Vec<u8>)>,
    back_links: BTreeSet<(Ino, Ino, Vec<u8>)>,
    extents: BTreeMap<(Ino, u64), ExtentRecord>,
    stripes: BTreeMap<StripeId, Stripe>,
    garbage: BTreeMap<(StripeId, u64), Stripe>,
    /// The orphan inodes. For a file that never had a name, the value is the directory in which it was
    /// created.
    orphans: BTreeMap<Ino, Option<Ino>>,
    with_xattrs: BTreeSet<Ino>,
    births: Vec<Seq>,
    usage: BTreeMap<Account, QuotaUsage>,
    tombstones: BTreeSet<StripeId>,
    /// The files whose truncation is in the backlog.
    truncating: BTreeSet<Ino>,
    snapshots: Vec<SnapshotRecord>,
    /// The old record versions that are kept for snapshots. Each item is `(commit that wrote it, commit that
    /// replaced it, referenced stripe)`.
    history: Vec<(Seq, Seq, Option<StripeId>)>,
}

fn le(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"))
}

fn stripe_of(extent: &ExtentRecord) -> Option<StripeId> {
    match extent.location {
        ExtentLocation::Stripe(id, _) => Some(id),
        ExtentLocation::Inline(_) => None,
    }
}

impl DecodedMetadata {
    fn of(tables: &InMemoryMetadata) -> Self {
        let mut all = Self::default();
        for (key, value) in tables.iter() {
            all.add(key, value);
        }
        all
    }

    fn add(&mut self, key: &[u8], value: &[u8]) {
        let (first, second) = (keys::field(key, 1), keys::field(key, 9));
        let ino = Ino(first);
        if b"IDLPEXS".contains(&key[0]) {
            self.births.push(Seq(le(value)));
        }
        match key[0] {
            b'M' => self.state = StateRecord::decode(value).expect("state"),
            b'I' => drop(self.inodes.insert(ino, Inode::decode(ino, value).expect("inode"))),
            b'D' => {
                self.dentries.insert((ino, key[9..].into()), Dentry::decode(value).expect("dentry"));
            }
            b'L' => drop(self.listings.insert((ino, second), (Ino(le(&value[8..])), value[16..].into()))),
            b'P' => drop(self.back_links.insert((ino, Ino(second), key[17..].into()))),
            b'E' => {
                self.extents.insert((ino, second), ExtentRecord::decode(value).expect("extent"));
            }
            b'S' => drop(self.stripes.insert(StripeId(first), Stripe::decode(value).expect("stripe"))),
            b'G' => {
                self.garbage.insert((StripeId(second), first), Stripe::decode(value).expect("garbage"));
            }
            b'O' => {
                assert!(matches!(value.len(), 0 | 8), "an orphan of {value:?}");
                self.orphans.insert(ino, (!value.is_empty()).then(|| Ino(keys::field(value, 0))));
            }
            b'Y' if key.starts_with(keys::AUDIT) => assert!(kos_core::admin::audit_line(value).is_some()),
            // The job tables are checked in job.rs.
            b'B' if key.starts_with(keys::BACKLOG_TRUNCATIONS) => {
                self.truncating.insert(Ino(keys::field(key, 2)));
            }
            b'B' | b'J' | b'W' | b'Y' | b'Z' => (),
            b'X' => drop(self.with_xattrs.insert(ino)),
            b'Q' => {
                self.usage.insert(Account::User(first as u32), QuotaUsage::decode(value).expect("usage"));
            }
            b'U' => {
                self.usage.insert(Account::Tree(ino), QuotaUsage::decode(value).expect("usage"));
            }
            b'T' => drop(self.tombstones.insert(StripeId(first))),
            b'V' => self.snapshots.push(SnapshotRecord::decode(value).expect("snapshot")),
            b'H' => {
                let extent = (key[1] == b'E').then(|| ExtentRecord::decode(value).expect("old extent"));
                let (birth, death) = (Seq(le(value)), keys::death(key));
                self.history.push((birth, death, extent.and_then(|extent| stripe_of(&extent))));
            }
            b'C' | b'K' | b'F' => (),
            other => panic!("unknown table {other}"),
        }
    }

    fn counters(&self) {
        assert_eq!(self.state.inodes, self.inodes.len() as u64, "State.inodes");
        let last = self.snapshots.iter().map(|snapshot| snapshot.seq).max();
        assert_eq!(self.state.snapshot, last, "State.snapshot");
        for (birth, death, _) in &self.history {
            assert!(birth < death && *death <= self.state.seq, "an old record of {birth:?} to {death:?}");
        }
        let newest = self.births.iter().max().expect("the root at least");
        assert!(*newest <= self.state.seq, "a record of {newest:?} in {:?}", self.state.seq);
        let nameless: BTreeSet<Ino> =
            self.inodes.values().filter(|inode| inode.attr.nlink == 0).map(|inode| inode.attr.ino).collect();
        assert!(self.orphans.keys().eq(&nameless), "orphans {:?}, without a name {nameless:?}", self.orphans);
        for (ino, dir) in self.orphans.iter().filter_map(|(ino, dir)| Some((ino, (*dir)?))) {
            assert_eq!(self.inodes[ino].attr.kind, FileKind::File, "{ino:?} was made without a name");
            let kind = self.inodes.get(&dir).map_or(FileKind::Dir, |dir| dir.attr.kind);
            assert_eq!(kind, FileKind::Dir, "{ino:?} was made in {dir:?}");
        }
        assert!(self.with_xattrs.iter().all(|ino| self.inodes.contains_key(ino)), "attributes of no inode");
    }

    fn names(&self) {
        let (mut names, mut subdirs) = (BTreeMap::<Ino, u32>::new(), BTreeMap::<Ino, u32>::new());
        for ((parent, name), dentry) in &self.dentries {
            let what = format!("{name:?} in {parent:?}");
            let inode = self.inodes.get(&dentry.ino).unwrap_or_else(|| panic!("{what} names no inode"));
            let dir = self.inodes.get(parent).unwrap_or_else(|| panic!("{what}: no directory"));
            assert_eq!(dir.attr.kind, FileKind::Dir, "{what}");
            let listed = self.listings.get(&(*parent, dentry.cookie));
            assert_eq!(listed, Some(&(dentry.ino, name.clone())), "listing of {what}");
            assert!(self.back_links.contains(&(dentry.ino, *parent, name.clone())), "back link of {what}");
            *names.entry(dentry.ino).or_default() += 1;
            *subdirs.entry(*parent).or_default() += u32::from(inode.attr.kind == FileKind::Dir);
        }
        assert_eq!(self.listings.len(), self.dentries.len(), "listings and dentries");
        assert_eq!(self.back_links.len(), self.dentries.len(), "back links and dentries");
        for (ino, inode) in &self.inodes {
            let names =
                names.get(ino).copied().unwrap_or(0) + u32::from([ROOT, JOBS, KERNELS, HOMES].contains(ino));
            let links = match (inode.attr.kind, names) {
                (FileKind::Dir, 1) => 2 + subdirs.get(ino).copied().unwrap_or(0),
                (FileKind::Dir, 2..) => panic!("{ino:?}: a directory with {names} names"),
                _ => names,
            };
            assert_eq!(inode.attr.nlink, links, "links of {ino:?}");
        }
        self.no_cycles();
    }

    fn accounts(&self) {
        let mut counted = BTreeMap::<Account, (u64, u64)>::new();
        for inode in self.inodes.values() {
            let around = |tree: &Ino| {
                let usage =
                    self.usage.get(&Account::Tree(*tree)).unwrap_or_else(|| panic!("no tree {tree:?}"));
                Some(usage.parent).filter(|&up| up != Ino(0))
            };
            let trees = std::iter::successors(Some(inode.tree).filter(|&tree| tree != Ino(0)), around);
            for account in trees.map(Account::Tree).chain([Account::User(inode.attr.uid)]) {
                let (bytes, inodes) = counted.entry(account).or_default();
                *bytes += inode.attr.bytes;
                *inodes += 1;
            }
        }
        let kept = self.usage.iter().filter(|(_, u)| u.inodes > 0 || !u.is_limited());
        assert!(kept.map(|(&a, u)| (a, (u.bytes, u.inodes))).eq(counted), "usage: {:?}", self.usage);
        // Check that each inode counts against the same directory quota as its parent. A directory with its
        // own quota is the exception. Its quota must be nested in the quota that applies to the parent.
        for ((parent, _), dentry) in &self.dentries {
            let (dir, inode) = (&self.inodes[parent], &self.inodes[&dentry.ino]);
            let own = self.usage.get(&Account::Tree(dentry.ino)).filter(|_| inode.tree == dentry.ino);
            assert_eq!(own.map_or(inode.tree, |own| own.parent), dir.tree, "the tree of {:?}", dentry.ino);
        }
    }

    fn no_cycles(&self) {
        let parents: BTreeMap<Ino, Ino> = self.back_links.iter().map(|link| (link.0, link.1)).collect();
        for ino in self.inodes.keys() {
            let up = std::iter::successors(Some(*ino), |at| parents.get(at).copied());
            assert!(up.take(self.inodes.len() + 1).count() <= self.inodes.len(), "{ino:?} is in a ring");
        }
    }

    fn extents(&self) {
        let mut refs: BTreeMap<StripeId, u32> = BTreeMap::new();
        let mut mapped: BTreeMap<Ino, (u64, u64)> = BTreeMap::new();
        for ((ino, off), extent) in &self.extents {
            let inode = self.inodes.get(ino).unwrap_or_else(|| panic!("an extent of {ino:?}, which is gone"));
            let (end, bytes) = mapped.entry(*ino).or_default();
            assert_eq!(inode.attr.kind, FileKind::File, "{ino:?}");
            assert!(extent.len > 0, "{ino:?}: {extent:?} at {off}");
            match &extent.location {
                ExtentLocation::Stripe(id, at) => {
                    let stripe = self.stripes.get(id).unwrap_or_else(|| panic!("{extent:?}: no stripe"));
                    assert!(at + extent.len <= stripe.len, "{extent:?} in {stripe:?}");
                    *refs.entry(*id).or_default() += 1;
                }
                ExtentLocation::Inline(bytes) => {
                    assert!(
                        bytes.len() as u64 == extent.len && bytes.len() <= INLINE_BYTES_MAX,
                        "{extent:?}"
                    );
                }
            }
            assert!(*off >= *end, "{ino:?}: {extent:?} at {off} overlaps the one before");
            *end = off + extent.len;
            *bytes += extent.len;
            assert!(
                *end <= inode.attr.size || self.truncating.contains(ino),
                "{ino:?}: {extent:?} at {off}, size {}",
                inode.attr.size
            );
        }
        for (.., stripe) in &self.history {
            if let Some(stripe) = stripe {
                *refs.entry(*stripe).or_default() += 1;
            }
        }
        for (ino, inode) in &self.inodes {
            assert_eq!(inode.attr.bytes, mapped.get(ino).map_or(0, |m| m.1), "bytes of {ino:?}");
        }
        let counted: BTreeMap<StripeId, u32> = self.stripes.iter().map(|(&id, s)| (id, s.refs)).collect();
        assert_eq!(counted, refs, "references of stripes");
        assert!(self.tombstones.iter().all(|id| !self.stripes.contains_key(id)), "tombstone of live stripe");
        let mut dead: Vec<StripeId> = self.garbage.keys().map(|&(id, _)| id).collect();
        assert!(dead.iter().all(|id| !self.stripes.contains_key(id)), "a stripe is dead and alive");
        dead.dedup();
        assert_eq!(dead.len(), self.garbage.len(), "a stripe died twice");
    }
}

/// Panics if the metadata keeps an old record version that no snapshot needs. Call this after `Op::Prune` has
/// scanned all old versions.
pub(crate) fn check_pruned(tables: &InMemoryMetadata) {
    let all = DecodedMetadata::of(tables);
    for (birth, death, _) in &all.history {
        let held = all.snapshots.iter().any(|s| *birth <= s.seq && s.seq < *death);
        assert!(held, "a record of {birth:?} to {death:?} is held by nobody");
    }
}

struct Collected(Vec<String>);

impl ConsistencyObserver for Collected {
    fn violation(&mut self, _: Option<Ino>, what: String) -> Result<()> {
        self.0.push(what);
        Ok(())
    }

    fn progress(&mut self, _: u64) -> Result<()> {
        Ok(())
    }
}

/// Returns what `kos check` would report.
pub(crate) fn violations(tables: &InMemoryMetadata) -> Vec<String> {
    let mut found = Collected(Vec::new());
    consistency::check(tables, &mut found).expect("the check completes");
    found.0
}

/// Panics if the metadata violates any invariant.
pub(crate) fn check(tables: &InMemoryMetadata) {
    let all = DecodedMetadata::of(tables);
    all.counters();
    all.accounts();
    all.names();
    all.extents();
    assert_eq!(violations(tables), [""; 0], "the checker reports a problem in valid metadata");
}
