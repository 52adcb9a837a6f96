//! Tests of how long clients wait when a machine or a disk fails.

use super::machine::Pace;
use super::world::{MS, SECOND, World};

const SEEDS: u64 = 5;

/// Returns the longest client wait in milliseconds when `fault` hits the leader (if `leads`) or a follower
/// among `count` machines.
fn longest(count: usize, leads: bool, fault: impl Fn(&mut World, usize)) -> u64 {
    let wait = |seed| {
        let mut world = World::new(seed, count, None);
        world.slow_record = 20 * MS;
        world.late = 10_000;
        world.until(6 * SECOND).expect("they begin");
        assert_eq!(world.raft.voters.len(), count);
        world.work_on(20 * MS);
        world.until((6000 + 10 * seed) * MS).expect("they work");
        let leader = world.leader().expect("one leads");
        world.stats.longest = 0;
        fault(&mut world, if leads { leader } else { (leader + 1) % count });
        world.until(14 * SECOND).expect("nothing is lost");
        assert!(world.leader().is_some() && world.stats.answers > 300, "{:?}", world.stats);
        world.longest()
    };
    (0..SEEDS).map(wait).max().unwrap_or(0) / MS
}

#[test]
fn programs_wait_some_seconds_for_a_machine_that_fails() {
    type Fault = fn(&mut World, usize);
    let faults: [(&str, u64, Fault); 6] = [
        ("ends", 3000, World::kill),
        ("has a power cut", 3000, World::cut),
        ("hangs", 5000, |world, m| world.pause(m, false)),
        ("has a disk that hangs", 5000, |world, m| world.machines[m].disk.pace = Pace::Hangs),
        ("has a disk that is slow", 5000, |world, m| world.machines[m].disk.pace = Pace::Slow),
        ("is stopped", 1500, World::leave),
    ];
    for (what, limit, fault) in faults {
        for count in [3, 5] {
            let [leader, other] = [true, false].map(|leads| longest(count, leads, fault));
            println!("one of {count} {what}: {leader} ms where it leads, else {other} ms");
            assert!(leader <= limit && other <= limit, "one of {count} {what}: {leader} and {other} ms");
        }
    }
}
