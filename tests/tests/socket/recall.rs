//! Tests that the buffered writes of all mounts are flushed for a snapshot, a `sync` and a clean shutdown.

use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, Rng};
use rustix::process::{Signal, kill_process};

use crate::second_mount::*;

#[test]
fn a_snapshot_has_what_every_mount_has_buffered() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    let mut rng = Rng::new(1);
    let (dirs, tops) = ([daemon.mem(), second.mem()], [daemon.mount(), second.dir().to_path_buf()]);
    for (round, taker) in [0, 1, 1, 0].into_iter().enumerate() {
        let name = format!("s{round}");
        // Use two file sizes: one that spans several stripes, and one that is small enough to be stored in
        // the metadata.
        let written = [9_000_000, 700].map(|len| rng.bytes(len));
        let file_of = |nth: usize| dirs[nth % 2].join(format!("file{nth}"));
        for nth in 0..4 {
            fs::write(file_of(nth), &written[nth / 2]).expect("write");
        }
        fs::create_dir(tops[taker].join("snap").join(&name)).expect("snapshot");
        for nth in 0..4 {
            fs::write(file_of(nth), b"later").expect("write");
        }
        for top in &tops {
            for nth in 0..4 {
                let path = top.join("snap").join(&name).join(format!("file{nth}"));
                assert!(
                    fs::read(&path).expect("read") == written[nth / 2],
                    "round {round}: {}",
                    path.display()
                );
            }
        }
    }
    second.umount(false);
    daemon.stop();
}

#[test]
fn a_snapshot_right_after_a_start_has_what_was_buffered_before() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    fs::write(daemon.mem().join("file"), b"old").expect("write");
    // Open the file in another process. Otherwise the daemon spawned below would inherit the descriptor, and
    // block on the paused mount when exec closes it.
    let script = "exec 3<>\"$1\"; printf new >&3; echo written; read -r end; sync \"$1\"";
    let mut writer = Command::new("sh")
        .args(["-c", script, "sh"])
        .arg(second.mem().join("file"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("sh");
    let mut output = [0; 8];
    writer.stdout.as_mut().expect("piped").read_exact(&mut output).expect("it says so");
    // Pause the mount, so that it reconnects late after the restart. The new daemon then gets the snapshot
    // request before it learns that this mount has buffered writes.
    kill_process(process, Signal::STOP).expect("stop");
    daemon.kill();
    daemon.spawn();
    let snapshot = daemon.mount().join("snap/one");
    let taken = thread::scope(|scope| {
        let taker = scope.spawn(|| fs::create_dir(&snapshot));
        thread::sleep(Duration::from_millis(300));
        kill_process(process, Signal::CONT).expect("continue");
        taker.join().expect("no panic")
    });
    taken.expect("snapshot");
    let found = fs::read(snapshot.join("file")).expect("read");
    drop(writer.stdin.take());
    let kept = writer.wait().expect("sh").success();
    // The snapshot must normally contain the buffered write. On a very busy machine, however, the paused
    // mount's session may have expired. The write is then lost, and the writer's sync fails.
    assert_eq!(found, if kept { b"new" } else { b"old" });
    second.umount(false);
    daemon.stop();
}

#[test]
fn clean_shutdown_flushes_all_mounts() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let data = Rng::new(2).bytes(9_000_000);
    fs::write(daemon.mem().join("first"), &data).expect("write");
    fs::write(second.mem().join("second"), &data).expect("write");
    let open = OpenOptions::new().write(true).create_new(true).open(second.mem().join("open")).expect("open");
    open.write_all_at(&data, 5).expect("write");
    daemon.stop();
    // Kill the mount, so that it cannot flush the data after the restart.
    destroy_mount(process);
    drop(open);
    daemon.spawn();
    for name in ["first", "second"] {
        assert!(fs::read(daemon.mem().join(name)).expect("read") == data, "{name}");
    }
    assert!(fs::read(daemon.mem().join("open")).expect("read")[5..] == data, "open");
    daemon.stop();
}

#[test]
fn sync_makes_other_mounts_buffers_durable() {
    // Test both ways to sync all mounts: the `sync` command of the node's `ctl` file, and fsync on the
    // mount's root directory. `kos sync` uses the latter.
    let by_ctl = |daemon: &Daemon| daemon.ctl("sync");
    let by_root =
        |daemon: &Daemon| File::open(daemon.mount()).and_then(|root| root.sync_all()).expect("fsync");
    for sync in [&by_ctl as &dyn Fn(&Daemon), &by_root] {
        let mut daemon = Daemon::with_ram(256 << 20);
        let second = SecondMount::mount(&daemon);
        let process = mount_pid(&daemon);
        let data = Rng::new(3).bytes(5_000_000);
        // Keep the file open, because closing it would flush it.
        let file = File::create(second.mem().join("file")).expect("create");
        file.write_all_at(&data, 0).expect("write");
        sync(&daemon);
        destroy_mount(process);
        drop(file);
        daemon.kill();
        daemon.spawn();
        assert!(fs::read(daemon.mem().join("file")).expect("read") == data);
        daemon.stop();
    }
}
