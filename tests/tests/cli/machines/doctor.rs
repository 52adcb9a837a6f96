//! Tests of `kos doctor` on a cluster of several machines.

use kos_tests::wait_for;
use serde_json::Value;

use super::{Machine, cluster};

/// A script that replaces the `date` command with a wrapper that is an hour ahead. The test cannot change the
/// clock itself, because all simulated machines share the host's clock.
const FAST_CLOCK: &str = r#"mv /usr/bin/date /usr/bin/real-date
printf '#!/bin/sh\nexec real-date -d "1 hour" "$@"\n' >/usr/bin/date; chmod 755 /usr/bin/date"#;
/// A script that creates fake sysfs entries for an NVIDIA GPU that has no driver.
const DRIVERLESS_GPU: &str = "cd /sys/bus/pci; mount -t tmpfs none devices; mkdir devices/gpu
echo 0x10de >devices/gpu/vendor; echo 0x030200 >devices/gpu/class";

fn doctor(machine: &Machine, exit_code: i32) -> Vec<Value> {
    let (code, output) = machine.try_kos(&["doctor", "--json"]);
    assert_eq!(code, Some(exit_code), "{output}");
    serde_json::from_str(&output).expect("a JSON array")
}

#[track_caller]
fn assert_found(findings: &[Value], machine: &Machine, check: &str, result: &str, text: &str) {
    let matches = |finding: &Value| {
        finding["machine"] == machine.name()
            && finding["check"] == check
            && finding["result"] == result
            && finding["message"].as_str().is_some_and(|message| message.contains(text))
    };
    assert!(findings.iter().any(matches), "no {result} for {check} on {}: {findings:#?}", machine.name());
}

#[test]
fn doctor_finds_problems_on_other_machines() {
    let (machines, _switch) = cluster(3);
    let [first, second, third] = &machines[..] else { panic!("three machines") };
    wait_for("a healthy cluster with three workers", || {
        let status = first.status();
        let workers = status["workers"].as_array().into_iter().flatten();
        let is_ready = |worker: &&Value| {
            worker["state"] == "up" && worker["name"].as_str().is_some_and(|name| name.starts_with("node-"))
        };
        status["health"] == "ok" && status["leader_may_fail"] == true && workers.filter(is_ready).count() == 3
    });
    let findings = doctor(first, 0);
    for machine in &machines {
        for check in ["fuse", "ports", "clock", "users"] {
            assert_found(&findings, machine, check, "ok", "");
        }
        // Assert only that these checks ran, because their results depend on the host that runs the test.
        for check in ["kernel", "disks", "gpus"] {
            let matches = |finding: &Value| finding["machine"] == machine.name() && finding["check"] == check;
            assert!(findings.iter().any(matches), "{check}: {findings:#?}");
        }
    }

    first.expect(&["sh", "-c", "echo ann:x:42001:100::/:/bin/sh >>/etc/passwd"]);
    second.expect(&["sh", "-c", "echo ann:x:42002:100::/:/bin/sh >>/etc/passwd"]);
    second.expect(&["sh", "-ec", DRIVERLESS_GPU]);
    third.expect(&["sh", "-ec", FAST_CLOCK]);
    let findings = doctor(first, 4);
    let conflict = format!("user ann has ID 42002, but ID 42001 on {}", first.name());
    assert_found(&findings, second, "users", "problem", &conflict);
    assert_found(&findings, second, "gpus", "warning", "1 of 1 NVIDIA GPUs");
    assert_found(&findings, third, "clock", "problem", "enable NTP");
    assert_found(&findings, second, "clock", "ok", "");
    assert_found(&findings, third, "users", "ok", "");

    // Stop one follower. Each of the two remaining machines must report that it cannot connect to that
    // follower's port.
    let stopped = (0..3).rev().find(|&nth| !machines[nth].is_leader()).expect("a follower");
    machines[stopped].kos(&["down"]);
    wait_for("the worker to stop", || {
        let status = first.status();
        status["workers"]
            .as_array()
            .is_some_and(|all| all.iter().filter(|one| one["state"] == "up").count() == 2)
    });
    let findings = doctor(first, 4);
    let closed = format!("cannot connect to 10.77.0.{} port 7660", stopped + 1);
    for nth in (0..3).filter(|&nth| nth != stopped) {
        assert_found(&findings, &machines[nth], "ports", "problem", &closed);
    }
    assert_found(&findings, &machines[stopped], "disks", "warning", "not checked");
    assert_eq!(first.kos(&["ps", "-a", "--json"]).trim(), "[]", "the probe jobs are removed");
}
