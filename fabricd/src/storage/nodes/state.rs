//! The health of a storage node as the leader sees it, and the transitions between its states. This module
//! does no I/O.

use crate::storage::rebuild_delay::RebuildHold;

/// Whether a node responds. During an outage, the node passes through the states in this order. A response
/// returns it to `Up` from any of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Liveness {
    Up,
    /// The node does not respond. It may just be restarting, so its shards are not rebuilt yet.
    #[default]
    Down,
    /// The outage has lasted for so long that the node's shards count as missing.
    Out,
    /// The redundancy of every stripe has been rechecked without the node. Nothing waits for it any more.
    WrittenOff,
}

/// The progress of moving all shards off a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Drain {
    #[default]
    NotRequested,
    /// The node's shards move to other nodes, and it gets no new ones.
    Moving,
    /// The node has reported that it stores no shards.
    Empty,
}

/// The change in a node's health that a status poll has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeHealthEvent {
    /// The node's health has not changed.
    None,
    /// The node is reachable again, has recovered from a stalled disk, or has restarted.
    Returned,
    /// The node has become unreachable.
    Unreachable,
}

/// The part of a node's health on which the redundancy of stripes depends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NodeCondition {
    returns: u64,
    liveness: Liveness,
    hold: Option<RebuildHold>,
    is_drained: bool,
}

/// The health of one node. It is kept under one lock, so no thread sees half of a transition.
///
/// The health can change while the leader scans the node's shards or the metadata. The methods that record the result
/// of a scan therefore take `before`, a copy from before the scan, and discard a result that is out of date.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeHealth {
    /// How often the node or its disk has returned to service.
    returns: u64,
    liveness: Liveness,
    /// Which shards wait for the node while they count as missing.
    hold: RebuildHold,
    drain: Drain,
    /// A shard write on the node has timed out, and may still be blocked on its disk.
    is_disk_stalled: bool,
    /// The value of `returns` when the last complete comparison of the node's shards with the metadata began.
    listed_at: u64,
    /// The metadata no longer references any shard on the node.
    is_unreferenced: bool,
}

impl NodeHealth {
    pub(super) const fn liveness(self) -> Liveness {
        self.liveness
    }

    pub(crate) const fn has_returned_since(self, before: Self) -> bool {
        self.returns != before.returns
    }

    pub(crate) fn condition(self) -> NodeCondition {
        // Writing a node off is the result of an assessment, and needs no further one.
        let liveness = if self.liveness == Liveness::WrittenOff { Liveness::Out } else { self.liveness };
        NodeCondition { returns: self.returns, liveness, hold: self.hold(), is_drained: self.is_drained() }
    }

    /// Says which of the node's shards wait for it, or returns `None` if they do not count as missing.
    pub(super) fn hold(self) -> Option<RebuildHold> {
        matches!(self.liveness, Liveness::Out | Liveness::WrittenOff).then_some(self.hold)
    }

    pub(super) const fn is_disk_stalled(self) -> bool {
        self.is_disk_stalled
    }

    /// Whether the node is up, and may have lost shards since they were last compared with the metadata.
    pub(super) fn is_unlisted(self) -> bool {
        self.liveness == Liveness::Up && self.listed_at != self.returns
    }

    pub(crate) fn is_drained(self) -> bool {
        self.drain != Drain::NotRequested
    }

    pub(super) fn accepts_shards(self) -> bool {
        self.liveness == Liveness::Up && !self.is_drained() && !self.is_disk_stalled
    }

    pub(super) fn seems_empty(self) -> bool {
        self.drain == Drain::Empty || self.liveness == Liveness::WrittenOff
    }

    pub(super) fn is_removable(self) -> bool {
        self.is_drained() && self.seems_empty() && self.is_unreferenced
    }

    /// Records that the node responds after an outage or a restart. It may have lost shards, or may bring back
    /// shards that the leader puts into use again.
    pub(super) const fn on_return(&mut self) -> NodeHealthEvent {
        (self.liveness, self.hold, self.is_unreferenced) = (Liveness::Up, RebuildHold::None, false);
        self.returns += 1;
        NodeHealthEvent::Returned
    }

    /// Records a failed poll.
    pub(super) fn on_silence(&mut self) -> NodeHealthEvent {
        if self.liveness != Liveness::Up {
            return NodeHealthEvent::None;
        }
        self.liveness = Liveness::Down;
        NodeHealthEvent::Unreachable
    }

    /// Records that the shards of an unreachable node count as missing. Returns whether that or the hold is new.
    pub(super) fn on_overdue(&mut self, hold: RebuildHold) -> bool {
        let before = self.hold();
        if self.liveness == Liveness::Down {
            self.liveness = Liveness::Out;
        }
        // A node that was written off without a delay holds no shards.
        if !self.is_unreferenced || self.liveness == Liveness::Out {
            self.hold = hold;
        }
        self.hold() != before
    }

    /// Records that a shard write is stuck. The disk is blamed only if the node itself responds.
    pub(super) fn on_stuck_write(&mut self) {
        self.is_disk_stalled = self.liveness == Liveness::Up;
    }

    pub(super) const fn on_disk_recovery(&mut self) -> NodeHealthEvent {
        self.is_disk_stalled = false;
        self.returns += 1;
        NodeHealthEvent::Returned
    }

    pub(super) const fn on_listed(&mut self, before: Self) {
        self.listed_at = before.returns;
    }

    /// Records that the redundancy of all stripes has been rechecked.
    pub(super) fn on_reassessed(&mut self, before: Self) {
        if before.liveness == Liveness::Out && !self.has_returned_since(before) {
            self.liveness = Liveness::WrittenOff;
        }
    }

    /// Gives up on an unreachable node that holds no shards, without waiting for the rebuild delay.
    pub(super) fn write_off(&mut self) {
        if self.liveness != Liveness::Up {
            (self.liveness, self.is_unreferenced) = (Liveness::WrittenOff, true);
        }
    }

    /// Starts a drain, or cancels it if `drains` is false.
    pub(super) const fn drain(&mut self, drains: bool) {
        self.drain = if drains { Drain::Moving } else { Drain::NotRequested };
        self.is_unreferenced &= drains;
    }

    /// Records whether a draining node still lists shards. If it does, the leader may put them back into use.
    pub(super) fn on_listing(&mut self, before: Self, is_empty: bool) {
        let is_empty = is_empty && !self.has_returned_since(before);
        if self.is_drained() {
            self.drain = if is_empty { Drain::Empty } else { Drain::Moving };
        }
        self.is_unreferenced &= is_empty;
    }

    pub(super) const fn on_unreferenced(&mut self, before: Self) {
        self.is_unreferenced |= !self.has_returned_since(before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up() -> NodeHealth {
        NodeHealth { liveness: Liveness::Up, ..NodeHealth::default() }
    }

    fn time_out(node: &mut NodeHealth) {
        node.on_silence();
        node.on_overdue(RebuildHold::None);
    }

    #[test]
    fn condition_follows_drains_and_outages_but_not_their_results() {
        let mut node = up();
        node.drain(true);
        let drained = node.condition();
        node.on_listing(node, true);
        assert!(drained != up().condition() && drained == node.condition());
        time_out(&mut node);
        let out = node.condition();
        node.on_reassessed(node);
        assert!(out != drained && out == node.condition());
    }

    #[test]
    fn each_stage_of_an_outage_is_reported_once() {
        let mut node = up();
        assert!(!node.on_overdue(RebuildHold::All), "the node has returned meanwhile");
        assert_eq!(
            [(); 2].map(|()| node.on_silence()),
            [NodeHealthEvent::Unreachable, NodeHealthEvent::None]
        );
        node.on_reassessed(node);
        assert_eq!(node.liveness(), Liveness::Down);
        for (hold, is_new) in [(RebuildHold::All, true), (RebuildHold::All, false), (RebuildHold::None, true)]
        {
            let before = node.condition();
            assert_eq!((node.on_overdue(hold), node.condition() != before), (is_new, is_new));
            node.on_reassessed(node);
            assert_eq!((node.on_silence(), node.liveness()), (NodeHealthEvent::None, Liveness::WrittenOff));
        }
        node.on_return();
        assert!(node.accepts_shards() && node.is_unlisted());
    }

    #[test]
    fn stalled_disk_outlasts_an_outage_and_is_checked_when_it_recovers() {
        let mut node = up();
        node.on_stuck_write();
        node.on_silence();
        node.on_return();
        node.on_listed(node);
        assert!(!node.accepts_shards());
        node.on_disk_recovery();
        assert!(node.accepts_shards() && node.is_unlisted());
    }

    #[test]
    fn node_is_removable_only_while_it_is_empty_and_unreferenced() {
        let mut drained = up();
        drained.drain(true);
        drained.on_listing(drained, true);
        assert!(!drained.is_removable());
        drained.on_unreferenced(drained);
        assert!(drained.is_removable());
        let changes: [fn(&mut NodeHealth); 3] =
            [|node| node.on_listing(*node, false), |node| node.drain(false), |node| _ = node.on_return()];
        for change in changes {
            let mut node = drained;
            change(&mut node);
            node.on_listing(node, true);
            assert!(!node.is_removable(), "{node:?}");
        }
    }

    #[test]
    fn late_results_do_not_take_a_node_out_of_service() {
        let mut node = up();
        node.on_listing(node, true);
        node.write_off();
        assert!(node.accepts_shards());
    }

    #[test]
    fn return_during_a_scan_discards_its_results_and_requires_another_scan() {
        for on_return in [NodeHealth::on_return, NodeHealth::on_disk_recovery] {
            let mut node = up();
            node.drain(true);
            let before = node;
            on_return(&mut node);
            node.on_listed(before);
            node.on_listing(before, true);
            node.on_unreferenced(before);
            assert!(node.is_unlisted() && !node.seems_empty() && !node.is_unreferenced, "{node:?}");
            assert_ne!(node.condition(), before.condition());
        }
    }

    #[test]
    fn node_is_written_off_only_if_it_was_out_during_the_whole_scan() {
        let mut node = up();
        node.on_silence();
        let down = node;
        assert_ne!(down.condition(), up().condition());
        time_out(&mut node);
        node.on_reassessed(down);
        assert!(node.liveness() == Liveness::Out && node.condition() != down.condition());

        let first_outage = node;
        node.on_return();
        time_out(&mut node);
        node.on_reassessed(first_outage);
        assert!(node.liveness() == Liveness::Out && node.condition() != first_outage.condition());
    }
}
