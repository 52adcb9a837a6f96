//! The binary encoding of metadata records.
//!
//! Some kinds of record are versioned, which means that snapshots preserve their old values. A versioned
//! record starts with the sequence number of the command that wrote it. That number is called the record's
//! *birth*.

use alloc::vec::Vec;

use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::{
    Attr, Class, Compress, Error, FileKind, Geometry, Ino, Kind, NodeId, Pin, Placement, Policy, Result, Seq,
    Share, StripeId, Time,
};

/// Reads fields off the front of a record.
pub(crate) struct RecordReader<'a>(pub(crate) &'a [u8]);

/// Returns the sequence number of the command that wrote a record. Use this only for the kinds of record that
/// snapshots preserve, which start with that number.
pub(crate) fn birth(value: &[u8]) -> Result<Seq> {
    match value.first_chunk() {
        Some(bytes) => Ok(Seq(u64::from_le_bytes(*bytes))),
        None => Err(Error::new(Kind::Io, "a metadata record has no creation version")),
    }
}

impl<'a> RecordReader<'a> {
    pub(crate) fn take(&mut self, n: usize) -> Result<&'a [u8]> {
        let Some((head, rest)) = self.0.split_at_checked(n) else {
            return Err(Error::new(Kind::Io, "record: too short"));
        };
        self.0 = rest;
        Ok(head)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut out = [0; N];
        out.copy_from_slice(self.take(N)?);
        Ok(out)
    }

    pub(crate) fn u8(&mut self) -> Result<u8> {
        Ok(self.array::<1>()?[0])
    }

    pub(crate) fn u32(&mut self) -> Result<u32> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(crate) fn u64(&mut self) -> Result<u64> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    pub(crate) fn time(&mut self) -> Result<Time> {
        Ok(Time { secs: i64::from_le_bytes(self.array()?), nanos: self.u32()? })
    }

    /// Decodes attributes that [`put_attr`] encoded.
    pub(crate) fn attr(&mut self, ino: Ino) -> Result<Attr> {
        let kind = self.u8()?;
        let sealed = kind & SEALED != 0;
        let kind = *KINDS
            .get(usize::from(kind & !SEALED))
            .ok_or_else(|| Error::new(Kind::Io, "inode record: unknown kind"))?;
        Ok(Attr {
            ino,
            kind,
            mode: self.u32()?,
            nlink: self.u32()?,
            uid: self.u32()?,
            gid: self.u32()?,
            rdev: self.u32()?,
            size: self.u64()?,
            bytes: self.u64()?,
            atime: self.time()?,
            mtime: self.time()?,
            ctime: self.time()?,
            btime: self.time()?,
            sealed,
        })
    }
}

pub(crate) fn put_time(out: &mut Vec<u8>, time: Time) {
    out.extend_from_slice(&time.secs.to_le_bytes());
    out.extend_from_slice(&time.nanos.to_le_bytes());
}

/// The metadata format marker: the bytes "kos" and a version, which increases with each incompatible layout
/// change.
const FORMAT: u64 = 0x6b6f_7300_0000_0005;
/// The format marker for the metadata of a multi-node cluster. It replaces `FORMAT` as soon as a shard is
/// stored on a node other than the original node (`NodeId::FIRST`). Versions of kosfs without cluster support
/// reject this marker.
const CLUSTER_FORMAT: u64 = FORMAT + 1;
/// The format version of a filesystem that has ever had a cache, upstream or export directory. It makes
/// release 0.1.0 refuse the filesystem. That release would read data that is not yet downloaded as zeros, and
/// would let evictable files move out of their cache directory.
const CACHE_FORMAT: u64 = FORMAT + 2;

/// The state machine's global counters, which every command updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StateRecord {
    /// Sequence number of the last commit.
    pub seq: Seq,
    /// The number of the newest batch of stripe IDs. A batch is a range of IDs that are made available for
    /// allocation together.
    pub batch: u64,
    /// The number of existing inodes.
    pub inodes: u64,
    /// The sequence number of the newest snapshot. A record written at or before this number is part of a
    /// snapshot, so its old value is preserved when it is overwritten.
    pub snapshot: Option<Seq>,
    /// The most recently allocated snapshot ID (see `Ino::view`).
    pub view: u64,
    /// The most recently allocated session ID.
    pub session: u64,
    /// True if shards have ever been stored on a node other than `NodeId::FIRST`.
    pub is_cluster: bool,
    /// True if the filesystem has ever had a cache, upstream or export directory. This record is then stored
    /// with a format version that release 0.1.0 rejects.
    pub has_cache_format: bool,
    /// True if the daemon shut down cleanly. The ID counters in this record can then be trusted: they account
    /// for every ID that was handed out. `None` if an older kosfs version wrote the record.
    pub is_clean: Option<bool>,
    /// The current period of change tracking, if any. For a while after a mount is fenced (cut off), commands
    /// record which files they change. See [`crate::fences`].
    ///
    /// In the stored record, this field follows the optional field `is_clean`. It is therefore written only
    /// if that field is present.
    pub tracking: Option<TrackingPeriod>,
}

/// A period during which commands record which files they change. It starts when a mount is fenced, that is,
/// cut off for being unresponsive. The leader later uses the records to decide whether that mount may still
/// commit its buffered writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackingPeriod {
    /// The sequence number of the first command whose changes are tracked.
    pub since: Seq,
    /// The time at which the tracking of changes ends, in seconds since 1970.
    pub until: i64,
}

impl TrackingPeriod {
    pub(crate) fn encode(self) -> [u8; 16] {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.since.0.to_le_bytes());
        bytes[8..].copy_from_slice(&self.until.to_le_bytes());
        bytes
    }

    pub(crate) fn read(r: &mut RecordReader<'_>) -> Result<Self> {
        Ok(Self { since: Seq(r.u64()?), until: i64::from_le_bytes(r.array()?) })
    }
}

impl StateRecord {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Sequence numbers start at 1, so 0 can mean that there is no snapshot.
        let snapshot = self.snapshot.map_or(0, |seq| seq.0);
        let format = match (self.has_cache_format, self.is_cluster) {
            (true, _) => CACHE_FORMAT,
            (false, true) => CLUSTER_FORMAT,
            (false, false) => FORMAT,
        };
        let fields = [format, self.seq.0, self.batch, self.inodes, snapshot, self.view, self.session];
        let tracking = self.is_clean.and(self.tracking).into_iter().flat_map(TrackingPeriod::encode);
        fields
            .iter()
            .flat_map(|v| v.to_le_bytes())
            .chain(self.has_cache_format.then_some(self.is_cluster.into()))
            .chain(self.is_clean.map(u8::from))
            .chain(tracking)
            .collect()
    }

    /// Decodes the state record.
    ///
    /// # Errors
    /// `Io` if the record is malformed, or `Unsupported` if it has another format version.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        let format = r.u64()?;
        if !(FORMAT..=CACHE_FORMAT).contains(&format) {
            let what = "the data directory was written by another version of kosfs; use that version, \
                 or delete all data with `kos down --wipe`";
            return Err(Error::new(Kind::Unsupported, what));
        }
        let (seq, batch, inodes) = (Seq(r.u64()?), r.u64()?, r.u64()?);
        let snapshot = Some(Seq(r.u64()?)).filter(|seq| seq.0 > 0);
        let (view, session) = (r.u64()?, r.u64()?);
        let has_cache_format = format == CACHE_FORMAT;
        let is_cluster = if has_cache_format { r.u8()? != 0 } else { format == CLUSTER_FORMAT };
        // The remaining fields are optional: older versions neither write nor read them.
        let is_clean = if r.0.is_empty() { None } else { Some(r.u8()? != 0) };
        let tracking = if r.0.is_empty() { None } else { Some(TrackingPeriod::read(&mut r)?) };
        Ok(Self {
            seq,
            batch,
            inodes,
            snapshot,
            view,
            session,
            is_cluster,
            has_cache_format,
            is_clean,
            tracking,
        })
    }
}

/// The stored record of an inode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inode {
    /// The sequence number of the command that wrote this version of the record.
    pub birth: Seq,
    /// The attributes that stat(2) reports.
    pub attr: Attr,
    /// The directory whose quota applies to this inode, or 0 if there is none. If the inode has a quota of
    /// its own, this is the inode itself. Otherwise it is the nearest ancestor that has a quota.
    pub tree: Ino,
    /// The target of a symbolic link. A file that mirrors a remote object uses this field to store the
    /// object's version instead.
    pub target: Vec<u8>,
}

const KINDS: [FileKind; 7] = [
    FileKind::File,
    FileKind::Dir,
    FileKind::Symlink,
    FileKind::Fifo,
    FileKind::Socket,
    FileKind::CharDev,
    FileKind::BlockDev,
];

/// The bit that marks a file as sealed. It is stored in the same byte as the file type.
const SEALED: u8 = 0x80;

/// Encodes all attributes except the inode number.
pub(crate) fn put_attr(out: &mut Vec<u8>, a: &Attr) {
    // KINDS holds every kind, so the position exists and is below 7.
    let kind = KINDS.iter().position(|k| *k == a.kind).map_or(0, |i| i as u8);
    out.push(kind | if a.sealed { SEALED } else { 0 });
    for v in [a.mode, a.nlink, a.uid, a.gid, a.rdev] {
        out.extend_from_slice(&v.to_le_bytes());
    }
    for v in [a.size, a.bytes] {
        out.extend_from_slice(&v.to_le_bytes());
    }
    for t in [a.atime, a.mtime, a.ctime, a.btime] {
        put_time(out, t);
    }
}

impl Inode {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128 + self.target.len());
        out.extend_from_slice(&self.birth.0.to_le_bytes());
        put_attr(&mut out, &self.attr);
        out.extend_from_slice(&self.tree.0.to_le_bytes());
        out.extend_from_slice(&self.target);
        out
    }

    /// Decodes the record of inode `ino`.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(ino: Ino, bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        let birth = Seq(r.u64()?);
        let attr = r.attr(ino)?;
        Ok(Self { birth, attr, tree: Ino(r.u64()?), target: r.0.to_vec() })
    }
}

/// The stored record of a directory entry. Its parent and name are in the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dentry {
    /// The sequence number of the command that wrote this version of the record.
    pub birth: Seq,
    /// The inode that the entry refers to.
    pub ino: Ino,
    /// The entry's readdir position.
    pub cookie: u64,
}

impl Dentry {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [self.birth.0, self.ino.0, self.cookie].iter().flat_map(|v| v.to_le_bytes()).collect()
    }

    /// Decodes a directory entry.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        Ok(Self { birth: Seq(r.u64()?), ino: Ino(r.u64()?), cookie: r.u64()? })
    }
}

/// Where an extent's data is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExtentLocation {
    /// The data is in a stripe. The second field is the offset within the stripe's file data.
    Stripe(StripeId, u64),
    /// The data is stored in the extent record itself.
    Inline(Vec<u8>),
}

/// The stored record of an extent. Its inode and file offset are in the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtentRecord {
    /// The sequence number of the command that wrote this version of the record.
    pub birth: Seq,
    /// The extent's length in bytes.
    pub len: u64,
    /// Where the extent's data is stored.
    pub location: ExtentLocation,
}

impl ExtentRecord {
    /// Returns a part of this extent. `skip` is the part's offset within the extent, and `len` is its length.
    /// The new record gets the sequence number `birth`.
    #[must_use]
    pub fn slice(&self, birth: Seq, skip: u64, len: u64) -> Self {
        let location = match &self.location {
            ExtentLocation::Stripe(id, at) => ExtentLocation::Stripe(*id, at + skip),
            // The casts and slicing are safe: inline extents are small, and callers pass a range within the
            // extent.
            ExtentLocation::Inline(bytes) => {
                ExtentLocation::Inline(bytes[skip as usize..(skip + len) as usize].to_vec())
            }
        };
        Self { birth, len, location }
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.birth.0.to_le_bytes().to_vec();
        match &self.location {
            ExtentLocation::Stripe(id, at) => {
                out.push(0);
                [self.len, id.0, *at].iter().for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
            }
            ExtentLocation::Inline(bytes) => {
                out.push(1);
                out.extend_from_slice(bytes);
            }
        }
        out
    }

    /// Decodes an extent record.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        let birth = Seq(r.u64()?);
        match r.u8()? {
            0 => Ok(Self {
                birth,
                len: r.u64()?,
                location: ExtentLocation::Stripe(StripeId(r.u64()?), r.u64()?),
            }),
            1 if (1..=INLINE_BYTES_MAX).contains(&r.0.len()) => {
                Ok(Self { birth, len: r.0.len() as u64, location: ExtentLocation::Inline(r.0.to_vec()) })
            }
            _ => Err(Error::new(Kind::Io, "extent record: unknown form")),
        }
    }
}

/// The bit that marks a stripe as pinned to memory. It is stored in the same byte as the stripe's durability
/// class.
const PINNED: u8 = 0x80;

/// The stored record of a stripe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stripe {
    /// The sequence number of the command that first committed the stripe.
    pub birth: Seq,
    /// The number of extents that reference the stripe, including extents preserved for snapshots.
    pub refs: u32,
    /// The stripe's storage settings, such as its class and erasure code.
    pub policy: Policy,
    /// The bytes of file data in the stripe, before compression and erasure coding.
    pub len: u64,
    /// The node that stores each shard.
    pub placement: Placement,
}

impl Stripe {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(25);
        out.extend_from_slice(&self.birth.0.to_le_bytes());
        out.extend_from_slice(&self.refs.to_le_bytes());
        out.extend_from_slice(&self.len.to_le_bytes());
        let class = match self.policy.class {
            Class::Disk => 0,
            Class::Memory => 1,
            Class::Scratch => 2,
        };
        let pin = match self.policy.pin {
            Pin::None => 0,
            Pin::Ram => PINNED,
        };
        let compress = match self.policy.compress {
            Compress::Auto => 0,
            Compress::Lz4 => 1,
            Compress::None => 2,
        };
        let geometry = self.policy.geometry;
        // The casts are safe because `k` is at most 16 and `m` at most 4.
        out.extend_from_slice(&[class | pin, geometry.k() as u8, geometry.m() as u8, compress]);
        let is_placed = self.placement != Placement::FIRST;
        if self.policy.share != Share::NONE || is_placed {
            out.push(self.policy.share.0);
        }
        if is_placed {
            let nodes = (0..).take(geometry.n()).map(|shard| self.placement.node(shard));
            nodes.for_each(|node| out.extend_from_slice(&node.0.to_le_bytes()));
        }
        out
    }

    /// Decodes a stripe record.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        let (birth, refs, len) = (Seq(r.u64()?), r.u32()?, r.u64()?);
        let class_byte = r.u8()?;
        let pin = if class_byte & PINNED == 0 { Pin::None } else { Pin::Ram };
        let class = match class_byte & !PINNED {
            0 => Class::Disk,
            1 => Class::Memory,
            2 => Class::Scratch,
            _ => return Err(Error::new(Kind::Io, "stripe record: unknown class")),
        };
        let geometry = Geometry::new(r.u8()?, r.u8()?)?;
        let compress = match r.u8()? {
            0 => Compress::Auto,
            1 => Compress::Lz4,
            2 => Compress::None,
            _ => return Err(Error::new(Kind::Io, "stripe record: unknown compression")),
        };
        // Read the number of the share that the stripe counts against. A share is a named portion of the
        // memory tier. This byte may be absent if the stripe has no share, or if an older kosfs version wrote
        // the record.
        let share = r.0.split_off_first().map_or(Share::NONE, |&number| Share(number));
        let mut placement = Placement::FIRST;
        // Read which node stores each shard. The record omits this list if all shards are on `NodeId::FIRST`.
        if !r.0.is_empty() {
            for shard in (0..).take(geometry.n()) {
                placement.set(shard, NodeId(u16::from_le_bytes(r.array()?)));
            }
        }
        Ok(Self { birth, refs, policy: Policy { class, geometry, compress, pin, share }, len, placement })
    }
}

/// The stored record of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotRecord {
    /// The last commit that the snapshot includes.
    pub seq: Seq,
    /// The time at which the snapshot was taken.
    pub taken: Time,
    pub name: Vec<u8>,
}

impl SnapshotRecord {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.seq.0.to_le_bytes().to_vec();
        put_time(&mut out, self.taken);
        out.extend_from_slice(&self.name);
        out
    }

    /// Decodes a snapshot record.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        Ok(Self { seq: Seq(r.u64()?), taken: r.time()?, name: r.0.to_vec() })
    }
}

/// The stored record of a mount's session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionRecord {
    /// The session's epoch, which increases each time the session is fenced. A command is rejected unless it
    /// carries the current epoch.
    pub epoch: u64,
    /// The client has received the replies to all its commands up to and including this command number.
    pub answered: u64,
    /// True if the session has ended and may submit no more commands.
    pub ended: bool,
}

impl SessionRecord {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let fields = [self.epoch, self.answered, u64::from(self.ended)];
        fields.iter().flat_map(|v| v.to_le_bytes()).collect()
    }

    /// Decodes a session record.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        Ok(Self { epoch: r.u64()?, answered: r.u64()?, ended: r.u64()? != 0 })
    }
}

/// The storage usage and quota of a user or a directory tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The nearest ancestor directory that also has a quota, or 0 if there is none. This field is used only
    /// for directory quotas.
    pub parent: Ino,
    /// The bytes of file data. Data that cloned files share is counted once for each file.
    pub bytes: u64,
    /// The number of inodes, including unlinked files that are still open.
    pub inodes: u64,
    /// The byte quota, or `u64::MAX` for no limit.
    pub bytes_max: u64,
    /// The inode quota, or `u64::MAX` for no limit.
    pub inodes_max: u64,
}

impl Default for QuotaUsage {
    fn default() -> Self {
        Self { parent: Ino(0), bytes: 0, inodes: 0, bytes_max: u64::MAX, inodes_max: u64::MAX }
    }
}

impl QuotaUsage {
    /// Returns true if a byte or inode quota is set.
    #[must_use]
    pub const fn is_limited(&self) -> bool {
        self.bytes_max < u64::MAX || self.inodes_max < u64::MAX
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let fields = [self.parent.0, self.bytes, self.inodes, self.bytes_max, self.inodes_max];
        fields.iter().flat_map(|v| v.to_le_bytes()).collect()
    }

    /// Decodes a usage record.
    ///
    /// # Errors
    /// `Io` if the record is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = RecordReader(bytes);
        let (parent, bytes, inodes) = (Ino(r.u64()?), r.u64()?, r.u64()?);
        Ok(Self { parent, bytes, inodes, bytes_max: r.u64()?, inodes_max: r.u64()? })
    }
}
