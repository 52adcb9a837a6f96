//! The format of the extended attribute [`LOSSES`](crate::xattr::LOSSES) on a mount's root. The attribute
//! lists the files whose buffered writes the mount has discarded.
//!
//! The first line is `since_sync COUNT`. Each further line is `MILLISECONDS PATH`, oldest first.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use crate::{Error, Kind, Result, xattr};

/// A file whose buffered writes were discarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// How long ago the writes were discarded.
    pub age: Duration,
    /// The path below the mount point, or `inode NUMBER` if the path is unknown.
    pub path: String,
}

/// The files whose buffered writes one mount has discarded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Losses {
    /// How many times the mount has recently discarded a file's buffered writes. This is the sum of two
    /// counts:
    /// - The losses that the latest sync reported.
    /// - The losses that have occurred since that sync.
    pub since_sync: u64,
    /// The files whose writes were discarded most recently, oldest first. The list is bounded, and may
    /// include files that an earlier sync reported.
    pub latest: Vec<Loss>,
}

impl Losses {
    /// Asks the mount at `dir` which buffered writes it has discarded. The result is empty for a mount that
    /// runs release 0.1.0, which keeps no such record.
    ///
    /// # Errors
    /// `Io` if the mount does not answer.
    pub fn of_mount(dir: &Path) -> Result<Self> {
        let mut text = vec![0; 64 << 10];
        let failed = |e| Error::io(&format!("cannot read the losses of {}", dir.display()), &e);
        let root = crate::mounts::open_root(dir).map_err(failed)?;
        match rustix::fs::fgetxattr(root, xattr::LOSSES, &mut text[..]) {
            Ok(len) => Self::parse(&String::from_utf8_lossy(&text[..len]))
                .ok_or_else(|| Error::new(Kind::Io, format!("{}: malformed list of losses", dir.display()))),
            Err(rustix::io::Errno::NODATA) => Ok(Self::default()),
            Err(e) => Err(failed(e.into())),
        }
    }

    /// Parses the value of the extended attribute `user.kos.losses`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let since_sync = lines.next()?.strip_prefix("since_sync ")?.parse().ok()?;
        let loss = |line: &str| {
            let (millis, path) = line.split_once(' ')?;
            Some(Loss { age: Duration::from_millis(millis.parse().ok()?), path: path.to_owned() })
        };
        Some(Self { since_sync, latest: lines.map(loss).collect::<Option<_>>()? })
    }
}

impl fmt::Display for Losses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "since_sync {}", self.since_sync)?;
        self.latest.iter().try_for_each(|loss| writeln!(f, "{} {}", loss.age.as_millis(), loss.path))
    }
}
