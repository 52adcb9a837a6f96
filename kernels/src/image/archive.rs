//! Reads an image archive from `docker save` or `skopeo copy`, which is a tar file of layers and JSON
//! metadata. Any other tar file, such as the output of `docker export`, is treated as a root filesystem with
//! one layer.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt as _;

use flate2::bufread::MultiGzDecoder;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::config::machine;

/// The maximum number of layers and metadata files in an archive.
const PARTS_MAX: usize = 10_000;
/// The maximum nesting depth of OCI image indexes.
const INDICES_MAX: usize = 4;
/// The buffer size for reading a layer.
const READ_BYTES: usize = 1 << 20;
const GZIP: &[u8] = b"\x1f\x8b";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";

/// The offset and size of a file within the archive.
type Part = (u64, u64);

pub(super) struct Archive<'a> {
    file: &'a File,
    parts: HashMap<String, Part>,
    layers: Vec<Part>,
    config: Option<Part>,
}

/// One entry of Docker's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Saved {
    config: String,
    layers: Vec<String>,
}

/// An OCI image index, such as `index.json`, or an OCI image manifest.
#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    manifests: Vec<Blob>,
    config: Option<Blob>,
    #[serde(default)]
    layers: Vec<Blob>,
}

#[derive(Deserialize)]
struct Blob {
    digest: String,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Platform {
    architecture: String,
}

/// A reader for one file within the archive.
struct Window<'a> {
    file: &'a File,
    part: Part,
    at: u64,
}

impl Read for Window<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (begin, size) = self.part;
        let max = usize::try_from(size.saturating_sub(self.at)).unwrap_or(usize::MAX).min(into.len());
        let read = self.file.read_at(&mut into[..max], begin.saturating_add(self.at))?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Seek for Window<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
            SeekFrom::End(by) => self.part.1.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}

impl Blob {
    /// Returns the blob's path within the archive.
    fn name(&self) -> String {
        format!("blobs/{}", self.digest.replace(':', "/"))
    }
}

/// Returns whether `name` can be a layer or a metadata file. Other entries are not indexed, because a plain
/// root filesystem has very many.
fn is_part(name: &str) -> bool {
    let is_text = name.ends_with(".json") && !name.contains('/');
    is_text || name.starts_with("blobs/") || name.ends_with("/layer.tar")
}

impl<'a> Archive<'a> {
    pub(super) fn read(file: &'a File) -> io::Result<Self> {
        let mut begin = [0; 4];
        let read = file.read_at(&mut begin, 0)?;
        if [GZIP, ZSTD].iter().any(|magic| begin[..read].starts_with(magic)) {
            return Err(io::Error::other(
                "the archive is compressed: decompress it first with gunzip or unzstd",
            ));
        }
        let mut archive = Self { file, parts: HashMap::new(), layers: Vec::new(), config: None };
        let whole = (0, file.metadata()?.len());
        let mut links = Vec::new();
        for entry in tar::Archive::new(archive.window(whole)).entries_with_seek()? {
            let entry = entry.map_err(|e| io::Error::other(format!("not a valid image archive: {e}")))?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            if !is_part(&name) {
                continue;
            }
            if archive.parts.len() + links.len() >= PARTS_MAX {
                return Err(io::Error::other(format!(
                    "the archive has more than {PARTS_MAX} layers and metadata files"
                )));
            }
            match entry.link_name_bytes() {
                // A duplicate layer is stored as a link to the first occurrence.
                Some(other) => links.push((name, String::from_utf8_lossy(&other).replace("../", ""))),
                None => drop(archive.parts.insert(name, (entry.raw_file_position(), entry.size()))),
            }
        }
        for (name, other) in links {
            if let Some(&part) = archive.parts.get(&other) {
                archive.parts.insert(name, part);
            }
        }
        if archive.parts.contains_key("manifest.json") {
            archive.of_docker()?;
        } else if archive.parts.contains_key("index.json") {
            archive.of_oci()?;
        } else {
            archive.layers = vec![whole];
        }
        Ok(archive)
    }

    fn part(&self, name: &str) -> io::Result<Part> {
        let part = self.parts.get(name).copied();
        part.ok_or_else(|| io::Error::other(format!("the archive refers to {name} but does not contain it")))
    }

    fn json<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        let text = super::text(self.window(self.part(name)?))?;
        serde_json::from_slice(&text).map_err(|e| io::Error::other(format!("{name}: {e}")))
    }

    fn of_docker(&mut self) -> io::Result<()> {
        let saved: Vec<Saved> = self.json("manifest.json")?;
        let [Saved { config, layers }] = &saved[..] else {
            let count = saved.len();
            return Err(io::Error::other(format!(
                "the archive has {count} images: save only one image in it"
            )));
        };
        self.config = Some(self.part(config)?);
        self.layers = layers.iter().map(|name| self.part(name)).collect::<io::Result<_>>()?;
        Ok(())
    }

    fn of_oci(&mut self) -> io::Result<()> {
        let mut name = "index.json".to_owned();
        for _ in 0..INDICES_MAX {
            let Manifest { manifests, config, layers } = self.json(&name)?;
            if let Some(config) = config {
                self.config = Some(self.part(&config.name())?);
                self.layers =
                    layers.iter().map(|layer| self.part(&layer.name())).collect::<io::Result<_>>()?;
                return Ok(());
            }
            let is_ours = |blob: &&Blob| {
                blob.platform.as_ref().is_none_or(|platform| platform.architecture == machine())
            };
            let mut ours = manifests.iter().filter(is_ours);
            name = match (ours.next(), ours.next()) {
                (Some(one), None) => one.name(),
                (None, _) => {
                    return Err(io::Error::other(format!("the archive has no image for {}", machine())));
                }
                (Some(_), Some(_)) => {
                    return Err(io::Error::other(
                        "the archive has several images: save only one image in it",
                    ));
                }
            };
        }
        Err(io::Error::other("the archive's indexes do not refer to an image"))
    }

    /// Returns the layers, starting with the base layer.
    pub(super) fn layers(&self) -> &[Part] {
        &self.layers
    }

    /// Returns the image's JSON configuration, or an empty object if it has none.
    pub(super) fn config(&self) -> io::Result<Vec<u8>> {
        self.config.map_or_else(|| Ok(b"{}".to_vec()), |part| super::text(self.window(part)))
    }

    const fn window(&self, part: Part) -> Window<'a> {
        Window { file: self.file, part, at: 0 }
    }

    /// Opens a layer's tar stream, decompressing it if necessary.
    pub(super) fn open(&self, layer: Part) -> io::Result<Box<dyn Read + 'a>> {
        let mut begin = [0; 4];
        let read = self.file.read_at(&mut begin, layer.0)?;
        let raw = BufReader::with_capacity(READ_BYTES, self.window(layer));
        match &begin[..read] {
            begin if begin.starts_with(GZIP) => Ok(Box::new(MultiGzDecoder::new(raw))),
            begin if begin.starts_with(ZSTD) => Err(io::Error::other(
                "zstd-compressed layers are not supported: save the image with docker save, or with skopeo \
                 copy to docker-archive",
            )),
            _ => Ok(Box::new(raw)),
        }
    }
}
