//! The INIT handshake, which negotiates the protocol version, features and limits.

use std::fmt;

use super::cursor::{Cursor, Malformed};
use super::fixed_reply::FixedReply;

/// The supported major version of the FUSE protocol.
pub(crate) const MAJOR: u32 = 7;
/// The newest supported minor version.
pub(crate) const MINOR: u32 = 45;
/// The oldest supported minor version, that of Linux 5.4. Older kernels use different structures.
pub(crate) const MINOR_MIN: u32 = 31;

/// The kernel's lower limit for `max_write`.
const WRITE_BYTES_MIN: u32 = 4096;
/// Maximum pages per request if [`flag::MAX_PAGES`] is not negotiated.
const PAGES_DEFAULT: u16 = 32;
/// The smallest request buffer that the kernel accepts, with /dev/fuse or io_uring.
const BUFFER_BYTES_MIN: usize = 8192;
/// The size of the headers before the data of a WRITE.
const WRITE_HEAD_BYTES: usize = 80;

pub(crate) mod flag {
    //! The feature flags of INIT, named as in linux/fuse.h without the prefix `FUSE_`.

    pub(crate) const ASYNC_READ: u64 = 1 << 0;
    pub(crate) const POSIX_LOCKS: u64 = 1 << 1;
    pub(crate) const FILE_OPS: u64 = 1 << 2;
    pub(crate) const ATOMIC_O_TRUNC: u64 = 1 << 3;
    pub(crate) const EXPORT_SUPPORT: u64 = 1 << 4;
    pub(crate) const BIG_WRITES: u64 = 1 << 5;
    pub(crate) const DONT_MASK: u64 = 1 << 6;
    pub(crate) const SPLICE_WRITE: u64 = 1 << 7;
    pub(crate) const SPLICE_MOVE: u64 = 1 << 8;
    pub(crate) const SPLICE_READ: u64 = 1 << 9;
    pub(crate) const FLOCK_LOCKS: u64 = 1 << 10;
    pub(crate) const HAS_IOCTL_DIR: u64 = 1 << 11;
    pub(crate) const AUTO_INVAL_DATA: u64 = 1 << 12;
    pub(crate) const DO_READDIRPLUS: u64 = 1 << 13;
    pub(crate) const READDIRPLUS_AUTO: u64 = 1 << 14;
    pub(crate) const ASYNC_DIO: u64 = 1 << 15;
    pub(crate) const WRITEBACK_CACHE: u64 = 1 << 16;
    pub(crate) const NO_OPEN_SUPPORT: u64 = 1 << 17;
    pub(crate) const PARALLEL_DIROPS: u64 = 1 << 18;
    pub(crate) const HANDLE_KILLPRIV: u64 = 1 << 19;
    pub(crate) const POSIX_ACL: u64 = 1 << 20;
    pub(crate) const ABORT_ERROR: u64 = 1 << 21;
    pub(crate) const MAX_PAGES: u64 = 1 << 22;
    pub(crate) const CACHE_SYMLINKS: u64 = 1 << 23;
    pub(crate) const NO_OPENDIR_SUPPORT: u64 = 1 << 24;
    pub(crate) const EXPLICIT_INVAL_DATA: u64 = 1 << 25;
    pub(crate) const MAP_ALIGNMENT: u64 = 1 << 26;
    pub(crate) const SUBMOUNTS: u64 = 1 << 27;
    pub(crate) const HANDLE_KILLPRIV_V2: u64 = 1 << 28;
    pub(crate) const SETXATTR_EXT: u64 = 1 << 29;
    /// Indicates that flag bits 32 and above are present. [`negotiate`](super::negotiate) sets it automatically.
    pub(crate) const INIT_EXT: u64 = 1 << 30;
    /// Reserved, and never negotiated.
    pub(crate) const INIT_RESERVED: u64 = 1 << 31;
    pub(crate) const SECURITY_CTX: u64 = 1 << 32;
    pub(crate) const HAS_INODE_DAX: u64 = 1 << 33;
    pub(crate) const CREATE_SUPP_GROUP: u64 = 1 << 34;
    pub(crate) const HAS_EXPIRE_ONLY: u64 = 1 << 35;
    pub(crate) const DIRECT_IO_ALLOW_MMAP: u64 = 1 << 36;
    /// Lets the kernel access a backing file directly. This flag requires a nonzero `max_stack_depth`, and
    /// cannot be combined with [`WRITEBACK_CACHE`].
    pub(crate) const PASSTHROUGH: u64 = 1 << 37;
    pub(crate) const NO_EXPORT_SUPPORT: u64 = 1 << 38;
    pub(crate) const HAS_RESEND: u64 = 1 << 39;
    pub(crate) const ALLOW_IDMAP: u64 = 1 << 40;
    pub(crate) const OVER_IO_URING: u64 = 1 << 41;
    pub(crate) const REQUEST_TIMEOUT: u64 = 1 << 42;
}

/// The mask of the flags that are available without `INIT_EXT`.
const FIRST_WORD: u64 = u32::MAX as u64;

/// What the kernel offers: the body of INIT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InitIn {
    /// The kernel's major protocol version.
    pub(crate) major: u32,
    /// The kernel's minor protocol version.
    pub(crate) minor: u32,
    /// The kernel's maximum readahead, in bytes.
    pub(crate) max_readahead: u32,
    /// The [`flag`] bits that the kernel supports.
    pub(crate) flags: u64,
}

impl InitIn {
    /// Decodes the body of INIT. For an unknown major version, only the version numbers are decoded.
    ///
    /// # Errors
    /// Fails if the body is too short.
    pub(crate) fn decode(body: &[u8]) -> Result<Self, Malformed> {
        let mut from = Cursor::new(body, "body of INIT");
        let (major, minor) = (from.u32()?, from.u32()?);
        if major != MAJOR {
            return Ok(Self { major, minor, ..Self::default() });
        }
        let max_readahead = from.u32()?;
        let mut flags = u64::from(from.u32()?);
        if flags & flag::INIT_EXT != 0 {
            flags |= u64::from(from.u32()?) << u32::BITS;
        }
        Ok(Self { major, minor, max_readahead, flags })
    }
}

/// The features and limits that the filesystem requests. The kernel may lower each limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InitConfig {
    /// The requested [`flag`] bits.
    pub(crate) flags: u64,
    /// The maximum write size, in bytes.
    pub(crate) max_write: u32,
    /// The maximum readahead, in bytes.
    pub(crate) max_readahead: u32,
    /// Maximum pages per request. Used only with [`flag::MAX_PAGES`].
    pub(crate) max_pages: u16,
    /// Maximum concurrent background requests, or 0 for the kernel's default.
    pub(crate) max_background: u16,
    /// The number of background requests at which readahead stops, or 0 for the kernel's default.
    pub(crate) congestion_threshold: u16,
    /// The granularity of timestamps in nanoseconds. 0 is treated as 1.
    pub(crate) time_gran: u32,
    /// How many layers of stacked filesystems FUSE passthrough may involve: 1 or 2. A value of 0 disables
    /// [`flag::PASSTHROUGH`].
    pub(crate) max_stack_depth: u32,
    /// The request timeout in seconds. Used only with [`flag::REQUEST_TIMEOUT`].
    pub(crate) request_timeout: u16,
}

/// The negotiated parameters of a FUSE connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Negotiated {
    /// The lower of the kernel's and kosfs's minor protocol versions.
    pub(crate) minor: u32,
    /// The [`flag`] bits that were both offered and requested.
    pub(crate) flags: u64,
    /// The maximum write size, in bytes.
    pub(crate) max_write: u32,
    /// The kernel's maximum readahead, in bytes.
    pub(crate) max_readahead: u32,
    /// Maximum pages per request. The kernel may apply a lower limit of its own.
    pub(crate) max_pages: u16,
}

impl Negotiated {
    /// Encodes the parameters as 64-bit words. The words are saved, so that another process can take over the
    /// mount. The first word is never 0, because 0 means that nothing was saved.
    pub(crate) fn to_words(self) -> [u64; 8] {
        let version = u64::from(MAJOR) << u32::BITS | u64::from(self.minor);
        let sizes = [self.max_write, self.max_readahead, self.max_pages.into()].map(u64::from);
        [version, self.flags, sizes[0], sizes[1], sizes[2], 0, 0, 0]
    }

    /// Decodes the result of `to_words`. Returns `None` for a different major version or invalid values.
    pub(crate) fn from_words(words: [u64; 8]) -> Option<Self> {
        let [version, flags, max_write, max_readahead, max_pages, ..] = words;
        if version >> u32::BITS != u64::from(MAJOR) {
            return None;
        }
        Some(Self {
            // The minor version is in the low 32 bits.
            minor: version as u32,
            flags,
            max_write: max_write.try_into().ok()?,
            max_readahead: max_readahead.try_into().ok()?,
            max_pages: max_pages.try_into().ok()?,
        })
    }

    /// Whether all bits of `flag` were negotiated.
    pub(crate) const fn has(&self, flag: u64) -> bool {
        self.flags & flag == flag
    }

    /// Returns the [`flag`] bits that were requested but not negotiated.
    pub(crate) const fn missing_flags(&self, wanted: &InitConfig) -> u64 {
        wanted.flags & !self.flags
    }

    /// Returns the smallest buffer size that the kernel accepts for reading requests from /dev/fuse.
    pub(crate) const fn buffer_bytes(&self) -> usize {
        larger(BUFFER_BYTES_MIN, WRITE_HEAD_BYTES + self.max_write as usize)
    }

    /// Returns the payload buffer size for an io_uring entry. The kernel may accept less, but never uses
    /// more.
    pub(crate) const fn ring_payload_bytes(&self, page_bytes: usize) -> usize {
        let pages = self.max_pages as usize * page_bytes;
        larger(BUFFER_BYTES_MIN, larger(pages, self.max_write as usize))
    }
}

const fn larger(a: usize, b: usize) -> usize {
    if a > b { a } else { b }
}

/// A protocol version mismatch in INIT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InitVersionError {
    /// The kernel uses a newer major version than kosfs. The field holds the reply to send. That reply makes
    /// the kernel send INIT again, in the version that kosfs supports.
    Newer(Vec<u8>),
    /// The kernel's protocol is too old (see [`MINOR_MIN`]). The fields are its major and minor version.
    Older(u32, u32),
}

impl fmt::Display for InitVersionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Newer(_) => write!(f, "the kernel speaks a FUSE protocol newer than {MAJOR}"),
            Self::Older(major, minor) => write!(
                f,
                "the kernel speaks FUSE's protocol {major}.{minor}; {MAJOR}.{MINOR_MIN} (Linux 5.4) is needed"
            ),
        }
    }
}

impl std::error::Error for InitVersionError {}

/// Negotiates the connection's parameters, and returns them with the body of the INIT reply.
///
/// # Errors
/// Fails if the kernel's protocol version is unsupported.
pub(crate) fn negotiate(
    kernel: &InitIn,
    wanted: &InitConfig,
) -> Result<(Negotiated, Vec<u8>), InitVersionError> {
    if kernel.major > MAJOR {
        let nothing = Negotiated { minor: MINOR, ..Negotiated::default() };
        return Err(InitVersionError::Newer(encode_reply(&nothing, &InitConfig::default())));
    }
    if kernel.major < MAJOR || kernel.minor < MINOR_MIN {
        return Err(InitVersionError::Older(kernel.major, kernel.minor));
    }
    let flags = common_flags(kernel.flags, wanted);
    let negotiated = Negotiated {
        minor: kernel.minor.min(MINOR),
        flags,
        max_write: wanted.max_write.max(WRITE_BYTES_MIN),
        max_readahead: wanted.max_readahead.min(kernel.max_readahead),
        max_pages: if flags & flag::MAX_PAGES != 0 { wanted.max_pages.max(1) } else { PAGES_DEFAULT },
    };
    Ok((negotiated, encode_reply(&negotiated, wanted)))
}

/// Returns the flags that the kernel offers and the filesystem requests. [`flag::INIT_EXT`] does not have to
/// be requested. It is not a feature itself, and only makes the upper 32 flag bits usable.
const fn common_flags(offered: u64, wanted: &InitConfig) -> u64 {
    let mut flags = offered & (wanted.flags | flag::INIT_EXT) & !flag::INIT_RESERVED;
    if offered & flag::INIT_EXT == 0 {
        flags &= FIRST_WORD;
    }
    // Do not negotiate PASSTHROUGH with a stack depth of 0 or with the writeback cache, because the kernel
    // would ignore it.
    if wanted.max_stack_depth == 0 || flags & flag::WRITEBACK_CACHE != 0 {
        flags &= !flag::PASSTHROUGH;
    }
    flags
}

fn encode_reply(negotiated: &Negotiated, wanted: &InitConfig) -> Vec<u8> {
    let passes_through = negotiated.has(flag::PASSTHROUGH);
    let times_out = negotiated.has(flag::REQUEST_TIMEOUT);
    let mut out = FixedReply::new();
    out.u32(MAJOR)
        .u32(negotiated.minor)
        .u32(negotiated.max_readahead)
        .u32((negotiated.flags & FIRST_WORD) as u32);
    out.u16(wanted.max_background).u16(wanted.congestion_threshold);
    out.u32(negotiated.max_write).u32(wanted.time_gran.max(1));
    out.u16(negotiated.max_pages).u16(0);
    out.u32((negotiated.flags >> u32::BITS) as u32);
    out.u32(if passes_through { wanted.max_stack_depth } else { 0 });
    out.u16(if times_out { wanted.request_timeout } else { 0 }).zeros::<22>();
    out.as_bytes().to_vec()
}
