//! Shards: where each is, on this node or another one, and reading them only when they are intact.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use kos_code::compress::Layout;
use kos_code::shard::{self, HEADER_BYTES, ShardHeader};
use kos_code::stripe::Sealed;
use kos_core::{Tables, keys, read, record};
use kos_rpc::ShardName;
use kos_store::fault;
use kos_types::limits::BLOCK_BYTES;
use kos_types::{Cache, Error, Kind, NodeId, Result, StripeId};

use super::IndexChanges;
use super::location::{PlaceId, ShardLocation, Target, TierId};
use super::tiers::{Tiers, Volatile};
use super::writing::first_place;
use crate::events::Events;
use crate::metadata::db::Db;

/// Shards whose header and checksums are kept: at most twice this, of 1 KiB for the largest.
const CACHED: usize = 16 << 10;
/// Key of a shard's record: the table, the stripe, the index. The state machine's tables have
/// capital letters.
const TABLE: u8 = b's';
/// Shards of the index forgotten with one write.
const FORGOTTEN_AT_ONCE: usize = 8192;
/// Records of stripes that are read at once, where the first few may do.
const READ_AT_ONCE: usize = 256;

/// Bytes moved to disk between two syncs.
const MOVE_BYTES: u64 = 64 << 20;

/// How often a read follows a shard that moves away under it.
const MOVES_MAX: u32 = 3;

/// A shard whose header and checksum table are intact.
struct Shard {
    spot: ShardLocation,
    header: ShardHeader,
    table: Vec<u32>,
}

/// All shards of this node.
pub(crate) struct Shards {
    pub(crate) tiers: Tiers,
    db: Arc<Db>,
    cache: Cache<(StripeId, u8), Arc<Shard>>,
}

pub(crate) fn key(id: StripeId, index: u8) -> Vec<u8> {
    let mut key = Vec::with_capacity(10);
    key.push(TABLE);
    key.extend_from_slice(&id.0.to_be_bytes());
    key.push(index);
    key
}

/// A shard of the index: its stripe, its number there, and where it is.
pub(crate) type Indexed = (StripeId, u8, ShardLocation);

/// Where every shard of the index is, in the order of their stripes.
pub(crate) fn all(db: &Db) -> Result<Vec<Indexed>> {
    let mut live = Vec::new();
    db.each(&[TABLE], |key, value| {
        live.push(indexed(key, value)?);
        Ok(())
    })?;
    Ok(live)
}

/// Forget where these are.
pub(crate) fn forget_all(db: &Db, index: &[Indexed]) -> Result<()> {
    for some in index.chunks(FORGOTTEN_AT_ONCE) {
        db.write(some.iter().map(|&(id, index, _)| (key(id, index), None)))?;
    }
    db.sync_alone()
}

/// Those of one stripe that are on this node.
pub(crate) fn of_stripe(db: &Db, id: StripeId) -> Result<Vec<Indexed>> {
    let pairs = db.scan(&key(id, 0), &key(id, u8::MAX), usize::from(u8::MAX))?;
    pairs.iter().map(|(key, value)| indexed(key, value)).collect()
}

/// Stripes with shards in memory that may leave it.
pub(crate) fn leaving(db: &Db) -> Result<BTreeSet<StripeId>> {
    let mut ids = BTreeSet::new();
    db.each(&[TABLE], |key, value| {
        if ShardLocation::decode(value)?.tier == TierId::Memory && !ShardLocation::is_pinned(value) {
            ids.insert(StripeId(keys::field(key, 1)));
        }
        Ok(())
    })?;
    Ok(ids)
}

/// Whether any is in one of these places of the disk tier.
pub(crate) fn any_in(db: &Db, places: &[usize]) -> Result<bool> {
    let mut found = false;
    db.each(&[TABLE], |_, value| {
        let spot = ShardLocation::decode(value)?;
        found |= spot.tier == TierId::Disk && places.contains(&spot.place);
        Ok(())
    })?;
    Ok(found)
}

/// Those of these nodes that no stripe has a shard on.
pub(crate) fn without_any(db: &Db, mut nodes: BTreeSet<NodeId>) -> Result<BTreeSet<NodeId>> {
    let (mut next, end) = (keys::STRIPES.to_vec(), keys::end_of(keys::STRIPES));
    while !nodes.is_empty() {
        let stripes = db.scan(&next, &end, READ_AT_ONCE)?;
        let Some((last, _)) = stripes.last() else { break };
        next = [last.as_slice(), &[0]].concat();
        for (_, value) in &stripes {
            let record::Stripe { policy, placement, .. } = record::Stripe::decode(value)?;
            (0..).take(policy.geometry.n()).for_each(|index| _ = nodes.remove(&placement.node(index)));
        }
    }
    Ok(nodes)
}

/// At most `max` after one.
pub(crate) fn after(db: &Db, after: Option<ShardName>, max: usize) -> Result<Vec<Indexed>> {
    let from = after.map_or_else(|| vec![TABLE], |(id, index)| [key(id, index).as_slice(), &[0]].concat());
    let pairs = db.scan(&from, &[TABLE + 1], max)?;
    pairs.iter().map(|(key, value)| indexed(key, value)).collect()
}

/// The index without what was in memory, where a reboot took that.
pub(crate) fn without_lost(
    db: &Db,
    mut index: Vec<Indexed>,
    volatile: &Volatile,
    events: &Events,
) -> Result<Vec<Indexed>> {
    let lost: Vec<_> = index
        .extract_if(.., |shard| volatile.lost(&shard.2))
        .map(|(id, index, _)| (key(id, index), None))
        .collect();
    if !lost.is_empty() {
        events.add("lost", &format!("{} shards in memory did not survive a reboot", lost.len()));
        db.write(lost)?;
        db.sync_alone()?;
    }
    Ok(index)
}

fn indexed(key: &[u8], value: &[u8]) -> Result<Indexed> {
    let index = *key.get(9).ok_or_else(|| Error::new(Kind::Io, "shard record: key too short"))?;
    Ok((StripeId(keys::field(key, 1)), index, ShardLocation::decode(value)?))
}

impl Shards {
    pub(crate) fn new(tiers: Tiers, db: Arc<Db>) -> Self {
        Self { tiers, db, cache: Cache::new(CACHED) }
    }

    /// Where a shard is, or none when there is no record of it.
    pub(crate) fn spot(&self, id: StripeId, index: u8) -> Result<Option<ShardLocation>> {
        self.spot_of(id, index, || read::stripe(&*self.db, id))
    }

    /// The same of a stripe whose record the caller has: it says which shards are on other nodes.
    pub(crate) fn spot_of(
        &self,
        id: StripeId,
        index: u8,
        record: impl FnOnce() -> Result<Option<record::Stripe>>,
    ) -> Result<Option<ShardLocation>> {
        if let Some(value) = self.db.get(&key(id, index))? {
            return ShardLocation::decode(&value).map(Some);
        }
        if self.tiers.nodes.is_alone() {
            return Ok(None);
        }
        let node = record()?.map(|record| record.placement.node(index));
        let other = node.and_then(|node| self.tiers.nodes.other(node));
        Ok(other.map(|node| ShardLocation::on(node, (id, index))))
    }

    /// Do something with a shard, and again when it was moved meanwhile: its old bytes are zeros.
    fn with<T>(&self, id: StripeId, index: u8, mut act: impl FnMut(&Shard) -> Result<T>) -> Result<T> {
        let mut moves = 0;
        loop {
            let cached = self.cache.get((id, index));
            let spot = match &cached {
                Some(shard) => shard.spot,
                None => self.spot(id, index)?.ok_or_else(|| Error::new(Kind::Io, "shard: no record"))?,
            };
            let shard = cached.map_or_else(|| self.open(id, index, spot), Ok);
            let error = match shard.and_then(|shard| act(&shard)) {
                Ok(done) => return Ok(done),
                Err(e) => e,
            };
            self.forget(id, index);
            moves += 1;
            if moves > MOVES_MAX || self.spot(id, index)? == Some(spot) {
                return Err(error);
            }
        }
    }

    /// The header and checksums of the shard in a spot, checked.
    fn open(&self, id: StripeId, index: u8, spot: ShardLocation) -> Result<Arc<Shard>> {
        let mut block = [0; HEADER_BYTES];
        self.tiers.read(&spot, 0, &mut block)?;
        let header = shard::decode_header(&block)?;
        if (header.stripe, header.index) != (id, index) {
            return Err(Error::new(Kind::Io, "shard header: belongs to another shard"));
        }
        let payload_len = header.payload_len as usize;
        let mut bytes = vec![0; shard::table_len(payload_len)];
        self.tiers.read(&spot, (HEADER_BYTES + payload_len) as u64, &mut bytes)?;
        self.know(spot, header, &bytes)
    }

    /// Keep the header and checksums of a shard for those who read it: of one on another node each would be a question.
    fn know(&self, spot: ShardLocation, header: ShardHeader, table: &[u8]) -> Result<Arc<Shard>> {
        let (name, table) = ((header.stripe, header.index), shard::decode_table(&header, table)?);
        let shard = Arc::new(Shard { spot, header, table });
        self.cache.insert(name, Arc::clone(&shard));
        Ok(shard)
    }

    /// The same of one that was just written.
    pub(crate) fn wrote(&self, spot: ShardLocation, sealed: &Sealed<'_>) -> Result<()> {
        self.know(spot, shard::decode_header(&sealed.header)?, &sealed.table).map(drop)
    }

    /// Fill `out` from byte `at` on with what is at rest of a shard of this node, header and all, unchecked. `meet` is shown
    /// where it is.
    pub(crate) fn read_stored(
        &self,
        name: ShardName,
        at: u64,
        out: &mut [u8],
        meet: impl Fn(&ShardLocation),
    ) -> Result<()> {
        let spot =
            || self.db.get(&key(name.0, name.1))?.map(|value| ShardLocation::decode(&value)).transpose();
        for _ in 0..=MOVES_MAX {
            let found = spot()?.ok_or_else(|| Error::new(Kind::NotFound, "read: no such shard"))?;
            meet(&found);
            let read = self.tiers.read(&found, at, out);
            // The bytes of one that moved meanwhile are zeros.
            if spot()? == Some(found) {
                return read;
            }
        }
        Err(Error::new(Kind::TimedOut, "read: the shard keeps moving between disks"))
    }

    /// Fill `out` from byte `at` of the payload, every block of it checked.
    pub(crate) fn read(&self, id: StripeId, index: u8, at: usize, out: &mut [u8]) -> Result<()> {
        self.with(id, index, |shard| self.read_range(shard, at, out))
    }

    /// Fill `out` with what programs wrote into the stripe from byte `at` on, every block checked. False where this shard does
    /// not have all of it.
    pub(crate) fn read_alone(&self, id: StripeId, index: u8, at: usize, out: &mut [u8]) -> Result<bool> {
        self.with(id, index, |shard| {
            let len = shard.header.payload_len as usize;
            let before = usize::from(index) * len;
            let read = shard.header.layout.read(at, out, |from, part| {
                let from = from.checked_sub(before).filter(|from| from + part.len() <= len);
                let from = from.ok_or_else(|| Error::new(Kind::NotFound, "read: in another shard"))?;
                self.read_range(shard, from, part)
            });
            match read {
                Err(e) if e.kind() == Kind::NotFound => Ok(false),
                other => other.map(|()| true),
            }
        })
    }

    /// What the shard says of how the stripe's bytes were coded.
    pub(crate) fn layout(&self, id: StripeId, index: u8) -> Result<Layout> {
        self.with(id, index, |shard| Ok(shard.header.layout.clone()))
    }

    fn read_range(&self, shard: &Shard, at: usize, out: &mut [u8]) -> Result<()> {
        let head = (at.next_multiple_of(BLOCK_BYTES) - at).min(out.len());
        let body = (out.len() - head) / BLOCK_BYTES * BLOCK_BYTES;
        let (head, rest) = out.split_at_mut(head);
        let (body, tail) = rest.split_at_mut(body);
        self.read_part(shard, at, head)?;
        if !body.is_empty() {
            self.read_blocks(shard, at + head.len(), body)?;
        }
        self.read_part(shard, at + head.len() + body.len(), tail)
    }

    /// A range within one block.
    fn read_part(&self, shard: &Shard, at: usize, out: &mut [u8]) -> Result<()> {
        if out.is_empty() {
            return Ok(());
        }
        let mut block = [0; BLOCK_BYTES];
        let start = at / BLOCK_BYTES * BLOCK_BYTES;
        self.read_blocks(shard, start, &mut block)?;
        out.copy_from_slice(&block[at - start..at - start + out.len()]);
        Ok(())
    }

    fn read_blocks(&self, shard: &Shard, at: usize, out: &mut [u8]) -> Result<()> {
        self.tiers.read(&shard.spot, (HEADER_BYTES + at) as u64, out)?;
        if shard::verify_blocks(out, at / BLOCK_BYTES, &shard.table) {
            Ok(())
        } else {
            Err(Error::new(Kind::Io, "shard: checksum mismatch"))
        }
    }

    /// The whole payload, checked by its hash.
    pub(crate) fn read_whole(&self, id: StripeId, index: u8) -> Result<(Vec<u8>, Layout)> {
        self.with(id, index, |shard| {
            let mut payload = vec![0; shard.header.payload_len as usize];
            self.tiers.read(&shard.spot, HEADER_BYTES as u64, &mut payload)?;
            if shard::verify_whole(&shard.header, &payload) {
                Ok((payload, shard.header.layout.clone()))
            } else {
                Err(Error::new(Kind::Io, "shard: hash mismatch"))
            }
        })
    }

    /// Whether a copy of a shard, which the placement need not name, can be read whole and belongs to this stripe.
    pub(crate) fn is_intact_at(&self, name: ShardName, spot: ShardLocation, stripe: &record::Stripe) -> bool {
        let mut block = [0; HEADER_BYTES];
        let header = self.tiers.read(&spot, 0, &mut block).and_then(|()| shard::decode_header(&block));
        header.is_ok_and(|header| {
            let mut payload = vec![0; header.payload_len as usize];
            ((header.stripe, header.index), header.geometry, header.layout.user_len as u64)
                == (name, stripe.policy.geometry, stripe.len)
                && self.tiers.read(&spot, HEADER_BYTES as u64, &mut payload).is_ok()
                && shard::verify_whole(&header, &payload)
        })
    }

    /// Read all of a shard from its place, and check each part; answers its bytes.
    pub(crate) fn check(&self, id: StripeId, index: u8) -> Result<u64> {
        // The header and the table as they are now.
        self.forget(id, index);
        self.with(id, index, |shard| {
            let mut payload = vec![0; shard.header.payload_len as usize];
            self.read_blocks(shard, 0, &mut payload)?;
            if shard::verify_whole(&shard.header, &payload) {
                Ok(shard.spot.location.len)
            } else {
                Err(Error::new(Kind::Io, "shard: hash mismatch"))
            }
        })
    }

    /// Move what is in memory of these shards to disk, and put that in the index; they are in the order of their stripes.
    /// Answers where they were.
    pub(crate) fn to_disk(&self, shards: &[Indexed]) -> Result<Vec<ShardLocation>> {
        self.move_to_disks(shards, |spot| spot.tier == TierId::Memory, |_| true)
    }

    /// The same with those that are to be `moved`, to places that are `allowed`.
    pub(crate) fn move_to_disks(
        &self,
        shards: &[Indexed],
        moved: impl Fn(&ShardLocation) -> bool,
        allowed: impl Fn(PlaceId) -> bool,
    ) -> Result<Vec<ShardLocation>> {
        let mut records: IndexChanges = Vec::new();
        let (mut places, mut bytes, mut left) = (BTreeSet::new(), 0, Vec::new());
        for stripe in shards.chunk_by(|a, b| a.0 == b.0) {
            let (moving, mut beside): (Vec<_>, Vec<_>) =
                stripe.iter().copied().partition(|shard| moved(&shard.2));
            for (id, index, spot) in moving {
                let len = spot.location.len;
                // A shard is at most 4 MiB and its header and table.
                let mut data = vec![0; len as usize];
                self.tiers.read(&spot, 0, &mut data)?;
                let others: Vec<ShardLocation> = beside.iter().map(|shard| shard.2).collect();
                let first = first_place((id, index));
                let moved = self.tiers.append_where(Target::Disk, first, &others, &[&data], &allowed)?;
                beside.push((id, index, moved));
                places.insert(moved.place);
                records.push((key(id, index), moved.encode()));
                left.push(spot);
                bytes += len;
            }
            if bytes >= MOVE_BYTES {
                self.sync_places(&mem::take(&mut places))?;
                self.db.write(mem::take(&mut records))?;
                bytes = 0;
            }
        }
        self.sync_places(&places)?;
        self.db.write(records)?;
        Ok(left)
    }

    fn sync_places(&self, places: &BTreeSet<usize>) -> Result<()> {
        self.tiers.sync(places).into_iter().try_for_each(|(_, synced)| synced)
    }

    /// Move every shard of the memory tier to disk and give the memory back: a clean end leaves
    /// nothing that a reboot could take.
    pub(crate) fn leave_memory(&mut self) -> Result<()> {
        fault::at(fault::MOVE).map_err(|e| Error::io("move to disk", &e))?;
        self.to_disk(&all(&self.db)?)?;
        self.db.sync_alone()?;
        self.tiers.close_ram()
    }

    /// The shard moved or went.
    pub(crate) fn forget(&self, id: StripeId, index: u8) {
        self.cache.remove((id, index));
    }
}
