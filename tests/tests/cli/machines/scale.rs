//! Tests that failover time, idle CPU time and the time per operation do not grow with the number of files.

use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use kos_tests::wait_for;

use super::{Machine, form_cluster};

/// The maximum number of files in a directory.
const DIR_FILES_MAX: u64 = 1000;
const WRITERS: usize = 8;
/// How long background work, such as a resync, may continue after the load has ended.
const SETTLE_TIME: Duration = Duration::from_mins(30);
const IDLE_SAMPLE: Duration = Duration::from_secs(5);

/// Fills a directory, given its name and the number of files. Every 500th file needs a stripe.
const CREATE: &str = "
import os, sys
os.mkdir(f'/kos/mem/{sys.argv[1]}')
for number in range(int(sys.argv[2])):
    with open(f'/kos/mem/{sys.argv[1]}/{number}', 'wb') as file:
        file.write(b'x' * (100 if number % 500 else 200_000))
";
/// Prints the median time, in milliseconds, to read a random file and to create and delete one next to it.
/// The arguments are the number of directories and the number of files in each.
const OPERATE: &str = "
import pathlib, random, statistics, sys, time
dirs, files = map(int, sys.argv[1:])
times = []
for _ in range(files):
    old = pathlib.Path(f'/kos/mem/{random.randrange(dirs)}/{random.randrange(files)}')
    began = time.monotonic()
    assert old.read_bytes().startswith(b'x' * 100)
    old.with_name('new').write_bytes(b'y')
    old.with_name('new').unlink()
    times.append(time.monotonic() - began)
print(statistics.median(times) * 1000)
";

/// Boots a machine whose data directory is on a disk image, because the metadata may not fit in memory.
fn boot_with_disk() -> Machine {
    let (machine, image) = (Machine::boot(), tempfile::NamedTempFile::new_in("/var/tmp").expect("an image"));
    image.as_file().set_len(32 << 30).expect("grows");
    // The kernel postpones the detaching of the loop device until the machine has unmounted it.
    let script = r#"mkfs.ext4 -q "$1" && disk=$(losetup --find --show "$1") && trap 'losetup -d "$disk"' EXIT &&
        nsenter --target "$2" --mount --root --wdns=/ mount -o discard,noinit_itable "$disk" /var/lib"#;
    let mut command = Command::new("sh");
    command.args(["-c", script, "sh"]).arg(image.path()).arg(machine.namespace_holder.id().to_string());
    assert!(command.status().expect("sh").success());
    machine
}

/// Returns the leader and a follower, once the cluster can survive the leader's failure.
fn settled(machines: &[Machine]) -> (&Machine, &Machine) {
    let began = Instant::now();
    loop {
        let status = machines[0].status();
        let (leaders, followers): (Vec<_>, Vec<_>) = machines.iter().partition(|machine| machine.is_leader());
        if let [leader] = leaders[..]
            && status["health"] == "ok"
            && status["leader_may_fail"] == true
            && leader.replicas_in_sync() == machines.len()
        {
            return (leader, followers[0]);
        }
        assert!(began.elapsed() < SETTLE_TIME, "{status}");
        thread::sleep(Duration::from_secs(1));
    }
}

/// Measures the CPU use of all the machines' processes, in percent of one core.
fn cpu_percent(machines: &[Machine]) -> f64 {
    let processes: Vec<_> = machines.iter().flat_map(Machine::processes).collect();
    // The user and system times in `/proc/PID/stat` count hundredths of a second.
    let ticks = |stat: String| {
        let fields = stat.rsplit_once(") ").expect("a name").1.split(' ');
        fields.skip(11).take(2).map(|time| time.parse::<f64>().expect("a time")).sum::<f64>()
    };
    let total = || {
        processes
            .iter()
            .filter_map(|pid| fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok())
            .map(ticks)
            .sum::<f64>()
    };
    let before = total();
    thread::sleep(IDLE_SAMPLE);
    (total() - before) / IDLE_SAMPLE.as_secs_f64()
}

/// Kills the leader, and returns the seconds until a follower can create a file again.
fn failover_secs(machines: &[Machine]) -> f64 {
    let (leader, follower) = settled(machines);
    let began = Instant::now();
    leader.reboot();
    wait_for("the failover", || follower.run(&["mktemp", "-p", "/kos/mem"]).0 == Some(0));
    let secs = began.elapsed().as_secs_f64();
    leader.kos(&["up", "--tier-ram", "64M"]);
    secs
}

/// Compares a filesystem of `KOS_FILES` files with one of a tenth of that number.
#[test]
#[ignore = "long: part of make soak"]
fn costs_stay_flat_with_ten_times_the_files() {
    let files: u64 =
        env::var("KOS_FILES").map_or(10_000, |text| text.parse().expect("KOS_FILES is a number"));
    assert!(files >= 10, "KOS_FILES must be at least 10");
    let dir_files = (files / 10).min(DIR_FILES_MAX);
    let (machines, _switch) = form_cluster((0..3).map(|_| boot_with_disk()).collect());
    let measure = |from: u64, to: u64, idle_max: f64| {
        let (leader, _) = settled(&machines);
        thread::scope(|scope| {
            for first in (from..).take(WRITERS) {
                let create = |dir: u64| {
                    drop(leader.expect(&["python3", "-c", CREATE, &dir.to_string(), &dir_files.to_string()]))
                };
                scope.spawn(move || (first..to).step_by(WRITERS).for_each(create));
            }
        });
        let (began, mut idle) = (Instant::now(), cpu_percent(&machines).min(cpu_percent(&machines)));
        while idle > idle_max {
            assert!(began.elapsed() < SETTLE_TIME, "the idle cluster uses {idle}% of a core");
            idle = cpu_percent(&machines);
        }
        let output =
            settled(&machines).1.expect(&["python3", "-c", OPERATE, &to.to_string(), &dir_files.to_string()]);
        let operation: f64 = output.trim().parse().expect("a time");
        // An election can need a second round, so take the better of two failovers.
        let failover = failover_secs(&machines).min(failover_secs(&machines));
        println!(
            "{} files: idle {idle:.1}% CPU, {operation:.2} ms per operation, failover {failover:.1} s",
            to * dir_files
        );
        (idle, operation, failover)
    };
    let dirs = files / dir_files;
    let (idle, operation, failover) = measure(0, dirs / 10, f64::MAX);
    let (_, large_operation, large_failover) = measure(dirs / 10, dirs, 1.5 * idle + 2.0);
    assert!(large_operation < 2.0 * operation && large_failover < failover + 2.0);
}
