//! Tests of distributed jobs whose ranks run on different machines.

use std::collections::BTreeSet;
use std::fs;
use std::thread::available_parallelism;

use kos_tests::wait_for;

use super::{Machine, STAGING_FILE, cluster};

/// A job in which rank 1 connects to rank 0 by host name and records the greeting that it receives. Both
/// ranks then sleep.
const PROGRAM: &str = r#"exec python3 -c '
import os, socket, time
port = int(os.environ["MASTER_PORT"])
if os.environ["RANK"] == "0":
    socket.create_server((os.environ["MASTER_ADDR"], port)).accept()[0].sendall(b"hello")
else:
    host = open("../hosts").readline().split()[1]
    for _ in range(300):
        try:
            said = socket.create_connection((host, port)).recv(9).decode()
            break
        except OSError:
            time.sleep(0.1)
    open("/kos/mem/heard-" + os.environ["KOS_ATTEMPT"], "w").write(said)
time.sleep(600)'"#;

#[test]
fn ranks_communicate_and_restart_after_machine_failure() {
    let (mut machines, _switch) = cluster(3);
    let read = |on: &Machine, file: &str| on.run(&["cat", file]).1;
    let script = "#!/bin/bash\n#SBATCH --nodes=3\nsrun -l uname -n | sort > /kos/mem/names\n";
    fs::write(machines[0].root().join(&STAGING_FILE[1..]), script).expect("a copy");
    machines[0].expect(&["cp", STAGING_FILE, "/kos/jobs/nodes"]);
    assert_eq!(read(&machines[0], "/kos/jobs/by-name/nodes/wait"), "0\n");
    let names: Vec<_> = machines.iter().map(|machine| machine.expect(&["uname", "-n"])).collect();
    let output = read(&machines[0], "/kos/mem/names");
    let output: BTreeSet<_> =
        output.lines().filter_map(|line| line.split_once(": ")).map(|(_, name)| name).collect();
    assert_eq!(output, names.iter().map(|name| name.trim()).collect());

    // Each rank requests all cores of a machine, so the ranks must run on different machines.
    let cores = available_parallelism().map_or(2, |cores| cores.get().max(2));
    machines[0].submit_job("ranks", &format!("--ranks=2 --cpus={cores}"), PROGRAM);
    wait_for("rank 0's greeting", || read(&machines[0], "/kos/mem/heard-1") == "hello");
    let hosts = read(&machines[0], "/kos/jobs/by-name/ranks/hosts");
    let hosts_rank = |name: &String| hosts.contains(&format!(" {}", name.trim()));
    assert!(hosts.lines().all(|line| line.starts_with("10.77.0.")), "{hosts}");
    let lost = names.iter().rposition(hosts_rank).expect("a machine of its own");
    assert!(lost > 0, "{hosts}");
    drop(machines.remove(lost));
    wait_for("the second attempt", || read(&machines[0], "/kos/mem/heard-2") == "hello");
    machines[0].kos(&["cancel", "ranks"]);
    machines.iter().rev().for_each(Machine::shut_down);
}
