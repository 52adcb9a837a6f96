//! Determines how a file is stored, and how it is shared between mounts. The settings come from the
//! `user.kos.*` extended attributes on the file and on its ancestor directories.

use alloc::vec::Vec;

use kos_types::{
    Class, Compress, Consistency, Error, Geometry, Ino, Kind, NodeId, Pin, Policy, ROOT, Result, Share,
    Sharing,
};

use crate::attributes::{ON_CLOSE, cache_placement, class, compress, consistency, geometry, on_gpu, pin};
use crate::quotas::{self, MemoryPreset};
use crate::{MetadataRead, read};

pub use kos_types::xattr::{
    CACHE, COMPRESS, CONSISTENCY, DURABILITY, EC, NEAR, PIN, SEAL, SEALED, STANDBY, TIER, TYPE,
};

/// The maximum number of ancestor directories that are searched for an inherited setting. No path that fits
/// in `PATH_MAX` bytes is deeper than this.
pub const DEPTH_MAX: usize = 4096;

/// Looks up a memory type by name, and returns its settings. A memory type is a named set of storage
/// defaults. The types are defined in `sched/quotas`, and a file selects its type with `user.kos.type`.
///
/// # Errors
/// `Invalid` if there is no such type.
pub(crate) fn preset<T: MetadataRead>(tables: &T, name: &[u8]) -> Result<MemoryPreset> {
    let known =
        core::str::from_utf8(name).ok().map(|name| Ok(quotas::quotas(tables)?.memory(name))).transpose()?;
    known.flatten().ok_or_else(|| {
        Error::new(
            Kind::Invalid,
            "user.kos.type: expected a type that has a [memory.TYPE] table in sched/quotas",
        )
    })
}

/// The storage and sharing settings from an inode's extended attributes. A field is `None` if the inode does
/// not set it. [`PolicySettings::or`] fills in such fields from a parent directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PolicySettings {
    class: Option<Class>,
    geometry: Option<Geometry>,
    /// Whether the code must also be as safe as the default code, because another name of the file inherits none.
    covers_default: bool,
    compress: Option<Compress>,
    pin: Option<Pin>,
    share: Option<Share>,
    seal_on_close: Option<bool>,
    on_gpu: Option<bool>,
    consistency: Option<Consistency>,
    /// Whether the inode is part of the copy of a mirror.
    pub is_standby: bool,
}

impl PolicySettings {
    /// Reads the settings of `ino` itself, without inheritance.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn of<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Self> {
        let setting = |name| read::own_xattr(tables, ino, name);
        // `user.kos.type` names a set of defaults in `sched/quotas`. If the administrator has since removed
        // that type, use no defaults.
        let preset = setting(TYPE)?.and_then(|v| preset(tables, &v).ok()).unwrap_or_default();
        let own = Self {
            class: setting(DURABILITY)?.map(|v| class(&v)).transpose()?.or(preset.class),
            geometry: setting(EC)?.map(|v| geometry(&v)).transpose()?,
            covers_default: false,
            compress: setting(COMPRESS)?.map(|v| compress(&v)).transpose()?,
            pin: setting(PIN)?.map(|v| pin(&v)).transpose()?.or(preset.pin),
            share: preset.share.map(|name| quotas::share_number(tables, &name)).transpose()?,
            // The file is sealed on close only if the attribute's value is `on-close`. Any other value, such
            // as 0, disables this behaviour and overrides the setting of an ancestor directory.
            seal_on_close: setting(SEAL)?.map(|v| v == ON_CLOSE),
            on_gpu: setting(TIER)?.map(|v| on_gpu(&v)).transpose()?,
            consistency: setting(CONSISTENCY)?.map(|v| consistency(&v)).transpose()?,
            is_standby: setting(STANDBY)?.is_some(),
        };
        if tables.get(&crate::keys::cache_dir(ino))?.is_none() {
            return Ok(own);
        }
        // Fill unset fields with a cache directory's defaults: data is kept in the RAM of one machine,
        // without redundancy or compression.
        Ok(own.or(Self {
            class: Some(Class::Scratch),
            geometry: Some(Geometry::new(1, 0)?),
            compress: Some(Compress::None),
            ..Self::default()
        }))
    }

    /// Fills in the unset fields from `above`, the settings of an ancestor.
    #[must_use]
    pub fn or(self, above: Self) -> Self {
        Self {
            class: self.class.or(above.class),
            geometry: self.geometry.or(above.geometry),
            covers_default: self.covers_default,
            compress: self.compress.or(above.compress),
            pin: self.pin.or(above.pin),
            share: self.share.or(above.share),
            seal_on_close: self.seal_on_close.or(above.seal_on_close),
            on_gpu: self.on_gpu.or(above.on_gpu),
            consistency: self.consistency.or(above.consistency),
            is_standby: self.is_standby || above.is_standby,
        }
    }

    /// Combines the settings that a file has under two of its names. The result keeps the promises of both.
    #[must_use]
    pub fn safest(self, other: Self) -> Self {
        let class = |settings: Self| settings.class.unwrap_or_default();
        let (safer, weaker) =
            if class(other).is_safer_than(class(self)) { (other, self) } else { (self, other) };
        let (geometry, covers_default) = match (safer.geometry, weaker.geometry) {
            _ if class(weaker) == Class::Scratch => (safer.geometry, safer.covers_default),
            (Some(one), Some(other)) => {
                (Some(one.safest(other)), safer.covers_default || weaker.covers_default)
            }
            (one, other) => (one.or(other), true),
        };
        let is_standby = self.is_standby || other.is_standby;
        Self {
            class: safer.class,
            geometry,
            covers_default,
            pin: safer.pin,
            share: safer.share,
            is_standby,
            ..self
        }
    }

    /// Returns true if every field is set, so that nothing is left to inherit.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        matches!(
            self,
            Self {
                class: Some(_),
                geometry: Some(_),
                covers_default: _,
                compress: Some(_),
                pin: Some(_),
                share: Some(_),
                seal_on_close: Some(_),
                on_gpu: Some(_),
                consistency: Some(_),
                is_standby: true,
            }
        )
    }

    /// Returns the storage policy. `default` is the erasure code to use if no attribute sets one.
    ///
    /// # Errors
    /// `Invalid` for an invalid erasure code, which validated attributes cannot produce.
    pub fn policy(self, default: Geometry) -> Result<Policy> {
        let class = if self.is_standby { Class::Disk } else { self.class.unwrap_or_default() };
        let geometry = self.geometry.unwrap_or(default);
        let geometry =
            if self.covers_default || self.is_standby { default.safest(geometry) } else { geometry };
        let geometry = match class {
            Class::Scratch => Geometry::new(u8::try_from(geometry.k()).unwrap_or(1), 0)?,
            Class::Disk | Class::Memory => geometry,
        };
        // Ignore the `pin` and `share` settings for data of class `disk`. Both apply only to the memory tier,
        // and such data is never stored there.
        let (pin, share) = if class == Class::Disk { Default::default() } else { (self.pin, self.share) };
        Ok(Policy {
            class,
            geometry,
            compress: self.compress.unwrap_or_default(),
            pin: pin.unwrap_or_default(),
            share: share.unwrap_or_default(),
        })
    }

    /// Returns the settings for sealing, GPU memory and consistency between mounts.
    #[must_use]
    pub fn sharing(self) -> Sharing {
        let on_gpu = self.on_gpu.unwrap_or_default();
        Sharing {
            // By default, a file that is meant for GPU memory is sealed (made immutable) when it is closed.
            // The reason is that only sealed files can be cached in GPU memory.
            seal_on_close: self.seal_on_close.unwrap_or(on_gpu),
            on_gpu,
            consistency: self.consistency.unwrap_or_default(),
        }
    }
}

/// Returns the effective settings of `ino`. Each comes from the inode itself or from the nearest ancestor
/// that sets it. A file with several names gets the safest of their storage policies.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn effective_settings<T: MetadataRead>(tables: &T, ino: Ino) -> Result<PolicySettings> {
    effective_settings_with(tables, ino, |dir| dir_settings(tables, dir))
}

/// Like [`effective_settings`], for a caller that caches the settings of directories.
pub(crate) fn effective_settings_with<T: MetadataRead>(
    tables: &T,
    ino: Ino,
    mut of_dir: impl FnMut(Ino) -> Result<PolicySettings>,
) -> Result<PolicySettings> {
    let own = PolicySettings::of(tables, ino)?;
    let mut parents = read::parents(tables, ino)?;
    if parents.is_empty() {
        parents.extend(read::tmpfile_dir(tables, ino)?);
    }
    let by_name = parents.into_iter().map(|dir| Ok(own.or(of_dir(dir)?)));
    Ok(by_name.collect::<Result<Vec<_>>>()?.into_iter().reduce(PolicySettings::safest).unwrap_or(own))
}

fn dir_settings<T: MetadataRead>(tables: &T, dir: Ino) -> Result<PolicySettings> {
    let (mut setting, mut at) = (PolicySettings::of(tables, dir)?, dir);
    for _ in 0..DEPTH_MAX {
        if at == ROOT || setting.is_complete() {
            break;
        }
        let Some(up) = inherits_from(tables, at)? else { break };
        at = up;
        setting = setting.or(PolicySettings::of(tables, at)?);
    }
    Ok(setting)
}

/// Returns the directory from which `ino` inherits its settings. This is normally a directory that links to
/// the inode. An unnamed file inherits from the directory in which it was created.
fn inherits_from<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Option<Ino>> {
    match read::any_parent(tables, ino)? {
        None => read::tmpfile_dir(tables, ino),
        found => Ok(found),
    }
}

/// Returns the storage policy for new stripes of `ino`. If no attribute sets an erasure code, the policy uses
/// `Geometry::DEFAULT`. This fallback is the default erasure code for a node that has a single data
/// directory.
///
/// # Errors
/// As for [`effective_settings`].
pub fn of<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Policy> {
    effective_settings(tables, ino)?.policy(Geometry::DEFAULT)
}

/// The nodes that should cache a sealed file, as set by `user.kos.near`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum CachePlacement {
    /// A node caches the file if programs on that node's machine open it repeatedly.
    #[default]
    Readers,
    /// Every node caches the file.
    All,
    /// The listed nodes cache the file.
    Nodes(Vec<NodeId>),
}

impl CachePlacement {
    /// Returns true if this setting explicitly asks `node` to cache the file. The node should then cache the
    /// file even if no local program reads it.
    #[must_use]
    pub fn includes(&self, node: NodeId) -> bool {
        match self {
            Self::Readers => false,
            Self::All => true,
            Self::Nodes(nodes) => nodes.contains(&node),
        }
    }
}

/// Returns which nodes should cache the file `ino`, according to the attribute [`NEAR`]. If the file lacks
/// this attribute, the value comes from the nearest ancestor directory that has it.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn cache_placement_of<T: MetadataRead>(tables: &T, ino: Ino) -> Result<CachePlacement> {
    let mut at = ino;
    for _ in 0..DEPTH_MAX {
        if let Some(setting) = read::own_xattr(tables, at, NEAR)? {
            return cache_placement(&setting);
        }
        match inherits_from(tables, at)? {
            Some(up) if at != ROOT => at = up,
            _ => break,
        }
    }
    Ok(CachePlacement::Readers)
}

/// Returns the effective settings of `ino` for sealing, GPU memory and consistency.
///
/// # Errors
/// As for [`effective_settings`].
pub fn sharing<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Sharing> {
    Ok(effective_settings(tables, ino)?.sharing())
}
