//! Tests that a client mount survives the crash of its process.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use kos_tests::{Daemon, wait_for};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use crate::second_mount::*;

/// Starts a daemon and a supervised mount. Also returns the process ID of the mount's supervisor.
fn supervised(is_remote: bool) -> (Daemon, SecondMount, Pid) {
    let mut daemon = Daemon::unstarted(256 << 20);
    if is_remote {
        daemon.enable_network_mounts();
    }
    daemon.spawn();
    let second = SecondMount::mount_with(&daemon, "", "session=dev");
    let supervisor = supervisor_of(mount_pid(&daemon)).expect("a supervisor");
    (daemon, second, supervisor)
}

/// Kills the process that currently serves the mount.
pub(crate) fn crash(supervisor: Pid) {
    let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", supervisor.as_raw_nonzero()))
        .expect("children");
    kill_process(child.trim().parse().ok().and_then(Pid::from_raw).expect("one child"), Signal::KILL)
        .expect("kill");
}

#[test]
fn open_files_buffers_and_locks_survive_a_crash() {
    for is_remote in [true, false] {
        let (mut daemon, second, supervisor) = supervised(is_remote);
        let [file, unlinked] =
            ["file", "unlinked"].map(|name| File::create_new(second.mem().join(name)).expect("create"));
        fs::remove_file(second.mem().join("unlinked")).expect("unlink");
        flock(&file, FlockOperation::LockExclusive).expect("lock");
        [&file, &unlinked].iter().for_each(|file| file.write_all_at(b"before", 0).expect("write"));
        file.set_permissions(Permissions::from_mode(0o604)).expect("fchmod");
        for round in [6, 7] {
            crash(supervisor);
            file.write_all_at(b"!", round).expect("write");
        }
        let mut found = [0; 6];
        unlinked.sync_all().and_then(|()| unlinked.read_exact_at(&mut found, 0)).expect("read");
        assert_eq!(&found, b"before");
        assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), b"before!!");
        let rival = File::open(daemon.mem().join("file")).expect("open");
        assert_eq!(rival.metadata().expect("fstat").mode() & 0o777, 0o604);
        assert_eq!(flock(&rival, FlockOperation::NonBlockingLockExclusive), Err(Errno::AGAIN));
        drop((file, unlinked, rival));
        second.umount(false);
        let command = format!("/proc/{}/cmdline", supervisor.as_raw_nonzero());
        wait_for("the supervisor to exit", || fs::read(&command).unwrap_or_default().is_empty());
        daemon.stop();
    }
}

/// Many open files make the recovery last longer than several attempts to open the lease connection.
#[test]
fn lock_survives_a_slow_recovery() {
    let (mut daemon, second, supervisor) = supervised(false);
    let create = |nth| File::create_new(second.mem().join(format!("file-{nth}"))).expect("create");
    let files: Vec<_> = (0..600).map(create).collect();
    flock(&files[0], FlockOperation::LockExclusive).expect("lock");
    files.iter().for_each(|file| file.write_all_at(b"before", 0).expect("write"));
    crash(supervisor);
    files[0].write_all_at(b"!", 6).expect("write");
    assert_eq!(fs::read(daemon.mem().join("file-0")).expect("read"), b"before!");
    let rival = File::open(daemon.mem().join("file-0")).expect("open");
    assert_eq!(flock(&rival, FlockOperation::NonBlockingLockExclusive), Err(Errno::AGAIN));
    drop((files, rival));
    second.umount(false);
    daemon.stop();
}

#[test]
fn requests_that_a_crash_interrupts_take_effect_once() {
    let (mut daemon, second, supervisor) = supervised(true);
    let (rounds, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
    let work = |name: &str| {
        let (dir, mut expected) = (second.mem().join(name), String::new());
        fs::create_dir(&dir).expect("mkdir");
        let mut log = File::options().create(true).append(true).open(dir.join("log")).expect("open");
        while !stop.load(Ordering::SeqCst) {
            let line = format!("{}\n", rounds.fetch_add(1, Ordering::SeqCst));
            File::create_new(dir.join("new")).expect("create");
            fs::rename(dir.join("new"), dir.join("old")).expect("rename");
            fs::remove_file(dir.join("old")).expect("unlink");
            log.write_all(line.as_bytes()).expect("append");
            expected += &line;
        }
        // Sync before reading through the other mount. The crashed mount may still be restarting, and until
        // it is back, other mounts do not see its buffered writes.
        log.sync_all().expect("fsync");
        assert_eq!(fs::read_to_string(daemon.mem().join(name).join("log")).expect("read"), expected);
    };
    thread::scope(|scope| {
        let workers = ["a", "b", "c"].map(|name| scope.spawn(|| work(name)));
        for _ in 0..3 {
            let due = rounds.load(Ordering::SeqCst) + 20;
            wait_for("progress", || {
                rounds.load(Ordering::SeqCst) > due || workers.iter().any(|worker| worker.is_finished())
            });
            crash(supervisor);
        }
        stop.store(true, Ordering::SeqCst);
    });
    second.umount(false);
    daemon.stop();
}

#[test]
fn lock_that_another_mount_took_stays_lost_across_crashes() {
    let (mut daemon, second, supervisor) = supervised(true);
    let file = File::create_new(second.mem().join("file")).expect("create");
    flock(&file, FlockOperation::LockExclusive).expect("lock");
    file.write_all_at(b"older", 0).expect("write");
    let no_restart = SuspendedProcess::new(supervisor);
    crash(supervisor);
    let rival = File::options().write(true).open(daemon.mem().join("file")).expect("open");
    flock(&rival, FlockOperation::LockExclusive).expect("lock");
    rival.write_all_at(b"newer", 0).expect("write");
    drop((rival, no_restart));
    let write = || file.write_all_at(b"stale", 0).map_err(|e| Errno::from_io_error(&e));
    assert_eq!(write(), Err(Some(Errno::IO)));
    crash(supervisor);
    assert_eq!(write(), Err(Some(Errno::IO)));
    drop(file);
    second.umount(false);
    assert_eq!(fs::read(daemon.mem().join("file")).expect("read"), b"newer");
    daemon.stop();
}

/// A script that writes to a mapped file and kills the mount's process. It then reads the file's other pages,
/// which causes page faults while the mount restarts.
const MAPPER: &str = "
import mmap, os, sys
with open(sys.argv[1], 'r+b') as file, mmap.mmap(file.fileno(), 0) as pages:
    pages.madvise(mmap.MADV_RANDOM)
    pages[0] = 9
    os.kill(int(sys.argv[2]), 9)
    print(sum(pages[::4096]), end='')
    pages.flush()
";

#[test]
fn mappings_survive_a_crash() {
    let (mut daemon, second, _) = supervised(true);
    fs::write(daemon.mem().join("file"), vec![1; 100 * 4096]).expect("write");
    let process = mount_pid(&daemon).as_raw_nonzero().to_string();
    let output = run(std::process::Command::new("python3")
        .args(["-c", MAPPER])
        .arg(second.mem().join("file"))
        .arg(process));
    assert_eq!(output, (Some(0), "108".to_owned()));
    assert_eq!(fs::read(daemon.mem().join("file")).expect("read")[..2], [9, 1]);
    second.umount(false);
    daemon.stop();
}

/// Caches every second page of a file, kills the mount, and asks for the rest. Each gap is a separate read.
const SPARSE_READER: &str = "
import mmap, os, sys
fd = os.open(sys.argv[1], os.O_RDONLY)
pages = mmap.mmap(fd, 0, prot=mmap.PROT_READ)
pages.madvise(mmap.MADV_RANDOM)
sum(pages[::8192])
os.kill(int(sys.argv[2]), 9)
os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_WILLNEED)
print(sum(pages[::4096]), end='')
";

#[test]
fn mount_restarts_while_hundreds_of_page_reads_wait() {
    let (mut daemon, second, _) = supervised(true);
    fs::write(daemon.mem().join("file"), vec![1; 512 * 4096]).expect("write");
    let process = mount_pid(&daemon).as_raw_nonzero().to_string();
    let output = run(std::process::Command::new("timeout")
        .args(["--signal=KILL", "60", "python3", "-c", SPARSE_READER])
        .arg(second.mem().join("file"))
        .arg(process));
    assert_eq!(output, (Some(0), "512".to_owned()));
    second.umount(false);
    daemon.stop();
}
