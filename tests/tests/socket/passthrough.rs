//! Tests of FUSE passthrough on a client mount that connects over the Unix socket. With passthrough, the
//! kernel reads a sealed (immutable) file straight from its cached copy.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kos_tests::seal::{map, start_if_passthrough, unseal, write_sealed};
use kos_tests::{Daemon, Rng, wait_for};
use memmap2::Mmap;
use rustix::io::Errno;

use crate::second_mount::*;

const MIB: usize = 1 << 20;

/// Verifies a file through read, mmap and `O_DIRECT`. Returns the open file, its mapping, and whether all
/// reads bypassed the daemon.
fn read_all(daemon: &Daemon, path: &Path, data: &[u8]) -> (File, Mmap, bool) {
    let before = daemon.metric("kos_bytes_read_total");
    let file = File::open(path).expect("open");
    assert!(fs::read(path).expect("read") == data);
    let mapping = map(&file);
    assert!(mapping[..] == *data, "mapped");
    let mut direct = vec![0; 4096];
    let past_cache = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).expect("open");
    past_cache.read_exact_at(&mut direct, 8192).expect("O_DIRECT");
    assert_eq!(direct, data[8192..12288]);
    (file, mapping, daemon.metric("kos_bytes_read_total") == before)
}

/// Repeats `read_all` until the reads use FUSE passthrough.
///
/// Passthrough is not possible while the file is also open in the normal way. A descriptor from an earlier
/// try may still count as open, because the kernel reports a close with a delay.
fn read_passthrough(daemon: &Daemon, path: &Path, data: &[u8]) -> (File, Mmap) {
    let mut found = None;
    wait_for("a passthrough read", || {
        let (file, mapping, is_passthrough) = read_all(daemon, path, data);
        found = is_passthrough.then_some((file, mapping));
        is_passthrough
    });
    found.expect("passthrough")
}

#[test]
fn both_mounts_read_sealed_file_by_passthrough() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::with_ram(256 << 20)) else { return };
    let second = SecondMount::mount(&daemon);
    let data = Rng::new(1).bytes(9 * MIB + 12_345);
    // Passthrough must work on both mounts, regardless of which one sealed the file.
    let paths = [daemon.mem().join("here"), second.mem().join("there")];
    for path in paths.map(|path| write_sealed(&daemon, path, &data)) {
        let name = path.file_name().expect("a name");
        for reader in [second.mem().join(name), daemon.mem().join(name)] {
            let (.., is_passthrough) = read_all(&daemon, &reader, &data);
            assert!(is_passthrough, "{}: the daemon was asked", reader.display());
        }
    }
    assert_eq!(daemon.metric("kos_copies_bytes"), 2 * data.len() as u64, "one copy of each for both");
    second.umount(false);
    daemon.stop();
}

#[test]
fn passthrough_reader_on_either_mount_blocks_unseal() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::with_ram(256 << 20)) else { return };
    let second = SecondMount::mount(&daemon);
    let data = Rng::new(2).bytes(3 * MIB);
    let here = write_sealed(&daemon, daemon.mem().join("file"), &data);
    let there = second.mem().join("file");
    for (reader, other) in [(&there, &here), (&here, &there)] {
        let (file, mapping) = read_passthrough(&daemon, reader, &data);
        for path in [reader, other] {
            assert_eq!(unseal(path), Err(Errno::BUSY), "{}", path.display());
        }
        drop(file);
        assert_eq!(unseal(other), Err(Errno::BUSY), "a mapping lives on");
        assert!(mapping[..] == data);
    }
    wait_for("the release", || unseal(&here).is_ok());
    let other = Rng::new(3).bytes(3 * MIB);
    write_sealed(&daemon, there.clone(), &other);
    for path in [&here, &there] {
        read_passthrough(&daemon, path, &other);
    }
    second.umount(false);
    wait_for("the mount's end", || unseal(&here).is_ok());
    daemon.stop();
}

#[test]
fn killed_mount_releases_cache_entries_at_unmount() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::with_ram(256 << 20)) else { return };
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let data = Rng::new(4).bytes(3 * MIB);
    let here = write_sealed(&daemon, daemon.mem().join("file"), &data);
    let (file, mapping) = read_passthrough(&daemon, &second.mem().join("file"), &data);
    destroy_mount(process);
    wait_for_mounts(&daemon, 1);
    // Unsealing must fail, although the mount's process is dead. Descriptors that are already open use FUSE
    // passthrough, so programs can still read the file through them.
    assert_eq!(unseal(&here), Err(Errno::BUSY));
    assert!(mapping[..] == data);
    drop((file, mapping));
    // Unmount the dead mount. Until then, the kernel keeps the file's cached copy open for passthrough.
    second.umount(true);
    wait_for("the release", || unseal(&here).is_ok());
    assert_eq!(daemon.metric("kos_copies_bytes"), 0);
    daemon.stop();
}

#[test]
fn passthrough_reads_outlive_daemon() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::with_ram(256 << 20)) else { return };
    let second = SecondMount::mount(&daemon);
    let data = Rng::new(5).bytes(4 * MIB);
    let here = write_sealed(&daemon, daemon.mem().join("file"), &data);
    let there = second.mem().join("file");
    let (file, mapping) = read_passthrough(&daemon, &there, &data);
    let reads = |when: &str| {
        let mut found = vec![0; data.len()];
        file.read_exact_at(&mut found, 0).unwrap_or_else(|e| panic!("{when}: {e}"));
        assert!(found == data && mapping[..] == data, "{when}");
    };
    for in_order in [false, true] {
        if in_order {
            daemon.stop();
        } else {
            daemon.kill();
        }
        reads("without a daemon");
        daemon.spawn();
        assert_eq!(unseal(&here), Err(Errno::BUSY), "the mount may not be back yet");
        wait_for_mounts(&daemon, 2);
        for path in [&here, &there] {
            assert_eq!(unseal(path), Err(Errno::BUSY), "the mount says what it reads");
        }
        reads("after the next start");
        let (.., is_passthrough) = read_all(&daemon, &there, &data);
        assert!(is_passthrough, "who opens it there now reads the same");
    }
    drop((file, mapping));
    wait_for("the release", || unseal(&here).is_ok());
    let other = Rng::new(6).bytes(4 * MIB);
    write_sealed(&daemon, here, &other);
    read_passthrough(&daemon, &there, &other);
    second.umount(false);
    daemon.stop();
}

/// Starts a process that opens `path`, and reads the file after it receives a line on stdin.
///
/// The test process cannot keep the file open itself. Every child that it spawns would inherit the descriptor
/// and close it, and that close would block while the mount is paused.
fn reader(path: &Path) -> Child {
    let script = "exec 9<\"$1\"; echo; read go; cat <&9";
    let mut reader = Command::new("sh")
        .args(["-c", script, "sh"])
        .arg(path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("sh");
    reader.stdout.as_mut().expect("stdout").read_exact(&mut [0]).expect("it has opened it");
    reader
}

/// New opens must not read an outdated cached copy of a sealed file.
///
/// A mount can have such a copy if it reconnects late after a daemon restart. The daemon waits for mounts
/// only for a limited time. After that, the file can be unsealed and rewritten without that mount's
/// knowledge.
#[test]
fn stale_cache_entry_is_not_used_for_new_opens() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::with_ram(256 << 20)) else { return };
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let data = Rng::new(7).bytes(3 * MIB);
    let here = write_sealed(&daemon, daemon.mem().join("file"), &data);
    let there = second.mem().join("file");
    drop(read_passthrough(&daemon, &there, &data));
    let reader = reader(&there);
    assert_eq!(unseal(&here), Err(Errno::BUSY), "it reads in place");
    let stopped = SuspendedProcess::new(process);
    daemon.kill();
    daemon.spawn();
    wait_for("the grace period to end", || unseal(&here).is_ok());
    let other = Rng::new(8).bytes(3 * MIB);
    write_sealed(&daemon, here.clone(), &other);
    drop(stopped);
    wait_for_mounts(&daemon, 2);
    // New opens must fail while the reader still has the outdated cached copy open. They cannot use the new
    // copy, because the kernel allows only one passthrough backing file per inode.
    wait_for("the refusal", || File::open(&there).is_err_and(|e| e.raw_os_error() == Some(libc::ESTALE)));
    assert!(OpenOptions::new().write(true).open(&there).is_err());
    writeln!(reader.stdin.as_ref().expect("stdin")).expect("write");
    let found = reader.wait_with_output().expect("the reader").stdout;
    assert!(found == data, "what was opened before is what it was");
    wait_for("the release", || File::open(&there).is_ok());
    read_passthrough(&daemon, &there, &other);
    second.umount(false);
    daemon.stop();
}
