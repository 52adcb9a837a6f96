//! Tests of sealed (immutable) files that are accessed through two mounts.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::thread;
use std::time::Duration;

use kos_rpc::{Address, Client, ClientOptions, sealed_cache_paths};
use kos_tests::seal::{bytes_cached, map, seal, unseal};
use kos_tests::{Daemon, Rng, caches, wait_for};
use kos_types::fabric::{Files as _, SealedCacheAccess as _};
use kos_types::{Access, Ino, Seal};
use rustix::fs::{Advice, XattrFlags, fadvise, getxattr, removexattr, setxattr};
use rustix::io::Errno;

use crate::second_mount::SecondMount;

const SEAL: &str = "user.kos.seal";

#[test]
fn a_seal_holds_in_both_mounts() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let (here, there) = (daemon.mem().join("file"), second.mem().join("file"));
    for (writer, other) in [(&here, &there), (&there, &here)] {
        let mut file = File::create(writer).expect("create");
        file.write_all(b"bytes").expect("write");
        let busy = setxattr(other, SEAL, b"1", XattrFlags::empty());
        assert_eq!(busy, Err(Errno::BUSY), "the other mount writes");
        drop(file);
        wait_for("the release", || setxattr(other, SEAL, b"1", XattrFlags::empty()).is_ok());
        for path in [writer, other] {
            let refused = OpenOptions::new().append(true).open(path).expect_err("sealed");
            assert_eq!(refused.raw_os_error(), Some(libc::EPERM), "{}", path.display());
            assert_eq!(fs::read(path).expect("read"), b"bytes");
        }
        removexattr(writer, SEAL).expect("unseal");
    }
    second.umount(false);
    daemon.stop();
}

#[test]
fn the_last_close_of_both_mounts_seals() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    setxattr(daemon.mem(), SEAL, b"on-close", XattrFlags::empty()).expect("on-close");
    let is_sealed = || {
        let mut value = [0; 8];
        let len = getxattr(daemon.mem().join("file"), SEAL, &mut value).expect("getxattr");
        &value[..len] == b"1"
    };
    let mut a = File::create(daemon.mem().join("file")).expect("create");
    let mut b = OpenOptions::new().append(true).open(second.mem().join("file")).expect("open");
    a.write_all(b"a").expect("write");
    b.write_all(b"b").expect("write");
    drop(a);
    // Write another file through the same mount. This gives the daemon time to receive the FUSE release
    // request for `a`, which the kernel sends asynchronously after the close.
    fs::write(daemon.mem().join("after"), b"x").expect("write");
    b.write_all(b"c").expect("the other mount can still write");
    assert!(!is_sealed());
    drop(b);
    wait_for("the seal", is_sealed);
    assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), b"abc");
    second.umount(false);
    daemon.stop();
}

/// Starts a daemon and a second mount, which connects over TCP if `remote` is true. The daemon gets no RAM
/// for caching sealed files, so reads never use FUSE passthrough.
fn mounted(remote: bool) -> (Daemon, SecondMount) {
    let mut daemon = Daemon::unstarted(0);
    if remote {
        daemon.enable_network_mounts();
    }
    daemon.spawn();
    let second = SecondMount::mount(&daemon);
    (daemon, second)
}

/// Returns the `Seal` value that identifies the contents of a sealed file. Asks the daemon over RPC, as a
/// mount does.
fn seal_of(daemon: &Daemon, path: &Path) -> Seal {
    let options = ClientOptions {
        server: Address::Socket(daemon.state().join("kos.sock")),
        dir: "test".into(),
        source: "test".into(),
        timeout: Duration::from_secs(10),
    };
    let client = Client::connect(options, Duration::from_secs(10)).expect("connect");
    let ino = Ino(fs::metadata(path).expect("stat").ino());
    client.open(ino, Access::Read).expect("open");
    let seal = client.seal(ino).expect("it has one");
    client.close(ino, Access::Read);
    client.leave().expect("leave");
    seal
}

/// Opens a file and returns how many of its bytes are then in the page cache.
fn cached_after_open(path: &Path) -> usize {
    bytes_cached(&map(&File::open(path).expect("open")))
}

#[test]
fn pages_stay_in_each_mount_as_long_as_the_seal() {
    const BYTES: usize = 3 << 20;
    for remote in [false, true] {
        let (mut daemon, second) = mounted(remote);
        let (here, there) = (daemon.mem().join("file"), second.mem().join("file"));
        for (seed, writer) in [(1, &here), (2, &there), (3, &here)] {
            let data = Rng::new(seed).bytes(BYTES);
            fs::write(writer, &data).expect("write");
            seal(writer);
            let _inodes = [&here, &there].map(|path| caches::pin_inode(path));
            let _pages = [&here, &there].map(|reader| {
                assert_eq!(cached_after_open(reader), 0, "what was there before is not the file");
                wait_for("all in the page cache", || {
                    assert!(fs::read(reader).expect("read") == data, "{}", reader.display());
                    cached_after_open(reader) == BYTES
                });
                caches::pin_pages(reader)
            });
            fs::set_permissions(writer, Permissions::from_mode(0o640)).expect("chmod");
            if seed == 1 {
                // Try to evict the file's pages from the page cache. This must have no effect, because
                // `pin_pages` above pinned them. The test needs that protection, because concurrent tests or
                // memory pressure could evict pages at any time.
                caches::drop_unused_inodes();
                fadvise(File::open(&there).expect("open"), 0, None, Advice::DontNeed).expect("fadvise");
            }
            for reader in [&here, &there] {
                assert_eq!(fs::metadata(reader).expect("stat").mode() & 0o777, 0o640);
                assert_eq!(cached_after_open(reader), BYTES, "other modes, and the same bytes");
            }
            wait_for("the last close", || unseal(writer).is_ok());
        }
        second.umount(false);
        daemon.stop();
    }
}

#[test]
fn file_extended_on_other_mount_before_seal_reads_in_full() {
    for remote in [false, true] {
        let (mut daemon, second) = mounted(remote);
        let (here, there) = (daemon.mem().join("file"), second.mem().join("file"));
        for (writer, reader) in [(&here, &there), (&there, &here)] {
            let data = Rng::new(4).bytes(300_000);
            fs::write(writer, &data[..5000]).expect("write");
            let old = File::open(reader).expect("open");
            assert!(fs::read(reader).expect("read") == data[..5000]);
            assert_eq!(old.metadata().expect("stat").len(), 5000);
            let mut file = OpenOptions::new().append(true).open(writer).expect("open");
            file.write_all(&data[5000..]).expect("append");
            drop(file);
            seal(writer);
            // Reopen through /proc, which skips the lookup that would refresh the file size.
            let again = File::open(format!("/proc/self/fd/{}", old.as_raw_fd())).expect("open");
            for (how, file) in [("reopened", &again), ("original", &old)] {
                let mut found = vec![0; data.len()];
                file.read_exact_at(&mut found, 0).unwrap_or_else(|e| panic!("{how}: {e}"));
                assert!(found == data && map(file)[..] == data, "{how}");
            }
            assert!(fs::read(reader).expect("read") == data);
            drop((old, again));
            fs::remove_file(reader).expect("remove");
        }
        second.umount(false);
        daemon.stop();
    }
}

/// A mount must be able to read from the local cached copy of a sealed file while that copy is still being
/// filled. Normally the node writes the copy; here the test writes it instead.
#[test]
fn page_cache_misses_are_served_from_partial_cache_entry() {
    const HALF: usize = 2 << 20;
    let (mut daemon, second) = mounted(true);
    let there = second.mem().join("file");
    fs::write(&there, Rng::new(5).bytes(2 * HALF)).expect("write");
    seal(&there);
    // Give the cached copy different contents from the real file, so that the test can tell which of the two
    // a read used.
    let copied = Rng::new(6).bytes(2 * HALF);
    let (dir, seal) = (sealed_cache_paths::dir(&daemon.state()), seal_of(&daemon, &there));
    fs::create_dir_all(&dir).expect("folder");
    let [bytes, progress] =
        [sealed_cache_paths::loading_path(&dir, seal), sealed_cache_paths::progress_path(&dir, seal)]
            .map(|path| File::create(path).expect("a file of the copy"));
    bytes.set_len(copied.len() as u64).expect("length");
    let arrive = |from: usize, to: usize| {
        bytes.write_all_at(&copied[from..to], from as u64).expect("write");
        progress.set_len(to as u64).expect("progress");
    };
    arrive(0, HALF);
    let file = File::open(&there).expect("open");
    let mut found = vec![0; copied.len()];
    file.read_exact_at(&mut found[..HALF / 2], 0).expect("read");
    thread::scope(|scope| {
        let rest = scope.spawn(|| file.read_exact_at(&mut found[HALF / 2..], HALF as u64 / 2));
        (HALF..2 * HALF).step_by(1 << 20).for_each(|from| arrive(from, from + (1 << 20)));
        rest.join().expect("a thread").expect("read");
    });
    assert!(found == copied);
    drop(file);
    second.umount(false);
    daemon.stop();
}
