//! Opens and reads files under the mount, and caches control files briefly. Symbolic links are never
//! followed, because the owner of a job or directory could use one to redirect a reader to any file.

use kos_types::lock;
use kos_view::status::Status;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, Stat, openat, openat2, statat};
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The read limit for files that are read in full. It exceeds the size of any control file.
const BYTES_MAX: u64 = 8 << 20;
/// The cache is cleared when it exceeds this size. A limit is needed because each job search caches a
/// different path.
const KEPT_BYTES_MAX: usize = 16 << 20;
const KEPT_MAX: usize = 4096;
/// How long a control file is cached, so that the load on the mount does not grow with the number of viewers.
const FRESH: Duration = Duration::from_secs(1);
/// How long files in `nodes/` are cached. They change slowly, and each read costs a request to the machine
/// concerned.
const FRESH_OF_MACHINES: Duration = Duration::from_secs(10);

/// One user's access to the mount, with a cache of the control files read for that user.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) mount: PathBuf,
    /// The authenticated user, or `None` for anonymous access.
    pub(crate) uid: Option<u32>,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    files: HashMap<String, (Instant, Arc<str>)>,
    /// The total bytes inserted since the cache was last cleared.
    bytes: usize,
}

impl Source {
    pub(crate) fn new(mount: PathBuf, uid: Option<u32>) -> Self {
        Self { mount, uid, kept: Mutex::default() }
    }

    /// Opens a path beneath the mount point without following symbolic links. `mode` applies if the file is
    /// created.
    pub(crate) fn open_as(&self, path: impl AsRef<Path>, flags: OFlags, mode: u32) -> io::Result<File> {
        // Reopen the mount point on every call, because a retained descriptor would prevent unmounting.
        let root = openat(CWD, &self.mount, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let below = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let flags = flags | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        Ok(openat2(root, path.as_ref(), flags, Mode::from_raw_mode(mode), below)?.into())
    }

    pub(crate) fn open(&self, file: &str) -> io::Result<File> {
        self.open_as(file, OFlags::RDONLY, 0)
    }

    pub(crate) fn dir(&self, dir: &str) -> io::Result<Folder> {
        self.open_as(dir, OFlags::RDONLY | OFlags::DIRECTORY, 0).map(Folder)
    }

    /// Reads a control file, using cached contents if they are younger than `FRESH`.
    pub(crate) fn read(&self, file: &str) -> io::Result<Arc<str>> {
        self.read_within(file, FRESH)
    }

    /// Reads a control file without using cached contents.
    pub(crate) fn read_now(&self, file: &str) -> io::Result<Arc<str>> {
        self.read_within(file, Duration::ZERO)
    }

    /// Reads a control file that older versions lack. Returns `None` if the file cannot be read, or contains
    /// an error message instead of data.
    pub(crate) fn newer(&self, file: &str) -> Option<Arc<str>> {
        self.read(file).ok().filter(|text| !text.starts_with("# ") && !text.starts_with("error"))
    }

    /// Reads a control file that contains a table. Returns no rows if the file is unavailable.
    pub(crate) fn rows(&self, file: &str) -> Vec<Status> {
        self.newer(file).map(|text| Status::rows(&text).collect()).unwrap_or_default()
    }

    /// Reads `nodes/NODE/FILE`. Returns an empty string on error.
    pub(crate) fn machine(&self, node: &str, file: &str) -> Arc<str> {
        self.read_within(&format!("nodes/{node}/{file}"), FRESH_OF_MACHINES).unwrap_or_default()
    }

    fn read_within(&self, file: &str, fresh: Duration) -> io::Result<Arc<str>> {
        if let Some((at, text)) = lock(&self.kept).files.get(file)
            && at.elapsed() < fresh
        {
            return Ok(Arc::clone(text));
        }
        let text: Arc<str> = self.start_of(file, BYTES_MAX)?.into();
        let mut kept = lock(&self.kept);
        if kept.bytes > KEPT_BYTES_MAX || kept.files.len() >= KEPT_MAX {
            *kept = Kept::default();
        }
        kept.bytes += text.len();
        kept.files.insert(file.to_owned(), (Instant::now(), Arc::clone(&text)));
        Ok(text)
    }

    /// Lists the directory entries whose names are numbers, such as job IDs.
    pub(crate) fn numbers(&self, dir: &str) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for name in self.dir(dir)?.names()? {
            numbers.extend(name?.to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        Ok(numbers)
    }

    /// Reads the first `max` bytes of a file as text.
    pub(crate) fn start_of(&self, file: &str, max: u64) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&bytes(&self.open(file)?, max)?).into_owned())
    }

    /// Reads the last `max` bytes of a file as text, and returns whether earlier bytes were skipped.
    pub(crate) fn end_of(&self, file: &str, max: u64) -> io::Result<(String, bool)> {
        end_of(&self.open(file)?, max)
    }
}

/// Reads the last `max` bytes of an open file as text, and returns whether earlier bytes were skipped.
pub(crate) fn end_of(mut file: &File, max: u64) -> io::Result<(String, bool)> {
    let from = file.seek(SeekFrom::End(0))?.saturating_sub(max);
    file.seek(SeekFrom::Start(from))?;
    Ok((String::from_utf8_lossy(&bytes(file, max)?).into_owned(), from > 0))
}

/// Reads up to `max` bytes from the file's current position.
pub(crate) fn bytes(file: &File, max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// An open directory under the mount.
#[derive(Debug)]
pub(crate) struct Folder(pub(crate) File);

impl Folder {
    pub(crate) fn names(&self) -> io::Result<impl Iterator<Item = io::Result<OsString>> + use<>> {
        let names = Dir::read_from(&self.0)?;
        let names = names.map(|entry| Ok(OsString::from_vec(entry?.file_name().to_bytes().to_vec())));
        Ok(names.filter(|name| !matches!(name, Ok(name) if name == "." || name == "..")))
    }

    /// Returns the attributes of an entry, or `None` if it no longer exists.
    pub(crate) fn stat(&self, name: impl AsRef<Path>) -> io::Result<Option<Stat>> {
        match statat(&self.0, name.as_ref(), AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }
}
