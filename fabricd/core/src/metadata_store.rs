//! Defines the interface to the metadata store, which is an ordered key-value store. Also defines `Overlay`,
//! which collects a command's changes in memory until they are written.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cell::RefCell;
use core::ops::Bound;

use kos_types::Result;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// A set of metadata changes: each key's new value, or `None` to delete it.
pub type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Read access to the ordered key-value store that holds the metadata.
pub trait MetadataRead {
    /// Returns the value of `key`, if it exists.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Returns up to `max` pairs with `from <= key < to`, in key order.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>>;

    /// Returns the pair with the highest key in `from..=last`.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>>;

    /// Returns up to `max` pairs whose keys start with `prefix`, in key order.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    fn scan_prefix(&self, prefix: &[u8], max: usize) -> Result<Vec<Pair>> {
        self.scan(prefix, &crate::keys::prefix_end(prefix), max)
    }

    /// Returns the pair with the highest key that starts with `prefix` and is at most `last`.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    fn last_with_prefix(&self, prefix: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        assert!(last.starts_with(prefix), "the bound lies outside of the prefix");
        self.last(prefix, last)
    }

    /// Returns the keys that start with `prefix`, in order. A store may know them without reading their values.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    fn keys(&self, prefix: &[u8]) -> Result<BTreeSet<Vec<u8>>> {
        Ok(self.scan_prefix(prefix, usize::MAX)?.into_iter().map(|(key, _)| key).collect())
    }
}

/// An in-memory metadata store, for tests and simulations.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct InMemoryMetadata(BTreeMap<Vec<u8>, Vec<u8>>);

impl InMemoryMetadata {
    /// Applies a set of changes to the store.
    pub fn write(&mut self, changes: Changes) {
        for (key, value) in changes {
            match value {
                Some(value) => self.0.insert(key, value),
                None => self.0.remove(&key),
            };
        }
    }

    /// Iterates over all pairs in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        self.0.iter()
    }
}

impl MetadataRead for InMemoryMetadata {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        let range = (Bound::Included(from), Bound::Excluded(to));
        Ok(self.0.range::<[u8], _>(range).take(max).map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        let range = (Bound::Included(from), Bound::Included(last));
        Ok(self.0.range::<[u8], _>(range).next_back().map(|(k, v)| (k.clone(), v.clone())))
    }
}

/// A metadata store with unwritten changes layered on top. The changes come either from one command, or from
/// a group of commands that are written together. If a command fails, its overlay is dropped.
#[derive(Debug)]
pub struct Overlay<'a, T> {
    base: &'a T,
    changes: Changes,
    /// The values that were already read from the underlying store. They are cached because a command reads
    /// some keys several times.
    read_cache: RefCell<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
}

impl<'a, T: MetadataRead> Overlay<'a, T> {
    /// Creates an overlay with no changes on top of `base`.
    pub fn new(base: &'a T) -> Self {
        Self { base, changes: Changes::new(), read_cache: RefCell::default() }
    }

    /// Returns the underlying store, without the overlay's changes.
    pub const fn base(&self) -> &T {
        self.base
    }

    /// Returns the value of `key` in the underlying store, ignoring the overlay's changes.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn before(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(value) = self.read_cache.borrow().get(key) {
            return Ok(value.clone());
        }
        let value = self.base.get(key)?;
        self.read_cache.borrow_mut().insert(key.to_vec(), value.clone());
        Ok(value)
    }

    /// Iterates over the changes collected so far.
    pub fn changed(&self) -> impl Iterator<Item = (&Vec<u8>, &Option<Vec<u8>>)> {
        self.changes.iter()
    }

    /// Adds a command's changes to this overlay. Later commands that read through the overlay then see those
    /// changes.
    pub fn merge(&mut self, changes: Changes) {
        self.changes.extend(changes);
    }

    /// Consumes the overlay and returns its changes.
    pub fn into_changes(self) -> Changes {
        self.changes
    }

    /// Sets the value of `key`.
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.changes.insert(key, Some(value));
    }

    /// Deletes `key`, which need not exist.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.changes.insert(key, None);
    }
}

impl<T: MetadataRead> MetadataRead for Overlay<'_, T> {
    fn keys(&self, prefix: &[u8]) -> Result<BTreeSet<Vec<u8>>> {
        let mut keys = self.base.keys(prefix)?;
        for (key, value) in self.changes.range(prefix.to_vec()..crate::keys::prefix_end(prefix)) {
            if value.is_some() {
                keys.insert(key.clone());
            } else {
                keys.remove(key);
            }
        }
        Ok(keys)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.changes.get(key) {
            Some(changed) => Ok(changed.clone()),
            None => self.before(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        let range = (Bound::Included(from), Bound::Excluded(to));
        let changed: Vec<_> = self.changes.range::<[u8], _>(range).collect();
        // Read more than `max` records from the underlying store: one extra record for each change in the
        // overlay. Each change may delete one of the records, and the extra records make up for that.
        let base = self.base.scan(from, to, max.saturating_add(changed.len()))?;
        let mut merged: BTreeMap<Vec<u8>, Vec<u8>> = base.into_iter().collect();
        for (key, value) in changed {
            match value {
                Some(value) => merged.insert(key.clone(), value.clone()),
                None => merged.remove(key),
            };
        }
        Ok(merged.into_iter().take(max).collect())
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        let range = (Bound::Included(from), Bound::Included(last));
        let added = self
            .changes
            .range::<[u8], _>(range)
            .rev()
            .find_map(|(k, v)| v.as_ref().map(|v| (k.clone(), v.clone())));
        let mut upto = last.to_vec();
        let below = loop {
            match self.base.last(from, &upto)? {
                // Skip this key of the underlying store, because the overlay has deleted or overwritten it.
                // Continue the search at the next lower key.
                Some((key, _)) if self.changes.contains_key(&key) => match predecessor(&key) {
                    Some(next) if next.as_slice() >= from => upto = next,
                    _ => break None,
                },
                found => break found,
            }
        };
        Ok(added.max(below))
    }
}

/// Returns the largest key of the same length that sorts before `key`, or `None` if `key` is all zeros.
pub(crate) fn predecessor(key: &[u8]) -> Option<Vec<u8>> {
    let mut out = key.to_vec();
    for byte in out.iter_mut().rev() {
        if *byte > 0 {
            *byte -= 1;
            return Some(out);
        }
        *byte = 0xff;
    }
    None
}
