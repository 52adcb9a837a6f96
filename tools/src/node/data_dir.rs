//! Recognizes, creates and locks data directories, and accesses the small files through which `kos` and the
//! daemon communicate. The daemon's metadata and shards are never read here.

use crate::cli::{DataDirArgs, Failure, Outcome};
use crate::node::encryption::{is_locked, locked_failure};
use crate::process::daemon::RunFile;
use std::ffi::OsString;
use std::fs::{File, Metadata, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kos_rpc::disks::{LIST, LOCK, PRIMARY_LINK};
use kos_rpc::{Disks, first_dir};
use kos_types::{ignore_not_found, make_dir};

pub(crate) use kos_rpc::cluster_files::MARKER;
pub(crate) const LOGS: &str = "log";
pub(crate) const CREATED_MOUNT_DIR: &str = "made-mount-dir";
pub(crate) const PROTECTED_MOUNT_DIR: &str = "closed-mount-dir";
/// The suffix of temporary files that are still being written.
const TEMP_SUFFIX: &str = ".new";
const MARKER_TEXT: &str = "kosfs state, format 1\n";
/// The directory that mkfs creates on a new disk. A data directory counts as empty if this is its only entry.
pub(crate) const LOST_FOUND: &str = "lost+found";

/// How long to wait for the data directory's lock. This exceeds the time for which `kos up` or `kos down`
/// normally holds it.
const LOCK_WAIT: Duration = Duration::from_secs(150);
const LOG_TAIL_BYTES: u64 = 16 << 10;
const LOG_TAIL_LINES: usize = 15;

#[derive(Debug, Clone)]
pub(crate) struct DataDir {
    /// The path as the user wrote it, which is passed to the daemon.
    pub(crate) given: PathBuf,
    /// The absolute path, with symbolic links resolved as far as the path exists.
    pub(crate) path: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataDirCondition {
    Missing,
    Empty,
    Initialized,
}

impl DataDir {
    pub(crate) fn resolve(given: &Path) -> io::Result<Self> {
        let path = first_dir::canonical(&std::path::absolute(given)?);
        Ok(Self { given: given.to_path_buf(), path })
    }

    /// Returns all data directories from the command line, in order.
    pub(crate) fn all(args: &DataDirArgs) -> Outcome<Vec<Self>> {
        let (count, max) = (args.states.len(), kos_types::limits::SHARD_DIRS_MAX);
        if count > max {
            return Err(Failure::new(format!("{count} data directories were given; the limit is {max}")));
        }
        let at = |given: &PathBuf| Self::resolve(given).map_err(|error| Failure::io("find", given, &error));
        args.states.iter().map(at).collect()
    }

    /// Returns the node's primary data directory. That directory identifies the node and contains the list of
    /// its other disks.
    ///
    /// The first `--state` argument is normally the primary directory. If it is one of the other disks
    /// instead, the primary directory's path is read from that disk.
    pub(crate) fn primary(args: &DataDirArgs) -> Outcome<Self> {
        let states = Self::all(args)?;
        let Some(state) = states.into_iter().next() else { return Err(Failure::new("no --state given")) };
        let state = state.current()?;
        match state.belongs_to()? {
            Some(primary) => Self::resolve(&primary).map_err(|error| Failure::io("find", &primary, &error)),
            None => Ok(state),
        }
    }

    /// Returns the directory that has replaced this one as the first data directory, or otherwise this one.
    pub(crate) fn current(&self) -> Outcome<Self> {
        self.or_other(&first_dir::current(&self.path))
    }

    /// Returns the directory at `path`. If that is this directory, it keeps the path that the user wrote.
    pub(crate) fn or_other(&self, path: &Path) -> Outcome<Self> {
        if path == self.path {
            return Ok(self.clone());
        }
        Self::resolve(path).map_err(|error| Failure::io("find", path, &error))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(crate) fn status_file(&self) -> PathBuf {
        self.file("status.json")
    }

    /// Classifies the directory as missing, empty, or initialized by kosfs. Fails if it contains unrelated
    /// files, has an unknown format, or is encrypted and locked.
    pub(crate) fn condition(&self) -> Outcome<DataDirCondition> {
        let failed = |error: io::Error| Failure::io("read the data directory", &self.path, &error);
        let entries = match std::fs::read_dir(&self.path) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(DataDirCondition::Missing),
            Err(error) => return Err(failed(error)),
        };
        if is_locked(&self.path)? {
            return Err(locked_failure(&self.path));
        }
        match std::fs::read_to_string(self.file(MARKER)) {
            Ok(text) if text == MARKER_TEXT => return Ok(DataDirCondition::Initialized),
            Ok(text) => {
                let (dir, text) = (self.path.display(), text.trim_end());
                return Err(Failure::new(format!(
                    "{dir} has the format {text:?}, which this version cannot read; use the kosfs version \
                     that wrote it"
                )));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
        }
        for entry in entries {
            let name = entry.map_err(failed)?.file_name();
            // Ignore the temporary version of the file that marks a kosfs data directory. Another `kos up` is
            // still writing that file, or was interrupted while doing so.
            let temporary =
                name.to_str().is_some_and(|name| name.starts_with(MARKER) && name.ends_with(TEMP_SUFFIX));
            if name != LOST_FOUND && !temporary {
                if self.file(MARKER).exists() {
                    // A concurrent `kos up` has just initialized the directory, so examine it again.
                    return self.condition();
                }
                return Err(Failure::new(format!(
                    "{} is not empty and is not a kosfs data directory (it holds {name:?}); choose an \
                     empty directory with --state",
                    self.path.display()
                )));
            }
        }
        Ok(DataDirCondition::Empty)
    }

    /// Creates the directory if necessary and writes the kosfs marker file. The directory becomes private to its
    /// owner, because it will hold raw file data.
    pub(crate) fn create(&mut self) -> Outcome<()> {
        let created = make_dir(&self.path).and_then(|()| {
            self.path = self.path.canonicalize()?;
            kos_rpc::disks::make_private(&self.path)?;
            self.write(MARKER, MARKER_TEXT.as_bytes())
        });
        created.map_err(|error| Failure::io("create the data directory", &self.path, &error))
    }

    /// Whether the directory is not initialized, but has a shard directory that holds nothing but its lock file.
    pub(crate) fn has_only_lock_file(&self) -> bool {
        let shards = self.path.join("shards/0");
        !self.file(MARKER).exists()
            && shards.join("lock").exists()
            && shards.read_dir().is_ok_and(|entries| entries.count() == 1)
    }

    /// Writes a small file atomically and durably.
    pub(crate) fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        // The temporary name includes the PID, so that one process cannot rename a file that another is still
        // writing.
        let temporary = self.file(&format!("{name}.{}{TEMP_SUFFIX}", std::process::id()));
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        std::fs::rename(&temporary, self.file(name))?;
        File::open(&self.path)?.sync_all()
    }

    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match std::fs::read(self.file(name)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    pub(crate) fn remove(&self, name: &str) -> io::Result<()> {
        ignore_not_found(std::fs::remove_file(self.file(name)))
    }

    /// Locks the data directory against other `kos` commands until the returned file is dropped.
    pub(crate) fn lock(&self) -> Outcome<File> {
        let path = self.file(LOCK);
        let failed = |error: io::Error| Failure::io("lock", &path, &error);
        let start = Instant::now();
        let mut has_reported = false;
        loop {
            let file =
                File::options().create(true).truncate(false).write(true).open(&path).map_err(failed)?;
            match file.try_lock() {
                // Check that the locked file is still the file at `path`, and retry if not. `kos down --wipe`
                // may have deleted it after it was opened.
                Ok(()) if same_file(&file.metadata().map_err(failed)?, &path) => return Ok(file),
                Ok(()) => continue,
                Err(TryLockError::WouldBlock) if start.elapsed() < LOCK_WAIT => {}
                Err(TryLockError::WouldBlock) => {
                    return Err(Failure::new(format!(
                        "another kos command has locked {}; wait for it to finish",
                        path.display()
                    )));
                }
                Err(TryLockError::Error(error)) => return Err(failed(error)),
            }
            if !has_reported && start.elapsed() > Duration::from_secs(1) {
                crate::cli::print_line("waiting for another `kos up` or `kos down` to finish");
                has_reported = true;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Reads the daemon's `run.json`. A file that cannot be parsed, as after a crash, counts as missing.
    pub(crate) fn run_file(&self) -> io::Result<Option<RunFile>> {
        Ok(self.read("run.json")?.and_then(|json| RunFile::parse(&json).ok()))
    }

    pub(crate) fn remove_run_file(&self) -> io::Result<()> {
        self.remove("run.json")
    }

    /// Tells the supervisor which binary to upgrade the daemon to.
    pub(crate) fn set_upgrade_binary(&self, program: &Path) -> io::Result<()> {
        self.write("upgrade", program.as_os_str().as_bytes())
    }

    /// Records whether the user accepts losing metadata. If so, the next daemon starts even if its metadata
    /// is damaged, and discards the unreadable parts.
    pub(crate) fn accept_loss(&self, accepts: bool) -> io::Result<()> {
        if accepts { self.write("accept-loss", b"") } else { self.remove("accept-loss") }
    }

    /// Returns the mount point if `kos up` created it.
    pub(crate) fn created_mount_dir(&self) -> io::Result<Option<PathBuf>> {
        Ok(self.read(CREATED_MOUNT_DIR)?.map(|text| lines(&text).into_iter().next().unwrap_or_default()))
    }

    pub(crate) fn record_created_mount_dir(&self, dir: &Path) -> io::Result<()> {
        self.write(CREATED_MOUNT_DIR, dir.as_os_str().as_bytes())
    }

    pub(crate) fn forget_created_mount_dir(&self) -> io::Result<()> {
        self.remove(CREATED_MOUNT_DIR)
    }

    /// Returns the mount point that `kos up` write-protected, along with its original permissions. Returns
    /// `None` if `kos up` created the directory itself, because permissions are saved only for a directory
    /// that already existed.
    pub(crate) fn protected_mount_dir(&self) -> io::Result<Option<(PathBuf, u32)>> {
        let text = self.read(PROTECTED_MOUNT_DIR)?;
        Ok(text.and_then(|text| match &lines(&text)[..] {
            [mode, dir] => Some((dir.clone(), u32::from_str_radix(mode.to_str()?, 8).ok()?)),
            _ => None,
        }))
    }

    pub(crate) fn record_protected_mount_dir(&self, dir: &Path, mode: u32) -> io::Result<()> {
        let mode = format!("{mode:o}\n");
        self.write(PROTECTED_MOUNT_DIR, &[mode.as_bytes(), dir.as_os_str().as_bytes()].concat())
    }

    pub(crate) fn forget_protected_mount_dir(&self) -> io::Result<()> {
        self.remove(PROTECTED_MOUNT_DIR)
    }

    /// Returns the node's list of data directories, with this one first. Returns `None` before the node's
    /// first start.
    pub(crate) fn disks(&self) -> Outcome<Option<Disks>> {
        Disks::read(&self.path).map_err(|error| Failure::io("read", &self.file(LIST), &error))
    }

    /// Returns the paths of the node's data directories.
    pub(crate) fn disk_paths(&self) -> Outcome<Vec<PathBuf>> {
        Ok(self.disks()?.map_or_else(Vec::new, |disks| disks.dirs()))
    }

    /// Returns whether a node was ever started in this directory.
    pub(crate) fn has_node(&self) -> bool {
        self.file(LIST).exists()
    }

    /// If this is an additional data directory, returns the primary data directory of its node.
    pub(crate) fn belongs_to(&self) -> Outcome<Option<PathBuf>> {
        Ok(self.primary_and_disks()?.map(|(primary, _)| primary))
    }

    /// If this directory is one of a node's additional disks, returns the path of the node's primary data
    /// directory. Also returns the list of the node's disks, from the copy that is stored in this directory.
    pub(crate) fn primary_and_disks(&self) -> Outcome<Option<(PathBuf, Option<Disks>)>> {
        Disks::read_secondary(&self.path)
            .map_err(|error| Failure::io("read", &self.file(PRIMARY_LINK), &error))
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.path.join("log/fabricd.log")
    }

    /// Opens the daemon's log for appending, and returns it with its current length.
    pub(crate) fn open_log(&self) -> io::Result<(File, u64)> {
        std::fs::create_dir_all(self.path.join(LOGS))?;
        let log = File::options().create(true).append(true).open(self.log_file())?;
        let end = log.metadata()?.len();
        Ok((log, end))
    }

    /// Returns the current length of the daemon's log.
    pub(crate) fn log_end(&self) -> u64 {
        std::fs::metadata(self.log_file()).map_or(0, |log| log.len())
    }

    /// Returns the last lines of the daemon's log, indented for use in an error message. Text before the
    /// given byte offset is ignored. The result is empty if no lines remain.
    pub(crate) fn log_tail(&self, from: u64) -> String {
        let Ok(bytes) = read_end(&self.log_file(), from) else { return String::new() };
        tail_lines(&String::from_utf8_lossy(&bytes), LOG_TAIL_LINES)
    }
}

fn same_file(held: &Metadata, path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|found| (found.dev(), found.ino()) == (held.dev(), held.ino()))
}

fn lines(text: &[u8]) -> Vec<PathBuf> {
    let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| OsString::from_vec(line.to_vec()).into()).collect()
}

fn read_end(path: &Path, from: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let start = from.max(file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES));
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn tail_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let start = lines.len().saturating_sub(count);
    lines[start..].iter().map(|line| format!("\n  | {line}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_of_a_log_is_its_last_lines() {
        assert_eq!(tail_lines("", 2), "");
        assert_eq!(tail_lines("a\nb\nc\n", 2), "\n  | b\n  | c");
        assert_eq!(tail_lines("a", 2), "\n  | a");
    }

    #[test]
    fn paths_are_parsed_one_per_line() {
        assert_eq!(lines(b"/a b\n/c\n"), [PathBuf::from("/a b"), PathBuf::from("/c")]);
        assert!(lines(b"").is_empty());
    }

    #[test]
    fn directory_with_unrelated_files_is_refused() {
        let Ok(state) = DataDir::resolve(Path::new("/proc/self")) else { panic!("no /proc/self") };
        let Err(failure) = state.condition() else { panic!("taken as ours") };
        assert!(
            failure.message.contains("is not empty and is not a kosfs data directory"),
            "{}",
            failure.message
        );
        let Ok(missing) = DataDir::resolve(Path::new("/no-such-dir/kosfs")) else { panic!("no path") };
        assert!(matches!(missing.condition(), Ok(DataDirCondition::Missing)));
    }
}
