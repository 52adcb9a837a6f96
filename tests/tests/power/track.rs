//! Tracks which contents are acceptable for a file after a power cut: the last synced version, or any later
//! version.

use std::fs;
use std::io;
use std::path::PathBuf;

/// The contents of a file or extended attribute, or `None` if it does not exist.
pub(crate) type FileVersion = Option<Vec<u8>>;

/// Maximum size of the extended attribute values that the workloads set.
pub(crate) const ATTRIBUTE_BYTES_MAX: usize = 4096;

/// Tracks the contents that one file or extended attribute may have after a crash. Only one thread modifies
/// the file, and that thread records each change here.
#[derive(Debug, Clone)]
pub(crate) struct VersionTracker {
    pub(crate) path: PathBuf,
    /// The name of the tracked extended attribute, or `None` to track the file's contents.
    pub(crate) attribute: Option<&'static str>,
    /// The last durable state, followed by every later state in order.
    states: Vec<FileVersion>,
    pub(crate) acks: u64,
}

impl VersionTracker {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, attribute: None, states: vec![None], acks: 0 }
    }

    /// Tracks the extended attribute `name` of the file at `path`.
    pub(crate) fn of_attribute(path: PathBuf, name: &'static str) -> Self {
        Self { attribute: Some(name), ..Self::new(path) }
    }

    /// Returns the latest state, which programs currently see.
    pub(crate) fn latest(&self) -> &FileVersion {
        self.states.last().expect("one at least")
    }

    /// Records new contents that the file may have after a crash. Call this before the operation that changes
    /// the file.
    pub(crate) fn push_version(&mut self, state: FileVersion) {
        self.states.push(state);
    }

    /// Records that the latest state has been synced. From now on, a crash must not bring back an earlier
    /// state.
    pub(crate) fn mark_durable(&mut self) {
        self.states.drain(..self.states.len() - 1);
        self.acks += 1;
    }

    /// Records that the file's creation or deletion has become durable. The file's contents may still be
    /// unsynced.
    pub(crate) fn mark_name_durable(&mut self) {
        let born = self.states.iter().rposition(Option::is_none).map_or(0, |none| none + 1);
        self.states.drain(..born.min(self.states.len() - 1));
        self.acks += 1;
    }

    /// Returns the number of states recorded since the last durable one.
    pub(crate) fn unacked(&self) -> usize {
        self.states.len() - 1
    }

    /// Checks after a crash that the file matches its last synced version or a later one. The version found
    /// then counts as synced, so later checks accept nothing older.
    pub(crate) fn check(&mut self) -> Result<(), String> {
        self.observe().map_err(|e| format!("{}: {e}", self.path.display()))?;
        let found = self.states.pop().expect("just seen");
        if self.states.contains(&found) {
            self.states = vec![found];
            return Ok(());
        }
        let describe = |state: &FileVersion| {
            let Some(bytes) = state else { return "none".to_owned() };
            let same = self.states.iter().flatten().find(|s| s.len() == bytes.len());
            let at = same.and_then(|s| s.iter().zip(bytes).position(|(a, b)| a != b));
            format!("{} bytes beginning {:?}, differs at {at:?}", bytes.len(), bytes.get(..8))
        };
        let states: Vec<String> = self.states.iter().map(describe).collect();
        Err(format!("{}: is {}, may be {states:?}", self.path.display(), describe(&found)))
    }

    /// Reads the actual state from the filesystem and records it as the latest state.
    pub(crate) fn observe(&mut self) -> io::Result<()> {
        let read = match self.attribute {
            None => fs::read(&self.path),
            Some(name) => {
                let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
                let len = rustix::fs::getxattr(&self.path, name, &mut value[..]);
                len.map(|len| value[..len].to_vec()).map_err(Into::into)
            }
        };
        let found = match read {
            Ok(bytes) => Some(bytes),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) if e.raw_os_error() == Some(libc::ENODATA) => None,
            Err(e) => return Err(e),
        };
        self.states.push(found);
        Ok(())
    }
}
