//! The filesystem in memory that the memory tier is in.

use std::path::{Path, PathBuf};

use kos_types::{Error, Kind, Result};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// Directories of the memory tier: one for each shard of the default geometry, as on disk.
const RAM_PLACES: usize = 6;
/// What mount(8) shows as the source of the memory tier; `kos down --wipe` goes by it.
const RAM_SOURCE: &str = "kosfs-ram";

/// Pages as large as an append fills: they are not cleared first, and go whole when a shard is freed. With `huge=always` an
/// append clears what it does not fill (docs/design/storage.md).
const HUGE: &str = ",huge=within_size";
/// What not every kernel has, the best first. Memory that is swapped out is no memory tier.
const WISHES: [&str; 3] = [",huge=within_size,noswap", HUGE, ",noswap"];

/// The filesystem in memory that holds the memory tier. It stays when the process is killed, and
/// goes at a clean end, when its shards have moved to disk.
#[derive(Debug)]
pub(crate) struct RamDir {
    dir: PathBuf,
    /// It was not there before: whatever the index says is in it is gone.
    pub(crate) fresh: bool,
}

impl RamDir {
    /// Mount it, or find it mounted; none without a budget and without an old one.
    pub(crate) fn attach(dir: &Path, budget: u64) -> Result<Option<Self>> {
        std::fs::create_dir_all(dir).map_err(|e| Error::io("memory tier", &e))?;
        let mounted = is_mounted(dir)?;
        if budget == 0 && !mounted {
            return Ok(None);
        }
        if !mounted && !rustix::process::geteuid().is_root() {
            kos_types::log!(
                "fabricd: there is no memory tier, because only root can mount \
                 one; all data is stored on disk"
            );
            return Ok(None);
        }
        if !mounted {
            let options = format!("size={budget},mode=700");
            let wish = WISHES.iter().find(|wish| attach(dir, &format!("{options}{wish}")).is_ok());
            if wish.is_none() {
                attach(dir, &options)?;
            }
            if wish.is_none_or(|wish| !wish.starts_with(HUGE)) {
                kos_types::log!("fabricd: the memory tier has pages of 4 KiB");
            }
        }
        Ok(Some(Self { dir: dir.to_path_buf(), fresh: !mounted }))
    }

    pub(super) fn places(&self) -> Vec<PathBuf> {
        (0..RAM_PLACES).map(|i| self.dir.join(i.to_string())).collect()
    }

    /// Where copies of sealed files are.
    pub(super) fn copies(&self) -> PathBuf {
        self.dir.join("copies")
    }

    pub(super) fn detach(&self) -> Result<()> {
        let unmounted = match unmount(&self.dir, UnmountFlags::empty()) {
            // Programs still read copies in place: their memory goes when they let go of it.
            Err(rustix::io::Errno::BUSY) => unmount(&self.dir, UnmountFlags::DETACH),
            other => other,
        };
        unmounted.map_err(|e| Error::io("memory tier: unmount", &e.into()))
    }
}

fn attach(dir: &Path, options: &str) -> Result<()> {
    let data =
        std::ffi::CString::new(options).map_err(|_| Error::new(Kind::Invalid, "memory tier: options"))?;
    mount(RAM_SOURCE, dir, "tmpfs", MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOEXEC, Some(&*data))
        .map_err(|e| Error::io("memory tier: mount", &e.into()))
}

/// Whether a filesystem of its own is at `dir`.
fn is_mounted(dir: &Path) -> Result<bool> {
    use std::os::unix::fs::MetadataExt;
    let dev =
        |path: &Path| std::fs::metadata(path).map(|m| m.dev()).map_err(|e| Error::io("memory tier", &e));
    Ok(dev(dir)? != dev(&dir.join(".."))?)
}
