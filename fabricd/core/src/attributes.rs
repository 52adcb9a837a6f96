//! Parses and validates the values of the `user.kos.*` extended attributes.

use alloc::format;

use kos_types::xattr::{self, COMPRESS, CONSISTENCY, DURABILITY, EC, NEAR, PIN, SEAL, SEALED, TIER, TYPE};
use kos_types::{Class, Compress, Consistency, Error, FileKind, Geometry, Kind, NodeId, Pin, Result};

use crate::policy::CachePlacement;

/// A value for a directory's [`SEAL`] attribute. With this value, each file in the directory is sealed (made
/// immutable) when it is closed.
pub(crate) const ON_CLOSE: &[u8] = b"on-close";

pub(crate) fn class(value: &[u8]) -> Result<Class> {
    match value {
        b"disk" => Ok(Class::Disk),
        b"memory" => Ok(Class::Memory),
        b"scratch" => Ok(Class::Scratch),
        _ => Err(Error::new(Kind::Invalid, "user.kos.durability: expected disk, memory or scratch")),
    }
}

pub(crate) fn geometry(value: &[u8]) -> Result<Geometry> {
    let bad = || Error::new(Kind::Invalid, "user.kos.ec: expected k+m, such as 4+2");
    let text = core::str::from_utf8(value).map_err(|_| bad())?;
    let (k, m) = text.split_once('+').ok_or_else(bad)?;
    // Reject a value with two plus signs, such as `4++2`. Without this check, `+2` would parse as a valid
    // number.
    if m.starts_with('+') {
        return Err(bad());
    }
    Geometry::new(k.parse().map_err(|_| bad())?, m.parse().map_err(|_| bad())?)
}

pub(crate) fn compress(value: &[u8]) -> Result<Compress> {
    match value {
        b"auto" => Ok(Compress::Auto),
        b"lz4" => Ok(Compress::Lz4),
        b"none" => Ok(Compress::None),
        _ => Err(Error::new(Kind::Invalid, "user.kos.compress: expected auto, lz4 or none")),
    }
}

pub(crate) fn pin(value: &[u8]) -> Result<Pin> {
    match value {
        b"none" => Ok(Pin::None),
        b"ram" => Ok(Pin::Ram),
        _ => Err(Error::new(Kind::Invalid, "user.kos.pin: expected none or ram")),
    }
}

/// Validates a value of the attribute `user.kos.seal` for the given file type. Returns true if the value
/// seals the file (makes it immutable) right away.
///
/// # Errors
/// `Invalid` if the value is not allowed for this kind of inode.
pub(crate) fn seals(kind: FileKind, value: &[u8]) -> Result<bool> {
    match (kind, value) {
        (FileKind::File | FileKind::Dir, b"0") | (FileKind::Dir, ON_CLOSE) => Ok(false),
        (FileKind::File, SEALED) => Ok(true),
        _ => Err(Error::new(
            Kind::Invalid,
            "user.kos.seal: expected 0 or 1 on a file, and on-close or 0 on a directory",
        )),
    }
}

pub(crate) fn consistency(value: &[u8]) -> Result<Consistency> {
    match value {
        b"strong" => Ok(Consistency::Strong),
        b"release" => Ok(Consistency::Release),
        b"eventual" => Ok(Consistency::Eventual),
        _ => Err(Error::new(Kind::Invalid, "user.kos.consistency: expected strong, release or eventual")),
    }
}

/// Parses `user.kos.tier`. Returns true if files should be held in GPU memory.
pub(crate) fn on_gpu(value: &[u8]) -> Result<bool> {
    match value {
        b"gpu" => Ok(true),
        b"none" => Ok(false),
        _ => Err(Error::new(Kind::Invalid, "user.kos.tier: expected gpu or none")),
    }
}

/// Parses the attribute `user.kos.near`. The attribute selects which nodes cache sealed (immutable) files.
pub(crate) fn cache_placement(value: &[u8]) -> Result<CachePlacement> {
    let wrong = || {
        Error::new(
            Kind::Invalid,
            "user.kos.near: expected all, readers, or a list of nodes such as node-2,node-3",
        )
    };
    let node = |word: &str| {
        let number = word.trim().strip_prefix("node-").and_then(|number| number.parse().ok());
        number.filter(|&number| number > 0).map(NodeId).ok_or_else(wrong)
    };
    match core::str::from_utf8(value).map_err(|_| wrong())?.trim() {
        "readers" => Ok(CachePlacement::Readers),
        "all" => Ok(CachePlacement::All),
        nodes => nodes.split(',').map(node).collect::<Result<_>>().map(CachePlacement::Nodes),
    }
}

/// Validates the name and value of an attribute. The values of [`SEAL`], [`TYPE`] and [`xattr::CACHE`] are
/// validated elsewhere, because those checks need to read the metadata.
pub(crate) fn check(name: &[u8], value: &[u8]) -> Result<()> {
    match name {
        DURABILITY => class(value).map(drop),
        EC => geometry(value).map(drop),
        COMPRESS => compress(value).map(drop),
        PIN => pin(value).map(drop),
        CONSISTENCY => consistency(value).map(drop),
        xattr::NAMES if matches!(value, xattr::NAMES_COMMITTED | xattr::NAMES_BUFFERED) => Ok(()),
        xattr::NAMES => Err(Error::new(Kind::Invalid, "user.kos.names: expected committed or buffered")),
        NEAR => cache_placement(value).map(drop),
        TIER => on_gpu(value).map(drop),
        xattr::STANDBY if value == b"1" => Ok(()),
        xattr::STANDBY => Err(Error::new(Kind::Invalid, "user.kos.standby: expected 1")),
        SEAL | TYPE | xattr::CACHE => Ok(()),
        _ if xattr::is_policy(name) => Err(Error::new(
            Kind::Invalid,
            format!("{}: unknown attribute", alloc::string::String::from_utf8_lossy(name)),
        )),
        _ => Ok(()),
    }
}
