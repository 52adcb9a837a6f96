//! Files in a state directory by which a daemon tells `kos` of itself.

use std::path::Path;

use kos_types::{Error, Kind, Result};
use serde::Serialize;

/// Told to `kos`: the daemon that has this state.
pub(super) const RUN: &str = "run.json";

/// STATE/run.json, while the mount answers.
#[derive(Serialize)]
pub(super) struct Run<'a> {
    pub(super) pid: u32,
    pub(super) supervisor: Option<u32>,
    /// The next daemon would find the mount.
    pub(super) outlives: bool,
    pub(super) mount: &'a Path,
    pub(super) started: u64,
}

/// Write a file so that readers see the old or the new one.
pub(super) fn publish<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let text = serde_json::to_vec(value).map_err(|e| Error::new(Kind::Io, format!("json: {e}")))?;
    let new = path.with_extension("new");
    std::fs::write(&new, text)
        .and_then(|()| std::fs::rename(&new, path))
        .map_err(|e| Error::io(&path.to_string_lossy(), &e))
}
