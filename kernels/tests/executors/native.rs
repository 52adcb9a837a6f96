//! Tests of the native executor: the conformance suite as root and as an ordinary user, launcher-specific
//! behaviour, and job startup cost.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use kos_kernels::{Executor, ExecutorEvent, NativeExecutor, Sandbox, Task};
use rustix::process::{Pid, Signal, kill_process};

use crate::conformance;
use crate::fixture::{Dirs, ExecutorFixture, USER, process_exists, read, unique_number, wait_for};
use crate::hostile::example;

/// The number of jobs in each measurement or stress test. The throughput measurement runs `AT_ONCE` of them
/// concurrently.
const JOBS: usize = 200;
const AT_ONCE: usize = 4;

fn native(program: &Path, before: &[&str], dirs: &Dirs, report: Sender<ExecutorEvent>) -> Box<dyn Executor> {
    let paths = [launcher_tag(dirs), dirs.mount(), dirs.state()];
    let args: Vec<&OsStr> =
        before.iter().map(OsStr::new).chain(paths.iter().map(|path| path.as_os_str())).collect();
    let report = move |event| drop(report.send(event));
    Box::new(NativeExecutor::start(program, &args, report).expect("launcher"))
}

fn launcher_tag(dirs: &Dirs) -> PathBuf {
    dirs.state().join("launcher")
}

fn new_fixture() -> ExecutorFixture {
    ExecutorFixture::new(|dirs, report| native(&example("launcher"), &[], dirs, report))
}

conformance!(new_fixture());

/// Runs part of the suite with a non-root launcher, which has no cgroups and uses a user namespace.
mod rootless {
    use super::*;

    fn new_fixture() -> ExecutorFixture {
        ExecutorFixture::new(|dirs, report| {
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

    conformance!(new_fixture(); lifecycle: termination_reaches_all_processes, task_freezes_and_thaws, task_exit_kills_background_processes);
    conformance!(new_fixture(); hostile: network_is_available_only_on_request);
    conformance!(new_fixture(); images: image_replaces_host_root, an_archive_is_unpacked_once);
}

/// Returns the launcher's PID. Its children are the running jobs and the spare sandboxes.
fn launcher(fixture: &ExecutorFixture) -> Pid {
    // Find the launcher by a tag in its command line. Its forked children have the same command line, so pick
    // the oldest match.
    let tag = launcher_tag(fixture.dirs()).display().to_string();
    let found = Command::new("pgrep").args(["--oldest", "--full", &tag]).output().expect("pgrep");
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

/// Runs tasks until the launcher has prepared spare sandboxes, and returns their PIDs. One task may not be
/// enough, because the launcher discards its spares whenever another test mounts a filesystem.
fn wait_for_spares(fixture: &ExecutorFixture, launcher: Pid) -> Vec<Pid> {
    let mut spares = Vec::new();
    wait_for("spare sandboxes", || {
        fixture.output(&fixture.script("true"));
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
    let fixture = new_fixture();
    let (launcher, tag) = (launcher(&fixture), launcher_tag(fixture.dirs()).display().to_string());
    wait_for_spares(&fixture, launcher);
    let sleep = unique_number(6);
    let task = fixture.script(&format!("(setsid sleep {sleep} &); touch begun; sleep {sleep}"));
    fixture.start(&task);
    wait_for("begin", || task.cwd.join("begun").exists());
    kill_process(launcher, Signal::KILL).expect("kill");
    assert!(fixture.is_gone());
    wait_for("its jobs' end", || !process_exists(&sleep) && !process_exists(&tag));
    let next = new_fixture();
    assert_eq!(next.run(&next.script("true")).exit, 0);
    assert_eq!(groups(launcher), "");
}

/// A cgroup with a memory limit, which stands for a small machine.
struct SmallMachine {
    group: PathBuf,
    peak_file: &'static str,
}

impl SmallMachine {
    const BYTES: u64 = 512 << 20;

    fn new() -> Self {
        let own = read("/proc/self/cgroup".as_ref());
        let v1 = own.lines().find_map(|line| line.split_once(":memory:/"));
        let parent = v1.map_or_else(String::new, |(_, path)| format!("memory/{path}"));
        let group = Path::new("/sys/fs/cgroup").join(parent).join(format!("kos-test-{}", std::process::id()));
        fs::create_dir(&group).expect("a cgroup");
        let limit_file = if v1.is_some() { "memory.limit_in_bytes" } else { "memory.max" };
        fs::write(group.join(limit_file), Self::BYTES.to_string()).expect("a limit");
        if v1.is_none() {
            // Without delegation, the launcher would create its cgroups outside this one.
            rustix::fs::setxattr(&group, "user.delegate", b"1", rustix::fs::XattrFlags::empty())
                .expect("delegation");
        }
        Self { group, peak_file: if v1.is_some() { "memory.max_usage_in_bytes" } else { "memory.peak" } }
    }

    fn fixture(&self) -> ExecutorFixture {
        let enter = format!("echo $$ > {}/cgroup.procs && exec \"$0\" \"$@\"", self.group.display());
        let program = example("launcher");
        let before = ["-c", &enter, program.to_str().expect("text")];
        ExecutorFixture::new(|dirs, report| native("/bin/sh".as_ref(), &before, dirs, report))
    }
}

impl Drop for SmallMachine {
    fn drop(&mut self) {
        let removed = Command::new("find").arg(&self.group).args(["-type", "d", "-delete"]).status();
        assert!(removed.expect("find").success() || std::thread::panicking());
    }
}

#[test]
fn task_without_mem_is_killed_before_memory_runs_out() {
    let machine = SmallMachine::new();
    let fixture = machine.fixture();
    let neighbours = [None, Some(64 << 20)].map(|mem_bytes| {
        let task = Task { mem_bytes, ..fixture.script("touch begun; until [ -e go ]; do sleep 0.1; done") };
        fixture.start(&task);
        wait_for("begin", || task.cwd.join("begun").exists());
        task
    });
    let leak = "kept = []\nwhile True: kept.append(bytearray(b'x') * 1_000_000)";
    let ended = fixture.run(&fixture.task(&["/usr/bin/python3", "-c", leak]));
    let peak: u64 = read(&machine.group.join(machine.peak_file)).trim().parse().expect("bytes");
    assert!(peak < SmallMachine::BYTES - (64 << 20), "{peak}");
    assert_eq!((ended.exit, &*ended.reason), (137, "its machine ran out of memory for jobs without `mem`"));
    for task in neighbours {
        fs::write(task.cwd.join("go"), "").expect("go");
        assert_eq!(fixture.end(&task).exit, 0);
    }
}

/// Starts a launcher in its own PID namespace, like a container that shares the host's cgroups.
fn in_pid_namespace() -> ExecutorFixture {
    let program = example("launcher");
    let before =
        ["--mount", "--pid", "--mount-proc", "--fork", "--kill-child", program.to_str().expect("text")];
    ExecutorFixture::new(|dirs, report| native("/usr/bin/unshare".as_ref(), &before, dirs, report))
}

#[test]
fn cgroups_of_other_containers_are_not_swept() {
    let fixtures = [new_fixture(), in_pid_namespace(), in_pid_namespace()];
    let tasks = fixtures.each_ref().map(|fixture| {
        let task = fixture.script("touch begun; until [ -e go ]; do sleep 0.01; done");
        fixture.start(&task);
        wait_for("begin", || task.cwd.join("begun").exists());
        task
    });
    for other in [in_pid_namespace(), new_fixture()] {
        assert_eq!(other.run(&other.script("true")).exit, 0);
    }
    for (fixture, task) in fixtures.iter().zip(&tasks) {
        assert!(fixture.is_quiet());
        fs::write(task.cwd.join("go"), "").expect("go");
        assert_eq!((fixture.end(task).exit, fixture.run(&fixture.script("true")).exit), (0, 0));
        // This launcher's cgroups must still enforce memory limits after the other launchers have come and
        // gone.
        let mut hog = fixture.script("x=$(head -c 200M /dev/zero | tr '\\0' x)");
        hog.mem_bytes = Some(64 << 20);
        assert_eq!(fixture.run(&hog).reason, "used more than its 64M of memory");
    }
}

#[test]
fn tasks_run_after_spares_are_killed() {
    let fixture = new_fixture();
    let launcher = launcher(&fixture);
    for _ in 0..3 {
        let spares = wait_for_spares(&fixture, launcher);
        // Ignore errors, because the launcher may have discarded some spares already.
        for &pid in &spares {
            let _ = kill_process(pid, Signal::KILL);
        }
        let stat = |pid: &Pid| fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
        wait_for("the spares to exit", || {
            spares.iter().all(|pid| stat(pid).map_or(true, |stat| stat.contains(") Z ")))
        });
        assert_eq!(fixture.output(&fixture.script("echo words")), "words\n");
    }
    assert_ne!(groups(launcher), "");
    drop(fixture);
    assert_eq!(groups(launcher), "");
}

/// Starts a launcher in its own mount namespace, with private propagation as in a container. Later mounts and
/// unmounts therefore do not reach existing sandboxes.
fn in_mount_namespace() -> (ExecutorFixture, Pid) {
    let program = example("launcher");
    let before = ["--mount", "--propagation=private", program.to_str().expect("text")];
    let fixture =
        ExecutorFixture::new(|dirs, report| native("/usr/bin/unshare".as_ref(), &before, dirs, report));
    fixture.output(&fixture.script("true"));
    let launcher = launcher(&fixture);
    (fixture, launcher)
}

/// Builds a command that runs a shell script in the launcher's mount namespace.
fn in_launcher_mounts(launcher: Pid, script: &str, argument: &Path) -> Command {
    let id = launcher.as_raw_nonzero().to_string();
    let mut enter = Command::new("nsenter");
    enter.args(["--target", &id, "--mount", "sh", "-e", "-c", script, "sh"]).arg(argument);
    enter
}

#[test]
fn spares_follow_mounts_and_unmounts() {
    let (fixture, launcher) = in_mount_namespace();
    let late = format!("/var/lib/kos-test-{}", std::process::id());
    fs::create_dir(&late).expect("directory");
    let run_in_mounts = |script: &str| {
        assert!(
            in_launcher_mounts(launcher, script, late.as_ref()).status().expect("nsenter").success(),
            "{script}"
        );
    };
    wait_for_spares(&fixture, launcher);
    run_in_mounts("mount -t tmpfs none $1; echo words > $1/file");
    assert_eq!(fixture.output(&fixture.script(&format!("cat {late}/file"))), "words\n");
    wait_for_spares(&fixture, launcher);
    run_in_mounts("umount $1");
    let has_it = |pid: Pid| {
        let table = fs::read_to_string(format!("/proc/{}/mountinfo", pid.as_raw_nonzero()));
        table.is_ok_and(|table| table.contains(&late))
    };
    wait_for("the mount's release", || !children(launcher).into_iter().any(has_it));
    fs::remove_dir(late).expect("remove");
}

#[test]
fn tasks_start_during_concurrent_unmounts() {
    let (fixture, launcher) = in_mount_namespace();
    // Repeatedly mount and unmount a fake kosfs. The test needs no FUSE server for it.
    let script = "exec 3<> /dev/fuse
        while mkdir $1/other; do
            mount -i -t fuse.kosfs -o fd=3,rootmode=40000,user_id=0,group_id=0 none $1/other
            umount --lazy $1/other
            rmdir $1/other
            exec 3<> /dev/fuse
        done";
    let mut others = in_launcher_mounts(launcher, script, &fixture.dirs().state()).spawn().expect("nsenter");
    let ends: Vec<_> = (0..JOBS).map(|_| fixture.run(&fixture.script("true"))).collect();
    assert!(others.try_wait().expect("the others").is_none());
    others.kill().and_then(|()| others.wait()).expect("kill");
    assert_eq!(ends.iter().find(|ended| ended.exit != 0), None);
}

/// Prints the startup latency and throughput of jobs. It asserts nothing, because machines differ; see
/// docs/reference/performance.md for results.
#[test]
fn job_startup_cost() {
    let fixture = new_fixture();
    for sandbox in [Sandbox::Light, Sandbox::Full] {
        let mut task = fixture.task(&["/bin/echo", "x"]);
        task.sandbox = sandbox;
        let mut waits: Vec<Duration> = (0..JOBS)
            .map(|_| {
                fs::write(&task.stdout, "").expect("clear");
                let began = Instant::now();
                fixture.start(&task);
                while fs::metadata(&task.stdout).expect("output").len() == 0 {
                    std::thread::sleep(Duration::from_micros(50));
                }
                let wait = began.elapsed();
                fixture.end(&task);
                wait
            })
            .collect();
        waits.sort_unstable();
        let mut tasks: Vec<_> = (0..AT_ONCE).map(|_| fixture.task(&["/bin/true"])).collect();
        tasks.iter_mut().for_each(|task| task.sandbox = sandbox);
        let began = Instant::now();
        tasks.iter().for_each(|task| fixture.start(task));
        for _ in 0..JOBS - AT_ONCE {
            let ended = fixture.any_end();
            fixture.start(tasks.iter().find(|task| task.attempt == ended.attempt).expect("one of them"));
        }
        tasks.iter().for_each(|_| drop(fixture.any_end()));
        let rate = JOBS as f64 / began.elapsed().as_secs_f64();
        println!(
            "{sandbox:?}: first byte after {:?} (median), {:?} (p99); {rate:.0} jobs a second",
            waits[JOBS / 2],
            waits[JOBS * 99 / 100]
        );
    }
}
