//! Parses an image's `config.json`, which is either an OCI image configuration or the configuration of an OCI
//! runtime bundle.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use serde::Deserialize;

use super::sif;
use crate::{Image, Task};

pub(super) const OS: &str = "linux";
const PATH: &str = "PATH";
/// Maps Rust's architecture names to OCI's names, for the architectures where they differ.
const ARCHITECTURES: [(&str, &str); 2] = [("x86_64", "amd64"), ("aarch64", "arm64")];

/// Returns this machine's architecture as OCI images name it.
pub(super) fn host_architecture() -> &'static str {
    let own = std::env::consts::ARCH;
    ARCHITECTURES.iter().find(|(name, _)| *name == own).map_or(own, |(_, name)| name)
}

/// An image's default command, environment and working directory. All are empty for an image without
/// `config.json`.
#[derive(Debug, Default)]
pub(crate) struct ImageConfig {
    env: Vec<String>,
    entrypoint: Vec<String>,
    cmd: Vec<String>,
    dir: String,
    /// A wrapper script that sets the image's environment and then runs the task's own command. Apptainer
    /// images use this.
    starter: Option<String>,
}

#[derive(Deserialize)]
struct ConfigJson {
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    os: String,
    config: Option<OciImageConfig>,
    process: Option<OciProcess>,
    starter: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct OciImageConfig {
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OciProcess {
    args: Option<Vec<String>>,
    env: Option<Vec<String>>,
    cwd: String,
}

impl ImageConfig {
    pub(crate) fn read(from: impl io::Read) -> io::Result<Self> {
        let wrong = |e| io::Error::other(format!("{}: {e}", super::CONFIG));
        let ConfigJson { architecture, os, config, process, starter } =
            serde_json::from_slice(&super::read_metadata(from)?).map_err(wrong)?;
        if !["", OS].contains(&&*os) {
            return Err(io::Error::other(format!("the image is for {os}, but this machine runs {OS}")));
        }
        if !["", host_architecture()].contains(&&*architecture) {
            return Err(io::Error::other(format!(
                "the image is for {architecture}, but this machine is {}",
                host_architecture()
            )));
        }
        if let Some(OciProcess { args, env, cwd }) = process {
            let (env, entrypoint) = (env.unwrap_or_default(), args.unwrap_or_default());
            return Ok(Self { env, entrypoint, cmd: Vec::new(), dir: cwd, starter });
        }
        let OciImageConfig { env, entrypoint, cmd, working_dir } = config.unwrap_or_default();
        Ok(Self {
            env: env.unwrap_or_default(),
            entrypoint: entrypoint.unwrap_or_default(),
            cmd: cmd.unwrap_or_default(),
            dir: working_dir.unwrap_or_default(),
            starter,
        })
    }

    /// Returns the configuration for an image that is only a root filesystem. The configuration is empty
    /// unless Apptainer built the image.
    pub(crate) fn of_root(root: &OwnedFd) -> io::Result<Self> {
        match openat2(root, sif::EXEC, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT) {
            Ok(_) => Self::read(&sif::config()[..]),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(Self::default()),
            Err(e) => Err(super::in_file(sif::EXEC, e)),
        }
    }

    pub(crate) const fn is_apptainer(&self) -> bool {
        self.starter.is_some()
    }

    pub(super) fn working_dir(&self) -> &str {
        &self.dir
    }

    /// Fills in a task's command, working directory and environment from the image's defaults.
    pub(crate) fn apply_defaults(&self, image: &Image, task: &mut Task) -> io::Result<()> {
        if let Some(at) = image.program_at {
            let has_args = task.argv.len() > at;
            let own = self.entrypoint.iter().chain(self.cmd.iter().filter(|_| !has_args)).cloned();
            let own: Vec<_> = own.collect();
            if own.is_empty() && !has_args {
                return Err(io::Error::other(
                    "the image has no entrypoint or default command: set `command`",
                ));
            }
            task.argv.splice(at..at, own);
        } else if let Some(starter) = &self.starter {
            task.argv.insert(0, starter.clone());
        }
        if image.begins_there && !self.dir.trim_matches('/').is_empty() {
            task.cwd = Path::new("/").join(&self.dir);
        }
        let pairs = self.env.iter().filter_map(|pair| pair.split_once('='));
        let mut overridden = Vec::new();
        for (name, value) in pairs {
            let overrides =
                image.overrides_except.as_ref().is_some_and(|kept| !kept.iter().any(|own| own == name));
            overridden.extend(overrides.then_some(name));
            match task.env.iter_mut().rev().find(|(known, _)| known == name) {
                // Combine the two values of `PATH`, with the image's directories first. The task's
                // directories are kept because they often exist in the image too.
                Some((_, path)) if name == PATH => *path = format!("{value}:{path}"),
                Some((_, known)) if overrides => value.clone_into(known),
                Some(_) => {}
                None => task.env.push((name.to_owned(), value.to_owned())),
            }
        }
        if !overridden.is_empty() {
            task.env.push((kos_types::image::VARIABLES_OF_IMAGE.to_owned(), overridden.join(",")));
        }
        Ok(())
    }
}

/// Returns the JSON configuration of an unpacked SquashFS image. enroot keeps the variables in `/etc/environment`.
pub(super) fn of_squashfs(root: &Path) -> io::Result<Vec<u8>> {
    let root = File::open(root)?;
    let open = |path| match openat2(
        &root,
        path,
        OFlags::RDONLY | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::IN_ROOT,
    ) {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        found => found.map(|file| Some(File::from(file))),
    };
    if open(sif::EXEC)?.is_some() {
        return Ok(sif::config());
    }
    let text = open("/etc/environment")?.map(super::read_metadata).transpose()?.unwrap_or_default();
    let variable = |line: &str| {
        let (name, value) = line.trim().split_once('=').filter(|(name, _)| !name.contains([' ', '#']))?;
        let unquoted =
            ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        Some(format!("{name}={}", unquoted.unwrap_or(value)))
    };
    let env: Vec<_> = String::from_utf8_lossy(&text).lines().filter_map(variable).collect();
    Ok(serde_json::json!({ "config": { "Env": env } }).to_string().into())
}
