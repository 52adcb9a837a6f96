//! Images that Jobs of Kubernetes name are looked for on the mount.

use alloc::format;
use alloc::string::String;

use kos_types::{Error, Kind, Result, Submitter};

use super::inputs::Finder;
use super::spec::Spec;
use crate::Tables;

/// Where they lie, each by its name.
const IMAGES: &str = "/kos/mem/images";

/// The image that a job finds, if it names one: a path below the mount.
///
/// # Errors
/// `Io`.
pub fn find_image<T: Tables>(tables: &T, spec: &Spec, user: &Submitter) -> Result<Option<String>> {
    let Some(name) = spec.kubernetes.as_ref().and_then(|asked| asked.image.as_ref()) else {
        return Ok(spec.image.clone());
    };
    let path = format!("{IMAGES}/{name}");
    Ok(Finder { tables, mount: "/kos", user }.is_there(&path)?.then_some(path))
}

/// What is to be typed so that a job finds its image; none for one that does, or needs none.
///
/// # Errors
/// `Io`.
pub fn lacks_image<T: Tables>(tables: &T, spec: &Spec, user: &Submitter) -> Result<Option<String>> {
    let Some(name) = spec.kubernetes.as_ref().and_then(|asked| asked.image.as_ref()) else { return Ok(None) };
    if find_image(tables, spec, user)?.is_some() {
        return Ok(None);
    }
    let dir = name.rsplit_once('/').map_or_else(String::new, |(dir, _)| format!("/{dir}"));
    Ok(Some(format!(
        "the image {name} is not on the mount. To add it, run: mkdir -p {IMAGES}{dir}; docker save {name} \
         -o {IMAGES}/{name}"
    )))
}

/// Refuse a job without a program of its own that does not find its image.
pub(super) fn check<T: Tables>(tables: &T, spec: &Spec, user: &Submitter) -> Result<()> {
    let has_program = spec.command.as_ref().is_none_or(|command| !command.is_empty());
    match lacks_image(tables, spec, user)?.filter(|_| !has_program) {
        Some(why) => Err(Error::new(
            Kind::Invalid,
            format!("{why}. Alternatively, set `command` to run a program without the image"),
        )),
        None => Ok(()),
    }
}
