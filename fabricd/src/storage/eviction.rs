//! Room in memory: what was used least lately moves to disk.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kos_code::shard;
use kos_core::read;
use kos_types::{Class, Kind, Pin, Policy, Result, Share, StripeId};

use super::Log;
use super::location::{ShardLocation, Target, TierId};
use super::repair::Move;
use super::reservations::coded;
use super::sealed_copies::SealedCopies;
use super::stripes::Stripes;
use super::writing::first_place;

/// Hundredths of the budget, and of each share: above this copies of sealed files make way, then stripes leave memory.
pub(crate) const HIGH: u64 = 90;
/// They leave it until this mark.
pub(crate) const LOW: u64 = 80;
/// Bytes moved between two syncs, and stripes.
pub(crate) const BYTES_MAX: u64 = 32 << 20;
const STRIPES_MAX: usize = 256;
/// While others move or repair all that could leave, until the next look.
const OTHERS: Duration = Duration::from_millis(5);
/// How long a write waits for room.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Move about `bytes` of what was used least lately to disk, of a share or of all; answers how much that was, or
/// none when nothing is left to move.
pub(crate) fn spill(stripes: &Stripes, log: &dyn Log, share: Share, bytes: u64) -> Result<Option<u64>> {
    let of_share = (share != Share::NONE).then(|| stripes.tiers().shares.stripes(share));
    let ids = stripes.lru.oldest(STRIPES_MAX, of_share.as_deref());
    let (moved, tried) = stripes.relocate(&ids, Target::Disk, bytes.min(BYTES_MAX), log)?;
    stripes.counters.spilled_bytes.fetch_add(moved, Ordering::Relaxed);
    if tried == 0 && !ids.is_empty() {
        thread::sleep(OTHERS);
    }
    Ok((!ids.is_empty()).then_some(moved))
}

/// Move to disk what is not pinned until so many bytes of a share, or without one of the whole tier, are free, if they can be.
pub(crate) fn make_room(
    stripes: &Stripes,
    copies: &SealedCopies,
    log: &dyn Log,
    share: Share,
    bytes: u64,
) -> Result<()> {
    let start = Instant::now();
    let usage = || stripes.tiers().usage_of(share);
    if usage()?.1 < bytes {
        return Ok(());
    }
    let missing = || usage().map(|(used, total)| used.saturating_add(bytes).saturating_sub(total));
    let mut short = missing()?;
    if share == Share::NONE && short > 0 && copies.shrink(short) > 0 {
        short = missing()?;
    }
    while short > 0 && start.elapsed() < WAIT_MAX {
        if spill(stripes, log, share, short)?.is_none() {
            break;
        }
        short = missing()?;
    }
    Ok(())
}

impl Stripes {
    /// Move stripes to memory or to disk until `bytes_max` are moved; answers how many bytes and
    /// stripes that were. Stripes that somebody else is moving or repairing are passed over.
    pub(crate) fn relocate(
        &self,
        ids: &[StripeId],
        to: Target,
        bytes_max: u64,
        log: &dyn Log,
    ) -> Result<(u64, usize)> {
        // While the metadata takes no change, each try would leave its shards.
        self.db.take_changes_again()?;
        let (mut moves, mut mine, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut gathered = Ok(());
        for &id in ids {
            if bytes >= bytes_max || gathered.is_err() {
                break;
            }
            if self.repairing().insert(id) {
                mine.push(id);
                gathered = self.gather(id, to, &mut moves, &mut bytes);
            }
        }
        let put = self.put(moves, log);
        let mut repairing = self.repairing();
        for id in &mine {
            repairing.remove(id);
        }
        drop(repairing);
        put?;
        // What failed is the last one, which stays listed.
        let done = if gathered.is_ok() { &mine[..] } else { &mine[..mine.len() - 1] };
        if to == Target::Disk {
            for &id in done {
                self.lru.remove(id);
            }
        }
        gathered.map(|()| (bytes, mine.len()))
    }

    /// Write the shards of a stripe that are in the other tier to this one.
    fn gather(&self, id: StripeId, to: Target, moves: &mut Vec<Move>, bytes: &mut u64) -> Result<()> {
        let Some(record) = read::stripe(&*self.db, id)? else { return Ok(()) };
        let Policy { geometry, pin, share, .. } = record.policy;
        if record.policy.class == Class::Disk || (to == Target::Disk && pin == Pin::Ram) {
            return Ok(());
        }
        // What is pinned was let in once; the rest comes back where its share stays below the low mark.
        let (used, max) = self.tiers().shares.usage(share);
        if to == Target::Pinned
            && pin == Pin::None
            && used + coded(record.policy, record.len) > max / 100 * LOW
        {
            return Ok(());
        }
        if share != Share::NONE {
            // A move that failed may not have been counted.
            self.rejudge(id, |damaged| damaged)?;
        }
        let good = self.good(id, geometry, self.defects.damaged(id))?;
        let mut beside: Vec<ShardLocation> = good.iter().flatten().copied().collect();
        for (index, old) in (0..).zip(good) {
            let Some(old) = old.filter(|old| old.tier != to.tier() && old.tier != TierId::Nodes) else {
                continue;
            };
            let (payload, layout) = match self.shards.read_whole(id, index) {
                Ok(whole) => whole,
                // It stays where it is until its place answers.
                Err(e) if e.kind() == Kind::TimedOut => return Err(e),
                // The rebuilder writes it anew, and says what is wrong with it.
                Err(_) => {
                    self.rejudge(id, |damaged| damaged | 1 << index)?;
                    continue;
                }
            };
            let (header, table) = shard::seal(id, index, geometry, &layout, &payload)?;
            let first = first_place((id, index));
            let new = self.tiers().append(to, first, &beside, &[&header, &payload, &table])?;
            *bytes += old.location.len;
            beside.push(new);
            moves.push(Move { id, index, old: Some(old), new, repairs: false });
        }
        Ok(())
    }
}
