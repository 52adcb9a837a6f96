//! Tests of what `kos submit` passes to a command, of `kos submit --wait` for a service, and of `kos rerun`.

use kos_tests::Daemon;

use crate::steps::login;
use crate::{JobsDir, sh_as};

#[test]
fn command_inherits_the_environment_in_private() {
    let mut daemon = Daemon::start();
    let script = r#"set -e
mkdir -p venv; printf '#!/bin/sh\necho "venv [$TOKEN] [$OTHER]"\n' >venv/python3; chmod +x venv/python3
export PATH=$PWD/venv:$PATH TOKEN=secret OTHER=other
output() { kos logs $(kos submit --wait --readers=all "$@"); }
output --here -- python3
output --env OTHER=set -- python3
output --clean-env --env TOKEN --env A=b -- $PWD/venv/python3
output --clean-env -- sh -c 'command -v python3 | grep -c venv || true'
kos submit --env UNSET -- true 2>&1 | grep -o '"UNSET" is not set'
grep -ls 'secre[t]' ../jobs/[0-9]*/{spec,status,why,tasks} || getfattr -dm- ../jobs/[0-9]* | grep 'secre[t]' || echo private
"#;
    assert_eq!(
        login(&daemon, script),
        "venv [secret] [other]\nvenv [secret] [set]\nvenv [secret] []\n0\n\"UNSET\" is not set\nprivate\n"
    );
    daemon.stop();
}

#[test]
fn failed_start_shows_its_details_only_to_the_owner() {
    let mut daemon = Daemon::start();
    let script = r"
kos submit --wait -- TOKEN=secret train 2>&1 | grep -c secret
kos submit --wait -- 'train --token a/secret' 2>&1 | grep -c secret
cat ../jobs/[0-9]*/{status,why,tasks} <(ls ../jobs/by-name; kos ps -a) | grep -c secret
grep -hE '^(name|reason)' ../jobs/by-name/TOKEN/status
";
    let reason = "it could not start, because a file is missing; its stderr has the details";
    assert_eq!(login(&daemon, script), format!("1\n1\n0\nname = \"TOKEN\"\nreason = \"{reason}\"\n"));
    daemon.stop();
}

#[test]
fn rerun_repeats_failed_tasks_with_the_original_environment() {
    let mut daemon = Daemon::start();
    let script = r#"
job=$(WORD=first kos submit --wait --array 3%1 -- sh -c 'echo $WORD $KOS_TASK; [ $KOS_TASK != 1 ] || ! mkdir once')
kos wait $job || echo failed
export WORD=second
kos rerun --failed $job && kos wait $job && kos logs $job | xargs
kos rerun --failed $job 2>&1 | grep -o 'have succeeded'
kos rerun $job && kos wait $job && kos logs $job | wc -l
"#;
    assert_eq!(login(&daemon, script), "failed\nfirst 0 first 1 first 2 first 1\nhave succeeded\n7\n");
    daemon.stop();
}

#[test]
fn rerun_gives_no_user_a_group_back() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let submitted = sh_as(1234, "echo 'command: id -G' >groups && cat by-name/groups/wait", &jobs.dir);
    assert_eq!(submitted.stdout, b"0\n", "{submitted:?}");
    let ctl = jobs.dir.join(jobs.status("groups", "id")).join("ctl");
    let rerun = |groups| {
        let line = format!(
            "setpriv --reuid 1234 --regid 1234 --groups {groups} sh -c 'echo rerun >{}'",
            ctl.display()
        );
        crate::sh(&line, &jobs.dir).status.success()
    };
    assert_eq!([rerun("5001"), rerun("5001,5002")], [false, true]);
    assert_eq!((jobs.wait("groups"), jobs.status("groups", "attempt")), ("0\n".into(), "2".into()));
    daemon.stop();
}

#[test]
fn waiting_for_a_service_ends_with_a_verdict() {
    let mut daemon = Daemon::start();
    let script = r#"
serve() { kos submit --wait --name web --port 8000 -- "$@"; }
good=$(serve /usr/bin/python3 -Sm http.server 8000); echo $?
serve sh -c 'exit 3' 2>&1 >/dev/null | grep -o 'a replica failed to start: [^;]*'; echo ${PIPESTATUS[0]}
grep -h ^state ../jobs/$good/status ../jobs/by-name/web/status
"#;
    assert_eq!(
        login(&daemon, script),
        "0\na replica failed to start: it exited with status 3\n1\nstate = \"running\"\nstate = \"cancelled\"\n"
    );
    daemon.stop();
}
