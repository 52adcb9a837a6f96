//! Tests of starting, suspending and terminating tasks.

use std::fs;
use std::time::Duration;

use kos_kernels::{AttemptCommand, Sandbox};

use crate::fixture::{ExecutorFixture, USER, process_exists, read, unique_number, wait_for};

pub(crate) fn task_gets_requested_user_and_environment(fixture: &ExecutorFixture) {
    let mut task = fixture
        .script("id -u; id -g; id -G; pwd; env | sort; echo err >&2; grep SigBlk /proc/self/status; exit 3");
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        task.sandbox = sandbox;
        let ended = fixture.run(&task);
        assert_eq!((ended.exit, &*ended.reason), (3, ""), "{}", read(&task.stderr));
    }
    let cwd = task.cwd.display();
    let mount = fixture.mount_path("");
    let once = format!(
        "{USER}\n{USER}\n{USER} 5001\n{cwd}\nMOUNT={}\nPATH=/usr/bin:/bin\nPWD={cwd}\nSHLVL=1\n_=/usr/bin/env\n\
         SigBlk:\t0000000000000000\n",
        mount.display()
    );
    assert_eq!(read(&task.stdout), once.repeat(2), "appended");
    assert_eq!(read(&task.stderr), "err\nerr\n");
}

pub(crate) fn start_failure_is_reported(fixture: &ExecutorFixture) {
    let ended = fixture.run(&fixture.task(&["no-such-program"]));
    assert_eq!(ended.exit, 127);
    assert!(ended.reason.starts_with("cannot start no-such-program: "), "{}", ended.reason);
    let mut task = fixture.script("true");
    task.reads = vec![fixture.mount_path("none")];
    let ended = fixture.run(&task);
    assert!(ended.exit != 0 && ended.reason.contains("/none: No such file"), "{ended:?}");
}

pub(crate) fn termination_reaches_all_processes(fixture: &ExecutorFixture) {
    let sleep = unique_number(1);
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        let mut polite =
            fixture.script(&format!("trap 'echo bye; exit 0' TERM; touch begun; sleep {sleep} & wait"));
        // This task ignores SIGTERM. Its first child shares the shell's process group, and its second child
        // is in a separate group.
        let mut deaf = fixture
            .script(&format!("trap '' TERM; sleep {sleep} & set -m; sleep {sleep} & touch begun; wait"));
        for task in [&mut polite, &mut deaf] {
            task.sandbox = sandbox;
            fixture.start(task);
            wait_for("begin", || task.cwd.join("begun").exists());
            fixture.stop(task, AttemptCommand::Ask);
        }
        assert_eq!((fixture.end(&polite).exit, read(&polite.stdout)), (0, "bye\n".into()));
        assert!(process_exists(&sleep) && fixture.is_quiet(), "the task ignores SIGTERM");
        fixture.stop(&deaf, AttemptCommand::Force);
        let ended = fixture.end(&deaf);
        assert_eq!((ended.exit, &*ended.reason), (137, "ended by signal 9"));
        assert!(!process_exists(&sleep), "children are left");
        let mut saving = fixture.script(
            r#"bash -c "trap 'sleep 1; echo saved; exit' TERM; touch begun; while :; do sleep 0.1; done"; echo unreached"#,
        );
        saving.sandbox = sandbox;
        fixture.start(&saving);
        wait_for("begin", || saving.cwd.join("begun").exists());
        fixture.stop(&saving, AttemptCommand::Ask);
        assert_eq!((fixture.end(&saving).exit, read(&saving.stdout)), (143, "saved\n".into()));

        let mut plain = fixture.script(&format!("touch begun; exec sleep {sleep}"));
        plain.sandbox = sandbox;
        fixture.start(&plain);
        wait_for("begin", || plain.cwd.join("begun").exists());
        fixture.stop(&plain, AttemptCommand::Ask);
        let ended = fixture.end(&plain);
        assert_eq!((ended.exit, &*ended.reason), (143, "ended by signal 15"));
        fixture.stop(&plain, AttemptCommand::Force);
    }
}

pub(crate) fn task_freezes_and_thaws(fixture: &ExecutorFixture) {
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        let mut task = fixture.script("until [ -e go ]; do echo -n x; sleep 0.01; done");
        task.sandbox = sandbox;
        let written = || read(&task.stdout).len();
        fixture.start(&task);
        wait_for("begin", || written() > 0);
        fixture.stop(&task, AttemptCommand::Freeze);
        // The task can still write until the freeze takes effect, so wait for its output to stop growing.
        let mut before = 0;
        wait_for("the freeze", || {
            let had = std::mem::replace(&mut before, written());
            std::thread::sleep(Duration::from_millis(200));
            had == before
        });
        fixture.stop(&task, AttemptCommand::Thaw);
        wait_for("the task to resume", || written() > before);
        // A frozen task must also be terminated by SIGTERM.
        fixture.stop(&task, AttemptCommand::Freeze);
        fixture.stop(&task, AttemptCommand::Ask);
        assert_eq!(fixture.end(&task).exit, 143);
    }
}

pub(crate) fn task_exit_kills_background_processes(fixture: &ExecutorFixture) {
    let sleep = unique_number(2);
    // Start a daemon in the usual way, with a double fork and a new session.
    let ended = fixture.run(&fixture.script(&format!("(setsid sleep {sleep} & ) & wait; exit 0")));
    assert_eq!((ended.exit, &*ended.reason), (0, ""));
    assert!(!process_exists(&sleep), "a daemon is left");
    // The light sandbox denies `setsid`, so the background process stays in the job's session.
    let mut task = fixture.script(&format!("set -m; (setsid sleep {sleep} || sleep {sleep}) & exit 0"));
    task.sandbox = Sandbox::Light;
    assert_eq!(fixture.run(&task).exit, 0);
    assert!(!process_exists(&sleep), "a daemon is left");
}

pub(crate) fn task_has_private_mounts(fixture: &ExecutorFixture) {
    fs::write(fixture.mount_path("data"), "words\n").expect("write");
    let script = "cat $MOUNT/data /kos/data; echo new > /kos/${PWD#$MOUNT}/new; ls /proc | grep -c '^[0-9]'; ls -A /tmp | wc -l";
    let task = fixture.script(script);
    let stdout = fixture.output(&task);
    let lines: Vec<_> = stdout.lines().collect();
    assert_eq!(lines[..2], ["words", "words"]);
    assert_eq!(read(&task.cwd.join("new")), "new\n");
    let processes: u32 = lines[2].parse().expect("a number");
    assert!(processes < 8, "its own only: {processes}");
    assert_eq!(lines[3], "1", "/tmp holds only the mount's parent");
}

pub(crate) fn repeated_tasks_start_in_identical_state(fixture: &ExecutorFixture) {
    // List the processes with a shell glob, because the other processes of a pipeline would appear
    // nondeterministically.
    let script = "echo $$; id; umask; ulimit -a; env; ls /proc/self/fd; cd /proc; echo [0-9]*; cd - >/dev/null; cat /proc/net/tcp
        grep -E '^(Sig[^Q]|Cap|NoNew|Seccomp|Threads)' /proc/self/status; cut -d ' ' -f 5-7 /proc/self/stat
        grep -oE ' /(tmp|var/tmp|dev/shm|run|proc|kos) .*' /proc/self/mountinfo; ls -A /tmp /var/tmp /dev/shm; echo mine > /tmp/mine; sleep 60 &";
    let task = fixture.script(script);
    let first = fixture.output(&task);
    assert!(first.contains("NoNewPrivs:\t1") && !first.contains("mine"), "{first}");
    for n in 2..6 {
        // Run another task with the same sandbox settings in between. Its environment and files must not
        // leak.
        let mut other = fixture.script("sleep 60 & echo mine > /tmp/mine");
        other.env.push(("OTHER".into(), "mine".into()));
        fixture.output(&other);
        assert_eq!(fixture.output(&task), first.repeat(n));
    }
}

pub(crate) fn resource_usage_is_reported(fixture: &ExecutorFixture) {
    let script = "x=$(head -c 20M /dev/zero | tr '\\0' x); for i in {1..50000}; do :; done; echo done";
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        let mut task = fixture.script(script);
        task.sandbox = sandbox;
        let usage = fixture.run(&task).usage;
        assert!(usage.cpu_ms >= 20, "{usage:?}");
        assert!(usage.mem_bytes >= 20 << 20, "{usage:?}");
        assert!(usage.read_bytes >= 20 << 20 && usage.written_bytes >= 20 << 20, "{usage:?}");
    }
}

pub(crate) fn ranks_resolve_each_others_hosts(fixture: &ExecutorFixture) {
    let mut task =
        fixture.script("getent hosts other here; cat ../hosts; touch /etc/hosts 2>/dev/null && echo writes");
    (task.network, task.hosts) =
        (true, vec!["10.1.2.3 other other-1".to_owned(), "10.1.2.4 here".to_owned()]);
    fixture.run(&task);
    let stdout = read(&task.stdout);
    let words: Vec<_> =
        stdout.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let hosts = ["10.1.2.3 other other-1", "10.1.2.4 here"];
    assert_eq!(words, [hosts, hosts].concat(), "{}", read(&task.stderr));
    // A later attempt with a different host list must replace the file's contents.
    task.hosts.pop();
    fixture.run(&task);
    assert_eq!(read(&task.home.join("hosts")), "10.1.2.3 other other-1\n");
}
