//! Tests in which a node or disk stops responding for several seconds. They check the effect on programs that
//! run on other machines.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::{Rng, wait_for};
use rustix::process::{Signal, kill_process};

use super::{Machine, cluster, form_cluster};

/// Pauses the machine's daemon with SIGSTOP for the given number of seconds.
pub(super) fn pause_node(machine: &Machine, seconds: u64) {
    let daemons = machine.processes_with_option(&["--supervised", "--store"]);
    assert!(!daemons.is_empty());
    let signal_all = |signal| daemons.iter().for_each(|pid| kill_process(*pid, signal).expect("a signal"));
    signal_all(Signal::STOP);
    thread::sleep(Duration::from_secs(seconds));
    signal_all(Signal::CONT);
}

/// Calls `action` while a Python script runs on every machine. The script gets the machine's index as its
/// argument. Returns the script's output from each machine.
fn run_scripts_during(machines: &[Machine], program: &str, action: impl FnOnce()) -> Vec<String> {
    thread::scope(|scope| {
        let run = |(number, machine): (usize, _)| {
            let number = number.to_string();
            scope.spawn(move || Machine::expect(machine, &["python3", "-c", program, &number]))
        };
        let running: Vec<_> = machines.iter().enumerate().map(run).collect();
        thread::sleep(Duration::from_secs(2));
        action();
        thread::sleep(Duration::from_secs(2));
        machines.iter().for_each(|machine| {
            fs::write(machine.root().join("var/lib/stop"), b"").expect("the stop file");
        });
        running.into_iter().map(|program| program.join().expect("it lives")).collect()
    })
}

/// A script that increments its own counter in a shared mapped page, and checks that no counter ever
/// decreases.
const COUNT: &str = "
import mmap, os, struct, sys, time
own, seen = int(sys.argv[1]), [0] * 3
with open('/kos/mem/page', 'r+b') as file:
    page = mmap.mmap(file.fileno(), 4096)
while not os.path.exists('/var/lib/stop'):
    counts = struct.unpack_from('<3Q', page)
    assert all(now >= before for now, before in zip(counts, seen)), (counts, seen)
    seen = list(counts)
    seen[own] += 1
    # By one store: struct.pack_into writes zeros first, which others may see.
    memoryview(page).cast('Q')[own] = seen[own]
    page.flush()
    time.sleep(0.01)
print(seen[own])
";

#[test]
fn shared_mappings_survive_paused_leader() {
    let (machines, _switch) = cluster(3);
    machines[0].write("page", &[0; 4096]);
    let counts = run_scripts_during(&machines[1..], COUNT, || {
        for _ in 0..3 {
            pause_node(&machines[0], 4);
            thread::sleep(Duration::from_secs(2));
        }
    });
    let page = machines[1].read("page");
    for (own, count) in page.chunks(8).zip(counts) {
        let own = u64::from_le_bytes(own.try_into().expect("eight bytes"));
        assert_eq!(format!("{own}\n"), count);
        assert!(own > 99, "it has gone on: {own}");
    }
}

/// A script that writes and syncs files until stopped, then prints the longest latency in seconds.
const WRITE: &str = "
import os, sys, time
data, longest = [os.urandom(size) for size in (5000, 3 << 20)], 0
while not os.path.exists('/var/lib/stop'):
    for nth, bytes in enumerate(data):
        began = time.monotonic()
        file = os.open(f'/kos/mem/{sys.argv[1]}-{nth}', os.O_CREAT | os.O_WRONLY | os.O_TRUNC)
        os.write(file, bytes)
        os.fsync(file)
        os.close(file)
        longest = max(longest, time.monotonic() - began)
    time.sleep(0.02)
print(longest)
";

#[test]
fn stalled_node_delays_writes_within_documented_limit() {
    let (machines, _switch) = cluster(3);
    let longest = run_scripts_during(&machines[..2], WRITE, || pause_node(&machines[2], 15));
    for longest in longest {
        let seconds: f64 = longest.trim().parse().expect("seconds");
        // The documented limit is 5 s. The rest is slack for the write itself on a busy host.
        assert!(seconds < 6.5, "{seconds} s");
    }
}

/// A guard that freezes the filesystem of a machine's data directory until dropped.
struct FrozenDisk<'a>(&'a Machine);

impl<'a> FrozenDisk<'a> {
    fn new(machine: &'a Machine) -> Self {
        machine.expect(&["fsfreeze", "--freeze", "/var/lib/kosfs"]);
        Self(machine)
    }
}

impl Drop for FrozenDisk<'_> {
    fn drop(&mut self) {
        self.0.expect(&["fsfreeze", "--unfreeze", "/var/lib/kosfs"]);
    }
}

/// Checks that a hung disk delays writes only briefly. `count` is the number of machines in the cluster. The
/// last machine's disk is frozen while the second machine writes.
fn write_past_a_hung_disk(count: usize) {
    let machines: Vec<_> = (0..count).map(|_| Machine::boot()).collect();
    let disk =
        "mkdir /var/lib/kosfs; mkfs.ext4 -q /var/lib/disk 2G; mount -o loop /var/lib/disk /var/lib/kosfs";
    machines[count - 1].expect(&["sh", "-ec", disk]);
    let (machines, _switch) = form_cluster(machines);
    let (writer, hung) = (&machines[1], &machines[count - 1]);
    // Before freezing the disk, wait until the node has restarted. A node restarts once, when it first
    // receives the cluster state, and it cannot do so on a frozen disk.
    wait_for("the node's status file", || hung.root().join("var/lib/kosfs/status.json").exists());
    wait_for("all nodes", || writer.status()["nodes_up"] == count);
    let data = Rng::new(11).bytes(3 << 20);
    // Alternate large and small files, because the mount confirms their stripes in different ways.
    let files = || (0..10).map(|nth| (format!("file-{nth}"), &data[..[data.len(), 70_000][nth % 2]]));
    let (frozen, began) = (FrozenDisk::new(hung), Instant::now());
    for (name, bytes) in files() {
        let began = Instant::now();
        writer.write(&name, bytes);
        // Allow for two timeouts of 4 s each, because a stripe has two shards on the frozen disk.
        assert!(began.elapsed() < Duration::from_secs(14), "{name}: {:?}", began.elapsed());
    }
    // Later writes must skip the frozen disk. If all ten files waited for the 4 s timeout, the total would be
    // 40 s.
    assert!(began.elapsed() < Duration::from_secs(20), "{:?}", began.elapsed());
    let events = || writer.expect(&["cat", "/kos/sys/events"]);
    wait_for("the event", || events().contains("receives no new shards: its disk does not answer"));
    let message = format!("the disk of node {count} does not answer");
    wait_for("the status", || writer.try_kos(&["status"]).1.contains(&message));
    wait_for("the metric", || {
        writer.expect(&["cat", "/kos/sys/metrics"]).contains("\nkos_places_silent 1\n")
    });
    drop(frozen);
    let is_back = |after: &str| after.contains(" is reachable");
    wait_for("the disk to recover", || events().rsplit("receives no new shards").next().is_some_and(is_back));
    assert!(files().all(|(name, bytes)| hung.read(&name) == bytes));
}

#[test]
fn stalled_disk_is_skipped_after_timeout() {
    write_past_a_hung_disk(3);
}

#[test]
fn stalled_disk_without_replica_is_skipped_after_timeout() {
    write_past_a_hung_disk(4);
}
