//! The reader of a control file that shows each user only the names that the user may know.

use std::fmt::Write as _;

/// The control files whose contents depend on their reader.
pub const PERSONAL_FILES: [&str; 3] = ["sys/usage", "sys/caches", "sys/upstreams"];
const SEPARATOR: &str = "?viewer=";

/// The user `nobody`, as whom the console serves visitors without a login.
pub const NOBODY: u32 = 65534;
/// The tag of the owner's entry in an ACL attribute.
const ACL_OWNER: [u8; 2] = [1, 0];

/// Whether an inode gives every user the permission `bits`, from 1 to 7. The bits for others are not enough, because
/// the group's bits or an entry of the attribute `system.posix_acl_access` can give some users less.
#[must_use]
pub fn permits_everybody(mode: u32, acl: Option<&[u8]>, bits: u8) -> bool {
    // After a version number, each entry has a 16-bit tag, 16 bits of permissions and a 32-bit ID.
    let (entries, _) = acl.and_then(|acl| acl.get(4..)).unwrap_or_default().as_chunks::<8>();
    let listed = entries.iter().filter(|entry| entry[..2] != ACL_OWNER).map(|entry| entry[2]);
    listed.chain([(mode >> 3) as u8, mode as u8]).all(|granted| granted & bits == bits)
}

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

    /// Whether this viewer stands for users who are unknown.
    #[must_use]
    pub const fn is_anonymous(&self) -> bool {
        matches!(self.uid, NOBODY | u32::MAX)
    }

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
