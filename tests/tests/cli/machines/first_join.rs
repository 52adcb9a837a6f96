//! Tests of what happens to a standalone node when another machine joins it for the first time. The node must
//! become a member of a Raft cluster, whichever options it was started with.

use std::fs;
use std::thread;

use kos_tests::{Rng, copy_binary, wait_for};

use super::{Machine, form_cluster, join_args, lan};
use crate::test_env::LEN;

/// A script that holds a file lock and appends numbers, without fsync, until `/var/lib/stop` exists. It then
/// syncs the file and prints how many numbers it wrote.
const HOLD: &str = "
import fcntl, os, time
file = os.open('/kos/mem/numbers', os.O_CREAT | os.O_WRONLY | os.O_APPEND)
fcntl.flock(file, fcntl.LOCK_EX)
count = 0
while not os.path.exists('/var/lib/stop'):
    count += 1
    os.write(file, b'%d\\n' % count)
    time.sleep(0.0005)
os.fsync(file)
print(count)
";

fn worker_state(machine: &Machine, name: &str) -> Option<String> {
    let status = machine.status();
    let worker = status["workers"].as_array()?.iter().find(|worker| worker["name"] == name)?;
    worker["state"].as_str().map(str::to_owned)
}

fn join_with(machine: &Machine, init_output: &str) {
    machine.kos(&[&join_args(init_output)[..], &["--tier-ram", "64M"]].concat());
}

#[test]
fn locks_buffered_writes_jobs_and_socket_mounts_survive_the_first_join() {
    let machines = [(); 2].map(|()| Machine::boot());
    let _switch = lan(&machines);
    let [first, second] = &machines;
    let invitation = first.kos(&["init", "--tier-ram", "64M"]);
    first.expect(&["mount", "-t", "kosfs", "/var/lib/kosfs/kos.sock", "/mnt"]);
    let job_file = |file: &str| format!("/kos/jobs/by-name/stays/{file}");
    first.submit_job(
        "stays",
        &format!("--on=node={}", first.name()),
        "until [ -e go ]; do sleep 0.1; done; echo $KOS_ATTEMPT",
    );
    wait_for("the job", || first.run(&["cat", &job_file("why")]).1.starts_with("it runs on"));
    let count = thread::scope(|scope| {
        let writer = scope.spawn(|| first.expect(&["python3", "-c", HOLD]));
        let joined = std::panic::catch_unwind(|| {
            wait_for("the first numbers", || first.run(&["test", "-s", "/mnt/mem/numbers"]).0 == Some(0));
            join_with(second, &invitation);
            wait_for("two replicas", || second.replicas_in_sync() == 2);
            assert_eq!(
                second.run(&["flock", "-n", "/kos/mem/numbers", "true"]).0,
                Some(1),
                "the lock is held"
            );
        });
        fs::write(first.root().join("var/lib/stop"), b"").expect("the stop file");
        joined.expect("the join");
        writer.join().expect("the writer")
    });
    let numbers = second.expect(&["cat", "/kos/mem/numbers"]);
    assert!(
        numbers.lines().map(str::parse).eq((1..=count.trim().parse().expect("a number")).map(Ok::<u32, _>))
    );

    // Draining `node-1` must also drain the job agent on the same machine. The agent is not named `node-1`:
    // it registered under the host name, and keeps that name while its job is running.
    for (command, state) in [("drain", "draining"), ("undrain", "up")] {
        first.expect(&["sh", "-c", &format!("echo {command} > /kos/nodes/node-1/ctl")]);
        wait_for(command, || worker_state(first, &first.name()).as_deref() == Some(state));
    }
    first.expect(&["touch", &job_file("work/go")]);
    assert_eq!(first.expect(&["cat", &job_file("wait"), &job_file("stdout")]), "0\n1\n");
    wait_for("the agent's new name", || {
        worker_state(first, "node-1").is_some() && worker_state(first, &first.name()).is_none()
    });

    // The socket path from before the join must still work, both for the existing mount and for a new mount.
    for _ in 0..2 {
        first.expect(&["cmp", "/mnt/mem/numbers", "/kos/mem/numbers"]);
        first.expect(&["sh", "-c", "umount /mnt && mount -t kosfs /var/lib/kosfs/kos.sock /mnt"]);
    }
    first.expect(&["umount", "/mnt"]);
}

#[test]
fn machine_with_several_agents_and_nodes_becomes_a_member() {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    machines[0].kos(&["up", "--agents", "2", "--nodes", "2", "--tier-ram", "64M"]);
    let data = Rng::new(3).bytes(LEN);
    machines[0].write("file", &data);
    let (machines, _switch) = form_cluster(machines);
    let [first, second, third] = &machines[..] else { panic!("three machines") };
    let agents_are = |state| {
        ["node-1-1", "node-1-2"].iter().all(|name| worker_state(second, name).as_deref() == Some(state))
    };
    wait_for("both agents", || agents_are("up"));
    wait_for("one replica on each machine", || {
        let status = second.status();
        [0, 1, 2, 3].map(|nth| status["nodes"][nth]["copy"].is_string()) == [true, false, true, true]
            && status["leader_may_fail"] == true
    });

    // Nodes 1 and 2 both run on the machine `first`. A new file must stay readable when that machine stops, so
    // the two nodes together may hold at most two shards of each stripe.
    second.write("spread", &data);
    first.kos(&["down"]);
    wait_for("all processes to exit", || first.processes().is_empty());
    third.write("meanwhile", b"words");
    assert!(third.read("file") == data && third.read("spread") == data);
    first.kos(&["up"]);
    wait_for("the remembered agents and nodes", || agents_are("up") && second.status()["nodes_up"] == 4);
    assert!(third.read("file") == data && first.read("meanwhile") == b"words");
    second.expect(&["sh", "-c", "echo drain > /kos/nodes/node-1/ctl"]);
    wait_for("both agents to drain", || agents_are("draining"));
    assert_eq!(first.try_kos(&["up", "--nodes", "3"]).0, Some(1));
}

#[test]
fn node_with_another_fuse_backend_becomes_a_member_at_its_next_start() {
    let machines = [(); 2].map(|()| Machine::boot());
    let _switch = lan(&machines);
    let [first, second] = &machines;
    let invitation = first.kos(&["init", "--tier-ram", "64M"]);
    let restart = || {
        first.kos(&["down"]);
        first.kos(&["up", "--session", "fuser"]);
    };
    restart();
    first.write("file", b"words");
    join_with(second, &invitation);
    wait_for("the advice", || first.try_kos(&["status"]).1.contains("run `kos down` and `kos up`"));
    restart();
    wait_for("two replicas", || second.replicas_in_sync() == 2);
    assert_eq!(first.processes_with_option(&["state=/var/lib/kosfs,session=fuser"]).len(), 1);
    assert!(first.read("file") == b"words" && second.read("file") == b"words");
}

#[test]
fn node_of_an_ordinary_user_becomes_a_member() {
    let machines = [(); 2].map(|()| Machine::boot());
    let _switch = lan(&machines);
    let [first, second] = &machines;
    let setup = "mknod -m 666 /var/lib/fuse c 10 229; mount --bind /var/lib/fuse /dev/fuse
        mkdir -p /opt/kosfs; install -d -o nobody /var/lib/kosfs /kos";
    first.expect(&["sh", "-ec", setup]);
    for name in ["kos", "fabricd", "mount-kosfs"] {
        copy_binary(name, &first.root().join("opt/kosfs").join(name));
    }
    let as_user = |script: &str| {
        let script =
            format!("export PATH=/opt/kosfs:$PATH KOS_STATE=/var/lib/kosfs KOS_MOUNT=/kos; {script}");
        first.expect(&["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "sh", "-ec", &script])
    };
    join_with(second, &as_user("kos init; echo before >/kos/mem/file"));
    wait_for("two replicas", || second.replicas_in_sync() == 2);
    as_user("echo after >>/kos/mem/file; kos down; kos up; echo again >>/kos/mem/file");
    assert!(second.read("file") == b"before\nafter\nagain\n");
    as_user("kos down");
    wait_for("all processes to exit", || first.processes().is_empty());
}
