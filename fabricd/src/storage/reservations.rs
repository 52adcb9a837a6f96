//! Reserves space and quota for the writes that mounts have buffered. This lets write(2) report a lack of
//! space or quota immediately. Without a reservation, only the later flush would fail.
//!
//! Reservations exist only in memory, and do not survive a restart.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_core::quota::{self, Account};
use kos_core::{MetadataRead, read};
use kos_rpc::SpaceRule;
use kos_rpc::limits::{CREATE_CREDIT_BYTES, QUOTA_CREDIT_BYTES};
use kos_types::{Error, FileKind, Ino, Kind, Op, Pin, Policy, Reply, Result, Share, limits, lock, xattr};

use super::pool::Pool;
use crate::local::location::TargetTier;
use crate::metadata::policy_cache::PolicyCache;

/// How long a measurement of free space is reused, so that not every write has to query all disks.
const FREE_AGE_MAX: Duration = Duration::from_millis(20);
/// The estimated overhead of one shard: its header, checksums and padding.
const SHARD_OVERHEAD_BYTES: u64 = 8 << 10;

/// The disk space that is set aside for each session's small writes. The factor 5 covers the most expensive
/// erasure code, which has 1 data shard and 4 parity shards.
const SESSION_CREDIT_SPACE: u64 = 5 * kos_rpc::limits::SESSION_CREDIT_BYTES;
/// If less disk space than this is unreserved, even small writes must reserve space individually. They may
/// then not use the space that is set aside for their session.
const CREDIT_HEADROOM: u64 = 1 << 30;
/// A quota with fewer free bytes or inodes than this gives no credit. Four mounts can then spend theirs without
/// exceeding it.
const QUOTA_HEADROOM: (u64, u64) = (4 * QUOTA_CREDIT_BYTES, 4 * QUOTA_CREDIT_BYTES / CREATE_CREDIT_BYTES);

/// How long a file's storage policy and quota accounts are cached. After this time, they are looked up again.
const POLICY_AGE_MAX: Duration = Duration::from_secs(1);

/// The reservation for the buffered writes of one file.
struct FileReservation {
    /// When the file's policy and quota accounts were looked up.
    refreshed_at: Instant,
    bytes: u64,
    /// How many of the reserved bytes enlarge the file. Only these count against quotas.
    grows: u64,
    /// The size of the reservation after erasure coding. The `bytes` field is its size before coding.
    coded: u64,
    policy: Policy,
    /// The quota accounts that the file is charged to. Accounts that have no limit are left out.
    accounts: Vec<Account>,
}

#[derive(Default)]
struct ReservationTable {
    files: HashMap<Ino, FileReservation>,
    /// The total bytes reserved for files on disk, measured after erasure coding. The next field, `memory`,
    /// is the same total for unpinned files in memory. Their data may overflow to disk.
    disk: u64,
    memory: u64,
    /// The part of `disk` that is set aside for sessions.
    credit: u64,
    /// The total bytes reserved for pinned files, measured after erasure coding. Pinned files must fit in
    /// memory.
    pinned: u64,
    accounts: BTreeMap<Account, u64>,
    /// Files whose quota accounts may have changed since they were looked up.
    outdated: BTreeSet<Ino>,
    /// The last measurement of free space: its time, the free bytes on disk and the free bytes in memory.
    free: Option<(Instant, u64, u64)>,
}

/// The space reservations of all files with buffered writes.
#[derive(Default)]
pub(crate) struct Reservations {
    state: Mutex<ReservationTable>,
}

/// Estimates the space that `bytes` of user data take after erasure coding, assuming stripes of the maximum
/// size.
pub(crate) fn coded(policy: Policy, bytes: u64) -> u64 {
    let (n, k) = (policy.geometry.n() as u64, policy.geometry.k() as u64);
    bytes.saturating_mul(n) / k + bytes.div_ceil(limits::STRIPE_BYTES_MAX as u64) * n * SHARD_OVERHEAD_BYTES
}

impl Reservations {
    fn state(&self) -> MutexGuard<'_, ReservationTable> {
        lock(&self.state)
    }

    /// Reserves space for another buffered write to a file. `bytes` is the size of the write. `grows` is the
    /// number of those bytes that enlarge the file.
    pub(crate) fn reserve<T: MetadataRead>(
        &self,
        tables: &T,
        pool: &Pool,
        policies: &PolicyCache,
        ino: Ino,
        (bytes, grows): (u64, u64),
    ) -> Result<()> {
        let state = &mut *self.state();
        state.renew_outdated(tables, pool, policies);
        if state
            .files
            .get(&ino)
            .is_some_and(|reservation| reservation.refreshed_at.elapsed() > POLICY_AGE_MAX)
        {
            // Look up the file's owner, policy and quota again, in case they have changed. A reservation can
            // last indefinitely if the file is written continuously.
            let new = FileReservation::new(tables, policies, ino)?;
            state.renew(pool, ino, new);
        }
        let reservation = match state.files.remove(&ino) {
            Some(reservation) => reservation,
            None => FileReservation::new(tables, policies, ino)?,
        };
        let result = state.admit(tables, pool, &reservation, (bytes, grows));
        let reservation = match result {
            Ok(()) => state.change(pool, reservation, |reservation| {
                reservation.bytes += bytes;
                reservation.grows += grows;
            }),
            Err(_) => reservation,
        };
        if reservation.bytes > 0 {
            state.files.insert(ino, reservation);
        }
        pool.set_pinned_reservation(state.pinned);
        result
    }

    /// Decides how a client mount must reserve space for its writes to a file.
    pub(crate) fn space_rule<T: MetadataRead>(
        &self,
        tables: &T,
        pool: &Pool,
        policies: &PolicyCache,
        ino: Ino,
    ) -> Result<SpaceRule> {
        let file = FileReservation::new(tables, policies, ino)?;
        // A cache directory evicts to make room, so it is normally full.
        if !file.accounts.is_empty() && read::inode(tables, ino)?.attr.is_in_cache_tree() {
            return Ok(SpaceRule::Exact);
        }
        for &account in &file.accounts {
            let (usage, reserved) =
                (quota::enforced(tables, account)?, self.growth(tables, pool, policies, account));
            if usage.bytes_max.saturating_sub(usage.bytes.saturating_add(reserved)) < QUOTA_HEADROOM.0
                || usage.inodes_max.saturating_sub(usage.inodes) < QUOTA_HEADROOM.1
            {
                return Ok(SpaceRule::Exact);
            }
        }
        let has_headroom = file.policy.pin == Pin::None
            && self.state().fits(pool, TargetTier::Disk, CREDIT_HEADROOM, FREE_AGE_MAX)?;
        Ok(if has_headroom { SpaceRule::SessionCredit } else { SpaceRule::InAdvance })
    }

    /// Reserves a fixed amount of disk space for one session, so that its small writes need no reservations
    /// of their own. If `is_granted` is false, releases that space instead.
    pub(crate) fn set_session_credit(&self, is_granted: bool) {
        let ReservationTable { disk, credit, .. } = &mut *self.state();
        for sum in [disk, credit] {
            *sum = if is_granted { *sum + SESSION_CREDIT_SPACE } else { *sum - SESSION_CREDIT_SPACE };
        }
    }

    /// Returns the disk space that is set aside for all sessions, and that no other write can use.
    pub(crate) fn session_credit(&self) -> u64 {
        self.state().credit
    }

    /// Returns an upper bound on how much a quota account's usage will grow when all buffered writes are
    /// committed.
    pub(crate) fn growth<T: MetadataRead>(
        &self,
        tables: &T,
        pool: &Pool,
        policies: &PolicyCache,
        account: Account,
    ) -> u64 {
        let state = &mut *self.state();
        state.renew_outdated(tables, pool, policies);
        state.accounts.get(&account).copied().unwrap_or(0)
    }

    /// Refuses a rename into a directory quota that buffered writes have exceeded or will exceed. The rename's own check
    /// counts only committed data, so moving files that were just written could otherwise go on without end.
    pub(crate) fn admit_rename<T: MetadataRead>(
        &self,
        tables: &T,
        pool: &Pool,
        policies: &PolicyCache,
        op: &Op,
    ) -> Result<()> {
        let Op::Rename { parent, new_parent, mode, .. } = op else { return Ok(()) };
        if parent == new_parent || *mode == kos_types::RenameMode::Exchange {
            return Ok(());
        }
        let [left, entered] =
            [parent, new_parent].map(|&dir| quota::accounts(tables, &read::inode(tables, dir)?));
        let left = left?;
        for account in
            entered?.into_iter().filter(|one| matches!(one, Account::Tree(_)) && !left.contains(one))
        {
            let usage = quota::usage(tables, account)?.unwrap_or_default();
            if usage.bytes.saturating_add(self.growth(tables, pool, policies, account)) > usage.bytes_max {
                return Err(Error::new(
                    Kind::QuotaExceeded,
                    format!("rename: the quota of {account:?} is exceeded"),
                ));
            }
        }
        Ok(())
    }

    /// Returns how many bytes are reserved in each share. A share is a named part of the memory tier's
    /// capacity.
    pub(crate) fn for_memory(&self) -> BTreeMap<Share, u64> {
        let mut all = BTreeMap::new();
        for reservation in self
            .state()
            .files
            .values()
            .filter(|reservation| TargetTier::from(reservation.policy) != TargetTier::Disk)
        {
            *all.entry(reservation.policy.share).or_default() += reservation.coded;
        }
        all
    }

    /// Called after each metadata command is applied. The command may have changed a quota, an owner or a
    /// parent directory. If so, this marks the affected reservations as outdated, so that their quota
    /// accounts are looked up again.
    pub(crate) fn applied(&self, op: &Op, reply: &Reply) {
        let one = match (op, reply) {
            (Op::SetXattr { name, .. } | Op::RemoveXattr { name, .. }, _) if xattr::is_quota(name) => None,
            (Op::WorkOffBacklog, _) => None,
            (Op::SetAttr { ino, set }, _) if set.uid.is_some() => Some(*ino),
            (Op::Rename { parent, new_parent, .. }, Reply::Renamed { moved, .. }) if parent != new_parent => {
                (moved.kind != FileKind::Dir).then_some(moved.ino)
            }
            _ => return,
        };
        let ReservationTable { files, outdated, .. } = &mut *self.state();
        outdated.extend(files.keys().filter(|&&ino| one.is_none_or(|one| one == ino)));
    }

    /// Reduces a file's space reservation by the given number of bytes. Called once that data has been stored
    /// or discarded.
    pub(crate) fn release(&self, pool: &Pool, ino: Ino, bytes: u64) {
        // Return before taking the lock if there is nothing to release. This is common: each write(2)
        // releases the unused part of its reservation, which is usually zero.
        if bytes == 0 {
            return;
        }
        let state = &mut *self.state();
        let Some(reservation) = state.files.remove(&ino) else { return };
        let (coded, tier) = (reservation.coded, TargetTier::from(reservation.policy));
        let reservation = state.change(pool, reservation, |reservation| {
            reservation.bytes = reservation.bytes.saturating_sub(bytes);
            reservation.grows = reservation.grows.min(reservation.bytes);
        });
        state.deduct_free_space(tier, coded - reservation.coded);
        if reservation.bytes > 0 {
            state.files.insert(ino, reservation);
        }
        pool.set_pinned_reservation(state.pinned);
    }
}

impl FileReservation {
    fn new<T: MetadataRead>(tables: &T, policies: &PolicyCache, ino: Ino) -> Result<Self> {
        let mut accounts = Vec::new();
        for account in quota::accounts(tables, &read::inode(tables, ino)?)? {
            let limited = quota::enforced(tables, account)?.is_limited();
            if limited && account != Account::User(0) {
                accounts.push(account);
            }
        }
        let policy = policies.of(tables, ino)?;
        Ok(Self { refreshed_at: Instant::now(), bytes: 0, grows: 0, coded: 0, policy, accounts })
    }
}

impl ReservationTable {
    fn admit<T: MetadataRead>(
        &mut self,
        tables: &T,
        pool: &Pool,
        reservation: &FileReservation,
        (bytes, grows): (u64, u64),
    ) -> Result<()> {
        let needed = coded(reservation.policy, reservation.bytes + bytes) - reservation.coded;
        let tier = TargetTier::from(reservation.policy);
        if !self.fits(pool, tier, needed, FREE_AGE_MAX)? && !self.fits(pool, tier, needed, Duration::ZERO)? {
            if tier == TargetTier::Pinned {
                return Err(Error::new(
                    Kind::NoSpace,
                    "write: the file is pinned, and the memory tier is full",
                ));
            }
            return Err(Error::new(Kind::NoSpace, "write: the pool is full"));
        }
        if tier == TargetTier::Pinned && !pool.shares.has_space(reservation.policy.share, needed) {
            return Err(Error::new(
                Kind::NoSpace,
                "write: the file is pinned, and its share of the memory tier is full",
            ));
        }
        for account in &reservation.accounts {
            let usage = quota::enforced(tables, *account)?;
            let reserved = self.accounts.get(account).copied().unwrap_or(0);
            if grows > 0 && usage.bytes.saturating_add(reserved).saturating_add(grows) > usage.bytes_max {
                return Err(Error::new(
                    Kind::QuotaExceeded,
                    format!("write: the quota of {account:?} is exceeded"),
                ));
            }
        }
        Ok(())
    }

    fn fits(&mut self, pool: &Pool, tier: TargetTier, needed: u64, age: Duration) -> Result<bool> {
        let (disk, memory) = match self.free {
            Some((when, disk, memory)) if when.elapsed() < age => (disk, memory),
            _ => {
                let disk = pool.usage()?.bytes_free;
                let memory = pool.ram_for_stripes()?;
                self.free = Some((Instant::now(), disk, memory));
                (disk, memory)
            }
        };
        let (wanted_disk, wanted_memory) = match tier {
            // Check only that all pinned data fits in memory. Reservations for unpinned data do not count
            // here, because that data can overflow to disk.
            TargetTier::Pinned => return Ok(self.pinned + needed <= pool.ram_for_pinning(memory)),
            TargetTier::Disk => (self.disk + needed, self.memory),
            TargetTier::Memory => (self.disk, self.memory + needed),
        };
        // Data that does not fit in memory needs space on disk.
        Ok(wanted_disk + (wanted_memory + self.pinned).saturating_sub(memory) <= disk)
    }

    /// Subtracts newly stored data from the cached amount of free space. Measuring every disk again would
    /// take longer than the rest of a small write.
    ///
    /// `coded` is the data's size after erasure coding.
    fn deduct_free_space(&mut self, tier: TargetTier, coded: u64) {
        let Some((_, disk, memory)) = &mut self.free else { return };
        let in_memory = if tier == TargetTier::Disk { 0 } else { coded.min(*memory) };
        *memory -= in_memory;
        *disk = disk.saturating_sub(coded - in_memory);
    }

    /// Refreshes each reservation that is marked as outdated, by looking up its file's quota accounts again.
    fn renew_outdated<T: MetadataRead>(&mut self, tables: &T, pool: &Pool, policies: &PolicyCache) {
        for ino in std::mem::take(&mut self.outdated) {
            // The lookup fails if the file was deleted. Ignore that, because the file's reservation will soon
            // be released anyway.
            if let Ok(new) = FileReservation::new(tables, policies, ino) {
                self.renew(pool, ino, new);
            }
        }
    }

    /// Replaces a file's reservation with one that has the file's current policy and quota accounts. The
    /// reserved bytes carry over.
    fn renew(&mut self, pool: &Pool, ino: Ino, new: FileReservation) {
        let Some(old) = self.files.remove(&ino) else { return };
        let (bytes, grows) = (old.bytes, old.grows);
        self.change(pool, old, |reservation| (reservation.bytes, reservation.grows) = (0, 0));
        let reservation =
            self.change(pool, new, |reservation| (reservation.bytes, reservation.grows) = (bytes, grows));
        self.files.insert(ino, reservation);
    }

    /// Applies `change` to a reservation, and updates the totals of its tier, share and quota accounts.
    fn change(
        &mut self,
        pool: &Pool,
        mut reservation: FileReservation,
        change: impl FnOnce(&mut FileReservation),
    ) -> FileReservation {
        let (coded_before, grows_before) = (reservation.coded, reservation.grows);
        change(&mut reservation);
        reservation.coded = coded(reservation.policy, reservation.bytes);
        let sum = match TargetTier::from(reservation.policy) {
            TargetTier::Disk => &mut self.disk,
            TargetTier::Memory => &mut self.memory,
            TargetTier::Pinned => &mut self.pinned,
        };
        *sum = *sum - coded_before + reservation.coded;
        if reservation.policy.pin == Pin::Ram {
            pool.shares.update_reservation(reservation.policy.share, coded_before, reservation.coded);
        }
        for account in &reservation.accounts {
            let sum = self.accounts.entry(*account).or_default();
            *sum = *sum - grows_before + reservation.grows;
            if *sum == 0 {
                self.accounts.remove(account);
            }
        }
        reservation
    }
}
