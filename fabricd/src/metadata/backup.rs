//! The file format of a metadata backup. A header line is followed by LZ4-compressed blocks. Each block
//! starts with its original length, its compressed length and a checksum.
//!
//! - The first block holds extra files, such as the cluster's keys and member list.
//! - The following blocks hold the database's key-value records.
//! - An empty block marks the end.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::Path;

use kos_code::checksum;
use kos_core::record::StateRecord;
use kos_core::{Pair, keys};
use kos_types::{Error, Kind, Result, Seq, ignore_not_found};
use lz4_flex::block;
use rocksdb::{DB, WriteBatch, WriteOptions};
use rustix::rand::{GetRandomFlags, getrandom};

use super::db::{self, MetadataStore};
use super::epochs::Epochs;
use super::inspect;
use super::options::options;

/// The header line of a backup. Increment its number whenever the format changes.
const HEADER: &[u8] = b"kosfs tables, format 1\n";
/// The target size of a block before compression. A block ends with the record that reaches this size, so it
/// can be slightly larger.
const BLOCK_BYTES: usize = 1 << 20;
/// The largest block that a reader accepts. It is far above `BLOCK_BYTES` plus the largest record.
const BLOCK_BYTES_MAX: usize = 64 << 20;
/// The size at which the buffered output is passed to the caller as one chunk.
const CHUNK_BYTES: usize = 4 << 20;

/// Streams a backup. It contains a consistent snapshot of `db`, and the extra files given as (name, contents)
/// pairs. `emit` is called with each chunk of output, and with a flag that marks the last chunk.
pub(crate) fn write(
    db: &MetadataStore,
    files: &[Pair],
    mut emit: impl FnMut(&[u8], bool) -> Result<()>,
) -> Result<()> {
    let (mut chunk, mut records) = (HEADER.to_vec(), Vec::new());
    files.iter().for_each(|(name, bytes)| add(&mut records, name, bytes));
    pack(&mut records, &mut chunk);
    db.each_in_snapshot(|key, value| {
        add(&mut records, key, value);
        if records.len() >= BLOCK_BYTES {
            pack(&mut records, &mut chunk);
        }
        if chunk.len() >= CHUNK_BYTES {
            emit(&std::mem::take(&mut chunk), false)?;
        }
        Ok(())
    })?;
    if !records.is_empty() {
        pack(&mut records, &mut chunk);
    }
    pack(&mut records, &mut chunk);
    emit(&chunk, true)
}

fn add(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    for bytes in [key, value] {
        records.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        records.extend_from_slice(bytes);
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
fn read_block(from: &mut impl Read) -> io::Result<Vec<Pair>> {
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
            let (bytes, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            rest = after;
            Some(bytes.to_vec())
        };
        pairs.push(field().zip(field()).ok_or_else(damaged)?);
    }
    Ok(pairs)
}

/// Opens a backup. Returns a reader at its first block of records, and the extra files that it contains.
fn open(backup: &Path) -> io::Result<(BufReader<File>, Vec<Pair>)> {
    let (mut from, mut header) = (BufReader::new(File::open(backup)?), [0; HEADER.len()]);
    from.read_exact(&mut header)?;
    if header != HEADER {
        return Err(io::Error::other("the backup is damaged, or was written by a later version of kosfs"));
    }
    read_block(&mut from).map(|files| (from, files))
}

/// Looks up one record in a backup without unpacking the backup.
pub(crate) fn lookup(backup: &Path, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let (mut from, _) = open(backup)?;
    loop {
        let pairs = read_block(&mut from)?;
        if pairs.last().is_none_or(|(last, _)| last.as_slice() >= key) {
            return Ok(pairs.into_iter().find_map(|(found, value)| (found == key).then_some(value)));
        }
    }
}

/// Deletes the contents of `dir`, and restores a backup into a new database there. Returns the database and
/// the extra files that the backup contains. The caller must flush the database.
pub(crate) fn unpack(backup: &Path, dir: &Path) -> Result<(DB, Vec<Pair>)> {
    let failed = |e: io::Error| Error::io(&backup.display().to_string(), &e);
    let (mut from, files) = open(backup).map_err(failed)?;
    ignore_not_found(fs::remove_dir_all(dir)).map_err(|e| Error::io(&dir.display().to_string(), &e))?;
    let tables = DB::open(&options(), dir).map_err(db::io("metadata: cannot restore the backup"))?;
    let mut unlogged = WriteOptions::default();
    unlogged.disable_wal(true);
    loop {
        let pairs = read_block(&mut from).map_err(failed)?;
        if pairs.is_empty() {
            break;
        }
        let mut batch = WriteBatch::default();
        pairs.iter().for_each(|(key, value)| batch.put(key, value));
        tables.write_opt(batch, &unlogged).map_err(db::io("metadata: cannot restore the backup"))?;
    }
    // An empty block marks the end of the backup, so check that no data follows it. This detects a corrupted
    // block of zeros, which would also look like an empty block.
    if from.read(&mut [0]).map_err(failed)? > 0 {
        return Err(failed(damaged()));
    }
    Ok((tables, files))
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
    use super::*;
    use crate::metadata::mirrors::MirrorSet;
    use crate::metadata::rng::Rng;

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
