//! The names of container images, and the options of Slurm's Pyxis plug-in.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::image::REGISTRY_SCHEME;

const MOUNTS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Pyxis {
    pub is_used: bool,
    /// The source, the target, and whether the job may write there.
    pub mounts: Vec<(String, String, bool)>,
    pub workdir: Option<String>,
    /// `--container-env`: the exported variables that override the image's.
    pub kept_variables: Vec<String>,
    /// `--no-container-mount-home`: the job gets no home of its user.
    pub hides_home: bool,
}

/// Checks the path or registry address of an image.
pub(crate) fn image(text: &str) -> Result<String, String> {
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:/@[]".contains(c))
    };
    if text.starts_with('/') || text.strip_prefix(REGISTRY_SCHEME).is_some_and(is_name) {
        return Ok(text.to_owned());
    }
    Err(format!("{text}: expected an absolute path, or {REGISTRY_SCHEME}REGISTRY/NAME:TAG"))
}

fn absolute(path: &str) -> Result<String, String> {
    let is_plain = path.starts_with('/') && path.split('/').all(|name| name != "..");
    is_plain.then(|| path.to_owned()).ok_or_else(|| format!("{path}: expected an absolute path without .."))
}

/// Converts `[REGISTRY#]NAME[:TAG]` to a registry address.
fn registry_address(value: &str) -> String {
    match value.trim_start_matches(REGISTRY_SCHEME).split_once('#') {
        // Without a dot or a port, the host would be taken for an account on Docker Hub.
        Some((host, name)) if !host.contains(['.', ':']) && host != "localhost" => {
            format!("{REGISTRY_SCHEME}{host}:443/{name}")
        }
        Some((host, name)) => format!("{REGISTRY_SCHEME}{host}/{name}"),
        None => format!("{REGISTRY_SCHEME}{}", value.trim_start_matches(REGISTRY_SCHEME)),
    }
}

impl Pyxis {
    pub(super) fn set(
        &mut self,
        job_image: &mut Option<String>,
        key: &str,
        value: &str,
    ) -> Result<(), String> {
        match key {
            "container-mount-home" | "no-container-mount-home" => {
                self.hides_home = key.starts_with("no-");
                return Ok(());
            }
            // These describe what every job in an image does.
            "no-container-remap-root" | "no-container-entrypoint" | "container-readonly" => return Ok(()),
            // A relative path is resolved in the submitter's directory when the job is loaded.
            "container-image" if value.starts_with(['/', '.']) => *job_image = Some(value.to_owned()),
            "container-image" => *job_image = Some(image(&registry_address(value))?),
            // The name only lets steps refer to the container, and all of a job's steps share one.
            "container-name" => {}
            "container-env" => self.kept_variables.extend(value.split(',').map(str::to_owned)),
            "container-workdir" => self.workdir = Some(absolute(value)?),
            _ if value.split(',').count() > MOUNTS_MAX => {
                return Err(format!("…: the limit is {MOUNTS_MAX} mounts"));
            }
            _ => self.mounts = value.split(',').map(mount).collect::<Result<_, _>>()?,
        }
        self.is_used = true;
        Ok(())
    }
}

fn mount(text: &str) -> Result<(String, String, bool), String> {
    let (source, target, is_writable) = match text.split(':').collect::<Vec<_>>()[..] {
        [path] => (path, path, true),
        [source, target] | [source, target, "rw"] => (source, target, true),
        [source, target, "ro"] => (source, target, false),
        _ => return Err(format!("{text}: expected SOURCE:TARGET or SOURCE:TARGET:ro")),
    };
    Ok((absolute(source)?, absolute(target)?, is_writable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_named_as_in_pyxis() {
        for (written, image) in [
            ("nvcr.io\\#nvidia/pytorch:24.01", "docker://nvcr.io/nvidia/pytorch:24.01"),
            ("'nvcr.io#nvidia/pytorch'", "docker://nvcr.io/nvidia/pytorch"),
            ("myhost#team/app", "docker://myhost:443/team/app"),
            ("team/app", "docker://team/app"),
            ("./app.sqsh --container-name=a --no-container-mount-home", "./app.sqsh"),
        ] {
            let spec =
                super::super::parse(format!("#!/bin/sh\n#SBATCH --container-image {written}\n").as_bytes());
            assert_eq!(spec.expect(written).image.as_deref(), Some(image));
        }
    }
}
