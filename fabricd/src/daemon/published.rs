//! The JSON files in a data directory through which `kos` learns about the running daemon.

use std::path::Path;

use kos_types::{Error, Kind, Result};
use serde::Serialize;

/// The file that identifies the daemon which is using a data directory.
pub(super) const RUN: &str = "run.json";

/// The contents of `run.json`, which is written once the daemon serves the mount.
#[derive(Serialize)]
pub(super) struct RunFile<'a> {
    pub(super) pid: u32,
    pub(super) supervisor: Option<u32>,
    /// True if the mount survives a restart of the daemon.
    pub(super) outlives: bool,
    pub(super) mount: &'a Path,
    pub(super) started: u64,
}

/// Writes `value` as JSON and renames it into place, so that readers never see a partial file.
pub(super) fn publish<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let text = serde_json::to_vec(value).map_err(|e| Error::new(Kind::Io, format!("json: {e}")))?;
    let new = path.with_extension("new");
    std::fs::write(&new, text)
        .and_then(|()| std::fs::rename(&new, path))
        .map_err(|e| Error::io(&path.to_string_lossy(), &e))
}
