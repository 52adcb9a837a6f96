//! Handles writes to the settings files, such as `/kos/sched/policy`, on the leader. A mount can ask the
//! leader to validate new contents, to append them, or to replace the stored contents.

use std::sync::{Arc, Mutex};

use kos_fuse::{SettingsEdit, WriteControl};
use kos_types::{Error, Kind, Result, lock, utf8_text};

use crate::MetadataServer;

/// The functions that read, validate and store one settings file, such as `sched/policy`.
pub(super) struct Setting {
    /// The setting's name in the event log. When a write to the file is rejected, this name is used as the
    /// kind of the event.
    pub(super) name: &'static str,
    /// Returns the stored contents of the settings file, exactly as the user wrote them.
    pub(super) stored: fn(&MetadataServer) -> Result<String>,
    pub(super) check_start: fn(&str) -> Result<()>,
    pub(super) set: fn(&MetadataServer, &str) -> Result<()>,
}

impl Setting {
    pub(super) fn writer(self, node: &Arc<MetadataServer>) -> WriteControl {
        // The mutex serializes edits. An append reads and rewrites the whole file, so concurrent appends
        // could otherwise overwrite each other.
        let (node, turn) = (Arc::clone(node), Mutex::new(()));
        WriteControl::Settings(Box::new(move |edit, bytes| {
            let _turn = lock(&turn);
            // Record the reason for a failure in the event log, because the writing program receives only an
            // errno.
            self.edit(&node, edit, bytes).inspect_err(|e| node.events().add(self.name, &e.to_string()))
        }))
    }

    fn edit(&self, node: &MetadataServer, edit: SettingsEdit, mut bytes: &[u8]) -> Result<()> {
        if let (true, Err(e)) = (edit.only_checks, str::from_utf8(bytes))
            && e.error_len().is_none()
        {
            // Validate only the complete characters. `bytes` ends in the middle of a UTF-8 character, which
            // the next write will complete.
            bytes = &bytes[..e.valid_up_to()];
        }
        let new = utf8_text(bytes)
            .map_err(|(line, why)| Error::new(Kind::Invalid, format!("line {line}: {why}")))?;
        let text = if edit.appends { (self.stored)(node)? + new.as_str() } else { new };
        if edit.only_checks { (self.check_start)(&text) } else { (self.set)(node, &text) }
    }
}
