//! Tests of data locality: the scheduler prefers machines that have a job's input cached.

use kos_tests::{Rng, wait_for};

use super::{Machine, cluster};

/// Runs a job that reads the test file on a machine matching `label`. Returns the `node` and `data` fields of
/// its status.
fn run(leader: &Machine, label: &str) -> (String, String) {
    run_command(leader, label, "cksum /kos/mem/file")
}

fn run_command(leader: &Machine, label: &str, command: &str) -> (String, String) {
    leader.submit_job("reader", &format!("--reads=/kos/mem/file --on={label}"), command);
    assert_eq!(leader.expect(&["timeout", "60", "cat", "/kos/jobs/by-name/reader/wait"]), "0\n");
    let status = leader.expect(&["cat", "/kos/jobs/by-name/reader/status"]);
    let value = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).expect("a key").to_owned();
    (value("node = "), value("data = "))
}

#[test]
fn job_runs_where_its_input_is_cached() {
    let (machines, _switch) = cluster(3);
    let leader = &machines[0];
    leader.write("file", &Rng::new(3).bytes(12_000_000));
    leader.expect(&["setfattr", "-n", "user.kos.seal", "-v", "1", "/kos/mem/file"]);
    // Run the job on node 3 repeatedly until it reports that all its data is local. The first run makes node
    // 3 cache the file.
    wait_for("a copy on the third machine", || run(leader, "node=node-3").1 == "\"all of its data, 12 MB\"");
    let host = leader.expect(&["uname", "-n"]);
    for _ in 0..4 {
        let (node, data) = run(leader, &format!("!node={}", host.trim()));
        assert_eq!((&*node, &*data), ("\"node-3\"", "\"all of its data, 12 MB\""));
    }
}

#[test]
fn first_node_prefetches_inputs_and_is_not_mistaken_for_the_leader() {
    const ALL: &str = "\"all of its data, 12 MB\"";
    let (machines, _switch) = cluster(3);
    // Make another machine the leader.
    machines[0].kos(&["down"]);
    machines[1].write("file", &Rng::new(3).bytes(12_000_000));
    machines[0].kos(&["up"]);
    machines[1].expect(&["setfattr", "-n", "user.kos.seal", "-v", "1", "/kos/mem/file"]);
    // The job never opens the file, so only the scheduler's prefetch can cache it.
    let data_on = |node: &str| run_command(&machines[1], &format!("node={node}"), "true").1;
    wait_for("a copy on node 1", || data_on("node-1") == ALL);
    assert_ne!(data_on("node-2"), ALL);
    assert_ne!(data_on("node-3"), ALL);
}

/// A job on another machine must see what was just written through the leader's mount.
///
/// That mount is a special case, because it was the only mount at first. It therefore received a lease that
/// lets it buffer writes anywhere in the filesystem. It still holds that lease when the test writes.
#[test]
fn the_first_job_on_another_machine_finds_what_was_just_written() {
    let (machines, _switch) = cluster(3);
    machines[0].expect(&["sh", "-c", "echo written > /kos/mem/file"]);
    machines[0].submit_job("reader", "--on=node=node-2", "cat /kos/mem/file");
    machines[0].expect(&["timeout", "60", "cat", "/kos/jobs/by-name/reader/wait"]);
    assert_eq!(machines[0].kos(&["logs", "reader"]), "written\n");
}
