//! Scripted failure scenarios that could lose data or produce two leaders.

use std::collections::BTreeSet;

use kos_types::NodeId;

use super::machine::{Disk, Op, Pace, node};
use super::plants::Plant;
use super::raft::Raft;
use super::world::{Do, MS, SECOND, World};

/// Returns a simulated cluster in which machine 0 leads and all replicas are in sync.
fn settled(count: usize, plant: Option<Plant>) -> World {
    let mut world = World::new(7, count, plant);
    world.slow_record = 20 * MS;
    world.until(6 * SECOND).expect("they begin");
    assert_eq!(world.leader(), Some(0));
    assert_eq!(world.machines[0].disk.record.in_sync.len(), if count == 4 { 3 } else { count });
    for c in [0, 1, 2, 1] {
        assert_eq!(world.program(c, 0, Op::Change), Ok(true));
    }
    world
}

/// Runs the simulation for ten more seconds, and checks that it converges without losing changes.
fn ends_well(world: &mut World) -> Result<(), String> {
    world.until(world.now + 10 * SECOND)?;
    world.has_converged()
}

/// Cuts the power of machine `m`, which loses all of its unsynced changes.
fn cut_all(world: &mut World, m: usize) {
    world.cut(m);
    let Disk { log, synced, .. } = &mut world.machines[m].disk;
    log.truncate(*synced);
}

/// Simulates `kos recover`: machine `m` continues as a new cluster without the other machines.
fn go_on_alone(world: &mut World, m: usize) {
    world.kill(m);
    let disk = &mut world.machines[m].disk;
    disk.record = disk.record.without_others(2, node(m));
    disk.applied = 0;
    let (voters, term) = (BTreeSet::from([node(m)]), disk.record.term(0));
    world.raft = Raft { voters, term, ..Raft::default() };
    world.start(m);
}

#[test]
fn the_leaders_machine_alone_has_a_power_cut_and_is_back_at_once() {
    for count in [2, 3, 5] {
        let mut world = settled(count, None);
        // The leader loses changes that the followers have, and whose inode numbers clients already know.
        cut_all(&mut world, 0);
        world.after(50 * MS, Do::Start(0));
        assert_eq!(world.program(1, 0, Op::Change), Ok(true), "{count}");
        assert_eq!(world.program(2, 1, Op::Read), Ok(true), "{count}");
        assert_eq!(ends_well(&mut world), Ok(()));
    }
}

#[test]
fn a_disk_is_set_back_while_all_are_down() {
    for count in [2, 3] {
        let mut world = settled(count, None);
        let old = world.machines[0].disk.log.clone();
        for _ in 0..30 {
            assert_eq!(world.program(1, 0, Op::Change), Ok(true));
        }
        assert_eq!(world.program(1, 0, Op::Sync), Ok(true));
        (0..count).for_each(|m| world.kill(m));
        let disk = &mut world.machines[0].disk;
        (disk.synced, disk.log) = (old.len(), old);
        (0..count).for_each(|m| world.start(m));
        assert_eq!(world.program(2, 0, Op::Read), Ok(true), "a file that all had synced is there");
        assert_eq!(ends_well(&mut world), Ok(()));
    }
}

#[test]
fn two_of_three_copies_are_gone_for_good() {
    let mut world = settled(3, None);
    assert_eq!(world.program(1, 0, Op::Sync), Ok(true));
    (0..3).for_each(|m| world.cut(m));
    world.start(2);
    assert_eq!(world.program(1, 2, Op::Read), Ok(false), "no recovery happens automatically");
    go_on_alone(&mut world, 2);
    assert_eq!(world.program(1, 2, Op::Change), Ok(true));
    assert_eq!(world.program(1, 2, Op::Sync), Ok(true));
}

#[test]
fn a_leader_that_is_back_without_knowing_of_its_last_set_does_not_lead() {
    let mut world = settled(3, None);
    world.machines[2].disk.pace = Pace::Hangs;
    world.begin(1, 0, Op::Change);
    let known = world.raft.log.len();
    while world.raft.log.len() == known {
        world.until(world.now + 100).expect("the leader drops the third replica");
    }
    assert_eq!(world.machines[0].disk.applied, known, "its own disk does not have it yet");
    world.kill(0);
    world.machines[0].side = 1;
    world.machines[2].disk.pace = Pace::Works;
    world.start(0);
    assert_eq!(world.program(1, 1, Op::Change), Ok(true), "the followers fail over");
    assert_eq!(world.leader(), Some(1));
    let leads = world.machines[0].run.as_ref().is_some_and(|run| run.leader.is_some());
    assert!(!leads, "it is cut off");
    world.machines[0].side = 0;
    assert_eq!(ends_well(&mut world), Ok(()));
}

/// Partitions the leader, makes a change on its successor, and then has an unaware client read from the old
/// leader.
fn asks_the_old_leader(plant: Option<Plant>, stands_still: bool) -> Result<(), String> {
    let mut world = settled(3, plant);
    world.machines[0].side = 1;
    if stands_still {
        world.pause(0, true);
    }
    while world.leader().is_none_or(|leader| leader == 0) {
        world.until(world.now + MS)?;
    }
    let leader = world.leader().unwrap_or_default();
    assert_eq!(world.program(1, leader, Op::Change), Ok(true));
    if stands_still {
        world.resume(0);
    }
    world.program(0, 0, Op::Read)?;
    world.machines[0].side = 0;
    ends_well(&mut world)
}

#[test]
fn a_machine_whose_clock_stood_still_answers_nothing_old() {
    assert_eq!(asks_the_old_leader(None, true), Ok(()));
    assert!(asks_the_old_leader(Some(Plant::ClocksAreTrusted), true).is_err());
}

#[test]
fn a_leader_that_is_cut_off_answers_nothing_old() {
    assert_eq!(asks_the_old_leader(None, false), Ok(()));
    assert!(asks_the_old_leader(Some(Plant::NoLease), false).is_err());
}

#[test]
fn a_sync_right_behind_a_change_waits_for_all_copies() {
    let mut world = settled(3, None);
    let len = world.machines[0].disk.log.len();
    world.begin(1, 0, Op::Change);
    while world.machines[0].disk.log.len() == len {
        world.until(world.now + 1).expect("it is written");
    }
    assert_eq!(world.machines[1].disk.log.len(), len, "nobody else has it yet");
    assert_eq!(world.program(2, 0, Op::Sync), Ok(true));
    (0..3).for_each(|m| world.cut(m));
    (1..3).for_each(|m| world.start(m));
    world.until(world.now + 50 * SECOND).expect("what was synced is there");
    assert_eq!(world.program(2, 1, Op::Read), Ok(true));
    assert!(world.machines[1].disk.log.len() > len);
}

/// The leader proposes to drop both followers from the in-sync set, and crashes before Raft commits the
/// proposal.
fn answers_alone(plant: Option<Plant>) -> Result<(), String> {
    let mut world = settled(3, plant);
    (1..3).for_each(|m| world.machines[m].disk.pace = Pace::Hangs);
    world.begin(1, 0, Op::Change);
    while world.raft.proposed.is_empty() {
        world.until(world.now + 100)?;
    }
    world.raft.due = u64::MAX;
    world.until(world.now + 100 * MS)?;
    world.kill(0);
    (world.raft.due, world.raft.proposed) = (0, Vec::new());
    for m in 1..3 {
        // Restart the follower, so that its stalled writes are lost.
        world.kill(m);
        world.machines[m].disk.pace = Pace::Works;
        world.start(m);
    }
    world.program(2, 1, Op::Read)?;
    world.start(0);
    ends_well(&mut world)
}

#[test]
fn nobody_is_answered_without_a_copy_that_may_still_count() {
    assert_eq!(answers_alone(None), Ok(()));
    assert!(answers_alone(Some(Plant::CountsEarly)).is_err());
}

/// A replica joins the in-sync set after a sync was acknowledged without it, and then becomes the only
/// survivor of a power failure.
fn comes_in_sync(plant: Option<Plant>) -> Result<(), String> {
    let mut world = settled(2, plant);
    world.kill(1);
    assert_eq!(world.program(1, 0, Op::Change), Ok(true));
    assert_eq!(world.program(1, 0, Op::Sync), Ok(true));
    assert_eq!(world.machines[0].disk.record.in_sync.len(), 1);
    world.machines[1].disk.pace = Pace::Slow;
    world.start(1);
    while world.machines[0].disk.record.in_sync.len() == 1 {
        world.until(world.now + MS)?;
    }
    (0..2).for_each(|m| cut_all(&mut world, m));
    go_on_alone(&mut world, 1);
    world.program(1, 1, Op::Read).map(|_| ())
}

#[test]
fn a_copy_that_comes_in_sync_has_all_that_was_synced() {
    assert_eq!(comes_in_sync(None), Ok(()));
    assert!(comes_in_sync(Some(Plant::ComesUnsynced)).is_err());
}

#[test]
fn of_two_machines_either_goes_on_alone_when_the_other_is_stopped() {
    for stopped in [0, 1] {
        let mut world = settled(2, None);
        world.machines[stopped].run.as_mut().expect("it runs").copy.end();
        world.until(world.now + 2 * SECOND).expect("it waits until nobody needs it");
        world.kill(stopped);
        let other = 1 - stopped;
        assert_eq!(world.program(1, other, Op::Change), Ok(true));
        world.kill(other);
        world.start(other);
        assert_eq!(world.program(1, other, Op::Change), Ok(true), "also after a start");
        world.start(stopped);
        assert_eq!(ends_well(&mut world), Ok(()));
    }
}

#[test]
fn a_machine_that_is_silent_for_a_minute_is_replaced_so_that_the_next_loss_stops_nothing() {
    for (count, copies) in [(4, [1, 3, 4]), (5, [1, 3, 4])] {
        let mut world = settled(count, None);
        world.kill(1);
        assert_eq!(world.program(1, 0, Op::Change), Ok(true));
        world.until(world.now + 75 * SECOND).expect("nothing is lost");
        let copies: BTreeSet<NodeId> = copies.into_iter().map(NodeId).collect();
        assert_eq!((&world.machines[0].disk.record.in_sync, &world.raft.voters), (&copies, &copies));
        assert!(world.raft.log.len() < 12, "it is decided once: {:?}", world.raft.log);
        world.kill(0);
        assert_eq!(world.program(1, 2, Op::Change), Ok(true));
    }
}
