//! The kernel registry: the directory `/kos/kernels`, which has one subdirectory per compute kernel.
//!
//! A kernel's version is a hash of its files. Each launch copies those files to a per-user archive. All tasks
//! and retries of a job can therefore run the version with which the job started, even if the kernel is
//! edited. The files are read only once, so the same bytes are verified, archived and run.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use ssh_key::HashAlg;

use crate::cpu::cache;
use crate::manifest::{Manifest, is_file_name};
use crate::{KernelError, builtin, headers, signers};

const MANIFEST: &str = "kernel.toml";
const SIGNATURE: &str = "kernel.sig";
/// The size limit for each of a kernel's files. It is generous for both source files and compiled modules.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The limit on a kernel's sources and headers.
const FILES_MAX: usize = 64;
/// The number of versions of each kernel that are archived per user.
const VERSIONS_MAX: usize = 16;
/// The number of hexadecimal digits in a version hash, enough to make accidental collisions negligible.
const VERSION_DIGITS: usize = 16;

/// An in-memory snapshot of a kernel's files.
pub(crate) struct RegistryKernel {
    /// The directory from which the files were read.
    pub(crate) dir: PathBuf,
    pub(crate) manifest: Manifest,
    /// The name and contents of each file: `kernel.toml` first, then the sources and headers sorted by name.
    files: Vec<(String, Vec<u8>)>,
    signature: Option<Vec<u8>>,
}

/// Returns the registry's directory under the job's mount point.
pub(crate) fn dir() -> PathBuf {
    let mount = std::env::var_os("KOS_MOUNT").unwrap_or_else(|| "/kos".into());
    Path::new(&mount).join("kernels")
}

/// Loads the kernel named by `NAME` or `NAME@VERSION`, and checks that the signing policy allows it. Records
/// the kernel's version in the job's result directory. The job's later tasks and retries then run the same
/// version.
pub(crate) fn resolve_for_job(name: &str) -> Result<RegistryKernel, KernelError> {
    let link = std::env::var_os("KOS_RESULT").map(|result| Path::new(&result).join("kernel"));
    // If another task or an earlier attempt of this job has already chosen a kernel version, use the same
    // one. The symbolic link `kernel` in the job's result directory records that choice.
    let pinned_version =
        || Some(fs::read_link(link.as_ref()?).ok()?.file_name()?.to_string_lossy().into_owned());
    if let Some(version) = pinned_version() {
        return find(&version);
    }
    let kernel = find(name)?;
    let name = name.split('@').next().unwrap_or(name);
    let version = format!("{name}@{}", kernel.version());
    // Run the kernel even if archiving fails. It fails if the filesystem is full, or if the job's `writes`
    // setting does not allow writing to the registry.
    let _ = kernel.archive(name, &version);
    let Some(link) = &link else { return Ok(kernel) };
    // Use a relative link, so that it resolves wherever kosfs is mounted.
    match symlink(Path::new("../../../kernels").join(archive_dir_name()).join(&version), link) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            pinned_version().map_or(Ok(kernel), |other| find(&other))
        }
        Err(e) => Err(KernelError::new(format!("{}: {e}", link.display()))),
        Ok(()) => Ok(kernel),
    }
}

/// Fails if a job names a built-in kernel, but may mean a directory of the same name: the directory is the user's own, or
/// the job has a grid, which only the directory's kernel would use. Running that kernel instead would let any user
/// replace a built-in kernel.
pub(crate) fn refuse_namesake(name: &str, has_grid: bool) -> Result<(), KernelError> {
    let path = dir().join(name);
    match fs::symlink_metadata(&path) {
        Ok(found) if has_grid || found.uid() == geteuid().as_raw() => Err(KernelError::new(format!(
            "{name} is both a built-in kernel and the directory {}; rename the directory",
            path.display()
        ))),
        _ => Ok(()),
    }
}

/// Prints one line for each kernel, and one for each of its archived versions.
pub(crate) fn list() -> Result<(), KernelError> {
    let error = |e: io::Error| KernelError::new(format!("{}: {e}", dir().display()));
    let mut lines = Vec::new();
    for entry in fs::read_dir(dir()).map_err(error)? {
        let entry = entry.map_err(error)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || !entry.path().is_dir() {
            continue;
        }
        let archived = archived_versions(&format!("{name}@")).into_iter();
        let mut archived: Vec<_> =
            archived.filter_map(|dir| Some(dir.file_name()?.to_string_lossy().into_owned())).collect();
        match find(&name) {
            Ok(kernel) => {
                let now = format!("{name}@{}", kernel.version());
                archived.retain(|version| *version != now);
                lines.push(format!("{now}\tnow"));
            }
            Err(KernelError(why)) => lines.push(format!("{name}\t{why}")),
        }
        lines.extend(archived.into_iter().map(|version| format!("{version}\tkept")));
    }
    lines.sort_unstable();
    lines.extend(builtin::names().split(", ").map(|name| format!("{name}\tbuilt in")));
    let mut out = io::stdout().lock();
    lines.iter().try_for_each(|line| writeln!(out, "{line}")).map_err(|e| KernelError::new(e.to_string()))
}

/// Returns the name of the user's private version archive within the registry.
fn archive_dir_name() -> String {
    format!(".versions-{}", geteuid().as_raw())
}

fn find(name: &str) -> Result<RegistryKernel, KernelError> {
    let (base_name, version) = name.split_once('@').unwrap_or((name, ""));
    let is_version = version.bytes().all(|byte| byte.is_ascii_hexdigit()) && !name.ends_with('@');
    if base_name.starts_with('.') || base_name.contains('/') || base_name.is_empty() || !is_version {
        return Err(KernelError::new(format!(
            "{name:?}: expected the name of a kernel in /kos/kernels/, or NAME@VERSION"
        )));
    }
    let mut archived = if version.is_empty() { Vec::new() } else { archived_versions(name) };
    let version_dir = archived.pop().unwrap_or_else(|| dir().join(base_name));
    if !archived.is_empty() {
        return Err(KernelError::new(format!("{name}: several versions match: give more digits")));
    }
    let kernel = RegistryKernel::read(base_name, version_dir)?;
    if !kernel.version().starts_with(version) {
        let why = format!(
            "{name}: this version is not among those that you ran recently; the current version of {base_name} is @{}",
            kernel.version()
        );
        return Err(KernelError::new(why));
    }
    signers::check(&kernel.dir, &kernel.checksums(), kernel.signature.as_deref())?;
    Ok(kernel)
}

/// Returns the directories of archived kernel versions. Only directory names that start with `name` are
/// included.
fn archived_versions(name: &str) -> Vec<PathBuf> {
    let all = dir().join(archive_dir_name());
    // Ignore an archive that another user created: it could contain a forged version that matches the
    // requested hash prefix.
    if !fs::symlink_metadata(&all).is_ok_and(|found| found.uid() == geteuid().as_raw()) {
        return Vec::new();
    }
    let entries = fs::read_dir(all).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(name))
        .map(|entry| entry.path())
        .collect()
}

impl RegistryKernel {
    pub(crate) fn read(name: &str, dir: PathBuf) -> Result<Self, KernelError> {
        let error = |file: &str, e: &dyn Display| KernelError::new(format!("{}/{file}: {e}", dir.display()));
        let read = |file: &str| match read(&dir.join(file), FILE_BYTES_MAX) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            found => found.map(Some).map_err(|e| error(file, &e)),
        };
        let Some(text) = read(MANIFEST)? else {
            let why = format!(
                "the file does not exist, and {name} is not one of the built-in kernels: {}",
                builtin::names()
            );
            return Err(error(MANIFEST, &why));
        };
        let manifest =
            Manifest::parse(name, &String::from_utf8_lossy(&text)).map_err(|why| error(MANIFEST, &why))?;
        let mut sources = BTreeMap::new();
        let mut unread: Vec<_> = manifest.source.files().map(str::to_owned).collect();
        while let Some(file) = unread.pop() {
            if sources.contains_key(&file) {
                continue;
            }
            match read(&file)? {
                Some(bytes) => {
                    let text = String::from_utf8_lossy(&bytes);
                    unread.extend(
                        headers::included(&text).filter(|name| is_file_name(name)).map(str::to_owned),
                    );
                    sources.insert(file, bytes);
                }
                None if manifest.source.files().any(|source| source == file) => {
                    return Err(error(&file, &"the file does not exist"));
                }
                // The compiler may have a header of this name.
                None => {}
            }
            if sources.len() > FILES_MAX {
                return Err(error(
                    MANIFEST,
                    &format!("the kernel has more than {FILES_MAX} sources and headers"),
                ));
            }
        }
        let files = [(MANIFEST.to_owned(), text)].into_iter().chain(sources).collect();
        let signature = read(SIGNATURE)?;
        Ok(Self { dir, manifest, files, signature })
    }

    /// Creates a kernel from the text of the one source file that `manifest` names.
    pub(crate) fn built_in(manifest: Manifest, text: String) -> Self {
        let files =
            manifest.source.files().map(|file| (file.to_owned(), text.clone().into_bytes())).collect();
        // The directory does not exist, so the compiler's messages go only to standard error.
        Self { dir: PathBuf::new(), manifest, files, signature: None }
    }

    /// Returns the contents that a source file had when the kernel was read.
    pub(crate) fn bytes(&self, file: &str) -> &[u8] {
        self.files.iter().find(|(name, _)| name == file).map_or(&[], |(_, bytes)| bytes)
    }

    /// Returns the text of a source file, with the kernel's own headers inserted.
    pub(crate) fn text(&self, file: &str) -> Result<String, KernelError> {
        let texts: BTreeMap<_, _> =
            self.files.iter().map(|(name, bytes)| (name.as_str(), String::from_utf8_lossy(bytes))).collect();
        headers::expand(file, &|name| texts.get(name).map(|text| &**text))
            .map_err(|why| KernelError::new(format!("{file}: {why}")))
    }

    /// Returns the equivalent of `sha256sum kernel.toml SOURCE…`. Signatures cover this text, so that users
    /// can sign kernels with standard tools.
    fn checksums(&self) -> String {
        let mut lines = String::new();
        for (name, bytes) in &self.files {
            let _ = writeln!(lines, "{}  {name}", hex(&HashAlg::Sha256.digest(bytes)));
        }
        lines
    }

    fn version(&self) -> String {
        let mut version = hex(&HashAlg::Sha256.digest(self.checksums().as_bytes()));
        version.truncate(VERSION_DIGITS);
        version
    }

    /// Archives the kernel's files under `version`, and removes the oldest versions beyond `VERSIONS_MAX`.
    fn archive(&self, name: &str, version: &str) -> io::Result<()> {
        let all = dir().join(archive_dir_name());
        cache::ensure_private_dir(&all)?;
        let version_dir = all.join(version);
        if version_dir.exists() {
            // Update the signature, because the kernel may have been signed after it was archived.
            let known = version_dir.join(SIGNATURE);
            let new = self.signature.as_ref().filter(|new| fs::read(&known).ok().as_ref() != Some(new));
            return new.map_or(Ok(()), |new| fs::write(&known, new));
        }
        let scratch = all.join(format!(".{}", crate::unique_suffix()));
        fs::create_dir(&scratch)?;
        let signature = self.signature.iter().map(|bytes| (SIGNATURE, bytes));
        let mut files = self.files.iter().map(|(name, bytes)| (&**name, bytes)).chain(signature);
        let written = files
            .try_for_each(|(name, bytes)| fs::write(scratch.join(name), bytes))
            .and_then(|()| fs::rename(&scratch, version_dir));
        if written.is_err() {
            // Archiving failed, so remove the temporary copy. Either a concurrent launch archived this
            // version first, or the filesystem is full.
            return fs::remove_dir_all(&scratch);
        }
        let mut archived: Vec<_> = archived_versions(&format!("{name}@"))
            .into_iter()
            .filter_map(|dir| Some((fs::metadata(&dir).ok()?.modified().ok()?, dir)))
            .collect();
        archived.sort_unstable();
        let old = archived.len().saturating_sub(VERSIONS_MAX);
        archived[..old].iter().try_for_each(|(_, dir)| fs::remove_dir_all(dir))
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Reads a whole file into memory, so that later changes to it have no effect. Fails if it is larger than
/// `bytes_max`.
pub(crate) fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("larger than {} MiB", bytes_max >> 20)));
    }
    Ok(bytes)
}
