//! The list of a node's data directories, normally one per disk, and the IDs of the shard directories inside
//! them.
//!
//! The first data directory, called the primary, stores the authoritative list. Every other data directory
//! stores the primary's path and a duplicate of the list. The module `first_dir` lets one of them replace the primary.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kos_types::limits::SHARD_DIRS_MAX;
use kos_types::{atomic_file, disk_probe, ignore_not_found};

use crate::statedir::cluster_files::MARKER;

/// The lock file in the primary data directory. It is held while starting or stopping the node, or changing
/// the disk list.
pub const LOCK: &str = "up.lock";
/// The file in the primary data directory that stores the disk list.
pub const LIST: &str = "states";
/// The file in each secondary data directory that stores the primary's path and a duplicate of the disk list.
pub const PRIMARY_LINK: &str = "first-state";
/// The file in each secondary data directory that holds a copy of the node's identity.
pub(super) const IDENTITY_COPY: &str = "first-files";
/// The number of shard directories on a node that has only one disk. With the default erasure code, each
/// shard of a stripe then gets its own directory.
const SINGLE_DISK_SHARD_DIRS: usize = 6;

/// Closes a data directory to other users, who could otherwise read the metadata and the shards. This also disables
/// the entries of an ACL.
///
/// # Errors
/// If the directory is open to others and its mode cannot be changed.
pub fn make_private(dir: &Path) -> io::Result<()> {
    let mode = fs::metadata(dir)?.permissions().mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o077))
        .map_err(|e| io::Error::new(e.kind(), format!("cannot close {} to other users: {e}", dir.display())))
}
/// The first word of a disk list file in the extended format. That format stores shard directory IDs and a
/// drain flag for each disk. A new file uses a simpler format, with only paths. It switches to the extended
/// format when a disk is first added or drained.
const CHANGES: &str = "changes";
const DRAINING: &str = "leaves";
const REMOVED: &str = "-";

/// One data directory of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub dir: PathBuf,
    /// The IDs of this disk's shard directories. The first ID belongs to `shards/0`, the second to
    /// `shards/1`, and so on. IDs are unique across the node's disks. Empty once the disk has been removed.
    pub shard_dirs: Vec<usize>,
    /// True while the disk's data is being moved to other disks.
    pub is_draining: bool,
}

impl Disk {
    /// Whether the disk has been removed from the node.
    #[must_use]
    pub const fn is_removed(&self) -> bool {
        self.shard_dirs.is_empty()
    }

    /// Whether the disk accepts new shards.
    #[must_use]
    pub const fn is_active(&self) -> bool {
        !self.is_removed() && !self.is_draining
    }

    /// Returns the ID and path of each shard directory on this disk.
    pub fn shard_dirs(&self) -> impl Iterator<Item = (usize, PathBuf)> {
        let shards = self.dir.join("shards");
        self.shard_dirs.iter().enumerate().map(move |(nth, &number)| (number, shards.join(nth.to_string())))
    }
}

/// All data directories of a node, starting with the primary.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Disks {
    /// The number of times that the list has been modified.
    version: u64,
    all: Vec<Disk>,
}

impl Disks {
    /// Builds the initial disk list of a node from its data directories.
    #[must_use]
    pub fn initial(dirs: &[PathBuf]) -> Self {
        let disk = |(nth, dir): (usize, &PathBuf)| {
            let shard_dirs = if dirs.len() == 1 { (0..SINGLE_DISK_SHARD_DIRS).collect() } else { vec![nth] };
            Disk { dir: dir.clone(), shard_dirs, is_draining: false }
        };
        Self { version: 0, all: dirs.iter().enumerate().map(disk).collect() }
    }

    /// Returns the node's disks. The `given` argument lists the data directories with which the daemon was
    /// started, and normally those are the disks. If a disk has ever been added or drained, the list stored
    /// in the primary data directory is used instead.
    ///
    /// # Errors
    /// If the stored list cannot be read.
    pub fn load(given: &[PathBuf]) -> io::Result<Self> {
        let Some(primary) = given.first() else { return Ok(Self::default()) };
        let listed = Self::read(primary)?.filter(|list| list.version > 0);
        Ok(listed.map_or_else(|| Self::initial(given), |list| list.with_primary(primary)))
    }

    /// Reads the disk list from a primary data directory. Returns `None` if the directory has no list.
    ///
    /// # Errors
    /// If the list cannot be read.
    pub fn read(primary: &Path) -> io::Result<Option<Self>> {
        let Some(text) = read(&primary.join(LIST))? else { return Ok(None) };
        Ok(Some(Self::parse(&text)?).filter(|list| !list.all.is_empty()))
    }

    /// Replaces the stored path of the primary data directory. The stored path can differ from the current
    /// one if the directory was moved, or if several paths lead to it.
    #[must_use]
    pub fn with_primary(mut self, primary: &Path) -> Self {
        primary.clone_into(&mut self.all[0].dir);
        self
    }

    /// Reads the file in which a secondary data directory records the path of the node's primary data
    /// directory. Returns that path. Also returns the file's copy of the disk list, if there is one.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read_secondary(other: &Path) -> io::Result<Option<(PathBuf, Option<Self>)>> {
        let Some(text) = read(&other.join(PRIMARY_LINK))? else { return Ok(None) };
        let end = text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len());
        let (primary, list) = text.split_at(end);
        let list = Self::parse(list)?;
        Ok((!primary.is_empty()).then(|| (path(primary), Some(list).filter(|list| !list.all.is_empty()))))
    }

    fn parse(text: &[u8]) -> io::Result<Self> {
        let mut lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).peekable();
        let unknown = |line: &[u8]| {
            let what = format!("{:?} was written by another version of kosfs", String::from_utf8_lossy(line));
            io::Error::new(io::ErrorKind::InvalidData, what)
        };
        let changes = lines.peek().and_then(|line| str::from_utf8(line).ok()?.strip_prefix(CHANGES));
        let Some(changes) = changes else {
            return Ok(Self::initial(&lines.map(path).collect::<Vec<_>>()));
        };
        let changes = changes.trim().parse().map_err(|_| unknown(changes.as_bytes()))?;
        let all = lines
            .skip(1)
            .map(|line| parse_disk(line).ok_or_else(|| unknown(line)))
            .collect::<io::Result<_>>()?;
        Ok(Self { version: changes, all })
    }

    /// Returns the canonical path of the primary data directory, which is the form that stored lists use.
    fn primary(&self) -> PathBuf {
        self.first().canonicalize().unwrap_or_else(|_| self.first().to_owned())
    }

    fn text(&self) -> Vec<u8> {
        let (mut lines, primary) = (Vec::new(), self.primary());
        if self.version > 0 {
            lines.push(format!("{CHANGES} {}", self.version).into_bytes());
        }
        for (nth, Disk { dir, shard_dirs, is_draining }) in self.all.iter().enumerate() {
            let mut line = Vec::new();
            if self.version > 0 {
                let numbers: Vec<_> = shard_dirs.iter().map(ToString::to_string).collect();
                let numbers = if numbers.is_empty() { REMOVED.to_owned() } else { numbers.join(",") };
                line.extend(format!("{numbers}{} ", if *is_draining { " leaves" } else { "" }).into_bytes());
            }
            line.extend(if nth == 0 { &primary } else { dir }.as_os_str().as_bytes());
            lines.push(line);
        }
        lines.join(&b'\n')
    }

    /// Writes the list to the primary data directory, which puts it into effect.
    ///
    /// # Errors
    /// If the list cannot be written.
    pub fn write(&self) -> io::Result<()> {
        atomic_file::write(&self.primary(), LIST, self.text())
    }

    /// Writes a copy of the disk list to a secondary data directory. A missed update is harmless: each copy
    /// has a version number, and the list with the higher version wins.
    ///
    /// # Errors
    /// If the list cannot be written.
    pub fn write_secondary(&self, other: &Path) -> io::Result<()> {
        // Skip the disk if its marker file is missing, which means that the disk is not mounted.
        if !other.join(MARKER).exists() {
            return Ok(());
        }
        atomic_file::write(
            other,
            PRIMARY_LINK,
            [self.primary().as_os_str().as_bytes(), &self.text()].join(&b'\n'),
        )
    }

    /// Returns the number of times that the list has been modified.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Returns all disks, including removed disks.
    #[must_use]
    pub fn all(&self) -> &[Disk] {
        &self.all
    }

    /// Returns the path of the primary data directory, as the list stores it.
    #[must_use]
    pub fn first(&self) -> &Path {
        self.all.first().map_or_else(|| Path::new(""), |disk| &disk.dir)
    }

    /// Returns the list in which `dir` is the primary data directory, with a version that is higher by `step`.
    pub(super) fn with_first(&self, dir: &Path, step: u64) -> Self {
        let mut all = self.all.clone();
        all.sort_by_key(|disk| disk.dir != dir);
        Self { version: self.version + step, all }
    }

    /// Returns the path of the primary, followed by those of the other active disks and of the draining disks.
    #[must_use]
    pub fn dirs(&self) -> Vec<PathBuf> {
        let (active, draining): (Vec<_>, Vec<_>) = self.secondaries().partition(|disk| disk.is_active());
        self.all.first().into_iter().chain(active).chain(draining).map(|disk| disk.dir.clone()).collect()
    }

    /// Returns all disks except the primary and removed disks.
    pub fn secondaries(&self) -> impl Iterator<Item = &Disk> + Clone {
        self.all.iter().skip(1).filter(|disk| !disk.is_removed())
    }

    #[must_use]
    pub fn find(&self, dir: &Path) -> Option<&Disk> {
        self.all.iter().find(|disk| disk.dir == dir)
    }

    /// Adds a disk to the node. If the disk is currently being drained, cancels the drain instead. Returns
    /// false if the node already has the maximum number of shard directories.
    #[must_use]
    pub fn add(&mut self, dir: &Path) -> bool {
        let free = self.unused_ids().next();
        let has_shard_dir = self.find(dir).is_some_and(|disk| !disk.is_removed());
        if has_shard_dir || free.is_some() {
            self.update(dir, |disk| {
                disk.is_draining = false;
                disk.shard_dirs.extend(free.filter(|_| !has_shard_dir));
            });
        }
        has_shard_dir || free.is_some()
    }

    /// Marks a disk as draining, so that its data moves to the other disks.
    pub fn start_drain(&mut self, dir: &Path) {
        self.update(dir, |disk| disk.is_draining = !disk.is_removed());
        let mut free: Vec<_> = self.unused_ids().collect();
        let mut used = self.all.iter_mut().filter(|disk| disk.is_active());
        // If only one active disk remains, give it six shard directories. It can then hold all shards of a
        // stripe, so a corrupted shard can still be repaired from the other shards.
        if let (Some(only), None) = (used.next(), used.next()) {
            free.truncate(SINGLE_DISK_SHARD_DIRS.saturating_sub(only.shard_dirs.len()));
            only.shard_dirs.append(&mut free);
        }
    }

    /// Marks a fully drained disk as removed.
    pub fn mark_removed(&mut self, dir: &Path) {
        self.update(dir, |disk| (disk.is_draining, disk.shard_dirs) = (false, Vec::new()));
        // Removed disks are listed only as information for users and scripts, so the oldest entries can be
        // dropped.
        while self.all.iter().filter(|disk| disk.is_removed()).count() > SHARD_DIRS_MAX {
            let oldest = self.all.iter().position(Disk::is_removed);
            oldest.into_iter().for_each(|oldest| drop(self.all.remove(oldest)));
        }
    }

    fn update(&mut self, dir: &Path, change: impl FnOnce(&mut Disk)) {
        let found = self.all.iter().position(|disk| disk.dir == dir).unwrap_or_else(|| {
            self.all.push(Disk { dir: dir.to_owned(), shard_dirs: Vec::new(), is_draining: false });
            self.all.len() - 1
        });
        change(&mut self.all[found]);
        self.version += 1;
    }

    /// Returns the unused shard directory IDs.
    fn unused_ids(&self) -> impl Iterator<Item = usize> + use<> {
        let taken: BTreeSet<usize> =
            self.all.iter().flat_map(|disk| disk.shard_dirs.iter().copied()).collect();
        (0..SHARD_DIRS_MAX).filter(move |number| !taken.contains(number))
    }
}

/// Deletes a node's files from `dir`, a data directory that the node no longer uses. `primary` is the node's
/// primary data directory. The files that identify the directory's owner are deleted last, so that an
/// interrupted call can be repeated.
///
/// # Errors
/// If a file cannot be deleted.
pub fn clear(dir: &Path, primary: &Path) -> io::Result<()> {
    let is_owned = |(link, _): (PathBuf, _)| Some(link.canonicalize().ok()? == primary.canonicalize().ok()?);
    // Delete nothing unless the directory still belongs to this node. The disk may have been detached, or
    // given to another node.
    if Disks::read_secondary(dir)?.and_then(is_owned) != Some(true) {
        return Ok(());
    }
    let names = ["shards", "meta", "meta.damaged", IDENTITY_COPY, disk_probe::FILE];
    // These are left if the directory was once the primary.
    let former = [LOCK, "ram", "log", "backups", "index.damaged"];
    names.iter().chain(&former).try_for_each(|name| remove_entry(&dir.join(name)))?;
    [PRIMARY_LINK, MARKER].iter().try_for_each(|name| ignore_not_found(fs::remove_file(dir.join(name))))?;
    fs::File::open(dir)?.sync_all()
}

/// Deletes a file or a directory tree, if it exists.
pub(super) fn remove_entry(path: &Path) -> io::Result<()> {
    let is_dir = path.symlink_metadata().is_ok_and(|found| found.is_dir());
    ignore_not_found(if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) })
}

fn read(file: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(file) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        read => read.map(Some),
    }
}

fn path(line: &[u8]) -> PathBuf {
    OsString::from_vec(line.to_vec()).into()
}

/// Parses one disk's line in the disk list file. The line holds the shard directory IDs, an optional drain
/// flag and the path. This format is used once a disk has been added or drained.
fn parse_disk(line: &[u8]) -> Option<Disk> {
    let (words, dir) = line.split_at(line.iter().position(|byte| *byte == b'/')?);
    let mut words = str::from_utf8(words).ok()?.split_whitespace();
    let shard_dirs = match words.next()? {
        REMOVED => Vec::new(),
        numbers => numbers.split(',').map(|number| number.parse().ok()).collect::<Option<_>>()?,
    };
    let is_draining = words
        .next()
        .map(|word| (word == DRAINING).then_some(()))
        .map_or(Some(false), |is| is.map(|()| true))?;
    (words.next().is_none() && shard_dirs.iter().all(|&id| id < SHARD_DIRS_MAX)).then(|| Disk {
        dir: path(dir),
        shard_dirs,
        is_draining,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dirs(names: &[&str]) -> Vec<PathBuf> {
        names.iter().map(PathBuf::from).collect()
    }

    fn shard_dirs(disks: &Disks) -> Vec<(usize, String)> {
        let all = disks.all().iter().flat_map(Disk::shard_dirs);
        all.map(|(number, dir)| (number, dir.display().to_string())).collect()
    }

    #[test]
    fn disk_list_round_trips_in_both_formats() {
        let begun = Disks::initial(&dirs(&["/a", "/b c"]));
        assert_eq!(begun.text(), b"/a\n/b c");
        assert_eq!(shard_dirs(&begun), [(0, "/a/shards/0".into()), (1, "/b c/shards/0".into())]);
        let mut disks = Disks::initial(&dirs(&["/a"]));
        assert!(disks.add(Path::new("/b c")) && disks.add(Path::new("/d")));
        disks.start_drain(Path::new("/b c"));
        disks.mark_removed(Path::new("/d"));
        assert_eq!(disks.text(), b"changes 4\n0,1,2,3,4,5 /a\n6 leaves /b c\n- /d");
        for disks in [begun, disks] {
            assert_eq!(Disks::parse(&disks.text()).expect("reads"), disks);
        }
        for wrong in ["changes x\n0 /a", "changes 1\n32 /a", "changes 1\n0 stays /a", "changes 1\n/a"] {
            assert!(Disks::parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn shard_dir_ids_are_reused_only_after_removal() {
        let mut disks = Disks::initial(&dirs(&["/a", "/b"]));
        assert!(disks.add(Path::new("/c")));
        disks.start_drain(Path::new("/b"));
        assert!(disks.add(Path::new("/d")));
        assert_eq!(disks.dirs(), dirs(&["/a", "/c", "/d", "/b"]));
        disks.mark_removed(Path::new("/b"));
        assert!(disks.add(Path::new("/e")));
        assert_eq!(disks.find(Path::new("/e")).map(|disk| &disk.shard_dirs[..]), Some(&[1][..]));
        assert!(disks.add(Path::new("/b")) && disks.find(Path::new("/b")).is_some_and(Disk::is_active));
    }

    #[test]
    fn last_active_disk_gets_six_shard_dirs() {
        let mut disks = Disks::initial(&dirs(&["/a", "/b"]));
        disks.start_drain(Path::new("/b"));
        assert_eq!(
            disks.find(Path::new("/a")).map(|disk| &disk.shard_dirs[..]),
            Some(&[0, 2, 3, 4, 5, 6][..])
        );
        assert_eq!(shard_dirs(&disks)[5].1, "/a/shards/5");
    }

    #[test]
    fn shard_dirs_are_bounded() {
        let mut disks = Disks::initial(&dirs(&["/0"]));
        let added = (1..40).take_while(|disk| disks.add(Path::new(&format!("/{disk}")))).count();
        assert_eq!(added, SHARD_DIRS_MAX - SINGLE_DISK_SHARD_DIRS);
        disks.start_drain(Path::new("/3"));
        assert!(disks.add(Path::new("/3")), "a draining disk keeps its shard directory");
        for disk in 1..=added {
            disks.start_drain(Path::new(&format!("/{disk}")));
            disks.mark_removed(Path::new(&format!("/{disk}")));
        }
        assert_eq!(disks.dirs(), dirs(&["/0"]));
    }

    #[test]
    fn clear_deletes_only_own_files() {
        let root = tempfile::tempdir().expect("a directory");
        let [primary, dir] = ["first", "dir"].map(|name| root.path().join(name));
        fs::create_dir(&primary).expect("makes");
        atomic_file::write(&dir.join("meta"), "x", "").expect("writes");
        let link = |primary: &Path| {
            atomic_file::write(&dir, PRIMARY_LINK, primary.as_os_str().as_bytes()).expect("writes")
        };
        link(root.path());
        clear(&dir, &primary).expect("leaves it alone");
        assert!(dir.join("meta/x").exists());
        link(&primary);
        atomic_file::write(&dir, "other", "").expect("writes");
        clear(&dir, &primary).expect("clears");
        let left = fs::read_dir(&dir).expect("lists").map(|entry| entry.expect("an entry").file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["other"]);
        clear(&root.path().join("none"), &primary).expect("is not there");
    }

    #[test]
    fn every_directory_has_the_list() {
        let root = tempfile::tempdir().expect("a directory");
        let all = ["a", "b", "c"].map(|name| root.path().join(name));
        let mut disks = Disks::initial(&all[..2]);
        for dir in &all[..2] {
            atomic_file::write(dir, MARKER, "").expect("marks");
        }
        assert!(disks.add(&all[2]));
        disks.write().expect("writes");
        disks.secondaries().for_each(|other| disks.write_secondary(&other.dir).expect("tells"));
        assert!(!all[2].exists(), "it may be a disk that is not mounted");
        assert_eq!(Disks::read(&all[0]).expect("reads"), Some(disks.clone()));
        assert_eq!(
            Disks::read_secondary(&all[1]).expect("reads"),
            Some((all[0].clone(), Some(disks.clone())))
        );
        assert_eq!(Disks::load(&all[..1]).expect("reads"), disks);
        atomic_file::write(&all[1], PRIMARY_LINK, "/first").expect("writes the older format");
        assert_eq!(Disks::read_secondary(&all[1]).expect("reads"), Some(("/first".into(), None)));
        assert_eq!(Disks::read(&all[1]).expect("reads"), None);
    }
}
