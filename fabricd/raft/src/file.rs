//! Reads and writes `raft.json`. A durable write takes only as long as one fsync.
//!
//! A write goes to a temporary file, called the *draft*. The draft and its directory are synced in parallel.
//! The draft is then renamed to `raft.json`. The rename is not synced, so a power cut can undo it. If readers
//! find a complete draft, they therefore use it instead of `raft.json`. Such a draft is at least as new.
//!
//! There is one exception: readers ignore the draft if `raft.json` has no checksum. In that case `raft.json`
//! was written by release 0.1.0, which does not know about drafts. Any draft is then outdated.
//!
//! A draft needs free space, but a machine with a full disk must still vote. The writer then overwrites a *spare*
//! file, whose space is allocated in advance, and exchanges it with `raft.json`. That takes two syncs in a row.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::thread;

use kos_types::ignore_not_found;
use kos_types::state_files::RAFT_STATE_FILE;
use rustix::fs::{FallocateFlags, RenameFlags, fallocate, renameat_with};
use rustix::io::Errno;

use crate::checksum::{self, Checksum};

pub(crate) const DRAFT: &str = kos_types::state_files::RAFT_STATE_DRAFT;
const SPARE: &str = "raft.json.spare";
/// The state can grow by this many bytes while the disk is full.
const GROWTH_BYTES: usize = 256 << 10;

/// Allocates space for a state that has grown from `len` bytes, without changing the file's length.
fn allocate(file: &File, len: usize) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, (len + GROWTH_BYTES) as u64) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        allocated => Ok(allocated?),
    }
}

fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// The contents of `raft.json` and of its draft, as found on disk. The draft is the temporary file that a
/// write renames to `raft.json`.
struct StoredFiles {
    current: Option<Vec<u8>>,
    /// The contents of the temporary file `raft.json.next`. `None` if that file is missing, incomplete or
    /// outdated.
    draft: Option<Vec<u8>>,
}

impl StoredFiles {
    fn in_dir(dir: &Path) -> io::Result<Self> {
        // Read the temporary file (`DRAFT`) before `raft.json`. A writer may rename the temporary file to
        // `raft.json` between the two reads. In the opposite order, both reads would then miss the new
        // contents.
        let (draft, current) =
            (read_if_exists(&dir.join(DRAFT))?, read_if_exists(&dir.join(RAFT_STATE_FILE))?);
        let draft = draft.filter(|draft| is_verified(draft) && current.as_deref().is_some_and(is_verified));
        Ok(Self { current, draft })
    }
}

fn is_verified(file: &[u8]) -> bool {
    checksum::check(file) == Checksum::Matches
}

/// Returns the newest stored Raft state. This is safe to call while another process is writing the state.
pub(crate) fn read(dir: &Path) -> io::Result<Option<Vec<u8>>> {
    StoredFiles::in_dir(dir).map(|found| found.draft.or(found.current))
}

/// Makes the state that [`read`] returns durable, without needing free space.
pub(crate) fn sync(dir: &Path) -> io::Result<()> {
    let sync = |path: &Path| File::open(path)?.sync_all();
    [DRAFT, RAFT_STATE_FILE].iter().try_for_each(|name| ignore_not_found(sync(&dir.join(name))))?;
    sync(dir)
}

/// Writes `raft.json`. There must be only one writer for each directory.
pub(crate) struct StateFileWriter {
    dir: PathBuf,
    /// True if the last write succeeded. In that case no temporary file is left over, and `raft.json` has a
    /// checksum.
    is_clean: bool,
}

impl StateFileWriter {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), is_clean: false }
    }

    /// Writes a JSON object to `raft.json`. Once this function returns, the new contents survive a power cut.
    pub(crate) fn write(&mut self, object: Vec<u8>) -> io::Result<()> {
        let dir = File::open(&self.dir)?;
        match self.write_draft(&dir, object.clone()) {
            Err(e) if matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                self.write_spare(&dir, object)
            }
            written => written,
        }
    }

    fn open_spare(&self) -> io::Result<File> {
        File::options().create(true).truncate(false).write(true).mode(0o600).open(self.dir.join(SPARE))
    }

    fn write_spare(&self, dir: &File, mut object: Vec<u8>) -> io::Result<()> {
        // Readers would prefer a leftover draft. The sync also completes an exchange that a crash has interrupted.
        self.resolve_draft(dir)?;
        dir.sync_all()?;
        let mut spare = self.open_spare()?;
        // Truncating the file would free its space, so fill it with whitespace before the closing brace.
        let padding =
            (spare.metadata()?.len() as usize).saturating_sub(checksum::append(object.clone()).len());
        let end = object.len() - 1;
        object.splice(end..end, std::iter::repeat_n(b' ', padding));
        spare.write_all(&checksum::append(object))?;
        spare.sync_all()?;
        renameat_with(dir, SPARE, dir, RAFT_STATE_FILE, RenameFlags::EXCHANGE)?;
        dir.sync_all()
    }

    fn write_draft(&mut self, dir: &File, object: Vec<u8>) -> io::Result<()> {
        allocate(&self.open_spare()?, object.len())?;
        let is_draft_read = std::mem::take(&mut self.is_clean) || self.resolve_draft(dir)?;
        let path = self.dir.join(DRAFT);
        let mut draft = File::options().create_new(true).write(true).mode(0o600).open(&path)?;
        // An exchange makes this file the spare.
        allocate(&draft, object.len())?;
        draft.write_all(&checksum::append(object))?;
        thread::scope(|scope| {
            let name =
                thread::Builder::new().name("raft-sync".into()).spawn_scoped(scope, || dir.sync_all())?;
            draft.sync_all()?;
            name.join().expect("a sync does not panic")
        })?;
        fs::rename(path, self.dir.join(RAFT_STATE_FILE))?;
        if !is_draft_read {
            dir.sync_all()?;
        }
        self.is_clean = true;
        Ok(())
    }

    /// Cleans up a temporary file that an earlier write left behind. A valid file is renamed to `raft.json`,
    /// and an invalid file is deleted.
    ///
    /// Returns true if `raft.json` has a checksum. The caller needs to know this, because readers ignore the
    /// temporary file if `raft.json` has no checksum.
    fn resolve_draft(&self, dir: &File) -> io::Result<bool> {
        let (found, path) = (StoredFiles::in_dir(&self.dir)?, self.dir.join(DRAFT));
        if path.exists() {
            match found.draft {
                Some(_) => fs::rename(path, self.dir.join(RAFT_STATE_FILE))?,
                None => ignore_not_found(fs::remove_file(path))?,
            }
            dir.sync_all()?;
        }
        Ok(found.current.as_deref().is_some_and(is_verified))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(number: u8) -> Vec<u8> {
        format!(r#"{{"number":{number}}}"#).into_bytes()
    }

    fn stored(number: u8) -> Vec<u8> {
        checksum::append(state(number))
    }

    #[test]
    fn a_power_cut_before_the_rename_is_durable_loses_no_complete_write() {
        for len in 0..=stored(2).len() {
            let dir = tempfile::tempdir().expect("a directory");
            StateFileWriter::new(dir.path()).write(state(1)).expect("writes");
            fs::write(dir.path().join(DRAFT), &stored(2)[..len]).expect("a draft");
            let newest = if len == stored(2).len() { 2 } else { 1 };
            assert_eq!(read(dir.path()).expect("reads"), Some(stored(newest)), "{len} bytes");
            StateFileWriter::new(dir.path()).write(state(3)).expect("writes");
            assert_eq!(fs::read(dir.path().join(RAFT_STATE_FILE)).expect("reads"), stored(3));
            assert!(!dir.path().join(DRAFT).exists());
        }
    }

    #[test]
    fn a_draft_does_not_replace_what_the_previous_release_wrote_since() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join(DRAFT), stored(1)).expect("a draft");
        assert_eq!(read(dir.path()).expect("reads"), None);
        fs::write(dir.path().join(RAFT_STATE_FILE), state(2)).expect("writes");
        assert_eq!(read(dir.path()).expect("reads"), Some(state(2)));
    }
}
