//! Images of containers, without an engine: what an image says of its program, and archives of images, whose layers are laid on
//! each other in a directory. They come from anywhere: every name, link and size is taken for hostile.

mod archive;
mod config;
mod layer;
mod sif;
mod squash;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

pub(crate) use config::Config;

/// In a directory that has both, the image's root, and what else is said of it: as `umoci unpack` makes it, and this.
pub(crate) const ROOT: &str = "rootfs";
pub(crate) const CONFIG: &str = "config.json";
/// Bytes of what an image says of itself: those that are built today have some tens of thousands.
const TEXT_BYTES_MAX: u64 = 4 << 20;

/// Unpack an archive into a new directory.
pub(crate) fn unpack(archive: &File, dir: &Path) -> io::Result<()> {
    let root = dir.join(ROOT);
    fs::create_dir(&root)?;
    let mut room = layer::Room::default();
    let config = if let Some(begin) = sif::root(archive)? {
        squash::lay(archive, begin, &root, &mut room)?;
        serde_json::json!({ "config": { "Entrypoint": [sif::RUN] }, "starter": sif::EXEC }).to_string().into()
    } else {
        let archive = archive::Archive::read(archive)?;
        for &layer in archive.layers() {
            layer::lay(archive.open(layer)?, &root, &mut room)?;
        }
        archive.config()?
    };
    // Every container has them, and its engine writes them. Here they are mounted.
    for name in ["proc", "dev", "sys", "tmp", "run", "var/tmp", "etc"] {
        layer::make_dir(&root, name)?;
    }
    for name in ["etc/hosts", "etc/resolv.conf"] {
        layer::make_file(&root, name)?;
    }
    fs::write(dir.join(CONFIG), config)
}

fn text(from: impl io::Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if from.take(TEXT_BYTES_MAX + 1).read_to_end(&mut text)? as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a metadata file of the image is larger than {} MiB",
            TEXT_BYTES_MAX >> 20
        )));
    }
    Ok(text)
}

#[cfg(test)]
mod tests;
