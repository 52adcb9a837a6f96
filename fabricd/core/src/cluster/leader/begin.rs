//! How a newly elected leader takes over, and how a leader transfers its leadership.

use core::cmp::Reverse;

use kos_types::NodeId;

use super::{Effect, Leader, Line};
use crate::cluster::{Copy, HAND_OVER, HEAR, HELD_MAX, Has, SURE};

impl Leader {
    /// Returns the in-sync replicas that have responded to this leader, with their progress.
    fn heard(&self) -> impl Iterator<Item = (NodeId, Has)> {
        self.in_sync.iter().filter_map(|node| Some((*node, self.peers.get(node)?.has?)))
    }

    /// Fetches missing changes from the most advanced in-sync replica, and then starts serving.
    ///
    /// The local replica may have been rolled back, or have lost its last changes in a power failure. Any
    /// up-to-date replica has all acknowledged changes, so the wait for the others is short once such a
    /// replica has responded, and long otherwise.
    pub(super) fn take_over(&mut self, now: u64, own: &Copy) -> Option<Effect> {
        let is_sure = self.heard().any(|(_, has)| has.is_sure);
        let patience = if is_sure { self.detection.scale(HEAR) } else { SURE };
        if self.heard().count() < self.in_sync.len() && now - self.since < patience {
            return None;
        }
        let (best, has) = self.heard().max_by_key(|(_, has)| has.last)?;
        let after = own.has().last;
        if has.last > after {
            let peer = self.peers.get_mut(&best)?;
            if !peer.is_busy(Line::Changes) {
                peer.ask(now, Line::Changes);
                return Some(Effect::Fetch(best, after));
            }
            // If the fetch is slow, transfer the leadership: the local disk may be stalled, or the local
            // replica far behind.
            let is_slow = peer.owes(now, Line::Changes) > self.detection.scale(HELD_MAX);
            return if is_slow { self.hand_over(now) } else { None };
        }
        if self.handed.is_some() {
            return None;
        }
        self.has_begun = true;
        self.base = after.number;
        Some(Effect::Begin { terms: self.term - after.term, is_lossy: !is_sure })
    }

    /// Transfers the leadership to an in-sync replica that has responded. The target can be this machine, in
    /// a new term, if its replica is now the most advanced.
    pub(super) fn hand_over(&mut self, now: u64) -> Option<Effect> {
        if self.handed.is_some_and(|handed| now < handed + self.detection.scale(HAND_OVER)) {
            return None;
        }
        let most = self.heard().map(|(_, has)| has.last).max();
        let may = |(node, has): &(NodeId, Has)| *node != self.own || Some(has.last) == most;
        let offered = |node| self.peers.get(&node).map(|peer| peer.offered);
        let next = self.heard().filter(may);
        let (to, _) = next.min_by_key(|(node, has)| (offered(*node), !has.is_sure, Reverse(has.last)))?;
        self.peers.get_mut(&to)?.offered += 1;
        self.handed = Some(now);
        Some(Effect::HandOver(to))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use crate::cluster::{Ask, At, Copy, Effect, Event, Leader, Line};
    use kos_types::NodeId;

    #[test]
    fn who_was_to_hand_over_answers_nothing_though_it_is_in_sync_again() {
        let (one, two) = (NodeId(1), NodeId(2));
        let record = |in_sync: &[NodeId]| Event::Record {
            copies: [one, two].into(),
            in_sync: in_sync.iter().copied().collect(),
            is_decided: true,
        };
        let mut own = Copy::new([At { term: 1, number: 5 }].into_iter().collect(), 2, true);
        let mut leader = Leader::new(one, 2, 0);
        leader.step(0, &own, record(&[one, two]));
        let begun = leader.step(1, &own, Event::Has(two, Line::Changes, own.has()));
        assert!(begun.contains(&Effect::Begin { terms: 1, is_lossy: false }), "{begun:?}");
        own.end();
        assert_eq!(leader.step(2, &own, record(&[two])), vec![Effect::HandOver(two)]);

        let own = Copy::new(own.history().clone(), 2, true);
        leader.step(3, &own, record(&[one, two]));
        leader.step(4, &own, Event::Heard(4));
        let ask = Ask { id: 7, shows: 5, on_disk: false, machine: 9, sent: 0 };
        let answered = leader.step(4, &own, Event::Ask(ask));
        assert!(
            !answered.contains(&Effect::Answer(7)) && leader.change(4, &own, 1).is_none(),
            "{answered:?}"
        );
        let again = leader.step(2_000_000, &own, Event::Tick);
        assert!(again.contains(&Effect::HandOver(one)), "it must lead in a new term: {again:?}");
    }
}
