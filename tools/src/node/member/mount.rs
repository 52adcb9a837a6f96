//! Mounts, probes, upgrades and unmounts the filesystem on a cluster member.

use crate::cli::{Failure, Outcome, print_error, print_line};
use crate::node::data_dir::DataDir;
use crate::node::member::membership::LocalMembership;
use crate::node::mount_point;
use crate::node::mount_probe::PROBE_TIMEOUT;
use crate::process::mount_servers::{self, MountServer};
use crate::process::mounts;
use crate::process::notify;
use kos_fuse::probe::{self, ProbeOutcome};
use kos_fuse::supervisor::TAKE_OVER;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// The mount helper's name in the build directory, and its installed path.
const MOUNT_PROGRAMS: [&str; 2] = ["mount-kosfs", "/sbin/mount.kosfs"];

/// How long to wait for buffered writes to be flushed before unmounting anyway.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait after unmounting for the mount process to close its session.
const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(20);

fn mount_program() -> Outcome<PathBuf> {
    let own = std::env::current_exe()
        .map_err(|error| Failure::new(format!("cannot find this program: {error}")))?;
    let found =
        MOUNT_PROGRAMS.into_iter().map(|name| own.with_file_name(name)).find(|program| program.is_file());
    found.ok_or_else(|| Failure::new("mount.kosfs is missing; install it: make install"))
}

/// Flushes a member's mount. Returns its answer, and whether no write remains that an unmount would lose.
pub(crate) fn flush(mount: &Path) -> Outcome<(ProbeOutcome, bool)> {
    let failed = |error| Failure::io("flush", mount, &error);
    let flushed = probe::fsync(mount, FLUSH_TIMEOUT, |_waited| ()).map_err(failed)?;
    let is_complete = match flushed {
        // `ENOTCONN` means that the mount's process had died before this command.
        ProbeOutcome::Fuse | ProbeOutcome::Other | ProbeOutcome::Error(Errno::NOTCONN) => true,
        // Without a leader, the flush times out even if there is nothing to flush.
        ProbeOutcome::TimedOut => probe::is_clean(mount, PROBE_TIMEOUT).map_err(failed)?,
        ProbeOutcome::Error(_) => false,
    };
    Ok((flushed, is_complete))
}

impl LocalMembership {
    /// Mounts the filesystem unless it is mounted.
    pub(crate) fn start_mount(&self, data_dir: &DataDir) -> Outcome<()> {
        let (dir, host) = (self.mount.display(), &self.host);
        match self.probe_and_remove_dead()? {
            Some(true) => print_line(format_args!("already up: {dir} (from {host})")),
            Some(false) => {
                return Err(Failure::new(format!("{dir} does not answer; try: kos down, then kos up")));
            }
            None => {
                let prepared = mount_point::prepare(data_dir, &self.mount)?;
                self.attach(data_dir).map_err(|mut failure| {
                    failure.message.push_str(&self.advice(data_dir));
                    failure
                })?;
                prepared.protect_after_mount(data_dir, &self.mount);
                let storage_note =
                    self.node.map(|_| format!(" (this machine stores data in {})", data_dir.path.display()));
                print_line(format_args!(
                    "mounted the cluster of {host} at {dir}{}",
                    storage_note.unwrap_or_default()
                ));
            }
        }
        Ok(())
    }

    /// Consults the kernel's mount table, so it does not block while the leader is down.
    pub(crate) fn is_mounted(&self) -> Outcome<bool> {
        let found = mounts::at(&self.mount);
        let found = found.map_err(|error| Failure::io("access the mount directory", &self.mount, &error))?;
        Ok(found.is_some_and(|mount| mount.is_kosfs()))
    }

    /// Returns whether the mount responds, or `None` if nothing is mounted.
    pub(crate) fn mount_responds(&self) -> Outcome<Option<bool>> {
        Ok(self.probe_mount()?.map(|answer| answer == ProbeOutcome::Fuse))
    }

    /// Probes the mount with statfs(2). Returns `None` if nothing is mounted.
    fn probe_mount(&self) -> Outcome<Option<ProbeOutcome>> {
        let answer = self.is_mounted()?.then(|| probe::statfs(&self.mount, PROBE_TIMEOUT)).transpose();
        answer.map_err(|error| Failure::io("access", &self.mount, &error))
    }

    /// Returns whether the mount responds, like [`Self::mount_responds`]. If the mount answers with an error,
    /// it is considered dead and is unmounted.
    ///
    /// Call this only while the leader is reachable. An error then means that the mount process has died or
    /// is incompatible with the leader. Without a leader, even a healthy mount can return errors.
    fn probe_and_remove_dead(&self) -> Outcome<Option<bool>> {
        let answer = self.probe_mount()?;
        if !matches!(answer, Some(ProbeOutcome::Error(_))) {
            return Ok(answer.map(|answer| answer == ProbeOutcome::Fuse));
        }
        self.force_unmount()?;
        let dir = self.mount.display();
        print_line(format_args!(
            "removed the dead mount at {dir}: programs must reopen their files, and their most recent writes are lost"
        ));
        Ok(None)
    }

    /// Forcibly unmounts the filesystem, even if it is in use.
    fn force_unmount(&self) -> Outcome<()> {
        if !rustix::process::geteuid().is_root() {
            return kos_fuse::detach_dead(&self.mount)
                .map_err(|error| Failure::io("unmount", &self.mount, &error));
        }
        let cut = unmount(&self.mount, UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        cut.map_err(|errno| Failure::io("unmount", &self.mount, &errno.into()))
    }

    /// Flushes buffered writes and unmounts. Programs that still use the mount lose access to it. Returns false if
    /// writes may have been lost.
    pub(crate) fn detach(&self, data_dir: &DataDir) -> Outcome<bool> {
        let failed = |error| Failure::io("stop the mount at", &self.mount, &error);
        let mut servers = MountServer::all(data_dir).map_err(failed)?;
        servers.retain(|server| server.dir == self.mount);
        let (flushed, is_complete) = flush(&self.mount)?;
        if is_complete && flushed == ProbeOutcome::TimedOut {
            self.force_unmount()?;
        } else {
            self.unmount(data_dir, &servers, flushed)?;
        }
        // Wait for the mount process to close its session with the leader. This must happen before the local
        // node stops, because that node may be the leader. If the session stayed open, the next leader would
        // wait for this mount to reconnect. All other mounts would stall during that wait.
        for server in &servers {
            if server.await_exit(SESSION_CLOSE_TIMEOUT).map_err(failed)? {
                continue;
            }
            // The mount process is still running, so tell it to exit. It does not notice the unmount if
            // another mount namespace still has a copy of the mount.
            server.terminate().map_err(failed)?;
            if !server.await_exit(FLUSH_TIMEOUT).map_err(failed)? {
                let (dir, log) = (self.mount.display(), data_dir.path.join("log/mount.log"));
                print_error(format_args!(
                    "the mount process of {dir} has not exited yet; see {}",
                    log.display()
                ));
            }
        }
        Ok(is_complete)
    }

    fn unmount(&self, data_dir: &DataDir, servers: &[MountServer], flushed: ProbeOutcome) -> Outcome<()> {
        let (dir, log) = (self.mount.display(), data_dir.path.join("log/mount.log"));
        let serves = match flushed {
            ProbeOutcome::Fuse | ProbeOutcome::Other => true,
            ProbeOutcome::Error(errno) => {
                let log = log.display();
                print_error(format_args!("some writes to {dir} could not be flushed: {errno}; see {log}"));
                false
            }
            ProbeOutcome::TimedOut => {
                let log = log.display();
                print_error(format_args!("{dir} does not answer: recent writes may be lost; see {log}"));
                // Force the unmount. The fsync that timed out is still blocked, and keeps the mount busy.
                return self.force_unmount();
            }
        };
        match unmount(&self.mount, UnmountFlags::empty()) {
            Err(Errno::BUSY) => print_line(format_args!(
                "{dir} is in use: programs lose access to the files that they have open there"
            )),
            // Only root may call umount(2). For any other user, the code below asks the mount process to
            // unmount.
            Err(Errno::PERM) => {}
            other => return other.map_err(|errno| Failure::io("unmount", &self.mount, &errno.into())),
        }
        if serves {
            // Ask the mount process to do the unmount. Unlike a forced unmount from here, it first flushes
            // the dirty pages of memory mappings.
            servers
                .iter()
                .try_for_each(MountServer::terminate)
                .map_err(|error| Failure::io("stop the mount at", &self.mount, &error))?;
            let started = Instant::now();
            while self.is_mounted()? && started.elapsed() < FLUSH_TIMEOUT {
                thread::sleep(POLL);
            }
        }
        if self.is_mounted()? { self.force_unmount() } else { Ok(()) }
    }

    /// Upgrades this machine's mounts to the installed `mount.kosfs`, and prints each result. Returns whether
    /// there are any mounts.
    pub(crate) fn upgrade_mounts(&self, data_dir: &DataDir) -> Outcome<bool> {
        if self.is_mounted()? && self.probe_and_remove_dead()?.is_none() {
            self.attach(data_dir)?;
            print_line(format_args!("upgraded {}", self.mount.display()));
            return Ok(true);
        }
        let results = mount_servers::upgrade(data_dir, &mount_program()?);
        let results =
            results.map_err(|error| Failure::io("upgrade the mounts of", &data_dir.path, &error))?;
        for (dir, why) in &results {
            // Unmounting discards the mount's record of lost writes, so `kos sync` has to report them first.
            let how = if *dir == self.mount {
                "run: kos sync; kos down; kos up"
            } else {
                "run `kos sync` for it, unmount it and mount it again"
            };
            let dir = dir.display();
            match why {
                None => print_line(format_args!("upgraded {dir}")),
                Some(why) => {
                    print_line(format_args!("{dir} was not upgraded: {why}; to upgrade the mount, {how}"))
                }
            }
        }
        Ok(!results.is_empty())
    }

    /// Builds the `mount.kosfs` command line for this machine's mount.
    fn mount_command(&self, data_dir: &DataDir, mode: Option<&str>) -> Outcome<Command> {
        let mut options = OsString::from("state=");
        options.push(&data_dir.path);
        if let Some(session) = &self.session {
            options.push(format!(",session={session}"));
        }
        let mut command = Command::new(mount_program()?);
        command.args(mode).args([
            // The mount source must not end in a slash, because it is also used as a file name. That file is
            // a dummy block device. kosfs needs the device because Linux forwards sync(2) only to FUSE mounts
            // that have one.
            OsString::from(&self.host),
            self.mount.clone().into(),
            "-o".into(),
            options,
        ]);
        Ok(command)
    }

    /// Replaces this process with `mount.kosfs`. That program takes over the existing mount, which the
    /// supervisor process has kept open.
    pub(crate) fn take_over(&self, data_dir: &DataDir) -> Outcome {
        let mut command = self.mount_command(data_dir, Some(TAKE_OVER))?;
        let error = command.arg0("mount.kosfs").exec();
        Err(Failure::io("run", Path::new(command.get_program()), &error))
    }

    fn attach(&self, data_dir: &DataDir) -> Outcome<()> {
        let mut command = self.mount_command(data_dir, None)?;
        let output = command.env_remove(notify::SOCKET).stdin(Stdio::null()).output();
        let output = output.map_err(|error| Failure::io("run", Path::new(command.get_program()), &error))?;
        if output.status.success() {
            return Ok(());
        }
        Err(Failure::new(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}
