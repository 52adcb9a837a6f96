//! Tests of ordinary POSIX file operations on a real mount, including across restarts.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, Rng, repository, wait_for};
use memmap2::MmapOptions;
use rustix::fs::XattrFlags;

fn run(program: &str, args: &[&Path]) -> String {
    let out = Command::new(program).args(args).output().expect(program);
    assert!(out.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).into_owned()
}

#[test]
fn a_tree_survives_copying_and_a_restart() {
    let mut daemon = Daemon::start();
    let source = repository();
    for part in ["fabricd", "fuse", "store", "docs", "tests"] {
        let copy = daemon.mem().join(part);
        run("cp", &[Path::new("-a"), &source.join(part), &copy]);
        run("diff", &[Path::new("-r"), &source.join(part), &copy]);
    }
    daemon.stop();
    daemon.spawn();
    for part in ["fabricd", "fuse", "store", "docs", "tests"] {
        run("diff", &[Path::new("-r"), &source.join(part), &daemon.mem().join(part)]);
    }
    daemon.stop();
}

#[test]
fn kernel_caches_lookups() {
    const STATS: u64 = 2000;
    let mut daemon = Daemon::start();
    let file = daemon.mem().join("file");
    fs::write(&file, "x").expect("write");
    // The daemon reads each FUSE request from /dev/fuse, so its number of read calls approximates the number
    // of requests.
    let reads = || {
        let io = fs::read_to_string(format!("/proc/{}/io", daemon.pid())).expect("/proc");
        let line = io.lines().find_map(|line| line.strip_prefix("syscr: ")).expect("syscr");
        line.parse::<u64>().expect("a number")
    };
    let before = reads();
    for _ in 0..STATS {
        assert_eq!(fs::metadata(&file).expect("stat").len(), 1);
    }
    let asked = reads() - before;
    assert!(asked < STATS / 4, "{asked} requests for {STATS} stats");
    daemon.stop();
}

/// A persistent file handle from name_to_handle_at(2). NFS clients may hold such a handle for days.
#[repr(C)]
struct NfsFileHandle {
    head: libc::file_handle,
    bytes: [u8; 128],
}

#[expect(unsafe_code, reason = "no safe wrapper knows file handles")]
impl NfsFileHandle {
    fn of(path: &Path) -> Self {
        let path = CString::new(path.as_os_str().as_bytes()).expect("a path");
        let head = libc::file_handle { handle_bytes: 128, handle_type: 0, f_handle: [] };
        let (mut handle, mut mount) = (Self { head, bytes: [0; 128] }, 0);
        // SAFETY: `path` is NUL-terminated, and `handle` has space for the 128 bytes that `handle_bytes`
        // declares.
        let result = unsafe {
            libc::name_to_handle_at(
                libc::AT_FDCWD,
                path.as_ptr(),
                (&raw mut handle).cast(),
                &raw mut mount,
                0,
            )
        };
        assert_eq!(result, 0, "{}", io::Error::last_os_error());
        handle
    }

    fn open(&mut self, mount: &File) -> io::Result<File> {
        // SAFETY: the handle is unchanged since the kernel filled it in, and nothing else owns the new
        // descriptor.
        unsafe {
            let fd = libc::open_by_handle_at(mount.as_raw_fd(), (&raw mut *self).cast(), libc::O_RDONLY);
            if fd < 0 { Err(io::Error::last_os_error()) } else { Ok(File::from_raw_fd(fd)) }
        }
    }
}

#[test]
fn handles_of_files_outlive_the_mount() {
    let mut daemon = Daemon::start();
    let (dir, gone) = (daemon.mem().join("a/b"), daemon.mem().join("gone"));
    fs::create_dir_all(&dir).expect("directories");
    fs::write(dir.join("file"), "text").expect("write");
    fs::write(&gone, "").expect("write");
    let mut handles = [dir.join("file"), dir, gone.clone()].map(|path| NfsFileHandle::of(&path));
    fs::remove_file(gone).expect("remove");
    daemon.stop();
    daemon.spawn();
    let mount = File::open(daemon.mem()).expect("the mount");
    let [file, dir, gone] = handles.each_mut().map(|handle| handle.open(&mount));
    assert_eq!(io::read_to_string(file.expect("the file")).expect("reads"), "text");
    let dir = dir.expect("the directory");
    let fd_path = format!("/proc/self/fd/{}", dir.as_raw_fd());
    assert_eq!(fs::read_link(&fd_path).expect("its path"), daemon.mem().join("a/b"));
    assert_eq!(gone.expect_err("it is gone").raw_os_error(), Some(libc::ESTALE));
    drop((mount, dir));
    daemon.stop();
}

#[test]
fn immutable_and_append_flags_also_restrict_root() {
    let mut daemon = Daemon::start();
    let mem = daemon.mem();
    // Asserts that each command fails with `EPERM`.
    let denied = |commands: &[&str]| {
        for command in commands {
            let out = Command::new("bash").args(["-c", command]).current_dir(&mem).output().expect("bash");
            let output = String::from_utf8_lossy(&out.stderr);
            assert!(
                !out.status.success() && output.contains("Operation not permitted"),
                "{command}: {output}"
            );
        }
    };
    let done = |command: &str| run("bash", &["-c", command].map(Path::new));
    let at = |command: &str| done(&format!("cd {} && {command}", mem.display()));
    at("mkdir fixed log && echo one >fixed/file && echo one >log/file && chmod 4644 fixed/file");
    at("chattr +i fixed fixed/file && chattr +a log log/file");
    daemon.stop();
    daemon.spawn();
    assert!(at("lsattr -d fixed log").starts_with("----i") && at("lsattr log/file").starts_with("-----a"));
    denied(&[
        "echo two >>fixed/file",
        "truncate -s 0 fixed/file",
        "chmod 600 fixed/file",
        "touch fixed/file",
        "setfattr -n user.x -v 1 fixed/file",
        "ln fixed/file other",
        "rm fixed/file",
        "mv fixed/file .",
        "touch fixed/new",
        "rmdir fixed",
        "echo two >log/file",
        "mv log/file log/other",
        "rm log/file",
        "chown 1 log/file",
    ]);
    at("echo two >>log/file && echo new >log/new");
    assert_eq!(at("cat fixed/file log/file log/new"), "one\none\ntwo\nnew\n");
    assert_eq!(at("stat -c %a fixed/file"), "4644\n");
    at("chattr -R -ia fixed log && rm -r fixed log");
    daemon.stop();
}

#[test]
fn a_large_file_reads_back_and_maps() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("large");
    let data = Rng::new(11).bytes((33 << 20) + 777);
    fs::write(&path, &data).expect("write");
    assert!(fs::read(&path).expect("read") == data);
    let file = File::open(&path).expect("open");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; this test owns the file")]
    // SAFETY: nobody else writes this file while it is mapped.
    let map = unsafe { MmapOptions::new().map(&file).expect("mmap") };
    assert!(map[..] == data[..]);
    drop(map);
    daemon.stop();
    daemon.spawn();
    assert!(fs::read(&path).expect("read") == data, "after a restart");
    daemon.stop();
}

#[test]
fn a_shared_mapping_writes_through() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("mapped");
    fs::write(&path, vec![1; 3 << 20]).expect("write");
    let file = OpenOptions::new().read(true).write(true).open(&path).expect("open");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; this test owns the file")]
    // SAFETY: nobody else writes this file while it is mapped.
    let mut map = unsafe { MmapOptions::new().map_mut(&file).expect("mmap") };
    for at in (0..map.len()).step_by(5000) {
        map[at] = 7;
    }
    map.flush().expect("msync");
    let expected = map.to_vec();
    drop(map);
    assert!(fs::read(&path).expect("read") == expected);
    daemon.kill();
    daemon.spawn();
    assert!(fs::read(&path).expect("read") == expected, "msync'ed bytes survive kill -9");
    daemon.stop();
}

#[test]
fn stopping_busy_mount_loses_no_writes() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("in-use");
    fs::write(&path, vec![1; 1 << 20]).expect("write");
    let file = OpenOptions::new().read(true).write(true).open(&path).expect("open");
    file.write_all_at(&[2; 5000], 500_000).expect("write");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; this test owns the file")]
    // SAFETY: nobody else writes this file while it is mapped.
    let mut map = unsafe { MmapOptions::new().map_mut(&file).expect("mmap") };
    map[..5000].fill(3);
    // Dirty more mapped pages than the kernel can write back immediately, so that shutdown has to wait for
    // them.
    let large = daemon.mem().join("large");
    let stores = OpenOptions::new().read(true).write(true).create_new(true).open(&large).expect("create");
    stores.set_len(32 << 20).expect("extend");
    #[expect(unsafe_code, reason = "mapping a file is unsafe in Rust; this test owns the file")]
    // SAFETY: nobody else writes this file while it is mapped.
    let mut filled = unsafe { MmapOptions::new().map_mut(&stores).expect("mmap") };
    filled.fill(4);
    daemon.stop();
    assert!(file.sync_all().is_err(), "the old mount is gone");
    daemon.spawn();
    let found = fs::read(&path).expect("read");
    let mut expected = vec![1; 1 << 20];
    expected[..5000].fill(3);
    expected[500_000..505_000].fill(2);
    assert!(found == expected);
    assert!(fs::read(&large).expect("read").iter().all(|&byte| byte == 4), "stores into a mapping are lost");
    daemon.stop();
}

#[test]
fn random_writes_match_model() {
    let mut daemon = Daemon::start();
    for seed in 0..4 {
        let path = daemon.mem().join(format!("random-{seed}"));
        let mut rng = Rng::new(seed);
        let mut model: Vec<u8> = Vec::new();
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path).expect("create");
        for step in 0..400 {
            match rng.below(10) {
                0..=5 => {
                    let at = rng.below(6 << 20) as usize;
                    let len = 1 + rng.below(200_000) as usize;
                    let data = rng.bytes(len);
                    file.write_all_at(&data, at as u64).expect("write");
                    model.resize(model.len().max(at + len), 0);
                    model[at..at + len].copy_from_slice(&data);
                }
                6 => {
                    let len = rng.below(6 << 20);
                    file.set_len(len).expect("truncate");
                    model.resize(len as usize, 0);
                }
                7 => file.sync_all().expect("fsync"),
                _ => {
                    let at = rng.below(model.len() as u64 + 1) as usize;
                    let len = (rng.below(300_000) as usize).min(model.len() - at);
                    let mut out = vec![0; len];
                    file.read_exact_at(&mut out, at as u64).expect("read");
                    assert!(out == model[at..at + len], "seed {seed} step {step}");
                }
            }
            assert_eq!(file.metadata().expect("stat").len(), model.len() as u64, "seed {seed} step {step}");
        }
        drop(file);
        assert!(fs::read(&path).expect("read") == model, "seed {seed}");
    }
    daemon.stop();
}

#[test]
fn reads_succeed_while_stripes_are_replaced_and_freed() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("busy");
    fs::write(&path, vec![1; 1 << 20]).expect("write");
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for reader in 0..3 {
            let (path, stop) = (&path, &stop);
            scope.spawn(move || {
                // Bypass the page cache, so that every read reaches the stripes.
                let direct = libc::O_DIRECT;
                let file = OpenOptions::new().read(true).custom_flags(direct).open(path).expect("open");
                let mut rng = Rng::new(reader);
                let mut block = vec![0; 4096];
                while !stop.load(Ordering::Relaxed) {
                    file.read_exact_at(&mut block, rng.below(256) * 4096).expect("read");
                    assert!(block.iter().all(|&b| b == block[0]) && block[0] != 0, "torn");
                }
            });
        }
        let file = OpenOptions::new().write(true).open(&path).expect("open");
        for version in 0..60_u8 {
            file.write_all_at(&vec![version + 2; 1 << 20], 0).expect("write");
            file.sync_data().expect("fsync");
            thread::sleep(Duration::from_millis(50));
        }
        stop.store(true, Ordering::Relaxed);
    });
    // The loop wrote 60 versions of the file, one stripe each. All versions except the last must be freed.
    // The file's initial contents are not counted, because they may have been overwritten in the buffer
    // without ever becoming a stripe.
    let freed = || {
        let metrics = fs::read_to_string(daemon.mount().join("sys/metrics")).expect("metrics");
        let count = metrics.lines().find_map(|line| line.strip_prefix("kos_stripes_freed_total "));
        count.expect("counter").parse::<u64>().expect("a number")
    };
    wait_for("collection", || freed() >= 59);
    assert!(!daemon.log().contains("repaired"), "{}", daemon.log());
    daemon.stop();
}

#[test]
fn zeros_are_holes() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("sparse");
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path).expect("create");
    let mut data = vec![0; 8 << 20];
    data[4 << 20..][..4096].fill(1);
    file.write_all_at(&data, 0).expect("write");
    file.sync_all().expect("fsync");
    let mapped = || fs::metadata(&path).expect("stat").blocks() * 512;
    wait_for("the block count", || mapped() == 64 << 10);
    file.write_all_at(&[0; 4096], 4 << 20).expect("write");
    file.sync_all().expect("fsync");
    file.write_all_at(&vec![0; 1 << 20], 4 << 20).expect("write");
    file.sync_all().expect("fsync");
    wait_for("the block count", || mapped() == 0);
    // Extend the sparse file to the maximum file size.
    file.write_all_at(b"end", i64::MAX as u64 - 3).expect("write");
    file.sync_all().expect("fsync");
    let mut end = [0; 3];
    file.read_exact_at(&mut end, i64::MAX as u64 - 3).expect("read");
    assert_eq!((&end, file.metadata().expect("stat").len()), (b"end", i64::MAX as u64));
    let error = file.write_all_at(b"xx", i64::MAX as u64 - 1).expect_err("beyond");
    // The kernel rejects a write that ends beyond `i64::MAX` with `EINVAL`, on every filesystem.
    assert_eq!(error.raw_os_error(), Some(libc::EINVAL));
    daemon.stop();
}

#[test]
fn data_in_a_mapping_is_not_a_hole() {
    let daemon = Daemon::start();
    let file = File::create_new(daemon.mem().join("mapped")).expect("create");
    file.set_len(4 << 20).expect("truncate");
    #[expect(unsafe_code, reason = "the test maps a file")]
    // SAFETY: No other program uses the file.
    let mut map = unsafe { MmapOptions::new().map_mut(&file) }.expect("mmap");
    map[1 << 20..2 << 20].fill(7);
    assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0)), Ok(1 << 20));
    assert_eq!(rustix::fs::seek(&file, rustix::fs::SeekFrom::Hole(1 << 20)), Ok(2 << 20));
}

#[test]
fn appends_of_many_threads_lose_nothing() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("log");
    thread::scope(|scope| {
        for writer in 0..4 {
            let path = &path;
            scope.spawn(move || {
                let mut file = OpenOptions::new().append(true).create(true).open(path).expect("open");
                for line in 0..500 {
                    file.write_all(format!("{writer} {line}\n").as_bytes()).expect("append");
                }
            });
        }
    });
    let text = fs::read_to_string(&path).expect("read");
    let mut next = BTreeMap::new();
    for line in text.lines() {
        let (writer, line) = line.split_once(' ').expect("whole line");
        let expected = next.entry(writer.to_owned()).or_insert(0);
        assert_eq!(line.parse(), Ok(*expected), "writer {writer}");
        *expected += 1;
    }
    assert!(next.len() == 4 && next.values().all(|&lines| lines == 500));
    daemon.stop();
}

#[test]
fn appends_stay_whole_after_a_second_mount_is_added() {
    const RECORD: usize = 6000;
    let daemon = Daemon::start();
    let open = |dir: &Path| OpenOptions::new().append(true).create(true).open(dir.join("log")).expect("open");
    let early = open(&daemon.mem());
    let second = kos_tests::second_mount::SecondMount::mount(&daemon);
    thread::scope(|scope| {
        for (byte, mut file) in [(1, early), (2, open(&second.mem()))] {
            scope.spawn(move || (0..1000).for_each(|_| file.write_all(&[byte; RECORD]).expect("append")));
        }
    });
    let log = fs::read(daemon.mem().join("log")).expect("read");
    assert_eq!(log.len(), 2000 * RECORD);
    assert!(log.chunks(RECORD).all(|record| record.iter().all(|&byte| byte == record[0])), "a torn record");
}

#[test]
fn an_unlinked_file_lives_while_open() {
    let mut daemon = Daemon::start();
    let path = daemon.mem().join("gone");
    let mut file = OpenOptions::new().read(true).write(true).create_new(true).open(&path).expect("create");
    file.write_all(&[5; 100_000]).expect("write");
    fs::remove_file(&path).expect("unlink");
    assert!(!path.exists());
    file.write_all(&[6; 100_000]).expect("write");
    file.sync_all().expect("fsync");
    assert_eq!(file.metadata().expect("stat").nlink(), 0);
    file.seek(SeekFrom::Start(0)).expect("seek");
    let mut out = Vec::new();
    file.read_to_end(&mut out).expect("read");
    assert!(out.len() == 200_000 && out[..100_000].iter().all(|&b| b == 5) && out[199_999] == 6);
    drop(file);
    daemon.stop();
}

#[test]
fn names_links_and_modes() {
    let mut daemon = Daemon::start();
    let mem = daemon.mem();
    let long = "n".repeat(255);
    fs::write(mem.join(&long), b"x").expect("255 bytes");
    let error = fs::write(mem.join("n".repeat(256)), b"x").expect_err("256 bytes");
    assert_eq!(error.raw_os_error(), Some(libc::ENAMETOOLONG));
    fs::hard_link(mem.join(&long), mem.join("hard")).expect("link");
    symlink("hard", mem.join("soft")).expect("symlink");
    fs::set_permissions(mem.join("soft"), fs::Permissions::from_mode(0o640)).expect("chmod");
    let stat = fs::metadata(mem.join(&long)).expect("stat");
    assert_eq!((stat.nlink(), stat.mode() & 0o7777), (2, 0o640));
    fs::create_dir_all(mem.join("a/b/c")).expect("mkdir");
    let error = fs::rename(mem.join("a"), mem.join("a/b/c/a")).expect_err("into itself");
    assert_eq!(error.raw_os_error(), Some(libc::EINVAL));
    let error = fs::remove_dir(mem.join("a")).expect_err("not empty");
    assert_eq!(error.raw_os_error(), Some(libc::ENOTEMPTY));
    fs::rename(mem.join("a/b"), mem.join("b")).expect("rename");
    File::open(mem.join("soft")).and_then(|file| file.sync_all()).expect("fsync");
    daemon.kill();
    daemon.spawn();
    assert_eq!(fs::read(mem.join("soft")).expect("read"), b"x", "through kill -9");
    assert!(mem.join("b/c").is_dir() && !mem.join("a/b").exists());
    daemon.stop();
}

#[test]
fn a_listing_holds_every_entry_once() {
    let mut daemon = Daemon::start();
    let dir = daemon.mem().join("many");
    fs::create_dir(&dir).expect("mkdir");
    for i in 0..3000 {
        File::create(dir.join(format!("keep-{i}"))).expect("create");
    }
    let names = thread::scope(|scope| {
        scope.spawn(|| {
            for i in 0..500 {
                File::create(dir.join(format!("new-{i}"))).expect("create");
                if i >= 20 {
                    fs::remove_file(dir.join(format!("new-{}", i - 20))).expect("remove");
                }
            }
        });
        let list = || -> Vec<String> {
            let entries = fs::read_dir(&dir).expect("readdir");
            entries.map(|e| e.expect("entry").file_name().into_string().expect("utf-8")).collect()
        };
        (0..5).map(|_| list()).collect::<Vec<_>>()
    });
    for mut list in names {
        list.retain(|name| name.starts_with("keep-"));
        list.sort();
        let count = list.len();
        list.dedup();
        assert_eq!((list.len(), count), (3000, 3000));
    }
    daemon.stop();
}

#[test]
fn clone_uses_no_space_and_inode_numbers_are_not_reused() {
    const LEN: usize = 20 << 20;
    // Store the files in RAM, and measure the space that they use there. Disk usage would be unreliable,
    // because other tests share the disk.
    let mut daemon = Daemon::with_ram(256 << 20);
    let mem = daemon.mem();
    rustix::fs::setxattr(&mem, "user.kos.durability", b"memory", XattrFlags::empty()).expect("policy");
    let used = || -> u64 {
        let usage = fs::read_to_string(daemon.mount().join("sys/usage")).expect("usage");
        let line = usage.lines().find_map(|line| line.strip_prefix("ram_bytes_used "));
        line.expect("ram_bytes_used").parse().expect("a number")
    };
    let data = Rng::new(21).bytes(LEN);
    let [path, copy] = ["one", "copy"].map(|name| daemon.mem().join(name));
    fs::write(&path, &data).expect("write");
    File::open(&path).and_then(|file| file.sync_all()).expect("fsync");
    // A cluster's leader learns the usage only when it polls the nodes.
    wait_for("the usage of all shards", || used() >= LEN as u64 * 3 / 2);
    let before = used();
    let [from, to] = [File::open(&path).expect("open"), File::create(&copy).expect("create")];
    let (mut at, mut put) = (0, 0);
    let copied = rustix::fs::copy_file_range(&from, Some(&mut at), &to, Some(&mut put), LEN).expect("copy");
    to.sync_all().expect("fsync");
    assert_eq!(copied, LEN);
    assert!(used() < before + LEN as u64 / 2, "{before} bytes before and {} after", used());
    assert!(fs::read(&copy).expect("read") == data);
    // Reading a file does not update its access time.
    let times =
        |path: &Path| fs::metadata(path).map(|found| (found.atime(), found.atime_nsec())).expect("stat");
    let read = times(&copy);
    thread::sleep(Duration::from_millis(20));
    assert!(fs::read(&copy).expect("read") == data);
    assert_eq!(times(&copy), read, "the access time");
    drop((from, to));
    let mut last = fs::metadata(&copy).expect("stat").ino();
    for round in 0..20 {
        let name = daemon.mem().join("gone");
        let file = File::create(&name).expect("create");
        let number = file.metadata().expect("stat").ino();
        assert!(number > last, "round {round}: {number} after {last}");
        last = number;
        file.sync_all().expect("fsync");
        drop(file);
        fs::remove_file(&name).expect("unlink");
        if round % 10 == 5 {
            daemon.kill();
            daemon.spawn();
        }
    }
    daemon.stop();
}

/// Uses kosfs directories as overlayfs layers, as Docker, podman and containerd do.
#[test]
fn overlayfs_works_on_kosfs() {
    let mut daemon = Daemon::start();
    let script = "set -e; mkdir -p lower/dir upper work merged; echo old | tee lower/changed lower/removed lower/dir/inner
        mount -t overlay none -o lowerdir=lower,upperdir=upper,workdir=work merged
        echo new >> merged/changed; mv merged/changed merged/moved; rm merged/removed
        rm -r merged/dir; mkdir merged/dir; cat merged/moved; ls merged merged/dir; cat lower/changed";
    let run = Command::new("unshare").args(["-m", "bash", "-c", script]).current_dir(daemon.mem()).output();
    let out = run.expect("unshare");
    let output = String::from_utf8_lossy(&out.stdout);
    assert!(out.status.success(), "{output}{}", String::from_utf8_lossy(&out.stderr));
    assert_eq!(output, "old\nold\nnew\nmerged:\ndir\nmoved\n\nmerged/dir:\nold\n");
    daemon.stop();
}
