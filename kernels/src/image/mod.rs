//! Unpacks container images without a container engine.
//!
//! `archive` reads Docker and OCI archives, and `sif` and `squash` read Apptainer images. `layer` extracts
//! their files into one directory, and `config` parses the image's default command and environment. Images
//! are untrusted, so every name, link and size is validated.

mod archive;
mod config;
mod layer;
mod sif;
mod squash;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

pub(crate) use config::ImageConfig;

/// The subdirectory that holds an unpacked image's root filesystem, next to `CONFIG`. `umoci unpack` uses the
/// same layout.
pub(crate) const ROOT: &str = "rootfs";
pub(crate) const CONFIG: &str = "config.json";
/// The size limit for an image's JSON metadata files, which typically have tens of kilobytes.
const METADATA_BYTES_MAX: u64 = 4 << 20;

/// Unpacks an image archive into the empty directory `dir`.
pub(crate) fn unpack(archive: &File, dir: &Path) -> io::Result<()> {
    let root = dir.join(ROOT);
    fs::create_dir(&root)?;
    let mut budget = layer::UnpackBudget::default();
    let config = if let Some(begin) = sif::root_offset(archive)? {
        squash::extract(archive, begin, &root, &mut budget)?;
        serde_json::json!({ "config": { "Entrypoint": [sif::RUN] }, "starter": sif::EXEC }).to_string().into()
    } else {
        let archive = archive::Archive::read(archive)?;
        for &layer in archive.layers() {
            layer::extract(archive.open(layer)?, &root, &mut budget)?;
        }
        archive.config()?
    };
    // Create the mount points that the sandbox needs. Images may omit them, because a container engine
    // normally provides them.
    for name in ["proc", "dev", "sys", "tmp", "run", "var/tmp", "etc"] {
        layer::make_dir(&root, name)?;
    }
    for name in ["etc/hosts", "etc/resolv.conf"] {
        layer::make_file(&root, name)?;
    }
    fs::write(dir.join(CONFIG), config)
}

fn read_metadata(from: impl io::Read) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    if from.take(METADATA_BYTES_MAX + 1).read_to_end(&mut text)? as u64 > METADATA_BYTES_MAX {
        return Err(io::Error::other(format!(
            "a metadata file of the image is larger than {} MiB",
            METADATA_BYTES_MAX >> 20
        )));
    }
    Ok(text)
}

#[cfg(test)]
mod tests;
