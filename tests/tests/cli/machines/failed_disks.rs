//! Tests of disks that start to return `EIO` under a running node, and of their replacement.

use kos_tests::{Rng, wait_for};

use super::failover::write_during;
use super::{Machine, form_cluster};
use crate::test_env::LEN;

const FIRST: &str = "/var/lib/kosfs";
const SECOND: &str = "/two/kosfs";

impl Machine {
    /// Mounts an empty ext4 at `dir`.
    fn attach_ext4(&self, dir: &str) {
        let script = format!(
            "image=$(mktemp /var/lib/image.XXXXXX); mkfs.ext4 -q -m 0 -E nodiscard -J size=4 $image 1G
            mkdir -p {dir}; mount -o loop $image {dir}"
        );
        self.expect(&["sh", "-ec", &script]);
    }

    /// Shuts the ext4 at `dir` down, so that every access fails with `EIO`.
    fn break_disk(&self, dir: &str) {
        let shutdown = format!(
            "import fcntl, os, struct; fcntl.ioctl(os.open('{dir}', 0), 0x8004587D, struct.pack('I', 2))"
        );
        self.expect(&["python3", "-c", &shutdown]);
    }

    /// Follows the manual for the failed disk that is mounted at `point`, and that holds the data directory `dir`.
    fn replace_disk(&self, point: &str, dir: &str) {
        wait_for("the failure in `kos disk`", || self.disk_status(dir)["state"] == "failed");
        if dir == FIRST {
            self.expect(&["umount", "-l", point]);
        } else {
            wait_for("the node to release the disk", || self.run(&["umount", point]).0 == Some(0));
        }
        self.attach_ext4(point);
        self.kos(&["disk", "replace", dir]);
    }

    fn health(&self) -> String {
        self.run(&["cat", "/kos/sys/health"]).1
    }

    fn await_health(&self) {
        wait_for("good health", || self.health() == "ok\n");
    }

    fn has_left_first_disk(&self) -> bool {
        self.root().join("two/kosfs/states").exists()
    }
}

/// Forms a cluster whose leader has two disks that can fail, and stores `data` in the file `old`.
fn cluster_with_data(count: usize, data: &[u8]) -> (Vec<Machine>, Machine) {
    let machines: Vec<_> = (0..count).map(|_| Machine::boot()).collect();
    machines[0].attach_ext4(FIRST);
    machines[0].attach_ext4("/two");
    let (machines, switch) = form_cluster(machines);
    machines[0].kos(&["disk", "add", SECOND]);
    assert!(machines[0].root().join("two/kosfs/first-files").exists());
    machines[0].write("old", data);
    machines[0].await_health();
    (machines, switch)
}

/// Starts a standalone node with three disks that can fail.
fn standalone_with_data(data: &[u8]) -> Machine {
    let machine = Machine::boot();
    [FIRST, "/two", "/three"].iter().for_each(|dir| machine.attach_ext4(dir));
    machine.kos(&["up", "--state", FIRST, "--state", SECOND, "--state", "/three/kosfs", "--tier-ram", "64M"]);
    machine.write("old", data);
    machine.await_health();
    machine
}

#[test]
fn idle_disk_that_fails_is_named_and_its_shards_are_rebuilt() {
    let data = Rng::new(1).bytes(LEN);
    let (machines, _switch) = cluster_with_data(3, &data);
    let [owner, witness, other] = &machines[..] else { panic!("three") };
    wait_for("shards on the disk", || owner.disk_status(SECOND)["bytes_shards"].as_u64() > Some(0));
    owner.break_disk("/two");
    wait_for("the disk in the health", || witness.health().contains(&format!("{}:{SECOND}", owner.name())));
    let series = format!("kos_disk_failed{{node=\"1\",host=\"{}\",dir=\"{SECOND}\"}} 1", owner.name());
    assert!(witness.expect(&["cat", "/kos/sys/metrics"]).contains(&series));
    wait_for("the failure in `kos disk`", || owner.disk_status(SECOND)["state"] == "failed");
    assert!(owner.try_kos(&["disk", "drain", FIRST]).1.contains("no other disk that works"));
    owner.replace_disk("/two", SECOND);
    witness.await_health();
    other.kill();
    assert!(witness.read("old") == data);
}

#[test]
fn leader_survives_its_first_disk_and_keeps_its_other_shards() {
    let data = Rng::new(2).bytes(LEN);
    let (machines, _switch) = cluster_with_data(3, &data);
    let [owner, witness, other] = &machines[..] else { panic!("three") };
    write_during(&machines, || owner.break_disk(FIRST));
    wait_for("the disk in the health", || witness.health().contains(&format!("{}:{FIRST}", owner.name())));
    owner.replace_disk(FIRST, FIRST);
    witness.await_health();
    owner.expect(&["grep", "-q", "rebuilt from [1-9][0-9]* shard headers", "/two/kosfs/log/events"]);

    // The machine must vote again, and must still find its node after a restart.
    other.shut_down();
    owner.write("new", &data[5..]);
    other.kos(&["up"]);
    assert!(!owner.root().join("two/kosfs/first/learner").exists());
    owner.shut_down();
    owner.kos(&["up"]);
    assert!(!owner.has_left_first_disk(), "the node returns to the replaced disk");
    witness.await_health();
    other.kill();
    assert!(owner.read("old") == data && witness.read("new") == data[5..]);
}

#[test]
fn only_voter_continues_from_its_peers_replica() {
    let data = Rng::new(3).bytes(LEN);
    let (machines, _switch) = cluster_with_data(2, &data);
    machines[0].break_disk(FIRST);
    wait_for("the move", || machines[0].has_left_first_disk());
    machines[1].write("new", &data[5..]);
    machines[0].replace_disk(FIRST, FIRST);
    machines[1].await_health();
    assert!(machines[0].read("old") == data && machines[0].read("new") == data[5..]);
}

#[test]
fn failure_of_the_leaders_only_disk_causes_no_error_elsewhere() {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    machines[0].attach_ext4(FIRST);
    let (machines, _switch) = form_cluster(machines);
    machines[1].await_health();
    write_during(&machines[1..], || machines[0].break_disk(FIRST));
    wait_for("the report", || machines[1].health().starts_with("degraded"));
    machines[0].shut_down();
    assert_eq!(machines[0].processes_with_option(&["--store", "--serve", "--agent"]), []);
}

#[test]
fn down_without_a_disk_fails_if_writes_cannot_be_flushed() {
    let machines: Vec<_> = (0..3).map(|_| Machine::boot()).collect();
    machines[0].attach_ext4(FIRST);
    let (machines, _switch) = form_cluster(machines);
    let writer = "import os, time; os.write(os.open('/kos/mem/open', os.O_WRONLY | os.O_CREAT), b'first')
open('/var/lib/opened', 'w')
while not os.path.exists('/var/lib/go'): time.sleep(0.05)
os.write(3, b'second'); open('/var/lib/written', 'w'); time.sleep(600)";
    machines[0].expect(&["sh", "-c", "python3 -c \"$0\" </dev/null >/dev/null 2>&1 &", writer]);
    let has = |name: &str| machines[0].root().join("var/lib").join(name).exists();
    wait_for("the open file", || has("opened"));
    machines[0].break_disk(FIRST);
    machines[1..].iter().for_each(Machine::kill);
    machines[0].expect(&["touch", "/var/lib/go"]);
    wait_for("the buffered write", || has("written"));
    let (code, output) = machines[0].try_kos(&["down"]);
    assert!(code == Some(1) && output.contains("may be lost"), "{code:?}: {output}");
}

#[test]
fn tasks_of_an_agent_that_does_not_follow_the_first_directory_never_run_twice_at_once() {
    let machine = standalone_with_data(b"data");
    let script = "exec 9>>/kos/mem/runs; flock -n 9 || echo twice >&9; echo run >&9; exec sleep 600";
    machine.submit_job("long", "--cpus=1", script);
    let runs = || machine.run(&["cat", "/kos/mem/runs"]).1;
    wait_for("the job", || runs() == "run\n");
    for agent in machine.processes_with_option(&["--agent"]) {
        rustix::process::kill_process(agent, rustix::process::Signal::STOP).expect("a signal");
    }
    machine.break_disk(FIRST);
    wait_for("the second attempt", || runs().matches("run").count() == 2);
    assert_eq!(runs(), "run\nrun\n");
}

#[test]
fn standalone_node_survives_its_first_disk_with_closed_files_and_jobs() {
    let data = Rng::new(4).bytes(LEN);
    let machine = standalone_with_data(&data);
    machine.submit_job(
        "long",
        "--cpus=1",
        "echo run >>/kos/mem/runs; until [ -e /kos/mem/end ]; do sleep 0.1; done; echo end >>/kos/mem/runs",
    );
    let runs = || machine.run(&["cat", "/kos/mem/runs"]).1;
    wait_for("the job", || runs() == "run\n");
    write_during(std::slice::from_ref(&machine), || {
        machine.expect(&["dd", "if=/kos/mem/old", "of=/kos/mem/closed", "bs=1M"]);
        machine.break_disk(FIRST);
    });
    wait_for("the move", || machine.root().join("var/lib/kosfs.moved").exists());
    machine.replace_disk(FIRST, FIRST);
    machine.await_health();
    machine.write("end", b"");
    wait_for("the end of the job", || runs() == "run\nend\n");
    machine.submit_job("next", "--cpus=1", "echo next >>/kos/mem/runs");
    wait_for("the next job", || runs() == "run\nend\nnext\n");
    machine.shut_down();
    wait_for("all processes to exit", || machine.processes().is_empty());
    machine.kos(&["up"]);
    machine.await_health();
    machine.break_disk("/two");
    assert!(machine.read("old") == data && machine.read("closed") == data);
    wait_for("the rebuild", || {
        machine.health().starts_with("degraded") && !machine.health().contains("stripes")
    });
    assert!(!machine.try_kos(&["status"]).1.contains("user.kos.ec"));
}

#[test]
fn first_disk_that_died_while_the_machine_was_off_is_replaced() {
    let data = Rng::new(5).bytes(LEN);
    let (machines, _switch) = cluster_with_data(3, &data);
    machines[0].reboot();
    wait_for("the unmount", || machines[0].run(&["umount", FIRST]).0 == Some(0));
    machines[0].attach_ext4(FIRST);
    machines[0].kos(&["up", "--state", FIRST, "--state", SECOND]);
    machines[0].kos(&["disk", "replace", FIRST]);
    machines[1].await_health();
    machines[2].kill();
    assert!(machines[0].read("old") == data);
}

/// Drains the first disk as the manual says, and unmounts it.
fn drain_first_disk(machine: &Machine) {
    assert!(machine.kos(&["disk", "drain", FIRST]).contains("`kos down` and `kos up`"));
    machine.shut_down();
    machine.kos(&["up"]);
    wait_for("the drain", || machine.disk_status(FIRST)["state"] == "gone");
    assert_eq!(machine.expect(&["ls", FIRST]), "lost+found\n");
    machine.expect(&["umount", FIRST]);
    machine.await_health();
}

#[test]
fn first_disk_of_a_member_can_be_drained() {
    let data = Rng::new(6).bytes(LEN);
    let (machines, _switch) = cluster_with_data(3, &data);
    drain_first_disk(&machines[0]);
    assert!(machines[0].try_kos(&["disk", "drain", SECOND]).1.contains("no other disk"));
    machines[2].kill();
    assert!(machines[0].read("old") == data);
}

#[test]
fn status_shows_that_a_replica_does_not_vote_after_its_first_disk_has_failed() {
    let (machines, _switch) = cluster_with_data(4, b"data");
    let [owner, witness, _, absent] = &machines[..] else { unreachable!() };
    // The learner waits a while for the answer of a member that is down.
    absent.shut_down();
    owner.break_disk(FIRST);
    let note = "node 1 has lost its first data directory, and does not vote yet";
    wait_for("the learner", || witness.try_kos(&["status"]).1.contains(note));
    wait_for("its vote", || {
        let (_, status) = witness.try_kos(&["status"]);
        status.contains("node 4") && !status.contains(note)
    });
}

#[test]
fn node_says_that_another_mount_keeps_it_on_a_draining_first_disk() {
    let (machines, _switch) = cluster_with_data(3, b"data");
    let machine = &machines[0];
    machine.expect(&["mount", "-t", "kosfs", "10.77.0.1:/mem", "/mnt"]);
    machine.kos(&["disk", "drain", FIRST]);
    machine.kos(&["down"]);
    let (code, output) = machine.try_kos(&["up"]);
    assert!(code == Some(0) && output.contains("unmount this machine's other kosfs mounts"), "{output}");
    machine.expect(&["umount", "/mnt"]);
    machine.shut_down();
    machine.kos(&["up"]);
    wait_for("the drain", || machine.disk_status(FIRST)["state"] == "gone");
}

#[test]
fn first_disk_of_a_standalone_node_can_be_drained() {
    let data = Rng::new(7).bytes(LEN);
    let machine = standalone_with_data(&data);
    drain_first_disk(&machine);
    machine.shut_down();
    assert!(machine.try_kos(&["down", "--wipe"]).1.contains("nothing was wiped"));
    machine.kos(&["up"]);
    assert!(machine.read("old") == data);
}

#[test]
fn configured_directory_is_recorded_although_the_command_names_it_too() {
    let machine = Machine::boot();
    machine.attach_ext4("/two");
    machine.expect(&["sh", "-c", &format!("echo 'state = \"{SECOND}\"' >/etc/kosfs.toml")]);
    let program = kos_tests::binary("kos");
    let start = ["env", "KOS_CONFIG=/etc/kosfs.toml", program.to_str().expect("a path")];
    machine.expect(&[&start[..], &["up", "--state", SECOND, "--tier-ram", "64M"]].concat());
    machine.expect(&[&start[..], &["down"]].concat());
    wait_for("the unmount", || machine.run(&["umount", "/two"]).0 == Some(0));
    assert!(machine.run(&[&start[..], &["up"]].concat()).1.contains("is empty now"));
}

#[test]
fn former_first_directory_is_recorded_so_that_no_release_starts_empty_there() {
    let machine = standalone_with_data(b"data");
    drain_first_disk(&machine);
    let program = kos_tests::binary("kos");
    machine.expect(&["touch", "/etc/kosfs.toml"]);
    machine.expect(&["env", "KOS_CONFIG=/etc/kosfs.toml", program.to_str().expect("a path"), "up"]);
    assert_eq!(machine.expect(&["cat", "/etc/kosfs.data-dirs"]), format!("{FIRST}\n"));
}

#[test]
fn join_refuses_the_paths_of_disks_that_an_unused_node_has_drained() {
    let machine = Machine::boot();
    [FIRST, "/two", "/three"].iter().for_each(|dir| machine.attach_ext4(dir));
    machine.kos(&["up", "--state", FIRST, "--state", SECOND, "--state", "/three/kosfs", "--tier-ram", "64M"]);
    let refuses = |stale: &str| {
        let (code, why) =
            machine.try_kos(&["join", "127.0.0.1", &"0".repeat(64), "--state", FIRST, "--state", stale]);
        assert!(code == Some(1) && why.contains("kos down --wipe --state"), "{code:?}: {why}");
    };
    machine.kos(&["disk", "drain", "/three/kosfs"]);
    refuses("/three/kosfs");
    drain_first_disk(&machine);
    refuses(SECOND);
    assert_eq!(machine.expect(&["ls", FIRST]), "");
}

#[test]
fn node_does_not_return_to_the_mount_point_of_its_missing_disk() {
    let (data, machine) = (Rng::new(8).bytes(LEN), Machine::boot());
    ["/one", "/two"].iter().for_each(|dir| machine.attach_ext4(dir));
    let kos = |words: &[&str]| machine.kos(&[words, &["--state", "/one/kosfs"]].concat());
    machine.kos(&["up", "--state", "/one/kosfs", "--state", SECOND, "--tier-ram", "64M"]);
    machine.write("old", &data);
    machine.break_disk("/one");
    wait_for("the move", || machine.has_left_first_disk());
    machine.write("new", b"");
    kos(&["down"]);
    machine.expect(&["umount", "-l", "/one"]);
    kos(&["up"]);
    assert_eq!(machine.expect(&["ls", "/one"]), "");
    machine.attach_ext4("/one");
    kos(&["disk", "replace", "/one/kosfs"]);
    machine.await_health();
    assert!(machine.read("old") == data);
}

#[test]
fn only_voter_leads_again_when_its_first_disk_returns() {
    let data = Rng::new(9).bytes(LEN);
    let (machines, _switch) = cluster_with_data(2, &data);
    let [leader, other] = &machines[..] else { panic!("two") };
    other.shut_down();
    leader.write("new", &data[5..]);
    let device = leader.expect(&["findmnt", "-no", "SOURCE", FIRST]);
    let image = leader.expect(&["losetup", "-nO", "BACK-FILE", device.trim()]);
    let image = format!("/var/lib/{}", image.trim().rsplit('/').next().expect("a name"));
    leader.break_disk(FIRST);
    wait_for("the move", || leader.has_left_first_disk());
    leader.reboot();
    wait_for("the unmount", || leader.run(&["umount", FIRST]).0 == Some(0));
    leader.expect(&["mount", "-o", "loop", &image, FIRST]);
    leader.kos(&["up"]);
    assert!(leader.read("old") == data && leader.read("new") == data[5..]);
}
