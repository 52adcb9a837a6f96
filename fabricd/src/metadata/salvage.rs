//! Salvages the readable records of a damaged metadata database, for `kos up --accept-loss`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use kos_types::{Error, Result};
use rocksdb::{DB, ReadOptions, WriteBatch};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::db::io;
use super::inspect::unmark;
use super::options::options;

/// The size of the write batches in which records are copied.
const BATCH_BYTES: usize = 4 << 20;
/// To find where a damaged database block ends, the salvage code generates keys and tries to seek to each
/// one. This is the minimum length of those keys.
///
/// It covers the leading fields of a metadata key: the table prefix, two numbers and the start of a name.
const KEY_BYTES_MIN: usize = 24;

/// Repairs the database in `dir` if it has unreadable records, by replacing it with a copy of the readable
/// ones. The damaged original is kept as `meta.damaged`, with a number appended if that name is taken.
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
    let old = install(&new, dir).map_err(|e| Error::io("metadata: salvage", &e))?;
    let (old, dir) = (old.display(), dir.display());
    report(&format!(
        "{made} parts of the metadata in {dir} could not be read and are lost; \
         the damaged original is kept as {old}"
    ));
    Ok(())
}

/// Replaces the database in `dir` with `new`, and returns the path at which the original is kept.
fn install(new: &Path, dir: &Path) -> std::io::Result<PathBuf> {
    let (mut old, mut number) = (dir.with_extension("damaged"), 1);
    while old.exists() {
        number += 1;
        old = dir.with_extension(format!("damaged-{number}"));
    }
    // Swap the two directories atomically, so that a crash cannot leave the node without metadata. Fall back
    // to plain renames if the filesystem does not support that.
    fs::rename(new, &old)?;
    match renameat_with(CWD, &old, CWD, dir, RenameFlags::EXCHANGE) {
        Err(Errno::INVAL | Errno::NOSYS) => {
            fs::rename(&old, new)?;
            fs::rename(dir, &old)?;
            fs::rename(new, dir)?;
        }
        exchanged => exchanged?,
    }
    File::open(dir.join(".."))?.sync_all()?;
    Ok(old)
}

/// Returns the part of a read error that names the file and the offset of the damaged block.
fn damaged_block(error: &rocksdb::Error) -> &str {
    let text: &str = error.as_ref();
    text.split_once(" in ").map_or(text, |(_, block)| block)
}

/// Copies the readable records to a new database in `new`. Returns the number of damaged blocks that were
/// skipped.
fn copy_readable(tables: &DB, new: &Path) -> Result<u64> {
    if new.exists() {
        fs::remove_dir_all(new).map_err(|e| Error::io("metadata: salvage", &e))?;
    }
    let to = DB::open(&options(), new).map_err(io("metadata: salvage"))?;
    let (mut from, mut damaged, mut batch) = (Vec::new(), 0, WriteBatch::default());
    let mut key_bytes = KEY_BYTES_MIN;
    loop {
        let mut iter = tables.raw_iterator_opt(ReadOptions::default());
        iter.seek(&from);
        while let Some((key, value)) = iter.item() {
            batch.put(key, value);
            key_bytes = key_bytes.max(key.len() + 1);
            from = [key, &[0]].concat();
            if batch.size_in_bytes() > BATCH_BYTES {
                to.write(std::mem::take(&mut batch)).map_err(io("metadata: salvage"))?;
            }
            iter.next();
        }
        let Err(error) = iter.status() else { break };
        damaged += 1;
        // Skip only this block. Readable records may lie between it and the next damaged one.
        let is_past = |key: &[u8]| {
            let mut probe = tables.raw_iterator();
            probe.seek(key);
            !probe.status().is_err_and(|other| damaged_block(&other) == damaged_block(&error))
        };
        match first_key_past(&from, key_bytes, is_past) {
            Some(next) => from = next,
            None => break,
        }
    }
    to.write(batch).map_err(io("metadata: salvage"))?;
    to.flush().map_err(io("metadata: salvage"))?;
    Ok(damaged)
}

/// Finds the first key after a damaged block. The `is_past` callback tests whether a key is beyond the block.
/// The search considers only keys that are greater than `from` and at most `len` bytes long.
fn first_key_past(from: &[u8], len: usize, is_past: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let qualifies = |key: &[u8]| key > from && is_past(key);
    // Binary search for the lowest key beyond the damaged block. Start from the highest possible key, and try
    // to clear each bit in turn. Leave a bit cleared if the key is still beyond the block.
    let mut at = vec![0xff; len];
    for bit in 0..8 * len {
        let mask = 0x80 >> (bit % 8);
        at[bit / 8] &= !mask;
        if !qualifies(&at) {
            at[bit / 8] |= mask;
        }
    }
    // A shorter key sorts before its own zero-padded form, so the padding could skip a readable record.
    while at.last() == Some(&0) && qualifies(&at[..at.len() - 1]) {
        at.pop();
    }
    qualifies(&at).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_finds_first_key_after_the_damage() {
        for (from, end) in [(&b"E\0\0\x07"[..], &b"E\0\x01\x02\x03"[..]), (b"a", b"a\x01"), (b"", b"I")] {
            let found = first_key_past(from, KEY_BYTES_MIN, |key| key >= end).expect("something is readable");
            assert_eq!(found, end);
        }
        assert_eq!(first_key_past(b"a", KEY_BYTES_MIN, |_| false), None);
    }

    #[test]
    fn every_readable_record_and_every_original_is_kept() {
        let root = tempfile::tempdir().expect("a directory");
        let dir = root.path().join("meta");
        for (prefix, original) in [(1, "meta.damaged"), (40, "meta.damaged-2")] {
            let key = |number: u16| [vec![b'E'; prefix], number.to_be_bytes().to_vec()].concat();
            let (db, mut rng) = (DB::open(&options(), &dir).expect("opens"), crate::metadata::rng::Rng(7));
            for number in 0..1000 {
                let value: Vec<_> = (0..500).map(|_| rng.below(256) as u8).collect();
                db.put(key(number), value).expect("writes");
            }
            db.flush().expect("flushes");
            let table = dir.join(db.live_files().expect("lists")[0].name.trim_start_matches('/'));
            drop(db);
            let mut bytes = fs::read(&table).expect("reads");
            for at in (50_000..60_000).chain(200_000..400_000).step_by(1000) {
                bytes[at] ^= 4;
            }
            fs::write(&table, bytes).expect("writes");
            let readable = || {
                let db = DB::open_for_read_only(&options(), &dir, false).expect("opens");
                (0..1000).filter(|number| matches!(db.get(key(*number)), Ok(Some(_)))).count()
            };
            let before = readable();
            assert!((400..700).contains(&before), "{before}");
            salvage(&dir, |_| ()).expect("salvages");
            assert_eq!(readable(), before);
            assert!(root.path().join(original).join("CURRENT").exists());
            fs::remove_dir_all(&dir).expect("removes");
        }
    }
}
