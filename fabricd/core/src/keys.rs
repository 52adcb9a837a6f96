//! The keys of all metadata records. A key is a letter that identifies the table, followed by big-endian
//! fields. In the comments below, `|` means concatenation.

use alloc::vec::Vec;

use kos_types::{Ino, JobId, Seq, SessionId, StripeId};

/// The key of the state machine's global counters.
pub const STATE: &[u8] = b"M";
/// The key prefix of all stripe records.
pub const STRIPES: &[u8] = b"S";
/// The key prefix of all extent records.
pub const EXTENTS: &[u8] = b"E";

fn key(table: u8, fields: &[u64], tail: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + fields.len() * 8 + tail.len());
    out.push(table);
    for field in fields {
        out.extend_from_slice(&field.to_be_bytes());
    }
    out.extend_from_slice(tail);
    out
}

/// Returns the exclusive upper bound for scanning all keys that start with `prefix`.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut out = prefix.to_vec();
    while let Some(byte) = out.pop() {
        if byte != 0xff {
            out.push(byte + 1);
            break;
        }
    }
    out
}

/// `I|ino`: the key of an inode record.
#[must_use]
pub fn inode(ino: Ino) -> Vec<u8> {
    key(b'I', &[ino.0], &[])
}

/// `D|parent|name`: the key of a directory entry.
#[must_use]
pub fn dentry(parent: Ino, name: &[u8]) -> Vec<u8> {
    key(b'D', &[parent.0], name)
}

/// `L|parent|cookie`: the key that maps a readdir position to an entry's name.
#[must_use]
pub fn listing(parent: Ino, cookie: u64) -> Vec<u8> {
    key(b'L', &[parent.0, cookie], &[])
}

/// `L|dir`: the key prefix of all readdir positions in a directory.
#[must_use]
pub fn listings(dir: Ino) -> Vec<u8> {
    key(b'L', &[dir.0], &[])
}

/// `P|ino|parent|name`: the key of a back link. A back link leads from an inode to one of its directory
/// entries.
#[must_use]
pub fn back_link(ino: Ino, parent: Ino, name: &[u8]) -> Vec<u8> {
    key(b'P', &[ino.0, parent.0], name)
}

/// For the key of an extended attribute or a back link, returns the prefix that its inode's other such keys share.
#[must_use]
pub fn inode_prefix(key: &[u8]) -> Option<&[u8]> {
    key.get(..9).filter(|prefix| matches!(prefix[0], b'X' | b'P'))
}

/// Returns the inode whose record has this key.
#[must_use]
pub fn inode_of(key: &[u8]) -> Option<Ino> {
    (key.len() == 9 && key[0] == b'I').then(|| Ino(field(key, 1)))
}

/// `P|ino`: the key prefix of an inode's back links, which record the directory entries that refer to the
/// inode.
#[must_use]
pub fn back_links(ino: Ino) -> Vec<u8> {
    key(b'P', &[ino.0], &[])
}

/// `E|ino|off`: the key of the extent that starts at file offset `off`.
#[must_use]
pub fn extent(ino: Ino, off: u64) -> Vec<u8> {
    key(b'E', &[ino.0, off], &[])
}

/// `E|ino`: the key prefix of all extents of a file.
#[must_use]
pub fn extents(ino: Ino) -> Vec<u8> {
    key(b'E', &[ino.0], &[])
}

/// Extracts the inode number from the key of an inode record or an extent record. Returns `None` for all
/// other keys.
#[must_use]
pub fn file_of(key: &[u8]) -> Option<Ino> {
    matches!(key.first(), Some(b'I' | b'E')).then(|| Ino(field(key, 1)))
}

/// `X|ino|name`: the key of an extended attribute.
#[must_use]
pub fn xattr(ino: Ino, name: &[u8]) -> Vec<u8> {
    key(b'X', &[ino.0], name)
}

/// `X|ino`: the key prefix of all of an inode's extended attributes.
#[must_use]
pub fn xattrs(ino: Ino) -> Vec<u8> {
    key(b'X', &[ino.0], &[])
}

/// `S|stripe`: the key of a stripe record.
#[must_use]
pub fn stripe(id: StripeId) -> Vec<u8> {
    key(b'S', &[id.0], &[])
}

/// `T|stripe`: the key of a tombstone. A tombstone keeps the ID of a freed stripe from being committed again.
///
/// A tombstone is needed only while its ID is recent. Stripe IDs are allocated in ranges called batches, and
/// a commit rejects new stripes from all but the two newest batches. Tombstones for older batches can
/// therefore be deleted.
#[must_use]
pub fn tombstone(id: StripeId) -> Vec<u8> {
    key(b'T', &[id.0], &[])
}

/// `O|ino`: the key that marks an inode as an orphan. An orphan has no name, but may still be open.
///
/// The record's value depends on how the inode became an orphan:
///
/// - If it was unlinked, the value is empty.
/// - If it was created without a name, the value is the inode number of the directory in which it was
///   created, in big-endian order.
#[must_use]
pub fn orphan(ino: Ino) -> Vec<u8> {
    key(b'O', &[ino.0], &[])
}

/// `G|time|stripe`: the key of a stripe that awaits garbage collection. `secs` is the Unix time at which it
/// lost its last reference.
#[must_use]
pub fn garbage(secs: u64, id: StripeId) -> Vec<u8> {
    key(b'G', &[secs, id.0], &[])
}

/// `V|view`: the key of a snapshot's record. `view` is the snapshot's numeric ID.
#[must_use]
pub fn snapshot(view: u64) -> Vec<u8> {
    key(b'V', &[view], &[])
}

/// The key prefix of the history table, which holds old record versions for snapshots.
pub const HISTORY: &[u8] = b"H";

/// Returns true if snapshots preserve old versions of the record with this key. The value of such a record
/// starts with the sequence number of the command that wrote the record.
#[must_use]
pub fn is_versioned(key: &[u8]) -> bool {
    key.first().is_some_and(|table| b"IDLPEX".contains(table))
}

#[must_use]
pub fn is_inode(key: &[u8]) -> bool {
    key.first() == Some(&b'I')
}

#[must_use]
pub fn is_extent(key: &[u8]) -> bool {
    key.first() == Some(&b'E')
}

#[must_use]
pub fn is_back_link(key: &[u8]) -> bool {
    key.first() == Some(&b'P')
}

/// Extracts the name from the key of an extended attribute. Returns `None` for all other keys.
#[must_use]
pub fn xattr_name(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(b"X")?.get(8..)
}

/// `H|key|death`: the key of an old record version that is kept for snapshots. The argument `of` is the
/// record's original key. `death` is the sequence number of the command that replaced this version.
///
/// All versions of one record sort next to each other, ordered by `death`. This is true even if one original
/// key is a prefix of another, as with the file names `a` and `ab`. The first byte of `death` is zero, which
/// sorts before any byte of a name. All versions of `a` therefore come before `ab`.
#[must_use]
pub fn history(of: &[u8], death: Seq) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + of.len() + 8);
    out.extend_from_slice(HISTORY);
    out.extend_from_slice(of);
    out.extend_from_slice(&death.0.to_be_bytes());
    out
}

/// Extracts `key` from `H|key|death`, the key under which an old version of a record is kept for snapshots.
#[must_use]
pub fn original_key(key: &[u8]) -> &[u8] {
    key.get(1..key.len().saturating_sub(8)).unwrap_or_default()
}

/// Given the key of an old record version (`H|key|death`), returns `death`: the sequence number of the
/// command that replaced the record.
#[must_use]
pub fn death(key: &[u8]) -> Seq {
    Seq(field(key, key.len().saturating_sub(8)))
}

/// `C|session`: the key of a mount's session record.
#[must_use]
pub fn session(id: SessionId) -> Vec<u8> {
    key(b'C', &[id.0], &[])
}

/// `K|session|seq`: the key of the stored reply to one command of a session. If the client retries the
/// command, it gets this reply, and the command does not run again.
#[must_use]
pub fn reply(id: SessionId, seq: u64) -> Vec<u8> {
    key(b'K', &[id.0, seq], &[])
}

/// `Q|user`: a user's usage and quota.
#[must_use]
pub fn user(uid: u32) -> Vec<u8> {
    key(b'Q', &[uid.into()], &[])
}

/// `U|dir`: usage and quota of a directory tree.
#[must_use]
pub fn tree(dir: Ino) -> Vec<u8> {
    key(b'U', &[dir.0], &[])
}

/// `F|ino`: stores the sequence number of the command that last changed a file's contents.
///
/// The record is updated only for a limited time after the leader has fenced (cut off) an unresponsive mount.
/// If that mount returns with buffered writes, the record shows whether the file has changed in the meantime.
#[must_use]
pub fn content_version(ino: Ino) -> Vec<u8> {
    key(b'F', &[ino.0], &[])
}

/// `F|0|session`: records that the leader has fenced a session, which means that it rejects the session's
/// writes. The value has two fields:
///
/// - the sequence number of the command that first fenced the session;
/// - the time at which this record expires.
#[must_use]
pub fn fence(session: SessionId) -> Vec<u8> {
    key(b'F', &[0, session.0], &[])
}

/// The key of the job counters.
pub const JOBS: &[u8] = b"J";

/// `J|job`: the key of a job's main record.
#[must_use]
pub fn job(id: JobId) -> Vec<u8> {
    key(b'J', &[id.0], &[])
}

/// `J|job|e`: the key of the environment that a job inherits from its submitter.
#[must_use]
pub fn job_env(id: JobId) -> Vec<u8> {
    key(b'J', &[id.0], b"e")
}

/// `J|job|t`: the key of a job's specification text.
#[must_use]
pub fn job_text(id: JobId) -> Vec<u8> {
    key(b'J', &[id.0], b"t")
}

/// `J|job|n|task`: the key of a task record. Task keys sort before the job's text key.
#[must_use]
pub fn job_task(id: JobId, task: u32) -> Vec<u8> {
    key(b'J', &[id.0], &[&b"n"[..], &task.to_be_bytes()].concat())
}

/// `J|job|w|other`: records a dependency between two jobs. `other` is the waiting job, and `id` is the job
/// that it waits for.
#[must_use]
pub fn job_waiter(id: JobId, other: JobId) -> Vec<u8> {
    key(b'J', &[id.0], &[&b"w"[..], &other.0.to_be_bytes()].concat())
}

/// The key prefix of the index of unfinished jobs.
pub const ACTIVE_JOBS: &[u8] = b"W";

/// `W|job`: an entry in the index of unfinished jobs.
#[must_use]
pub fn job_active(id: JobId) -> Vec<u8> {
    key(b'W', &[id.0], &[])
}

/// The key of the scheduling policy.
pub const POLICY: &[u8] = b"Y";

/// The key of the job quotas, which limit concurrent resource use.
pub const QUOTAS: &[u8] = b"Yq";

/// The key of the record that lists the names of all memory shares. A memory share is a named portion of the
/// RAM used for file data. Names are never removed from the list, because a share's numeric ID comes from its
/// position there.
pub const SHARES: &[u8] = b"Ys";

/// The key prefix of all job accounting records.
pub const JOB_USAGE: &[u8] = b"Yu";

/// `Yu|month|user|group`: the key of an accounting record. The record totals the resources that a user's jobs
/// used in one month. The month is written like `2026-12`.
#[must_use]
pub fn job_usage(month: &str, uid: u32, gid: u32) -> Vec<u8> {
    [JOB_USAGE, month.as_bytes(), &uid.to_be_bytes(), &gid.to_be_bytes()].concat()
}

/// `Yn|job`: the key of a job's resource record. The record says which resources each of the job's tasks
/// requests.
#[must_use]
pub fn job_need(id: JobId) -> Vec<u8> {
    key(b'Y', &[], &[&b"n"[..], &id.0.to_be_bytes()].concat())
}

/// The key prefix of the audit log.
pub const AUDIT: &[u8] = b"Yl";

/// `Yl|number`: the key of an audit record. The value is an ID of eight bytes, followed by a line of text.
#[must_use]
pub fn audit(number: u64) -> Vec<u8> {
    [AUDIT, &number.to_be_bytes()].concat()
}

/// The key of the operator group's ID, which is stored as text.
pub const OPERATORS: &[u8] = b"Yg";

/// The key of the syslog socket's path.
pub const SYSLOG: &[u8] = b"Yy";

/// The default limits of users, as a usage record.
pub const DEFAULT_USER_QUOTA: &[u8] = b"Y1";

/// The list of the machines in maintenance.
pub const MAINTENANCE: &[u8] = b"Y2";

/// A recent reading of the leader's wall clock. See [`crate::clock`].
pub const CLOCK_MARK: &[u8] = b"Yt";

/// The text of `sys/repair`.
pub const REPAIR: &[u8] = b"Yr";

/// The key prefix of the index of the directories that are the copy of a mirror.
pub const STANDBY_DIRS: &[u8] = b"Yb";

/// `Yb|dir`: the key that lists a directory with the attribute `user.kos.standby`.
#[must_use]
pub fn standby_dir(dir: Ino) -> Vec<u8> {
    [STANDBY_DIRS, &dir.0.to_be_bytes()].concat()
}

/// The key prefix of the index of cache directories.
pub const CACHE_DIRS: &[u8] = b"Yc";

/// `Yc|dir`: the key that lists a cache directory. The value is a copy of its `user.kos.cache` attribute.
#[must_use]
pub fn cache_dir(dir: Ino) -> Vec<u8> {
    [CACHE_DIRS, &dir.0.to_be_bytes()].concat()
}

/// The key prefix for directories that mirror remote storage (upstream directories) or upload to it (export
/// directories).
pub const LINKS: &[u8] = b"Yo";

/// `Yo|dir`: the key of the record that connects the directory `dir` to remote storage, such as a bucket.
#[must_use]
pub fn link(dir: Ino) -> Vec<u8> {
    [LINKS, &dir.0.to_be_bytes()].concat()
}

/// The key prefix of all service port assignments.
pub const PORTS: &[u8] = b"Yp";

/// `Yp|job`: the key of the port assigned to a service.
#[must_use]
pub fn job_port(id: JobId) -> Vec<u8> {
    [PORTS, &id.0.to_be_bytes()].concat()
}

/// The key of the job ID up to which no job is left open by release 0.4.0.
pub const CHECKED_JOBS: &[u8] = b"Y7";

/// `Ya|uid`: the key of a user's last known account.
#[must_use]
pub fn account(uid: u32) -> Vec<u8> {
    [&b"Ya"[..], &uid.to_be_bytes()].concat()
}

/// `Y8|view`: the sequence number of the last snapshot with this ID that shows the trees beside `mem`.
#[must_use]
pub fn snapshot_with_trees(view: u64) -> Vec<u8> {
    [&b"Y8"[..], &view.to_be_bytes()].concat()
}

/// The key of the schedule and retention rules for automatic snapshots.
pub const SNAPSHOT_RULES: &[u8] = b"Yv";

/// The key of the record that lists the automatic snapshots. Each snapshot is stored as its sequence number,
/// a little-endian `u64`.
pub const AUTO_SNAPSHOTS: &[u8] = b"Yw";
/// The key of the record that lists the snapshots that omit `scratch` files, in the format of [`AUTO_SNAPSHOTS`].
pub const SNAPSHOTS_WITHOUT_SCRATCH: &[u8] = b"Yws";

/// `Z|is_group|id|job`: an entry in the index of queued jobs. Each job is indexed under both its user and its
/// group.
#[must_use]
pub fn queued(is_group: bool, id: u32, job: JobId) -> Vec<u8> {
    key(b'Z', &[u64::from(is_group) << 32 | u64::from(id), job.0], &[])
}

/// Decodes the big-endian `u32` at the end of a key.
#[must_use]
pub fn last_u32(key: &[u8]) -> u32 {
    key.last_chunk().copied().map_or(0, u32::from_be_bytes)
}

/// Decodes the big-endian `u64` at byte offset `at` of a key.
#[must_use]
pub fn field(key: &[u8], at: usize) -> u64 {
    let mut bytes = [0; 8];
    if let Some(slice) = key.get(at..at + 8) {
        bytes.copy_from_slice(slice);
    }
    u64::from_be_bytes(bytes)
}

/// The prefix of the records of unfinished work.
pub const BACKLOG: &[u8] = b"B";
/// `Bj | job`: the job has ended in the stored state, and not all of its dependents know that yet.
pub const BACKLOG_JOBS: &[u8] = b"Bj";
/// `Bq | directory`: the entries after the stored position do not count against the directory's quota yet.
pub const BACKLOG_DIRS: &[u8] = b"Bq";
/// `Bt | file`: the file was truncated, and may still have extents beyond both its size and the stored offset.
pub const BACKLOG_TRUNCATIONS: &[u8] = b"Bt";

#[must_use]
pub fn backlog(table: &[u8], number: u64) -> Vec<u8> {
    [table, &number.to_be_bytes()].concat()
}
