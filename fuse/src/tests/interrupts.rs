//! Tests that a process blocked in a slow request can be killed, and does not block other processes.

use std::fs;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::Rng;
use super::live::LiveMount;

/// The delay injected into slow requests.
const SLOW: Duration = Duration::from_secs(40);
/// The deadline for operations that must not wait for a slow request.
const DEADLINE: Duration = Duration::from_secs(20);

#[test]
fn a_killed_reader_of_a_slow_file_dies_at_once() {
    let mut live = LiveMount::with_backend("dev");
    let bytes = Rng::seeded(1).bytes(100_000);
    fs::write(live.path("file"), &bytes).expect("write");
    live.remount();
    live.command(&format!("slow {}", SLOW.as_millis()));
    let mut reader = Command::new("cat").arg(live.path("file")).stdout(Stdio::null()).spawn().expect("cat");
    thread::sleep(Duration::from_millis(500));
    assert!(reader.try_wait().expect("wait").is_none(), "it reads");
    reader.kill().expect("kill");
    let killed = Instant::now();
    while reader.try_wait().expect("wait").is_none() {
        assert!(killed.elapsed() < DEADLINE, "the killed reader is still blocked");
        thread::sleep(Duration::from_millis(10));
    }
    live.command("slow 0");
    assert!(fs::read(live.path("file")).expect("read") == bytes);
    assert!(live.shut_down());
}

/// The first slow read of a file may delay other processes, but further reads of that file must not. Such
/// delays occur only with io_uring, where one thread serves all processes on a CPU.
#[test]
fn cold_reader_blocks_others_at_most_once() {
    let mut live = LiveMount::with_backend("uring");
    fs::write(live.path("cold"), Rng::seeded(2).bytes(100_000)).expect("write");
    live.remount();
    live.command("slow 2000");
    let on_first_processor = |program: &str, arguments: &[&str]| {
        let mut command = Command::new("taskset");
        command.args(["-c", "0", program]).args(arguments).stdout(Stdio::null()).stderr(Stdio::null());
        command
    };
    let cold = format!("if={}", live.path("cold").display());
    let read = || on_first_processor("dd", &[&cold, "bs=4096", "count=1", "iflag=direct"]);
    assert!(read().status().expect("dd").success());
    let mut reader = read().spawn().expect("dd");
    thread::sleep(Duration::from_millis(300));
    let absent = live.path("absent").display().to_string();
    assert!(!on_first_processor("test", &["-e", &absent]).status().expect("test").success());
    assert!(reader.try_wait().expect("wait").is_none(), "the other one waited for it");
    assert!(reader.wait().expect("wait").success());
    live.command("slow 0");
    assert!(live.shut_down());
}

/// The mount must keep serving other requests while many requests wait for a slow disk. The test blocks more
/// requests than the FUSE backend has threads at startup.
#[test]
fn requests_waiting_for_disk_do_not_block_others() {
    for session in ["dev", "uring"] {
        let mut live = LiveMount::with_backend(session);
        let files: Vec<_> = (0..20).map(|number| live.path(&format!("file{number}"))).collect();
        files.iter().for_each(|file| fs::write(file, b"bytes").expect("write"));
        live.command(&format!("slow {}", SLOW.as_millis()));
        let sync = |file| Command::new("sync").arg(file).spawn().expect("sync");
        let mut syncs: Vec<_> = files.iter().map(sync).collect();
        thread::sleep(Duration::from_millis(500));
        let started = Instant::now();
        assert!(Command::new("mkdir").arg(live.path("dir")).status().expect("mkdir").success());
        assert!(live.path("dir").is_dir() && !live.path("absent").exists());
        assert!(started.elapsed() < DEADLINE, "{session}: they waited for the others");
        assert!(
            syncs.iter_mut().all(|sync| sync.try_wait().expect("wait").is_none()),
            "{session}: they wait"
        );
        live.command("slow 0");
        syncs.iter_mut().for_each(|sync| assert!(sync.wait().expect("wait").success(), "{session}"));
        assert!(live.shut_down());
    }
}

/// A writer that the mount throttles must not delay other processes. That could happen with io_uring, where
/// one thread serves all processes on a CPU.
#[test]
fn throttled_writer_does_not_block_others() {
    for session in ["dev", "uring"] {
        let mut live = LiveMount::with_backend(session);
        live.command(&format!("slow {}", SLOW.as_millis()));
        let on_first_processor = |program: &str| {
            let mut command = Command::new("taskset");
            command.args(["-c", "0", program]).stdout(Stdio::null()).stderr(Stdio::null());
            command
        };
        let to = format!("of={}", live.path("file").display());
        let write = ["if=/dev/zero", &to, "bs=64k", "count=1600"];
        let mut writer = on_first_processor("dd").args(write).spawn().expect("dd");
        thread::sleep(Duration::from_secs(3));
        let started = Instant::now();
        let absent = live.path("absent");
        assert!(!on_first_processor("test").arg("-e").arg(absent).status().expect("test").success());
        assert!(started.elapsed() < DEADLINE, "{session}: it waited for the writer");
        assert!(writer.try_wait().expect("wait").is_none(), "{session}: the writer is throttled");
        live.command("slow 0");
        assert!(writer.wait().expect("wait").success(), "{session}");
        assert!(live.shut_down());
    }
}
