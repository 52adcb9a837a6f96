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

use super::config::host_architecture;

/// The maximum number of layers and metadata files in an archive.
const MEMBERS_MAX: usize = 10_000;
/// The maximum nesting depth of OCI image indexes.
const INDICES_MAX: usize = 4;
/// The buffer size for reading a layer.
const READ_BYTES: usize = 1 << 20;
const GZIP: &[u8] = b"\x1f\x8b";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";

/// The offset and size of a file within the archive.
type ArchiveMember = (u64, u64);

pub(super) struct Archive<'a> {
    file: &'a File,
    members: HashMap<String, ArchiveMember>,
    layers: Vec<ArchiveMember>,
    config: Option<ArchiveMember>,
}

/// One entry of Docker's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    layers: Vec<String>,
}

/// An OCI image index, such as `index.json`, or an OCI image manifest.
#[derive(Deserialize)]
struct OciManifest {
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
struct MemberReader<'a> {
    file: &'a File,
    member: ArchiveMember,
    at: u64,
}

impl Read for MemberReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (begin, size) = self.member;
        let max = usize::try_from(size.saturating_sub(self.at)).unwrap_or(usize::MAX).min(into.len());
        let read = self.file.read_at(&mut into[..max], begin.saturating_add(self.at))?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Seek for MemberReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
            SeekFrom::End(by) => self.member.1.checked_add_signed(by),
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
fn is_image_member(name: &str) -> bool {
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
        let mut archive = Self { file, members: HashMap::new(), layers: Vec::new(), config: None };
        let whole = (0, file.metadata()?.len());
        let mut links = Vec::new();
        for entry in tar::Archive::new(archive.window(whole)).entries_with_seek()? {
            let entry = entry.map_err(|e| io::Error::other(format!("not a valid image archive: {e}")))?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            if !is_image_member(&name) {
                continue;
            }
            if archive.members.len() + links.len() >= MEMBERS_MAX {
                return Err(io::Error::other(format!(
                    "the archive has more than {MEMBERS_MAX} layers and metadata files"
                )));
            }
            match entry.link_name_bytes() {
                // A duplicate layer is stored as a link to the first occurrence.
                Some(other) => links.push((name, String::from_utf8_lossy(&other).replace("../", ""))),
                None => drop(archive.members.insert(name, (entry.raw_file_position(), entry.size()))),
            }
        }
        for (name, other) in links {
            if let Some(&member) = archive.members.get(&other) {
                archive.members.insert(name, member);
            }
        }
        if archive.members.contains_key("manifest.json") {
            archive.read_docker_manifest()?;
        } else if archive.members.contains_key("index.json") {
            archive.read_oci_index()?;
        } else {
            archive.layers = vec![whole];
        }
        Ok(archive)
    }

    fn member(&self, name: &str) -> io::Result<ArchiveMember> {
        let member = self.members.get(name).copied();
        member
            .ok_or_else(|| io::Error::other(format!("the archive refers to {name} but does not contain it")))
    }

    fn json<T: DeserializeOwned>(&self, name: &str) -> io::Result<T> {
        let text = super::read_metadata(self.window(self.member(name)?))?;
        serde_json::from_slice(&text).map_err(|e| io::Error::other(format!("{name}: {e}")))
    }

    fn read_docker_manifest(&mut self) -> io::Result<()> {
        let saved: Vec<DockerManifest> = self.json("manifest.json")?;
        let [DockerManifest { config, layers }] = &saved[..] else {
            let count = saved.len();
            return Err(io::Error::other(format!(
                "the archive has {count} images: save only one image in it"
            )));
        };
        self.config = Some(self.member(config)?);
        self.layers = layers.iter().map(|name| self.member(name)).collect::<io::Result<_>>()?;
        Ok(())
    }

    fn read_oci_index(&mut self) -> io::Result<()> {
        let mut name = "index.json".to_owned();
        for _ in 0..INDICES_MAX {
            let OciManifest { manifests, config, layers } = self.json(&name)?;
            if let Some(config) = config {
                self.config = Some(self.member(&config.name())?);
                self.layers =
                    layers.iter().map(|layer| self.member(&layer.name())).collect::<io::Result<_>>()?;
                return Ok(());
            }
            let matches_platform = |blob: &&Blob| {
                blob.platform.as_ref().is_none_or(|platform| platform.architecture == host_architecture())
            };
            let mut matching = manifests.iter().filter(matches_platform);
            name = match (matching.next(), matching.next()) {
                (Some(one), None) => one.name(),
                (None, _) => {
                    return Err(io::Error::other(format!(
                        "the archive has no image for {}",
                        host_architecture()
                    )));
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
    pub(super) fn layers(&self) -> &[ArchiveMember] {
        &self.layers
    }

    /// Returns the image's JSON configuration, or an empty object if it has none.
    pub(super) fn config(&self) -> io::Result<Vec<u8>> {
        self.config.map_or_else(|| Ok(b"{}".to_vec()), |member| super::read_metadata(self.window(member)))
    }

    const fn window(&self, member: ArchiveMember) -> MemberReader<'a> {
        MemberReader { file: self.file, member, at: 0 }
    }

    /// Opens a layer's tar stream, decompressing it if necessary.
    pub(super) fn open(&self, layer: ArchiveMember) -> io::Result<Box<dyn Read + 'a>> {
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
