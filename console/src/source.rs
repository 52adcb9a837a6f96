//! The files below the mount. No link is followed: who owns a job or a directory could lead a reader anywhere by one.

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

/// More than any of them has that is read whole.
const BYTES_MAX: u64 = 8 << 20;
/// What is remembered: searches make up names without end.
const KEPT_BYTES_MAX: usize = 16 << 20;
const KEPT_MAX: usize = 4096;
/// Whoever looks sees what is at most so old, however many look.
const FRESH: Duration = Duration::from_secs(1);
/// What a machine tells of itself changes slowly, and costs a question to that machine.
const FRESH_OF_MACHINES: Duration = Duration::from_secs(10);

/// A mount, as one reader sees it.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) mount: PathBuf,
    /// Who that is; none for everybody.
    pub(crate) uid: Option<u32>,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    files: HashMap<String, (Instant, Arc<str>)>,
    /// That were put there since it was empty.
    bytes: usize,
}

impl Source {
    pub(crate) fn new(mount: PathBuf, uid: Option<u32>) -> Self {
        Self { mount, uid, kept: Mutex::default() }
    }

    /// Opens what is below the mount; `mode` is for what is made.
    pub(crate) fn open_as(&self, path: impl AsRef<Path>, flags: OFlags, mode: u32) -> io::Result<File> {
        // Anew each time: who holds it keeps others from unmounting.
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

    /// A file that tells how something is, now or a moment ago.
    pub(crate) fn read(&self, file: &str) -> io::Result<Arc<str>> {
        self.read_within(file, FRESH)
    }

    /// The same, as it is now.
    pub(crate) fn read_now(&self, file: &str) -> io::Result<Arc<str>> {
        self.read_within(file, Duration::ZERO)
    }

    /// The same of one that earlier builds lack: none where it is not there, or says why it has nothing to tell.
    pub(crate) fn newer(&self, file: &str) -> Option<Arc<str>> {
        self.read(file).ok().filter(|text| !text.starts_with("# ") && !text.starts_with("error"))
    }

    /// The rows of such a table.
    pub(crate) fn rows(&self, file: &str) -> Vec<Status> {
        self.newer(file).map(|text| Status::rows(&text).collect()).unwrap_or_default()
    }

    /// A file in `nodes/`; nothing where it cannot be read.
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

    /// What is in a directory of numbers.
    pub(crate) fn numbers(&self, dir: &str) -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for name in self.dir(dir)?.names()? {
            numbers.extend(name?.to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        Ok(numbers)
    }

    /// The first bytes of a file, as text.
    pub(crate) fn start_of(&self, file: &str, max: u64) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&bytes(&self.open(file)?, max)?).into_owned())
    }

    /// The last bytes of a file, as text, and whether there is more before them.
    pub(crate) fn end_of(&self, file: &str, max: u64) -> io::Result<(String, bool)> {
        end_of(&self.open(file)?, max)
    }
}

/// The same of any file.
pub(crate) fn end_of(mut file: &File, max: u64) -> io::Result<(String, bool)> {
    let from = file.seek(SeekFrom::End(0))?.saturating_sub(max);
    file.seek(SeekFrom::Start(from))?;
    Ok((String::from_utf8_lossy(&bytes(file, max)?).into_owned(), from > 0))
}

/// The next bytes of a file.
pub(crate) fn bytes(file: &File, max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// A directory that is open.
#[derive(Debug)]
pub(crate) struct Folder(pub(crate) File);

impl Folder {
    pub(crate) fn names(&self) -> io::Result<impl Iterator<Item = io::Result<OsString>> + use<>> {
        let names = Dir::read_from(&self.0)?;
        let names = names.map(|entry| Ok(OsString::from_vec(entry?.file_name().to_bytes().to_vec())));
        Ok(names.filter(|name| !matches!(name, Ok(name) if name == "." || name == "..")))
    }

    /// None for what was removed meanwhile.
    pub(crate) fn stat(&self, name: impl AsRef<Path>) -> io::Result<Option<Stat>> {
        match statat(&self.0, name.as_ref(), AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }
}
