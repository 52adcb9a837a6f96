//! Tests of the native executor: the conformance suite as root and as an ordinary user, launcher-specific
//! behaviour, and job startup cost.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use kos_kernels::{Event, Executor, Native, Sandbox};
use rustix::process::{Pid, Signal, kill_process};

use crate::conformance;
use crate::hostile::example;
use crate::room::{Dirs, Room, USER, read, runs, unusual, wait_for};

/// The number of jobs in each measurement or stress test. The throughput measurement runs `AT_ONCE` of them
/// concurrently.
const JOBS: usize = 200;
const AT_ONCE: usize = 4;

fn native(program: &Path, before: &[&str], dirs: &Dirs, report: Sender<Event>) -> Box<dyn Executor> {
    let paths = [word(dirs), dirs.mount(), dirs.state()];
    let args: Vec<&OsStr> =
        before.iter().map(OsStr::new).chain(paths.iter().map(|path| path.as_os_str())).collect();
    let report = move |event| drop(report.send(event));
    Box::new(Native::start(program, &args, report).expect("launcher"))
}

fn word(dirs: &Dirs) -> PathBuf {
    dirs.state().join("launcher")
}

fn room() -> Room {
    Room::new(|dirs, report| native(&example("launcher"), &[], dirs, report))
}

conformance!(room());

/// Runs part of the suite with a non-root launcher, which has no cgroups and uses a user namespace.
mod of_a_user {
    use super::*;

    fn room() -> Room {
        Room::new(|dirs, report| {
            chown(dirs.state(), Some(USER), Some(USER)).expect("chown");
            let launcher = dirs.mount().join("launcher");
            assert!(
                Command::new("cp").arg(example("launcher")).arg(&launcher).status().expect("cp").success()
            );
            let id = USER.to_string();
            let before = ["--reuid", &id, "--regid", &id, "--clear-groups", launcher.to_str().expect("text")];
            native("/usr/bin/setpriv".as_ref(), &before, dirs, report)
        })
    }

    conformance!(room(); life: stops_reach_all_of_it, it_stands_still_and_goes_on, its_end_is_that_of_all_it_started);
    conformance!(room(); hostile: the_network_is_there_for_who_asks);
    conformance!(room(); images: an_image_is_all_that_it_sees, an_archive_is_unpacked_once);
}

/// Returns the launcher's PID. Its children are the running jobs and the spare sandboxes.
fn launcher(room: &Room) -> Pid {
    // This tag is unique to the launcher's command line. Its forked children share the tag, so pick the
    // oldest match.
    let word = word(room.dirs()).display().to_string();
    let found = Command::new("pgrep").args(["--oldest", "--full", &word]).output().expect("pgrep");
    let pid = String::from_utf8_lossy(&found.stdout).trim().parse().expect("the launcher");
    Pid::from_raw(pid).expect("a process")
}

fn children(parent: Pid) -> Vec<Pid> {
    let parent = parent.as_raw_nonzero();
    let pids = read(format!("/proc/{parent}/task/{parent}/children").as_ref());
    pids.split_whitespace()
        .map(|pid| Pid::from_raw(pid.parse().expect("a number")).expect("a process"))
        .collect()
}

/// Runs tasks until the launcher has spare sandboxes, and returns their PIDs. Retries are needed because any
/// concurrent mount discards the spares.
fn have_spares(room: &Room, launcher: Pid) -> Vec<Pid> {
    let mut spares = Vec::new();
    wait_for("spare sandboxes", || {
        room.output(&room.script("true"));
        spares = children(launcher);
        !spares.is_empty()
    });
    spares
}

fn groups(launcher: Pid) -> String {
    let find = ["/sys/fs/cgroup", "-name", &format!("kos-jobs-{}-*", launcher.as_raw_nonzero())];
    String::from_utf8(Command::new("find").args(find).output().expect("find").stdout).expect("paths")
}

#[test]
fn a_killed_launcher_leaves_neither_processes_nor_groups() {
    let room = room();
    let (launcher, word) = (launcher(&room), word(room.dirs()).display().to_string());
    have_spares(&room, launcher);
    let sleep = unusual(6);
    let task = room.script(&format!("(setsid sleep {sleep} &); touch begun; sleep {sleep}"));
    room.start(&task);
    wait_for("begin", || task.cwd.join("begun").exists());
    kill_process(launcher, Signal::KILL).expect("kill");
    assert!(room.is_gone());
    wait_for("its jobs' end", || !runs(&sleep) && !runs(&word));
    let next = self::room();
    assert_eq!(next.run(&next.script("true")).exit, 0);
    assert_eq!(groups(launcher), "");
}

/// Starts a launcher in its own PID namespace, like a container that shares the host's cgroups.
fn in_own_processes() -> Room {
    let program = example("launcher");
    let before =
        ["--mount", "--pid", "--mount-proc", "--fork", "--kill-child", program.to_str().expect("text")];
    Room::new(|dirs, report| native("/usr/bin/unshare".as_ref(), &before, dirs, report))
}

#[test]
fn launchers_of_other_containers_are_not_left_over() {
    let rooms = [room(), in_own_processes(), in_own_processes()];
    let tasks = rooms.each_ref().map(|room| {
        let task = room.script("touch begun; until [ -e go ]; do sleep 0.01; done");
        room.start(&task);
        wait_for("begin", || task.cwd.join("begun").exists());
        task
    });
    for other in [in_own_processes(), room()] {
        assert_eq!(other.run(&other.script("true")).exit, 0);
    }
    for (room, task) in rooms.iter().zip(&tasks) {
        assert!(room.is_quiet());
        fs::write(task.cwd.join("go"), "").expect("go");
        assert_eq!((room.end(task).exit, room.run(&room.script("true")).exit), (0, 0));
        // Cgroup limits must still be enforced.
        let mut hog = room.script("x=$(head -c 200M /dev/zero | tr '\\0' x)");
        hog.mem_bytes = Some(64 << 20);
        assert_eq!(room.run(&hog).reason, "used more than its 64M of memory");
    }
}

#[test]
fn what_waits_for_tasks_may_be_killed() {
    let room = room();
    let launcher = launcher(&room);
    for _ in 0..3 {
        let spares = have_spares(&room, launcher);
        // Ignore errors, because the launcher may have discarded some spares already.
        for &pid in &spares {
            let _ = kill_process(pid, Signal::KILL);
        }
        let stat = |pid: &Pid| fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
        wait_for("the spares to exit", || {
            spares.iter().all(|pid| stat(pid).map_or(true, |stat| stat.contains(") Z ")))
        });
        assert_eq!(room.output(&room.script("echo words")), "words\n");
    }
    assert_ne!(groups(launcher), "");
    drop(room);
    assert_eq!(groups(launcher), "");
}

/// Starts a launcher with private mount propagation, as in a container, so that later mounts and unmounts do
/// not reach existing sandboxes.
fn in_own_mounts() -> (Room, Pid) {
    let program = example("launcher");
    let before = ["--mount", "--propagation=private", program.to_str().expect("text")];
    let room = Room::new(|dirs, report| native("/usr/bin/unshare".as_ref(), &before, dirs, report));
    room.output(&room.script("true"));
    let launcher = launcher(&room);
    (room, launcher)
}

/// Builds a command that runs a shell script in the launcher's mount namespace.
fn beside(launcher: Pid, script: &str, argument: &Path) -> Command {
    let id = launcher.as_raw_nonzero().to_string();
    let mut enter = Command::new("nsenter");
    enter.args(["--target", &id, "--mount", "sh", "-e", "-c", script, "sh"]).arg(argument);
    enter
}

#[test]
fn what_is_mounted_meanwhile_is_there_and_let_go() {
    let (room, launcher) = in_own_mounts();
    let late = format!("/var/lib/kos-test-{}", std::process::id());
    fs::create_dir(&late).expect("directory");
    let beside_it = |script: &str| {
        assert!(beside(launcher, script, late.as_ref()).status().expect("nsenter").success(), "{script}");
    };
    have_spares(&room, launcher);
    beside_it("mount -t tmpfs none $1; echo words > $1/file");
    assert_eq!(room.output(&room.script(&format!("cat {late}/file"))), "words\n");
    have_spares(&room, launcher);
    beside_it("umount $1");
    let has_it = |pid: Pid| {
        let table = fs::read_to_string(format!("/proc/{}/mountinfo", pid.as_raw_nonzero()));
        table.is_ok_and(|table| table.contains(&late))
    };
    wait_for("the mount's release", || !children(launcher).into_iter().any(has_it));
    fs::remove_dir(late).expect("remove");
}

#[test]
fn other_nodes_may_end_while_it_begins() {
    let (room, launcher) = in_own_mounts();
    // Repeatedly mount and unmount a fake kosfs. The test needs no FUSE server for it.
    let script = "exec 3<> /dev/fuse
        while mkdir $1/other; do
            mount -i -t fuse.kosfs -o fd=3,rootmode=40000,user_id=0,group_id=0 none $1/other
            umount --lazy $1/other
            rmdir $1/other
            exec 3<> /dev/fuse
        done";
    let mut others = beside(launcher, script, &room.dirs().state()).spawn().expect("nsenter");
    let ends: Vec<_> = (0..JOBS).map(|_| room.run(&room.script("true"))).collect();
    assert!(others.try_wait().expect("the others").is_none());
    others.kill().and_then(|()| others.wait()).expect("kill");
    assert_eq!(ends.iter().find(|ended| ended.exit != 0), None);
}

/// Prints the startup latency and throughput of jobs. It asserts nothing, because machines differ; see
/// docs/PERFORMANCE.md for results.
#[test]
fn what_a_job_costs() {
    let room = room();
    for sandbox in [Sandbox::Light, Sandbox::Full] {
        let mut task = room.task(&["/bin/echo", "x"]);
        task.sandbox = sandbox;
        let mut waits: Vec<Duration> = (0..JOBS)
            .map(|_| {
                fs::write(&task.stdout, "").expect("clear");
                let began = Instant::now();
                room.start(&task);
                while fs::metadata(&task.stdout).expect("output").len() == 0 {
                    std::thread::sleep(Duration::from_micros(50));
                }
                let wait = began.elapsed();
                room.end(&task);
                wait
            })
            .collect();
        waits.sort_unstable();
        let mut tasks: Vec<_> = (0..AT_ONCE).map(|_| room.task(&["/bin/true"])).collect();
        tasks.iter_mut().for_each(|task| task.sandbox = sandbox);
        let began = Instant::now();
        tasks.iter().for_each(|task| room.start(task));
        for _ in 0..JOBS - AT_ONCE {
            let ended = room.any_end();
            room.start(tasks.iter().find(|task| task.attempt == ended.attempt).expect("one of them"));
        }
        tasks.iter().for_each(|_| drop(room.any_end()));
        let rate = JOBS as f64 / began.elapsed().as_secs_f64();
        println!(
            "{sandbox:?}: first byte after {:?} (median), {:?} (p99); {rate:.0} jobs a second",
            waits[JOBS / 2],
            waits[JOBS * 99 / 100]
        );
    }
}
