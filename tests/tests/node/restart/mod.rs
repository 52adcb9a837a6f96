//! Tests of hot restarts. In a hot restart, the daemon is replaced after a crash or for an upgrade, while a
//! supervisor process keeps the mount alive. Programs that use the mount must see only a delay, never an
//! error.
//!
//! The tests in this file restart the daemon repeatedly under load. The load comes from the `workloads` and
//! `extra_workloads` modules, and checks its own results. The other modules each cover one aspect: shutdown,
//! job submission, space reservations, FUSE passthrough, a second mount, cache invalidations, and blocked calls.

mod extra_workloads;
mod invalidations;
mod jobs;
mod reservations;
mod sealed;
mod second_mount;
mod shutdown;
mod waits;
mod workloads;

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, Rng, seed, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use workloads::{Workload, WorkloadControl};

/// Number of times that each test crashes or upgrades the daemon.
const RESTARTS: u64 = 20;
const RAM_BYTES: u64 = 256 << 20;

/// Runs the given workloads concurrently. Meanwhile, restarts the daemon `RESTARTS` times by calling
/// `disturb`. Asserts that every workload makes progress without errors.
fn run_workloads_during(daemon: &Daemon, all: &[(&str, Workload)], disturb: impl Fn(u64)) {
    let seed = seed();
    let run = WorkloadControl::default();
    let dirs: Vec<_> = all.iter().map(|(name, _)| daemon.mem().join(name)).collect();
    for dir in &dirs {
        fs::create_dir(dir).expect("mkdir");
    }
    thread::scope(|scope| {
        let running: Vec<_> = all
            .iter()
            .zip(&dirs)
            .map(|(&(name, program), dir)| {
                let (run, rng) = (&run, Rng::new(seed ^ name.len() as u64));
                (name, scope.spawn(move || program(dir, rng, run)))
            })
            .collect();
        let any_ended = || running.iter().any(|(_, program)| program.is_finished());
        wait_for("all programs", || run.started.load(Ordering::SeqCst) == all.len() || any_ended());
        let mut rng = Rng::new(seed);
        for round in 0..RESTARTS {
            thread::sleep(Duration::from_millis(rng.below(300)));
            disturb(round);
            if any_ended() {
                break;
            }
        }
        thread::sleep(Duration::from_millis(300));
        run.is_over.store(true, Ordering::SeqCst);
        for (name, program) in running {
            let rounds = program.join().unwrap_or_else(|_| panic!("{name} failed"));
            println!("{name}: {rounds} rounds");
            assert!(rounds > 0, "{name} did nothing");
        }
    });
}

#[test]
fn programs_see_no_error_while_the_daemon_is_killed() {
    let mut daemon = Daemon::supervised(RAM_BYTES);
    run_workloads_during(&daemon, &workloads::ALL, |_| daemon.crash());
    daemon.stop();
}

#[test]
fn programs_see_no_error_while_the_daemon_is_replaced() {
    let mut daemon = Daemon::supervised(RAM_BYTES);
    run_workloads_during(&daemon, &workloads::ALL, |_| daemon.upgrade());
    daemon.stop();
}

#[test]
fn further_programs_see_no_error_while_the_daemon_is_killed() {
    let mut daemon = Daemon::supervised(RAM_BYTES);
    run_workloads_during(&daemon, &extra_workloads::ALL, |_| daemon.crash());
    daemon.stop();
}

#[test]
fn further_programs_see_no_error_while_the_daemon_is_replaced() {
    let mut daemon = Daemon::supervised(RAM_BYTES);
    run_workloads_during(&daemon, &extra_workloads::ALL, |_| daemon.upgrade());
    daemon.stop();
}

fn kill(pid: u32) {
    // Ignore errors, because the process may already have exited.
    let _ = kill_process(Pid::from_raw(pid.cast_signed()).expect("a process"), Signal::KILL);
}

/// Kills the daemon twice in a row. The second kill comes after the delay `pause`, and hits the new daemon
/// while it is taking over the mount. Returns once another daemon is serving.
fn crash_twice(daemon: &Daemon, pause: Duration) {
    let first = daemon.serving_pid().expect("a daemon");
    kill(first);
    thread::sleep(pause);
    let next = daemon.child_pid().filter(|&next| next != first);
    next.into_iter().for_each(kill);
    wait_for("the next daemon", || {
        daemon
            .serving_pid()
            .is_some_and(|pid| pid != first && Some(pid) != next && daemon.child_pid() == Some(pid))
    });
}

#[test]
fn programs_see_no_error_while_daemons_are_killed_that_are_taking_over() {
    let mut daemon = Daemon::supervised(RAM_BYTES);
    run_workloads_during(&daemon, &workloads::ALL, |round| {
        crash_twice(&daemon, Duration::from_millis(round * 5));
    });
    daemon.stop();
}

#[test]
fn further_programs_see_no_error_while_daemons_are_killed_that_are_taking_over() {
    let mut daemon = Daemon::supervised(RAM_BYTES);
    run_workloads_during(&daemon, &extra_workloads::ALL, |round| {
        crash_twice(&daemon, Duration::from_millis(round * 5));
    });
    daemon.stop();
}

/// Open descriptors, unflushed writes and open but unlinked files must all survive a daemon crash.
#[test]
fn open_files_and_buffered_writes_survive_crash() {
    let mut daemon = Daemon::supervised(RAM_BYTES);
    let at = |name: &str| daemon.mem().join(name);
    let open =
        |name: &str| File::options().read(true).write(true).create(true).truncate(false).open(at(name));
    let mut written = open("written").expect("open");
    written.write_all(b"not flushed").expect("write");
    let mut unlinked = open("unlinked").expect("open");
    unlinked.write_all(b"no name").expect("write");
    fs::remove_file(at("unlinked")).expect("unlink");
    let times = fs::metadata(at("written")).expect("stat");
    fs::create_dir(at("dir")).expect("mkdir");

    daemon.crash();

    assert_eq!(fs::read(at("written")).expect("read"), b"not flushed");
    let now = fs::metadata(at("written")).expect("stat");
    assert_eq!((now.mtime(), now.mtime_nsec()), (times.mtime(), times.mtime_nsec()));
    let mut text = String::new();
    unlinked.rewind().expect("seek");
    unlinked.read_to_string(&mut text).expect("read");
    assert_eq!(text, "no name");
    written.write_all(b", and more").expect("write");
    written.sync_all().expect("fsync");
    assert!(fs::create_dir(at("dir")).is_err(), "made twice");

    daemon.crash();

    let mut bytes = [0; 21];
    written.read_exact_at(&mut bytes, 0).expect("read");
    assert_eq!(&bytes, b"not flushed, and more");
    unlinked.read_exact_at(&mut bytes[..7], 0).expect("read");
    assert_eq!(&bytes[..7], b"no name");
    let inode = unlinked.metadata().expect("stat").ino();
    drop((written, unlinked));
    daemon.stop();
    daemon.spawn();
    assert_eq!(fs::read(daemon.mem().join("written")).expect("read"), b"not flushed, and more");
    assert!(
        fs::read_dir(daemon.mem()).expect("list").all(|entry| entry
            .expect("entry")
            .metadata()
            .expect("stat")
            .ino()
            != inode)
    );
    daemon.stop();
}
