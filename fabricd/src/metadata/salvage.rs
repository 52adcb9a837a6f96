//! Salvages the readable records of a damaged metadata database, for `kos up --accept-loss`.

use std::fs;
use std::path::Path;

use kos_types::{Error, Result};
use rocksdb::{DB, ReadOptions, WriteBatch};

use super::db::io;
use super::inspect::unmark;
use super::options::options;

/// The size of the write batches in which records are copied.
const BATCH_BYTES: usize = 4 << 20;
/// The number of leading key bits that the search for the end of a damaged range considers. They cover the
/// table prefix, two numbers and the start of a name.
const BITS: usize = 8 * 24;

/// Replaces the database in `dir` with a copy of its readable records, if any are unreadable. The damaged
/// original is retained as `meta.damaged`.
pub(crate) fn salvage(dir: &Path, report: impl Fn(&str)) -> Result<()> {
    unmark(dir)?;
    let tables = match DB::open(&options(), dir) {
        Ok(tables) => tables,
        Err(e) => {
            report(&format!("rebuilding the metadata in {} from its table files: {e}", dir.display()));
            DB::repair(&options(), dir).map_err(io("metadata: repair"))?;
            DB::open(&options(), dir).map_err(io("metadata: open"))?
        }
    };
    let new = dir.with_extension("salvaged");
    let made = copy_readable(&tables, &new)?;
    drop(tables);
    if made == 0 {
        return fs::remove_dir_all(&new).map_err(|e| Error::io("metadata: salvage", &e));
    }
    let old = dir.with_extension("damaged");
    let swap = || {
        if old.exists() {
            fs::remove_dir_all(&old)?;
        }
        fs::rename(dir, &old)?;
        fs::rename(&new, dir)
    };
    swap().map_err(|e| Error::io("metadata: salvage", &e))?;
    let (old, dir) = (old.display(), dir.display());
    report(&format!(
        "{made} parts of the metadata in {dir} could not be read and are lost; \
         the damaged original is kept as {old}"
    ));
    Ok(())
}

/// Copies the readable records to a new database in `new`. Returns the number of damaged ranges that were
/// skipped.
fn copy_readable(tables: &DB, new: &Path) -> Result<u64> {
    if new.exists() {
        fs::remove_dir_all(new).map_err(|e| Error::io("metadata: salvage", &e))?;
    }
    let to = DB::open(&options(), new).map_err(io("metadata: salvage"))?;
    let (mut from, mut damaged, mut batch) = (Vec::new(), 0, WriteBatch::default());
    loop {
        let mut iter = tables.raw_iterator_opt(ReadOptions::default());
        iter.seek(&from);
        while let Some((key, value)) = iter.item() {
            batch.put(key, value);
            from = [key, &[0]].concat();
            if batch.size_in_bytes() > BATCH_BYTES {
                to.write(std::mem::take(&mut batch)).map_err(io("metadata: salvage"))?;
            }
            iter.next();
        }
        if iter.status().is_ok() {
            break;
        }
        damaged += 1;
        match next_readable_key(&from, |key| {
            iter.seek(key);
            iter.status().is_ok()
        }) {
            Some(next) => from = next,
            None => break,
        }
    }
    to.write(batch).map_err(io("metadata: salvage"))?;
    to.flush().map_err(io("metadata: salvage"))?;
    Ok(damaged)
}

/// Searches for the first key after `from` at which `is_readable` succeeds, to a precision of `BITS` bits.
fn next_readable_key(from: &[u8], mut is_readable: impl FnMut(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut key = [0; BITS / 8];
    let len = from.len().min(key.len());
    key[..len].copy_from_slice(&from[..len]);
    // Binary search: start from the highest key, and clear each bit in turn if the resulting key is still
    // after `from` and readable.
    let mut found = None;
    let mut at = [0xff; BITS / 8];
    if is_readable(&at) {
        found = Some(at);
    }
    for bit in 0..BITS {
        let mask = 0x80 >> (bit % 8);
        at[bit / 8] &= !mask;
        if at > key && is_readable(&at) {
            found = Some(at);
        } else {
            at[bit / 8] |= mask;
        }
    }
    found.map(|found| found.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_finds_first_key_after_the_damage() {
        for (from, end) in [(&b"E\0\0\x07"[..], &b"E\0\x01\x02\x03"[..]), (b"a", b"a\x01"), (b"", b"I")] {
            let found = next_readable_key(from, |key| key >= end).expect("something is readable");
            assert!(found.as_slice() >= end && found.starts_with(end), "{found:?} for {end:?}");
            assert!(found[end.len()..].iter().all(|&byte| byte == 0), "{found:?} for {end:?}");
        }
        assert_eq!(next_readable_key(b"a", |_| false), None);
    }
}
