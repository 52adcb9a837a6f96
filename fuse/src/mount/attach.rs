//! Attaches a FUSE connection to a mount point and detaches it. This module knows nothing about FUSE requests
//! or the filesystem.
//!
//! mount(2) and umount(2) are tried first. If they deny permission to a user other than root, the setuid
//! helper fusermount3 is used.

use std::env;
use std::ffi::{CString, OsStr, OsString};
use std::fs;
use std::io::{self, IoSliceMut, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Result};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, UnmountFlags, fsconfig_create, fsmount, fsopen,
    unmount,
};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketFlags, SocketType, recvmsg,
    socketpair,
};
use rustix::process::{getegid, geteuid};

use super::loop_device;
use super::options::{FuseBackendKind, MountOptions};

const DEVICE: &str = "/dev/fuse";
const PROGRAM: &str = "fusermount3";
/// Directories that are searched for fusermount3 in addition to PATH.
const DIRS: [&str; 2] = ["/bin", "/usr/bin"];
/// An environment variable that fusermount3 reads. Its value is the descriptor number of a socket.
/// fusermount3 sends the FUSE descriptor back over that socket.
const COMMFD_VARIABLE: &str = "_FUSE_COMMFD";
/// The configuration file in which the administrator sets what fusermount3 allows.
const SETTINGS: &str = "/etc/fuse.conf";
/// fusermount3 ignores configuration lines of this length or longer.
const SETTING_BYTES_MAX: usize = 256;
/// The timeout for fusermount3, which only has to make a few system calls.
const HELPER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(2);
/// Maximum number of bytes read from fusermount3's error output.
const STDERR_BYTES_MAX: u64 = 1000;
/// The usual mount point of the fusectl filesystem. It lets users abort their own FUSE connections.
const CONNECTIONS: &str = "/sys/fs/fuse/connections";

/// Mounts a new FUSE connection as type `fuse.kosfs` or `fuseblk.kosfs`, and returns its descriptor.
///
/// # Errors
/// `Io` if the kernel or fusermount3 refuses. The error includes fusermount3's message.
pub(crate) fn attach(options: &MountOptions, read_bytes_max: u32) -> Result<OwnedFd> {
    attach_by_syscall(options, read_bytes_max).or_else(|(step, e)| {
        if !is_denied(&e) {
            return Err(Error::io(&step, &e));
        }
        let step = format!("mount {}", options.dir.display());
        attach_by_helper(&program().map_err(|e| Error::io(&step, &e))?, options, read_bytes_max)
            .map_err(|e| Error::io(&step, &e))
    })
}

fn attach_by_syscall(
    options: &MountOptions,
    read_bytes_max: u32,
) -> std::result::Result<OwnedFd, (String, io::Error)> {
    // Prefer the mount type `fuseblk`, because the kernel forwards sync(2) to such mounts as a SYNCFS
    // request. Do not use it with the `fuser` backend, which cannot handle SYNCFS.
    if geteuid().is_root() && options.backend != FuseBackendKind::Fuser && loop_device::kernel_forwards_sync()
    {
        match attach_as(options, read_bytes_max, loop_device::mount) {
            Err((step, e)) => {
                kos_types::log!(
                    "kos-fuse: {step} on a loop device failed: {e}; sync(2) will not flush this mount"
                )
            }
            attached => return attached,
        }
    }
    attach_as(options, read_bytes_max, |options, data| {
        let data = CString::new(data)?;
        Ok(rustix::mount::mount(&options.source, &options.dir, "fuse.kosfs", options.flags, Some(&*data))?)
    })
}

fn attach_as(
    options: &MountOptions,
    read_bytes_max: u32,
    mount: fn(&MountOptions, &str) -> io::Result<()>,
) -> std::result::Result<OwnedFd, (String, io::Error)> {
    let device = fs::File::options()
        .read(true)
        .write(true)
        .open(DEVICE)
        .map_err(|e| (format!("open {DEVICE}: is the kernel module fuse loaded?"), e))?;
    let data = format!(
        "fd={},rootmode=40000,user_id={},group_id={},default_permissions,allow_other,max_read={read_bytes_max}",
        device.as_raw_fd(),
        geteuid().as_raw(),
        getegid().as_raw(),
    );
    mount(options, &data).map_err(|e| (format!("mount {}", options.dir.display()), e))?;
    Ok(device.into())
}

/// Whether it is worth retrying with the setuid helper fusermount3 after the error `e`. This is true for a
/// permission error, unless the caller is root. Root gains no privileges from the helper.
fn is_denied(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::PermissionDenied && !geteuid().is_root()
}

/// Mounts through fusermount3, which returns the FUSE descriptor over an inherited socket.
fn attach_by_helper(program: &Path, options: &MountOptions, read_bytes_max: u32) -> io::Result<OwnedFd> {
    let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)
        .map_err(io::Error::from)?;
    let settings = fs::read(SETTINGS).unwrap_or_default();
    let words = helper_options(options, read_bytes_max, others_allowed(&settings));
    let mut command = Command::new(program);
    command.arg("-o").arg(words).arg("--").arg(&options.dir);
    // Pass the socket as standard input, so that no other child process can inherit it.
    command.env(COMMFD_VARIABLE, "0").stdin(Stdio::from(theirs));
    run(&mut command, HELPER_TIMEOUT)?;
    drop(command);
    receive(&ours).inspect_err(|_| {
        // Unmount again if fusermount3 did not deliver the FUSE descriptor. No process could serve the mount
        // without that descriptor.
        let _ = detach_by_helper(program, &options.dir, true);
    })
}

/// Builds the mount options to pass to fusermount3. They omit `nosuid` and `nodev`, because fusermount3
/// always adds those.
fn helper_options(options: &MountOptions, read_bytes_max: u32, others: bool) -> OsString {
    let mut words = OsString::from("fsname=");
    for &byte in options.source.as_bytes() {
        if matches!(byte, b',' | b'\\') {
            words.push("\\");
        }
        words.push(OsStr::from_bytes(&[byte]));
    }
    words.push(format!(",subtype=kosfs,default_permissions,max_read={read_bytes_max}"));
    let flags = [
        (MountFlags::RDONLY, ",ro"),
        (MountFlags::NOEXEC, ",noexec"),
        (MountFlags::NOATIME, ",noatime"),
        (MountFlags::SYNCHRONOUS, ",sync"),
        (MountFlags::DIRSYNC, ",dirsync"),
    ];
    for (_, word) in flags.into_iter().filter(|(flag, _)| options.flags.contains(*flag)) {
        words.push(word);
    }
    if others {
        words.push(",allow_other");
    }
    words
}

/// Whether fuse.conf contains the setting `user_allow_other`. fusermount3 accepts the mount option
/// `allow_other` only if it does.
///
/// The file is parsed as fusermount3 parses it. `#` starts a comment. A line is ignored if it is too long or
/// does not end in a newline.
fn others_allowed(settings: &[u8]) -> bool {
    let says = |line: &[u8]| {
        let output = line.split(|&byte| byte == b'#').next().unwrap_or_default();
        output.trim_ascii() == b"user_allow_other"
    };
    let lines = settings.split_inclusive(|&byte| byte == b'\n');
    lines.filter(|line| line.ends_with(b"\n") && line.len() < SETTING_BYTES_MAX).any(says)
}

/// Receives the FUSE descriptor that fusermount3 attaches to a one-byte message.
fn receive(socket: &OwnedFd) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0_u8];
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut control, flags)?;
    let sent = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    sent.ok_or_else(|| {
        io::Error::other(format!("{PROGRAM} mounted the filesystem but did not return the FUSE connection"))
    })
}

/// How to unmount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detach {
    /// Unmount only if the mount is not in use.
    Unused,
    /// Unmount even if programs are using the mount.
    Forced,
    /// Lazily detach a mount whose process has exited. If the path is a symbolic link, it is not followed.
    Dead,
}

/// Unmounts `dir`.
///
/// # Errors
/// The error of umount(2) or fusermount3. In both cases it is `EBUSY` if the mount is in use.
pub(crate) fn detach(dir: &Path, how: Detach) -> io::Result<()> {
    let flags = match how {
        Detach::Unused => UnmountFlags::empty(),
        Detach::Forced => UnmountFlags::FORCE | UnmountFlags::DETACH,
        Detach::Dead => UnmountFlags::DETACH | UnmountFlags::NOFOLLOW,
    };
    let denied = match unmount(dir, flags).map_err(io::Error::from) {
        Err(e) if is_denied(&e) => e,
        other => return other,
    };
    let Ok(program) = program() else { return Err(denied) };
    detach_by_helper(&program, dir, how != Detach::Unused)
}

/// Detaches a mount that no process serves any more. Files that are still open on it remain unusable.
///
/// # Errors
/// Fails if the kernel or fusermount3 refuses.
pub fn detach_dead(dir: &Path) -> io::Result<()> {
    detach(dir, Detach::Dead)
}

fn detach_by_helper(program: &Path, dir: &Path, lazy: bool) -> io::Result<()> {
    let mut command = Command::new(program);
    command.arg("-u").args(lazy.then_some("-z")).arg("--").arg(dir).stdin(Stdio::null());
    run(&mut command, HELPER_TIMEOUT).map_err(|e| {
        // Detect a busy mount from the text of fusermount3's error. That text comes from strerror(3). It is
        // always English, because fusermount3 never sets a locale.
        let busy = e.to_string().contains("Device or resource busy");
        if busy { Errno::BUSY.into() } else { e }
    })
}

/// Aborts the FUSE connection with the given number, wherever it is mounted.
///
/// This uses the fusectl filesystem. If the caller is root, a private, detached fusectl mount is created for
/// the purpose. For other users, fusectl must already be mounted.
///
/// # Errors
/// `ENOENT` if the connection has already ended.
pub(crate) fn abort(connection: u32) -> io::Result<()> {
    AbortHandle::open(connection)?.abort()
}

/// A handle for aborting one FUSE connection. It keeps the connection's `abort` file open, in the fusectl
/// filesystem.
///
/// This is safer than remembering the connection's number. The kernel may reuse a number for another mount,
/// but the open file always refers to the same connection.
#[derive(Debug)]
pub(super) struct AbortHandle(OwnedFd);

impl AbortHandle {
    pub(super) fn open(connection: u32) -> io::Result<Self> {
        let path = format!("{connection}/abort");
        let list = open_private_fusectl()
            .or_else(|e| if is_denied(&e) { open_mounted_fusectl() } else { Err(e) })?;
        Ok(Self(rustix::fs::openat(&list, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?))
    }

    /// Aborts the connection, unless it has already ended.
    pub(super) fn abort(&self) -> io::Result<()> {
        Ok(rustix::io::write(&self.0, b"1").map(drop)?)
    }
}

fn open_mounted_fusectl() -> io::Result<OwnedFd> {
    if Path::new(CONNECTIONS).read_dir()?.next().is_none() {
        let what = format!(
            "programs still use the mount, and it cannot be aborted because \
             fusectl is not mounted at {CONNECTIONS}"
        );
        return Err(io::Error::other(what));
    }
    Ok(rustix::fs::open(CONNECTIONS, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

fn open_private_fusectl() -> io::Result<OwnedFd> {
    let context = fsopen("fusectl", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(context.as_fd())?;
    Ok(fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

/// Returns the path of fusermount3.
///
/// # Errors
/// `NotFound`, with a message that says how to install it.
pub fn program() -> io::Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).filter(|dir| dir.is_absolute()).chain(DIRS.map(PathBuf::from));
    let found = dirs.map(|dir| dir.join(PROGRAM)).find(|program| program.is_file());
    found.ok_or_else(|| {
        let what =
            format!("{PROGRAM} is missing, and mounting without root needs it; run `sudo apt install fuse3`");
        io::Error::new(io::ErrorKind::NotFound, what)
    })
}

/// Runs `command` for at most `limit`. If it fails, its error output becomes the error message.
fn run(command: &mut Command, limit: Duration) -> io::Result<()> {
    let shown = PathBuf::from(command.get_program());
    let failed = |why: String| io::Error::other(format!("{}: {why}", shown.display()));
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|e| failed(e.to_string()))?;
    let start = Instant::now();
    let status: ExitStatus = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if start.elapsed() > limit {
            // The helper is setuid root, but this process may still kill it because both have the same real
            // user ID.
            let killed = child.kill().map_or_else(
                |e| format!("cannot kill the process: {e}"),
                |()| "the process was killed".to_owned(),
            );
            return Err(failed(format!("no answer within {limit:?}; {killed}")));
        }
        thread::sleep(POLL);
    };
    if status.success() {
        return Ok(());
    }
    let mut output = Vec::new();
    if let Some(stderr) = child.stderr.take() {
        stderr.take(STDERR_BYTES_MAX).read_to_end(&mut output)?;
    }
    let output = String::from_utf8_lossy(&output);
    let output = output.trim().trim_start_matches("fusermount3: ").replace('\n', "; ");
    Err(failed(if output.is_empty() { status.to_string() } else { output }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(source: &str, flags: MountFlags) -> MountOptions {
        MountOptions {
            dir: "/mnt".into(),
            source: source.into(),
            threads: 1,
            recovers_submissions: false,
            flags,
            remote: false,
            leader_wait: Duration::ZERO,
            share_locks: false,
            idmapped: false,
            gpu_prefetch: None,
            backend: FuseBackendKind::default(),
        }
    }

    #[test]
    fn options_are_formatted_for_fusermount3() {
        let output =
            helper_options(&options(r"/a,b\c/kos.sock", MountFlags::RDONLY | MountFlags::NOEXEC), 4096, true);
        let text =
            r"fsname=/a\,b\\c/kos.sock,subtype=kosfs,default_permissions,max_read=4096,ro,noexec,allow_other";
        assert_eq!(output, *text);
        assert!(
            !helper_options(&options("s", MountFlags::empty()), 4096, false)
                .to_string_lossy()
                .contains("allow_other")
        );
    }

    #[test]
    fn user_allow_other_needs_its_own_line() {
        for settings in [
            "# comment\nuser_allow_other \nmount_max = 7\n",
            "user_allow_other # for the lab\n",
            "\tuser_allow_other#\r\n",
        ] {
            assert!(others_allowed(settings.as_bytes()), "{settings:?}");
        }
        let long = format!("user_allow_other #{}\n", "x".repeat(300));
        for settings in ["#user_allow_other\n", "not_user_allow_other\n", "user_allow_other", &long] {
            assert!(!others_allowed(settings.as_bytes()), "{settings:?}");
        }
        assert!(others_allowed(b"# \xe9t\xe9\nuser_allow_other\n"), "Latin-1");
    }

    fn shell(script: &str, limit: Duration) -> String {
        let mut command = Command::new("/bin/sh");
        run(command.args(["-c", script]), limit).expect_err("failed").to_string()
    }

    #[test]
    fn fusermount3_stderr_becomes_the_error() {
        let output = shell("echo 'fusermount3: no write access' >&2; exit 1", HELPER_TIMEOUT);
        assert_eq!(output, "/bin/sh: no write access");
        assert_eq!(shell("exit 3", HELPER_TIMEOUT), "/bin/sh: exit status: 3");
        let silent = attach_by_helper("/bin/true".as_ref(), &options("s", MountFlags::empty()), 4096);
        assert!(
            silent.expect_err("nothing was sent").to_string().contains("did not return the FUSE connection")
        );
    }

    #[test]
    fn hung_fusermount3_is_killed() {
        let output = shell("exec sleep 600", Duration::from_millis(50));
        assert!(output.contains("no answer") && output.contains("the process was killed"), "{output}");
    }
}
