//! The reader of a control file that shows each user only the names that the user may know.

use std::fmt::Write as _;

/// The control files whose contents depend on their reader.
pub const PERSONAL_FILES: [&str; 3] = ["sys/usage", "sys/caches", "sys/upstreams"];
const SEPARATOR: &str = "?viewer=";

/// A user and the user's groups.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Viewer {
    /// The user ID.
    pub uid: u32,
    /// The primary and supplementary group IDs.
    pub groups: Vec<u32>,
}

impl Viewer {
    /// Sees everything.
    pub const ROOT: Self = Self { uid: 0, groups: Vec::new() };
    /// Sees only what every user may see.
    pub const ANYBODY: Self = Self { uid: u32::MAX, groups: Vec::new() };

    /// Returns the path under which a mount asks the leader for this viewer's version of a control file.
    #[must_use]
    pub fn path(&self, file: &str) -> String {
        self.groups.iter().fold(format!("{file}{SEPARATOR}{}", self.uid), |mut path, group| {
            let _ = write!(path, ",{group}");
            path
        })
    }

    /// The reverse of [`Self::path`].
    #[must_use]
    pub fn from_path(path: &str) -> Option<(&str, Self)> {
        let (file, ids) = path.split_once(SEPARATOR).filter(|(file, _)| PERSONAL_FILES.contains(file))?;
        let mut ids = ids.split(',').map(|id| id.parse().ok());
        Some((file, Self { uid: ids.next()??, groups: ids.collect::<Option<_>>()? }))
    }
}
