//! An administrator's ordinary week on one machine: maintenance, stops, quotas, and who causes the load.

use std::collections::BTreeSet;

use kos_tests::wait_for;

use crate::extremes::{sh, started};
use crate::other_users::{shared_node, with_users};

#[test]
fn maintenance_holds_new_jobs_until_it_ends_or_expires() {
    let env = started();
    sh(&env, "scontrol update NodeName=$(hostname) State=drain", 1);
    sh(&env, "kos maintenance begin nowhere", 1);
    sh(
        &env,
        "scontrol update NodeName=$(hostname) State=drain Reason='new  fan'; kos submit --name=held -- true",
        0,
    );
    assert!(sh(&env, "sinfo -R -h -o '%E|%T'", 0).starts_with("new  fan|drained"));
    env.kos(&["down"], 0);
    env.kos(&["up"], 0);
    assert!(env.kos(&["status"], 0).contains("node-1 is in maintenance (new  fan)"));
    assert!(sh(&env, "kos maintenance check", 4).contains("no other machine"));
    wait_for("the reason", || sh(&env, "cat ../jobs/by-name/held/why", 0).contains("draining"));
    sh(
        &env,
        "scontrol update NodeName=$(hostname) State=resume; kos wait held; [ -z \"$(sinfo -R -h)\" ]",
        0,
    );
    assert_eq!(
        sh(
            &env,
            "kos maintenance begin --for 2 >&-; kos submit --wait -- true &>/dev/null; kos maintenance list --json",
            0
        ),
        "[]\n"
    );
}

#[test]
fn stop_lets_jobs_save_their_state_and_uses_up_no_attempt() {
    let env = started();
    let submit = r#"job() { printf '#!/bin/bash\n#KOS --cpus=1 %s\nat=%s\n[ ! -e $at.saved ] || exit 0\ntrap "sleep %s; : >$at.saved; exit 3" %s\n: >$at.runs; while :; do sleep 0.1; done\n' "$2" $PWD/$1 $3 $4 >../jobs/$1; }
        job signalled '--checkpoint=USR1:1h' 2 USR1; job terminated '' 7 TERM
        until [ -e signalled.runs -a -e terminated.runs ]; do sleep 0.1; done"#;
    sh(&env, submit, 0);
    env.kos(&["down"], 0);
    env.kos(&["up"], 0);
    sh(&env, "kos wait signalled terminated; ls signalled.saved terminated.saved", 0);
    assert!(!sh(&env, "cat ../sys/events", 0).contains("attempts lost: 2"));

    sh(
        &env,
        r#"kos submit --name=once --restart=false -- sh -c "trap '' TERM; : >$PWD/once; sleep 600"
        kos submit --name=unfinished --restart=false --checkpoint=USR1:1h -- sh -c "trap 'exit 0' USR1; : >$PWD/unfinished; while :; do sleep 0.1; done"
        until [ -e once -a -e unfinished ]; do sleep 0.1; done"#,
        0,
    );
    env.kos(&["down", "--grace", "1"], 0);
    env.kos(&["up"], 0);
    for job in ["once", "unfinished"] {
        let status = sh(&env, &format!("cat ../jobs/by-name/{job}/status"), 0);
        assert!(
            status.contains("state = \"lost\"") && status.contains("its machine was stopped"),
            "{status}"
        );
    }
}

#[test]
fn load_is_counted_by_user_job_and_machine() {
    let env = shared_node();
    let script = r#"install -d -m 1777 all; cd all
        bob 'head -c 300000 /dev/urandom >shell'
        ann 'kos submit --wait -- sh -c "setsid -w head -c 2000000 /dev/urandom >$PWD/job"' &>/dev/null
        written() { awk -F '\t' -v kind=$1 -v uid=$2 '$1 == "\"" kind "\"" && (!uid || $2 == uid) { print int($10 / 100000) }' ../../sys/load; }
        until [ "$(written job 4321)" = 20 ]; do sleep 0.1; done
        echo $(written user 4321) $(written user 4322) $(written job 4322) $(written machine)
        grep -c '^kos_job_written_bytes_total{job_id="1",uid="4321"} 20' ../../sys/metrics
        kos top | grep -A 1 'Load by job' | grep -c '^1 sh (4321)'"#;
    assert_eq!(with_users(&env, script, 0), "20 3 23\n1\n1\n");
}

#[test]
fn default_quota_limits_users_without_their_own() {
    let env = shared_node();
    let script = r#"install -d -m 1777 all; cd all; kos quota --default --bytes 1M --inodes 3; kos quota --user 4322 --bytes 3M
        head -c 2M /dev/urandom >root; bob 'head -c 2M /dev/urandom >bob'
        ann 'head -c 2M /dev/urandom >ann' 2>&1 | grep -c 'quota exceeded' || :
        bob 'touch 1 2 3' 2>&1 | grep -c 'quota exceeded' || :
        grep 'bytes_max{' ../../sys/metrics; kos quota --default --remove; ann 'head -c 2M /dev/urandom >ann'"#;
    let limits = "kos_quota_bytes_max{uid=\"4321\"} 1048576\nkos_quota_bytes_max{uid=\"4322\"} 3145728\n";
    assert_eq!(with_users(&env, script, 0), format!("1\n1\n{limits}"));
}

#[test]
fn copying_tools_neither_see_nor_change_policies_and_quotas() {
    let env = started();
    let script = r#"own() { getfattr --only-values -n system.kos.settings "$1" | xargs; }
        mkdir -p run/cache data by-python $OUTSIDE/old/data; echo 1 >run/model; setfattr -n user.note -v 1 run
        kos set run durability=scratch; kos set run/model ec=1+0; kos quota run --bytes 1M
        setfattr -n user.kos.cache -v idle=1s run/cache
        kos quota data --bytes 1G; kos quota --user 7 --bytes 1G; kos set data ec=4+4
        cp -a run/. data; python3 -c 'import shutil; shutil.copytree("run", "by-python", dirs_exist_ok=True)'
        getfattr -n user.note data by-python >/dev/null
        for copy in by-python {by-python,data}/{model,cache}; do [ -z "$(own $copy)" ]; done
        setfattr -n user.kos.durability -v scratch $OUTSIDE/old/data
        rsync -aHAX $OUTSIDE/old/ ./; cp -a $OUTSIDE/old/. .
        own .; own data; getfattr --only-values -n trusted.kos.quota data; echo
        setfattr -x trusted.kos.quota data; own data; grep -q 'user.kos.durability was not copied' ../sys/events"#;
    let expected = "trusted.kos.quota.uid.7\ntrusted.kos.quota user.kos.ec\nbytes=1073741824\nuser.kos.ec\n";
    assert_eq!(sh(&env, script, 0), expected);
}

#[test]
fn upstream_directory_with_credentials_is_closed_once() {
    let (env, server) = (shared_node(), std::net::TcpListener::bind("127.0.0.1:0").expect("listens"));
    let value = format!("s3://bucket endpoint=http://{}", server.local_addr().expect("an address"));
    let script = format!(
        "ann 'mkdir -m 755 public private shared'; bob 'ls public private shared >/dev/null'
        ann 'setfattr -n user.kos.upstream -v \"{value}\" public
            for dir in private shared; do setfattr -n user.kos.upstream -v \"{value} keys=team\" $dir; done'
        bob 'ls public; ! ls private 2>/dev/null'; ann 'chmod 755 private shared; setfattr -x user.kos.closed private'"
    );
    with_users(&env, &script, 0);
    // Without its mark, `private` is as release 0.4.0 left such a directory.
    env.kos(&["down"], 0);
    env.kos(&["up"], 0);
    wait_for("the directory to close", || {
        sh(&env, "stat -c %a public private shared | xargs", 0) == "755 700 755\n"
    });
}

#[test]
fn setting_an_acl_clears_setgid_only_outside_the_group() {
    let env = shared_node();
    let script =
        "for group in 200 300; do install -o 4321 -g $group -m 2750 /dev/null $group; done; cp -p 300 root
        ann 'setfacl -m u:4322:rx 200 300'; setfacl -m u:4322:rx root; stat -c %a 200 300 root | xargs";
    assert_eq!(with_users(&env, script, 0), "2750 750 2750\n");
}

#[test]
fn seal_and_warm_follow_links_to_files_and_report_the_others() {
    let env = shared_node();
    let script = "mkdir -p blobs other model; head -c 1M /dev/urandom | tee blobs/weights >other/file; echo 1 >model/config
        cd model; ln -s ../blobs/weights one; ln -s ../blobs/weights two; ln -s config inside; ln -s ../other dir
        ln -s missing broken; ln -s /etc/passwd local; ln -s ../other/file planted; chown -h 4321 planted";
    sh(&env, script, 0);
    let skipped = |output: &str| {
        let names =
            output.lines().filter_map(|line| line.strip_prefix("kos: skipped model/")?.split(':').next());
        assert_eq!(
            Vec::from_iter(BTreeSet::from_iter(names)),
            ["broken", "dir", "local", "planted"],
            "{output}"
        );
    };
    let seals =
        || sh(&env, "getfattr --only-values -n user.kos.seal blobs/weights model/config other/file", 0);
    let output = sh(&env, "kos seal -r model", 0);
    skipped(&output);
    assert!(output.contains("sealed: 2 files") && seals() == "110", "{output}");
    let output = sh(&env, "kos warm --all model; getfattr -n user.kos.near blobs/weights", 0);
    skipped(&output);
    assert!(output.contains(": 1 (1.0 MiB)"), "{output}");
    skipped(&sh(&env, "kos unseal -r model", 0));
    assert_eq!(seals(), "000");
}

#[test]
fn jobs_are_killed_and_dumped_before_the_daemon() {
    let env = started();
    let settings = |pid: &str| format!("cat /proc/{pid}/oom_score_adj /proc/{pid}/coredump_filter");
    let parse = |text: String| {
        text.split_once('\n')
            .map(|(score, filter)| (score.parse::<i32>().expect("a score"), filter.to_owned()))
    };
    let daemon = parse(sh(&env, &settings(&env.pid().expect("a daemon").as_raw_nonzero().to_string()), 0))
        .expect("two lines");
    let job = format!("kos logs $(kos submit --wait -- {} 2>/dev/null)", settings("self"));
    let job = parse(sh(&env, &job, 0)).expect("two lines");
    assert!(job.0 >= 0 && job.0 > daemon.0, "{job:?} {daemon:?}");
    assert_eq!((&*daemon.1, &*job.1), ("00000000\n", "00000033\n"));
}

#[test]
fn jobs_do_not_inherit_the_priority_of_the_agent() {
    let env = started();
    assert_eq!(sh(&env, "kos logs $(kos submit --wait -- nice 2>/dev/null)", 0), "0\n");
}

#[test]
fn doctor_names_file_owners_without_an_account() {
    let env = started();
    let report = sh(&env, "echo text >file; chown 54321 file; kos doctor || true", 0);
    assert!(report.contains("no checked machine: 54321"), "{report}");
}
