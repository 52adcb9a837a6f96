//! Handles writes to the control files that hold settings.
//!
//! Writes through a descriptor go to a *draft*, a buffer that does not affect the settings yet. The draft is
//! validated at every write, and discarded if a write is refused. The whole draft takes effect when the
//! process that opened the descriptor closes it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use kos_types::{Error, Ino, Kind, Result, lock};

use crate::control::{ControlFile, SettingsEdit, WriteControl};

/// The maximum size of a settings file while it is being edited.
const BYTES_MAX: usize = 1 << 20;

/// The edits to settings files that have been written but not applied yet, by file handle.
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
    /// The edited text. It is normally the complete new contents of the settings file. If the field `appends`
    /// is true, it is only the text to add at the end of the file.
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
        // Validate the contents only up to the end of this write, because the writer may still replace the
        // later bytes. If this write leaves a hole, skip the validation, because the writer may still fill
        // the hole.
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

    /// Returns the unapplied edits of a settings file, newest first.
    fn of_file(&self, ino: Ino) -> Vec<DraftEntry> {
        lock(&self.0).values().rev().filter(|entry| entry.ino == ino).cloned().collect()
    }

    pub(crate) fn open(&self, (ino, handle): (Ino, u64), file: Arc<ControlFile>, opener: u32) {
        lock(&self.0)
            .insert(handle, DraftEntry { ino, opener, draft: Arc::new(Mutex::new(Draft::new(file))) });
    }

    /// Returns the contents that readers should see while a settings file is being rewritten.
    ///
    /// An edit is not applied until the writer closes the file. Readers see it earlier, as they would with a
    /// regular file. If several edits are pending, they see the newest. Edits that only append are not shown.
    pub(crate) fn text(&self, ino: Ino) -> Option<Vec<u8>> {
        self.of_file(ino).iter().find_map(|entry| {
            let draft = lock(&entry.draft);
            (draft.is_changed && !draft.appends && !draft.is_refused).then(|| draft.bytes.clone())
        })
    }

    /// Buffers a write to a settings file. Each file handle has its own buffer, which is applied to the
    /// settings later. If no offset is given, the data is appended.
    ///
    /// Returns `None` if the handle is not editing a settings file.
    pub(crate) fn write(&self, handle: u64, offset: Option<u64>, data: &[u8]) -> Option<Result<()>> {
        let entry = self.entry(handle)?;
        let mut draft = lock(&entry.draft);
        let written = draft.write(offset, data);
        draft.is_refused = written.is_err();
        Some(written)
    }

    /// Truncates a settings file.
    ///
    /// If the calling process is editing the file, this truncates the buffer of its newest edit, and the
    /// settings do not change yet. Otherwise the settings change immediately.
    ///
    /// The edit has to be found by process, because the kernel sends no file handle for `O_TRUNC`.
    pub(crate) fn truncate(&self, ino: Ino, file: Arc<ControlFile>, size: u64, thread: u32) -> Result<()> {
        if let Some(entry) = self.of_file(ino).iter().find(|entry| entry.is_opened_by(thread)) {
            return lock(&entry.draft).truncate(size);
        }
        let mut draft = Draft::new(file);
        draft.truncate(size).and_then(|()| draft.apply())
    }

    /// Applies a file handle's pending edit to the settings, on close(2) or fsync(2). `thread` is the ID of
    /// the thread that called close(2). It is `None` for fsync(2).
    ///
    /// In two cases, close(2) leaves the edit pending until the last descriptor is closed:
    /// - The edit is still empty. A shell, for example, closes a duplicate descriptor before it writes.
    /// - The closing process is not the process that opened the file. It may be a child that inherited the
    ///   descriptor.
    pub(crate) fn flush(&self, handle: u64, thread: Option<u32>) -> Result<()> {
        let Some(entry) = self.entry(handle) else { return Ok(()) };
        let mut draft = lock(&entry.draft);
        let waits = thread.is_some_and(|thread| draft.bytes.is_empty() || !entry.is_opened_by(thread));
        if waits { Ok(()) } else { draft.apply() }
    }

    /// Applies a handle's pending edit to the settings and forgets the handle. Called when its last
    /// descriptor is closed.
    pub(crate) fn release(&self, handle: u64) {
        let Some(entry) = self.entry(handle) else { return };
        let applied = lock(&entry.draft).apply();
        lock(&self.0).remove(&handle);
        if let Err(e) = applied {
            kos_types::log!("kos-fuse: a settings file was closed, but not changed: {e}");
        }
    }
}
