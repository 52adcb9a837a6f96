//! Mounts the filesystem with the type `fuseblk`. This is the only type of FUSE mount to which Linux forwards
//! sync(2) and syncfs(2).
//!
//! A `fuseblk` mount requires a block device. This module supplies a dummy loop device, backed by one unused
//! page of memory. The device is released at unmount.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::thread;

use rustix::fs::{CWD, FileType, MemfdFlags, Mode, memfd_create, mknodat};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MoveMountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::options::MountOptions;

/// The first Linux version that forwards sync(2) and syncfs(2) to `fuseblk` mounts (fs/fuse/inode.c).
pub(crate) const SINCE: (u32, u32) = (6, 18);
const BLOCK_BYTES: u64 = 4096;
/// Maximum number of attempts to claim a free loop device. An attempt fails if another process claims the
/// device first.
const TRIES: usize = 64;

/// `LOOP_CTL_GET_FREE`, `LOOP_CONFIGURE` and `LO_FLAGS_AUTOCLEAR` of linux/loop.h.
const GET_FREE: libc::Ioctl = 0x4C82;
const CONFIGURE: libc::Ioctl = 0x4C0A;
const AUTOCLEAR: u32 = 4;

/// `struct loop_config` of linux/loop.h, with its nested `struct loop_info64` flattened.
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_bytes: u32,
    backing_info: [u64; 5],
    numbers: [u32; 3],
    flags: u32,
    names: [u8; 160],
    rest: [u64; 10],
}

const FLAGS: [(MountFlags, &str); 3] =
    [(MountFlags::RDONLY, "ro"), (MountFlags::SYNCHRONOUS, "sync"), (MountFlags::DIRSYNC, "dirsync")];
const ATTRIBUTES: [(MountFlags, MountAttrFlags); 7] = [
    (MountFlags::RDONLY, MountAttrFlags::MOUNT_ATTR_RDONLY),
    (MountFlags::NOSUID, MountAttrFlags::MOUNT_ATTR_NOSUID),
    (MountFlags::NODEV, MountAttrFlags::MOUNT_ATTR_NODEV),
    (MountFlags::NOEXEC, MountAttrFlags::MOUNT_ATTR_NOEXEC),
    (MountFlags::NOATIME, MountAttrFlags::MOUNT_ATTR_NOATIME),
    (MountFlags::NODIRATIME, MountAttrFlags::MOUNT_ATTR_NODIRATIME),
    (MountFlags::STRICTATIME, MountAttrFlags::MOUNT_ATTR_STRICTATIME),
];

/// Whether this kernel forwards sync(2) to `fuseblk` mounts. On older kernels, `fuseblk` is not worth using:
/// it has no benefit, and makes unmounting wait for a reply from the mount process.
pub(crate) fn kernel_forwards_sync() -> bool {
    kos_types::linux_since(SINCE)
}

/// Mounts the filesystem with the type `fuseblk.kosfs`. The `data` argument holds the options for mount(2).
/// The mount table will show `options.source` as the source, instead of the loop device.
pub(crate) fn mount(options: &MountOptions, data: &str) -> io::Result<()> {
    let device = device()?;
    let context = fsopen("fuseblk", FsOpenFlags::FSOPEN_CLOEXEC)?;
    for word in data.split(',').chain(["subtype=kosfs", "blksize=4096"]) {
        match word.split_once('=') {
            Some((key, value)) => fsconfig_set_string(&context, key, value)?,
            None => fsconfig_set_flag(&context, word)?,
        }
    }
    fsconfig_set_string(&context, "source", &options.source)?;
    let has = |flag| options.flags.contains(flag);
    FLAGS
        .iter()
        .filter(|(flag, _)| has(*flag))
        .try_for_each(|(_, word)| fsconfig_set_flag(&context, *word))?;
    let number = device.metadata()?.rdev();
    thread::scope(|scope| {
        let created = scope.spawn(|| create_superblock(&context, Path::new(&options.source), number));
        created.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    })?;
    let attributes =
        ATTRIBUTES.iter().filter(|(flag, _)| has(*flag)).map(|(_, attribute)| *attribute).collect();
    let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS;
    Ok(move_mount(&mount, "", CWD, &options.dir, flags)?)
}

/// Sets up a loop device that is released automatically once it is neither open nor mounted.
fn device() -> io::Result<File> {
    let open = |path: &str| File::options().read(true).write(true).open(path);
    let control = open("/dev/loop-control")?;
    let page: OwnedFd = memfd_create("kosfs", MemfdFlags::CLOEXEC)?;
    rustix::fs::ftruncate(&page, BLOCK_BYTES)?;
    let config = LoopConfig {
        fd: page.as_raw_fd().cast_unsigned(),
        block_bytes: 0,
        backing_info: [0; 5],
        numbers: [0; 3],
        flags: AUTOCLEAR,
        names: [0; 160],
        rest: [0; 10],
    };
    for _ in 0..TRIES {
        #[expect(unsafe_code, reason = "an ioctl")]
        // SAFETY: This ioctl takes no argument and only returns a device number.
        let number = unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE) };
        if number < 0 {
            return Err(io::Error::last_os_error());
        }
        let device = open(&format!("/dev/loop{number}"))?;
        #[expect(unsafe_code, reason = "an ioctl")]
        // SAFETY: The kernel only reads `config`, and the descriptor in it is open.
        let failed = unsafe { libc::ioctl(device.as_raw_fd(), CONFIGURE, &raw const config) } != 0;
        let error = io::Error::last_os_error();
        if !failed {
            return Ok(device);
        }
        if error.kind() != io::ErrorKind::ResourceBusy {
            return Err(error);
        }
    }
    Err(Errno::BUSY.into())
}

/// Creates the mount's superblock. Must run on a thread that exits afterwards, because it leaves the thread
/// in a chroot.
///
/// `source` is the name to show in the mount table, but the kernel also opens it as the path of the block
/// device. To make that path exist, this function chroots into an empty tmpfs and creates the device node
/// there.
fn create_superblock(context: &OwnedFd, source: &Path, device: u64) -> io::Result<()> {
    let memory = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&memory)?;
    let root = fsmount(&memory, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    #[expect(unsafe_code, reason = "unshares the root directory of this thread")]
    // SAFETY: Only the filesystem context is unshared. The descriptor table stays shared with the other
    // threads.
    unsafe { unshare_unsafe(UnshareFlags::FS) }?;
    rustix::process::fchdir(&root)?;
    rustix::process::chroot(".")?;
    fs::create_dir_all(source.parent().unwrap_or(source))?;
    mknodat(CWD, source, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device)?;
    Ok(fsconfig_create(context)?)
}
