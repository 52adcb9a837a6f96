//! Tests of range leases. A range lease is the daemon's permission for a mount to cache and buffer one byte
//! range of a file. Two mounts can thus use different parts of a file without waiting for each other.
#![expect(unsafe_code, reason = "mmap")]

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use kos_tests::{Daemon, Rng};
use memmap2::{Mmap, MmapMut, MmapOptions};
use rustix::process::{Signal, kill_process};

use crate::second_mount::*;

/// The stripe size, which is the smallest range that a lease can cover.
const STRIPE: u64 = 4 << 20;
const PAGE: u64 = 4096;

fn write(file: &File, off: u64, data: &[u8]) {
    file.write_all_at(data, off).expect("write");
}

fn read(file: &File, off: u64, len: usize) -> Vec<u8> {
    let mut found = vec![0; len];
    file.read_exact_at(&mut found, off).expect("read");
    found
}

fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).expect("open")
}

#[test]
fn disjoint_ranges_do_not_block_each_other() {
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    let process = mount_pid(&daemon);
    let dirs = [daemon.mem(), second.mem()];
    let mut model = Rng::new(5).bytes(3 * STRIPE as usize);
    fs::write(dirs[0].join("file"), &model).expect("write");
    let [first, other] = dirs.clone().map(|dir| open(&dir.join("file")));
    // These writes give the first mount leases on stripe 0 and on the end of the file. The second mount gets
    // a lease on stripe 1, and keeps an unflushed write there.
    write(&first, 10, b"one");
    write(&first, 3 * STRIPE, b"long");
    write(&other, STRIPE + 10, b"two");
    write(&first, 20, b"three");
    kill_process(process, Signal::STOP).expect("stop");
    // These calls stay within the first mount's ranges, so the daemon must not ask the paused mount to give
    // up its lease. If it did, the paused mount would fail to answer and would lose its session.
    write(&first, 30, b"four");
    assert_eq!(read(&first, 10, 3), b"one");
    write(&first, 3 * STRIPE, b"longer");
    assert_eq!(read(&first, 3 * STRIPE, 6), b"longer");
    kill_process(process, Signal::CONT).expect("continue");
    other.sync_all().expect("its session lives");
    for (off, text) in
        [(10, &b"one"[..]), (STRIPE + 10, b"two"), (20, b"three"), (30, b"four"), (3 * STRIPE, b"longer")]
    {
        model.resize(model.len().max(off as usize + text.len()), 0);
        model[off as usize..off as usize + text.len()].copy_from_slice(text);
    }
    for dir in &dirs {
        assert!(fs::read(dir.join("file")).expect("read") == model);
    }
    drop((first, other));
    second.umount(false);
    daemon.stop();
}

#[test]
fn extension_and_its_hole_are_visible_to_other_mount() {
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    let path = daemon.mem().join("file");
    fs::write(&path, b"short").expect("write");
    let [first, other] = [path, second.mem().join("file")].map(|path| open(&path));
    assert_eq!(read(&other, 0, 5), b"short");
    write(&first, 5 * STRIPE, b"far");
    // The write above left a hole between the old end of the file and stripe 5. Read from stripe 2, which is
    // entirely inside that hole.
    assert_eq!(read(&other, 2 * STRIPE, 3), [0; 3]);
    assert_eq!(read(&other, 5, 3), [0; 3]);
    other.set_len(STRIPE).expect("truncate");
    write(&other, 2 * STRIPE, b"near");
    let mut found = [0; 8];
    assert_eq!(first.read_at(&mut found, 5 * STRIPE).expect("read"), 0, "cut away");
    assert_eq!(first.read_at(&mut found, 2 * STRIPE).expect("read"), 4);
    // This write must not restore the size that the first mount saw before the truncation.
    write(&first, STRIPE + 1, b"x");
    assert_eq!(first.metadata().expect("stat").len(), 2 * STRIPE + 4);
    drop((first, other));
    second.umount(false);
    daemon.stop();
}

#[test]
fn mtime_is_last_write_regardless_of_commit_order() {
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    let path = daemon.mem().join("file");
    fs::write(&path, vec![1; 2 * STRIPE as usize]).expect("write");
    let [first, other] = [path.clone(), second.mem().join("file")].map(|path| open(&path));
    let time = |file: &File| {
        let found = file.metadata().expect("stat");
        (found.mtime(), found.mtime_nsec())
    };
    for (early, late) in [(&first, &other), (&other, &first)] {
        write(early, 0, b"early");
        thread::sleep(std::time::Duration::from_millis(20));
        let before = std::time::SystemTime::now();
        write(late, STRIPE, b"late");
        let before = before.duration_since(std::time::UNIX_EPOCH).expect("after 1970");
        let before = (before.as_secs().cast_signed(), i64::from(before.subsec_nanos()));
        // The mtime must be that of the later write, whichever mount commits first.
        assert!(time(early) >= before && time(late) >= before);
        assert_eq!(time(early), time(late));
    }
    drop((first, other));
    second.umount(false);
    daemon.stop();
}

fn map(path: &Path) -> MmapMut {
    // SAFETY: words are accessed only with whole volatile loads and stores, and the file never shrinks.
    unsafe { MmapOptions::new().map_mut(&open(path)).expect("mmap") }
}

fn view(path: &Path) -> Mmap {
    // SAFETY: words are read only with whole volatile loads, and the file never shrinks.
    unsafe { MmapOptions::new().map(&File::open(path).expect("open")).expect("mmap") }
}

fn load(map: *const u8, off: u64) -> u64 {
    // SAFETY: callers pass offsets that are 8-byte aligned and within the mapping.
    unsafe { std::ptr::read_volatile(map.add(off as usize).cast()) }
}

/// Both mounts access the pages around a stripe boundary through mmap, write and read. The kernel's page
/// locks must not deadlock with the mounts' range leases. No write may be lost, and no reader may see an
/// older value after a newer one.
#[test]
fn contention_at_stripe_boundary_does_not_deadlock() {
    const ROUNDS: u64 = 150;
    /// Number of pages used on each side of the stripe boundary.
    const AROUND: u64 = 40;
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    let paths = [daemon.mem(), second.mem()].map(|dir| dir.join("file"));
    fs::write(&paths[0], vec![0; 2 * STRIPE as usize]).expect("write");
    let pages = || (STRIPE / PAGE - AROUND..STRIPE / PAGE + AROUND).map(|page| page * PAGE);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let mut writers = Vec::new();
        for (nth, path) in paths.iter().enumerate() {
            let own = 8 * nth as u64;
            // Write through a mapping, whose readahead crosses the stripe boundary.
            writers.push(scope.spawn(move || {
                let mut map = map(path);
                for round in 1..=ROUNDS {
                    for off in pages() {
                        assert_eq!(load(map.as_ptr(), off + own), round - 1, "{off}: a store was lost");
                        // SAFETY: the offset is 8-byte aligned and within the mapping.
                        unsafe {
                            map.as_mut_ptr().add((off + own) as usize).cast::<u64>().write_volatile(round);
                        }
                    }
                }
            }));
            // Also use write(2) on both sides of the stripe boundary. Each writer thread uses different bytes
            // of a page.
            writers.push(scope.spawn(move || {
                let file = OpenOptions::new().write(true).open(path).expect("open");
                for round in 1..=ROUNDS {
                    for page in [0, 1] {
                        write(&file, STRIPE - PAGE + page * PAGE + 16 + own, &round.to_ne_bytes());
                    }
                }
            }));
            let ended = &ended;
            scope.spawn(move || {
                let (map, file) = (view(path), File::open(path).expect("open"));
                let mut seen = vec![0; 2 * AROUND as usize];
                while !ended.load(Ordering::SeqCst) {
                    let bytes = read(&file, STRIPE - AROUND * PAGE, (2 * AROUND * PAGE) as usize);
                    for (off, seen) in pages().zip(&mut seen) {
                        let at = (off - (STRIPE - AROUND * PAGE)) as usize;
                        let found = u64::from_ne_bytes(bytes[at..at + 8].try_into().expect("eight"));
                        assert!(found >= *seen, "{off}: {found} after {seen}");
                        *seen = load(map.as_ptr(), off);
                        assert!(*seen >= found, "{off}: {seen} after {found}");
                    }
                }
            });
        }
        // Set the stop flag before propagating a writer's panic, or the readers would run forever.
        let wrote: Vec<_> = writers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        ended.store(true, Ordering::SeqCst);
        wrote.into_iter().for_each(|wrote| wrote.expect("no panic"));
    });
    for path in &paths {
        let found = fs::read(path).expect("read");
        for off in pages() {
            for own in [0, 8] {
                assert_eq!(load(found.as_ptr(), off + own), ROUNDS, "{off}");
            }
        }
    }
    second.umount(false);
    daemon.stop();
}

/// Truncating a file that has dirty mapped pages must not deadlock.
///
/// The risk comes from two rules. A mount must write back its dirty pages before it gives up its lease to the
/// other mount. The kernel, however, suspends writeback during a truncate.
#[test]
fn truncate_with_dirty_mappings_does_not_deadlock() {
    const ROUNDS: u64 = 60;
    let mut daemon = Daemon::with_ram(256 << 20);
    use_memory_class(&daemon);
    let second = SecondMount::mount(&daemon);
    let paths = [daemon.mem(), second.mem()].map(|dir| dir.join("file"));
    fs::write(&paths[0], vec![0; 2 * STRIPE as usize]).expect("write");
    let ended = AtomicBool::new(false);
    let (barrier, size) = &(std::sync::Barrier::new(2), std::sync::Mutex::new(2 * STRIPE));
    thread::scope(|scope| {
        let mut setters = Vec::new();
        for (nth, path) in paths.iter().enumerate() {
            let (own, ended) = (nth as u64 * STRIPE, &ended);
            scope.spawn(move || {
                let mut map = map(path);
                let mut round = 0;
                while !ended.load(Ordering::SeqCst) {
                    round += 1;
                    for off in (own..own + 16 * PAGE).step_by(PAGE as usize) {
                        // SAFETY: the offset is 8-byte aligned and within the mapping.
                        unsafe { map.as_mut_ptr().add(off as usize).cast::<u64>().write_volatile(round) }
                    }
                    assert_eq!(load(map.as_ptr(), own), round, "a store was lost");
                }
            });
            setters.push(scope.spawn(move || {
                let file = OpenOptions::new().write(true).open(path).expect("open");
                // Avoid `set_len`, which hides EINTR by retrying.
                let same_size = (0..ROUNDS).try_for_each(|_| rustix::fs::ftruncate(&file, 2 * STRIPE));
                barrier.wait();
                same_size.expect("ftruncate");
                // Now grow the file. The mounts take turns, so that neither undoes the other's growth.
                for _ in 0..ROUNDS / 2 {
                    let mut size = size.lock().expect("no panic");
                    assert_eq!(file.metadata().expect("fstat").len(), *size);
                    *size += PAGE;
                    rustix::fs::ftruncate(&file, *size).expect("ftruncate");
                }
            }));
        }
        let set: Vec<_> = setters.into_iter().map(thread::ScopedJoinHandle::join).collect();
        ended.store(true, Ordering::SeqCst);
        set.into_iter().for_each(|set| set.expect("no panic"));
    });
    second.umount(false);
    daemon.stop();
}
