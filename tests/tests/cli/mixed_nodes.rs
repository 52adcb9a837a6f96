//! Tests of the standalone nodes that had additional nodes in release 0.2.0. Both stored states have three nodes:
//!
//! - `mirrors` has two disks. It stays standalone, and takes over the other nodes' shards.
//! - `no-address` ran `kos init` and then lost its network. It becomes a cluster on loopback.

use std::fs;
use std::process::Command;

use kos_tests::power::{PowerCut, PowerFs, SimulatedDisk};
use kos_tests::{Rng, repository, seed, wait_for};

use crate::cluster::LocalCluster;
use crate::test_env::{TestEnv, expect};

const MIRRORS: &str = "mirrors-4a0ff05c";
const NO_ADDRESS: &str = "no-address-4a0ff05c";

/// Unpacks a stored state into the directory `disk`, adapts the paths in it, and syncs it.
fn unpack(env: &TestEnv, name: &str) {
    let script = r#"tar -xzf "$0" && grep -rlI /srv/stored . | xargs -r sed -i "s|/srv/stored|$PWD|" && find . -exec sync {} +"#;
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(repository().join(format!("tests/states/mixed/{name}.tar.gz")));
    command.current_dir(env.root.path().join("disk"));
    expect(command, 0);
}

fn new_machine() -> LocalCluster {
    let env = TestEnv::with_own_network(&["disk/state"]);
    fs::create_dir(env.root.path().join("disk")).expect("mkdir");
    LocalCluster(env)
}

fn assert_intact(env: &TestEnv, name: &str) {
    let states = repository().join("tests/states");
    let mut listing = Command::new("python3");
    listing.arg(states.join("look.py")).arg(env.mount());
    let expected = fs::read_to_string(states.join(format!("mixed/{name}.expected"))).expect("the listing");
    assert_eq!(expect(listing, 0), expected);
}

fn assert_healthy(env: &TestEnv) {
    wait_for("good health", || fs::read_to_string(env.mount().join("sys/health")).expect("health") == "ok\n");
    env.kos_verbatim(&["check", "--deep", "--mount", &env.mount().to_string_lossy()], 0);
}

#[test]
fn node_with_mirrors_takes_over_its_nodes_and_survives_its_first_disk() {
    let machine = new_machine();
    let env = &machine.0;
    unpack(env, MIRRORS);
    // Without nodes.toml the other nodes cannot be found. Startup must fail without deleting anything.
    let (list, aside) = (env.state().join("nodes.toml"), env.root.path().join("nodes.toml"));
    fs::rename(&list, &aside).expect("moves");
    assert!(env.kos(&["up"], 1).contains("nodes.toml"));
    fs::rename(&aside, &list).expect("moves");

    assert!(env.kos(&["up", "--nodes", "3"], 0).contains("starts no additional nodes"));
    assert_eq!(machine.status()["nodes_up"], 1);
    assert_healthy(env);
    env.kos(&["down"], 0);

    fs::remove_dir_all(env.state()).expect("removes");
    env.kos_on(&[&env.state(), &env.state().with_file_name("second")], &["up"], 0);
    assert_intact(env, MIRRORS);
    env.kos(&["down"], 0);
}

/// Converts a stored state, and then starts from what a power cut before an fsync of the conversion would have left.
/// `KOS_CUTS` is the largest number of fsyncs to try.
fn convert_with_power_cuts(name: &str, nodes: u64) {
    // Declared first, so that a failing test can still read the logs on the disk.
    let mut disk;
    let (machine, mut rng) = (new_machine(), Rng::new(seed()));
    let env = &machine.0;
    disk = PowerFs::mount(&env.root.path().join("disk"), SimulatedDisk::new(4 << 30));
    unpack(env, name);
    let check_and_stop = || {
        wait_for("all nodes", || machine.status()["nodes_up"] == nodes);
        assert_intact(env, name);
        assert_healthy(env);
        env.kos(&["down"], 0);
    };
    let mut states: Vec<_> =
        disk.states_before_syncs(|| drop(env.kos(&["up"], 0))).into_iter().enumerate().collect();
    check_and_stop();
    assert!(states.len() > 10, "only {} syncs", states.len());
    let cuts = std::env::var("KOS_CUTS").map_or(3, |n| n.parse().expect("KOS_CUTS: a number"));
    let mut tried = 0;
    while tried < cuts && !states.is_empty() {
        let (number, state) = states.swap_remove(rng.below(states.len() as u64) as usize);
        let cut = PowerCut::choose(&mut rng);
        println!("power cut before sync {number}: {cut:?}");
        disk.restart(&state, cut, &mut rng);
        // A takeover ends by emptying the list of nodes. The daemon then recodes the file of class `memory` into RAM,
        // where a power cut may destroy it.
        let list = || fs::read_to_string(env.state().join("nodes.toml")).expect("the list of nodes");
        if nodes == 1 && !list().contains("[[node]]") {
            continue;
        }
        env.kos(&["up"], 0);
        check_and_stop();
        tried += 1;
    }
    assert!(tried >= cuts.min(10), "only {tried} syncs belong to the conversion");
}

#[test]
fn takeover_of_shards_survives_power_cuts() {
    convert_with_power_cuts(MIRRORS, 1);
}

#[test]
fn conversion_without_an_address_survives_power_cuts() {
    convert_with_power_cuts(NO_ADDRESS, 3);
}
