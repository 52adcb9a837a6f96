//! Tests of a job's lifecycle: output, waiting, normal exit, cancellation and node restarts.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use kos_tests::{Daemon, wait_for};
use rustix::fs::{XattrFlags, setxattr};

use crate::{JobsDir, is_process_running, sh, status_value};

/// Returns a long, unique `sleep` duration by which a test can find its process in /proc.
fn unique_sleep_arg(n: u32) -> String {
    format!("{}.{n}", 100_000 + std::process::id())
}

fn submit_script(jobs: &JobsDir, name: &str, body: &str) {
    fs::write(jobs.dir.join(name), format!("#!/bin/bash\n{body}\n")).expect("submitted");
}

#[test]
fn output_grows_while_it_runs_and_the_exit_status_is_kept() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    submit_script(
        &jobs,
        "grow",
        "echo err >&2; echo one; until [ -e go ]; do sleep 0.02; done; echo two; exit 3",
    );
    wait_for("the first line", || jobs.read("grow", "stdout") == "one\n");
    assert_eq!((jobs.read("grow", "stderr"), jobs.status("grow", "exit")), ("err\n".into(), "\"\"".into()));
    assert_eq!(jobs.status("grow", "state"), "\"running\"");
    fs::write(jobs.by_name("grow").join("work/go"), "").expect("go");
    assert_eq!(jobs.wait("grow"), "3\n");
    assert_eq!(jobs.read("grow", "stdout"), "one\ntwo\n");
    let status = jobs.read("grow", "status");
    for (key, wanted) in [("state", "\"failed\""), ("exit", "3"), ("attempt", "1"), ("uid", "0")] {
        assert_eq!(status_value(&status, key), wanted, "{status}");
    }
    for key in ["submitted", "started", "ended"] {
        assert!(status_value(&status, key).starts_with("20"), "{status}");
    }
    assert!(!status_value(&status, "node").is_empty());
    daemon.stop();
}

/// A job must be able to use the same TCP port as an earlier job. The risk is the `TIME_WAIT` state, which
/// normally blocks the port on the side that closed the connection first.
#[test]
fn a_job_finds_the_ports_free_that_an_earlier_one_had() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let server = "#!/usr/bin/perl
use IO::Socket::INET;
my $server = IO::Socket::INET->new(LocalAddr => '127.0.0.1:18787', Listen => 1) or die \"port: $!\";
my $client = IO::Socket::INET->new('127.0.0.1:18787') or die \"client: $!\";
close($server->accept);
$client->getc;
";
    for name in ["one", "two", "three"] {
        fs::write(jobs.dir.join(name), server).expect("submitted");
        assert_eq!(jobs.wait(name), "0\n", "{}", jobs.read(name, "stderr"));
    }
    daemon.stop();
}

#[test]
fn flush_failure_fails_only_the_jobs_of_users_who_wrote_the_file() {
    let mut daemon = Daemon::with_ram(8 << 20);
    let (jobs, path) = (JobsDir::of(&daemon), daemon.mem().join("large"));
    let create = || {
        rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(4321)).expect("setuid");
        File::options().read(true).write(true).create_new(true).open(&path).expect("create")
    };
    // Writes to a mapping reserve no space, so this pinned file outgrows the memory tier and cannot be flushed.
    let pinned_file_of_another_user = || {
        let file = std::thread::scope(|scope| scope.spawn(create).join().expect("creates"));
        for (name, value) in [("pin", "ram"), ("durability", "memory"), ("compress", "none")] {
            setxattr(&path, format!("user.kos.{name}"), value.as_bytes(), XattrFlags::empty())
                .expect("a policy");
        }
        file.set_len(48 << 20).expect("size");
        file
    };
    let theirs = pinned_file_of_another_user();
    #[expect(unsafe_code, reason = "only a mapping can write without a reservation")]
    // SAFETY: nobody else changes the file.
    unsafe { memmap2::MmapMut::map_mut(&theirs) }.expect("map").fill(7);
    let cannot_flush = || theirs.sync_all().is_err_and(|e| e.kind() == ErrorKind::StorageFull);
    assert!(cannot_flush());
    submit_script(&jobs, "job", "echo words > $KOS_RESULT/file");
    assert_eq!(jobs.wait("job"), "0\n", "{}", jobs.read("job", "status"));
    assert_eq!(jobs.status("job", "state"), "\"done\"");
    assert!(cannot_flush());
    fs::remove_file(&path).expect("remove");
    drop(theirs);

    let theirs = pinned_file_of_another_user();
    let store = "import mmap, os, sys; mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)[:] = b'x' * (48 << 20)";
    let spec = format!("writes = [{path:?}]\ncommand = ['/usr/bin/python3', '-c', {store:?}, {path:?}]\n");
    fs::write(jobs.dir.join("writer"), spec).expect("submitted");
    // In a cluster, each failed flush first tries for several seconds to make room.
    assert_ne!(jobs.wait_at_most("writer", "240"), "0\n");
    assert!(jobs.status("writer", "reason").contains("flush"), "{}", jobs.read("writer", "status"));
    fs::remove_file(path).expect("remove");
    drop(theirs);
    daemon.stop();
}

#[test]
fn kill_ends_the_whole_job() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let sleep = unique_sleep_arg(1);
    // Start one child in the job's process group and one in its own group. All processes ignore SIGTERM.
    let body =
        format!("#KOS --grace=2s\ntrap '' TERM\nsleep {sleep} & set -m; sleep {sleep} & touch begun; wait");
    submit_script(&jobs, "deaf", &body);
    submit_script(
        &jobs,
        "polite",
        &format!("trap 'echo bye; exit 0' TERM; touch begun; sleep {sleep} & wait"),
    );
    for name in ["deaf", "polite"] {
        wait_for("begin", || jobs.by_name(name).join("work/begun").exists());
        let done = sh("echo kill > ctl", &jobs.by_name(name));
        assert!(done.status.success(), "{done:?}");
    }
    assert_eq!((jobs.wait("polite"), jobs.read("polite", "stdout")), ("0\n".into(), "bye\n".into()));
    assert_eq!(jobs.wait("deaf"), "137\n");
    for name in ["deaf", "polite"] {
        assert_eq!(jobs.status(name, "state"), "\"cancelled\"");
    }
    assert!(!is_process_running(&sleep), "children are left");
    daemon.stop();
}

#[test]
fn removing_job_directory_cancels_job() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let sleep = unique_sleep_arg(2);
    submit_script(&jobs, "gone", &format!("touch begun; sleep {sleep} & wait"));
    wait_for("begin", || jobs.by_name("gone").join("work/begun").exists());
    let wait = Command::new("timeout")
        .args(["60", "cat"])
        .arg(jobs.by_name("gone").join("wait"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let removed = sh("rm -r 1", &jobs.dir);
    assert!(removed.status.success(), "{removed:?}");
    assert!(!jobs.dir.join("1").exists() && jobs.by_name("gone").symlink_metadata().is_err());
    wait_for("its processes' end", || !is_process_running(&sleep));
    let mut wait = wait.expect("cat");
    wait_for("the waiter's end", || wait.try_wait().expect("cat").is_some());
    submit_script(&jobs, "gone", "true");
    assert_eq!((jobs.wait("gone"), jobs.status("gone", "id")), ("0\n".into(), "2".into()));
    daemon.stop();
}

#[test]
fn background_processes_are_killed_when_job_exits() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let sleep = unique_sleep_arg(3);
    submit_script(&jobs, "background", &format!("set -m; sleep {sleep} & exit 0"));
    assert_eq!(jobs.wait("background"), "0\n");
    assert!(!is_process_running(&sleep));
    daemon.stop();
}

#[test]
fn checkpoint_signal_reaches_the_program_of_a_command_line() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let program = daemon.mem().join("train");
    fs::write(&program, "trap 'echo saved; exit' USR1; while :; do sleep 0.1; done").expect("write");
    let spec = format!("command = 'bash {}'\ncheckpoint = 'USR1:3s'\n", program.display());
    fs::write(jobs.dir.join("line"), spec).expect("submitted");
    assert_eq!((jobs.wait("line"), jobs.read("line", "stdout")), ("0\n".into(), "saved\n".into()));
    daemon.stop();
}

#[test]
fn job_is_killed_at_time_limit() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let began = Instant::now();
    submit_script(&jobs, "long", "#KOS --time=1\nsleep 300");
    assert_eq!(jobs.wait("long"), "143\n");
    assert!(began.elapsed() >= Duration::from_secs(1));
    assert_eq!(jobs.status("long", "state"), "\"failed\"");
    assert_eq!(jobs.status("long", "reason"), "\"its time was over\"");
    daemon.stop();
}

#[test]
fn job_that_cannot_start_reports_reason() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    fs::write(jobs.dir.join("none"), "command = [\"no-such-program\"]\n").expect("drop");
    assert_eq!(jobs.wait("none"), "127\n");
    assert!(jobs.read("none", "stderr").contains("cannot start no-such-program"));
    fs::write(jobs.dir.join("interpreter"), "#!/no/such/shell\n").expect("drop");
    assert_eq!(jobs.wait("interpreter"), "127\n");
    assert!(jobs.read("interpreter", "stderr").contains("interpreter /no/such/shell does not exist"));
    fs::write(
        jobs.dir.join("memory"),
        "#!/bin/bash\n#KOS --mem=64M\nx=$(head -c 200M /dev/zero | tr '\\0' x)\n",
    )
    .expect("drop");
    assert_ne!(jobs.wait("memory"), "0\n", "{}", jobs.read("memory", "stderr"));
    daemon.stop();
}

/// Redirecting to /dev/stdout or /dev/stderr reopens the job's output file, which must not truncate it.
#[test]
fn writes_to_dev_stderr_are_appended() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let script = "echo 1 >&2; echo 2 >/dev/stderr; echo 3 >&2\n\
        echo 4 | tee /dev/stderr; { echo 5; echo 6; } >/dev/stdout; cat <(echo 7)";
    fs::write(jobs.dir.join("prints"), format!("#!/bin/bash\n{script}\n")).expect("drop");
    assert_eq!(jobs.wait("prints"), "0\n");
    assert_eq!(jobs.read("prints", "stderr"), "1\n2\n3\n4\n");
    assert_eq!(jobs.read("prints", "stdout"), "4\n5\n6\n7\n");
    // A process outside the job can still truncate the file.
    File::create(jobs.by_name("prints").join("stderr")).expect("truncate");
    assert_eq!(jobs.read("prints", "stderr"), "");
    daemon.stop();
}

/// The size of each virtual file must be accurate, because copy tools read only as many bytes as stat(2)
/// reports.
#[test]
fn job_files_report_accurate_sizes() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    submit_script(&jobs, "short", "true");
    assert_eq!(jobs.wait("short"), "0\n");
    for name in ["spec", "status", "wait", "why", "tasks", "nodes", "metrics"] {
        let path = jobs.by_name("short").join(name);
        let (len, text) = (fs::metadata(&path).expect("stat").len(), fs::read(&path).expect("read"));
        assert_eq!(len, text.len() as u64, "{name}");
    }
    daemon.stop();
}

/// A job must fail if its owner has replaced its output file with a special file, such as a FIFO. Other jobs
/// must not be blocked.
#[test]
fn output_goes_to_a_plain_file_only() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let file = File::create(jobs.dir.join("fifo")).expect("create");
    Write::write_all(&mut &file, b"#!/bin/sh\necho hello\n").expect("write");
    drop(file.try_clone().expect("dup"));
    let swapped = sh("rm stdout && mkfifo stdout", &jobs.by_name("fifo"));
    assert!(swapped.status.success(), "{swapped:?}");
    drop(file);
    assert_eq!(jobs.wait("fifo"), "126\n");
    submit_script(&jobs, "next", "true");
    assert_eq!(jobs.wait("next"), "0\n");
    daemon.stop();
}

/// Reading a job's `wait` file is interruptible, and many blocked readers do not stall the mount.
#[test]
fn blocked_waiters_do_not_stall_mount() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    submit_script(&jobs, "slow", "until [ -e go ]; do sleep 0.02; done; exit 7");
    let cat = || {
        let mut cat = Command::new("cat");
        cat.arg(jobs.by_name("slow").join("wait")).stdout(Stdio::piped()).spawn().expect("cat")
    };
    let mut waiters: Vec<_> = (0..40).map(|_| cat()).collect();
    // The mount must still respond, although more processes are blocked on the job's `wait` file than the
    // mount has FUSE threads.
    fs::write(daemon.mem().join("x"), "x").expect("write");
    let mut killed = waiters.pop().expect("one");
    std::thread::sleep(Duration::from_millis(300));
    // Interrupt `cat` with SIGTERM rather than SIGINT. If the tests run as a background job of a shell,
    // SIGINT is ignored, and `cat` inherits that setting.
    rustix::process::kill_process(rustix::process::Pid::from_child(&killed), rustix::process::Signal::TERM)
        .expect("SIGTERM");
    wait_for("the interrupted one", || killed.try_wait().expect("cat").is_some());
    fs::write(jobs.by_name("slow").join("work/go"), "").expect("go");
    for waiter in waiters {
        let output = waiter.wait_with_output().expect("cat");
        assert_eq!(output.stdout, b"7\n");
    }
    daemon.stop();
}

#[test]
fn jobs_survive_node_restart() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let sleep = unique_sleep_arg(4);
    submit_script(&jobs, "good", "echo kept > $KOS_RESULT/out");
    assert_eq!(jobs.wait("good"), "0\n");
    let once = format!("#KOS --restart=no\necho begun; sleep {sleep} & wait");
    submit_script(&jobs, "lost", &once);
    // Each attempt of this job creates an empty file to show that it ran. A new file name reaches the
    // metadata log immediately. Printed output would be buffered, and could be lost when the node is killed.
    let again = format!("[ -e go ] && exit 5; touch run-$(ls | wc -l); sleep {sleep} & wait");
    submit_script(&jobs, "again", &again);
    let attempt_runs =
        |n: u32| wait_for("attempt", || jobs.by_name("again").join(format!("work/run-{}", n - 1)).exists());
    // Wait for the job to start, because the loop below needs its attempt number, which is 0 until then.
    wait_for("the first attempt", || jobs.status("again", "attempt") == "1");
    for end in [Daemon::kill, Daemon::stop] {
        wait_for("output", || jobs.read("lost", "stdout") == "begun\n");
        let attempt: u32 = jobs.status("again", "attempt").parse().expect("a number");
        attempt_runs(attempt);
        end(&mut daemon);
        wait_for("its processes' end", || !is_process_running(&sleep));
        daemon.spawn();
        assert_eq!(jobs.read("good", "result/out"), "kept\n");
        assert_eq!(jobs.status("good", "state"), "\"done\"");
        assert_eq!((jobs.wait("lost"), jobs.status("lost", "state")), ("137\n".into(), "\"lost\"".into()));
        wait_for("the next attempt", || jobs.status("again", "attempt") == (attempt + 1).to_string());
        fs::remove_dir_all(jobs.dir.join(jobs.status("lost", "id"))).expect("rm -r");
        submit_script(&jobs, "lost", &once);
    }
    attempt_runs(3);
    let go = jobs.by_name("again").join("work/go");
    fs::write(go, "").expect("go");
    daemon.kill();
    daemon.spawn();
    assert_eq!((jobs.wait("again"), jobs.status("again", "attempt")), ("5\n".into(), "4".into()));
    daemon.stop();
    assert!(!is_process_running(&sleep));
}

#[test]
fn job_file_still_open_at_crash_does_not_run() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let mut open = File::create(jobs.dir.join("half")).expect("create");
    Write::write_all(&mut open, b"#!/bin/sh\necho ran\n").expect("write");
    drop(open.try_clone().expect("dup"));
    assert_eq!(jobs.status("half", "state"), "\"new\"");
    daemon.kill();
    drop(open);
    daemon.spawn();
    assert_eq!(jobs.wait("half"), "137\n");
    assert_eq!(
        (jobs.status("half", "state"), jobs.read("half", "stdout")),
        ("\"lost\"".into(), String::new())
    );
    assert!(jobs.why_rejected("half").contains("file was closed"));
    assert_eq!(jobs.listed(), ["1"]);
    daemon.stop();
}

#[test]
fn fifty_jobs_in_a_row() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    for n in 0..50 {
        submit_script(&jobs, "same", &format!("echo {n}"));
        assert_eq!((jobs.wait("same"), jobs.read("same", "stdout")), ("0\n".into(), format!("{n}\n")));
    }
    assert_eq!(jobs.listed().len(), 50);
    // Submit more jobs at once than can run concurrently.
    for n in 0..30 {
        submit_script(&jobs, &format!("job-{n}"), &format!("echo {n}"));
    }
    for n in 0..30 {
        assert_eq!(jobs.wait(&format!("job-{n}")), "0\n");
    }
    let removed = sh("rm -r [0-9]*", &jobs.dir);
    assert!(removed.status.success(), "{removed:?}");
    assert_eq!((jobs.listed().len(), fs::read_dir(jobs.dir.join("by-name")).expect("lists").count()), (0, 0));
    daemon.stop();
    assert_eq!(daemon.fuse_warnings(), [""; 0]);
}
