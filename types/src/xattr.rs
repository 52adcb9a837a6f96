//! The names of the extended attributes that control how files are stored and shared.
//!
//! listxattr(2) omits all of them, so that copying tools neither carry them to a copy nor remove them from a destination.

/// Sets the durability class.
pub const DURABILITY: &[u8] = b"user.kos.durability";
/// Sets the erasure code, as `k+m`.
pub const EC: &[u8] = b"user.kos.ec";
/// Sets the compression mode.
pub const COMPRESS: &[u8] = b"user.kos.compress";
/// Selects a file's memory type, which is a named group of settings. The type decides which share of the
/// memory tier the file is charged to. It also provides defaults for the durability class and for pinning.
pub const TYPE: &[u8] = b"user.kos.type";
/// Pins a file's data in the memory tier.
pub const PIN: &[u8] = b"user.kos.pin";
/// The attribute that seals files, which makes them immutable. Setting it on a file seals that file. If it is
/// set on a directory, each file in the directory is sealed when it is closed.
pub const SEAL: &[u8] = b"user.kos.seal";
/// Sets the consistency mode, which determines what mounts may cache.
pub const CONSISTENCY: &[u8] = b"user.kos.consistency";
/// Whether closing a new file below a directory waits for the leader: `committed` or `buffered`.
pub const NAMES: &[u8] = b"user.kos.names";
/// The default value of [`NAMES`].
pub const NAMES_COMMITTED: &[u8] = b"committed";
/// The value of [`NAMES`] with which closing a new file does not wait.
pub const NAMES_BUFFERED: &[u8] = b"buffered";
/// Setting this attribute on a directory seals the entries that the value lists, separated by slashes. The
/// attribute is not stored.
pub const SEAL_ENTRIES: &[u8] = b"user.kos.seal-entries";
/// Setting this attribute on a directory starts one step of removing its contents, and reading it returns the outcome.
/// Both values are a [`TreeRemoval`](crate::fabric::TreeRemoval). The attribute is not stored.
pub const REMOVE_CONTENTS: &[u8] = b"user.kos.remove-contents";

/// Requests that sealed files are also cached in GPU memory.
pub const TIER: &[u8] = b"user.kos.tier";

/// Selects the nodes that should cache a sealed (immutable) file. These nodes cache the file even if none of
/// their programs has read it.
pub const NEAR: &[u8] = b"user.kos.near";
/// Makes a directory a cache, which evicts its least recently used files. The value holds the limits.
pub const CACHE: &[u8] = b"user.kos.cache";

/// Marks a directory as the copy of a mirror. Its files are stored on disk whatever their own policy, and only root can
/// change them. Reading the attribute gives `1` anywhere in the tree.
pub const STANDBY: &[u8] = b"user.kos.standby";
/// Read-only. It exists on every inode while any directory has [`STANDBY`].
pub const ANY_STANDBY: &[u8] = b"user.kos.any-standby";

/// Makes a directory show a bucket or a hub repository.
pub const UPSTREAM: &[u8] = b"user.kos.upstream";
/// Makes a directory upload its files to a bucket.
pub const EXPORT: &[u8] = b"user.kos.export";
/// Reports how much of an upstream file or directory is fetched, as `BYTES/SIZE`.
pub const HERE: &[u8] = b"user.kos.here";

/// Sets the chattr(1) flags `i` (immutable) and `a` (append-only).
pub const FLAGS: &[u8] = b"trusted.kos.flags";

/// Reports the usage of the directory quotas that apply to a file, as `bytes=USED/MAX inodes=USED/-`.
pub const USAGE: &[u8] = b"user.kos.usage";
/// Read-only. It exists while part of a file's data is less safe than the file's policy, and holds the class
/// and the erasure code of that part.
pub const STORED_AS: &[u8] = b"user.kos.stored-as";

/// Read-only. Counts the extents and stripes of a file, as a JSON object.
pub const LAYOUT: &[u8] = b"user.kos.layout";

/// Reports how much of a sealed file each node has cached, as a list of entries like `node-2=BYTES/SIZE`.
pub const COPIES: &[u8] = b"user.kos.copies";
/// Lists the files whose buffered writes the mount has discarded. This attribute is read-only, and exists on
/// the mount's root directory. See [`crate::Losses`].
pub const LOSSES: &[u8] = b"user.kos.losses";
/// Lists the user IDs that own files whose buffered writes the mount cannot flush, one per line. This attribute is
/// read-only, and exists on the mount's root directory.
pub const UNFLUSHED: &[u8] = b"user.kos.unflushed";
/// `1` if stopping the mount now could lose writes or the report of a loss, and `0` otherwise. This attribute is
/// read-only, exists on the mount's root directory, and needs no leader.
pub const DIRTY: &[u8] = b"user.kos.dirty";

/// Read-only. Lists the names of an inode's own [settings](is_setting), one per line. Like listxattr(2), reading an
/// attribute in this namespace needs no permission on the inode.
pub const SETTINGS: &str = "system.kos.settings";
/// Setting this attribute on any inode syncs the whole mount. Only root can open the root directory of a mount that
/// shows a subtree, and Linux checks no permission for the namespace `system`.
pub const SYNC: &str = "system.kos.sync";
/// Marks a directory in a cache from whose tree a file was evicted. Only the leader sets it.
pub const INCOMPLETE: &[u8] = b"user.kos.incomplete";
/// Marks an upstream directory that was closed to other users because it uses credentials. Only the leader sets it.
pub const CLOSED: &[u8] = b"user.kos.closed";

/// Holds the access control list of an inode.
pub const ACL: &[u8] = b"system.posix_acl_access";

/// The value of [`SEAL`] on a sealed file.
pub const SEALED: &[u8] = b"1";

/// Whether an attribute of this name sets a quota.
#[must_use]
pub fn is_quota(name: &[u8]) -> bool {
    name.starts_with(b"trusted.kos.")
}

/// Whether the name is in the namespace of policy attributes. Only the names defined in this module are valid
/// there.
#[must_use]
pub fn is_policy(name: &[u8]) -> bool {
    name.starts_with(b"user.kos.")
}

/// Whether the attribute is a policy or a quota that a faithful copy of the inode, such as a restored file, must have.
#[must_use]
pub fn is_setting(name: &[u8]) -> bool {
    is_quota(name)
        || matches!(
            name,
            DURABILITY | EC | COMPRESS | TYPE | PIN | SEAL | CONSISTENCY | NAMES | TIER | NEAR | CACHE
        )
}

/// Whether only root may set or remove this attribute. A memory type can pin files, and pinned files take memory from
/// all other users.
#[must_use]
pub fn needs_root(name: &[u8]) -> bool {
    matches!(name, PIN | TYPE | STANDBY)
}

/// Whether only a directory's owner may set or remove this attribute.
#[must_use]
pub fn needs_owner(name: &[u8]) -> bool {
    matches!(name, CACHE | UPSTREAM | EXPORT | NAMES)
}
