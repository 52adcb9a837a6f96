//! Unpacks container images without a container engine. Images are untrusted, so every name, link, size and
//! digest is validated.
//!
//! The main modules are:
//! - `archive` and `manifest` read Docker and OCI images.
//! - `sif` and `squash` read the images of Apptainer and enroot.
//! - `layer` extracts an image's files into one directory.
//! - `config` parses an image's default command and environment.

mod archive;
mod compression;
mod config;
mod digest;
mod layer;
mod manifest;
pub(crate) mod registry;
mod sif;
mod squash;
mod tag_check;

use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::path::Path;

use archive::Archive;
use compression::{Codec, decompress};
use digest::verified;
use layer::UnpackBudget;
use manifest::Manifest;

pub(crate) use config::ImageConfig;

/// The subdirectory that holds an unpacked image's root filesystem, next to `CONFIG`. `umoci unpack` uses the
/// same layout.
pub(crate) const ROOT: &str = "rootfs";
pub(crate) const CONFIG: &str = "config.json";
/// The top-level index file of an image in the OCI layout format.
pub(crate) const OCI_INDEX: &str = "index.json";
/// The buffer size for reading a layer.
const READ_BYTES: usize = 1 << 20;
/// The size limit for an image's JSON metadata files, which typically have tens of kilobytes.
const METADATA_BYTES_MAX: u64 = 4 << 20;

/// Unpacks an image archive or an OCI layout directory into the empty directory `dir`.
pub(crate) fn unpack(source: &File, dir: &Path) -> io::Result<()> {
    let root = dir.join(ROOT);
    fs::create_dir(&root)?;
    let config = if source.metadata()?.is_dir() {
        extract_layers(source, &Archive::LayoutDir(source), &root)?
    } else if let Some(begin) = sif::root_offset(source)? {
        squash::extract(source, begin, &root, &mut UnpackBudget::default())?;
        sif::config()
    } else if squash::is_squashfs(source)? {
        squash::extract(source, 0, &root, &mut UnpackBudget::default())?;
        config::of_squashfs(&root)?
    } else {
        extract_tar(source, &root)?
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

/// Returns the paths of the layers in an OCI layout directory, relative to it.
pub(crate) fn layer_files(layout: &File) -> io::Result<Vec<String>> {
    let layers =
        Manifest::read(&Archive::LayoutDir(layout))?.into_iter().flat_map(|manifest| manifest.layers);
    Ok(layers.map(|layer| layer.name).collect())
}

/// Extracts the image in a tar file, which may be compressed. Returns the image's configuration.
fn extract_tar(file: &File, root: &Path) -> io::Result<Vec<u8>> {
    let mut stored = BufReader::with_capacity(READ_BYTES, archive::whole(file)?);
    if Codec::detect(&mut stored)? == Codec::Uncompressed {
        return extract_layers(file, &Archive::index(file)?, root);
    }
    // Decompress into a temporary file to get random access. The manifest must be read first, but may be
    // stored after the layers.
    let path = root.with_file_name("archive.tar");
    let plain = File::create_new(&path)?;
    UnpackBudget::default().copy(decompress(stored)?, io::BufWriter::with_capacity(READ_BYTES, &plain))?;
    let config = extract_layers(&plain, &Archive::index(&plain)?, root)?;
    fs::remove_file(path)?;
    Ok(config)
}

/// Extracts and verifies all layers, and returns the image's configuration. Without a manifest, `source` itself
/// is the only layer.
fn extract_layers(source: &File, archive: &Archive<'_>, root: &Path) -> io::Result<Vec<u8>> {
    let mut budget = UnpackBudget::default();
    let Some(Manifest { config, layers }) = Manifest::read(archive)? else {
        layer::extract(BufReader::with_capacity(READ_BYTES, archive::whole(source)?), root, &mut budget)?;
        return Ok(b"{}".to_vec());
    };
    // Parse the configuration first, so that an image for another platform is rejected without unpacking it.
    let parsed = ImageConfig::read(&config[..])?;
    for layer in &layers {
        let stored = verified(archive.open(&layer.name)?, layer.stored_digest.as_ref());
        decompress(BufReader::with_capacity(READ_BYTES, stored))
            .and_then(|plain| layer::extract(verified(plain, layer.diff_id.as_ref()), root, &mut budget))
            .map_err(|e| in_file(&layer.name, e))?;
    }
    // Create the image's working directory if no layer contains it, as container engines do.
    let dir = parsed.working_dir();
    layer::make_dir(root, dir).map_err(|e| in_file(&format!("working directory {dir}"), e))?;
    Ok(config)
}

/// Builds an error whose message starts with the name of the affected file.
fn in_file(name: &str, why: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("{name}: {why}"))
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
