//! Reads `joined.toml`, which `kos` writes when a machine joins a cluster.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kos_types::{Error, Kind, Result};
use serde::Deserialize;

use crate::statedir::cluster_files::JOINED;

/// The settings with which this machine joined its cluster.
#[derive(Debug, Deserialize)]
pub struct JoinSettings {
    /// The hosts through which the leader can be found, as `HOST:PORT,…`.
    pub host: String,
    /// The mount point of the filesystem on this machine.
    pub mount: PathBuf,
    /// True if the node listens on all of the machine's addresses.
    #[serde(default)]
    pub everywhere: bool,
}

impl JoinSettings {
    /// Loads the settings from a data directory. Returns `None` if the machine has not joined a cluster.
    ///
    /// # Errors
    /// `Io`, or `Invalid` if the file is malformed.
    pub fn load(state: &Path) -> Result<Option<Self>> {
        let text = match std::fs::read_to_string(state.join(JOINED)) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
            text => text.map_err(|e| Error::io(JOINED, &e))?,
        };
        toml::from_str(&text).map(Some).map_err(|e| Error::new(Kind::Invalid, format!("{JOINED}: {e}")))
    }
}
