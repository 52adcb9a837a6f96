//! Policies of inodes, by their `user.kos.*` extended attributes and those of the directories above.

use alloc::vec::Vec;

use kos_types::{
    Class, Compress, Consistency, Error, Geometry, Ino, Kind, NodeId, Pin, Policy, ROOT, Result, Share,
    Sharing,
};

use crate::attributes::{ON_CLOSE, class, compress, consistency, geometry, near_at, on_gpu, pin};
use crate::site::{self, Preset};
use crate::{Tables, read};

pub use kos_types::xattr::{COMPRESS, CONSISTENCY, DURABILITY, EC, NEAR, PIN, SEAL, SEALED, TIER, TYPE};

/// Directories above an inode: PATH_MAX bytes hold no more.
pub const DEPTH_MAX: usize = 4096;

/// The defaults of a type of memory.
///
/// # Errors
/// `Invalid` when there is no such type.
pub(crate) fn preset<T: Tables>(tables: &T, name: &[u8]) -> Result<Preset> {
    let known =
        core::str::from_utf8(name).ok().map(|name| Ok(site::quotas(tables)?.memory(name))).transpose()?;
    known.flatten().ok_or_else(|| {
        Error::new(
            Kind::Invalid,
            "user.kos.type: expected a type that has a [memory.TYPE] table in sched/quotas",
        )
    })
}

/// What an inode's own attributes set; with [`Said::or`], also what it inherits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Said {
    class: Option<Class>,
    geometry: Option<Geometry>,
    compress: Option<Compress>,
    pin: Option<Pin>,
    share: Option<Share>,
    seal_on_close: Option<bool>,
    on_gpu: Option<bool>,
    consistency: Option<Consistency>,
}

impl Said {
    /// By the attributes of `ino` alone.
    ///
    /// # Errors
    /// `Io` when the tables cannot be read.
    pub fn of<T: Tables>(tables: &T, ino: Ino) -> Result<Self> {
        let said = |name| read::own_xattr(tables, ino, name);
        // A type that was removed from the table sets nothing.
        let preset = said(TYPE)?.and_then(|v| preset(tables, &v).ok()).unwrap_or_default();
        Ok(Self {
            class: said(DURABILITY)?.map(|v| class(&v)).transpose()?.or(preset.class),
            geometry: said(EC)?.map(|v| geometry(&v)).transpose()?,
            compress: said(COMPRESS)?.map(|v| compress(&v)).transpose()?,
            pin: said(PIN)?.map(|v| pin(&v)).transpose()?.or(preset.pin),
            share: preset.share.map(|name| site::share_number(tables, &name)).transpose()?,
            // A 0 on the file overrides its directory.
            seal_on_close: said(SEAL)?.map(|v| v == ON_CLOSE),
            on_gpu: said(TIER)?.map(|v| on_gpu(&v)).transpose()?,
            consistency: said(CONSISTENCY)?.map(|v| consistency(&v)).transpose()?,
        })
    }

    /// The same, with the rest inherited from `above`.
    #[must_use]
    pub fn or(self, above: Self) -> Self {
        Self {
            class: self.class.or(above.class),
            geometry: self.geometry.or(above.geometry),
            compress: self.compress.or(above.compress),
            pin: self.pin.or(above.pin),
            share: self.share.or(above.share),
            seal_on_close: self.seal_on_close.or(above.seal_on_close),
            on_gpu: self.on_gpu.or(above.on_gpu),
            consistency: self.consistency.or(above.consistency),
        }
    }

    /// Whether nothing is left to inherit.
    #[must_use]
    pub const fn is_all(&self) -> bool {
        self.class.is_some()
            && self.geometry.is_some()
            && self.compress.is_some()
            && self.pin.is_some()
            && self.share.is_some()
            && self.seal_on_close.is_some()
            && self.on_gpu.is_some()
            && self.consistency.is_some()
    }

    /// The policy; `default` is the geometry where no attribute sets one.
    ///
    /// # Errors
    /// `Invalid`; never for attributes that were checked when they were set.
    pub fn policy(self, default: Geometry) -> Result<Policy> {
        let class = self.class.unwrap_or_default();
        let geometry = self.geometry.unwrap_or(default);
        let geometry = match class {
            Class::Scratch => Geometry::new(u8::try_from(geometry.k()).unwrap_or(1), 0)?,
            Class::Disk | Class::Memory => geometry,
        };
        // Nothing of class disk is in memory.
        let (pin, share) = if class == Class::Disk { Default::default() } else { (self.pin, self.share) };
        Ok(Policy {
            class,
            geometry,
            compress: self.compress.unwrap_or_default(),
            pin: pin.unwrap_or_default(),
            share: share.unwrap_or_default(),
        })
    }

    /// How the inode is shared.
    #[must_use]
    pub fn sharing(self) -> Sharing {
        let on_gpu = self.on_gpu.unwrap_or_default();
        Sharing {
            // Only bytes that do not change have copies.
            seal_on_close: self.seal_on_close.unwrap_or(on_gpu),
            on_gpu,
            consistency: self.consistency.unwrap_or_default(),
        }
    }
}

/// What the attributes of `ino` set, and what it inherits from its ancestors, the nearest first.
///
/// # Errors
/// `Io` when the tables cannot be read.
pub fn said<T: Tables>(tables: &T, ino: Ino) -> Result<Said> {
    let (mut said, mut at) = (Said::of(tables, ino)?, ino);
    for _ in 0..DEPTH_MAX {
        if at == ROOT || said.is_all() {
            break;
        }
        let Some(up) = above(tables, at)? else { break };
        at = up;
        said = said.or(Said::of(tables, at)?);
    }
    Ok(said)
}

/// From which directory `ino` inherits: one that holds a name of it, or the one it was made in without a name.
fn above<T: Tables>(tables: &T, ino: Ino) -> Result<Option<Ino>> {
    match read::any_parent(tables, ino)? {
        None => read::made_in(tables, ino),
        found => Ok(found),
    }
}

/// What new stripes of `ino` are written with on a node of one directory.
///
/// # Errors
/// As [`said`].
pub fn of<T: Tables>(tables: &T, ino: Ino) -> Result<Policy> {
    said(tables, ino)?.policy(Geometry::DEFAULT)
}

/// On which nodes copies of sealed files are wanted.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum NearAt {
    /// Where they are opened often.
    #[default]
    Readers,
    /// On all.
    All,
    /// On these.
    Nodes(Vec<NodeId>),
}

impl NearAt {
    /// Whether this node is to have them, whoever reads them.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        match self {
            Self::Readers => false,
            Self::All => true,
            Self::Nodes(nodes) => nodes.contains(&node),
        }
    }
}

/// What the attribute [`NEAR`] of `ino` or of the nearest directory above says.
///
/// # Errors
/// `Io` when the tables cannot be read.
pub fn near<T: Tables>(tables: &T, ino: Ino) -> Result<NearAt> {
    let mut at = ino;
    for _ in 0..DEPTH_MAX {
        if let Some(said) = read::own_xattr(tables, at, NEAR)? {
            return near_at(&said);
        }
        match above(tables, at)? {
            Some(up) if at != ROOT => at = up,
            _ => break,
        }
    }
    Ok(NearAt::Readers)
}

/// How `ino` is shared.
///
/// # Errors
/// As [`said`].
pub fn sharing<T: Tables>(tables: &T, ino: Ino) -> Result<Sharing> {
    Ok(said(tables, ino)?.sharing())
}
