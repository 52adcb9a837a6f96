//! Tests of `kos bench` on a cluster of several machines.

use kos_tests::wait_for;

use super::cluster;
use crate::bench::{FILE_WORKLOADS, QUICK, assert_compared, parse};

#[test]
fn bench_measures_all_machines_and_cleans_up() {
    let (machines, _switch) = cluster(3);
    let second = &machines[1];
    wait_for("a healthy cluster", || {
        let status = second.status();
        status["health"] == "ok" && status["leader_may_fail"] == true
    });
    let report = parse(&second.kos(&QUICK));
    assert_compared(&report, &FILE_WORKLOADS);
    let all = report["sections"].as_array().and_then(|sections| sections.last()).expect("a section");
    assert_eq!(all["machines"], 3, "{report:#}");
    let written = all["results"]["write_memory"]["amount"].as_u64().expect("bytes");
    assert!((3 << 20..=6 << 20).contains(&written), "each machine writes 1 or 2 MiB: {report:#}");
    assert!(all["results"]["tcp_stream"]["speed"].as_f64() > Some(0.0), "{report:#}");

    let measured = report["machines"].as_array().expect("machines");
    for machine in &machines {
        assert!(measured.iter().any(|one| one["host"] == machine.name()), "{report:#}");
        wait_for("the worker to exit", || machine.processes_with_option(&["bench-worker"]).is_empty());
    }
    assert_eq!(second.expect(&["ls", "-A", "/kos/mem"]), "");
    assert_eq!(second.kos(&["ps", "-a", "--json"]).trim(), "[]");
}
