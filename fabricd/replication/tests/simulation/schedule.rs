//! Generates the schedule of faults for a run. The same seed always gives the same schedule.

use std::time::Duration;

use crate::rng::Rng;

/// The machine that a fault hits. It is chosen among the running machines when the fault starts.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target {
    Leader,
    /// The follower with this index, modulo the number of running followers.
    Follower(usize),
}

/// How a process stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The process hands over its work and closes its replica.
    Shutdown,
    /// The process dies. Its unsynced writes survive.
    Kill,
    /// The machine loses power. The field is the number of unsynced changes that survive.
    PowerCut(u64),
}

/// A fault that the cluster must survive in any combination with others.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    Isolate(Target),
    DropInbound(Target),
    DropOutbound(Target),
    /// Cuts the link between the leader and one follower.
    CutLink(usize),
    /// Splits the network into a majority and a minority. The minority includes the target and is as large as
    /// possible.
    Partition(Target),
    /// Drops requests and responses at random. With a value of N, one message in N is lost.
    Lose(u64),
    /// Delays each request and response by up to this many milliseconds.
    Delay(u64),
    /// Stops a machine until the end of the round.
    Down(Target, Stop),
    /// Stops a machine and starts it at once.
    Restart(Target, Stop),
}

/// One step of a fault schedule. A round that damages a disk first waits for the cluster to be healthy.
/// Otherwise it could destroy the only up-to-date replica, which no protocol can survive.
#[derive(Debug, Clone)]
pub(crate) enum Round {
    /// Starts the faults one after another, pausing for the given duration after each. All faults stay active
    /// until the round ends.
    Overlap(Vec<(Fault, Duration)>),
    /// Cuts the power of all machines at once.
    Blackout,
    /// Rolls a machine's disk back to a copy that was made while the cluster was healthy.
    Restore(Target),
    /// Rolls back the disk of the machine that started the cluster. The disk image dates from when that
    /// machine was the only Raft voter.
    RestoreFounder,
    /// Flips one bit near the start of a RocksDB table file. The `u64` is a random value that selects the bit.
    FlipBit(Target, u64),
    /// Starts a new cluster from an outdated follower alone, as `kos recover` does. The other machines then
    /// join the new cluster.
    Recover(usize),
}

#[derive(Debug)]
pub(crate) struct Schedule {
    pub(crate) machines: u16,
    pub(crate) rounds: Vec<Round>,
}

/// The number of `Round` variants, not counting [`Round::Overlap`].
const DISASTERS: u64 = 5;

impl Schedule {
    /// Generates the schedule for a seed. Any three consecutive seeds together cover every kind of round and
    /// both cluster sizes.
    pub(crate) fn new(seed: u64) -> Self {
        let rng = &mut Rng::new(seed);
        let first = 2 * (seed % DISASTERS);
        let rounds =
            vec![overlap(rng), disaster(first, rng), overlap(rng), overlap(rng), disaster(first + 1, rng)];
        Self { machines: if seed.is_multiple_of(2) { 3 } else { 5 }, rounds }
    }
}

fn disaster(kind: u64, rng: &mut Rng) -> Round {
    match kind % DISASTERS {
        0 => Round::Blackout,
        1 => Round::Restore(target(rng)),
        2 => Round::FlipBit(target(rng), rng.within(0..128)),
        3 => Round::RestoreFounder,
        _ => Round::Recover(follower(rng)),
    }
}

/// Generates a round of two or three overlapping faults, with random durations. Some faults end before any
/// timeout expires. Others last long enough to cause an election, or to drop a replica from the in-sync set.
fn overlap(rng: &mut Rng) -> Round {
    let count = rng.within(2..4);
    Round::Overlap((0..count).map(|_| (fault(rng), Duration::from_millis(rng.within(0..2600)))).collect())
}

fn fault(rng: &mut Rng) -> Fault {
    let target = target(rng);
    let stops = [Stop::Shutdown, Stop::Kill, Stop::PowerCut(0), Stop::PowerCut(rng.within(0..4))];
    let stop = *rng.pick(&stops).expect("the list is not empty");
    match rng.within(0..12) {
        0 => Fault::Isolate(target),
        1 => Fault::DropInbound(target),
        2 => Fault::DropOutbound(target),
        3 => Fault::CutLink(follower(rng)),
        4 => Fault::Partition(target),
        5 => Fault::Lose(rng.within(4..40)),
        6 => Fault::Delay(rng.within(5..300)),
        7..=9 => Fault::Down(target, stop),
        _ => Fault::Restart(target, stop),
    }
}

fn target(rng: &mut Rng) -> Target {
    if rng.one_in(2) { Target::Leader } else { Target::Follower(follower(rng)) }
}

fn follower(rng: &mut Rng) -> usize {
    rng.within(0..4) as usize
}
