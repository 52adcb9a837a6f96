//! The extended attributes that say how files are kept and shared.

/// Names the durability class.
pub const DURABILITY: &[u8] = b"user.kos.durability";
/// Names the geometry.
pub const EC: &[u8] = b"user.kos.ec";
/// Names the compression.
pub const COMPRESS: &[u8] = b"user.kos.compress";
/// Names a type of memory, which sets the share, and the class and the pin where nothing else does.
pub const TYPE: &[u8] = b"user.kos.type";
/// Keeps bytes in memory.
pub const PIN: &[u8] = b"user.kos.pin";
/// Seals a file, or the files of a directory when they are closed.
pub const SEAL: &[u8] = b"user.kos.seal";
/// Sets what mounts may cache.
pub const CONSISTENCY: &[u8] = b"user.kos.consistency";

/// Has sealed files lie in the memory of GPUs, too.
pub const TIER: &[u8] = b"user.kos.tier";

/// Says which nodes have copies of sealed files, whoever reads them.
pub const NEAR: &[u8] = b"user.kos.near";

/// Sets what chattr(1) does, by its letters `i` and `a`; it is never listed.
pub const FLAGS: &[u8] = b"trusted.kos.flags";

/// Answers what the directories with a quota that a file is in have left, as `bytes=USED/MAX inodes=USED/-`; it is never listed.
pub const USAGE: &[u8] = b"user.kos.usage";

/// Answers how many bytes of a sealed file each node has in memory, as `node-2=BYTES/SIZE`, one after the other; it is never listed.
pub const COPIES: &[u8] = b"user.kos.copies";
/// Read-only, on a mount's root: the buffered writes that the mount has discarded. See [`crate::Losses`].
pub const LOSSES: &[u8] = b"user.kos.losses";

/// The value of [`SEAL`] on a sealed file.
pub const SEALED: &[u8] = b"1";

/// Whether an attribute of this name sets a quota.
#[must_use]
pub fn is_quota(name: &[u8]) -> bool {
    name.starts_with(b"trusted.kos.")
}

/// Whether an attribute of this name sets a policy; only those above may.
#[must_use]
pub fn is_policy(name: &[u8]) -> bool {
    name.starts_with(b"user.kos.")
}
