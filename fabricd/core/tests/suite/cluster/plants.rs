//! Bugs injected into the simulated machines, to verify that the simulation detects each of them.

use super::world::World;

/// A deliberate protocol bug that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plant {
    /// The Raft leader serves even if its replica is not in sync.
    AnybodyLeads,
    /// Reads return without waiting for the changes they reflect to be replicated.
    ReadsDoNotWait,
    /// A proposed in-sync set is used before Raft has committed it.
    CountsEarly,
    /// A replica joins the in-sync set before its changes are on disk.
    ComesUnsynced,
    /// Changes are identified by number only, without their term.
    NumbersAlone,
    /// A new leader assumes that the other replicas end at the same change as its own.
    BeginsUnequal,
    /// A resync deletes the old replica before the new one is on disk.
    OldGoesFirst,
    /// A replica counts as up to date after a power failure.
    SureAfterBoot,
    /// The leader serves without a valid lease.
    NoLease,
    /// The leader does not detect that its clock was paused.
    ClocksAreTrusted,
    /// A new leader reuses inode numbers from lost changes.
    NumbersAgain,
}

#[test]
fn planted_mistakes_are_found() {
    // The scripted scenarios in `runs` cover the remaining bugs.
    let plants = [
        Plant::AnybodyLeads,
        Plant::ReadsDoNotWait,
        Plant::NumbersAlone,
        Plant::BeginsUnequal,
        Plant::OldGoesFirst,
        Plant::SureAfterBoot,
        Plant::NumbersAgain,
    ];
    for plant in plants {
        // Ignore runs in which a replica merely stays out of sync, because no client is harmed yet.
        let wrong = |seed| World::run(seed, Some(plant)).err().filter(|wrong| !wrong.contains("in sync on"));
        let found = (0..3000).find_map(|seed| Some((seed, wrong(seed)?)));
        println!("{plant:?}: {found:?}");
        assert!(found.is_some(), "{plant:?} was not found");
    }
}
