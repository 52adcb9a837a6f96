//! `kos snap mirror` and `kos snap promote`, between two nodes.

use std::fs;

use crate::extremes::{sh, started};
use crate::other_users::{shared_node, with_users};
use crate::restore::{describe_tree, populate};
use crate::test_env::{TestEnv, entries};

/// A link that works, and one that breaks in the middle of a large stream.
const WHOLE: &str = "--once -- sh -c";
const CUT: &str = "--once -- sh -c 'head -c 3M | sh -c \"$0\"'";

fn mirror(from: &TestEnv, to: &TestEnv, options: &str, code: i32) -> String {
    let copy = to.mem("copy");
    sh(from, &format!("kos snap mirror west {} --metrics $OUTSIDE/lag {options}", copy.display()), code)
}

fn snapshots(env: &TestEnv) -> Vec<String> {
    entries(&env.mount().join("snap"))
}

/// Returns the lag and the time of the confirmed snapshot.
fn metrics(env: &TestEnv) -> [u64; 2] {
    let text = fs::read_to_string(env.root.path().join("lag")).expect("metrics");
    ["lag", "snapshot_timestamp"].map(|name| {
        let prefix = format!("kos_mirror_{name}_seconds{{mirror=\"west\"}} ");
        text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).expect("a value")
    })
}

#[test]
fn promotion_undoes_a_cut_stream_and_the_copy_can_be_sent_back() {
    let (east, west) = (started(), started());
    populate(&east.mem("files"));
    sh(&east, "echo old > a; kos seal a", 0);
    mirror(&east, &west, WHOLE, 0);
    let complete = describe_tree(&east.mem(""));
    sh(&east, "kos unseal a; echo new > a; rm files/text; mv files/deep z; head -c 6M /dev/urandom > m", 0);
    mirror(&east, &west, CUT, 1);
    assert_eq!(west.read("copy/a"), b"new\n");

    sh(&west, "kos snap promote copy", 0);
    assert_eq!(describe_tree(&west.mem("copy")), complete);
    sh(&west, "echo sealed > copy/a", 1);
    sh(&west, "echo work > copy/later; kos snap promote copy; test -e copy/later", 0);
    assert!(mirror(&east, &west, "--every 1s -- sh -c", 1).contains("was promoted"));
    assert!(
        sh(&west, "kos snap create x; kos snap send x | kos snap receive copy", 1).contains("was promoted")
    );
    mirror(&west, &east, WHOLE, 0);
    sh(&east, "kos snap promote copy", 0);
    assert_eq!(describe_tree(&east.mem("copy/copy")), describe_tree(&west.mem("copy")));
}

#[test]
fn mirror_resumes_prunes_and_reports_its_lag() {
    let (east, west) = (started(), started());
    sh(&east, "kos snap create mine; head -c 6M /dev/urandom > a", 0);
    mirror(&east, &west, "--every 0s -- sh -c", 2);
    mirror(&east, &west, CUT, 1);
    assert!(sh(&west, "kos snap create mine; kos snap promote copy", 1).contains("no snapshot holds"));
    assert!(sh(&west, "kos snap promote .", 1).contains("never received"));
    mirror(&east, &west, WHOLE, 0);
    let [_, confirmed] = metrics(&east);

    sh(&east, "sleep 1; mv a b", 0);
    for _ in 0..3 {
        mirror(&east, &west, "--once -- sh -c 'sh -c \"$0\" < /dev/null'", 1);
    }
    let [lag, taken] = metrics(&east);
    assert!(lag >= 1 && taken == confirmed, "{lag} {taken} {confirmed}");
    assert_eq!(snapshots(&east).len(), 3);

    mirror(&east, &west, WHOLE, 0);
    assert!(metrics(&east)[1] > confirmed);
    assert_eq!(describe_tree(&west.mem("copy")), describe_tree(&east.mem("")));
    for names in [&east, &west].map(snapshots) {
        assert!(names.len() == 2 && names.iter().any(|name| name == "mine"), "{names:?}");
    }
}

#[test]
fn path_of_more_than_4095_bytes_is_received_and_promoted() {
    let (east, west) = (started(), started());
    let deep = |env: &TestEnv, top: &str, script: &str| {
        let descend = "for name in ['d' * 200] * 25: os.makedirs(name, exist_ok=True); os.chdir(name)";
        sh(
            env,
            &format!("cd {top}; python3 -Ic \"import os; from pathlib import Path\n{descend}\n{script}\""),
            0,
        )
    };
    let show = "print(*sorted(os.listdir()), Path('a').read_text())";
    deep(&east, ".", "for name in 'abc': Path(name).write_text('old')");
    mirror(&east, &west, WHOLE, 0);
    deep(&east, ".", "Path('a').write_text('new'); os.remove('b'); os.rename('c', 'z')");
    deep(&east, ".", "Path('m').write_bytes(os.urandom(6 << 20))");
    mirror(&east, &west, CUT, 1);
    assert_eq!(deep(&west, "copy", show), "a m new\n");
    sh(&west, "kos snap promote copy", 0);
    assert_eq!(deep(&west, "copy", show), "a b c old\n");
}

#[test]
fn copy_is_on_disk_and_read_only_until_it_is_promoted() {
    let (east, west) = (started(), shared_node());
    let make = "mkdir -m 777 dir; kos set dir durability=scratch; head -c 1M /dev/urandom > dir/file; chown -R 4321 dir";
    sh(&east, make, 0);
    mirror(&east, &west, WHOLE, 0);
    let class = || sh(&west, "getfattr --only-values -n user.kos.durability copy/dir/file", 0);
    assert_eq!(class(), "disk");
    let changes = [
        "touch new",
        "mkdir new",
        "rm file",
        "mv file new",
        ": >> file",
        "chmod 600 file",
        "ln file ../../link",
    ];
    for change in changes {
        let said = with_users(&west, &format!("cd copy/dir; ann '{change}'"), 1);
        assert!(said.contains("Read-only file system"), "{change}: {said}");
    }
    with_users(&west, "ann 'cp copy/dir/file outside; ! setfattr -x user.kos.standby copy'", 0);
    with_users(&west, "kos snap promote copy; ann 'touch copy/dir/new'", 0);
    assert_eq!(class(), "scratch");
}

#[test]
fn mirror_repairs_what_root_has_changed_in_the_copy() {
    let (east, west) = (started(), started());
    sh(
        &east,
        "mkdir -p gone kept/deep; head -c 1M /dev/urandom > edited; echo 1 | tee gone/a kept/a kept/deep/b moved",
        0,
    );
    mirror(&east, &west, WHOLE, 0);
    sh(&west, "cd copy; touch gone/stray; mkdir new; echo x 1<> edited; rm -r kept moved", 0);
    sh(&east, "rm -r gone; echo more >> edited; echo 2 | tee new kept/deep/c; mv moved there", 0);
    assert!(mirror(&east, &west, WHOLE, 0).contains("held files that were not received"));
    sh(&west, "test -e copy/.kos-mirror/stray-*/stray", 0);
    sh(&east, &format!("diff -r -x .kos-mirror . {}", west.mem("copy").display()), 0);
}

#[test]
fn mirror_names_what_it_cannot_read_and_sends_it_later() {
    let (east, west) = (started(), started());
    let attributes = "for n in $(seq 280); do setfattr $verb user.$(printf %0240d $n) odd; done";
    sh(&east, &format!("echo 1 | tee odd other; verb=-n; {attributes}"), 0);
    assert!(mirror(&east, &west, WHOLE, 1).contains("missing or out of date: odd (attributes)"));
    assert_eq!(sh(&west, "cat copy/odd copy/other; stat -c %a copy/odd", 0), "1\n1\n600\n");
    let health = || sh(&east, "cat ../sys/health; grep ^kos_mirror_missing ../sys/metrics", 0);
    assert!(
        health().contains("lacks 1 files") && health().ends_with("{mirror=\"west\"} 1\n"),
        "{}",
        health()
    );
    let by_hand =
        "kos snap create next; kos snap send next --since $(ls ../snap | grep mirror) > $OUTSIDE/stream";
    sh(&east, by_hand, 0);
    let receive = format!("kos snap receive copy < {}/stream", east.root.path().display());
    assert!(sh(&west, &receive, 1).contains("only `kos snap mirror`"));

    sh(&east, &format!("verb=-x; {attributes}"), 0);
    mirror(&east, &west, WHOLE, 0);
    assert_eq!(describe_tree(&west.mem("copy")), describe_tree(&east.mem("")));
    assert!(health().starts_with("ok\n"), "{}", health());
}

#[test]
fn directory_is_closed_before_its_secret_contents_arrive() {
    let (east, west) = (started(), started());
    sh(&east, "mkdir -m 755 dir", 0);
    mirror(&east, &west, WHOLE, 0);
    sh(&east, "chmod 750 dir; echo secret > dir/a; head -c 6M /dev/urandom > dir/b", 0);
    mirror(&east, &west, CUT, 1);
    assert_eq!(sh(&west, "cat copy/dir/a; stat -c %a copy/dir", 0), "secret\n700\n");
    mirror(&east, &west, WHOLE, 0);
    assert_eq!(describe_tree(&west.mem("copy")), describe_tree(&east.mem("")));
}

#[test]
fn mirror_continues_after_the_snapshot_in_transfer_was_deleted() {
    let (east, west) = (started(), started());
    // The name is that of a snapshot from a clock that was far ahead.
    sh(&east, "echo 1 > a; kos snap create mirror-west.9000000000000", 0);
    mirror(&east, &west, WHOLE, 0);
    sh(&east, "mv a b; head -c 6M /dev/urandom > c", 0);
    mirror(&east, &west, CUT, 1);
    sh(&east, "kos snap rm mirror-west.9000000000002; rm c", 0);
    mirror(&east, &west, WHOLE, 0);
    assert_eq!(describe_tree(&west.mem("copy")), describe_tree(&east.mem("")));
    assert_eq!(snapshots(&east), ["mirror-west.9000000000002"]);
}

#[test]
fn a_user_of_the_second_site_cannot_stop_the_mirror() {
    let (east, west) = (started(), shared_node());
    sh(&east, "cp /bin/sleep program; head -c 100K /dev/urandom > grows; chown 4321 grows", 0);
    mirror(&east, &west, WHOLE, 0);
    let hold = "kos quota --user 4321 --bytes 1M
        ann 'exec 3< copy; flock -s 3; copy/program 300 > /dev/null 2>&1 & echo $! > pid'
        until [ $(cat /proc/$(cat pid)/comm) = program ]; do sleep 0.1; done";
    with_users(&west, hold, 0);
    sh(
        &east,
        "cp /bin/true program; head -c 3M /dev/urandom | tee new >> grows; chown 4321 new; echo 1 > other",
        0,
    );
    // Whether a file can get its owner depends on how much of its data is still buffered.
    mirror(&east, &west, "--once -- sh -c || test $? = 1", 0);
    sh(&west, "kill $(cat pid)", 0);
    sh(&east, &format!("diff -r -x .kos-mirror . {}", west.mem("copy").display()), 0);
    sh(&west, "kos quota --user 4321 --remove", 0);
    mirror(&east, &west, WHOLE, 0);
    assert_eq!(describe_tree(&west.mem("copy")), describe_tree(&east.mem("")));
}

#[test]
fn rename_below_a_quota_of_the_copy_is_mirrored() {
    let (east, west) = (started(), started());
    sh(&east, "mkdir team; echo 1 > team/old", 0);
    mirror(&east, &west, WHOLE, 0);
    sh(&west, "kos quota copy/team --bytes 1G", 0);
    sh(&east, "mv team/old team/new", 0);
    mirror(&east, &west, WHOLE, 0);
    sh(&east, &format!("diff -r . {}", west.mem("copy").display()), 0);
}

#[test]
fn mirror_that_has_never_connected_reports_its_lag() {
    let east = started();
    let script = "kos snap mirror west /none --every 1s -- false 2> /dev/null & trap 'kill $!' EXIT
        until grep -q '^kos_mirror_lag_seconds{mirror=.west.} [1-9]' ../sys/metrics; do sleep 0.2; done";
    sh(&east, script, 0);
}

#[test]
fn mirror_says_why_the_copy_refuses_an_owner() {
    let (east, west) = (started(), started());
    sh(&east, "touch first second; chown 4321 first second", 0);
    sh(&west, "kos quota --user 4321 --inodes 1", 0);
    let output = mirror(&east, &west, WHOLE, 1);
    assert!(output.contains("cannot set the attributes of second") && output.contains("quota"), "{output}");
    sh(&west, "kos quota --user 4321 --remove", 0);
    mirror(&east, &west, WHOLE, 0);
    assert_eq!(sh(&west, "stat -c %u copy/second", 0), "4321\n");
}
