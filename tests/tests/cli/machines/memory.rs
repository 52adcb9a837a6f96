//! Tests of a cluster's memory tier (the RAM that nodes use for file data): resizing it, and pinning files so
//! that they stay in it.

use kos_tests::{Rng, wait_for};

use super::{Machine, cluster};

const MIB: u64 = 1 << 20;

fn usage(machine: &Machine, key: &str) -> u64 {
    machine.status()["usage"][key].as_u64().expect("a number")
}

#[test]
fn pinned_files_stay_in_memory_until_it_is_full() {
    let (machines, _switch) = cluster(3);
    let (leader, writer) = (&machines[0], &machines[1]);
    wait_for("three tiers", || usage(leader, "ram_bytes_total") == 3 * 64 * MIB);
    writer.expect(&["mkdir", "/kos/mem/pinned", "/kos/mem/other"]);
    writer.kos(&["set", "/kos/mem/pinned", "durability=memory", "pin=ram"]);
    writer.kos(&["set", "/kos/mem/other", "durability=memory"]);
    let data = Rng::new(5).bytes(8 << 20);
    writer.write("pinned/file", &data);
    wait_for("its shards", || usage(leader, "ram_bytes_used") >= 12 * MIB);

    // Write an unpinned file that is larger than the memory tier. Only unpinned data may move to disk to make
    // room, so the pinned file must stay in RAM.
    writer.expect(&["sh", "-ec", "head -c 200M /dev/urandom >/kos/mem/other/large; rm /kos/mem/other/large"]);
    let is_on_disk = |machine: &Machine| {
        machine
            .run(&["sh", "-c", "du -sm /var/lib/kosfs/ram | cut -f1"])
            .1
            .trim()
            .parse::<u64>()
            .expect("MiB")
            < 4
    };
    assert!(!machines.iter().any(is_on_disk));
    assert!(machines[2].read("pinned/file") == data);

    let (code, output) = writer.run(&["sh", "-c", "head -c 200M /dev/urandom 2>&1 >/kos/mem/pinned/large"]);
    assert!(code == Some(1) && output.contains("No space left on device"), "{code:?}: {output}");
}

#[test]
fn a_machine_remembers_the_size_of_its_tier_and_resizes_it() {
    let (machines, _switch) = cluster(3);
    let (leader, member) = (&machines[0], &machines[1]);
    let await_total = |mib| wait_for("the tiers", || usage(leader, "ram_bytes_total") == mib * MIB);
    member.reboot();
    member.kos(&["up"]);
    await_total(3 * 64);
    assert!(member.kos(&["up", "--tier-ram", "96M"]).contains("from 64 MiB to 96 MiB"));
    await_total(2 * 64 + 96);
    assert!(member.kos(&["up", "--tier-ram", "0"]).contains("stays at 96 MiB"));
    member.kos(&["down"]);
    member.kos(&["up"]);
    wait_for("the member", || leader.status()["nodes_up"] == 3);
    await_total(2 * 64);
}

/// Returns the limit and the usage of the share `name` in bytes, from `sys/memory`. A share is the part of
/// the memory tier that one type of data may use.
fn share(machine: &Machine, name: &str) -> (u64, u64) {
    let table = machine.expect(&["cat", "/kos/sys/memory"]);
    let row: Vec<_> = table
        .lines()
        .find(|row| row.starts_with(&format!("{name:?}")))
        .expect("the share")
        .split('\t')
        .collect();
    (row[1].parse().expect("a total"), row[3].parse().expect("a usage"))
}

#[test]
fn shares_are_enforced_and_data_returns_to_memory() {
    let (machines, _switch) = cluster(3);
    let [first, writer, reader] = &machines[..] else { panic!("three machines") };
    let used = || usage(writer, "ram_bytes_used");
    // Cache data may use 10% of the memory tier. With three machines of 64 MiB each, that is 19 MiB.
    wait_for("the share's limit", || share(writer, "cache").0 / MIB == 19);
    writer.expect(&["mkdir", "/kos/mem/cache", "/kos/mem/pinned"]);
    writer.kos(&["set", "/kos/mem/cache", "type=CACHE", "durability=memory"]);
    writer.kos(&["set", "/kos/mem/pinned", "type=CACHE", "durability=memory", "pin=ram"]);
    let data = Rng::new(6).bytes(4 << 20);
    writer.write("cache/old", &data);
    wait_for("the file in memory", || used() >= 4 * MIB);
    writer.expect(&["sh", "-ec", "head -c 32M /dev/urandom >/kos/mem/cache/new"]);
    wait_for("the spill", || share(writer, "cache").1 < 19 * MIB && used() < 19 * MIB);
    writer.expect(&["rm", "/kos/mem/cache/new"]);
    wait_for("only the spilled file to remain", || used() < MIB && share(writer, "cache").1 == 0);
    assert!(reader.read("cache/old") == data);
    wait_for("the file's return to memory", || used() >= 4 * MIB);

    let (code, output) = writer.run(&["sh", "-c", "head -c 32M /dev/urandom 2>&1 >/kos/mem/pinned/large"]);
    assert!(code == Some(1) && output.contains("No space left on device"), "{code:?}: {output}");
    writer.expect(&["rm", "/kos/mem/pinned/large", "/kos/mem/cache/old"]);
    wait_for("an empty share", || share(writer, "cache").1 == 0);
    writer.write("pinned/file", &data);
    // A fixed size does not depend on which machines the next leader can reach.
    let resize =
        r#"table=$(sed 's/^cache = .*/cache = "19M"/' /kos/sched/quotas); echo "$table" >/kos/sched/quotas"#;
    writer.expect(&["sh", "-ec", resize]);
    // Stop the leader. This moves its shards from memory to disk, and another machine takes over the memory
    // accounting. The pinned file takes 6 MiB with parity. The next file would fit only into an empty share, so the
    // new leader must count before it accepts the write.
    first.kos(&["down"]);
    let (code, output) = writer.run(&["sh", "-c", "head -c 9600K /dev/urandom 2>&1 >/kos/mem/pinned/more"]);
    assert!(code == Some(1) && output.contains("No space left on device"), "{code:?}: {output}");
    writer.expect(&["rm", "/kos/mem/pinned/more"]);
    wait_for("the charge for all shards", || share(writer, "cache").1 / MIB == 6);
    assert_eq!(share(writer, "cache").0, 19 * MIB);
    first.kos(&["up"]);
    wait_for("the pinned file's return", || used() >= 6 * MIB && share(writer, "cache").1 >= 6 * MIB);
    assert!(reader.read("pinned/file") == data);
    let versions = writer.kos(&["--version"]).trim().replace("kos ", "version  ") + " on node 1, 2, 3";
    wait_for("the versions", || writer.try_kos(&["status"]).1.contains(&versions));
}
