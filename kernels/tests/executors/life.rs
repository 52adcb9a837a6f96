//! Tests of starting, suspending and terminating tasks.

use std::fs;
use std::time::Duration;

use kos_kernels::{Sandbox, Stop};

use crate::room::{Room, USER, read, runs, unusual, wait_for};

pub(crate) fn it_runs_as_it_was_asked_to(room: &Room) {
    let mut task = room
        .script("id -u; id -g; id -G; pwd; env | sort; echo err >&2; grep SigBlk /proc/self/status; exit 3");
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        task.sandbox = sandbox;
        let ended = room.run(&task);
        assert_eq!((ended.exit, &*ended.reason), (3, ""), "{}", read(&task.stderr));
    }
    let cwd = task.cwd.display();
    let mount = room.region("");
    let once = format!(
        "{USER}\n{USER}\n{USER} 5001\n{cwd}\nMOUNT={}\nPATH=/usr/bin:/bin\nPWD={cwd}\nSHLVL=1\n_=/usr/bin/env\n\
         SigBlk:\t0000000000000000\n",
        mount.display()
    );
    assert_eq!(read(&task.stdout), once.repeat(2), "appended");
    assert_eq!(read(&task.stderr), "err\nerr\n");
}

pub(crate) fn what_cannot_begin_says_so(room: &Room) {
    let ended = room.run(&room.task(&["no-such-program"]));
    assert_eq!(ended.exit, 127);
    assert!(ended.reason.starts_with("cannot start no-such-program: "), "{}", ended.reason);
    let mut task = room.script("true");
    task.reads = vec![room.region("none")];
    let ended = room.run(&task);
    assert!(ended.exit != 0 && ended.reason.contains("/none: No such file"), "{ended:?}");
}

pub(crate) fn stops_reach_all_of_it(room: &Room) {
    let sleep = unusual(1);
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        let mut polite =
            room.script(&format!("trap 'echo bye; exit 0' TERM; touch begun; sleep {sleep} & wait"));
        // This task ignores SIGTERM. It has one child in its own process group and one child in a separate
        // group.
        let mut deaf =
            room.script(&format!("trap '' TERM; sleep {sleep} & set -m; sleep {sleep} & touch begun; wait"));
        for task in [&mut polite, &mut deaf] {
            task.sandbox = sandbox;
            room.start(task);
            wait_for("begin", || task.cwd.join("begun").exists());
            room.stop(task, Stop::Ask);
        }
        assert_eq!((room.end(&polite).exit, read(&polite.stdout)), (0, "bye\n".into()));
        assert!(runs(&sleep) && room.is_quiet(), "the task ignores SIGTERM");
        room.stop(&deaf, Stop::Force);
        let ended = room.end(&deaf);
        assert_eq!((ended.exit, &*ended.reason), (137, "ended by signal 9"));
        assert!(!runs(&sleep), "children are left");
        let mut plain = room.script(&format!("touch begun; exec sleep {sleep}"));
        plain.sandbox = sandbox;
        room.start(&plain);
        wait_for("begin", || plain.cwd.join("begun").exists());
        room.stop(&plain, Stop::Ask);
        let ended = room.end(&plain);
        assert_eq!((ended.exit, &*ended.reason), (143, "ended by signal 15"));
        room.stop(&plain, Stop::Force);
    }
}

pub(crate) fn it_stands_still_and_goes_on(room: &Room) {
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        let mut task = room.script("until [ -e go ]; do echo -n x; sleep 0.01; done");
        task.sandbox = sandbox;
        let written = || read(&task.stdout).len();
        room.start(&task);
        wait_for("begin", || written() > 0);
        room.stop(&task, Stop::Freeze);
        // The task can still write until the freeze takes effect, so wait for its output to stop growing.
        let mut before = 0;
        wait_for("the freeze", || {
            let had = std::mem::replace(&mut before, written());
            std::thread::sleep(Duration::from_millis(200));
            had == before
        });
        room.stop(&task, Stop::Thaw);
        wait_for("the task to resume", || written() > before);
        // A frozen task must also be terminated by SIGTERM.
        room.stop(&task, Stop::Freeze);
        room.stop(&task, Stop::Ask);
        assert_eq!(room.end(&task).exit, 143);
    }
}

pub(crate) fn its_end_is_that_of_all_it_started(room: &Room) {
    let sleep = unusual(2);
    // Start a daemon in the usual way, with a double fork and a new session.
    let ended = room.run(&room.script(&format!("(setsid sleep {sleep} & ) & wait; exit 0")));
    assert_eq!((ended.exit, &*ended.reason), (0, ""));
    assert!(!runs(&sleep), "a daemon is left");
    // The light sandbox denies `setsid`, so the background process stays in the job's session.
    let mut task = room.script(&format!("set -m; (setsid sleep {sleep} || sleep {sleep}) & exit 0"));
    task.sandbox = Sandbox::Light;
    assert_eq!(room.run(&task).exit, 0);
    assert!(!runs(&sleep), "a daemon is left");
}

pub(crate) fn it_sees_its_own_tree(room: &Room) {
    fs::write(room.region("data"), "words\n").expect("write");
    let script = "cat $MOUNT/data /kos/data; echo new > /kos/${PWD#$MOUNT}/new; ls /proc | grep -c '^[0-9]'; ls -A /tmp | wc -l";
    let task = room.script(script);
    let said = room.output(&task);
    let lines: Vec<_> = said.lines().collect();
    assert_eq!(lines[..2], ["words", "words"]);
    assert_eq!(read(&task.cwd.join("new")), "new\n");
    let processes: u32 = lines[2].parse().expect("a number");
    assert!(processes < 8, "its own only: {processes}");
    assert_eq!(lines[3], "1", "/tmp holds only the mount's parent");
}

pub(crate) fn each_begins_like_the_first(room: &Room) {
    // List the processes with a shell glob, because the other processes of a pipeline would appear
    // nondeterministically.
    let script = "echo $$; id; umask; ulimit -a; env; ls /proc/self/fd; cd /proc; echo [0-9]*; cd - >/dev/null; cat /proc/net/tcp
        grep -E '^(Sig[^Q]|Cap|NoNew|Seccomp|Threads)' /proc/self/status; cut -d ' ' -f 5-7 /proc/self/stat
        grep -oE ' /(tmp|var/tmp|dev/shm|run|proc|kos) .*' /proc/self/mountinfo; ls -A /tmp /var/tmp /dev/shm; echo mine > /tmp/mine; sleep 60 &";
    let task = room.script(script);
    let first = room.output(&task);
    assert!(first.contains("NoNewPrivs:\t1") && !first.contains("mine"), "{first}");
    for n in 2..6 {
        // Run another task with the same sandbox settings in between. Its environment and files must not
        // leak.
        let mut other = room.script("sleep 60 & echo mine > /tmp/mine");
        other.env.push(("OTHER".into(), "mine".into()));
        room.output(&other);
        assert_eq!(room.output(&task), first.repeat(n));
    }
}

pub(crate) fn what_it_used_is_told(room: &Room) {
    let script = "x=$(head -c 20M /dev/zero | tr '\\0' x); for i in {1..50000}; do :; done; echo done";
    for sandbox in [Sandbox::Full, Sandbox::Light] {
        let mut task = room.script(script);
        task.sandbox = sandbox;
        let usage = room.run(&task).usage;
        assert!(usage.cpu_ms >= 20, "{usage:?}");
        assert!(usage.mem_bytes >= 20 << 20, "{usage:?}");
        assert!(usage.read_bytes >= 20 << 20 && usage.written_bytes >= 20 << 20, "{usage:?}");
    }
}

pub(crate) fn parts_of_a_program_know_each_other(room: &Room) {
    let mut task =
        room.script("getent hosts other here; cat ../hosts; touch /etc/hosts 2>/dev/null && echo writes");
    (task.network, task.hosts) =
        (true, vec!["10.1.2.3 other other-1".to_owned(), "10.1.2.4 here".to_owned()]);
    room.run(&task);
    let said = read(&task.stdout);
    let words: Vec<_> =
        said.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let hosts = ["10.1.2.3 other other-1", "10.1.2.4 here"];
    assert_eq!(words, [hosts, hosts].concat(), "{}", read(&task.stderr));
    // A later attempt with a different host list must replace the file's contents.
    task.hosts.pop();
    room.run(&task);
    assert_eq!(read(&task.home.join("hosts")), "10.1.2.3 other other-1\n");
}
