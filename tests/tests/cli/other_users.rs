//! What one user plants, hides or uses up must not harm another.

use crate::extremes::{sh, started};
use crate::test_env::TestEnv;

/// Starts a node whose mount and `kos` all users can reach.
pub(crate) fn shared_node() -> TestEnv {
    let env = started();
    sh(&env, "chmod 755 $OUTSIDE; install -D -t $OUTSIDE/bin $PROGRAMS/kos", 0);
    env
}

/// Runs a script as root. In it, `ann SCRIPT` and `bob SCRIPT` run as those users, who share the primary group 100.
/// Only ann is in the group 200.
pub(crate) fn with_users(env: &TestEnv, script: &str, code: i32) -> String {
    let users = r#"as() { setpriv --reuid $1 --regid 100 --groups $2 env PATH=$OUTSIDE/bin:/usr/bin:/bin bash -euc "$3"; }
        ann() { as 4321 200 "$1"; }; bob() { as 4322 100 "$1"; }"#;
    sh(env, &format!("{users}\n{script}"), code)
}

#[test]
fn root_restores_nothing_through_a_users_link() {
    let env = shared_node();
    let plant = "bob 'mkdir -m 700 bob; mkdir bob/data; echo private > bob/data/labels'
        ann 'mkdir ann; ln -s $PWD/bob/data ann/data; ln -s $PWD/bob/data ann/live'
        kos snap create old; ann 'rm ann/data; mkdir ann/data'";
    with_users(&env, plant, 0);
    assert!(sh(&env, "kos restore ann/data/labels --from old", 1).contains("does not exist"));
    assert!(sh(&env, "kos history ann/data/labels", 1).contains("no snapshot contains"));
    assert!(sh(&env, "kos restore ann/live/labels --to ann/copy", 1).contains("symbolic link of user 4321"));
    assert_eq!(sh(&env, "ls -A ann ann/data | xargs", 0), "ann: data live ann/data:\n");
    sh(&env, "rm bob/data/labels; kos restore bob/data; grep -q private bob/data/labels", 0);
}

#[test]
fn an_empty_job_file_neither_blocks_its_name_nor_runs_anothers_script() {
    let env = shared_node();
    let script = r#"ann 'sleep 1000 > ../jobs/open & echo $! > writer; : > ../jobs/name'; trap 'kill $(cat writer)' EXIT
        until [ -e ../jobs/open ]; do sleep 0.1; done
        (echo 'command = "id -u"' > ../jobs/open) && exit 1
        sleep 2; kos logs $(bob 'kos submit --wait --name=name -- id -u')"#;
    assert!(with_users(&env, script, 0).contains("4322"));
}

#[test]
fn job_of_a_teams_file_is_closed_to_the_primary_group() {
    let env = shared_node();
    let script = r#"install -d -g 200 -m 2775 team
        ann 'umask 027; for name in one two; do printf "\x23!/bin/sh\necho secret\n" > team/$name; done; cp team/one own'
        ann 'kos submit --wait team/one own; mv team/two ../jobs/; cat ../jobs/by-name/two/wait' > /dev/null
        bob 'grep -hs ^name ../jobs/[0-9]*/status || :'"#;
    assert_eq!(with_users(&env, script, 0), "name = \"own\"\n");
}

#[test]
fn job_shows_others_only_its_row_unless_it_has_readers() {
    let env = shared_node();
    let script = r#"umask 022; export OUTSIDE
        ann 'printf "\x23!/bin/sh\necho secret | tee file \$KOS_RESULT/file /dev/stderr\n" > plain'
        ann 'sed "1a #KOS --readers=group" plain > group; sed "1a #KOS --env=A=b" group > variable'
        ann 'kos submit --wait plain group variable; echo "secret = 1" > bad; ! kos submit bad' &> /dev/null
        ann 'PATH=$PWD/../bin:$PATH; sbatch -H -c 2 -t 5 -p short -a 3,7 --export=A=secret --wrap true' > /dev/null
        mkfifo -m 666 $OUTSIDE/go; ann '{ cat plain; read < $OUTSIDE/go; } > ../jobs/open' &
        until [ -s ../jobs/open ]; do sleep 0.1; done
        bob 'cd ../jobs; grep -rls secret . | sort | xargs; ../bin/squeue -h -r -j 4 -o "%i %C %l %P"' || :
        echo > $OUTSIDE/go; wait"#;
    let shared = ["2/result/file", "2/spec", "2/stderr", "2/stdout", "2/work/file"];
    let without_spec = ["3/result/file", "3/stderr", "3/stdout", "3/work/file"];
    let readable: Vec<_> = shared.iter().chain(&without_spec).map(|path| format!("./{path}")).collect();
    let rows = "4_3 2 00:05:00 short\n4_7 2 00:05:00 short\n";
    assert_eq!(with_users(&env, script, 0), format!("{}\n{rows}", readable.join(" ")));
}

#[test]
fn snapshots_and_streams_hold_the_home_and_work_of_a_job() {
    let env = shared_node();
    let script = r#"kos snap create before
        ann 'kos submit --wait -- sh -c "echo 1 > \$HOME/saved; echo 2 > model"' > /dev/null
        scontrol update JobId=$(sbatch --parsable -H --wrap true) TimeLimit=5
        kos snap create after
        kos snap send before | kos snap receive copy; kos snap send after --since before | kos snap receive copy
        rm ../home/4321/saved ../jobs/1/work/model
        ann 'kos restore ../home/4321/saved; kos restore ../jobs/1/work/model'; kos restore . --from after
        bob '! cat ../snap/after/.kos-jobs/1/work/model'
        cat {../,copy/.kos-}{home/4321/saved,jobs/1/work/model} > $OUTSIDE/found; ls -A >> $OUTSIDE/found"#;
    with_users(&env, script, 0);
    assert_eq!(sh(&env, "xargs < $OUTSIDE/found", 0), "1 2 1 2 copy\n");
}

#[test]
fn kubernetes_job_uses_only_an_image_that_its_user_or_root_controls() {
    let env = shared_node();
    let job = "apiVersion: batch/v1\nkind: Job\nspec:\n  template:\n    spec:\n      restartPolicy: Never\n      \
               containers:\n      - name: c\n        image: app:1\n";
    env.write("job", job.as_bytes());
    let submit =
        |user: &str, code| with_users(&env, &format!("chmod 644 job; {user} 'kos submit job'"), code);
    with_users(&env, "ann 'mkdir -p images/app:1'", 0);
    submit("ann", 0);
    assert!(submit("bob", 1).contains("another user can change it"));
    sh(&env, "chown 0 images; chmod 1777 images", 0);
    submit("bob", 1);
    sh(&env, "chown 0:200 images; chmod 2775 images", 0);
    submit("bob", 0);
}

#[test]
fn a_mapping_that_exceeds_its_quota_gets_sigbus_and_stays_readable() {
    let env = shared_node();
    let fill = "import mmap, os
file = os.open('array', os.O_RDWR | os.O_CREAT); os.ftruncate(file, 96 << 20); array = mmap.mmap(file, 0)
for at in range(0, 96 << 20, 1 << 20): array[at:at + (1 << 20)] = os.urandom(1 << 20); array.flush(at, 1 << 20)";
    env.write("fill.py", fill.as_bytes());
    let script =
        "chmod 644 fill.py; kos quota --user 4321 --bytes 8M; ann 'ulimit -c 0; python3 fill.py; exit'";
    with_users(&env, script, 128 + libc::SIGBUS);
    let stored = sh(&env, "sync array; echo $(($(stat -c %b array) / 2048))", 0);
    assert!((8..=32).contains(&stored.trim().parse().expect("a number")), "{stored} MiB");
    assert_eq!(with_users(&env, "ann 'cat 0<> array | wc -c'", 0), format!("{}\n", 96 << 20));
}

#[test]
fn one_user_leaves_cache_directories_for_the_others() {
    let env = shared_node();
    let make = "for n in {1..300}; do mkdir $UID-$n; setfattr -n user.kos.cache -v bytes=1M $UID-$n 2>/dev/null || break; done; echo $n";
    assert_eq!(with_users(&env, &format!("ann '{make}'; bob '{make}'"), 0), "193\n49\n");
}

#[test]
fn cancelling_all_jobs_stops_a_job_that_submits_itself() {
    let env = shared_node();
    env.write(
        "job",
        b"#!/bin/sh\nfor n in 1 2; do cp $KOS_MOUNT/mem/job $KOS_MOUNT/jobs/j$KOS_JOB_ID-$n; done\n",
    );
    let script = "chmod 644 job; ann 'kos submit job' > /dev/null
        until [ $(ls ../jobs/queued | wc -l) -gt 100 ]; do sleep 0.2; done
        ann 'kos cancel --all'; ls ../jobs/queued | wc -l";
    assert_eq!(with_users(&env, script, 0), "0\n");
}

#[test]
fn cancelling_all_jobs_includes_a_job_that_is_submitted_after_sigterm() {
    let env = shared_node();
    let job = "#!/bin/sh
        trap 'sleep 1; cp $KOS_MOUNT/mem/next $KOS_MOUNT/jobs; exit' TERM; echo ready; sleep 1000 & wait";
    env.write("job", job.as_bytes());
    env.write("next", b"#!/bin/sh\nsleep 1000\n");
    let script = "id=$(kos submit job)
        until grep -q ready ../jobs/$id/stdout; do sleep 0.1; done
        kos cancel --all; ls ../jobs/failed | wc -l";
    assert_eq!(sh(&env, script, 0), "2\n");
}

#[test]
fn usage_and_audit_records_are_complete() {
    let env = started();
    let script = r#"kos submit --wait -- true; echo hourly 24 > ../sys/snapshots
        until [ $(kos usage | wc -l) = 2 ]; do sleep 0.2; done
        sed '/^.memory.AI_DATA/,+1s/"memory"/"scratch"/' ../sched/quotas > edited; cp edited ../sched/quotas
        kos snap create one; kos snap send one | kos snap receive copy; kos snap promote copy"#;
    sh(&env, script, 0);
    for size in ["40M", "48M"] {
        env.kos(&["up", "--tier-ram", size], 0);
    }
    let log = sh(&env, "kos audit", 0);
    for action in
        [r#"add [memory.AI_DATA] durability = "scratch""#, "kos snap promote copy", "--tier-ram 50331648"]
    {
        assert!(log.contains(action), "{action} is missing from {log}");
    }
}

#[test]
fn accepted_writes_are_stored_when_a_rename_or_a_clone_takes_their_room() {
    let env = shared_node();
    let script = "mkdir -m 777 team; kos quota team --bytes 4M; kos quota --user 4322 --bytes 4M
        head -c 3M /dev/urandom > data; sync data
        bob 'cat data | cat > written; cp data cloned || :'
        ann 'for n in 1 2 3 4 5; do mkdir d$n; cat data | cat > d$n/file; mv d$n team/ || :; done'
        sync ..; kos snap create one; test $(ls team | wc -l) -le 2";
    with_users(&env, script, 0);
    env.kos(&["down"], 0);
    env.kos(&["up"], 0);
    assert_eq!(
        sh(&env, "find . -name file -o -name written | xargs -n 1 -t cmp data 2>&1 | wc -l", 0),
        "6\n"
    );
}

#[test]
fn root_restores_no_private_file_into_another_users_directory() {
    let env = shared_node();
    let script =
        "ann 'mkdir -m 700 dir; echo secret > dir/file'; kos snap create one; rm -r dir; bob 'mkdir dir'";
    with_users(&env, script, 0);
    assert!(sh(&env, "kos restore .", 1).contains("now belongs to user 4322"));
    assert!(sh(&env, "kos restore dir/file", 1).contains("now belongs to user 4322"));
    sh(&env, "test ! -e dir/file; kos restore dir/file --to dir/file", 0);
}

#[test]
fn one_user_leaves_locks_for_the_others() {
    let env = shared_node();
    let hog = "import errno, fcntl, itertools, os, sys
files = [os.open(f'lock{n}', os.O_RDWR | os.O_CREAT) for n in range(900)]
try:
    for count in itertools.count(): fcntl.lockf(files[count % 900], fcntl.LOCK_EX, 1, 2 * count)
except OSError as error:
    print(count, errno.errorcode[error.errno], flush=True)
os.read(os.open(sys.argv[1], os.O_RDONLY), 1)";
    env.write("hog.py", hog.as_bytes());
    let script = "chmod 644 hog.py; mkfifo -m 666 $OUTSIDE/end
        ann 'python3 hog.py $OUTSIDE/end' | { head -n 1; bob 'flock own echo locked' || :; echo > $OUTSIDE/end; }";
    assert_eq!(with_users(&env, script, 0), "49152 ENOLCK\nlocked\n");
}
