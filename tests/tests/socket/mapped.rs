//! Tests of shared mappings of one file on two mounts. Each mount must see what is written through the other
//! mount's mapping, and no write may be lost.
#![expect(unsafe_code, reason = "mmap")]

use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::Daemon;
use memmap2::{MmapMut, MmapOptions};

use crate::second_mount::*;

const PAGE: usize = 4096;
const PAGES: usize = 3;
/// Number of 64-bit words per page that each of the two processes writes. One process writes the
/// even-numbered words, and the other writes the odd-numbered words.
const OWN: usize = PAGE / 8 / 2;
/// Timeout for a test, far longer than a busy machine needs.
const DEADLINE: Duration = Duration::from_secs(180);
/// These environment variables configure the [`maps`] child process:
/// - `FILE`: the file to map.
/// - `OWNER`: 0 to write the even-numbered words, or 1 to write the odd-numbered words.
/// - `ROUNDS`: the number of rounds.
/// - `TURNS`: whether to wait for the other process after each round.
const FILE: &str = "KOS_MAPS_FILE";
const OWNER: &str = "KOS_MAPS_OWNER";
const ROUNDS: &str = "KOS_MAPS_ROUNDS";
const TURNS: &str = "KOS_MAPS_TURNS";

pub(crate) fn map(path: &Path) -> MmapMut {
    let file = OpenOptions::new().read(true).write(true).open(path).expect("open");
    // SAFETY: the file is modified concurrently, but only through whole-word volatile accesses, with one
    // writer per word.
    unsafe { MmapOptions::new().map_mut(&file).expect("mmap") }
}

fn word(map: &MmapMut, nth: usize) -> u64 {
    // SAFETY: the word is aligned and within the mapping. The read is volatile because the other process may
    // change it.
    unsafe { std::ptr::read_volatile(map.as_ptr().cast::<u64>().add(nth)) }
}

fn set_word(map: &mut MmapMut, nth: usize, value: u64) {
    // SAFETY: the word is aligned and within the mapping.
    unsafe { std::ptr::write_volatile(map.as_mut_ptr().cast::<u64>().add(nth), value) }
}

/// Returns the indices of the file's 64-bit words that process `owner` writes. Process 0 writes the even
/// indices, and process 1 the odd ones.
fn own(owner: usize) -> impl Iterator<Item = usize> {
    (0..PAGES * OWN).map(move |nth| nth * 2 + owner)
}

/// The entry point of the child processes that `both_store` starts. Not a test by itself.
#[test]
#[ignore = "child process of other tests"]
fn maps() {
    let Some(path) = std::env::var_os(FILE) else { return };
    let number = |name: &str| std::env::var(name).expect(name).parse::<u64>().expect("a number");
    let (owner, rounds, turns) = (number(OWNER) as usize, number(ROUNDS), number(TURNS) > 0);
    let mut map = map(Path::new(&path));
    let start = Instant::now();
    for round in 1..=rounds {
        for nth in own(owner) {
            assert_eq!(word(&map, nth), round - 1, "word {nth} of {owner}: a store was lost");
            set_word(&mut map, nth, round);
        }
        // If the processes take turns, wait for the other one to finish this round. It has finished once its
        // last word in the mapping holds the round number.
        let other = own(1 - owner).last().expect("words");
        while turns && word(&map, other) < round {
            assert!(start.elapsed() < DEADLINE, "round {round}: the other's stores are not seen");
            thread::yield_now();
        }
    }
}

fn start(path: &Path, owner: usize, rounds: u64, turns: bool) -> Child {
    Command::new(std::env::current_exe().expect("own path"))
        .args(["--ignored", "--exact", "mapped::maps", "--nocapture", "--test-threads=1"])
        .env(FILE, path)
        .env(OWNER, owner.to_string())
        .env(ROUNDS, rounds.to_string())
        .env(TURNS, u8::from(turns).to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .expect("a process")
}

/// Runs two processes that map the file through different mounts and write alternating words of the same
/// pages.
fn both_store(rounds: u64, turns: bool) {
    let mut daemon = Daemon::with_ram(256 << 20);
    fs::write(daemon.mem().join("mapped"), vec![0; PAGES * PAGE]).expect("write");
    let second = SecondMount::mount(&daemon);
    let paths = [daemon.mem().join("mapped"), second.mem().join("mapped")];
    let mut children = [0, 1].map(|owner| start(&paths[owner], owner, rounds, turns));
    for child in &mut children {
        let start = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait().expect("child") {
                break status;
            }
            if start.elapsed() > DEADLINE {
                child.kill().expect("kill");
                panic!("not within {DEADLINE:?}");
            }
            thread::sleep(Duration::from_millis(10));
        };
        assert!(status.success(), "{status}");
    }
    for path in &paths {
        let found = fs::read(path).expect("read");
        assert!(found.chunks(8).all(|word| word == rounds.to_le_bytes()), "all stores of both");
    }
    second.umount(false);
    daemon.stop();
    daemon.spawn();
    let found = fs::read(daemon.mem().join("mapped")).expect("read");
    assert!(found.chunks(8).all(|word| word == rounds.to_le_bytes()), "after a restart");
    daemon.stop();
}

#[test]
fn stores_of_two_mounts_into_one_page_are_all_kept() {
    both_store(20_000, false);
}

#[test]
fn two_mounts_take_turns_at_a_page() {
    both_store(40, true);
}

#[test]
fn mapping_created_before_second_mount_stays_coherent() {
    let mut daemon = Daemon::with_ram(256 << 20);
    let path = daemon.mem().join("mapped");
    fs::write(&path, vec![0; PAGES * PAGE]).expect("write");
    let mut first = map(&path);
    set_word(&mut first, 0, 1);
    let second = SecondMount::mount(&daemon);
    let mut other = map(&second.mem().join("mapped"));
    assert_eq!(word(&other, 0), 1, "stored before there was another mount");
    for round in 2..30 {
        let (writer, reader) = if round % 2 == 0 { (&mut other, &first) } else { (&mut first, &other) };
        set_word(writer, (round % 500) as usize, round);
        assert_eq!(word(reader, (round % 500) as usize), round, "seen at once");
    }
    drop(other);
    second.umount(false);
    // The first mapping must stay valid after the second mount is unmounted.
    assert_eq!((word(&first, 28), word(&first, 29)), (28, 29));
    set_word(&mut first, 1, 77);
    drop(first);
    assert_eq!(fs::read(&path).expect("read")[8..16], 77_u64.to_le_bytes());
    daemon.stop();
}

/// While another mount extends a file, a mapping must be readable up to the size that stat reports.
///
/// The risk arises when the kernel learns the new size during a page invalidation. The kernel then returns
/// that size from stat, but keeps the old size in its inode. Accessing the new part of the file through a
/// mapping would raise SIGBUS.
#[test]
fn mapping_covers_reported_size_while_other_mount_extends_file() {
    const ADDED: u64 = 300;
    let mut daemon = Daemon::with_ram(256 << 20);
    let second = SecondMount::mount(&daemon);
    for (name, writer_dir, reader_dir) in
        [("there", daemon.mem(), second.mem()), ("here", second.mem(), daemon.mem())]
    {
        let grown = AtomicU64::new(0);
        let ends = AtomicBool::new(false);
        File::create(writer_dir.join(name)).expect("create");
        thread::scope(|scope| {
            scope.spawn(|| {
                let file = OpenOptions::new().write(true).open(writer_dir.join(name)).expect("open");
                for round in 0..ADDED {
                    // Grow the file both within a page and by several pages.
                    let end = grown.load(Ordering::SeqCst) + [100, 5000, 40_000][(round % 3) as usize];
                    file.write_all_at(b"x", end - 1).expect("write");
                    grown.store(end, Ordering::SeqCst);
                    thread::sleep(Duration::from_millis(round % 3));
                }
                ends.store(true, Ordering::SeqCst);
            });
            scope.spawn(|| {
                while !ends.load(Ordering::SeqCst) {
                    fs::metadata(reader_dir.join(name)).expect("stat");
                }
            });
            let mut file =
                OpenOptions::new().read(true).write(true).open(reader_dir.join(name)).expect("open");
            let (start, mut seen) = (Instant::now(), 0);
            while seen < grown.load(Ordering::SeqCst) || !ends.load(Ordering::SeqCst) {
                assert!(start.elapsed() < DEADLINE, "{name}: seen {seen} of {grown:?}");
                let len = file.metadata().expect("fstat").len();
                if len == seen {
                    continue;
                }
                seen = len;
                let page = (len - 1) / PAGE as u64 * PAGE as u64;
                // SAFETY: the mapped range is within the file's reported size, and the other mount only
                // writes beyond it.
                let last = unsafe { MmapOptions::new().offset(page).len((len - page) as usize).map(&file) };
                assert_eq!(last.expect("mmap").last(), Some(&b'x'));
                assert!(file.seek(SeekFrom::End(0)).expect("seek") >= len);
                let mut byte = [0];
                file.read_exact_at(&mut byte, len - 1).expect("read");
                assert_eq!(byte, *b"x");
            }
        });
    }
    second.umount(false);
    daemon.stop();
}
