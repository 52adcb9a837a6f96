//! Tests of long network outages. If a mount is unreachable for too long, the leader ends the mount's session
//! and rejects its writes. This is called fencing.
//!
//! When the mount reconnects, some of its writes and locks may conflict with what other clients did in the
//! meantime. The mount must lose only those writes and locks, and must report the loss.

use std::fs;
use std::thread;

use kos_tests::{count_events, wait_for};

use super::{Machine, cluster};

/// A script that keeps a write buffered during a network outage. Its argument is a file path. The script
/// takes these steps:
/// 1. It locks `<path>.lock`, unless the path ends in `-unlocked`.
/// 2. It writes to the file without fsync, and waits until `/var/lib/continue` exists.
/// 3. It writes again, calls fsync, and creates a new file. For each of these three calls, it prints `ok` or
///    the errno.
const WRITER: &str = "
import errno, fcntl, os, sys, time
path = sys.argv[1]
lock = os.open(path + '.lock', os.O_CREAT | os.O_RDWR)
if not path.endswith('-unlocked'):
    fcntl.flock(lock, fcntl.LOCK_EX)
file = os.open(path, os.O_CREAT | os.O_WRONLY)
os.write(file, b'before,')
print('ready', flush=True)
while not os.path.exists('/var/lib/continue'):
    time.sleep(0.05)
def outcome(step):
    try:
        step()
        return 'ok'
    except OSError as error:
        return errno.errorcode[error.errno]
steps = [lambda: os.write(file, b'after'), lambda: os.fsync(file), lambda: os.close(os.open(path + '.new', os.O_CREAT))]
print(*map(outcome, steps), flush=True)
";

/// Runs the [`WRITER`] script across a network outage, and returns what the script prints afterwards.
///
/// `machines` contains, in order:
/// 1. A machine that stays connected. During the outage, it runs the shell command given in `meanwhile`.
/// 2. The machine that runs `WRITER` and is disconnected.
/// 3. The network switch.
pub(super) fn across_outage(machines: [&Machine; 3], name: &str, meanwhile: &str) -> String {
    across_outage_and(machines, name, meanwhile, || ())
}

/// Runs the [`WRITER`] script across a network outage, like [`across_outage`]. It also calls the callback
/// `before_return` just before the outage ends.
fn across_outage_and(
    [other, writer, switch]: [&Machine; 3],
    name: &str,
    meanwhile: &str,
    before_return: impl FnOnce(),
) -> String {
    let port = |state| switch.expect(&["ip", "link", "set", "port2", state]);
    let fences = || count_events(&other.expect(&["cat", "/kos/sys/events"]), "fenced");
    let printed = || fs::read_to_string(writer.root().join("var/lib/printed")).unwrap_or_default();
    let start =
        "rm -f /var/lib/continue; : >/var/lib/printed; python3 -c \"$1\" \"$2\" >/var/lib/printed 2>&1 &";
    let before = fences();
    writer.expect(&["bash", "-c", start, "bash", WRITER, &format!("/kos/mem/{name}")]);
    wait_for("the writer", || printed() == "ready\n");
    port("down");
    wait_for("the fence", || fences() > before);
    other.expect(&["sh", "-ec", &format!("cd /kos/mem; {meanwhile}")]);
    before_return();
    port("up");
    writer.expect(&["touch", "/var/lib/continue"]);
    wait_for("the writer's end", || printed().matches('\n').count() > 1);
    printed().replacen("ready\n", "", 1)
}

#[test]
fn fenced_mount_loses_only_what_another_client_took_and_reports_it() {
    let (machines, switch) = cluster(3);
    let (other, writer) = (&machines[0], &machines[1]);
    let all = [other, writer, &switch];

    // A read, a chmod and a rename by another client do not conflict with the buffered write.
    assert_eq!(across_outage(all, "kept", "cat kept; chmod 600 kept; mv kept moved"), "ok ok ok\n");
    assert_eq!(other.read("moved"), b"before,after");
    writer.kos(&["sync"]);

    // Another client writes the file during the outage, so the script's buffered write is lost. The script
    // keeps its lock.
    assert_eq!(across_outage(all, "taken", "printf theirs, >taken"), "ok EIO ok\n");
    assert_eq!(other.read("taken"), b"theirs,after");
    let (code, said) = writer.try_kos(&["sync"]);
    assert!(code == Some(1) && said.contains("/kos/mem/taken"), "{code:?}: {said}");
    writer.kos(&["sync"]);
    let events = other.expect(&["cat", "/kos/sys/events"]);
    assert!(events.contains("lost /mem/taken: /kos on node-2"), "{events}");

    // Another client takes the script's lock during the outage. All later changes by the script must fail,
    // even changes to other files, because a lock can be used to protect any file.
    assert_eq!(across_outage(all, "locked", "flock -w 20 locked.lock true"), "EIO EIO EIO\n");
    assert_eq!(other.read("locked"), b"");
}

#[test]
fn buffered_writes_of_a_fenced_mount_survive_a_change_of_leader() {
    let (machines, switch) = cluster(3);
    let (other, writer) = (&machines[0], &machines[1]);
    let all = [other, writer, &switch];
    let leaders = || count_events(&other.expect(&["cat", "/kos/sys/events"]), "lead");
    let restart = |machine: &Machine| {
        let before = leaders();
        machine.kos(&["upgrade"]);
        wait_for("a new leader", || leaders() > before);
    };
    let change_leader = || restart(if other.is_leader() { other } else { &machines[2] });

    assert_eq!(
        across_outage_and(all, "kept-unlocked", "chmod 600 kept-unlocked", change_leader),
        "ok ok ok\n"
    );
    assert_eq!(other.read("kept-unlocked"), b"before,after");
    wait_for("three replicas", || machines.iter().all(|machine| machine.replicas_in_sync() == 3));
    let taken = across_outage_and(all, "taken-unlocked", "printf theirs, >taken-unlocked", change_leader);
    assert_eq!((taken.as_str(), other.read("taken-unlocked")), ("ok EIO ok\n", b"theirs,after".to_vec()));
}

/// A script in which four threads create, modify, rename and delete files until `/var/lib/stop` exists. The
/// operations depend on each other, so the script fails if an operation is skipped or applied twice.
const CHANGES: &str = "
import os, threading
def fail(failure):
    threading.__excepthook__(failure)
    os._exit(1)
threading.excepthook = fail
def change(number):
    os.mkdir(dir := f'/kos/mem/{number}')
    while not os.path.exists('/var/lib/stop'):
        os.close(os.open(dir + '/made', os.O_CREAT | os.O_EXCL))
        os.close(os.open(dir + '/made', os.O_RDONLY))
        os.close(os.open(dir + '/made', os.O_WRONLY))
        os.truncate(dir + '/made', 9)
        os.setxattr(dir + '/made', 'user.once', b'1', os.XATTR_CREATE)
        os.link(dir + '/made', dir + '/linked')
        os.rename(dir + '/made', dir + '/moved')
        os.mkdir(dir + '/below')
        os.unlink(dir + '/moved')
        os.unlink(dir + '/linked')
        os.rmdir(dir + '/below')
for number in range(4):
    threading.Thread(target=change, args=[number]).start()
";

#[test]
fn changes_in_flight_at_a_fence_are_applied_exactly_once() {
    let (machines, switch) = cluster(3);
    let (other, writer) = (&machines[0], &machines[1]);
    let fences = || count_events(&other.expect(&["cat", "/kos/sys/events"]), "fenced");
    let changed = || other.run(&["stat", "-c", "%y", "/kos/mem/3"]).1;
    thread::scope(|scope| {
        let changes = scope.spawn(|| writer.expect(&["python3", "-c", CHANGES]));
        for _ in 0..3 {
            let (before, last) = (fences(), changed());
            wait_for("progress", || changed() != last || changes.is_finished());
            switch.expect(&["ip", "link", "set", "port2", "down"]);
            wait_for("the fence", || fences() > before);
            switch.expect(&["ip", "link", "set", "port2", "up"]);
        }
        fs::write(writer.root().join("var/lib/stop"), b"").expect("the stop file");
    });
    assert_eq!(other.expect(&["find", "/kos/mem", "-mindepth", "2"]), "");
}

#[test]
fn closed_files_survive_the_loss_of_the_writers_machine() {
    let (machines, _switch) = cluster(3);
    let sizes = [100, 20_000, 3_000_000];
    let write = |size| format!("head -c {size} /dev/zero | tr '\\0' x >/kos/mem/{size}");
    machines[1].expect(&["sh", "-ec", &sizes.map(write).join("; ")]);
    machines[1].reboot();
    for size in sizes {
        assert!(machines[0].read(&size.to_string()) == vec![b'x'; size], "{size} bytes");
    }
}

/// A job that appends to a file without fsync, so that it always has buffered writes. It stops once the file
/// `end` exists. If the job is restarted after that, it appends the word `again` and exits.
const JOB: &str = "exec python3 -c \"
import os, time
file = os.open('/kos/mem/output', os.O_WRONLY | os.O_APPEND)
if os.path.exists('/kos/mem/end'):
    os.write(file, b'again')
while not os.path.exists('/kos/mem/end'):
    os.write(file, b'x')
    time.sleep(0.01)
\"";

#[test]
fn job_whose_output_was_discarded_runs_again() {
    job_runs_again_after_a_discard("/kos/mem", "--writes=/kos/mem");
}

#[test]
fn job_whose_output_an_additional_mount_discarded_runs_again() {
    job_runs_again_after_a_discard("/mnt", "--sandbox=light");
}

/// The job writes its output through `dir`, which shows `/kos/mem`.
fn job_runs_again_after_a_discard(dir: &str, options: &str) {
    let (machines, _switch) = cluster(3);
    let (other, worker) = (&machines[0], &machines[1]);
    if dir != "/kos/mem" {
        worker.expect(&["mount", "-t", "kosfs", "10.77.0.1:/mem", dir]);
    }
    other.expect(&["sh", "-c", "install -m 666 /dev/null /kos/mem/output"]);
    other.submit_job("writes", &format!("--on=node=node-2 {options}"), &JOB.replace("/kos/mem", dir));
    wait_for("the job's write", || worker.expect(&["cat", &format!("{dir}/output")]).starts_with('x'));
    // Pause only the mount process. The machine's agent keeps running, so the scheduler leaves the job where
    // it is.
    let mounts = worker.processes_with_option(&["mount.kosfs"]);
    let signal =
        |signal| mounts.iter().for_each(|pid| rustix::process::kill_process(*pid, signal).expect("a signal"));
    signal(rustix::process::Signal::STOP);
    other.expect(&["sh", "-c", "printf theirs, >/kos/mem/output; touch /kos/mem/end"]);
    signal(rustix::process::Signal::CONT);
    other.kos(&["wait", "writes"]);
    let output = String::from_utf8(other.read("output")).expect("text");
    assert!(output.starts_with("theirs,") && output.ends_with("again"), "{output}");
}
