//! Finds, stops and upgrades the `mount.kosfs` processes that use a data directory. The processes are
//! recognized by their command lines.

use crate::node::data_dir::DataDir;
use crate::process::daemon::{PidSource, is_data_dir};
use kos_fuse::supervisor::{NEXT_MOUNT, TAKE_OVER};
use kos_types::ignore_not_found;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The data directory of a mount that has no `state=` option.
const DEFAULT_DATA_DIR: &str = "/var/lib/kosfs";
/// The time allowed for upgrading a mount process. It covers the time that the old process may take to hand
/// over the mount, plus the startup of the new binary.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// Waits for the process behind a pidfd to exit. Returns false on a timeout.
pub(crate) fn exits_within(process: &OwnedFd, limit: Duration) -> io::Result<bool> {
    let limit = Timespec::try_from(limit).map_err(io::Error::other)?;
    Ok(retry_on_intr(|| poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&limit)))? > 0)
}

/// A `mount.kosfs` process that serves one mount.
pub(crate) struct MountServer {
    pub(crate) pid: i32,
    handle: OwnedFd,
    pub(crate) dir: PathBuf,
}

/// Extracts the mount point and data directory from the command line of a mount process. Returns `None` for
/// other processes.
fn parse_cmdline(cmdline: &[u8]) -> Option<(&Path, &Path)> {
    let path = |bytes| Path::new(OsStr::from_bytes(bytes));
    let words: Vec<&[u8]> = cmdline.split(|byte| *byte == 0).collect();
    let [program, mode, source, dir, options @ ..] = &words[..] else { return None };
    let serves = path(program).ends_with("mount.kosfs") && [b"--serve", TAKE_OVER.as_bytes()].contains(mode);
    let named = options
        .iter()
        .flat_map(|word| word.split(|byte| *byte == b','))
        .find_map(|one| one.strip_prefix(b"state="));
    let socket_dir = || source.windows(9).position(|name| name == b"/kos.sock").map(|at| &source[..at]);
    serves.then(|| (path(dir), named.or_else(socket_dir).map_or_else(|| Path::new(DEFAULT_DATA_DIR), path)))
}

fn cmdline(pid: i32) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

fn pids() -> io::Result<impl Iterator<Item = i32>> {
    Ok(fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

/// Returns the data directory of the `mount.kosfs` process that serves `dir`.
pub(crate) fn data_dir_of_mount(dir: &Path) -> Option<PathBuf> {
    let data_dir = |pid| {
        parse_cmdline(&cmdline(pid)).filter(|(at, _)| *at == dir).map(|(_, data_dir)| data_dir.to_owned())
    };
    // A container can have a mount at the same path, so a process in this mount namespace takes precedence.
    let namespace = |process: &dyn std::fmt::Display| fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    let found =
        pids().ok()?.filter_map(|pid| data_dir(pid).map(|dir| (namespace(&pid) != namespace(&"self"), dir)));
    found.min_by_key(|(is_foreign, _)| *is_foreign).map(|(_, data_dir)| data_dir)
}

impl MountServer {
    /// Returns all mount processes that use the data directory.
    pub(crate) fn all(data_dir: &DataDir) -> io::Result<Vec<Self>> {
        let dir = |pid| {
            let words = cmdline(pid);
            let (dir, given) = parse_cmdline(&words)?;
            is_data_dir(pid, given, data_dir, PidSource::Scanned).then(|| dir.to_owned())
        };
        let server = |pid| {
            dir(pid)?;
            // Open the pidfd before the final check, so that signals cannot reach another process that reuses
            // the PID.
            let handle = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
            Some(Self { pid, handle, dir: dir(pid)? })
        };
        Ok(pids()?.filter_map(server).collect())
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.handle, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Asks the process to flush and unmount.
    pub(crate) fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Waits up to `limit` for the process to exit, and returns whether it has.
    pub(crate) fn await_exit(&self, limit: Duration) -> io::Result<bool> {
        exits_within(&self.handle, limit)
    }

    /// Returns whether the mount process can be upgraded while it runs. An upgrade is requested with
    /// `SIGUSR1`, so this checks for a handler of that signal. Older versions have no handler, and the signal
    /// would kill them.
    fn supports_upgrade(&self) -> bool {
        let status = kos_types::procfs::read(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let caught = status
            .lines()
            .find_map(|line| u64::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
        caught.is_some_and(|caught| caught >> (Signal::USR1.as_raw() - 1) & 1 == 1)
    }

    fn result_path(&self, data_dir: &DataDir) -> PathBuf {
        data_dir.path.join(format!("{NEXT_MOUNT}.{}", self.pid))
    }

    /// Waits for the result of the upgrade. Returns the reason for a failure, or `None` on success.
    fn await_result(&self, data_dir: &DataDir, until: Instant) -> io::Result<Option<String>> {
        loop {
            match fs::read_to_string(self.result_path(data_dir)) {
                Ok(why) => {
                    return fs::remove_file(self.result_path(data_dir))
                        .map(|()| Some(why).filter(|why| !why.is_empty()));
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Err(_) if exits_within(&self.handle, POLL)? => {
                    return Ok(Some("the mount process has exited".to_owned()));
                }
                Err(_) if Instant::now() > until => {
                    return Ok(Some("the mount process does not answer".to_owned()));
                }
                Err(_) => {}
            }
        }
    }
}

/// Upgrades all mount processes that use the data directory to the given binary. Returns one entry for each
/// mount: its mount point, and an error message if its upgrade failed.
pub(crate) fn upgrade(data_dir: &DataDir, program: &Path) -> io::Result<Vec<(PathBuf, Option<String>)>> {
    let (upgradable, too_old): (Vec<_>, Vec<_>) =
        MountServer::all(data_dir)?.into_iter().partition(MountServer::supports_upgrade);
    data_dir.write(NEXT_MOUNT, program.as_os_str().as_bytes())?;
    for server in &upgradable {
        ignore_not_found(fs::remove_file(server.result_path(data_dir)))
            .and_then(|()| server.signal(Signal::USR1))?;
    }
    let until = Instant::now() + UPGRADE_TIMEOUT;
    let result = |server: MountServer| server.await_result(data_dir, until).map(|why| (server.dir, why));
    let stays = |server: MountServer| {
        Ok((server.dir, Some("the mount process is too old to be replaced while it runs".to_owned())))
    };
    let results = upgradable.into_iter().map(result).chain(too_old.into_iter().map(stays)).collect();
    data_dir.remove(NEXT_MOUNT).and(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_and_data_dir_are_parsed_from_command_line() {
        for (line, found) in [
            ("mount.kosfs --serve a:7660 /kos -o state=/s", Some(("/kos", "/s"))),
            ("mount.kosfs --take-over a:7660 /kos -o state=/s", Some(("/kos", "/s"))),
            ("mount.kosfs --serve a,b:/mem /data -o rw,state=/s,_netdev", Some(("/data", "/s"))),
            ("mount.kosfs --serve a,b:/mem /data -o rw", Some(("/data", DEFAULT_DATA_DIR))),
            ("mount.kosfs --serve /s/kos.sock:/mem /data", Some(("/data", "/s"))),
            ("mount.kosfs a:7660 /kos -o state=/s", None),
            ("mount.kosfs --watch", None),
            ("less --serve a:7660 /kos", None),
        ] {
            let found = found.map(|(dir, data_dir)| (Path::new(dir), Path::new(data_dir)));
            assert_eq!(parse_cmdline(line.replace(' ', "\0").as_bytes()), found, "{line}");
        }
    }
}
