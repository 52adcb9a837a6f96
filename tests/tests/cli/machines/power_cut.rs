//! Tests a power cut in which the leader loses unsynced metadata changes that other machines have already
//! seen.

use std::fs;

use kos_tests::wait_for;

use super::cluster;

/// A script that keeps 30 new files open until `/var/lib/go-on` exists, then verifies and modifies them.
const HOLD_FILES_OPEN: &str = "
import os, time
names = ['/kos/mem/kept-%d' % number for number in range(30)]
files = [os.open(name, os.O_CREAT | os.O_RDWR) for name in names]
for name, file in zip(names, files):
    os.write(file, name.encode())
print('open', flush=True)
while not os.path.exists('/var/lib/go-on'):
    time.sleep(0.1)
for name, file in zip(names, files):
    assert os.pread(file, 99, 0) == name.encode(), name
    assert os.stat(name).st_ino == os.fstat(file).st_ino, name
    os.pwrite(file, b'more', 0)
    os.fsync(file)
print('whole', flush=True)
";

#[test]
fn metadata_lost_in_leader_power_cut_is_recovered_from_replicas() {
    let (machines, _switch) = cluster(3);
    let [first, second, third] = &machines[..] else { panic!("three are there") };
    first.kos(&["sync"]);
    // Save the synced metadata. Restoring it later simulates a power cut that loses all unsynced changes.
    first.expect(&["cp", "-a", "/var/lib/kosfs/first/meta", "/var/lib/stable"]);
    second.expect(&["bash", "-c", "python3 -c \"$1\" > /var/lib/kept 2>&1 &", "bash", HOLD_FILES_OPEN]);
    let printed = || fs::read_to_string(second.root().join("var/lib/kept")).unwrap_or_default();
    wait_for("its files", || printed() == "open\n");
    first.reboot();
    first.expect(&["sh", "-c", "cd /var/lib && rm -r kosfs/first/meta && mv stable kosfs/first/meta"]);
    // Restart the machine that lost metadata. The checks below must pass even if it is elected leader again.
    first.kos(&["up", "--tier-ram", "64M"]);
    let make =
        "for i in $(seq 30); do echo other-$i > /kos/mem/other-$i && sync /kos/mem/other-$i || exit 1; done";
    third.expect(&["sh", "-c", make]);
    second.expect(&["touch", "/var/lib/go-on"]);
    wait_for("its end", || printed().len() > "open\n".len());
    assert_eq!(printed(), "open\nwhole\n");
    let count =
        "cat /kos/mem/other-* | sort -u | grep -c '^other-'; cat /kos/mem/kept-* | grep -o more/mem | wc -l";
    for machine in &machines {
        assert_eq!(machine.expect(&["sh", "-c", count]), "30\n30\n");
    }
    for machine in machines.iter().rev() {
        machine.shut_down();
    }
}
