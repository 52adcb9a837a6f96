//! Additional mounts of a test daemon, each served by its own `mount.kosfs` process.

use std::fs;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{Daemon, binary, is_mounted, wait_for};

/// Timeout for one external command, such as `mount.kosfs`.
const DEADLINE: Duration = Duration::from_secs(120);

/// An additional mount of a daemon in a temporary directory. Unmounted on drop.
#[derive(Debug)]
pub struct SecondMount {
    root: TempDir,
}

impl SecondMount {
    /// Creates an empty mount point without mounting anything.
    #[must_use]
    pub fn unmounted() -> Self {
        Self { root: tempfile::Builder::new().prefix("kos-second").tempdir().expect("temporary directory") }
    }

    /// Mounts the daemon's whole filesystem read-write.
    #[must_use]
    pub fn mount(daemon: &Daemon) -> Self {
        Self::mount_with(daemon, "", "rw")
    }

    /// Mounts a subtree of the daemon's filesystem with the given mount(8) options.
    #[must_use]
    pub fn mount_with(daemon: &Daemon, subtree: &str, options: &str) -> Self {
        let second = Self::unmounted();
        let (code, output) = second.run(&source(daemon, subtree), &with_credentials(daemon, options));
        assert_eq!((code, output.as_str()), (Some(0), ""));
        second
    }

    /// Returns the mount point.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.root.path()
    }

    /// Returns the mount's `mem` directory, which holds user files.
    #[must_use]
    pub fn mem(&self) -> PathBuf {
        self.dir().join("mem")
    }

    /// Runs `mount.kosfs` on this mount point, and returns its exit code and output.
    #[must_use]
    pub fn run(&self, source: &str, options: &str) -> (Option<i32>, String) {
        run(Command::new(binary("mount-kosfs")).arg(source).arg(self.dir()).args(["-o", options]))
    }

    /// Unmounts with umount(8), as a user would, and retries while the mount is busy.
    ///
    /// Another test can make the mount busy by forking. The child inherits this process's open files and
    /// keeps them open until it calls exec.
    pub fn umount(&self, lazy: bool) {
        let mut output = (None, String::new());
        wait_for("umount", || {
            output = run(Command::new("umount").args(lazy.then_some("-l")).arg(self.dir()));
            !output.1.contains("target is busy")
        });
        assert_eq!(output, (Some(0), String::new()));
        assert!(!is_mounted(self.dir()));
    }
}

impl Drop for SecondMount {
    fn drop(&mut self) {
        while is_mounted(self.dir()) {
            if unmount(self.dir(), UnmountFlags::DETACH).is_err() {
                return;
            }
        }
    }
}

/// Sets the policy `user.kos.<name>` on the `mem` directory, from which all files inherit it.
pub fn set_policy(daemon: &Daemon, name: &str, value: &str) {
    let name = format!("user.kos.{name}");
    let set = run(Command::new("setfattr").args(["-n", &name, "-v", value]).arg(daemon.mem()));
    assert_eq!(set, (Some(0), String::new()));
}

/// Sets the default durability of files to `memory`. Their data is then stored in RAM first, so the test does
/// not wait for disks.
pub fn use_memory_class(daemon: &Daemon) {
    set_policy(daemon, "durability", "memory");
}

/// Returns the mount(8) source for a subtree of the daemon. Uses the daemon's network address if it has one,
/// otherwise its Unix socket.
#[must_use]
pub fn source(daemon: &Daemon, subtree: &str) -> String {
    let socket = || daemon.state().join("kos.sock").display().to_string();
    format!("{}{subtree}", daemon.address().map_or_else(socket, |addr| addr.to_string()))
}

/// Appends the `state=` option, which lets a network mount authenticate with the daemon's certificate.
#[must_use]
pub fn with_credentials(daemon: &Daemon, options: &str) -> String {
    format!("{options},state={}", daemon.state().display())
}

/// Returns the mount points listed in the daemon's `status.json`.
#[must_use]
pub fn registered_mounts(daemon: &Daemon) -> Vec<String> {
    let status = daemon.published_status();
    let dirs = status["mounts"].as_array().expect("mounts").iter().map(|mount| mount["dir"].as_str());
    dirs.map(|dir| dir.expect("a directory").to_owned()).collect()
}

/// The process that serves the second mount.
#[must_use]
pub fn mount_pid(daemon: &Daemon) -> Pid {
    wait_for_mounts(daemon, 2);
    let second = registered_mounts(daemon).into_iter().map(PathBuf::from).find(|dir| *dir != daemon.mount());
    mount_pid_at(daemon, &second.expect("a second mount"))
}

/// Returns the PID of the process that serves the mount at `dir`. With more than two mounts, use this instead
/// of `mount_pid`, because `status.json` lists the mounts in no fixed order.
#[must_use]
pub fn mount_pid_at(daemon: &Daemon, dir: &Path) -> Pid {
    let dir = dir.to_str().expect("a directory");
    let mut known = None;
    wait_for("the status", || {
        let status = daemon.published_status();
        let mount = status["mounts"].as_array().expect("mounts").iter().find(|mount| mount["dir"] == dir);
        // `status.json` has no PID for a remote mount. In that case, the code below searches /proc.
        known = mount.and_then(|mount| i32::try_from(mount["pid"].as_i64()?).ok());
        mount.is_some()
    });
    let pid = known.or_else(|| {
        let names = fs::read_dir("/proc").expect("/proc").map(|entry| entry.expect("/proc").file_name());
        let mut pids = names.filter_map(|name| name.to_str()?.parse::<i32>().ok());
        pids.find(|pid| {
            let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = words.split(|byte| *byte == 0);
            words.any(|word| word == b"--serve") && words.any(|word| word == dir.as_bytes())
        })
    });
    Pid::from_raw(pid.expect("a process")).expect("a process")
}

/// Returns the supervisor of a mount's serving process, or `None` if the mount's FUSE backend has none.
///
/// # Panics
/// If the process does not exist.
#[must_use]
pub fn supervisor_of(process: Pid) -> Option<Pid> {
    let status = fs::read_to_string(format!("/proc/{}/status", process.as_raw_nonzero())).expect("status");
    let parent: i32 = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok())?;
    let command = fs::read_to_string(format!("/proc/{parent}/cmdline")).ok()?;
    Pid::from_raw(parent).filter(|_| command.contains("--supervise-mount"))
}

/// Kills a mount's serving process and its supervisor, so that the mount does not recover.
///
/// # Panics
/// If the process does not exist.
pub fn destroy_mount(process: Pid) {
    supervisor_of(process)
        .into_iter()
        .chain([process])
        .for_each(|pid| kill_process(pid, Signal::KILL).expect("kill"));
}

/// A guard that keeps a process suspended. It resumes the process on drop, so that a failing test does not
/// hang.
#[derive(Debug)]
pub struct SuspendedProcess(Pid);

impl SuspendedProcess {
    /// Suspends the process with SIGSTOP.
    #[must_use]
    pub fn new(process: Pid) -> Self {
        kill_process(process, Signal::STOP).expect("stop");
        Self(process)
    }
}

impl Drop for SuspendedProcess {
    fn drop(&mut self) {
        kill_process(self.0, Signal::CONT).expect("continue");
    }
}

/// Waits until the daemon's status lists exactly `count` mounts.
pub fn wait_for_mounts(daemon: &Daemon, count: usize) {
    wait_for("the status", || registered_mounts(daemon).len() == count);
}

/// Runs a command with a timeout, and returns its exit code and its combined stdout and stderr.
pub fn run(command: &mut Command) -> (Option<i32>, String) {
    let mut output = tempfile::tempfile().expect("temporary file");
    command.stdin(Stdio::null());
    command.stdout(output.try_clone().expect("file")).stderr(output.try_clone().expect("file"));
    let mut child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("child") {
            break status;
        }
        if start.elapsed() > DEADLINE {
            let _ = child.kill();
            panic!("{command:?}: not within {DEADLINE:?}");
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let mut text = String::new();
    output.rewind().and_then(|()| output.read_to_string(&mut text)).expect("the output");
    (status.code(), text)
}
