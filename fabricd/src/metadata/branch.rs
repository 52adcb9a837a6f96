//! Distinguishes the current metadata from copies that were abandoned when the filesystem was rolled back.

use kos_core::{Changes, MetadataRead, keys};
use kos_types::Result;

/// The database key of the [`Branch`].
pub(crate) const BRANCH: &[u8] = b"w";

/// Identifies one history of the metadata. Each rollback starts a new history with a higher `Branch` value,
/// so the current history ranks highest even if an abandoned one has more commits.
///
/// The fields are times in seconds since 1970. They increase within a history even if the clock is set back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Branch {
    /// When `kos recover` last ran, or a backup was last restored.
    pub(crate) recovered: u64,
    /// When a leader last started without being able to prove that its metadata was the newest.
    pub(crate) restarted: u64,
}

impl Branch {
    pub(crate) fn read(tables: &impl MetadataRead) -> Result<Self> {
        Ok(Self::decode(tables.get(BRANCH)?.as_deref()))
    }

    pub(crate) fn decode(value: Option<&[u8]>) -> Self {
        value
            .map(|value| Self { recovered: keys::field(value, 0), restarted: keys::field(value, 8) })
            .unwrap_or_default()
    }

    pub(crate) fn added_to(self, mut changes: Changes) -> Changes {
        changes
            .insert(BRANCH.to_vec(), Some([self.recovered, self.restarted].map(u64::to_be_bytes).concat()));
        changes
    }
}
