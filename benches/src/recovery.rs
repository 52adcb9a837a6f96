//! Benchmarks of the recovery features: snapshots of a constantly changing tree, metadata backups and `kos
//! rescue`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use kos_tests::{Daemon, Rng, binary, wait_for};

use crate::work::SCALE;
use crate::{ROUNDS, cpu_seconds, drop_caches, is_selected};

/// The number of small files. Each directory holds 100 of them.
const FILES: u64 = 10_000;
const FILE_BYTES: usize = 16 << 10;
/// The number of 64 MiB files.
const LARGE_FILES: u64 = 16;

fn seconds(act: impl FnOnce()) -> f64 {
    let started = Instant::now();
    act();
    started.elapsed().as_secs_f64()
}

fn run(command: &mut Command) {
    assert!(command.stdout(Stdio::null()).status().expect("starts").success(), "{command:?}");
}

/// Replaces every small file as editors and compilers do, by writing a temporary file and renaming it.
fn write_small(top: &Path, rng: &mut Rng) {
    let bytes = rng.bytes(FILE_BYTES);
    for number in 0..FILES / *SCALE {
        let dir = top.join((number / 100).to_string());
        if number % 100 == 0 {
            fs::create_dir_all(&dir).expect("mkdir");
        }
        fs::write(dir.join("new"), &bytes).expect("write");
        fs::rename(dir.join("new"), dir.join(number.to_string())).expect("rename");
    }
}

fn write_large(top: &Path, rng: &mut Rng) {
    let bytes = rng.bytes(1 << 20);
    for number in 0..LARGE_FILES {
        let file = File::create(top.join(number.to_string())).expect("create");
        (0..64 / *SCALE).for_each(|mib| file.write_all_at(&bytes, mib << 20).expect("write"));
    }
}

/// Measures the worst case for snapshots, in which every file is modified for the first time since the last
/// snapshot. Then measures a metadata backup.
fn snapshots() {
    let (mut daemon, mut rng, files) = (Daemon::start(), Rng::new(1), (FILES / *SCALE) as f64);
    let snapshot = daemon.mount().join("snap/hour");
    write_small(&daemon.mem(), &mut rng);
    println!("\n### A snapshot each hour, of {files} files of 16 KiB that are all rewritten meanwhile\n");
    println!(
        "| | files /s | the daemon's CPU for each, with freeing, us | to take it, ms | to drop and free it, s |"
    );
    println!("|---|---|---|---|---|");
    let mut best = [(f64::MAX, String::new()), (f64::MAX, String::new())];
    // Alternate between runs with and without a snapshot, so that the growth of the metadata affects both
    // equally.
    for has_snapshot in [false, true].repeat(ROUNDS) {
        daemon.ctl("sync\ncollect");
        let before = cpu_seconds(daemon.pid());
        let taken = has_snapshot.then(|| seconds(|| fs::create_dir(&snapshot).expect("takes a snapshot")));
        let written = seconds(|| write_small(&daemon.mem(), &mut rng));
        let dropped = seconds(|| {
            taken.inspect(|_| fs::remove_dir(&snapshot).expect("drops it"));
            daemon.ctl("collect");
        });
        let (rate, cpu) = (files / written, (cpu_seconds(daemon.pid()) - before) / files * 1e6);
        let row = match taken {
            Some(taken) => format!("| with | {rate:.0} | {cpu:.0} | {:.1} | {dropped:.2} |", taken * 1e3),
            None => format!("| without | {rate:.0} | {cpu:.0} | | |"),
        };
        if written < best[usize::from(has_snapshot)].0 {
            best[usize::from(has_snapshot)] = (written, row);
        }
    }
    best.iter().for_each(|(_, row)| println!("{row}"));
    let (before, events) = (cpu_seconds(daemon.pid()), daemon.mount().join("sys/events"));
    daemon.ctl("backup");
    wait_for("a backup", || {
        fs::read_to_string(&events).expect("events").contains("the metadata is backed up in")
    });
    let cpu = cpu_seconds(daemon.pid()) - before;
    let backups = fs::read_dir(daemon.state().join("backups")).expect("backups");
    let bytes =
        backups.map(|backup| backup.and_then(|backup| backup.metadata()).expect("a backup").len()).max();
    println!(
        "\nA backup of its metadata: {:.0} bytes a file, {cpu:.2} s of CPU.",
        bytes.unwrap_or(0) as f64 / files
    );
    daemon.stop();
}

/// Compares `kos rescue` with `cp -a`. Each run starts with cold caches and includes syncing the output to
/// disk.
fn rescue(name: &str, write: fn(&Path, &mut Rng)) {
    let mut daemon = Daemon::start();
    let [plain, to] = ["plain", "out"].map(|name| daemon.state().with_file_name(name));
    fs::create_dir(&plain).expect("mkdir");
    [&daemon.mem(), &plain].into_iter().for_each(|top| write(top, &mut Rng::new(2)));
    daemon.stop();
    let best = |command: &mut Command| {
        let round = |_| {
            run(Command::new("sync").arg("-f").arg(&plain));
            drop_caches();
            let took = seconds(|| {
                run(command);
                run(Command::new("sync").arg("-f").arg(&to));
            });
            fs::remove_dir_all(&to).expect("clean");
            took
        };
        (0..ROUNDS).map(round).fold(f64::MAX, f64::min)
    };
    let rescued = best(Command::new(binary("kos")).arg("rescue").arg(daemon.state()).arg("--to").arg(&to));
    let copied = best(Command::new("cp").args(["-a", "--reflink=never"]).arg(&plain).arg(&to));
    println!("| {name} | {rescued:.2} | {copied:.2} | {:.2} |", copied / rescued);
}

pub(crate) fn table() {
    if !is_selected("ways back") {
        return;
    }
    snapshots();
    println!("\n### A rescue beside cp -a within the filesystem of the state\n");
    println!("| files | kos rescue, s | cp, s | ratio |\n|---|---|---|---|");
    rescue(&format!("{LARGE_FILES} of {} MiB", 64 / *SCALE), write_large);
    rescue(&format!("{} of 16 KiB", FILES / *SCALE), write_small);
}
