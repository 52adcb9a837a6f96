//! Tests of FUSE passthrough across daemon restarts. With passthrough, the kernel reads a sealed (immutable)
//! file straight from its cached copy, without asking the daemon.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use kos_tests::seal::{map, seal, start_if_passthrough, unseal, write_sealed};
use kos_tests::{Daemon, Rng, wait_for};
use rustix::io::Errno;

const MIB: usize = 1 << 20;

/// Returns true if a new open of `path` is served by passthrough, without the daemon reading any data.
fn uses_passthrough(daemon: &Daemon, path: &Path) -> bool {
    let before = daemon.metric("kos_bytes_read_total");
    let file = OpenOptions::new().read(true).custom_flags(libc::O_DIRECT).open(path).expect("open");
    file.read_exact_at(&mut [0; 4096], 0).expect("read");
    daemon.metric("kos_bytes_read_total") == before
}

#[test]
fn passthrough_file_stays_readable_and_sealed_across_restarts() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::supervised(256 << 20)) else { return };
    let data = Rng::new(1).bytes(9 * MIB + 12_345);
    let path = write_sealed(&daemon, daemon.mem().join("file"), &data);
    let file = File::open(&path).expect("open");
    let mapping = map(&file);
    assert_eq!(unseal(&path), Err(Errno::BUSY));
    for round in 0..4 {
        if round % 2 == 0 {
            daemon.crash()
        } else {
            daemon.upgrade()
        }
        let mut read = vec![0; data.len()];
        file.read_exact_at(&mut read, 0).expect("read");
        assert!(read == data && mapping[..] == data, "round {round}");
        assert_eq!(unseal(&path), Err(Errno::BUSY), "round {round}: what is open from before");
        let again = File::open(&path).unwrap_or_else(|e| panic!("round {round}: opened again: {e}"));
        again.read_exact_at(&mut read, 0).expect("read");
        assert!(read == data && map(&again)[..] == data, "round {round}: opened again");
    }
    drop(file);
    // Unsealing must still fail, because the mapping keeps the file open after its descriptor is closed.
    assert_eq!(unseal(&path), Err(Errno::BUSY), "mapped");
    daemon.crash();
    assert!(mapping[..] == data);
    assert_eq!(unseal(&path), Err(Errno::BUSY), "mapped from before the crash");
    drop(mapping);
    wait_for("the release", || unseal(&path).is_ok());
    let other = Rng::new(2).bytes(3 * MIB);
    fs::write(&path, &other).expect("write");
    assert!(fs::read(&path).expect("read") == other);
    seal(&path);
    wait_for("a new copy", || uses_passthrough(&daemon, &path));
    assert!(map(&File::open(&path).expect("open"))[..] == other);
    daemon.crash();
    assert!(fs::read(&path).expect("read") == other);
    wait_for("a copy", || uses_passthrough(&daemon, &path));
    assert!(fs::read(&path).expect("read") == other);
    daemon.stop();
}

#[test]
fn upgrade_keeps_a_mapped_cached_copy() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::supervised(256 << 20)) else { return };
    let data = Rng::new(4).bytes(3 * MIB);
    let path = write_sealed(&daemon, daemon.mem().join("file"), &data);
    let mapping = map(&File::open(&path).expect("open"));
    daemon.upgrade();
    assert_eq!(daemon.metric("kos_copies_bytes"), data.len() as u64);
    assert_eq!((daemon.metric("kos_copies_made_total"), unseal(&path)), (0, Err(Errno::BUSY)));
    assert!(mapping[..] == data);
    drop(mapping);
    wait_for("the release", || unseal(&path).is_ok());
    assert_eq!(daemon.metric("kos_copies_bytes"), 0);
    daemon.stop();
}

/// Opens and closes a sealed file in random order across crashes. No read may fail or return wrong data.
#[test]
fn opens_in_any_order_across_crashes_read_the_file() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::supervised(256 << 20)) else { return };
    let data = Rng::new(3).bytes(2 * MIB);
    let path = write_sealed(&daemon, daemon.mem().join("file"), &data);
    let mut rng = Rng::new(kos_tests::seed());
    let mut held = Vec::new();
    for step in 0..120 {
        if step % 15 == 7 {
            daemon.crash();
        }
        match rng.below(3) {
            0 if !held.is_empty() => drop(held.swap_remove(rng.below(held.len() as u64) as usize)),
            _ => {
                let file = File::open(&path).unwrap_or_else(|e| panic!("step {step}: open: {e}"));
                let mapping = (rng.below(2) == 0).then(|| map(&file));
                held.push((file, mapping));
            }
        }
        for (file, mapping) in &held {
            let mut some = [0; 100];
            let off = rng.below((data.len() - 100) as u64);
            file.read_exact_at(&mut some, off).unwrap_or_else(|e| panic!("step {step}: read: {e}"));
            assert_eq!(some, data[off as usize..][..100], "step {step}");
            assert!(mapping.as_ref().is_none_or(|map| map[off as usize..][..100] == some), "step {step}");
        }
    }
    drop(held);
    // Every descriptor is now closed, so unsealing must succeed. Some of the passthrough descriptors were
    // opened before a crash, so this checks that the restarted daemons kept track of them.
    wait_for("the release", || unseal(&path).is_ok());
    daemon.stop();
}
