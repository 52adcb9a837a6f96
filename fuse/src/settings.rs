//! Settings files that are open for writing. Each descriptor edits a draft, which is checked at every write and takes effect as a
//! whole when the process that opened it closes it. A refused write discards the draft.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use kos_types::{Error, Ino, Kind, Result, lock};

use crate::control::{ControlFile, SettingsEdit, WriteControl};

/// Size limit of a draft.
const BYTES_MAX: usize = 1 << 20;

/// The drafts of one mount, by file handle.
#[derive(Default)]
pub(crate) struct Drafts(Mutex<BTreeMap<u64, DraftEntry>>);

#[derive(Clone)]
struct DraftEntry {
    ino: Ino,
    /// The thread that opened the file.
    opener: u32,
    draft: Arc<Mutex<Draft>>,
}

impl DraftEntry {
    fn is_opened_by(&self, thread: u32) -> bool {
        thread == self.opener || Path::new(&format!("/proc/{}/task/{thread}", self.opener)).exists()
    }
}

struct Draft {
    file: Arc<ControlFile>,
    /// The whole text or, if `appends` is set, only the part to append to the current settings.
    bytes: Vec<u8>,
    appends: bool,
    is_changed: bool,
    is_refused: bool,
}

impl Draft {
    const fn new(file: Arc<ControlFile>) -> Self {
        Self { file, bytes: Vec::new(), appends: true, is_changed: false, is_refused: false }
    }

    fn send(&self, only_checks: bool, bytes: &[u8]) -> Result<()> {
        match &self.file.write {
            Some(WriteControl::Settings(edit)) => {
                edit(SettingsEdit { appends: self.appends, only_checks }, bytes)
            }
            _ => Err(Error::new(Kind::NotPermitted, "not a settings file")),
        }
    }

    fn load(&mut self) {
        if std::mem::take(&mut self.appends) {
            self.bytes = [(self.file.read)(), std::mem::take(&mut self.bytes)].concat();
        }
    }

    fn write(&mut self, offset: Option<u64>, data: &[u8]) -> Result<()> {
        if self.is_refused {
            return Err(Error::new(Kind::Invalid, "an earlier write to this settings file was refused"));
        }
        if offset.is_some() {
            self.load();
        }
        let len = self.bytes.len();
        let end = bounded(offset.unwrap_or(len as u64).saturating_add(data.len() as u64))?;
        let start = end - data.len();
        self.bytes.resize(len.max(end), 0);
        self.bytes[start..end].copy_from_slice(data);
        self.is_changed = true;
        // Validate only up to the end of this write, and not at all after a hole. The writer may still fill
        // the hole, or replace the later bytes.
        if start > len { Ok(()) } else { self.send(true, &self.bytes[..end]) }
    }

    fn truncate(&mut self, size: u64) -> Result<()> {
        let size = bounded(size)?;
        if size == 0 {
            (self.appends, self.is_refused) = (false, false);
        }
        self.load();
        self.bytes.resize(size, 0);
        self.is_changed = true;
        Ok(())
    }

    fn apply(&mut self) -> Result<()> {
        if self.is_refused || !std::mem::take(&mut self.is_changed) {
            return Ok(());
        }
        let applied = self.send(false, &self.bytes);
        self.is_refused = applied.is_err();
        if self.appends {
            self.bytes.clear();
        }
        applied
    }
}

fn bounded(size: u64) -> Result<usize> {
    let size = usize::try_from(size).ok().filter(|&size| size <= BYTES_MAX);
    size.ok_or_else(|| Error::new(Kind::TooLarge, "a settings file holds at most 1 MiB"))
}

impl Drafts {
    fn entry(&self, handle: u64) -> Option<DraftEntry> {
        lock(&self.0).get(&handle).cloned()
    }

    /// Returns the drafts of a file, newest first.
    fn of_file(&self, ino: Ino) -> Vec<DraftEntry> {
        lock(&self.0).values().rev().filter(|entry| entry.ino == ino).cloned().collect()
    }

    pub(crate) fn open(&self, (ino, handle): (Ino, u64), file: Arc<ControlFile>, opener: u32) {
        lock(&self.0)
            .insert(handle, DraftEntry { ino, opener, draft: Arc::new(Mutex::new(Draft::new(file))) });
    }

    /// The text of the newest draft that replaces the file. Readers see it, as they would in a regular file.
    pub(crate) fn text(&self, ino: Ino) -> Option<Vec<u8>> {
        self.of_file(ino).iter().find_map(|entry| {
            let draft = lock(&entry.draft);
            (draft.is_changed && !draft.appends && !draft.is_refused).then(|| draft.bytes.clone())
        })
    }

    /// Returns `None` if the handle has no draft. Without an offset the write appends.
    pub(crate) fn write(&self, handle: u64, offset: Option<u64>, data: &[u8]) -> Option<Result<()>> {
        let entry = self.entry(handle)?;
        let mut draft = lock(&entry.draft);
        let written = draft.write(offset, data);
        draft.is_refused = written.is_err();
        Some(written)
    }

    /// The kernel names no handle for `O_TRUNC`, so this truncates the caller's newest draft, or else the file itself.
    pub(crate) fn truncate(&self, ino: Ino, file: Arc<ControlFile>, size: u64, thread: u32) -> Result<()> {
        if let Some(entry) = self.of_file(ino).iter().find(|entry| entry.is_opened_by(thread)) {
            return lock(&entry.draft).truncate(size);
        }
        let mut draft = Draft::new(file);
        draft.truncate(size).and_then(|()| draft.apply())
    }

    /// Applies a draft at close(2) by `thread`, or at fsync(2) if `thread` is `None`. A close does not apply
    /// an empty draft, because a shell closes a duplicate descriptor before it writes. Nor does a close by a
    /// child process. Such drafts are applied at the release.
    pub(crate) fn flush(&self, handle: u64, thread: Option<u32>) -> Result<()> {
        let Some(entry) = self.entry(handle) else { return Ok(()) };
        let mut draft = lock(&entry.draft);
        let waits = thread.is_some_and(|thread| draft.bytes.is_empty() || !entry.is_opened_by(thread));
        if waits { Ok(()) } else { draft.apply() }
    }

    /// Applies and removes a draft when its last descriptor is closed.
    pub(crate) fn release(&self, handle: u64) {
        let Some(entry) = self.entry(handle) else { return };
        let applied = lock(&entry.draft).apply();
        lock(&self.0).remove(&handle);
        if let Err(e) = applied {
            kos_types::log!("kos-fuse: a settings file was closed, but not changed: {e}");
        }
    }
}
