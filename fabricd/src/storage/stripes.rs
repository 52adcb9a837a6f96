//! Reads stripes, reconstructing unavailable shards from parity. Also frees dead stripes and allocates stripe
//! ids.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_code::compress::Layout;
use kos_code::stripe;
use kos_core::repair::RepairSettings;
use kos_core::{read, record};
use kos_store::{BufferPool, fault};
use kos_types::limits::BLOCK_BYTES;
use kos_types::{Cache, Class, Error, Geometry, Ino, Kind, NodeId, Pin, Policy, Result, StripeId, lock};

use super::IndexChanges;
use super::defects::Defects;
use super::pool::Pool;
use super::protection::FailureDomains;
use super::ranges::RangeCache;
use super::rebuild_delay::RebuildDelays;
use super::recode_queue::RecodeQueue;
use super::topology::Topology;
use super::writing::UncommittedStripes;
use crate::counters::Counters;
use crate::events::EventLog;
use crate::local::lru::Lru;
use crate::local::mover::ShardMove;
use crate::local::reader::ShardReader as _;
use crate::local::shards::{self};
use crate::metadata::db::MetadataStore;
use crate::windows::MaintenanceWindows;

/// The nominal number of entries in the cache of stripe records. The cache can grow to twice this number.
/// Each entry takes 72 bytes.
const CACHED: usize = 64 << 10;
/// The number of parity buffers that are kept for reuse. It is enough for all stripes that a typical machine
/// encodes at once.
///
/// `BUFFER_BYTES_MAX` is the maximum size of a kept buffer. That size fits the parity of a full 4+2 stripe.
/// Only rarely used erasure codes need more.
const BUFFERS: usize = 8;
const BUFFER_BYTES_MAX: usize = 2 << 20;

/// How long a read keeps retrying slow or unreachable nodes. It retries only if the other nodes have too few
/// shards to reconstruct the data.
const READ_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const READ_RETRY_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Stripes {
    pub(crate) pool: Pool,
    pub(crate) db: Arc<MetadataStore>,
    cache: Cache<StripeId, record::Stripe>,
    /// Reusable buffers for encoding stripes.
    pub(crate) buffers: BufferPool,
    pub(crate) uncommitted: UncommittedStripes,
    /// The stripes that are being repaired or moved. A thread locks a stripe by inserting its ID into this
    /// set.
    ///
    /// The mutex around the set has a second use: garbage collection holds it while deleting stripes. This
    /// stops a repair from adding an index entry for a stripe that is being freed.
    repairing: Mutex<HashSet<StripeId>>,
    pub(crate) defects: Defects,
    pub(crate) ranges: RangeCache,
    pub(super) delays: RebuildDelays,
    /// A copy of `sys/repair`, so that the failure detectors never wait for the metadata.
    pub(super) settings: Mutex<RepairSettings>,
    pub(crate) maintenance: Arc<MaintenanceWindows>,
    /// The topology from which the last complete assessment of all stripes started.
    pub(super) assessed: Mutex<Option<Topology>>,
    pub(crate) recoding: RecodeQueue,
    /// The safer copies of recently recoded stripes, for the other extents that share those stripes.
    pub(crate) replacements: Cache<StripeId, StripeId>,
    /// Files that were found to meet their policies, with the number of recoding requests at that time.
    pub(crate) verified_files: Cache<Ino, u64>,
    /// Shard moves whose commit failed or hung, and so may or may not have taken effect. Until their outcome
    /// is known, no other move is committed and no stripe is garbage-collected.
    pub(super) unsettled_moves: Mutex<Vec<ShardMove>>,
    /// Which stripes are in memory, and when they were last used.
    pub(crate) lru: Lru,
    pub(crate) counters: Arc<Counters>,
    pub(crate) events: Arc<EventLog>,
}

impl Stripes {
    pub(crate) fn new(
        pool: Pool,
        db: Arc<MetadataStore>,
        counters: Arc<Counters>,
        events: Arc<EventLog>,
    ) -> Result<Self> {
        let delays = RebuildDelays::from_environment()?;
        let stripes = Self {
            ranges: RangeCache::default(),
            delays,
            settings: Mutex::new(delays.defaults),
            maintenance: Arc::default(),
            pool,
            db,
            cache: Cache::new(CACHED),
            buffers: BufferPool::new(BUFFERS, BUFFER_BYTES_MAX),
            uncommitted: UncommittedStripes::default(),
            repairing: Mutex::default(),
            defects: Defects::default(),
            assessed: Mutex::default(),
            recoding: RecodeQueue::new(),
            replacements: Cache::new(CACHED),
            verified_files: Cache::new(CACHED),
            unsettled_moves: Mutex::default(),
            lru: Lru::default(),
            counters,
            events,
        };
        stripes.load_settings().map(|()| stripes)
    }

    pub(crate) fn failure_domains(&self) -> FailureDomains {
        FailureDomains::of(&self.pool.placement_view())
    }

    /// Returns the pool's total and free space. Both are given in bytes of user data, assuming the default
    /// erasure code.
    pub(crate) fn space(&self) -> Result<(u64, u64)> {
        let (usage, code) = (self.pool.usage()?, self.pool.geometry_now());
        let user_bytes = |coded: u64| coded / code.n() as u64 * code.k() as u64;
        Ok((user_bytes(usage.bytes_total), user_bytes(usage.bytes_free)))
    }

    /// Returns how much user data fits in the given raw space, assuming the default erasure code.
    pub(crate) fn user_bytes(&self, coded: u64) -> u64 {
        let geometry = self.pool.geometry();
        coded / geometry.n() as u64 * geometry.k() as u64
    }

    /// Whether there is enough free space for optional rewrites such as compaction. The last 5% is left for
    /// writes that have been accepted but not yet committed.
    pub(crate) fn has_headroom(&self) -> Result<bool> {
        self.space().map(|(total, free)| free >= total / 20)
    }

    /// Invalidates a stripe's cached record after its placement has changed.
    pub(crate) fn invalidate(&self, id: StripeId) {
        self.cache.remove(id);
    }

    pub(super) fn record(&self, id: StripeId) -> Result<record::Stripe> {
        if let Some(record) = self.cache.get(id) {
            return Ok(record);
        }
        let record = self.load_record(id)?;
        self.cache.insert(id, record);
        Ok(record)
    }

    pub(crate) fn load_record(&self, id: StripeId) -> Result<record::Stripe> {
        read::stripe(&*self.db, id)?.ok_or_else(|| Error::new(Kind::NotFound, "the stripe no longer exists"))
    }

    /// Fills `out` with the stripe's user data, starting at offset `at`.
    pub(crate) fn read(&self, id: StripeId, at: u64, out: &mut [u8]) -> Result<()> {
        let record = self.record(id)?;
        self.record_read(id, record.policy);
        if at.checked_add(out.len() as u64).is_none_or(|end| end > record.len) {
            return Err(Error::new(Kind::Invalid, "read: outside the stripe"));
        }
        let begun = Instant::now();
        while let Err((index, e)) = self.read_shards(id, record, at as usize, out) {
            match self.read_degraded(id, at as usize, out, (index, e)) {
                Err(e) if e.kind() == Kind::TimedOut && self.is_out_of_reach(id, index)? => {
                    let why = format!("read: stripe {:#x} needs shards of nodes that stay unreachable", id.0);
                    return Err(Error::new(Kind::Io, why));
                }
                // Retry the read, because the nodes that timed out may only be slow. Read timeouts are
                // deliberately short, since parity can normally replace a slow node's shard. This time, too
                // many nodes timed out for that to work.
                Err(e) if e.kind() == Kind::TimedOut && self.may_wait(begun) => {
                    thread::sleep(READ_RETRY_PAUSE)
                }
                read => return read,
            }
        }
        self.counters.bytes_read.fetch_add(out.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Notes that an application is reading a stripe, so that the stripe stays in memory or returns there.
    pub(super) fn record_read(&self, id: StripeId, policy: Policy) {
        match (policy.class, policy.pin) {
            (Class::Disk, _) | (_, Pin::Ram) => {}
            _ if !self.pool.is_local() => self.lru.touch_remote(id),
            _ => self.lru.touch(id),
        }
    }

    /// Whether a read of this shard should stop retrying. It should if both of these are true:
    /// - The shard's node is not expected to come back.
    /// - Too few other shards remain to reconstruct it, even counting nodes that are expected to come back.
    fn is_out_of_reach(&self, id: StripeId, shard: u8) -> Result<bool> {
        let (record::Stripe { policy, placement, .. }, nodes) = (self.load_record(id)?, self.pool.nodes());
        let is_awaited = |index: &u8| match placement.node(*index) {
            NodeId::NONE => false,
            node => self.pool.is_local() || nodes.is_awaited(node, policy.class),
        };
        let awaited = (0..).take(policy.geometry.n()).filter(is_awaited).count();
        Ok(!is_awaited(&shard) && awaited < policy.geometry.k() || self.defects.is_expendable(id))
    }

    /// Whether a read that started at `begun` should retry nodes that are slow or restarting.
    fn may_wait(&self, begun: Instant) -> bool {
        !self.pool.is_local() && begun.elapsed() < READ_RETRY_TIMEOUT
    }

    /// Fills `out` from the data shards, without decoding the whole stripe. An error includes the index of
    /// the shard that failed.
    fn read_shards(
        &self,
        id: StripeId,
        record: record::Stripe,
        at: usize,
        out: &mut [u8],
    ) -> std::result::Result<(), (u8, Error)> {
        let (geometry, user_len) = (record.policy.geometry, record.len as usize);
        // The read must first learn how the stripe was compressed. Every shard's header says that, so choose
        // a shard that the read probably needs anyway. The best guess is the shard that would hold offset
        // `at` if the stripe were uncompressed.
        let mut at_fault =
            stripe::locate(geometry, user_len, at, 1).next().map_or(0, |piece| piece.shard as u8);
        let layout = self.layout(id, geometry, at_fault).map_err(|e| (at_fault, e))?;
        let fetch = |from, part: &mut [u8]| {
            let mut rest = part;
            for piece in stripe::locate(geometry, layout.coded_len(), from, rest.len()) {
                let (part, after) = rest.split_at_mut(piece.len);
                // The cast is safe: a stripe has at most 20 shards.
                at_fault = piece.shard as u8;
                if let Err(e) = self.pool.read(id, at_fault, piece.at, part) {
                    self.reconstruct_range(id, geometry, (at_fault, e), piece.at, part)?;
                }
                rest = after;
            }
            Ok(())
        };
        layout.read(at, out, fetch).map_err(|e| (at_fault, e))
    }

    /// Returns a description of how the stripe's data was compressed. It is read from the given shard's
    /// header. If that read fails and this node is part of a cluster, the other shards are tried.
    fn layout(&self, id: StripeId, geometry: Geometry, shard: u8) -> Result<Layout> {
        let known = self.pool.layout(id, shard);
        if known.is_ok() || self.pool.is_local() {
            return known;
        }
        (0..).take(geometry.n()).find_map(|other| self.pool.layout(id, other).ok()).map_or(known, Ok)
    }

    /// Reconstructs a range of an unreadable shard from the same range of other shards.
    ///
    /// A standalone node skips this and returns the original read error. The caller then repairs the shard
    /// immediately.
    fn reconstruct_range(
        &self,
        id: StripeId,
        geometry: Geometry,
        (shard, error): (u8, Error),
        at: usize,
        out: &mut [u8],
    ) -> Result<()> {
        if self.pool.is_local() {
            return Err(error);
        }
        if error.kind() != Kind::TimedOut {
            self.counters.shards_bad.fetch_add(1, Ordering::Relaxed);
            self.reassess(id, |damaged| damaged | 1 << shard)?;
        }
        let start = at / BLOCK_BYTES * BLOCK_BYTES;
        let len = (at + out.len()).next_multiple_of(BLOCK_BYTES) - start;
        let (mut ranges, mut found) = (vec![None; geometry.n()], 0);
        for (index, range) in (0..).zip(&mut ranges) {
            if index == shard || found == geometry.k() {
                continue;
            }
            let mut bytes = vec![0; len];
            if self.pool.read(id, index, start, &mut bytes).is_ok() {
                *range = Some(bytes);
                found += 1;
            }
        }
        if found < geometry.k() {
            return Err(error);
        }
        stripe::reconstruct(geometry, &mut ranges)?;
        let range = ranges.get(usize::from(shard)).and_then(Option::as_ref).ok_or(error)?;
        out.copy_from_slice(&range[at - start..at - start + out.len()]);
        Ok(())
    }

    pub(crate) fn repairing(&self) -> MutexGuard<'_, HashSet<StripeId>> {
        lock(&self.repairing)
    }

    /// Frees the shards of stripes that are no longer referenced. The callback receives the changes to the
    /// shard index. It must commit them together with the deletion of the stripe records.
    pub(crate) fn collect(
        &self,
        dead: &[(u64, StripeId, record::Stripe)],
        write: impl FnOnce(IndexChanges) -> Result<()>,
    ) -> Result<()> {
        let mut locations = Vec::new();
        let mut records = Vec::new();
        {
            let _repairs_wait = self.repairing();
            self.settle_moves()?;
            for (_, id, record) in dead {
                for index in (0..).take(record.policy.geometry.n()) {
                    locations.extend(self.pool.locate_in(record, (*id, index))?);
                    records.extend(self.pool.is_local().then(|| (shards::key(*id, index), None)));
                    self.pool.invalidate(*id, index);
                }
                self.cache.remove(*id);
            }
            write(records)?;
        }
        for (_, id, record) in dead {
            // Call `forget` before clearing the stripe's memory usage. Another thread may be running
            // `reassess`, which would record the usage again. `forget` waits for that thread to finish.
            self.defects.forget(*id);
            self.release_memory(*id, record.policy);
            self.lru.remove(*id);
        }
        fault::at(fault::COLLECTED).map_err(|e| Error::io("collect", &e))?;
        self.pool.free(&locations);
        self.counters.stripes_freed.fetch_add(dead.len() as u64, Ordering::Relaxed);
        Ok(())
    }
}

/// Allocates stripe IDs. IDs are reserved in the metadata in ranges called batches. The allocator hands out
/// the IDs of the current batch one by one.
pub(crate) struct StripeIdAllocator {
    /// The next stripe ID to allocate, as (batch number, position in the batch). A batch is a reserved range
    /// of IDs.
    state: Mutex<(u64, u64)>,
}

impl StripeIdAllocator {
    pub(crate) fn new(batch: u64) -> Self {
        Self { state: Mutex::new((batch, 0)) }
    }

    /// Returns an upper bound on the stripe ids allocated so far.
    pub(crate) fn newest(&self) -> StripeId {
        let (batch, counter) = *lock(&self.state);
        StripeId::in_batch(batch, counter).unwrap_or(StripeId(u64::MAX))
    }

    /// Allocates the next stripe ID. If the reserved range of IDs is used up, the callback `open` is called
    /// to reserve a new range.
    pub(crate) fn next(&self, open: impl Fn() -> Result<u64>) -> Result<StripeId> {
        let mut state = lock(&self.state);
        if StripeId::in_batch(state.0, state.1).is_none() {
            *state = (open()?, 0);
        }
        let id = StripeId::in_batch(state.0, state.1)
            .ok_or_else(|| Error::new(Kind::Io, "stripe ids: all batches used up"))?;
        state.1 += 1;
        Ok(id)
    }
}
