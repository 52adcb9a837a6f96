//! Tests of upgrades during cache invalidations. An invalidation waits in the kernel for the mount's replies, and a
//! process can neither exit nor `exec` until that wait has ended.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kos_tests::cluster::Topology;
use kos_tests::second_mount::{SecondMount, run};
use kos_tests::{Daemon, binary, mark_data_dir};

const FILES: usize = 4;
const FILE_BYTES: usize = 1 << 20;
const UPGRADES: usize = 4;

/// Increments a counter in a file until standard input is closed, and then prints the count. Every value is verified
/// before it is overwritten. The arguments are the file, the counter's offset and one of these methods:
/// - `write` keeps an uncached page locked during its request. It rotates through 64 slots, so that verification
///   seldom caches the page.
/// - `map` leaves dirty pages, which an invalidation must write back.
/// - `touch` also sets the modification time, which makes the mount invalidate those pages.
const COUNT: &str = r#"
import mmap, os, select, sys
file, offset, method = os.open(sys.argv[1], os.O_RDWR), int(sys.argv[2]), sys.argv[3]
pages, count, unverified = mmap.mmap(file, 0), 0, {}

def verify():
    for at, value in unverified.items():
        stored = os.pread(file, 8, at) if method == "write" else pages[at : at + 8]
        assert stored == value, f"{sys.argv[1:]}: wrote {value.hex()} at {at}, but read {stored.hex()}"
    unverified.clear()

def store(at):
    if at in unverified:
        verify()
    unverified[at] = count.to_bytes(8, "little")
    if method == "write":
        os.pwrite(file, unverified[at], at)
    else:
        pages[at : at + 8] = unverified[at]

print("started", flush=True)
while not select.select([0], [], [], 0.001)[0]:
    count += 1
    for at in [offset + count % 64 * 16] if method == "write" else range(offset, len(pages), 16384):
        store(at)
    if method == "touch":
        os.utime(file, (count, count))
verify()
store(offset)
os.fsync(file)
print(count)
"#;

/// Runs `kos upgrade` on a standalone node, and returns its exit code and output.
fn try_upgrade(daemon: &Daemon) -> (Option<i32>, String) {
    mark_data_dir(&daemon.state());
    run(Command::new(binary("kos")).args(["upgrade", "--state"]).arg(daemon.state()))
}

fn upgrade(daemon: &Daemon) {
    if Topology::selected() == Topology::Cluster {
        return daemon.upgrade();
    }
    let (code, output) = try_upgrade(daemon);
    assert_eq!(code, Some(0), "{output}");
}

fn start_counter(path: &Path, offset: usize, method: &str) -> Child {
    let mut command = Command::new("python3");
    command.args(["-c", COUNT]).arg(path).args([&offset.to_string(), method]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3");
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("read");
    assert_eq!(line, "started\n");
    child
}

fn stop_counter(child: Child) -> u64 {
    let output = child.wait_with_output().expect("wait");
    assert!(output.status.success(), "the counter failed: {}", output.status);
    let count = String::from_utf8_lossy(&output.stdout).trim().parse().expect("a count");
    assert!(count > 0, "the counter wrote nothing");
    count
}

#[test]
fn upgrade_succeeds_while_two_mounts_write_the_same_pages() {
    let mut daemon = Daemon::supervised(256 << 20);
    let second = SecondMount::mount(&daemon);
    let mut counters = Vec::new();
    for (number, method) in (0..FILES).zip(["map", "write"].into_iter().cycle()) {
        let name = number.to_string();
        fs::write(daemon.mem().join(&name), vec![0; FILE_BYTES]).expect("write");
        for (offset, dir) in [(0, daemon.mem()), (8, second.mem())] {
            counters.push((name.clone(), offset, start_counter(&dir.join(&name), offset, method)));
        }
    }
    (0..UPGRADES).for_each(|_| upgrade(&daemon));
    for (name, offset, child) in counters {
        let count = stop_counter(child);
        for dir in [daemon.mem(), second.mem()] {
            let bytes = fs::read(dir.join(&name)).expect("read");
            assert_eq!(bytes[offset..][..8], count.to_le_bytes(), "file {name}, offset {offset}");
        }
    }
    second.umount(false);
    daemon.stop();
}

#[test]
fn upgrade_succeeds_while_mapped_files_are_touched() {
    let mut daemon = Daemon::supervised(256 << 20);
    let paths: [_; FILES] = std::array::from_fn(|number| daemon.mem().join(number.to_string()));
    let counters = paths.each_ref().map(|path| {
        fs::write(path, vec![0; FILE_BYTES]).expect("write");
        start_counter(path, 0, "touch")
    });
    (0..UPGRADES).for_each(|_| upgrade(&daemon));
    for (path, count) in paths.iter().zip(counters.map(stop_counter)) {
        assert_eq!(fs::read(path).expect("read")[..8], count.to_le_bytes(), "{}", path.display());
    }
    daemon.stop();
}

/// Holds the daemon's `pages` thread at the start of an invalidation, until this value is dropped.
struct StalledInvalidation(Child);

impl StalledInvalidation {
    fn new(daemon: u32) -> Self {
        let mut threads = fs::read_dir(format!("/proc/{daemon}/task")).expect("threads").flatten();
        let thread =
            threads.find(|thread| fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"pages\n"));
        let mut strace = Command::new("strace");
        strace.args(["-qq", "--trace=write,writev", "--inject=write,writev:delay_enter=600s", "-p"]);
        strace.arg(thread.expect("the pages thread").file_name()).stderr(Stdio::piped());
        let mut stalled = Self(strace.spawn().expect("strace"));
        let mut call = [0; 5];
        stalled.0.stderr.as_mut().expect("a pipe").read_exact(&mut call).expect("read");
        assert_eq!(&call, b"write");
        stalled
    }
}

impl Drop for StalledInvalidation {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("stop strace");
    }
}

#[test]
fn upgrade_is_cancelled_while_an_invalidation_is_blocked() {
    let mut daemon = Daemon::supervised(256 << 20);
    let second = SecondMount::mount(&daemon);
    let (path, serving) = (daemon.mem().join("mapped"), daemon.serving_pid().expect("a daemon"));
    fs::write(&path, vec![0; FILE_BYTES]).expect("write");
    let counter = start_counter(&path, 0, "touch");

    let stalled = StalledInvalidation::new(serving);
    let (code, output) = try_upgrade(&daemon);
    assert!(code == Some(1) && output.contains("a cache invalidation is blocked"), "{output}");
    drop(stalled);
    // The same daemon grants leases to other mounts again.
    fs::write(second.mem().join("later"), "words").expect("write");
    assert_eq!(fs::read_to_string(daemon.mem().join("later")).expect("read"), "words");
    assert_eq!(daemon.serving_pid(), Some(serving));

    upgrade(&daemon);
    let count = stop_counter(counter);
    assert_eq!(fs::read(second.mem().join("mapped")).expect("read")[..8], count.to_le_bytes());
    second.umount(false);
    daemon.stop();
}
