//! Opens and reads files under the mount, and caches control files briefly. Symbolic links are never
//! followed, because the owner of a job or directory could use one to redirect a reader to any file.

use kos_types::limits::XATTR_VALUE_BYTES_MAX;
use kos_types::lock;
use kos_types::permits_everybody;
use kos_view::status::StatusFields;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, Stat, lgetxattr, openat, openat2, statat};
use rustix::io::Errno;
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The read limit for files that are read in full. It exceeds the size of any control file.
const BYTES_MAX: u64 = 8 << 20;
/// The cache is cleared when it exceeds this size. A limit is needed because each job search caches a
/// different path.
const CACHE_BYTES_MAX: usize = 16 << 20;
const CACHE_FILES_MAX: usize = 4096;
/// How long a control file is cached, so that the load on the mount does not grow with the number of viewers.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// How long files in `nodes/` are cached. They change slowly, and each read costs a request to the machine
/// concerned.
const NODE_FILE_TTL: Duration = Duration::from_secs(10);

/// One user's access to the mount, with a cache of the control files read for that user.
#[derive(Debug)]
pub(crate) struct MountAccess {
    pub(crate) mount: PathBuf,
    /// The authenticated user, or `None` for anonymous access.
    pub(crate) uid: Option<u32>,
    cache: Mutex<ControlFileCache>,
}

#[derive(Debug, Default)]
struct ControlFileCache {
    files: HashMap<String, (Instant, Arc<str>)>,
    /// The total number of bytes added to the cache since it was last cleared.
    bytes: usize,
}

impl MountAccess {
    pub(crate) fn new(mount: PathBuf, uid: Option<u32>) -> Self {
        Self { mount, uid, cache: Mutex::default() }
    }

    /// Opens a path beneath the mount point without following symbolic links. `mode` applies if the file is
    /// created.
    pub(crate) fn open_as(&self, path: impl AsRef<Path>, flags: OFlags, mode: u32) -> io::Result<File> {
        // Reopen the mount point on every call, because a retained descriptor would prevent unmounting.
        let root = openat(CWD, &self.mount, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let below = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let flags = flags | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = openat2(root, path.as_ref(), flags, Mode::from_raw_mode(mode), below)?;
        if self.uid.is_none() && rustix::process::geteuid().as_raw() == kos_types::NOBODY {
            self.check_public(path.as_ref())?;
        }
        Ok(file.into())
    }

    /// Fails unless every user may read `path`. Linux has checked only the permissions of `nobody`, and an owner can
    /// exclude a single user or group.
    fn check_public(&self, path: &Path) -> io::Result<()> {
        const READ: u8 = 4;
        const SEARCH: u8 = 1;
        let mut buffer = vec![0; XATTR_VALUE_BYTES_MAX];
        // The top-level entries and the control files belong to kosfs.
        let is_users = |path: &&Path| {
            path.iter().count() > 1 && !["sys", "nodes"].iter().any(|top| path.starts_with(top))
        };
        for (depth, entry) in
            path.ancestors().take_while(is_users).map(|entry| self.mount.join(entry)).enumerate()
        {
            let acl = match lgetxattr(&entry, "system.posix_acl_access", &mut buffer[..]) {
                Err(Errno::NODATA | Errno::OPNOTSUPP) => None,
                len => Some(&buffer[..len?]),
            };
            if !permits_everybody(
                entry.symlink_metadata()?.mode(),
                acl,
                if depth == 0 { READ } else { SEARCH },
            ) {
                return Err(Errno::ACCESS.into());
            }
        }
        Ok(())
    }

    pub(crate) fn open(&self, file: &str) -> io::Result<File> {
        self.open_as(file, OFlags::RDONLY, 0)
    }

    pub(crate) fn dir(&self, dir: &str) -> io::Result<MountDirectory> {
        self.open_as(dir, OFlags::RDONLY | OFlags::DIRECTORY, 0).map(MountDirectory)
    }

    /// Reads a control file, using cached contents if they are younger than `CACHE_TTL`.
    pub(crate) fn read(&self, file: &str) -> io::Result<Arc<str>> {
        self.read_cached(file, CACHE_TTL)
    }

    /// Reads a control file without using cached contents.
    pub(crate) fn read_uncached(&self, file: &str) -> io::Result<Arc<str>> {
        self.read_cached(file, Duration::ZERO)
    }

    /// Reads a control file that may not exist on older kosfs versions. Returns `None` if the file cannot be
    /// read, or if it contains an error message instead of data.
    pub(crate) fn read_optional(&self, file: &str) -> Option<Arc<str>> {
        self.read(file).ok().filter(|text| !text.starts_with("# ") && !text.starts_with("error"))
    }

    /// Reads a control file that contains a table. Returns no rows if the file is unavailable.
    pub(crate) fn rows(&self, file: &str) -> Vec<StatusFields> {
        self.read_optional(file).map(|text| StatusFields::rows(&text).collect()).unwrap_or_default()
    }

    /// Reads `nodes/NODE/FILE`. Returns an empty string on error.
    pub(crate) fn read_node_file(&self, node: &str, file: &str) -> Arc<str> {
        self.read_cached(&format!("nodes/{node}/{file}"), NODE_FILE_TTL).unwrap_or_default()
    }

    fn read_cached(&self, file: &str, ttl: Duration) -> io::Result<Arc<str>> {
        if let Some((at, text)) = lock(&self.cache).files.get(file)
            && at.elapsed() < ttl
        {
            return Ok(Arc::clone(text));
        }
        let text: Arc<str> = self.read_head(file, BYTES_MAX)?.into();
        let mut cache = lock(&self.cache);
        if cache.bytes > CACHE_BYTES_MAX || cache.files.len() >= CACHE_FILES_MAX {
            *cache = ControlFileCache::default();
        }
        cache.bytes += text.len();
        cache.files.insert(file.to_owned(), (Instant::now(), Arc::clone(&text)));
        Ok(text)
    }

    /// Lists the directory entries whose names are numbers, such as job IDs.
    pub(crate) fn numeric_entries(&self, dir: &str) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for name in self.dir(dir)?.names()? {
            numbers.extend(name?.to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        Ok(numbers)
    }

    /// Reads the first `max` bytes of a file as text.
    pub(crate) fn read_head(&self, file: &str, max: u64) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&bytes(&self.open(file)?, max)?).into_owned())
    }
}

/// Reads the last `max` bytes of an open file as text, and returns whether earlier bytes were skipped.
pub(crate) fn read_tail(mut file: &File, max: u64) -> io::Result<(String, bool)> {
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
pub(crate) struct MountDirectory(pub(crate) File);

impl MountDirectory {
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
