//! Scripted failure scenarios that could lose data or produce two leaders.

use std::collections::BTreeSet;

use kos_types::NodeId;

use super::injected_bugs::ReplicationBug;
use super::machine::{DiskCondition, Op, SimDisk, node};
use super::raft::Raft;
use super::world::{ClusterSim, MS, SECOND, SimEvent};

/// Returns a simulated cluster in which machine 0 leads and all replicas are in sync.
fn stable_cluster(count: usize, bug: Option<ReplicationBug>) -> ClusterSim {
    let mut world = ClusterSim::new(7, count, bug);
    world.commit_delay_max = 20 * MS;
    world.run_until(6 * SECOND).expect("they begin");
    assert_eq!(world.leader(), Some(0));
    assert_eq!(world.machines[0].disk.cluster_state.in_sync.len(), if count == 4 { 3 } else { count });
    for c in [0, 1, 2, 1] {
        assert_eq!(world.run_request(c, 0, Op::Change), Ok(true));
    }
    world
}

/// Runs the simulation for ten more seconds, and checks that it converges without losing changes.
fn check_convergence(world: &mut ClusterSim) -> Result<(), String> {
    world.run_until(world.now + 10 * SECOND)?;
    world.has_converged()
}

/// Cuts the power of machine `m`, which loses all of its unsynced changes.
fn lose_unsynced(world: &mut ClusterSim, m: usize) {
    world.cut_power(m);
    let SimDisk { log, synced, .. } = &mut world.machines[m].disk;
    log.truncate(*synced);
}

/// Simulates `kos recover`: machine `m` continues as a new cluster without the other machines.
fn recover_alone(world: &mut ClusterSim, m: usize) {
    world.kill(m);
    let disk = &mut world.machines[m].disk;
    disk.cluster_state = disk.cluster_state.successor_cluster(2, node(m));
    disk.applied = 0;
    let (voters, term) = (BTreeSet::from([node(m)]), disk.cluster_state.term(0));
    world.raft = Raft { voters, term, ..Raft::default() };
    world.start(m);
}

#[test]
fn leader_power_failure_with_fast_reboot_loses_nothing() {
    for count in [2, 3, 5] {
        let mut world = stable_cluster(count, None);
        // The leader loses its unsynced changes. The followers still have those changes, and clients already
        // know the inode numbers that the changes allocated.
        lose_unsynced(&mut world, 0);
        world.after(50 * MS, SimEvent::Start(0));
        assert_eq!(world.run_request(1, 0, Op::Change), Ok(true), "{count}");
        assert_eq!(world.run_request(2, 1, Op::Read), Ok(true), "{count}");
        assert_eq!(check_convergence(&mut world), Ok(()));
    }
}

#[test]
fn rolled_back_leader_catches_up_from_followers() {
    for count in [2, 3] {
        let mut world = stable_cluster(count, None);
        let old = world.machines[0].disk.log.clone();
        for _ in 0..30 {
            assert_eq!(world.run_request(1, 0, Op::Change), Ok(true));
        }
        assert_eq!(world.run_request(1, 0, Op::Sync), Ok(true));
        (0..count).for_each(|m| world.kill(m));
        let disk = &mut world.machines[0].disk;
        (disk.synced, disk.log) = (old.len(), old);
        (0..count).for_each(|m| world.start(m));
        assert_eq!(world.run_request(2, 0, Op::Read), Ok(true), "a file that all had synced is there");
        assert_eq!(check_convergence(&mut world), Ok(()));
    }
}

#[test]
fn last_of_three_replicas_serves_only_after_recovery() {
    let mut world = stable_cluster(3, None);
    assert_eq!(world.run_request(1, 0, Op::Sync), Ok(true));
    (0..3).for_each(|m| world.cut_power(m));
    world.start(2);
    assert_eq!(world.run_request(1, 2, Op::Read), Ok(false), "no recovery happens automatically");
    recover_alone(&mut world, 2);
    assert_eq!(world.run_request(1, 2, Op::Change), Ok(true));
    assert_eq!(world.run_request(1, 2, Op::Sync), Ok(true));
}

#[test]
fn restarted_leader_with_stale_in_sync_set_does_not_serve() {
    let mut world = stable_cluster(3, None);
    world.machines[2].disk.condition = DiskCondition::Stalled;
    world.start_request(1, 0, Op::Change);
    let known = world.raft.log.len();
    while world.raft.log.len() == known {
        world.run_until(world.now + 100).expect("the leader drops the third replica");
    }
    assert_eq!(world.machines[0].disk.applied, known, "its own disk does not have it yet");
    world.kill(0);
    world.machines[0].partition = 1;
    world.machines[2].disk.condition = DiskCondition::Healthy;
    world.start(0);
    assert_eq!(world.run_request(1, 1, Op::Change), Ok(true), "the followers fail over");
    assert_eq!(world.leader(), Some(1));
    let leads = world.machines[0].process.as_ref().is_some_and(|run| run.leader.is_some());
    assert!(!leads, "it is cut off");
    world.machines[0].partition = 0;
    assert_eq!(check_convergence(&mut world), Ok(()));
}

/// Cuts the leader off from the other machines, and makes a change on the newly elected leader. A client that
/// does not know of the failover then reads from the old leader.
fn read_from_deposed_leader(bug: Option<ReplicationBug>, is_paused: bool) -> Result<(), String> {
    let mut world = stable_cluster(3, bug);
    world.machines[0].partition = 1;
    if is_paused {
        world.pause(0, true);
    }
    while world.leader().is_none_or(|leader| leader == 0) {
        world.run_until(world.now + MS)?;
    }
    let leader = world.leader().unwrap_or_default();
    assert_eq!(world.run_request(1, leader, Op::Change), Ok(true));
    if is_paused {
        world.resume(0);
    }
    world.run_request(0, 0, Op::Read)?;
    world.machines[0].partition = 0;
    check_convergence(&mut world)
}

#[test]
fn paused_leader_serves_no_stale_reads() {
    assert_eq!(read_from_deposed_leader(None, true), Ok(()));
    assert!(read_from_deposed_leader(Some(ReplicationBug::ClocksAreTrusted), true).is_err());
}

#[test]
fn partitioned_leader_serves_no_stale_reads() {
    assert_eq!(read_from_deposed_leader(None, false), Ok(()));
    assert!(read_from_deposed_leader(Some(ReplicationBug::NoLease), false).is_err());
}

#[test]
fn sync_right_after_change_waits_for_all_replicas() {
    let mut world = stable_cluster(3, None);
    let len = world.machines[0].disk.log.len();
    world.start_request(1, 0, Op::Change);
    while world.machines[0].disk.log.len() == len {
        world.run_until(world.now + 1).expect("it is written");
    }
    assert_eq!(world.machines[1].disk.log.len(), len, "nobody else has it yet");
    assert_eq!(world.run_request(2, 0, Op::Sync), Ok(true));
    (0..3).for_each(|m| world.cut_power(m));
    (1..3).for_each(|m| world.start(m));
    world.run_until(world.now + 50 * SECOND).expect("what was synced is there");
    assert_eq!(world.run_request(2, 1, Op::Read), Ok(true));
    assert!(world.machines[1].disk.log.len() > len);
}

/// The leader of two machines proposes to drop its follower from the in-sync set, and crashes before Raft commits the
/// proposal. The cluster is then recovered from the follower, which is still listed as in sync.
fn crash_during_in_sync_change(bug: Option<ReplicationBug>) -> Result<(), String> {
    let mut world = stable_cluster(2, bug);
    world.machines[1].disk.condition = DiskCondition::Stalled;
    world.start_request(1, 0, Op::Change);
    while world.raft.proposed.is_empty() {
        world.run_until(world.now + 100)?;
    }
    world.raft.due = u64::MAX;
    world.run_until(world.now + 100 * MS)?;
    world.kill(0);
    // The recovery restarts the follower, so that its stalled writes are lost.
    world.machines[1].disk.condition = DiskCondition::Healthy;
    recover_alone(&mut world, 1);
    assert!(world.run_request(2, 1, Op::Read)?);
    Ok(())
}

#[test]
fn responses_wait_for_replica_until_its_removal_commits() {
    assert_eq!(crash_during_in_sync_change(None), Ok(()));
    assert!(crash_during_in_sync_change(Some(ReplicationBug::UncommittedInSyncSet)).is_err());
}

/// Simulates this sequence of events:
/// 1. While one replica is down, a client's sync succeeds.
/// 2. That replica restarts, and is listed as in sync again.
/// 3. All machines lose power.
/// 4. The cluster is recovered from that replica alone.
fn rejoin_then_lose_power(bug: Option<ReplicationBug>) -> Result<(), String> {
    let mut world = stable_cluster(2, bug);
    world.kill(1);
    assert_eq!(world.run_request(1, 0, Op::Change), Ok(true));
    assert_eq!(world.run_request(1, 0, Op::Sync), Ok(true));
    assert_eq!(world.machines[0].disk.cluster_state.in_sync.len(), 1);
    world.machines[1].disk.condition = DiskCondition::Slow;
    world.start(1);
    while world.machines[0].disk.cluster_state.in_sync.len() == 1 {
        world.run_until(world.now + MS)?;
    }
    (0..2).for_each(|m| lose_unsynced(&mut world, m));
    recover_alone(&mut world, 1);
    world.run_request(1, 1, Op::Read).map(|_| ())
}

#[test]
fn rejoining_replica_has_all_synced_changes() {
    assert_eq!(rejoin_then_lose_power(None), Ok(()));
    assert!(rejoin_then_lose_power(Some(ReplicationBug::JoinsUnsynced)).is_err());
}

#[test]
fn two_machine_cluster_survives_clean_shutdown_of_either() {
    for stopped in [0, 1] {
        let mut world = stable_cluster(2, None);
        world.machines[stopped].process.as_mut().expect("it runs").replica.begin_shutdown();
        world.run_until(world.now + 2 * SECOND).expect("it waits until nobody needs it");
        world.kill(stopped);
        let other = 1 - stopped;
        assert_eq!(world.run_request(1, other, Op::Change), Ok(true));
        world.kill(other);
        world.start(other);
        assert_eq!(world.run_request(1, other, Op::Change), Ok(true), "also after a start");
        world.start(stopped);
        assert_eq!(check_convergence(&mut world), Ok(()));
    }
}

#[test]
fn replica_unreachable_for_a_minute_is_replaced() {
    for (count, replicas) in [(4, [1, 3, 4]), (5, [1, 3, 4])] {
        let mut world = stable_cluster(count, None);
        world.kill(1);
        assert_eq!(world.run_request(1, 0, Op::Change), Ok(true));
        world.run_until(world.now + 75 * SECOND).expect("nothing is lost");
        let replicas: BTreeSet<NodeId> = replicas.into_iter().map(NodeId).collect();
        assert_eq!(
            (&world.machines[0].disk.cluster_state.in_sync, &world.raft.voters),
            (&replicas, &replicas)
        );
        assert!(world.raft.log.len() < 12, "it is decided once: {:?}", world.raft.log);
        world.kill(0);
        assert_eq!(world.run_request(1, 2, Op::Change), Ok(true));
    }
}

/// The leader's link drops large frames while a client syncs a change, and the leader then dies for good.
fn lose_large_frames_then_die(bug: Option<ReplicationBug>, directions: [bool; 2]) -> Result<(), String> {
    let mut world = stable_cluster(3, bug);
    world.machines[0].drops_large = directions;
    for op in [Op::Change, Op::Sync] {
        world.start_request(1, 0, op);
        world.run_until(world.now + 10 * SECOND)?;
        assert!(world.clients[1].pending.is_none(), "the healthy machines take over");
    }
    world.cut_power(0);
    assert!(world.run_request(2, 1, Op::Read)?, "a failover is still possible");
    Ok(())
}

#[test]
fn leader_that_loses_large_frames_hands_over_and_keeps_no_only_copy() {
    for directions in [[true, true], [true, false]] {
        assert_eq!(lose_large_frames_then_die(None, directions), Ok(()));
        let found = lose_large_frames_then_die(Some(ReplicationBug::ShrinksToOneCopy), directions);
        assert!(found.is_err_and(|violation| violation.contains("only node-1 has it")));
    }
}

#[test]
fn slow_disks_on_most_machines_change_no_role() {
    for slow in [0..3, 1..3] {
        let mut world = stable_cluster(3, None);
        slow.for_each(|m| world.machines[m].disk.condition = DiskCondition::Slow);
        let entries = world.raft.log.len();
        world.start_clients(20 * MS);
        world.run_until(world.now + 7 * SECOND).expect("nothing is lost");
        assert_eq!(world.raft.log.len(), entries, "{:?}", world.raft.log);
    }
}

#[test]
fn dead_follower_is_removed_although_the_other_is_slow() {
    let mut world = stable_cluster(3, None);
    world.machines[1].disk.condition = DiskCondition::Slow;
    world.kill(2);
    for op in [Op::Change, Op::Sync, Op::Change, Op::Sync] {
        assert_eq!(world.run_request(1, 0, op), Ok(true));
    }
    assert_eq!(world.machines[0].disk.cluster_state.in_sync, BTreeSet::from([node(0), node(1)]));
}

#[test]
fn last_machine_keeps_working_after_the_others_stop_in_turn() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
        let mut world = stable_cluster(3, None);
        for m in [order[0], order[1]] {
            world.machines[m].process.as_mut().expect("it runs").replica.begin_shutdown();
            world.run_until(world.now + 3 * SECOND).expect("nothing is lost");
            world.kill(m);
            world.run_until(world.now + 3 * SECOND).expect("nothing is lost");
        }
        assert_eq!(world.run_request(1, order[2], Op::Change), Ok(true), "{order:?}");
    }
}
