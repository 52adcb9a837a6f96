//! Salvages the readable records of a damaged metadata database, for `kos up --accept-loss`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use kos_types::{Error, Result, ignore_not_found};
use rocksdb::{DB, IteratorMode, ReadOptions, WriteBatch};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::db::io;
use super::epochs::Epochs;
use super::inspect::inspect;
use super::options::options;

/// The size of the write batches in which records are copied.
const BATCH_BYTES: usize = 4 << 20;
/// To find where a damaged database block ends, the salvage code generates keys and tries to seek to each
/// one. This is the minimum length of those keys.
///
/// It covers the leading fields of a metadata key: the table prefix, two numbers and the start of a name.
const KEY_BYTES_MIN: usize = 24;

/// The extension of the directory in which RocksDB repairs a copy of a damaged database.
pub(crate) const SCRATCH: &str = "repairing";

fn failed(e: std::io::Error) -> Error {
    Error::io("metadata: salvage", &e)
}

/// If the database in `dir` is damaged, replaces it with a copy of its readable records. The original is kept
/// unchanged as `meta.damaged`, with a number appended if that name is taken.
///
/// `epochs` is the history by which startup finds the newest mirror. It is written to the copy before the
/// copy is installed, so that a stale mirror cannot look newer after a crash.
pub(super) fn salvage(dir: &Path, epochs: &Epochs, report: impl Fn(&str)) -> Result<()> {
    let opened = inspect(dir.to_owned()).and_then(|found| found.db);
    if opened.is_some_and(|db| db.iterator(IteratorMode::Start).all(|record| record.is_ok())) {
        return Ok(());
    }
    let new = dir.with_extension("salvaged");
    repair_copy(dir, &new, true, &report)?;
    epochs.write(&new)?;
    let old = install(&new, dir).map_err(failed)?;
    report(&format!(
        "repaired the metadata in {}; the damaged original is kept as {}",
        dir.display(),
        old.display()
    ));
    Ok(())
}

/// Creates a database in `to` from the readable records of the one in `dir`, which stays unchanged.
/// `may_link` permits temporary hard links to the original's table files, which saves space.
pub(crate) fn repair_copy(dir: &Path, to: &Path, may_link: bool, report: &dyn Fn(&str)) -> Result<()> {
    // Work on a copy, because RocksDB discards the rest of a damaged log when it opens a database for
    // writing.
    let scratch = to.with_extension(SCRATCH);
    copy_files(dir, &scratch, may_link, report).map_err(failed)?;
    let tables = DB::open(&options(), &scratch).or_else(|e| {
        report(&format!("rebuilding the metadata in {} from its table files: {e}", dir.display()));
        DB::repair(&options(), &scratch).map_err(io("metadata: repair"))?;
        DB::open(&options(), &scratch).map_err(io("metadata: open"))
    })?;
    let lost = copy_readable(&tables, to)?;
    drop(tables);
    if lost > 0 {
        report(&format!("{lost} parts of the metadata in {} could not be read and are lost", dir.display()));
    }
    fs::remove_dir_all(&scratch).map_err(failed)
}

/// Copies the files of a database, each up to its first unreadable sector.
fn copy_files(dir: &Path, to: &Path, may_link: bool, report: &dyn Fn(&str)) -> std::io::Result<()> {
    ignore_not_found(fs::remove_dir_all(to))?;
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        let is_immutable = from.extension().is_some_and(|extension| extension == "sst");
        if !entry.file_type()?.is_file() || may_link && is_immutable && fs::hard_link(&from, &to).is_ok() {
            continue;
        }
        match fs::copy(&from, &to) {
            Err(e) if Errno::from_io_error(&e) == Some(Errno::IO) => {
                report(&format!("only part of {} could be copied: {e}", from.display()))
            }
            copied => _ = copied?,
        }
    }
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
        fs::remove_dir_all(new).map_err(failed)?;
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
        // Resume at the first key after the damaged block. Skip no further, because readable records may lie
        // between this block and the next damaged one.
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
            let epochs = Epochs::default().next(7);
            salvage(&dir, &epochs, |_| ()).expect("salvages");
            assert_eq!(Epochs::read(&dir), Ok(Some(epochs)));
            assert_eq!(readable(), before);
            assert!(root.path().join(original).join("CURRENT").exists());
            fs::remove_dir_all(&dir).expect("removes");
        }
    }

    #[test]
    fn damaged_log_is_kept_unchanged() {
        let root = tempfile::tempdir().expect("a directory");
        let (dir, kept) = (root.path().join("meta"), root.path().join("meta.damaged"));
        let db = DB::open(&options(), &dir).expect("opens");
        (0..100).for_each(|key| db.put([key], [key; 100]).expect("writes"));
        db.flush_wal(true).expect("syncs");
        kos_replication::SyncMarker::create(&dir, 100).expect("a marker");
        drop(db);
        salvage(&dir, &Epochs::default(), |_| ()).expect("nothing to do");
        assert!(!kept.exists());
        let mut names = fs::read_dir(&dir).expect("lists").map(|entry| entry.expect("an entry").file_name());
        let log = names.find(|name| name.to_string_lossy().ends_with(".log")).expect("a log");
        let mut bytes = fs::read(dir.join(&log)).expect("reads");
        bytes[5000] ^= 4;
        fs::write(dir.join(&log), &bytes).expect("writes");
        salvage(&dir, &Epochs::default(), |_| ()).expect("salvages");
        assert!(fs::read(kept.join(&log)).expect("the original") == bytes);
        let db = inspect(dir).and_then(|found| found.db).expect("usable");
        assert_eq!([0, 99].map(|key| db.get([key]).expect("reads").is_some()), [true, false]);
    }
}
