//! Validates the file descriptors that clients send to the GPU memory service.
//!
//! Only files on the node's own kosfs mounts are accepted. No request is made to any other filesystem,
//! because a hostile or stalled filesystem could block forever.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::mounts::{self, MountEntry};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, XattrFlags, fcntl_getfl, fgetxattr, fsetxattr, statx};
use rustix::io::Errno;

use super::table::{AllocationSpec, LocalFileId, SealedVersion};

const SEAL: &str = "user.kos.seal";
/// The length in bytes to which a file's path is truncated for status reports.
const NAME_MAX: usize = 512;
/// How long to wait for a client to close its writable descriptor of a file. The file cannot be sealed (made
/// immutable) until then.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(5);

/// A kosfs file that a client has sent, verified to be open in the required access mode.
#[derive(Debug)]
pub(super) struct ClientFile {
    pub(super) file: File,
    pub(super) id: LocalFileId,
    pub(super) owner: u32,
    pub(super) size: u64,
    /// The file's size and ctime if the file is sealed (immutable), or `None` otherwise.
    pub(super) sealed: Option<SealedVersion>,
}

impl ClientFile {
    /// Checks that a client's descriptor refers to a kosfs file. If `writes` is true, the descriptor must be
    /// open for writing. Otherwise it must be open for reading.
    pub(super) fn validate(file: OwnedFd, writes: bool) -> io::Result<Self> {
        let flags = fcntl_getfl(&file)?;
        let access = flags & OFlags::RWMODE;
        let has_access =
            access == OFlags::RDWR || access == if writes { OFlags::WRONLY } else { OFlags::RDONLY };
        if flags.contains(OFlags::PATH) || !has_access {
            let access = if writes { "writing" } else { "reading" };
            return Err(io::Error::other(format!("the file must be open for {access}")));
        }
        let device = local_file_id(&file)?.device;
        if !is_own_mount(&mounts::all()?, device, rustix::process::geteuid().as_raw()) {
            return Err(io::Error::other("the file is not on kosfs"));
        }
        Self::inspect(file.into(), device)
    }

    fn inspect(file: File, device: (u32, u32)) -> io::Result<Self> {
        let is_sealed = is_sealed(&file)?;
        // Bypass Linux's attribute cache, which may hold a size and ctime from before the file was sealed.
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        let found = statx(&file, "", flags, StatxFlags::BASIC_STATS)?;
        let (id, size) = (LocalFileId { device, ino: found.stx_ino }, found.stx_size);
        let changed = (found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec);
        let sealed = is_sealed.then_some(SealedVersion { size, changed });
        Ok(Self { file, id, owner: found.stx_uid, size, sealed })
    }

    /// Reads the file's attributes and seal state again.
    pub(super) fn refresh(&self) -> io::Result<Self> {
        Self::inspect(self.file.try_clone()?, self.id.device)
    }

    /// Describes a GPU allocation for this file that belongs to `user`. Root uses the owner's allocation.
    pub(super) fn allocation_spec(
        &self,
        user: u32,
        version: Option<SealedVersion>,
        size: u64,
    ) -> AllocationSpec {
        let name = fs::read_link(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        let mut name = name.map_or_else(|_| String::new(), |name| printable(&name));
        name.truncate(name.floor_char_boundary(NAME_MAX));
        let user = if user == 0 { self.owner } else { user };
        AllocationSpec { file: self.id, version, size, offset: 0, user, name }
    }

    /// Returns a descriptor for `is_deleted`. It does not count as an open file, so it does not prevent sealing.
    pub(super) fn watch(&self) -> io::Result<OwnedFd> {
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Reopens the file read-only, so that it remains accessible after the writable descriptor is closed.
    pub(super) fn reader(&self) -> io::Result<File> {
        File::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }
}

/// Identifies a file by its cached attributes, so that an untrusted filesystem receives no request.
pub(super) fn local_file_id(file: impl AsFd) -> io::Result<LocalFileId> {
    let cached = statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
    Ok(LocalFileId { device: (cached.stx_dev_major, cached.stx_dev_minor), ino: cached.stx_ino })
}

/// Returns whether a file has no name any more, or its mount has ended. After any other error, the file may exist.
pub(super) fn is_deleted(file: impl AsFd) -> bool {
    match statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::NLINK) {
        Ok(found) => found.stx_nlink == 0,
        Err(e) => matches!(e, Errno::NOENT | Errno::STALE | Errno::NOTCONN),
    }
}

fn is_sealed(file: &File) -> io::Result<bool> {
    let mut value = [0; 16];
    match fgetxattr(file, SEAL, &mut value[..]) {
        Ok(len) => Ok(value[..len] == *b"1"),
        // A file without the extended attribute counts as not sealed. Control files and FIFOs on the mount
        // lack that attribute.
        Err(Errno::NODATA) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

/// Seals a file, which makes it immutable, and returns it with its new attributes. Waits up to
/// `CLOSE_TIMEOUT` for writers to close the file.
pub(super) fn seal(reader: File, device: (u32, u32)) -> io::Result<ClientFile> {
    let began = Instant::now();
    loop {
        match fsetxattr(&reader, SEAL, b"1", XattrFlags::empty()) {
            Err(Errno::BUSY) if began.elapsed() < CLOSE_TIMEOUT => thread::sleep(POLL),
            Err(Errno::BUSY) => {
                let what = "the file cannot be sealed while a program has it open for writing: close it \
                    after sending its descriptor";
                return Err(io::Error::other(what));
            }
            sealed => {
                sealed?;
                return ClientFile::inspect(reader, device);
            }
        }
    }
}

/// Replaces control characters, so that any path fits on one line.
fn printable(name: &Path) -> String {
    name.to_string_lossy().chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

/// Returns whether a device number belongs to a kosfs mount that `user` created. Checking the filesystem type
/// is not enough, because any user can mount a FUSE filesystem named kosfs.
fn is_own_mount(mounts: &[MountEntry], device: (u32, u32), user: u32) -> bool {
    let made_by = format!("user_id={user}");
    mounts.iter().any(|mount| mount.device == device && mount.is_kosfs() && mount.has_option(&made_by))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_of_this_user_count() {
        let mounts = "28 1 0:25 / /kos rw,nosuid - fuse.kosfs /s/kos.sock rw,user_id=0,group_id=0\n\
            29 1 7:1 / /a\\040b rw - fuseblk.kosfs n1:7660:/ rw,user_id=0,allow_other\n\
            30 1 0:26 / /home/u/kos rw - fuse.kosfs x rw,user_id=1000,group_id=1000\n\
            31 1 0:27 / /mnt rw - fuse.other x rw,user_id=0\n32 1 0:28 / /tmp rw - tmpfs none rw\n";
        let mounts = &mounts::parse(mounts.as_bytes());
        let own = |device| is_own_mount(mounts, device, 0);
        assert!(own((0, 25)) && own((7, 1)));
        assert!(!own((0, 26)) && !own((0, 27)) && !own((0, 28)) && !own((0, 2)));
        assert!(is_own_mount(mounts, (0, 26), 1000) && !is_own_mount(mounts, (0, 25), 1000));
    }

    #[test]
    fn other_files_have_no_gpu_memory() {
        let file = |path: &str| OwnedFd::from(File::open(path).expect("opens"));
        let why =
            |writes| ClientFile::validate(file("/proc/self/exe"), writes).expect_err("refused").to_string();
        assert!(why(false).contains("not on kosfs") && why(true).contains("open for writing"));
    }
}
