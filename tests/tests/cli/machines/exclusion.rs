//! Tests that only one machine holds a lock, even if the other's program never looks at an error.

use std::thread;

use kos_tests::{count_events, wait_for};

use super::{Machine, cluster};

/// Runs `script` on a machine, which is cut off once the script has created /var/lib/ready. The file
/// /var/lib/cut then appears. Another machine runs `meanwhile`, and /var/lib/back appears after the outage.
/// Returns the script's output and the contents of `dir/file`.
fn race(script: &[&str], meanwhile: &str) -> (String, Vec<u8>) {
    let (machines, switch) = cluster(3);
    let [other, loser]: [&Machine; 2] = [&machines[0], &machines[1]];
    loser.shell("mkdir /kos/mem/earlier; touch /kos/mem/earlier/file");
    let output = thread::scope(|scope| {
        let running = scope.spawn(|| loser.run(script).1);
        wait_for("the script", || loser.root().join("var/lib/ready").exists());
        switch.shell("ip link set port2 down");
        loser.shell("touch /var/lib/cut");
        wait_for("the fence", || count_events(&other.shell("cat /kos/sys/events"), "fenced") > 0);
        other.shell(meanwhile);
        switch.shell("ip link set port2 up");
        loser.shell("mkdir /kos/mem/reconnected; touch /var/lib/back");
        running.join().expect("the script")
    });
    assert_eq!(loser.read("dir/file"), other.read("dir/file"));
    (output, other.read("dir/file"))
}

#[test]
fn exclusive_create_succeeds_on_only_one_machine() {
    let script = "mkdir /kos/mem/dir; cd /kos/mem/dir; touch /var/lib/ready
        until [ -e /var/lib/cut ]; do sleep 0.01; done
        if bash -Cc ': >file' 2>/dev/null; then echo won; else echo lost; fi";
    let outcome = race(&["sh", "-ec", script], "set -C; echo second >/kos/mem/dir/file");
    assert_eq!(outcome, ("lost\n".to_owned(), b"second\n".to_vec()));
}

#[test]
fn process_that_has_lost_its_lock_cannot_store_into_a_mapping() {
    let program = "
import fcntl, mmap, os, time
os.mkdir('/kos/mem/dir')
lock = open('/kos/mem/dir/lock', 'w')
fcntl.flock(lock, fcntl.LOCK_EX)
file = os.open('/kos/mem/dir/file', os.O_CREAT | os.O_RDWR)
os.write(file, b'first')
os.fsync(file)
pages = mmap.mmap(file, 0)
assert pages[:] == b'first'
open('/var/lib/ready', 'w').close()
while not os.path.exists('/var/lib/back'):
    time.sleep(0.05)
pages[:] = b'stale'
pages.flush()
";
    let meanwhile = "cd /kos/mem/dir; flock -w 60 lock sh -c 'echo second 1<>file'";
    let (output, contents) =
        race(&["sh", "-c", "ulimit -c 0; python3 -c \"$0\"; kill -l $?", program], meanwhile);
    assert!(output.ends_with("BUS\n"), "{output}");
    assert_eq!(contents, b"second\n");
}
