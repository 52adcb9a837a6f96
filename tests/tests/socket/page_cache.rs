//! Tests that file data stays in the kernel's page cache, and stays coherent there. Each test runs as on a current
//! kernel, and as on one before 6.6, where descriptors that can be mapped always use the page cache.

use std::fs::{self, File};
use std::io::{Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use kos_tests::caches::{pin_inode, pin_pages};
use kos_tests::{Daemon, Rng, binary, count_events, seal, wait_for};
use rustix::process::{Pid, Signal, kill_process};

use crate::program::Program;
use crate::second_mount::*;

const LEN: usize = 1 << 20;

/// Two client mounts of one daemon.
struct Mounts {
    here: SecondMount,
    there: SecondMount,
    daemon: Daemon,
}

impl Mounts {
    fn start(is_old_kernel: bool) -> Self {
        let daemon = Daemon::with_ram(256 << 20);
        use_memory_class(&daemon);
        let [here, there] = [(); 2].map(|()| {
            let (mount, mut command) = (SecondMount::unmounted(), Command::new(binary("mount-kosfs")));
            command.env("KOS_NO_DIRECT_MMAP", u8::from(is_old_kernel).to_string());
            command.arg(source(&daemon, "")).arg(mount.dir()).args(["-o", &with_credentials(&daemon, "rw")]);
            let (code, output) = run(&mut command);
            assert_eq!(code, Some(0), "{output}");
            mount
        });
        Self { here, there, daemon }
    }

    /// Creates a file that looks as if nobody were changing it. Returns its paths on both mounts.
    fn quiet_file(&self, name: &str, data: &[u8]) -> [PathBuf; 2] {
        let paths = [&self.here, &self.there].map(|mount| mount.mem().join(name));
        overwrite(&paths[1], 0, data);
        paths
    }

    fn notifier_here(&self) -> Pid {
        let server = mount_pid_at(&self.daemon, self.here.dir()).as_raw_nonzero().to_string();
        let (_, notifier) = run(Command::new("pgrep").args(["-fP", &server, "kos-notifier"]));
        notifier.trim().parse().ok().and_then(Pid::from_raw).expect("one notifier")
    }
}

/// Writes to a file, and gives it its usual old mtime.
fn overwrite(path: &Path, off: u64, data: &[u8]) {
    let file = File::options().create(true).truncate(false).write(true).open(path).expect("open");
    file.write_all_at(data, off).and_then(|()| file.set_modified(UNIX_EPOCH)).expect("write");
}

fn read_at(file: &File, off: u64, len: usize) -> Vec<u8> {
    let mut found = vec![0; len];
    let len = file.read_at(&mut found, off).expect("read");
    found.truncate(len);
    found
}

fn cached_after_open(path: &Path) -> usize {
    seal::bytes_cached(&seal::map(&File::open(path).expect("open")))
}

fn pages_stay_until_the_file_changes(mounts: &Mounts) {
    for consistency in ["strong", "release", "eventual"] {
        set_policy(&mounts.daemon, "consistency", consistency);
        let [here, there] = mounts.quiet_file(consistency, &vec![1; LEN]);
        let _pinned = (pin_inode(&here), pin_pages(&here));
        drop(File::options().read(true).custom_flags(libc::O_DIRECT).open(&here).expect("open"));
        assert_eq!(cached_after_open(&here), LEN, "{consistency}");
        for (byte, writer) in [(2, &there), (3, &here)] {
            overwrite(writer, 0, &vec![byte; LEN]);
            assert!(fs::read(&here).expect("read") == vec![byte; LEN], "{consistency}: {byte}");
        }
    }
}

fn pages_outlast_a_lease_unless_the_contents_change(mounts: &Mounts) {
    let [here, there] = mounts.quiet_file("file", &vec![1; LEN]);
    let (_inode, open_writer) =
        (pin_inode(&here), || File::options().read(true).write(true).open(&there).expect("open"));
    // The host may reclaim the pages, and pinning them would keep the file open.
    wait_for("pages that have outlasted a recall", || {
        fs::read(&here).expect("read");
        drop(open_writer());
        fs::metadata(&here).expect("stat");
        cached_after_open(&here) == LEN
    });
    // A store into a mapping need not change the timestamps.
    let program = Program::start(&mounts.there.mem().join("dir"));
    assert_eq!(program.run("import mmap; page = mmap.mmap(os.open('../file', os.O_RDWR), 0)"), 0);
    for byte in 2..6 {
        assert_eq!(program.run(&format!("page[:] = bytes([{byte}]) * len(page); page.flush()")), 0);
        assert!(fs::read(&here).expect("read") == vec![byte; LEN], "{byte}");
    }
    program.finish();
}

fn write_under_another_consistency_mode_is_seen(mounts: &Mounts) {
    let [here, there] = mounts.quiet_file("file", b"old");
    let _pinned = (pin_inode(&here), pin_pages(&here));
    set_policy(&mounts.daemon, "consistency", "release");
    overwrite(&there, 0, b"new");
    set_policy(&mounts.daemon, "consistency", "strong");
    assert_eq!(fs::read(&here).expect("read"), b"new");
}

fn cached_reader_sees_direct_writes_and_appends(mounts: &Mounts) {
    let mut rng = Rng::new(1);
    let mut model = rng.bytes(100_000);
    let paths = mounts.quiet_file("file", &model);
    let reader = File::open(&paths[0]).expect("open");
    for step in 0..200 {
        assert!(read_at(&reader, 0, 8 * LEN) == model, "step {step}");
        let (path, len) = (&paths[rng.below(2) as usize], [1, 5000, 70_000][rng.below(3) as usize]);
        let (data, off) = (rng.bytes(len), rng.below((model.len() - len) as u64));
        if rng.below(2) == 0 {
            File::options()
                .append(true)
                .open(path)
                .and_then(|mut file| file.write_all(&data))
                .expect("append");
            model.extend(data);
        } else {
            overwrite(path, off, &data);
            model[off as usize..][..len].copy_from_slice(&data);
        }
    }
}

fn seek_after_an_append_finds_the_end_of_a_truncated_file(mounts: &Mounts) {
    let [here, there] = mounts.quiet_file("file", &[1; 9000]);
    let (reader, other) =
        (File::open(&here).expect("open"), File::options().write(true).open(there).expect("open"));
    let mut log = File::options().append(true).open(&here).expect("open");
    for step in 0..100 {
        other.set_len(9000).expect("extend");
        assert_eq!(read_at(&reader, 0, 9000).len(), 9000);
        other.set_len(1000).expect("truncate");
        log.write_all(&[2; 10]).expect("append");
        assert_eq!(log.seek(SeekFrom::End(0)).expect("seek"), 1010, "step {step}");
    }
}

fn direct_write_and_mapped_store_share_a_page(mounts: &Mounts) {
    let program = Program::start(&mounts.here.mem().join("dir"));
    assert_eq!(
        program.run("import mmap; direct = create('file'); page = mmap.mmap(os.open('file', os.O_RDWR), 0)"),
        0
    );
    assert_eq!(program.run("page[:1] = b'm'; os.pwrite(direct, b'k', 3); assert page[:] == b'milk'"), 0);
    assert_eq!(fs::read(mounts.there.mem().join("dir/file")).expect("read"), b"milk");
    program.finish();
}

/// Recalls drop the page between the kernel's copy and its WRITE, and a local reader refills it.
fn write_survives_recalls_and_refills(mounts: &Mounts) {
    let paths = mounts.quiet_file("file", &[0; 4096]);
    let files = paths.map(|path| File::options().read(true).write(true).open(path).expect("open"));
    thread::scope(|scope| {
        for (slot, file) in (0..).step_by(8).zip(&files) {
            let writer = scope.spawn(move || {
                for count in 1..1000_u64 {
                    file.write_all_at(&count.to_le_bytes(), slot).expect("write");
                    assert_eq!(read_at(file, slot, 8), count.to_le_bytes());
                }
            });
            scope.spawn(move || {
                while !writer.is_finished() {
                    read_at(file, 100, 8);
                    thread::yield_now();
                }
                writer.join().expect("no stale read");
            });
        }
    });
}

/// A page that was read just before a write may lack that write until the page is invalidated. The mount must not
/// mistake a slow invalidation for one that waits for the write's own page.
#[test]
fn write_to_a_refilled_page_waits_for_a_slow_notifier() {
    let mounts = Mounts::start(true);
    let [here, _] = mounts.quiet_file("file", &[0; 4096]);
    let file = File::options().read(true).write(true).open(here).expect("open");
    assert_eq!(read_at(&file, 0, 3), [0; 3]);
    assert_writes_wait_for_the_notifier(&mounts, &file);
}

/// Many kernels drop a direct write's pages only before the write, and a mapping can load them again meanwhile.
#[test]
fn direct_write_to_a_mapped_file_waits_for_a_slow_notifier() {
    let mounts = Mounts::start(false);
    let [here, _] = mounts.quiet_file("file", &[0; 4096]);
    let file = File::options().read(true).write(true).open(&here).expect("open");
    let map = crate::mapped::map(&here);
    assert_eq!(map[..3], [0; 3]);
    assert_writes_wait_for_the_notifier(&mounts, &file);
    assert_eq!(map[..3], *b"two");
}

fn assert_writes_wait_for_the_notifier(mounts: &Mounts, file: &File) {
    const DELAY: Duration = Duration::from_millis(300);
    let notifier = mounts.notifier_here();
    for data in [b"one", b"two"] {
        let (began, suspended) = (Instant::now(), SuspendedProcess::new(notifier));
        let status = format!("/proc/{}/status", notifier.as_raw_nonzero());
        wait_for("the stop", || fs::read_to_string(&status).expect("status").contains("(stopped)"));
        thread::scope(|scope| {
            scope.spawn(|| {
                thread::sleep(DELAY);
                drop(suspended);
            });
            file.write_all_at(data, 0).expect("write");
            assert!(began.elapsed() >= DELAY, "the write returned before its invalidation");
        });
        assert_eq!(read_at(file, 0, 3), data);
    }
}

fn appended_bytes_of_a_relaxed_file_are_not_zeros(mounts: &Mounts) {
    set_policy(&mounts.daemon, "consistency", "release");
    let [here, there] = mounts.quiet_file("file", &[1; 10]);
    let reader = File::open(here).expect("open");
    for len in (10..500).step_by(10) {
        assert_eq!(read_at(&reader, 0, 4096), vec![1; len]);
        overwrite(&there, len as u64, &[1; 10]);
    }
}

fn reads_after_a_truncation_find_the_end_of_the_file(mounts: &Mounts) {
    let [here, there] = mounts.quiet_file("file", b"x");
    let (reader, writer) =
        (File::open(here).expect("open"), File::options().write(true).open(there).expect("open"));
    rustix::fs::fadvise(&reader, 0, None, rustix::fs::Advice::Random).expect("fadvise");
    for _ in 0..100 {
        writer.set_len(LEN as u64).expect("extend");
        assert_eq!(reader.metadata().expect("stat").len(), LEN as u64);
        writer.set_len(1).expect("truncate");
        thread::scope(|scope| {
            for (off, reader) in [(40_960, &reader), (8192, &reader)] {
                scope.spawn(move || assert_eq!(read_at(reader, off, 100), b""));
            }
        });
    }
}

fn reads_during_a_truncation_return_no_zeros(mounts: &Mounts) {
    for round in 0..10 {
        let [here, there] = mounts.quiet_file(&round.to_string(), &vec![1; LEN]);
        let (reader, started) = (File::open(here).expect("open"), Barrier::new(4));
        thread::scope(|scope| {
            for off in [1, 2, 3].map(|nth| nth << 18) {
                let (reader, started) = (&reader, &started);
                scope.spawn(move || {
                    let mut found = read_at(reader, off, 4096);
                    started.wait();
                    while !found.is_empty() {
                        assert!(found == [1; 4096], "round {round}: zeros at {off}");
                        found = read_at(reader, off, 4096);
                    }
                });
            }
            started.wait();
            File::create(there).expect("truncate");
        });
    }
}

/// `KOS_CACHED_MIB` sets the size of the open file.
fn fenced_mount_keeps_its_lock_and_no_stale_page(mounts: &Mounts) {
    let last =
        (std::env::var("KOS_CACHED_MIB").map_or(512, |mib| mib.parse::<u64>().expect("a number")) << 20) - 3;
    let ([closed, closed_there], [_, large]) =
        (mounts.quiet_file("closed", b"old"), mounts.quiet_file("large", b""));
    overwrite(&large, last, b"old");
    let _pinned = (pin_inode(&closed), pin_pages(&closed));
    let program = Program::start(&mounts.here.mem().join("dir"));
    assert_eq!(program.run("import fcntl; lock = create('lock'); fcntl.flock(lock, fcntl.LOCK_EX)"), 0);
    assert_eq!(
        program.run("os.system('cat ../large >/dev/null'); large = os.open('../large', os.O_RDONLY)"),
        0
    );

    let paused = SuspendedProcess::new(mount_pid_at(&mounts.daemon, mounts.here.dir()));
    overwrite(&closed_there, 0, b"new");
    overwrite(&large, last, b"new");
    program.begin(&format!("assert os.pread(large, 3, {last}) == b'new'"));
    drop(paused);
    assert_eq!(program.result_within(crate::program::DEADLINE), Some(0));
    assert_eq!(fs::read(closed).expect("read"), b"new");
    assert_eq!(program.run("os.write(lock, b'x')"), 0);
    assert!(File::open(mounts.there.mem().join("dir/lock")).expect("open").try_lock().is_err());
    program.finish();
}

/// A cached write to a page without data keeps the page locked until the mount has a session again.
fn write_that_waits_through_a_fence_succeeds(mounts: &Mounts) {
    let [here, there] = mounts.quiet_file("file", &vec![1; LEN]);
    let file = File::options().read(true).write(true).open(here).expect("open");
    let program = Program::start(&mounts.here.mem().join("dir"));
    assert_eq!(program.run("file = os.open('../file', os.O_RDWR); os.pwrite(file, b'a', 0)"), 0);
    let paused = SuspendedProcess::new(mount_pid_at(&mounts.daemon, mounts.here.dir()));
    program.begin("os.pwrite(file, b'b', 1)");
    wait_for("the fence", || fs::metadata(&there).is_ok());
    drop(paused);
    assert_eq!(program.result_within(crate::program::DEADLINE), Some(0));
    assert_eq!(read_at(&file, 0, 3), b"ab\x01");
    program.finish();
}

/// The mount needs long to drop its pages after the fence, because its notifier is suspended. A truncation and a page
/// fault arrive meanwhile. The truncation uses the C library, because Python would retry after `EINTR`.
fn requests_wait_for_a_slow_cleanup_after_a_fence(mounts: &Mounts) {
    let [_, there] = mounts.quiet_file("file", &vec![1; LEN]);
    let [truncator, reader] = ["a", "b"].map(|dir| Program::start(&mounts.here.mem().join(dir)));
    assert_eq!(
        truncator.run("import ctypes; file = os.open('../file', os.O_RDWR); os.pwrite(file, b'a', 0)"),
        0
    );
    let map = "pages = mmap.mmap(os.open('../file', os.O_RDONLY), 0, prot=mmap.PROT_READ)";
    assert_eq!(reader.run(&format!("import mmap; {map}")), 0);
    let slow = SuspendedProcess::new(mounts.notifier_here());
    let paused = SuspendedProcess::new(mount_pid_at(&mounts.daemon, mounts.here.dir()));
    wait_for("the fence", || fs::metadata(&there).is_ok());
    truncator.begin(&format!("assert ctypes.CDLL(None).ftruncate(file, {}) == 0", LEN - 1));
    drop(paused);
    thread::sleep(Duration::from_secs(2));
    reader.begin(&format!("assert pages[{}] == 1", LEN / 2));
    thread::sleep(Duration::from_secs(1));
    drop(slow);
    for program in [truncator, reader] {
        assert_eq!(program.result_within(crate::program::DEADLINE), Some(0));
        program.finish();
    }
    assert_eq!(fs::metadata(there).expect("stat").len(), LEN as u64 - 1);
}

/// The truncation keeps the kernel from writing back the pages, so the next process must interrupt it. Python retries.
fn truncation_of_a_dirty_mapping_survives_a_crash(mounts: &Mounts) {
    const MAPPED: usize = 16 << 20;
    let [_, there] = mounts.quiet_file("file", &vec![1; MAPPED]);
    let program = Program::start(&mounts.here.mem().join("dir"));
    assert_eq!(
        program.run("import mmap; file = os.open('../file', os.O_RDWR); pages = mmap.mmap(file, 0)"),
        0
    );
    assert_eq!(program.run(r"pages[:] = b'\2' * len(pages)"), 0);
    let server = mount_pid_at(&mounts.daemon, mounts.here.dir());
    kill_process(server, Signal::STOP).expect("suspends the mount");
    program.begin("os.ftruncate(file, len(pages) - 1); os.fsync(file)");
    assert_eq!(program.result_within(Duration::from_millis(300)), None);
    kill_process(server, Signal::KILL).expect("kills the mount");
    assert_eq!(program.result_within(crate::program::DEADLINE), Some(0));
    assert!(fs::read(there).expect("read") == vec![2; MAPPED - 1]);
    program.finish();
}

/// Each mount keeps faulting on a page whose lease the other mount holds. A flush waits for those faults, so it must
/// not hold up the recalls that they need.
fn flushes_do_not_block_the_recalls_of_mapped_pages(mounts: &Mounts) {
    const FAR: u64 = 1 << 30;
    let [_, there] = mounts.quiet_file("file", &[0; 2]);
    overwrite(&there, FAR, &[0; 2]);
    let stop = tempfile::NamedTempFile::new().expect("a file");
    let programs = [(0, &mounts.here), (1, &mounts.there)].map(|(slot, mount)| {
        let program = Program::start(&mount.mem().join(format!("dir-{slot}")));
        assert_eq!(program.run("import mmap; pages = mmap.mmap(os.open('../file', os.O_RDWR), 0)"), 0);
        program.begin(&format!(
            "while os.path.exists({:?}): pages[{slot}] = pages[{FAR} + {slot}] = 1",
            stop.path()
        ));
        program
    });
    thread::scope(|scope| {
        // A mount has four threads for recalls, and these flushes could occupy all of them.
        for _ in 0..6 {
            scope.spawn(|| {
                let root = File::open(mounts.daemon.mount()).expect("open");
                (0..50).for_each(|_| root.sync_all().expect("flushes all mounts"));
            });
        }
    });
    drop(stop);
    for program in programs {
        assert_eq!(program.result_within(crate::program::DEADLINE), Some(0));
        program.finish();
    }
    let file = File::open(there).expect("open");
    assert_eq!([0, FAR].map(|off| read_at(&file, off, 2)), [[1, 1], [1, 1]]);
    let events = fs::read_to_string(mounts.daemon.mount().join("sys/events")).expect("events");
    assert_eq!(count_events(&events, "fenced"), 0, "{events}");
}

/// Each transaction inserts the largest key plus one, so a stale read gives a duplicate. `KOS_RUNS` repeats the test.
fn sqlite_in_wal_mode_keeps_its_integrity(mounts: &Mounts) {
    let add =
        "begin immediate; insert into t select coalesce(max(n), 0) + 1, hex(randomblob(500)) from t; commit;";
    let statements = (add.repeat(10) + "pragma wal_checkpoint(truncate);").repeat(3);
    for number in 0..std::env::var("KOS_RUNS").map_or(2, |runs| runs.parse().expect("a number")) {
        let sql = |mount: &SecondMount, statements: &str| {
            let database = mount.mem().join(format!("db-{number}"));
            let (code, output) = run(Command::new("sqlite3")
                .args(["-bail", "-cmd", ".timeout 100000"])
                .arg(database)
                .arg(statements));
            assert_eq!(code, Some(0), "run {number}: {output}");
            output
        };
        assert_eq!(
            sql(&mounts.here, "pragma journal_mode=wal; create table t (n integer primary key, text)"),
            "wal\n"
        );
        thread::scope(|scope| {
            for mount in [&mounts.here, &mounts.there].repeat(2) {
                scope.spawn(|| sql(mount, &statements));
            }
        });
        for mount in [&mounts.here, &mounts.there] {
            assert_eq!(sql(mount, "pragma integrity_check; select count(*), max(n) from t"), "ok\n120|120\n");
        }
    }
}

macro_rules! on_both_kernels {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn current_kernel() {
                super::$name(&super::Mounts::start(false));
            }

            #[test]
            fn old_kernel() {
                super::$name(&super::Mounts::start(true));
            }
        }
    )*};
}

on_both_kernels!(
    pages_stay_until_the_file_changes,
    pages_outlast_a_lease_unless_the_contents_change,
    write_under_another_consistency_mode_is_seen,
    cached_reader_sees_direct_writes_and_appends,
    seek_after_an_append_finds_the_end_of_a_truncated_file,
    direct_write_and_mapped_store_share_a_page,
    write_survives_recalls_and_refills,
    appended_bytes_of_a_relaxed_file_are_not_zeros,
    reads_after_a_truncation_find_the_end_of_the_file,
    reads_during_a_truncation_return_no_zeros,
    fenced_mount_keeps_its_lock_and_no_stale_page,
    write_that_waits_through_a_fence_succeeds,
    requests_wait_for_a_slow_cleanup_after_a_fence,
    truncation_of_a_dirty_mapping_survives_a_crash,
    flushes_do_not_block_the_recalls_of_mapped_pages,
    sqlite_in_wal_mode_keeps_its_integrity,
);
