//! Tests of data locality: the scheduler prefers machines that have a job's input cached.

use kos_tests::{Rng, wait_for};

use super::{Machine, cluster};

/// Runs a job that reads the test file on a machine matching `label`. Returns the `node` and `data` fields of
/// its status.
fn run(first: &Machine, label: &str) -> (String, String) {
    first.drop_job("reader", &format!("--reads=/kos/mem/file --on={label}"), "cksum /kos/mem/file");
    assert_eq!(first.expect(&["timeout", "60", "cat", "/kos/jobs/by-name/reader/wait"]), "0\n");
    let status = first.expect(&["cat", "/kos/jobs/by-name/reader/status"]);
    let value = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).expect("a key").to_owned();
    (value("node = "), value("data = "))
}

#[test]
fn a_job_begins_where_a_copy_of_its_data_is() {
    let (machines, _switch) = cluster(3);
    let first = &machines[0];
    first.write("file", &Rng::new(3).bytes(12_000_000));
    first.expect(&["setfattr", "-n", "user.kos.seal", "-v", "1", "/kos/mem/file"]);
    // The first of these jobs makes node 3 cache the file.
    wait_for("a copy on the third machine", || run(first, "node=node-3").1 == "\"all of its data, 12 MB\"");
    let host = first.expect(&["uname", "-n"]);
    for _ in 0..4 {
        let (node, data) = run(first, &format!("!node={}", host.trim()));
        assert_eq!((&*node, &*data), ("\"node-3\"", "\"all of its data, 12 MB\""));
    }
}

/// The leader's mount still holds a lease on the whole tree from when it was the only mount. Its writes must
/// nevertheless be visible to a job on another machine.
#[test]
fn the_first_job_on_another_machine_finds_what_was_just_written() {
    let (machines, _switch) = cluster(3);
    machines[0].expect(&["sh", "-c", "echo written > /kos/mem/file"]);
    machines[0].drop_job("reader", "--on=node=node-2", "cat /kos/mem/file");
    machines[0].expect(&["timeout", "60", "cat", "/kos/jobs/by-name/reader/wait"]);
    assert_eq!(machines[0].kos(&["logs", "reader"]), "written\n");
}
