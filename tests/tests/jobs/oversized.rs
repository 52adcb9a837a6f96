//! Tests that an extreme job file fails alone, without affecting the daemon or other jobs.

use std::fs;

use kos_tests::{Daemon, wait_for};

use crate::JobsDir;

/// Returns a Kubernetes Job in which each variable repeats the previous one twice.
fn doubling(first: &str, count: u32) -> String {
    let variables: String =
        (0..count).map(|n| format!(", {{name: V{}, value: '$(V{n})$(V{n})'}}", n + 1)).collect();
    let container =
        format!("{{name: c, command: [/bin/true], env: [{{name: V0, value: \"{first}\"}}{variables}]}}");
    format!(
        "apiVersion: batch/v1\nkind: Job\nspec: {{backoffLimit: 0, template: {{spec: {{containers: [{container}]}}}}}}\n"
    )
}

#[test]
fn extreme_job_files_fail_alone() {
    let mut daemon = Daemon::with_agents(2);
    let (jobs, pid) = (JobsDir::of(&daemon), daemon.serving_pid());
    let submit = |name: &str, text: &str| fs::write(jobs.dir.join(name), text).expect("write");
    submit("other", "#!/bin/sh\nuntil [ -e \"$KOS_MOUNT/mem/finish\" ]; do sleep 0.1; done\n");
    wait_for("the other job", || jobs.status("other", "state") == "\"running\"");

    let level = format!("{{{}a = ", "a.".repeat(70));
    submit("deep", &format!("command = 'true'\nx = {}1{}\n", level.repeat(70), "}".repeat(70)));
    assert!(jobs.why_rejected("deep").contains("more than 16 levels"));

    submit("small", &doubling("x", 10));
    assert_eq!(jobs.wait("small"), "0\n");
    // The second job's variables have only 1 MiB, but each byte takes six in the message to the agent.
    for (name, text) in [("exponential", doubling("x", 24)), ("escaped", doubling("\\u0001", 19))] {
        submit(name, &text);
        assert_eq!(jobs.wait(name), "126\n");
        assert!(
            jobs.read(name, "status").contains("exceed the limit of 4 MiB"),
            "{}",
            jobs.read(name, "status")
        );
    }

    fs::write(daemon.mem().join("finish"), "").expect("write");
    assert_eq!(jobs.wait("other"), "0\n");
    assert_eq!(jobs.status("other", "attempt"), "1");
    assert_eq!(daemon.serving_pid(), pid);
    daemon.stop();
}
