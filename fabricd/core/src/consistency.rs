//! Verifies the invariants of the metadata, for `kos check` and for tests. The tables must not change meanwhile.
//!
//! Most tables are sorted by inode number, so one merged scan sees all records of an inode together. Memory use
//! grows only with the number of directories, stripes and quota accounts.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::iter::Peekable;

use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::{Attr, FileKind, HOMES, Ino, JOBS, KERNELS, ROOT, Result, StripeId};

use crate::quota::Account;
use crate::record::{Dentry, ExtentLocation, ExtentRecord, Inode, QuotaUsage, Stripe};
use crate::{MetadataRead, Pair, history, keys, read};

/// Receives the results of [`check`]. An error from either method ends the check.
pub trait ConsistencyObserver {
    /// Reports a violated invariant, with the inode that it concerns.
    ///
    /// # Errors
    /// Any.
    fn violation(&mut self, ino: Option<Ino>, what: String) -> Result<()>;

    /// Reports how many inodes have been checked. It is called often.
    ///
    /// # Errors
    /// Any.
    fn progress(&mut self, inodes: u64) -> Result<()>;
}

/// Checks names, link counts, orphans, extents, stripe references, quota sums and counters.
///
/// # Errors
/// `Io` if the metadata cannot be read, or an error of the observer.
pub fn check<T: MetadataRead>(tables: &T, observer: &mut dyn ConsistencyObserver) -> Result<()> {
    let mut checker = Checker {
        tables,
        observer,
        inodes: 0,
        dir_parents: BTreeMap::new(),
        references: BTreeMap::new(),
        usage: BTreeMap::new(),
    };
    checker.inodes()?;
    checker.cycles()?;
    checker.stripes()?;
    checker.quotas()?;
    checker.audit_log()?;
    checker.counters()
}

/// A scan of a table whose keys start with an inode number.
struct InodeTable<'a>(Peekable<Box<dyn Iterator<Item = Result<Pair>> + 'a>>);

impl<'a> InodeTable<'a> {
    fn new<T: MetadataRead>(tables: &'a T, letter: u8) -> Self {
        let records: Box<dyn Iterator<Item = _>> = Box::new(read::records(tables, &[letter]));
        Self(records.peekable())
    }

    /// The inode of the next record. A read error counts as inode 0, so that it is returned first.
    fn next_inode(&mut self) -> Option<Ino> {
        self.0.peek().map(|record| Ino(record.as_ref().map_or(0, |(key, _)| keys::field(key, 1))))
    }

    fn next_of(&mut self, ino: Ino) -> Result<Option<Pair>> {
        if self.next_inode().is_some_and(|next| next <= ino) { self.0.next().transpose() } else { Ok(None) }
    }

    /// Skips the remaining records of an inode, and returns their number.
    fn skip(&mut self, ino: Ino) -> Result<u64> {
        let mut count = 0;
        while self.next_of(ino)?.is_some() {
            count += 1;
        }
        Ok(count)
    }
}

/// How the extents use one stripe.
#[derive(Default)]
struct StripeUse {
    references: u32,
    /// The highest offset in the stripe that an extent reaches, and that extent's file.
    end: (u64, Option<Ino>),
}

struct Checker<'a, T> {
    tables: &'a T,
    observer: &'a mut dyn ConsistencyObserver,
    inodes: u64,
    dir_parents: BTreeMap<Ino, Ino>,
    references: BTreeMap<StripeId, StripeUse>,
    /// The bytes and inodes of each account, without those of nested accounts.
    usage: BTreeMap<Account, (u64, u64)>,
}

fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}

impl<T: MetadataRead> Checker<'_, T> {
    fn require(
        &mut self,
        holds: bool,
        ino: impl Into<Option<Ino>>,
        otherwise: impl FnOnce() -> String,
    ) -> Result<()> {
        if holds {
            self.observer.progress(self.inodes)
        } else {
            self.observer.violation(ino.into(), otherwise())
        }
    }

    /// Reports a record that could not be decoded.
    fn decoded<R>(&mut self, ino: impl Into<Option<Ino>>, record: Result<R>) -> Result<Option<R>> {
        record.map(Some).or_else(|e| {
            self.observer.violation(ino.into(), format!("a record is malformed: {e}")).map(|()| None)
        })
    }

    fn inodes(&mut self) -> Result<()> {
        let mut scans = b"IPDLEOX".map(|letter| InodeTable::new(self.tables, letter));
        while let Some(ino) = scans.iter_mut().filter_map(InodeTable::next_inode).min() {
            let [inodes, back_links, entries, listings, extents, orphans, _attributes] = &mut scans;
            let record = inodes.next_of(ino)?;
            self.inodes += u64::from(record.is_some());
            if let Some((_, value)) = &record
                && let Some(inode) = self.decoded(ino, Inode::decode(ino, value))?
            {
                let names = self.names(&inode.attr, back_links)?;
                let subdirs = self.entries(&inode, entries, listings.skip(ino)?)?;
                self.link_count(&inode.attr, names, subdirs, orphans.skip(ino)? > 0)?;
                self.extents(&inode.attr, extents)?;
                for account in [Account::User(inode.attr.uid), Account::Tree(inode.tree)] {
                    add_usage(&mut self.usage, account, (inode.attr.bytes, 1));
                }
            }
            let others = scans.iter_mut().map(|scan| scan.skip(ino)).sum::<Result<u64>>()?;
            self.require(record.is_some(), ino, || {
                format!("the inode is missing, but {others} records belong to it")
            })?;
        }
        Ok(())
    }

    /// Checks an inode's back links, and returns the number of its names.
    fn names(&mut self, attr: &Attr, back_links: &mut InodeTable<'_>) -> Result<u32> {
        let mut names = u32::from([ROOT, JOBS, KERNELS, HOMES].contains(&attr.ino));
        while let Some((key, _)) = back_links.next_of(attr.ino)? {
            let (parent, name) = (Ino(keys::field(&key, 9)), key.get(17..).unwrap_or_default());
            let entry = self.tables.get(&keys::dentry(parent, name))?;
            let is_named =
                entry.is_some_and(|entry| Dentry::decode(&entry).is_ok_and(|entry| entry.ino == attr.ino));
            self.require(is_named, attr.ino, || format!("the name {} has no directory entry", quoted(name)))?;
            self.dir_parents.extend((attr.kind == FileKind::Dir).then_some((attr.ino, parent)));
            names += 1;
        }
        Ok(names)
    }

    /// Checks the entries of a directory with `listed` readdir positions. Returns the number of subdirectories.
    fn entries(&mut self, dir: &Inode, entries: &mut InodeTable<'_>, listed: u64) -> Result<u32> {
        let (ino, mut count, mut subdirs) = (dir.attr.ino, 0, 0);
        while let Some((key, value)) = entries.next_of(ino)? {
            count += 1;
            let Some(entry) = self.decoded(ino, Dentry::decode(&value))? else { continue };
            let name = key.get(9..).unwrap_or_default();
            let listing = self.tables.get(&keys::listing(ino, entry.cookie))?;
            let is_listed =
                listing.is_some_and(|listing| read::decode_listing(&listing) == Ok((entry.ino, name)));
            self.require(is_listed, ino, || format!("the entry {} is not listed", quoted(name)))?;
            let has_back_link = self.tables.get(&keys::back_link(entry.ino, ino, name))?.is_some();
            self.require(has_back_link, ino, || format!("the entry {} has no back link", quoted(name)))?;
            // The child's own check reports a missing or malformed inode.
            let child =
                self.tables.get(&keys::inode(entry.ino))?.map(|child| Inode::decode(entry.ino, &child));
            let Some(Ok(child)) = child else { continue };
            subdirs += u32::from(child.attr.kind == FileKind::Dir);
            let enclosing =
                if child.tree == entry.ino { self.enclosing_quota(child.tree)? } else { child.tree };
            // The two exceptions are those of `quota::counting`.
            let is_charged = enclosing == dir.tree
                || child.attr.kind != FileKind::Dir && child.attr.nlink > 1
                || self.tables.get(&keys::backlog(keys::BACKLOG_DIRS, ino.0))?.is_some();
            self.require(is_charged, entry.ino, || "it counts against the wrong directory quota".into())?;
        }
        self.require(count == listed, ino, || {
            format!("the directory has {count} entries, but lists {listed}")
        })?;
        let may_have_entries = dir.attr.kind == FileKind::Dir && dir.attr.nlink > 0;
        self.require(count == 0 || may_have_entries, ino, || {
            "it has entries, but is deleted or not a directory".into()
        })?;
        Ok(subdirs)
    }

    /// Returns the directory whose quota contains that of `dir`, or inode 0.
    fn enclosing_quota(&self, dir: Ino) -> Result<Ino> {
        // `quotas` reports a missing or malformed account.
        let usage = self.tables.get(&keys::tree(dir))?.and_then(|usage| QuotaUsage::decode(&usage).ok());
        Ok(usage.unwrap_or_default().parent)
    }

    fn link_count(&mut self, attr: &Attr, names: u32, subdirs: u32, is_orphan: bool) -> Result<()> {
        let (&Attr { ino, nlink, .. }, is_dir) = (attr, attr.kind == FileKind::Dir);
        let links = if is_dir && names > 0 { 2 + subdirs } else { names };
        self.require(!is_dir || names <= 1, ino, || format!("the directory has {names} names"))?;
        self.require(nlink == links, ino, || format!("the link count is {nlink}, but should be {links}"))?;
        self.require(names > 0 || is_orphan, ino, || {
            "it has no name, but is not listed as an orphan".into()
        })?;
        self.require(names == 0 || !is_orphan, ino, || "it has a name, but is listed as an orphan".into())
    }

    fn extents(&mut self, attr: &Attr, extents: &mut InodeTable<'_>) -> Result<()> {
        let (ino, mut end, mut bytes) = (attr.ino, 0, 0_u64);
        while let Some((key, value)) = extents.next_of(ino)? {
            let Some(extent) = self.decoded(ino, ExtentRecord::decode(&value))? else { continue };
            let off = keys::field(&key, 9);
            self.require(off >= end, ino, || format!("the extent at {off} overlaps the one before it"))?;
            (end, bytes) = (off.saturating_add(extent.len), bytes.saturating_add(extent.len));
            let fits = attr.kind == FileKind::File
                && extent.len > 0
                && (end <= attr.size || crate::truncation::is_unfinished(self.tables, ino)?);
            self.require(fits, ino, || format!("the extent at {off} is empty or outside the file"))?;
            self.count_reference(ino, &extent)?;
        }
        self.require(bytes == attr.bytes, ino, || {
            format!("the extents hold {bytes} bytes, but the inode records {}", attr.bytes)
        })
    }

    fn count_reference(&mut self, ino: Ino, extent: &ExtentRecord) -> Result<()> {
        let is_valid = match &extent.location {
            ExtentLocation::Stripe(id, at) => {
                let used = self.references.entry(*id).or_default();
                used.references += 1;
                used.end = used.end.max((at.saturating_add(extent.len), Some(ino)));
                true
            }
            ExtentLocation::Inline(data) => data.len() as u64 == extent.len && data.len() <= INLINE_BYTES_MAX,
        };
        self.require(is_valid, ino, || "an inline extent has the wrong length".into())
    }

    fn cycles(&mut self) -> Result<()> {
        // Each walk removes the directories that it visits, so no directory is visited twice.
        while let Some((first, mut above)) = self.dir_parents.pop_first() {
            let mut walk = alloc::vec![first];
            while let Some(next) = self.dir_parents.remove(&above) {
                walk.push(above);
                above = next;
            }
            self.require(!walk.contains(&above), above, || "the directory is its own ancestor".into())?;
        }
        Ok(())
    }

    fn stripes(&mut self) -> Result<()> {
        for record in read::records(self.tables, &[keys::HISTORY, keys::EXTENTS].concat()) {
            let (key, value) = record?;
            let ino = Ino(keys::field(keys::original_key(&key), 1));
            if let Some(extent) = self.decoded(ino, ExtentRecord::decode(&value))? {
                self.count_reference(ino, &extent)?;
            }
        }
        for record in read::records(self.tables, b"G") {
            let id = keys::field(&record?.0, 9);
            let file = self.references.get(&StripeId(id)).and_then(|used| used.end.1);
            self.require(file.is_none(), file, || format!("stripe {id:#x} is in use, but awaits deletion"))?;
        }
        for record in read::records(self.tables, keys::STRIPES) {
            let (key, value) = record?;
            let id = keys::field(&key, 1);
            let StripeUse { references, end: (end, file) } =
                self.references.remove(&StripeId(id)).unwrap_or_default();
            let Some(Stripe { refs, len, .. }) = self.decoded(file, Stripe::decode(&value))? else {
                continue;
            };
            self.require(refs == references && refs > 0, file, || {
                format!("stripe {id:#x} has {references} references, but records {refs}")
            })?;
            self.require(end <= len, file, || format!("an extent reaches past the end of stripe {id:#x}"))?;
        }
        for (id, used) in core::mem::take(&mut self.references) {
            self.observer.violation(used.end.1, format!("stripe {:#x} has no record", id.0))?;
        }
        Ok(())
    }

    fn quotas(&mut self) -> Result<()> {
        self.usage.remove(&Account::Tree(Ino(0)));
        let mut sums = self.usage.clone();
        for (&account, &own) in &self.usage {
            let Account::Tree(mut dir) = account else { continue };
            // The bound ends a cycle of accounts.
            for _ in 0..self.usage.len() {
                dir = self.enclosing_quota(dir)?;
                if dir == Ino(0) {
                    break;
                }
                add_usage(&mut sums, Account::Tree(dir), own);
            }
        }
        for record in read::records(self.tables, b"Q").chain(read::records(self.tables, b"U")) {
            let (key, value) = record?;
            let id = keys::field(&key, 1);
            let account = if key[0] == b'Q' { Account::User(id as u32) } else { Account::Tree(Ino(id)) };
            if let Some(recorded) = self.decoded(None, QuotaUsage::decode(&value))? {
                self.compare_usage(account, sums.remove(&account).unwrap_or_default(), &recorded)?;
            }
        }
        sums.into_iter()
            .try_for_each(|(account, sum)| self.compare_usage(account, sum, &QuotaUsage::default()))
    }

    fn audit_log(&mut self) -> Result<()> {
        for record in read::records(self.tables, keys::AUDIT) {
            let is_valid = crate::admin::audit_line(&record?.1).is_some();
            self.require(is_valid, None, || "an audit record is malformed".into())?;
        }
        Ok(())
    }

    fn compare_usage(
        &mut self,
        account: Account,
        (bytes, inodes): (u64, u64),
        recorded: &QuotaUsage,
    ) -> Result<()> {
        let (dir, name) = match account {
            Account::User(uid) => (None, format!("user {uid}")),
            Account::Tree(dir) => (Some(dir), "the directory".into()),
        };
        self.require((bytes, inodes) == (recorded.bytes, recorded.inodes), dir, || {
            format!(
                "{name} has {bytes} bytes in {inodes} inodes, but the quota account records {} in {}",
                recorded.bytes, recorded.inodes
            )
        })
    }

    fn counters(&mut self) -> Result<()> {
        let (state, inodes) = (read::state(self.tables)?, self.inodes);
        self.require(state.inodes == inodes, None, || {
            format!("there are {inodes} inodes, but the counter says {}", state.inodes)
        })?;
        let newest = history::records(self.tables)?.iter().map(|(_, snapshot)| snapshot.seq).max();
        self.require(state.snapshot == newest, None, || "the counter of the newest snapshot is wrong".into())
    }
}

fn add_usage(sums: &mut BTreeMap<Account, (u64, u64)>, account: Account, (bytes, inodes): (u64, u64)) {
    let sum = sums.entry(account).or_default();
    *sum = (sum.0.saturating_add(bytes), sum.1 + inodes);
}
