//! Notes: lines of text in shared memory, which tell the mount's next process about state that changes
//! rarely.
//!
//! The code that owns a piece of state keeps a [`Note`] beside it. `fs/hand_over.rs` parses the notes after a
//! crash or an upgrade.

use std::sync::Arc;

use super::{ArenaBuf, BufferPool};

/// Text that survives a crash of the mount process. Dropping the note erases it. The default note is empty.
#[derive(Debug, Default)]
pub(crate) struct Note {
    text: Option<ArenaBuf>,
}

impl Note {
    /// Saves the given lines. Each line must end with a newline.
    pub(crate) fn new(buffers: &Arc<BufferPool>, lines: &str) -> Self {
        let saved = (!lines.is_empty()).then(|| ArenaBuf::for_note(buffers, lines.as_bytes())).transpose();
        let log = |e| {
            kos_types::log!("kos-fuse: cannot save {lines:?}, which a crash of this process would lose: {e}");
            None
        };
        Self { text: saved.unwrap_or_else(log) }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.text.is_none()
    }
}
