//! The disks of a node that keeps shards. Shards go from one that is to go, and from the fullest to the emptiest; what one had that
//! fails the leader has written anew.

use std::path::PathBuf;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_rpc::ShardName;
use kos_types::{Result, lock, patience};

use super::Inner;
use crate::events::Events;
use crate::maintenance::disks::Owner;
use crate::metadata::db::Db;
use crate::storage::location::{PlaceId, ShardLocation, TierId};
use crate::storage::shards;
use crate::storage::tiers::Tiers;
use crate::sync::thread::Stop;

/// Shards of the index that are looked at in one step, and bytes of them that move together: others wait for those.
const SHARDS_MAX: usize = 1024;
const BYTES_MAX: u64 = 16 << 20;
/// Steps go on for so long before the list is looked at again.
const ROUND: Duration = Duration::from_secs(2);
/// Between two looks whether a disk is fuller than another one.
const PERIOD: Duration = Duration::from_secs(10);
/// A disk that is silent for longer counts as lost.
const GRACE: Duration = Duration::from_mins(1);

/// How far it is with them.
#[derive(Default)]
pub(super) struct Moving {
    /// The last shard that was looked at.
    after: Option<ShardName>,
    /// Disks are being evened out.
    evens: bool,
    /// When they were found even last.
    even_at: Option<Instant>,
    /// Places that the leader was told are lost.
    lost: Vec<PathBuf>,
    /// When the last pass ended that left unreadable shards on a disk that is being drained.
    stuck_at: Option<Instant>,
}

impl Owner for Inner {
    fn parts(&self) -> (&Tiers, &Db, &Events) {
        (&self.shards.tiers, &self.db, &self.events)
    }

    fn spread(&self, stop: &Stop) -> Result<()> {
        let (mut moving, began) = (lock(&self.moving), Instant::now());
        self.tell_of_losses(&mut moving);
        while began.elapsed() < ROUND && !stop.is_set() {
            let Some((from, to)) = self.next_move(&mut moving)? else { break };
            let allowed = |(_, place): PlaceId| to.as_ref().is_none_or(|to| to.contains(&place));
            moving.after = self.step(&from, allowed, moving.after)?;
            if moving.after.is_none() {
                // What is left there cannot be moved, or is others'.
                (moving.evens, moving.even_at) = (false, Some(Instant::now()));
                moving.stuck_at = (!self.unreadable.is_empty()).then(Instant::now);
                break;
            }
        }
        Ok(())
    }

    fn sync_index(&self) -> Result<()> {
        Self::sync_index(self)
    }
}

/// Places that shards are to leave; and those that they go to, unless that may be any.
type Move = (Vec<usize>, Option<Vec<usize>>);

impl Inner {
    /// Have the leader ask anew what is here, when a disk has failed or is back.
    fn tell_of_losses(&self, moving: &mut Moving) {
        let is_lost = |silent: Option<Instant>| silent.is_none_or(|since| since.elapsed() > patience(GRACE));
        let all = self.shards.tiers.statuses().into_iter();
        let lost: Vec<_> =
            all.filter(|place| place.failed.is_some() && is_lost(place.silent_since)).collect();
        let lost: Vec<_> = lost.into_iter().map(|place| place.dir).collect();
        if std::mem::replace(&mut moving.lost, lost) != moving.lost {
            self.generation.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn next_move(&self, moving: &mut Moving) -> Result<Option<Move>> {
        let tiers = &self.shards.tiers;
        let places = tiers.places().into_iter().filter(|place| tiers.is_left(place.place));
        let left: Vec<_> = places
            .filter(|place| place.bytes_shards > 0 || place.failed.is_some())
            .map(|place| place.place)
            .collect();
        if !left.is_empty() {
            let is_due = moving.stuck_at.is_none_or(|at| at.elapsed() >= PERIOD);
            return Ok(is_due.then_some((left, None)));
        }
        if !moving.evens && moving.even_at.is_some_and(|at| at.elapsed() < patience(PERIOD)) {
            return Ok(None);
        }
        let uneven = tiers.uneven(moving.evens)?;
        (moving.evens, moving.even_at) = (uneven.is_some(), Some(Instant::now()));
        Ok(uneven.map(|(from, to)| (from, Some(to))))
    }

    /// Move some of the shards behind `after`. Answers the last one that was looked at; none at the end of the index.
    fn step(
        &self,
        from: &[usize],
        allowed: impl Fn(PlaceId) -> bool,
        after: Option<ShardName>,
    ) -> Result<Option<ShardName>> {
        let is_moved = |spot: &ShardLocation| spot.tier == TierId::Disk && from.contains(&spot.place);
        let nothing_changes = self.changing.write().unwrap_or_else(PoisonError::into_inner);
        let (mut some, mut is_list_changed, mut bytes, mut last) = (Vec::new(), false, 0, None);
        for (id, index, spot) in shards::after(&self.db, after, SHARDS_MAX)? {
            last = Some((id, index));
            if !is_moved(&spot) {
                some.push((id, index, spot));
            } else if self.shards.tiers.holds(&spot) && self.shards.check(id, index).is_ok() {
                some.push((id, index, spot));
                bytes += spot.location.len;
                is_list_changed |= self.unreadable.remove((id, index));
            } else if self.shards.tiers.is_left(spot.place) {
                is_list_changed |= self.unreadable.insert((id, index));
            }
            if bytes >= BYTES_MAX {
                break;
            }
        }
        if is_list_changed {
            // The leader compares again, and rebuilds the shards that the node no longer lists.
            self.generation.fetch_add(1, Ordering::Relaxed);
        }
        let left = self.shards.move_to_disks(&some, is_moved, allowed)?;
        drop(nothing_changes);
        if !left.is_empty() {
            // The old bytes go once the index cannot name them again.
            self.sync_index()?;
            left.iter().try_for_each(|spot| self.shards.tiers.free(spot))?;
        }
        Ok(last)
    }
}
