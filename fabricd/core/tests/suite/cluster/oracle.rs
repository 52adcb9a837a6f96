//! The simulation's oracle. It records the ordered changes that clients have observed, and checks every
//! response against them.

use std::collections::BTreeMap;

use super::machine::Change;

/// Everything that leaders have acknowledged to clients so far.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    /// All changes that clients have observed, in order.
    log: Vec<Change>,
    /// The number of changes that must be on disk, because a leader has told a client that they are synced.
    /// These are the oldest changes in the field `log`.
    durable: usize,
    /// The acknowledged changes, keyed by client and request number.
    changes: BTreeMap<(usize, u64), Change>,
    /// Maps each inode number to the request that received it. This detects an inode number that is issued
    /// twice.
    inodes: BTreeMap<u64, (usize, u64)>,
    /// For each term, the time of its leader's first response.
    terms: BTreeMap<u64, u64>,
    /// The failovers that may have lost unsynced changes. Each item is `(time of the failover, number of
    /// changes that survived)`.
    losses: Vec<(u64, usize)>,
}

/// A response at the moment when the leader sends it.
#[derive(Debug)]
pub(super) struct ObservedResponse<'a> {
    pub(super) term: u64,
    /// The time at which the client started the request. The next field, `floor`, is the number of changes
    /// that clients had observed by that time. The response must reflect all of those changes.
    pub(super) asked: u64,
    pub(super) floor: usize,
    /// The changes that this response makes visible to the client. They are a prefix of the leader's log.
    pub(super) shows: &'a [Change],
    pub(super) change: Option<&'a Change>,
    pub(super) is_sync: bool,
}

impl Oracle {
    /// Returns the number of changes that clients have observed so far. Every later request must see all of
    /// these changes.
    pub(super) const fn floor(&self) -> usize {
        self.log.len()
    }

    pub(super) fn check_response(&mut self, now: u64, answer: &ObservedResponse<'_>) -> Result<(), String> {
        let ObservedResponse { term, asked, floor, shows, change, is_sync } = *answer;
        if let Some((later, since)) = self.terms.range(term + 1..).find(|(_, since)| **since < asked) {
            return Err(format!("the leader of term {term} answers, and that of {later} has since {since}"));
        }
        self.terms.entry(term).or_insert(now);
        let lost = self.losses.iter().filter(|(at, _)| asked <= *at).map(|(_, left)| *left).min();
        let floor = floor.min(lost.unwrap_or(floor));
        if shows.len() < floor {
            return Err(format!("an answer shows {} changes, and an earlier one {floor}", shows.len()));
        }
        let both = shows.len().min(self.log.len());
        if both > 0 && shows[both - 1] != self.log[both - 1] {
            return Err(format!("change {both} was {:?}, and is {:?}", self.log[both - 1], shows[both - 1]));
        }
        self.log.extend_from_slice(&shows[both..]);
        if is_sync {
            self.durable = self.durable.max(shows.len());
        }
        let Some(change) = change else { return Ok(()) };
        if self.changes.insert(change.by, *change).is_some_and(|before| before != *change) {
            return Err(format!("{:?} is answered twice, and differently", change.by));
        }
        match self.inodes.insert(change.inode, change.by) {
            Some(other) if other != change.by => Err(format!("inode {} is given out twice", change.inode)),
            _ => Ok(()),
        }
    }

    /// Records a failover that may have lost changes in a power failure. `left` holds the changes that the
    /// new leader still has. Fails if a synced change was lost.
    pub(super) fn record_loss(&mut self, now: u64, left: &[Change]) -> Result<(), String> {
        let same = self.log.iter().zip(left).take_while(|(one, other)| one == other).count();
        if same < self.durable {
            return Err(format!("{} changes were synced, and {same} are left", self.durable));
        }
        for lost in self.log.drain(same..) {
            self.changes.remove(&lost.by);
        }
        self.losses.push((now, same));
        Ok(())
    }

    /// Returns true if a replica's `log` contains every observed change.
    pub(super) fn is_in(&self, log: &[Change]) -> bool {
        log.starts_with(&self.log)
    }
}
