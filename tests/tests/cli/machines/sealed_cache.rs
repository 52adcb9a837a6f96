//! Tests of several machines reading a sealed (immutable) file at once over a slow network. Each machine
//! caches the file, fetching it from another machine's cache where possible.

use std::thread;
use std::time::Duration;

use kos_tests::{Rng, wait_for};

use super::{Machine, cluster};

/// Size of the test file, which takes about one second to transfer at `RATE`.
const LEN: usize = 24 << 20;
const RATE: &str = "200mbit";

fn cache_status(leader: &Machine) -> String {
    leader.expect(&["getfattr", "--only-values", "-n", "user.kos.copies", "/kos/mem/model"])
}

/// Returns true if all the given nodes have cached the whole file.
fn is_cached_on(leader: &Machine, nodes: &[usize]) -> bool {
    let output = cache_status(leader);
    nodes.iter().all(|node| output.contains(&format!("node-{node}={LEN}/{LEN}")))
}

#[test]
fn cache_fill_survives_source_failure_and_upgrade() {
    let (machines, _switch) = cluster(5);
    let leader = &machines[0];
    leader.write("model", &Rng::new(5).bytes(LEN));
    let right = leader.expect(&["cksum", "/kos/mem/model"]);
    leader.expect(&["setfattr", "-n", "user.kos.seal", "-v", "1", "/kos/mem/model"]);
    for machine in &machines {
        let limit = ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", RATE, "burst", "256kb"];
        machine.expect(&[&limit[..], &["latency", "50ms"]].concat());
    }
    // Let the second machine start reading first. The other readers then fetch the file from that machine's
    // cache and from each other. Kill the second machine in the middle of the transfer.
    thread::scope(|scope| {
        let read = |machine| scope.spawn(move || Machine::expect(machine, &["cksum", "/kos/mem/model"]));
        let begun = scope.spawn(|| machines[1].run(&["cksum", "/kos/mem/model"]));
        let others = machines[2..].iter().map(read).collect::<Vec<_>>();
        thread::sleep(Duration::from_millis(400));
        machines[1].kill();
        assert!(others.into_iter().all(|read| read.join().expect("it reads") == right));
        drop(begun.join());
    });
    wait_for("copies on the others", || is_cached_on(leader, &[3, 4, 5]));
    let shown = machines[3].expect(&["cat", "/kos/sys/copies"]);
    assert!((3..=5).all(|node| shown.contains(&format!("\t{LEN}\t\"node-{node}\"\t{LEN}\n"))), "{shown}");
    let written = format!("\nkos_call_written_bytes_total {LEN}\n");
    wait_for("the same calls elsewhere", || {
        machines[4].expect(&["cat", "/kos/sys/metrics"]).contains(&written)
    });

    let other = &machines[2];
    let copy = || other.expect(&["sh", "-c", "ls -i /var/lib/kosfs/ram/near"]);
    let before = copy();
    other.kos(&["upgrade"]);
    assert_eq!(copy(), before);
    wait_for("the cache report", || is_cached_on(leader, &[3]));
    assert_eq!(other.expect(&["cksum", "/kos/mem/model"]), right);
}
