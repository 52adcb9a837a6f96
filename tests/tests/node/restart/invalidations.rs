//! Tests of upgrades during cache invalidations. An invalidation waits in the kernel for the mount's replies, and a
//! process can neither exit nor `exec` until that wait has ended.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kos_tests::Daemon;
use kos_tests::second_mount::SecondMount;

const FILES: usize = 4;
const FILE_BYTES: usize = 1 << 20;
const UPGRADES: usize = 4;

/// Increments a counter in a file until standard input is closed, and then prints the count. The arguments are the
/// file, the counter's offset and one of these methods:
/// - `write` keeps a page locked during its request.
/// - `map` leaves dirty pages, which an invalidation must write back.
/// - `touch` also sets the modification time, which makes the mount invalidate those pages.
const COUNT: &str = r#"
import mmap, os, select, sys
file, offset, method = os.open(sys.argv[1], os.O_RDWR), int(sys.argv[2]), sys.argv[3]
pages, count = mmap.mmap(file, 0), 0
print("started", flush=True)
while not select.select([0], [], [], 0.001)[0]:
    count += 1
    if method == "write":
        os.pwrite(file, count.to_bytes(8, "little"), offset)
    else:
        for at in range(offset, len(pages), 16384):
            pages[at : at + 8] = count.to_bytes(8, "little")
    if method == "touch":
        os.utime(file, (count, count))
os.fsync(file)
print(count)
"#;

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
    (0..UPGRADES).for_each(|_| daemon.upgrade());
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
    (0..UPGRADES).for_each(|_| daemon.upgrade());
    for (path, count) in paths.iter().zip(counters.map(stop_counter)) {
        assert_eq!(fs::read(path).expect("read")[..8], count.to_le_bytes(), "{}", path.display());
    }
    daemon.stop();
}
