//! Decides how much space the metadata needs on a disk, and when the ballast is allocated and released.

const MIB: u64 = 1 << 20;
/// The reserve of an empty database: one memtable and its log.
pub(crate) const RESERVE_BYTES_MIN: u64 = 64 * MIB;
/// Writes are admitted only beyond the whole reserve, but their shards may use this much of it. The reserve grows with
/// the metadata, which must not make the flush of an admitted write fail.
pub(crate) const FLUSH_MARGIN_BYTES: u64 = 16 * MIB;
/// The most that one compaction writes before it deletes its input.
const COMPACTION_BYTES_MAX: u64 = 2048 * MIB;
/// Shards do not displace this much of the archived logs, so that a follower on a full pool can still catch up.
const KEPT_LOG_BYTES: u64 = 64 * MIB;
/// RocksDB resumes after `ENOSPC` only if a memtable fits. It then writes that memtable, and allocates a new log.
const BALLAST_BYTES: u64 = 96 * MIB;
/// A smaller disk cannot spare the space for a ballast.
const BALLAST_DISK_BYTES_MIN: u64 = 8 * BALLAST_BYTES;
/// The ballast is allocated once the free space beyond the reserve falls below this.
const ALLOCATE_BELOW: u64 = 8192 * MIB;
/// The ballast is released once the free space falls below this, which is a little more than a memtable.
const RELEASE_BELOW: u64 = 40 * MIB;

/// The space on the disk of one data directory, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskSpace {
    pub(super) total: u64,
    pub(super) free: u64,
    /// The size of the databases, without the next two.
    pub(super) metadata: u64,
    /// What running compactions have written so far.
    pub(super) unfinished: u64,
    /// The archived logs, which can be deleted at any time.
    pub(super) old_logs: u64,
    pub(super) ballast: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum BallastChange {
    Allocate(u64),
    Release,
}

impl DiskSpace {
    /// Returns the free space needed to delete every record while a snapshot keeps a copy, and to compact the result.
    fn needed(&self) -> u64 {
        let needed = RESERVE_BYTES_MIN + self.metadata + self.metadata.min(COMPACTION_BYTES_MAX);
        needed.min(self.total / 2).saturating_sub(self.unfinished).max(RESERVE_BYTES_MIN)
    }

    /// Returns the space that the databases occupy.
    const fn own(&self) -> u64 {
        self.metadata + self.unfinished + self.old_logs
    }

    const fn missing_ballast(&self) -> u64 {
        if self.total < BALLAST_DISK_BYTES_MIN { 0 } else { BALLAST_BYTES.saturating_sub(self.ballast) }
    }

    /// Returns the bytes that shards must leave free. Shards must not take the space of a missing ballast.
    pub(super) fn reserve(&self) -> u64 {
        let spare_logs = self.old_logs.saturating_sub(KEPT_LOG_BYTES);
        self.needed().saturating_sub(spare_logs).max(RESERVE_BYTES_MIN) + self.missing_ballast()
    }

    /// Returns by how many bytes the free space falls short of what the metadata needs.
    pub(super) fn shortage(&self) -> u64 {
        self.needed().saturating_sub(self.free)
    }

    /// Whether so little space is left that only deletions may use it.
    pub(super) fn is_depleted(&self) -> bool {
        self.free < self.needed() / 2 + self.missing_ballast()
    }

    /// Returns what to do with the ballast. `before` is the previous measurement.
    pub(super) fn ballast_change(&self, before: &Self) -> Option<BallastChange> {
        // Software that is still filling the disk would take the released space too.
        let is_being_filled = self.free + self.own() + MIB < before.free + before.own();
        if self.free < RELEASE_BELOW {
            return (self.ballast > 0 && !is_being_filled).then_some(BallastChange::Release);
        }
        let fits = (self.reserve()..self.reserve() + ALLOCATE_BELOW).contains(&self.free);
        (self.missing_ballast() > 0 && fits).then_some(BallastChange::Allocate(BALLAST_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the space on a disk of 1 TiB, from sizes in MiB.
    const fn space(free: u64, metadata: u64, ballast: u64) -> DiskSpace {
        DiskSpace {
            total: 1 << 40,
            free: free * MIB,
            metadata: metadata * MIB,
            unfinished: 0,
            old_logs: 0,
            ballast: ballast * MIB,
        }
    }

    #[test]
    fn reserve_follows_the_metadata_up_to_half_of_the_disk() {
        let reserves = [0, 100, 10_000, 900_000].map(|metadata| space(0, metadata, 96).reserve() / MIB);
        assert_eq!(reserves, [64, 264, 12_112, 1 << 19]);
        assert_eq!(space(0, 0, 0).reserve() / MIB, 160);
        assert_eq!(DiskSpace { total: 256 * MIB, ..space(0, 0, 0) }.reserve() / MIB, 64);
    }

    #[test]
    fn compactions_and_spare_logs_leave_the_space_for_shards_unchanged() {
        let for_shards = |space: DiskSpace| (space.free - space.reserve()) / MIB;
        assert_eq!(for_shards(space(500, 200, 96)), 36);
        assert_eq!(for_shards(DiskSpace { unfinished: 150 * MIB, ..space(350, 200, 96) }), 36);
        assert_eq!(for_shards(DiskSpace { old_logs: 164 * MIB, ..space(400, 200, 96) }), 36);
    }

    #[test]
    fn released_ballast_is_only_for_deletions() {
        assert!(!space(132, 100, 96).is_depleted() && space(131, 100, 96).is_depleted());
        assert!(!space(228, 100, 0).is_depleted() && space(227, 100, 0).is_depleted());
    }

    #[test]
    fn ballast_is_released_when_other_software_has_stopped_writing() {
        let change = |before, now: DiskSpace| now.ballast_change(&before);
        assert_eq!(change(space(90, 0, 96), space(10, 0, 96)), None);
        assert_eq!(change(space(10, 0, 96), space(10, 0, 96)), Some(BallastChange::Release));
        assert_eq!(change(space(90, 0, 96), space(10, 80, 96)), Some(BallastChange::Release));
        for (free, is_allocated) in [(135, false), (160, true), (100_000, false)] {
            assert_eq!(change(space(free, 0, 0), space(free, 0, 0)).is_some(), is_allocated, "{free}");
        }
    }
}
