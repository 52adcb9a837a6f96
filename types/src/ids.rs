//! Identifiers of inodes, stripes, sessions and commits. Only the numbers of snapshots are reused.

use std::sync::atomic::{AtomicU64, Ordering};

/// An inode number, which has three parts:
///
/// - The top 10 bits are reserved for dividing the metadata into groups.
/// - The next 10 bits are the *view*: 0 for the live tree, or the ID of a snapshot.
/// - The low 44 bits identify the inode. This part must be wide because numbers are never reused. A busy
///   machine would exhaust 33 bits in ten days.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Ino(pub u64);

/// The number of low bits of an [`Ino`] that identify the inode. The snapshot ID is stored above them.
const INO_BITS: u32 = 44;
/// The number of views that an inode number can encode. A view is one version of the file tree. View 0 is the
/// live tree, and the others are snapshots.
pub const VIEWS: u64 = 1 << 10;

static SNAPSHOT_NUMBERS: AtomicU64 = AtomicU64::new(VIEWS - 1);

/// Returns the highest number that this process gives to a new snapshot.
#[must_use]
pub fn snapshot_numbers() -> u64 {
    SNAPSHOT_NUMBERS.load(Ordering::Relaxed)
}

/// Lowers [`snapshot_numbers`], so that a test soon reuses them. The daemon calls this at startup.
///
/// # Panics
/// Unless `count` is at least 1 and less than [`VIEWS`].
pub fn set_snapshot_numbers(count: u64) {
    assert!((1..VIEWS).contains(&count), "an inode number cannot encode {count} snapshots");
    SNAPSHOT_NUMBERS.store(count, Ordering::Relaxed);
}

impl Ino {
    /// Returns 0 for an inode of the live tree, or else the number that identifies the inode's snapshot.
    #[must_use]
    pub const fn view(self) -> u64 {
        self.0 >> INO_BITS & (VIEWS - 1)
    }

    /// Returns this inode's number in the given snapshot, or in the live tree if `view` is 0. `view` must be
    /// less than [`VIEWS`].
    #[must_use]
    pub const fn in_view(self, view: u64) -> Self {
        Self(self.0 & !((VIEWS - 1) << INO_BITS) | view << INO_BITS)
    }
}

/// The root directory of the users' files. Inode 1 is the FUSE root, which holds the control files.
pub const ROOT: Ino = Ino(2);

/// A stripe's ID. IDs are allocated in ranges called batches. An ID has three parts:
/// - The top 16 bits are reserved for dividing the metadata into groups.
/// - The next 28 bits are the batch number.
/// - The low 20 bits are the position within the batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct StripeId(pub u64);

/// The number of low bits in a [`StripeId`] that give the ID's position within its batch. A batch is a range
/// of IDs that are reserved together.
const COUNTER_BITS: u32 = 20;

impl StripeId {
    /// Builds an ID from a batch number and a counter. Returns `None` if either is out of range.
    #[must_use]
    pub const fn in_batch(batch: u64, counter: u64) -> Option<Self> {
        if counter >> COUNTER_BITS != 0 || batch >> 28 != 0 {
            return None;
        }
        Some(Self(batch << COUNTER_BITS | counter))
    }

    /// Returns the number of the batch (range of stripe IDs) that contains this ID.
    #[must_use]
    pub const fn batch(self) -> u64 {
        self.0 >> COUNTER_BITS
    }
}

/// Identifies a client's session with the leader. The client's leases and locks end with the session. IDs are
/// never reused, and 0 means the leader's own process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SessionId(pub u64);

/// Sequence number of a commit, counted from 1 and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Seq(pub u64);

/// Identifies one immutable version of a sealed file. Unsealing the file and sealing it again yields a
/// different value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Seal {
    pub ino: Ino,
    /// The sequence number of the commit that sealed the file.
    pub since: Seq,
}
