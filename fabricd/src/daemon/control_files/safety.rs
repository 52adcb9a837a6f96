//! The control files behind `kos check` and `kos sync`.

use std::sync::Arc;

use kos_fuse::{ControlFile, WriteControl};
use kos_types::check::CheckStatus;
use kos_types::{Error, Kind, RecodingProgress, Result};

use super::view::{DaemonView, json_line};

impl DaemonView {
    pub(super) fn safety_files(self: &Arc<Self>) -> [ControlFile; 2] {
        let node = Arc::clone(&self.node);
        let execute = move |bytes: &[u8], _: &dyn Fn() -> Result<()>| {
            // The handler receives an empty write when a program opens the file with `O_TRUNC`.
            if bytes.is_empty() {
                return Ok(());
            }
            let invalid = |e| Error::new(Kind::Invalid, format!("{}: {e}", CheckStatus::FILE));
            node.control_check(&serde_json::from_slice(bytes).map_err(invalid)?)
        };
        [
            self.file(RecodingProgress::FILE.into(), |view| json_line(&view.node.recoding_progress())),
            // Only the mount's owner can read a writable file, which hides the paths of other users' files.
            ControlFile {
                write: Some(WriteControl::Commands(Box::new(execute))),
                ..self.file(CheckStatus::FILE.into(), |view| json_line(&view.node.check_status()))
            },
        ]
    }
}
