//! Finds the container image of a Kubernetes Job in the filesystem.

use alloc::format;
use alloc::string::String;

use kos_types::image::{PROGRESS_XATTR, REGISTRY_SCHEME};
use kos_types::{Attr, Error, FileKind, Kind, Result, Submitter};

use super::inputs::InputFinder;
use super::spec::Spec;
use crate::MetadataRead;

/// The directory in which container images are stored under their names.
const IMAGES: &str = "/kos/mem/images";

/// Whether an image below [`IMAGES`] exists, and no other user can have chosen its contents without root's consent.
fn is_trusted<T: MetadataRead>(tables: &T, path: &str, user: &Submitter) -> Result<bool> {
    const STICKY: u32 = 0o1000;
    let finder = InputFinder { tables, mount: "/kos", user };
    // Root decides who may write to a directory of its own that is not open to everybody.
    let is_curated =
        |attr: &Attr| attr.uid == 0 && (attr.mode & 0o002 == 0 || attr.kind == FileKind::Symlink);
    if finder.resolve_through(IMAGES, is_curated)?.is_some() {
        return Ok(finder.resolve(path)?.is_some());
    }
    let is_own = |attr: &Attr| {
        let is_open = attr.mode & 0o002 != 0 && attr.mode & STICKY == 0 && attr.kind != FileKind::Symlink;
        [0, user.uid].contains(&attr.uid) && !is_open
    };
    Ok(finder.resolve_through(path, is_own)?.is_some())
}

/// Returns the paths under which an image may be stored. A name without a tag means the tag `latest`.
fn stored_paths(name: &str) -> impl Iterator<Item = String> {
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
    let other =
        if has_tag { name.strip_suffix(":latest").map(String::from) } else { Some(format!("{name}:latest")) };
    [String::from(name)].into_iter().chain(other).map(|name| format!("{IMAGES}/{name}"))
}

/// Returns the path or address of the job's container image. Returns `None` if the job names no image. For a Kubernetes
/// Job, also returns `None` if the image is not stored in the filesystem and the policy names no registry.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn find_image<T: MetadataRead>(tables: &T, spec: &Spec, user: &Submitter) -> Result<Option<String>> {
    let Some(name) = spec.kubernetes.as_ref().and_then(|asked| asked.image.as_ref()) else {
        let absolute = |image: &String| match image.starts_with('.') {
            true => format!("{}/{image}", String::from_utf8_lossy(&user.cwd)),
            false => image.clone(),
        };
        return Ok(spec.image.as_ref().map(absolute));
    };
    for path in stored_paths(name) {
        if is_trusted(tables, &path, user)? {
            return Ok(Some(path));
        }
    }
    let registry = match super::policy(tables) {
        Err(e) if e.kind() == Kind::Invalid => None,
        policy => policy?.registry,
    };
    let has_host =
        name.split_once('/').is_some_and(|(first, _)| first.contains(['.', ':']) || first == "localhost");
    Ok(registry.map(|registry| {
        if has_host {
            format!("{REGISTRY_SCHEME}{name}")
        } else {
            format!("{REGISTRY_SCHEME}{registry}/{name}")
        }
    }))
}

/// Describes the download of a running job's image, if one is in progress.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn download_progress<T: MetadataRead>(tables: &T, job: &kos_types::Job) -> Result<Option<String>> {
    let text = crate::read::own_xattr(tables, job.dir, PROGRESS_XATTR.as_bytes())?
        .filter(|text| !text.is_empty() && job.tasks.running > 0);
    Ok(text.map(|text| kos_types::printable(&String::from_utf8_lossy(&text)).into_owned()))
}

/// Returns a hint for the user if a Kubernetes Job's container image is missing. The hint shows the commands
/// for adding the image to the filesystem.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn missing_image_hint<T: MetadataRead>(
    tables: &T,
    spec: &Spec,
    user: &Submitter,
) -> Result<Option<String>> {
    let Some(name) = spec.kubernetes.as_ref().and_then(|asked| asked.image.as_ref()) else { return Ok(None) };
    if find_image(tables, spec, user)?.is_some() {
        return Ok(None);
    }
    for path in stored_paths(name) {
        if (InputFinder { tables, mount: "/kos", user }).resolve(&path)?.is_some() {
            return Ok(Some(format!(
                "the image {path} is not used, because another user can change it. To share images, root must own \
                 {IMAGES}, and not every user may be able to write to it"
            )));
        }
    }
    let dir = name.rsplit_once('/').map_or_else(String::new, |(dir, _)| format!("/{dir}"));
    Ok(Some(format!(
        "the image {name} is not on the mount. To add it, run: mkdir -p {IMAGES}{dir}; docker save {name} \
         -o {IMAGES}/{name}"
    )))
}

/// Rejects a Kubernetes Job whose container image is missing.
pub(super) fn check<T: MetadataRead>(tables: &T, spec: &Spec, user: &Submitter) -> Result<()> {
    missing_image_hint(tables, spec, user)?.map_or(Ok(()), |why| Err(Error::new(Kind::Invalid, why)))
}
