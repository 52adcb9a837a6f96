//! Reads Docker and OCI manifests to find the configuration and layers of the image for this machine.

use std::io;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::archive::Archive;
use super::config::{OS, host_architecture};
use super::digest::{Digest, verified};
use super::{OCI_INDEX, in_file, read_metadata};

const DOCKER_MANIFEST: &str = "manifest.json";
/// The maximum nesting depth of OCI image indexes.
const INDICES_MAX: usize = 4;
/// The CPU variants that every amd64 or arm64 machine can run.
const BASELINE_VARIANTS: [&str; 3] = ["", "v1", "v8"];

pub(super) struct Manifest {
    /// The image's JSON configuration.
    pub(super) config: Vec<u8>,
    /// The layers, starting with the base layer.
    pub(super) layers: Vec<Layer>,
}

pub(super) struct Layer {
    /// The layer's path within the archive.
    pub(super) name: String,
    /// The digest of the layer as it is stored, which OCI manifests provide.
    pub(super) stored_digest: Option<Digest>,
    /// The digest of the decompressed layer. Docker archives provide this instead of `stored_digest`.
    pub(super) diff_id: Option<Digest>,
}

/// One entry of Docker's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct DockerConfig {
    rootfs: Option<RootFs>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<Digest>>,
}

/// An OCI image index, such as `index.json`, or an OCI image manifest.
#[derive(Deserialize)]
struct OciManifest {
    #[serde(default)]
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: Digest,
    platform: Option<Platform>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Platform {
    architecture: String,
    os: String,
    variant: String,
}

impl Manifest {
    /// Reads the image's manifest. Returns `None` if the archive has none, as in the output of `docker
    /// export`.
    pub(super) fn read(archive: &Archive<'_>) -> io::Result<Option<Self>> {
        if archive.is_layout_dir() {
            Self::read_oci(archive).map(Some)
        } else if archive.has_member(DOCKER_MANIFEST) {
            Self::read_docker(archive).map(Some)
        } else {
            archive.has_member(OCI_INDEX).then(|| Self::read_oci(archive)).transpose()
        }
    }

    fn read_docker(archive: &Archive<'_>) -> io::Result<Self> {
        let saved: Vec<DockerManifest> = parse(DOCKER_MANIFEST, &read_file(archive, DOCKER_MANIFEST, None)?)?;
        let [DockerManifest { config: name, layers }] = &saved[..] else {
            let count = saved.len();
            return Err(io::Error::other(format!(
                "the archive has {count} images: save only one image in it"
            )));
        };
        let config = read_file(archive, name, Digest::from_file_name(name).as_ref())?;
        let diff_ids = parse::<DockerConfig>(name, &config)?.rootfs.and_then(|rootfs| rootfs.diff_ids);
        if diff_ids.as_ref().is_some_and(|ids| ids.len() != layers.len()) {
            return Err(io::Error::other(format!(
                "{DOCKER_MANIFEST} and {name} list different numbers of layers"
            )));
        }
        let mut diff_ids = diff_ids.into_iter().flatten();
        let layer =
            |name: &String| Layer { name: name.clone(), stored_digest: None, diff_id: diff_ids.next() };
        Ok(Self { config, layers: layers.iter().map(layer).collect() })
    }

    fn read_oci(archive: &Archive<'_>) -> io::Result<Self> {
        let mut digest = None;
        for _ in 0..INDICES_MAX {
            let name = digest.as_ref().map_or_else(|| OCI_INDEX.to_owned(), Digest::blob_path);
            let OciManifest { manifests, config, layers } =
                parse(&name, &read_file(archive, &name, digest.as_ref())?)?;
            if let Some(Descriptor { digest, .. }) = config {
                let config = read_file(archive, &digest.blob_path(), Some(&digest))?;
                let layer = |Descriptor { digest, .. }| Layer {
                    name: digest.blob_path(),
                    stored_digest: Some(digest),
                    diff_id: None,
                };
                return Ok(Self { config, layers: layers.into_iter().map(layer).collect() });
            }
            digest = Some(select_platform(manifests)?);
        }
        Err(io::Error::other("the archive's indexes do not refer to an image"))
    }
}

/// Picks the image for this machine's platform from the entries of an OCI index. Exactly one image must
/// match.
fn select_platform(mut entries: Vec<Descriptor>) -> io::Result<Digest> {
    let architecture = host_architecture();
    let is_host =
        |platform: &Platform| platform.architecture == architecture && ["", OS].contains(&&*platform.os);
    entries.retain(|entry| entry.platform.as_ref().is_none_or(is_host));
    let is_baseline = |entry: &Descriptor| {
        entry.platform.as_ref().is_none_or(|platform| BASELINE_VARIANTS.contains(&&*platform.variant))
    };
    if entries.iter().any(is_baseline) {
        entries.retain(is_baseline);
    }
    // Remove duplicates, because the index lists an image once for each of its tags.
    entries.dedup_by(|one, other| one.digest == other.digest);
    match &entries[..] {
        [one] => Ok(one.digest.clone()),
        [] => Err(io::Error::other(format!("the archive has no image for {OS}/{architecture}"))),
        _ => Err(io::Error::other("the archive has several images: save only one image in it")),
    }
}

fn read_file(archive: &Archive<'_>, name: &str, digest: Option<&Digest>) -> io::Result<Vec<u8>> {
    read_metadata(verified(archive.open(name)?, digest)).map_err(|e| in_file(name, e))
}

fn parse<T: DeserializeOwned>(name: &str, text: &[u8]) -> io::Result<T> {
    serde_json::from_slice(text).map_err(|e| in_file(name, e))
}
