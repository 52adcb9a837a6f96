//! What programs need of the file by which a machine belongs to a cluster; `kos` writes it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kos_types::{Error, Kind, Result};
use serde::Deserialize;

use crate::site::JOINED;

/// How a machine belongs to its cluster.
#[derive(Debug, Deserialize)]
pub struct Belonging {
    /// `HOST:PORT,…`, which lead to the leader.
    pub host: String,
    /// Where it shows the cluster's files.
    pub mount: PathBuf,
    /// Its node listens at all of its addresses.
    #[serde(default)]
    pub everywhere: bool,
}

impl Belonging {
    /// Of the machine with this state directory; none where that is not one of several.
    ///
    /// # Errors
    /// `Io`; `Invalid` with what is wrong in the file.
    pub fn of(state: &Path) -> Result<Option<Self>> {
        let text = match std::fs::read_to_string(state.join(JOINED)) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
            text => text.map_err(|e| Error::io(JOINED, &e))?,
        };
        toml::from_str(&text).map(Some).map_err(|e| Error::new(Kind::Invalid, format!("{JOINED}: {e}")))
    }
}
