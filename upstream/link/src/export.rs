//! What `kos export --wait` and the fetcher tell each other, and the files in which a fetcher keeps its state.

use std::fs::File;
use std::io;

use kos_types::Ino;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::keys::KeysDir;

/// An attribute of an export directory. A new value asks the fetcher to upload the growing files at once.
const FLUSH_XATTR: &str = "user.kos-flush";
/// The maximum number of paths in each list of a [`PassReport`]. The pass's summary has the full counts.
pub const REPORTED_MAX: usize = 100;

pub type FlushId = [u8; 16];

/// The files that an export has in its owner's [`KeysDir`].
#[derive(Debug, Clone, Copy)]
pub enum StateFile {
    /// The fingerprints of the uploaded files.
    Exported,
    /// The objects that the export has written to a server that drops their metadata.
    Claimed,
    /// The last [`PassReport`].
    Report,
}

impl StateFile {
    pub const ALL: [Self; 3] = [Self::Exported, Self::Claimed, Self::Report];

    #[must_use]
    pub fn name(self, dir: Ino) -> String {
        let word = match self {
            Self::Exported => "exported",
            Self::Claimed => "claimed",
            Self::Report => "report",
        };
        format!(".{word}-{}", dir.0)
    }
}

/// What the last pass has not uploaded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassReport {
    /// The paths that cannot be exported, each with the reason.
    pub skipped: Vec<(String, String)>,
    /// The files that are open for writing and were overwritten, each with its inode number.
    pub overwritten: Vec<(String, u64)>,
    /// The last request for which everything else has been uploaded.
    pub flushed: Option<FlushId>,
}

impl PassReport {
    pub fn load(keys_dir: &KeysDir, dir: Ino) -> io::Result<Self> {
        let bytes = keys_dir.read(&StateFile::Report.name(dir))?;
        let invalid = |e| io::Error::other(format!("cannot decode the export's report: {e:?}"));
        bytes.map_or_else(|| Ok(Self::default()), |bytes| postcard::from_bytes(&bytes).map_err(invalid))
    }

    pub fn save(&self, keys_dir: &KeysDir, dir: Ino) -> io::Result<()> {
        keys_dir.write(&StateFile::Report.name(dir), &postcard::to_vec(self).map_err(io::Error::other)?)
    }
}

pub fn request_flush(dir: &File) -> io::Result<FlushId> {
    let id = crate::random()?;
    fsetxattr(dir, FLUSH_XATTR, &id, XattrFlags::empty())?;
    Ok(id)
}

pub fn requested_flush(dir: &File) -> io::Result<Option<FlushId>> {
    let mut id = FlushId::default();
    match fgetxattr(dir, FLUSH_XATTR, &mut id) {
        Err(Errno::NODATA) => Ok(None),
        read => Ok(read.map(|_| Some(id))?),
    }
}
