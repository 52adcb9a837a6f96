//! Tests of FUSE passthrough in a cluster. With passthrough, the kernel reads a sealed (immutable) file
//! straight from the copy that is cached on the reader's machine.

use std::fs;
use std::thread;
use std::time::Duration;

use kos_tests::{Rng, wait_for};
use kos_types::lacks_linux;

use super::{STAGING_FILE, cluster};

const FILE: &str = "/kos/mem/file";

/// A script that opens a file, and then creates /tmp/open to tell the test. It waits until /tmp/go exists,
/// and then reads the file with cat(1). This also tests fstat, which cat calls before reading.
const READER: &str = "exec 9<$1; touch /tmp/open; until [ -e /tmp/go ]; do sleep 0.1; done
    exec cat <&9 >$2";

#[test]
fn passthrough_read_on_follower_needs_no_network() {
    if lacks_linux((6, 9)) {
        return;
    }
    let (machines, switch) = cluster(2);
    let [first, second] = &machines[..] else { panic!("two machines") };
    let data = Rng::new(1).bytes((9 << 20) + 12_345);
    let seal = |value: &str| first.run(&["setfattr", "-n", "user.kos.seal", "-v", value, FILE]).0;
    first.write("file", &data);
    assert_eq!(seal("1"), Some(0));
    // Read twice, because a file that is opened only once is not cached.
    assert!(second.read("file") == data && second.read("file") == data);
    let whole = format!("node-2={0}/{0}", data.len());
    let copies = || first.expect(&["getfattr", "--only-values", "-n", "user.kos.copies", FILE]);
    wait_for("the copy", || copies().contains(&whole));
    thread::scope(|scope| {
        let reader = scope.spawn(|| second.expect(&["sh", "-c", READER, "sh", FILE, STAGING_FILE]));
        wait_for("the open", || second.root().join("tmp/open").exists());
        assert_eq!(seal("0"), Some(1), "it reads on");
        fs::remove_file(second.root().join(&STAGING_FILE[1..])).expect("an earlier copy");
        switch.expect(&["ip", "link", "set", "port2", "down"]);
        // Stay disconnected until the mount assumes that its session with the leader has expired. The mount
        // then drops the cached pages of open files.
        thread::sleep(Duration::from_secs(6));
        fs::write(second.root().join("tmp/go"), "").expect("go");
        wait_for("all bytes", || {
            fs::read(second.root().join(&STAGING_FILE[1..])).is_ok_and(|found| found == data)
        });
        switch.expect(&["ip", "link", "set", "port2", "up"]);
        reader.join().expect("the reader");
    });
    wait_for("the last close", || seal("0") == Some(0));
    let other = Rng::new(2).bytes(data.len());
    first.write("file", &other);
    assert_eq!(seal("1"), Some(0));
    for machine in &machines {
        assert!(machine.read("file") == other);
    }
}
