//! Simulates a machine's disk with a directory. Disk faults are injected by changing the files while the
//! machine is stopped.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use kos_replication::{SyncMarker, set_aside};
use kos_types::state_files::METADATA_DIR;
use rocksdb::{DB, Options};
use tempfile::TempDir;

use crate::client::keys;

/// The file in which a replica stores a kernel boot ID. The ID identifies the last boot during which the
/// replica was up to date.
const BOOT_ID_FILE: &str = "sure-since";
/// The block size of RocksDB's write-ahead log. A block holds fragments of write batches. Each fragment
/// starts with a header that has a checksum, a length and a type.
const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// In RocksDB's log, a write batch starts with a fragment of type `FULL` (the whole batch) or `FIRST` (its
/// first part).
const FULL: u8 = 1;
const FIRST: u8 = 2;

/// RocksDB options with small buffers, so that even a short run flushes and compacts.
pub(crate) fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_wal_ttl_seconds(600);
    options.set_write_buffer_size(128 << 10);
    options.set_manifest_preallocation_size(4 << 10);
    options.set_max_file_opening_threads(1);
    options.set_keep_log_file_num(1);
    // A simulated crash closes the database, which must not save anything that a real crash would lose.
    options.get_options_from_string("avoid_flush_during_shutdown=true").expect("a known option")
}

pub(crate) struct Disk(TempDir);

impl Disk {
    /// Creates an empty directory, on a tmpfs if possible. A real `fsync` would only cost time, because the
    /// simulation decides what survives a power cut.
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a directory"))
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().join("replica")
    }

    fn tables(&self) -> PathBuf {
        self.path().join(METADATA_DIR)
    }

    /// Returns a copy of the disk.
    pub(crate) fn image(&self) -> Self {
        let image = Self::new();
        copy(&self.path(), &image.path()).expect("copies the directory");
        image
    }

    /// Simulates a reboot, by making the stored boot ID differ from the kernel's current boot ID.
    pub(crate) fn reboot(&self) {
        let note = self.path().join(BOOT_ID_FILE);
        if fs::read("/proc/sys/kernel/random/boot_id").ok() == fs::read(&note).ok() {
            fs::write(note, "an earlier boot").expect("writes the note");
        }
    }

    /// Simulates a power cut by dropping the newest unsynced changes. The parameter `spared` is the number of
    /// older unsynced changes to keep.
    pub(crate) fn cut_power(&self, spared: u64) {
        let synced = SyncMarker::read(&self.tables()).expect("reads the note").expect("the note is intact");
        self.truncate_logs(synced + spared);
        self.reboot();
    }

    /// Simulates a disk that ignores `fsync`. Drops the whole write-ahead log, and the file that records how
    /// much of the log was synced.
    pub(crate) fn forget_synced(&self) {
        self.truncate_logs(0);
        fs::remove_file(self.tables().join("KOSFS-SYNCED")).expect("removes the note");
    }

    /// Truncates the write-ahead logs, leaving a partly written record at the end. The `last` argument is the
    /// sequence number of the last change to keep.
    fn truncate_logs(&self, last: u64) {
        for log in self.files("log") {
            if let Some(offset) = first_batch_after(&fs::read(&log).expect("reads the log"), last) {
                let file = File::options().write(true).open(log).expect("opens the log");
                file.set_len((offset + HEADER_BYTES + 1) as u64).expect("truncates the log");
            }
        }
    }

    /// Flips a bit in the first data block of the largest table file.
    pub(crate) fn flip_bit(&self, bit: u64) {
        let size = |file: &PathBuf| fs::metadata(file).expect("the file exists").len();
        let table =
            self.files("sst").into_iter().max_by_key(size).expect("a closed replica has a table file");
        let mut bytes = fs::read(&table).expect("reads the table");
        bytes[bit as usize / 8] ^= 1 << (bit % 8);
        fs::write(table, bytes).expect("writes the table");
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.tables()).expect("lists the replica");
        let paths = entries.map(|entry| entry.expect("lists the replica").path());
        paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
    }

    pub(crate) fn set_aside_replicas(&self) -> Vec<set_aside::SetAsideItem> {
        set_aside::list(&self.path()).expect("lists the directory")
    }

    /// Returns the keys in this disk's old replicas. These replicas are out of use, and are kept so that
    /// their data can be rescued. Damaged replicas are skipped.
    pub(crate) fn set_aside_keys(&self) -> BTreeSet<u64> {
        let read =
            |item: set_aside::SetAsideItem| keys(&DB::open_for_read_only(&options(), item.path, false)?);
        self.set_aside_replicas().into_iter().flat_map(read).flatten().map(|(key, _)| key).collect()
    }
}

/// Returns the offset of the first write batch whose sequence number is above `last`.
fn first_batch_after(log: &[u8], last: u64) -> Option<usize> {
    let mut offset = 0;
    loop {
        if BLOCK_BYTES - offset % BLOCK_BYTES < HEADER_BYTES {
            offset = offset.next_multiple_of(BLOCK_BYTES);
        }
        let (&[.., low, high, kind], rest) = log.get(offset..)?.split_first_chunk::<HEADER_BYTES>()?;
        let length = usize::from(u16::from_le_bytes([low, high]));
        // Check whether this fragment starts a batch with a high enough sequence number. That number is in
        // the batch's first 8 bytes. If those bytes are split across two blocks, the batch is skipped, and
        // the search continues with the next batch.
        if matches!(kind, FULL | FIRST) && length >= 8 && u64::from_le_bytes(*rest.first_chunk()?) > last {
            return Some(offset);
        }
        offset += HEADER_BYTES + length;
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match if from.is_dir() { copy(&from, &to) } else { fs::copy(from, to).map(drop) } {
            // A file can vanish during the copy, because Raft's last write may rename its temporary file
            // after the replica has stopped.
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            copied => copied?,
        }
    }
    Ok(())
}
