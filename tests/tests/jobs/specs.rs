//! Runs the realistic job files in `tests/specs`, and compares their resources and results with
//! `expected.tsv`.

use std::fs;
use std::path::Path;

use kos_core::job::spec::{Spec, parse};
use kos_tests::{Daemon, repository, wait_for};

use crate::{JobsDir, sh};

/// Formats a job's requested cores, memory, time and tasks like the columns of `expected.tsv`.
fn requested_resources(spec: &Spec) -> [String; 4] {
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let array = spec.tasks();
    let tasks: Vec<_> = (0..array.count).map(|index| array.number(index).to_string()).collect();
    let at_once = if tasks.len() == 1 && array.first == 0 || array.at_once == u32::MAX {
        String::new()
    } else {
        format!("%{}", array.at_once)
    };
    let numbers = [spec.cpus.map(u64::from), spec.mem_bytes, spec.time_secs].map(number);
    let [cpus, mem, time] = numbers;
    [cpus, mem, time, tasks.join(",") + &at_once]
}

#[test]
fn sample_specs_match_expected_results() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    crate::images::store_image(&daemon, &["busybox:latest", "busybox:1.36"]);
    let specs = repository().join("tests/specs");
    let table = fs::read_to_string(specs.join("expected.tsv")).expect("the table");
    let rows = table.lines().skip(1).map(|line| line.split('\t').collect::<Vec<_>>());
    let rows: Vec<[&str; 7]> = rows.map(|row| row.try_into().expect("seven columns")).collect();
    assert_eq!(rows.len() + 1, fs::read_dir(&specs).expect("lists").count(), "each file has a line");
    for [name, .., state, expected] in &rows {
        let submitted = sh(&format!("cp {name} {}", jobs.dir.display()), &specs);
        assert_eq!(submitted.status.success(), *state != "refused", "{name}: {submitted:?}");
        if *state == "refused" {
            assert!(jobs.why_rejected(name).starts_with(expected), "{}", jobs.why_rejected(name));
        }
    }
    for [name, cores, mem, time, tasks, state, expected] in rows.iter().filter(|row| row[5] != "refused") {
        let spec = parse(&fs::read(specs.join(name)).expect("reads")).expect("a specification");
        assert_eq!(requested_resources(&spec), [*cores, mem, time, tasks], "{name}");
        if *state == "ready" {
            // This job needs a GPU, so it is expected to stay queued. Skip the check if the host has a GPU.
            if !Path::new("/dev/nvidia0").exists() {
                wait_for("why it waits", || jobs.read(name, "why").contains(expected));
            }
            continue;
        }
        jobs.wait(name);
        let (stdout, stderr) = (jobs.read(name, "stdout"), jobs.read(name, "stderr"));
        assert_eq!(jobs.status(name, "state"), format!("\"{state}\""), "{name}: {stderr}");
        let mut lines: Vec<_> = stdout.lines().collect();
        // The tasks of an array job print in any order.
        if spec.tasks().count > 1 {
            lines.sort_unstable();
        }
        assert!(
            *expected == "*" && !lines.is_empty() || lines.join("|") == *expected,
            "{name}: {stdout}{stderr}"
        );
    }
    let id = jobs.status("01-slurm-ordinary", "id");
    let file = format!("work/wordcount-{id}.out");
    assert_eq!(jobs.read("01-slurm-ordinary", &file), jobs.read("01-slurm-ordinary", "stdout"));
    let why = jobs.read("01-slurm-ordinary", "why");
    assert_eq!(why, "it is done\nignored Slurm options: mail-type, mail-user\n");
    daemon.stop();
}

#[test]
fn bom_crlf_and_utf16_files_are_accepted() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let saved = |text: &str| {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        [("utf-8", windows.into_bytes()), ("utf-16", utf16)]
    };
    for (name, bytes) in saved("#!/bin/sh\n#KOS --cpus=1\necho ü $KOS_CPUS\n") {
        fs::write(jobs.dir.join(name), bytes).expect("submitted");
        assert_eq!((jobs.wait(name), jobs.read(name, "stdout")), ("0\n".into(), "ü 1\n".into()), "{name}");
    }
    for (_, bytes) in saved("policy = \"fifo\"\n") {
        fs::write(daemon.mount().join("sched/policy"), bytes).expect("a policy");
    }
    for (_, bytes) in saved("[users.0]\nrunning = 9\n") {
        fs::write(daemon.mount().join("sched/quotas"), bytes).expect("quotas");
        let kept = fs::read_to_string(daemon.mount().join("sched/quotas")).expect("reads");
        assert_eq!(kept, "[users.0]\nrunning = 9\n");
    }
    daemon.stop();
}

#[test]
fn each_pod_has_its_own_host_name() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let manifest = "apiVersion: batch/v1\nkind: Job\nmetadata: {name: shard}\nspec:\n  completions: 2\n  \
        completionMode: Indexed\n  template: {spec: {containers: [{command: [sh, -c, 'echo `uname -n` $HOSTNAME']}]}}\n";
    fs::write(jobs.dir.join("pods"), manifest).expect("submitted");
    assert_eq!(jobs.wait("pods"), "0\n", "{}", jobs.read("pods", "stderr"));
    assert_eq!(jobs.read("pods", "stdout"), "shard-0 shard-0\nshard-1 shard-1\n");
    daemon.stop();
}
