//! A user's private cache of images from registries, which all machines share. This code runs as that user.
//!
//! An entry is named after the image's digest. It holds `image`, the unpacked files; `layers`, which later downloads
//! reuse; and `jobs`, with an empty file for each job that has used it. Only the holder of `ENTRY.lock` changes an entry.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_types::{atomic_file, ignore_not_found};

use super::image::{UNPACKED, unpack_once, with_progress};
use crate::image::registry::{Registry, cache_name, with_digest};
use crate::image::{OCI_INDEX, layer_files};
use crate::{Image, Task};

/// The file in a job's directory with the digest that all of its tasks and attempts run.
const PINNED: &str = "image";
const LAYERS: &str = "layers";
const ADDRESS_BYTES_MAX: u64 = 8192;
const UNUSED_MAX: Duration = Duration::from_hours(7 * 24);
const LOCK_POLL: Duration = Duration::from_millis(200);

/// Returns the image's address with the job's digest. The job can replace the file, and the sandbox's privileged init
/// reads it too, so only a digest is taken from it.
fn pinned(task: &Task, image: &Image) -> io::Result<String> {
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(task.home.join(PINNED))?;
    let text = io::read_to_string(file.take(ADDRESS_BYTES_MAX))?;
    Ok(with_digest(&image.path.to_string_lossy(), text.trim_end().rsplit('@').next().unwrap_or_default()))
}

fn cache(image: &Image) -> PathBuf {
    image.home.join(UNPACKED).join("pulled")
}

/// Returns where [`provide`] has put the image.
pub(super) fn path(task: &Task, image: &Image) -> io::Result<PathBuf> {
    Ok(cache(image).join(cache_name(&pinned(task, image)?)?).join("image"))
}

pub(super) fn provide(task: &Task, image: &Image) -> io::Result<()> {
    with_progress(task, |report| fill_cache(task, image, report))
}

fn fill_cache(task: &Task, image: &Image, report: impl Fn(&str) -> io::Result<()>) -> io::Result<()> {
    let (registry, cache) = (Registry { task, home: &image.home }, cache(image));
    DirBuilder::new().recursive(true).mode(0o700).create(&cache)?;
    if task.is_substitute_home(&image.home) {
        crate::home::link(&image.home, task)?;
    }
    locked(&task.home.join(PINNED), true, || {
        if task.home.join(PINNED).try_exists()? {
            return Ok(());
        }
        report("asking the registry for the image's digest")?;
        let is_cached =
            |digest: &str| cache_name(digest).is_ok_and(|name| cache.join(name).join("image").exists());
        atomic_file::write(&task.home, PINNED, registry.pin(&image.path.to_string_lossy(), is_cached)? + "\n")
    })?;
    let address = pinned(task, image)?;
    let entry = cache.join(cache_name(&address)?);
    for other in fs::read_dir(&cache)? {
        let other = other?.path().with_extension("");
        if other != entry
            && let Err(e) = locked(&other, false, || evict(&other, task))
        {
            writeln!(
                File::from(crate::program::append_to(&task.stderr)?),
                "kosfs: cannot evict {}: {e}",
                other.display()
            )?;
        }
    }
    report("waiting for the download of the image")?;
    locked(&entry, true, || {
        let (layout, unpacked) = (entry.join("download"), entry.join("image"));
        if !unpacked.try_exists()? {
            ignore_not_found(fs::remove_dir_all(&entry))?;
            offer_layers(&cache, &layout)?;
            let done = registry
                .download(&address, &layout, |bytes| {
                    report(&format!("downloading the image: {} MB", bytes / 1_000_000))
                })
                .and_then(|()| report("unpacking the image"))
                .and_then(|()| {
                    unpack_once(&File::open(&layout)?, &File::open(layout.join(OCI_INDEX))?, &unpacked)
                })
                .and_then(|()| keep_layers(&layout, &entry.join(LAYERS)));
            done.or_else(|why| fs::remove_dir_all(&entry).and(Err(why)))?;
        }
        ignore_not_found(fs::remove_dir_all(layout))?;
        is_in_use(&entry, task)?;
        fs::write(entry.join("jobs").join(task.attempt.job.to_string()), "")
    })
}

/// Creates an OCI layout that has the layers of all cached images, so that only the others are downloaded.
fn offer_layers(cache: &Path, layout: &Path) -> io::Result<()> {
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    // Other jobs may be adding and removing entries.
    let entries = fs::read_dir(cache)?.flatten().flat_map(|entry| fs::read_dir(entry.path().join(LAYERS)));
    for layer in entries.flatten().flatten() {
        match fs::hard_link(layer.path(), blobs.join(layer.file_name())) {
            Err(e) if !matches!(e.kind(), io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound) => {
                return Err(e);
            }
            _ => {}
        }
    }
    Ok(())
}

/// Moves the layers of an image that has been verified into `dir`.
fn keep_layers(layout: &Path, dir: &Path) -> io::Result<()> {
    fs::create_dir(dir)?;
    for layer in layer_files(&File::open(layout)?)?.iter().map(|name| layout.join(name)) {
        // An image can have the same layer twice.
        ignore_not_found(fs::rename(&layer, dir.join(layer.file_name().unwrap_or_default())))?;
    }
    Ok(())
}

/// Forgets the finished jobs of an entry, and returns whether others remain.
fn is_in_use(entry: &Path, task: &Task) -> io::Result<bool> {
    fs::create_dir_all(entry.join("jobs"))?;
    let mut is_used = false;
    for job in fs::read_dir(entry.join("jobs"))? {
        let job = job?;
        // A job's `wait` file is empty until the job ends.
        match fs::metadata(task.home.with_file_name(job.file_name()).join("wait")) {
            Ok(wait) if wait.len() == 0 => is_used = true,
            Err(e) if e.kind() != io::ErrorKind::NotFound => is_used = true,
            _ => fs::remove_file(job.path())?,
        }
    }
    Ok(is_used)
}

/// Removes an entry if it is incomplete, or if no job has needed it for a week.
fn evict(entry: &Path, task: &Task) -> io::Result<()> {
    if entry.join("image").try_exists()? {
        let unused = fs::metadata(entry.join("jobs"))
            .and_then(|jobs| jobs.modified())
            .ok()
            .and_then(|time| time.elapsed().ok());
        if is_in_use(entry, task)? || unused < Some(UNUSED_MAX) {
            return Ok(());
        }
        // An interrupted removal must not leave a part that looks like the image.
        fs::rename(entry.join("image"), entry.join("evicted"))?;
    }
    ignore_not_found(fs::remove_dir_all(entry))
}

/// Runs `work` under the lock of `path`. Unless `waits` is set, does nothing if another task has the lock.
fn locked(path: &Path, waits: bool, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let path = path.with_extension("lock");
    loop {
        let acquire = || {
            let file = File::options().append(true).create(true).open(&path)?;
            match file.try_lock() {
                // The previous holder may have removed the file.
                Ok(()) => Ok((fs::metadata(&path)?.ino() == file.metadata()?.ino()).then_some(file)),
                Err(TryLockError::WouldBlock) => Ok(None),
                Err(TryLockError::Error(e)) => Err(e),
            }
        };
        match acquire() {
            Ok(Some(_lock)) => {
                let (done, removed) = (work(), fs::remove_file(&path));
                return done.and(removed);
            }
            Err(e)
                if !matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle)
                    || !path.with_file_name("").exists() =>
            {
                return Err(e);
            }
            _ if waits => std::thread::sleep(LOCK_POLL),
            _ => return Ok(()),
        }
    }
}
