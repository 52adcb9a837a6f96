//! Bugs injected into the simulated machines, to verify that the simulation detects each of them.

use super::world::ClusterSim;

/// A deliberate protocol bug that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicationBug {
    /// The Raft leader serves even if its replica is not in sync.
    OutOfSyncLeader,
    /// A read returns immediately, even if its result includes changes that are not replicated yet.
    ReadsDoNotWait,
    /// The leader starts using a new list of in-sync replicas before Raft has committed that list.
    UncommittedInSyncSet,
    /// A replica joins the in-sync set before its changes are on disk.
    JoinsUnsynced,
    /// Changes are identified by number only, without their term.
    IgnoresTerms,
    /// A new leader does not fetch missing changes from the other replicas. It wrongly assumes that they have
    /// the same changes as its own replica.
    SkipsCatchUp,
    /// A resync, which replaces a replica with a full copy, deletes the old replica before the copy is on
    /// disk.
    DeletesBeforeResync,
    /// A replica still claims to be up to date after a power failure, although it may have lost unsynced
    /// changes.
    UpToDateAfterBoot,
    /// The leader serves clients without a valid leader lease, so another leader may already have been
    /// elected.
    NoLease,
    /// The leader does not detect that its clock was paused.
    ClocksAreTrusted,
    /// A new leader hands out inode numbers that were already used by changes lost in the failover.
    ReusesIds,
    /// The leader removes all of its followers from the in-sync set, as if it were the only voter.
    ShrinksToOneCopy,
}

#[test]
fn injected_bugs_are_detected() {
    // These bugs must be found by random runs. The remaining bugs are covered by the scripted tests in the
    // `scenarios` module.
    let bugs = [
        ReplicationBug::OutOfSyncLeader,
        ReplicationBug::ReadsDoNotWait,
        ReplicationBug::IgnoresTerms,
        ReplicationBug::SkipsCatchUp,
        ReplicationBug::DeletesBeforeResync,
        ReplicationBug::UpToDateAfterBoot,
        ReplicationBug::ReusesIds,
        ReplicationBug::ShrinksToOneCopy,
    ];
    for bug in bugs {
        // Look for a run that fails because of the bug. A replica that merely stays out of sync does not
        // count as a failure here, because no client has been harmed yet.
        let wrong =
            |seed| ClusterSim::run(seed, Some(bug)).err().filter(|wrong| !wrong.contains("in sync on"));
        let found = (0..3000).find_map(|seed| Some((seed, wrong(seed)?)));
        println!("{bug:?}: {found:?}");
        assert!(found.is_some(), "{bug:?} was not found");
    }
}
