//! Downloads images with skopeo, which knows the registries' protocols and the user's logins.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use sha2::{Digest as _, Sha256};

use super::digest::{Digest, hex};
use super::tag_check;
use crate::Task;

/// A download fails after this long without new data.
const SILENCE_MAX: Duration = Duration::from_mins(1);
const POLL: Duration = Duration::from_millis(250);

pub(crate) struct Registry<'a> {
    pub(crate) task: &'a Task,
    pub(crate) home: &'a Path,
}

/// Returns the name under which this machine's variant of an image is cached. `pinned` is an address with a digest.
pub(crate) fn cache_name(pinned: &str) -> io::Result<String> {
    let digest = pinned.rsplit('@').next().unwrap_or_default().to_owned();
    let (Digest::Sha256(digits) | Digest::Sha512(digits)) = digest.try_into().map_err(io::Error::other)?;
    Ok(format!("{digits}-{}", super::config::host_architecture()))
}

pub(crate) fn with_digest(address: &str, digest: &str) -> String {
    let tagged = address.split('@').next().unwrap_or_default();
    format!(
        "{}@{digest}",
        tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(tagged, |(name, _)| name)
    )
}

impl Registry<'_> {
    /// Replaces the tag in an address with the digest that it names now. `is_cached` says whether the image with a
    /// digest has been downloaded.
    pub(crate) fn pin(&self, address: &str, is_cached: impl Fn(&str) -> bool) -> io::Result<String> {
        if let Some((_, digest)) = address.split_once('@') {
            return Ok(with_digest(address, digest));
        }
        if !tag_check::has_redirections(self.home, self.settings_file())
            && let Some(digest) = tag_check::current_digest(address, || self.command("curl"))
            && is_cached(&digest)
        {
            return Ok(with_digest(address, &digest));
        }
        let manifest = self.run(&["inspect", "--raw", address], self.home, || Ok(0))?;
        Ok(with_digest(address, &format!("sha256:{}", hex(&Sha256::digest(manifest)))))
    }

    /// Creates an OCI layout in `dir`, and reuses the layers that are there. `report` receives the number of bytes so far.
    pub(crate) fn download(
        &self,
        pinned: &str,
        dir: &Path,
        report: impl Fn(u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let bytes = || -> u64 {
            // skopeo creates and renames these files meanwhile.
            let files =
                [dir, &dir.join("blobs/sha256")].map(fs::read_dir).into_iter().flatten().flatten().flatten();
            files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
        };
        let reused = bytes();
        let progress = || {
            let bytes = bytes().saturating_sub(reused);
            report(bytes).map(|()| bytes)
        };
        self.run(
            &["copy", "--quiet", "--remove-signatures", "--retry-times=3", pinned, "oci:."],
            dir,
            progress,
        )
        .map(drop)
    }

    fn settings_file(&self) -> Option<&str> {
        self.task
            .env
            .iter()
            .rev()
            .find(|(name, _)| name == "CONTAINERS_REGISTRIES_CONF")
            .map(|(_, file)| &**file)
    }

    fn command(&self, program: &str) -> Command {
        let applies = |name: &str| kos_types::image::DOWNLOAD_VARIABLES.split(',').any(|known| known == name);
        let mut command = Command::new(program);
        command.env_clear().envs(self.task.env.iter().filter(|(name, _)| applies(name)).cloned());
        // The download has more rights than a restricted job, so the job must not choose the program.
        command
            .env("PATH", "/usr/local/bin:/usr/bin:/bin")
            .env("HOME", self.home)
            .env("XDG_RUNTIME_DIR", self.home);
        command
    }

    /// Runs skopeo for as long as `progress` keeps changing, and returns its output.
    fn run(&self, args: &[&str], dir: &Path, progress: impl Fn() -> io::Result<u64>) -> io::Result<Vec<u8>> {
        let buffer = || memfd_create("skopeo", MemfdFlags::CLOEXEC).map(File::from);
        let (mut command, output, errors) = (self.command("skopeo"), buffer()?, buffer()?);
        // Not every version of skopeo reads the variable itself.
        command
            .args(self.settings_file().map(|file| format!("--registries-conf={file}")))
            .args(args)
            .current_dir(dir);
        let started =
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(errors.try_clone()?).spawn();
        let mut child = started.map_err(|e| {
            io::Error::other(format!("cannot run skopeo, which must be installed on this machine: {e}"))
        })?;
        let (mut last, mut changed) = (0, Instant::now());
        let status = loop {
            std::thread::sleep(POLL);
            if let Some(status) = child.try_wait()? {
                break status;
            }
            match progress() {
                Ok(now) if now != last => (last, changed) = (now, Instant::now()),
                Ok(_) if changed.elapsed() < SILENCE_MAX => {}
                failure => {
                    child.kill().and_then(|()| child.wait()).and(failure)?;
                    return Err(io::Error::other(format!(
                        "the registry has sent nothing for {} s",
                        SILENCE_MAX.as_secs()
                    )));
                }
            }
        };
        let read = |mut file: File| file.rewind().and_then(|()| super::read_metadata(file));
        if status.success() {
            return read(output);
        }
        let text = String::from_utf8_lossy(&read(errors)?).into_owned();
        let message = |line: &str| {
            line.split_once("msg=").map_or(line, |(_, message)| message).replace(['\\', '"'], "")
        };
        Err(io::Error::other(
            text.lines().last().map_or_else(|| format!("skopeo failed with {status}"), message),
        ))
    }
}
