//! The file format of a metadata backup. A header line is followed by LZ4-compressed blocks. Each block
//! starts with its original length, its compressed length and a checksum.
//!
//! - The first block holds extra files, such as the cluster's keys and member list.
//! - The following blocks hold the database's key-value records.
//! - An empty block marks the end.
//!
//! Records are sorted by key. An incremental backup names a full backup, its base, in its header line. It
//! holds only the records that differ from the base, and a marker for each deleted record.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use kos_code::checksum;
use kos_core::record::StateRecord;
use kos_core::{Pair, keys};
use kos_rpc::backups::{self, Backup};
use kos_types::{Error, Kind, Result, Seq, ignore_not_found};
use lz4_flex::block;
use rocksdb::{DB, WriteBatch, WriteOptions};
use rustix::rand::{GetRandomFlags, getrandom};

use super::db::{self, MetadataStore};
use super::epochs::Epochs;
use super::inspect;
use super::options::options;
use super::record_cache::Change;

/// The header line of a full backup. Increment its number whenever the format changes.
const HEADER: &[u8] = b"kosfs tables, format 1\n";
/// The target size of a block before compression. A block ends with the record that reaches this size, so it
/// can be slightly larger.
const BLOCK_BYTES: usize = 1 << 20;
/// The largest block that a reader accepts. It is far above `BLOCK_BYTES` plus the largest record.
const BLOCK_BYTES_MAX: usize = 64 << 20;
/// The size at which the buffered output is passed to the caller as one chunk.
const CHUNK_BYTES: usize = 4 << 20;
/// The value length that marks a deleted record.
const DELETED: u32 = u32::MAX;

/// Streams a full backup. It contains a consistent snapshot of `db`, and the extra files given as (name,
/// contents) pairs. `emit` is called with each chunk of output, and with a flag that marks the last chunk.
pub(crate) fn write(
    db: &MetadataStore,
    files: &[Pair],
    emit: impl FnMut(&[u8], bool) -> Result<()>,
) -> Result<()> {
    let mut out = BackupWriter::new(HEADER, files, emit);
    db.each_in_snapshot(|key, value| out.push(key, Some(value)))?;
    out.finish()
}

/// Like [`write`], but streams only the differences from the full backup `base`, which is stored at `path`.
/// Fails if any part of the base is damaged, or as soon as `check_cancelled` fails.
pub(crate) fn write_incremental(
    db: &MetadataStore,
    files: &[Pair],
    (base, path): (Backup, &Path),
    check_cancelled: impl Fn() -> Result<()>,
    emit: impl FnMut(&[u8], bool) -> Result<()>,
) -> Result<()> {
    let failed = |e: io::Error| Error::io(&path.display().to_string(), &e);
    let mut old = BackupReader::open_full(path).map_err(failed)?;
    let mut out = BackupWriter::new(base.incremental_header().as_bytes(), files, emit);
    db.each_in_snapshot(|key, value| {
        check_cancelled()?;
        while let Some((deleted, _)) = old.next_if(|old| old < key).map_err(failed)? {
            out.push(&deleted, None)?;
        }
        let before = old.next_if(|old| old == key).map_err(failed)?.and_then(|(_, value)| value);
        if before.as_deref() == Some(value) { Ok(()) } else { out.push(key, Some(value)) }
    })?;
    while let Some((deleted, _)) = old.next_if(|_| true).map_err(failed)? {
        out.push(&deleted, None)?;
    }
    out.finish()
}

struct BackupWriter<F> {
    /// The output that has not been passed to `emit` yet.
    chunk: Vec<u8>,
    /// The uncompressed records of the current block.
    records: Vec<u8>,
    emit: F,
}

impl<F: FnMut(&[u8], bool) -> Result<()>> BackupWriter<F> {
    fn new(header: &[u8], files: &[Pair], emit: F) -> Self {
        let (mut chunk, mut records) = (header.to_vec(), Vec::new());
        files.iter().for_each(|(name, bytes)| add(&mut records, name, Some(bytes)));
        pack(&mut records, &mut chunk);
        Self { chunk, records, emit }
    }

    fn push(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        add(&mut self.records, key, value);
        if self.records.len() >= BLOCK_BYTES {
            pack(&mut self.records, &mut self.chunk);
        }
        if self.chunk.len() >= CHUNK_BYTES {
            (self.emit)(&std::mem::take(&mut self.chunk), false)?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        if !self.records.is_empty() {
            pack(&mut self.records, &mut self.chunk);
        }
        pack(&mut self.records, &mut self.chunk);
        (self.emit)(&self.chunk, true)
    }
}

fn add(records: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    for bytes in [Some(key), value] {
        records.extend_from_slice(&bytes.map_or(DELETED, |bytes| bytes.len() as u32).to_le_bytes());
        records.extend_from_slice(bytes.unwrap_or_default());
    }
}

/// Compresses the `records` buffer into one block, appends the block and its header to `chunk`, and empties
/// the buffer.
fn pack(records: &mut Vec<u8>, chunk: &mut Vec<u8>) {
    let packed = block::compress(records);
    for number in [records.len() as u32, packed.len() as u32, checksum(&packed)] {
        chunk.extend_from_slice(&number.to_le_bytes());
    }
    chunk.extend_from_slice(&packed);
    records.clear();
}

fn damaged() -> io::Error {
    io::Error::other("the backup is damaged")
}

/// Reads and verifies the next block, and returns its key-value pairs.
fn read_block(from: &mut impl Read) -> io::Result<Vec<Change>> {
    let mut number = || {
        let mut bytes = [0; 4];
        from.read_exact(&mut bytes).map(|()| u32::from_le_bytes(bytes))
    };
    let (len, packed_len, sum) = (number()? as usize, number()? as usize, number()?);
    if len.max(packed_len) > BLOCK_BYTES_MAX {
        return Err(damaged());
    }
    let mut packed = vec![0; packed_len];
    from.read_exact(&mut packed)?;
    if checksum(&packed) != sum {
        return Err(damaged());
    }
    let records =
        block::decompress(&packed, len).ok().filter(|records| records.len() == len).ok_or_else(damaged)?;
    let (mut rest, mut pairs) = (records.as_slice(), Vec::new());
    while !rest.is_empty() {
        let mut field = || {
            let (len, after) = rest.split_first_chunk()?;
            if u32::from_le_bytes(*len) == DELETED {
                rest = after;
                return Some(None);
            }
            let (bytes, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            rest = after;
            Some(Some(bytes.to_vec()))
        };
        pairs.push(field().flatten().zip(field()).ok_or_else(damaged)?);
    }
    Ok(pairs)
}

/// Reads the records of one backup file in order.
struct BackupReader {
    from: BufReader<File>,
    /// The path of the base, if the backup is incremental.
    base: Option<PathBuf>,
    files: Vec<Pair>,
    /// The unread records of the current block.
    block: VecDeque<Change>,
    has_ended: bool,
}

impl BackupReader {
    fn open(backup: &Path) -> io::Result<Self> {
        let mut from = BufReader::new(File::open(backup)?);
        let (header, base) = backups::read_header(&mut from)?;
        if base.is_none() && header != HEADER {
            return Err(io::Error::other(
                "the backup is damaged, or was written by a later version of kosfs",
            ));
        }
        let files = read_block(&mut from)?.into_iter().map(|(name, bytes)| Some((name, bytes?)));
        let files = files.collect::<Option<_>>().ok_or_else(damaged)?;
        let base = base.map(|base| backup.with_file_name(base.full_name()));
        Ok(Self { from, base, files, block: VecDeque::new(), has_ended: false })
    }

    fn open_full(backup: &Path) -> io::Result<Self> {
        Some(Self::open(backup)?).filter(|reader| reader.base.is_none()).ok_or_else(damaged)
    }

    fn open_base(&self) -> io::Result<Option<Self>> {
        let Some(base) = &self.base else { return Ok(None) };
        let explain = |e| io::Error::other(format!("it needs the full backup {}: {e}", base.display()));
        Self::open_full(base).map(Some).map_err(explain)
    }

    /// Reads the next block if the current one is used up. Returns false at the end of the backup.
    fn fill(&mut self) -> io::Result<bool> {
        if self.block.is_empty() && !self.has_ended {
            self.block = read_block(&mut self.from)?.into();
            self.has_ended = self.block.is_empty();
            // An empty block marks the end of the backup, so check that no data follows it. This detects a
            // corrupted block of zeros, which would also look like an empty block.
            if self.has_ended && self.from.read(&mut [0])? > 0 {
                return Err(damaged());
            }
        }
        Ok(!self.has_ended)
    }

    /// Returns the next record if `accepts` is true for its key.
    fn next_if(&mut self, accepts: impl Fn(&[u8]) -> bool) -> io::Result<Option<Change>> {
        self.fill()?;
        Ok(if self.block.front().is_some_and(|(key, _)| accepts(key)) {
            self.block.pop_front()
        } else {
            None
        })
    }
}

/// Looks up one record in a backup without unpacking the backup.
pub(crate) fn lookup(backup: &Path, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let reader = BackupReader::open(backup)?;
    let base = reader.open_base()?;
    for mut layer in [reader].into_iter().chain(base) {
        while layer.next_if(|found| found < key)?.is_some() {}
        if let Some((_, value)) = layer.next_if(|found| found == key)? {
            return Ok(value);
        }
    }
    Ok(None)
}

/// Deletes the contents of `dir`, and restores a backup into a new database there. Returns the database and
/// the extra files that the backup contains. The caller must flush the database.
pub(crate) fn unpack(backup: &Path, dir: &Path) -> Result<(DB, Vec<Pair>)> {
    let failed = |e: io::Error| Error::io(&backup.display().to_string(), &e);
    let mut reader = BackupReader::open(backup).map_err(failed)?;
    let mut base = reader.open_base().map_err(failed)?;
    ignore_not_found(fs::remove_dir_all(dir)).map_err(|e| Error::io(&dir.display().to_string(), &e))?;
    let tables = DB::open(&options(), dir).map_err(db::io("metadata: cannot restore the backup"))?;
    let mut unlogged = WriteOptions::default();
    unlogged.disable_wal(true);
    for layer in base.iter_mut().chain([&mut reader]) {
        while layer.fill().map_err(failed)? {
            let mut batch = WriteBatch::default();
            for (key, value) in layer.block.drain(..) {
                match value {
                    Some(value) => batch.put(key, value),
                    None => batch.delete(key),
                }
            }
            tables.write_opt(batch, &unlogged).map_err(db::io("metadata: cannot restore the backup"))?;
        }
    }
    Ok((tables, reader.files))
}

/// Gives a restored database a new, random epoch ID. At startup, epoch IDs show which metadata mirrors share
/// a history.
///
/// This protects the restored database if a disk with an old mirror reappears later. The old mirror lacks the
/// new ID, so it counts as diverged and cannot replace the database.
pub(crate) fn assign_new_epoch(dir: &Path) -> Result<()> {
    let mut epoch = [0; 8];
    getrandom(&mut epoch, GetRandomFlags::empty()).map_err(|e| Error::io("metadata: epoch", &e.into()))?;
    Epochs::default().next(u64::from_le_bytes(epoch)).write(dir)
}

/// Returns the sequence number of the last commit in the database in `dir`. Returns `None` if the directory
/// holds no filesystem metadata, or if any record is unreadable.
pub(crate) fn last_commit_if_intact(dir: &Path) -> Result<Option<Seq>> {
    let found = inspect::inspect(dir.to_owned()).filter(|found| !found.candidate.epochs.unfinished);
    let Some(tables) = found.and_then(|found| found.db) else { return Ok(None) };
    let Ok(Some(state)) = tables.get(keys::STATE) else { return Ok(None) };
    let seq = match StateRecord::decode(&state) {
        // Return an error instead of `None`, because the metadata is not damaged. It only needs another
        // version of kosfs.
        Err(e) if e.kind() == Kind::Unsupported => return Err(e),
        state => state.ok().map(|state| state.seq),
    };
    let mut iter = tables.raw_iterator();
    iter.seek_to_first();
    while iter.valid() {
        iter.next();
    }
    Ok(seq.filter(|_| iter.status().is_ok()))
}

#[cfg(test)]
mod tests {
    use kos_core::MetadataRead as _;

    use super::*;
    use crate::metadata::mirrors::MirrorSet;
    use crate::metadata::rng::Rng;

    #[test]
    fn incremental_backup_restores_every_kind_of_change() {
        let (root, base) = (tempfile::tempdir().expect("a directory"), Backup { seq: 1, taken: 2 });
        let [dir, full, changes, to] =
            ["meta", &base.full_name(), "changes", "to"].map(|name| root.path().join(name));
        let db = MetadataStore::open(&dir, MirrorSet::new(dir.clone(), Epochs::default(), Vec::new()))
            .expect("opens");
        let key = |number: u32| number.to_be_bytes().to_vec();
        db.write((1..=3000).map(|number| (key(2 * number), Some(vec![number as u8; 1000])))).expect("writes");
        let save = |path: &Path, bytes: &[u8]| fs::write(path, bytes).map_err(|e| Error::io("write", &e));
        write(&db, &[], |bytes, _| save(&full, bytes)).expect("a full backup");
        let deleted = [2, 3000, 3002, 5998, 6000].map(|number| (key(number), None));
        db.write(deleted.into_iter().chain([0, 8, 3001].map(|number| (key(number), Some(Vec::new())))))
            .expect("writes");
        let files = [(b"site".to_vec(), b"new".to_vec())];
        let back_up =
            || write_incremental(&db, &files, (base, &full), || Ok(()), |bytes, _| save(&changes, bytes));
        back_up().expect("an incremental backup");
        assert!(fs::read(&changes).expect("reads").len() < 300);

        let (tables, restored_files) = unpack(&changes, &to).expect("restores");
        let all = tables.iterator(rocksdb::IteratorMode::Start).map(|pair| pair.expect("reads"));
        let all: Vec<Pair> = all.map(|(key, value)| (key.into(), value.into())).collect();
        assert!(Ok(all) == db.scan(&[], &[u8::MAX], usize::MAX) && restored_files == files);
        drop(tables);
        for key in [0, 2, 4, 7, 8, 5996, 6000].map(key) {
            assert_eq!(lookup(&changes, &key).expect("looks up"), db.get(&key).expect("reads"));
        }

        let bytes = fs::read(&full).expect("reads");
        save(&full, &bytes[..bytes.len() - 1]).expect("truncates");
        assert!(back_up().is_err() && unpack(&changes, &to).is_err());
        fs::remove_file(&full).expect("removes");
        assert!(unpack(&changes, &to).is_err_and(|e| e.to_string().contains("needs the full backup")));
    }

    #[test]
    fn backup_is_a_consistent_snapshot_and_corruption_is_rejected() {
        let root = tempfile::tempdir().expect("a directory");
        let [dir, path, to] = ["meta", "backup", "to"].map(|name| root.path().join(name));
        let copies = MirrorSet::new(dir.clone(), Epochs::default(), Vec::new());
        let db = MetadataStore::open(&dir, copies).expect("opens");
        // Fill each value with 1,000 random bytes and 1,000 zeros, so that it compresses to about half its
        // size.
        let mut rng = Rng(7);
        let mut value = || (0..2000).map(|at| if at < 1000 { rng.below(256) as u8 } else { 0 }).collect();
        let pairs: Vec<Pair> = (0..5000_u32).map(|key| (key.to_be_bytes().to_vec(), value())).collect();
        db.write(pairs.iter().cloned().map(|(key, value)| (key, Some(value)))).expect("writes");
        let (files, mut bytes, mut ends) =
            (vec![(b"site".to_vec(), b"all".to_vec())], Vec::new(), Vec::new());
        let emit = |chunk: &[u8], is_last| {
            bytes.extend_from_slice(chunk);
            ends.push(is_last);
            db.write([(pairs[4999].0.clone(), None), (b"later".to_vec(), Some(Vec::new()))])
        };
        write(&db, &files, emit).expect("a backup");
        assert!(ends == [false, true] && bytes.len() < 6_000_000, "{ends:?}, {} bytes", bytes.len());

        let unpacked = |bytes: &[u8]| {
            fs::write(&path, bytes).expect("writes");
            let (tables, files) = unpack(&path, &to).ok()?;
            let all = tables.iterator(rocksdb::IteratorMode::Start).map(|pair| pair.expect("reads"));
            let all: Vec<Pair> = all.map(|(key, value)| (key.into(), value.into())).collect();
            Some((all, files))
        };
        assert!(unpacked(&bytes) == Some((pairs, files)));
        for at in [3, HEADER.len() + 1, HEADER.len() + 14, 5000, bytes.len() - 2] {
            let mut flipped = bytes.clone();
            flipped[at] ^= 4;
            assert!(unpacked(&flipped).is_none() && unpacked(&bytes[..at]).is_none(), "byte {at}");
        }
    }
}
