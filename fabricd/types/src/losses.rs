//! The text of the attribute [`LOSSES`](crate::xattr::LOSSES) of a mount's root: the buffered writes that the mount has discarded.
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
    /// How many losses the latest sync of the mount has reported, plus those that came after it.
    pub since_sync: u64,
    /// The most recent losses, oldest first. The list is bounded, and may include losses that an earlier sync reported.
    pub latest: Vec<Loss>,
}

impl Losses {
    /// Reads the losses of the mount at `dir`. A mount of 0.1.0 keeps no such record, and reports none.
    ///
    /// # Errors
    /// `Io` if the mount does not answer.
    pub fn of_mount(dir: &Path) -> Result<Self> {
        let mut text = vec![0; 64 << 10];
        match rustix::fs::getxattr(dir, xattr::LOSSES, &mut text[..]) {
            Ok(len) => Self::parse(&String::from_utf8_lossy(&text[..len]))
                .ok_or_else(|| Error::new(Kind::Io, format!("{}: malformed list of losses", dir.display()))),
            Err(rustix::io::Errno::NODATA) => Ok(Self::default()),
            Err(e) => Err(Error::io(&format!("cannot read the losses of {}", dir.display()), &e.into())),
        }
    }

    /// Parses the attribute's text.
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
