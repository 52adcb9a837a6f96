//! Tests of how long clients wait when a machine or a disk fails.

use super::machine::DiskCondition;
use super::world::{ClusterSim, MS, SECOND};

const SEEDS: u64 = 5;

/// Injects a fault into a cluster of `count` machines, and returns the longest client wait in milliseconds.
/// The fault hits the leader if `leads` is true, and a follower otherwise.
fn longest_wait_ms(count: usize, leads: bool, fault: impl Fn(&mut ClusterSim, usize)) -> u64 {
    let wait = |seed| {
        let mut world = ClusterSim::new(seed, count, None);
        world.commit_delay_max = 20 * MS;
        world.delay_one_in = 10_000;
        world.run_until(6 * SECOND).expect("they begin");
        assert_eq!(world.raft.voters.len(), count);
        world.start_clients(20 * MS);
        world.run_until((6000 + 10 * seed) * MS).expect("they work");
        let leader = world.leader().expect("one leads");
        world.stats.longest = 0;
        fault(&mut world, if leads { leader } else { (leader + 1) % count });
        world.run_until(14 * SECOND).expect("nothing is lost");
        assert!(world.leader().is_some() && world.stats.responses > 300, "{:?}", world.stats);
        world.longest_wait()
    };
    (0..SEEDS).map(wait).max().unwrap_or(0) / MS
}

#[test]
fn client_wait_is_bounded_for_each_kind_of_failure() {
    type Fault = fn(&mut ClusterSim, usize);
    let faults: [(&str, u64, Fault); 6] = [
        ("ends", 3000, ClusterSim::kill),
        ("has a power cut", 3000, ClusterSim::cut_power),
        ("hangs", 5000, |world, m| world.pause(m, false)),
        ("has a disk that hangs", 5000, |world, m| world.machines[m].disk.condition = DiskCondition::Stalled),
        ("has a disk that is slow", 5000, |world, m| world.machines[m].disk.condition = DiskCondition::Slow),
        ("is stopped", 1500, ClusterSim::shut_down),
    ];
    for (what, limit, fault) in faults {
        for count in [3, 5] {
            let [leader, other] = [true, false].map(|leads| longest_wait_ms(count, leads, fault));
            println!("one of {count} {what}: {leader} ms where it leads, else {other} ms");
            assert!(leader <= limit && other <= limit, "one of {count} {what}: {leader} and {other} ms");
        }
    }
}
