//! The list of a node's data directories, normally one per disk, and the IDs of the shard directories inside
//! them.
//!
//! The first data directory, called the primary, stores the authoritative list. Every other data directory
//! stores the primary's path and a duplicate of the list, in case the primary is lost.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use kos_types::limits::PLACES_MAX;
use kos_types::{gone, whole_file};

use crate::site::MARKER;

/// The lock file in the primary data directory. It is held while starting or stopping the node, or changing
/// the disk list.
pub const LOCK: &str = "up.lock";
/// The file in the primary data directory that stores the disk list.
pub const LIST: &str = "states";
/// The file in each secondary data directory that stores the primary's path and a duplicate of the disk list.
pub const FIRST: &str = "first-state";
/// The number of shard directories on a node with a single data directory: one for each shard of the default
/// erasure code.
const ALONE: usize = 6;
/// The keyword that starts a disk list once it has been modified. An unmodified list contains only paths.
const CHANGES: &str = "changes";
const LEAVES: &str = "leaves";
const GONE: &str = "-";

/// One data directory of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub dir: PathBuf,
    /// The node-wide IDs of this disk's shard directories, in the order `shards/0`, `shards/1` and so on.
    /// Empty once the disk has been removed.
    pub places: Vec<usize>,
    /// True while the disk's data is being moved to other disks.
    pub leaves: bool,
}

impl Disk {
    /// Whether the disk has been removed from the node.
    #[must_use]
    pub const fn is_gone(&self) -> bool {
        self.places.is_empty()
    }

    /// Whether the disk accepts new shards.
    #[must_use]
    pub const fn is_used(&self) -> bool {
        !self.is_gone() && !self.leaves
    }

    /// Returns the ID and path of each shard directory on this disk.
    pub fn places(&self) -> impl Iterator<Item = (usize, PathBuf)> {
        let shards = self.dir.join("shards");
        self.places.iter().enumerate().map(move |(nth, &number)| (number, shards.join(nth.to_string())))
    }
}

/// All data directories of a node, starting with the primary.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Disks {
    /// The number of times that the list has been modified.
    changes: u64,
    all: Vec<Disk>,
}

impl Disks {
    /// Builds the initial disk list of a node from its data directories.
    #[must_use]
    pub fn begun(dirs: &[PathBuf]) -> Self {
        let disk = |(nth, dir): (usize, &PathBuf)| {
            let places = if dirs.len() == 1 { (0..ALONE).collect() } else { vec![nth] };
            Disk { dir: dir.clone(), places, leaves: false }
        };
        Self { changes: 0, all: dirs.iter().enumerate().map(disk).collect() }
    }

    /// Returns the disks of a daemon that was started with the directories `given`. A stored list takes
    /// precedence once it has been modified.
    ///
    /// # Errors
    /// If the stored list cannot be read.
    pub fn of(given: &[PathBuf]) -> io::Result<Self> {
        let Some(first) = given.first() else { return Ok(Self::default()) };
        let listed = Self::read(first)?.filter(|list| list.changes > 0);
        Ok(listed.map_or_else(|| Self::begun(given), |list| list.at(first)))
    }

    /// Reads the disk list from a primary data directory. Returns `None` if the directory has no list.
    ///
    /// # Errors
    /// If the list cannot be read.
    pub fn read(first: &Path) -> io::Result<Option<Self>> {
        let Some(text) = read(&first.join(LIST))? else { return Ok(None) };
        Ok(Some(Self::parse(&text)?).filter(|list| !list.all.is_empty()))
    }

    /// Replaces the path of the primary data directory, which may have been moved or be reached through
    /// another path.
    #[must_use]
    pub fn at(mut self, first: &Path) -> Self {
        first.clone_into(&mut self.all[0].dir);
        self
    }

    /// Reads the primary's path from a secondary data directory, together with the duplicate of the disk list
    /// if there is one.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn told(other: &Path) -> io::Result<Option<(PathBuf, Option<Self>)>> {
        let Some(text) = read(&other.join(FIRST))? else { return Ok(None) };
        let end = text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len());
        let (first, list) = text.split_at(end);
        let list = Self::parse(list)?;
        Ok((!first.is_empty()).then(|| (path(first), Some(list).filter(|list| !list.all.is_empty()))))
    }

    fn parse(text: &[u8]) -> io::Result<Self> {
        let mut lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).peekable();
        let unknown = |line: &[u8]| {
            let what = format!("{:?} was written by another version of kosfs", String::from_utf8_lossy(line));
            io::Error::new(io::ErrorKind::InvalidData, what)
        };
        let changes = lines.peek().and_then(|line| str::from_utf8(line).ok()?.strip_prefix(CHANGES));
        let Some(changes) = changes else {
            return Ok(Self::begun(&lines.map(path).collect::<Vec<_>>()));
        };
        let changes = changes.trim().parse().map_err(|_| unknown(changes.as_bytes()))?;
        let all =
            lines.skip(1).map(|line| disk(line).ok_or_else(|| unknown(line))).collect::<io::Result<_>>()?;
        Ok(Self { changes, all })
    }

    /// Returns the canonical path of the primary data directory, which is the form that stored lists use.
    fn first(&self) -> PathBuf {
        let first = self.all.first().map(|disk| disk.dir.clone()).unwrap_or_default();
        first.canonicalize().unwrap_or(first)
    }

    fn text(&self) -> Vec<u8> {
        let (mut lines, first) = (Vec::new(), self.first());
        if self.changes > 0 {
            lines.push(format!("{CHANGES} {}", self.changes).into_bytes());
        }
        for (nth, Disk { dir, places, leaves }) in self.all.iter().enumerate() {
            let mut line = Vec::new();
            if self.changes > 0 {
                let numbers: Vec<_> = places.iter().map(ToString::to_string).collect();
                let numbers = if numbers.is_empty() { GONE.to_owned() } else { numbers.join(",") };
                line.extend(format!("{numbers}{} ", if *leaves { " leaves" } else { "" }).into_bytes());
            }
            line.extend(if nth == 0 { &first } else { dir }.as_os_str().as_bytes());
            lines.push(line);
        }
        lines.join(&b'\n')
    }

    /// Writes the list to the primary data directory, which puts it into effect.
    ///
    /// # Errors
    /// If the list cannot be written.
    pub fn write(&self) -> io::Result<()> {
        whole_file::write(&self.first(), LIST, self.text())
    }

    /// Writes a duplicate of the list to a secondary data directory. A directory that misses an update keeps
    /// a list with a lower version, which newer lists override.
    ///
    /// # Errors
    /// If the list cannot be written.
    pub fn tell(&self, other: &Path) -> io::Result<()> {
        // Skip a disk that is not mounted. Its path is then missing, or refers to a different directory.
        if !other.join(MARKER).exists() {
            return Ok(());
        }
        whole_file::write(other, FIRST, [self.first().as_os_str().as_bytes(), &self.text()].join(&b'\n'))
    }

    /// Returns the number of times that the list has been modified.
    #[must_use]
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns all disks, including removed disks.
    #[must_use]
    pub fn all(&self) -> &[Disk] {
        &self.all
    }

    /// Returns the paths of the active disks, followed by those of the draining disks.
    #[must_use]
    pub fn dirs(&self) -> Vec<PathBuf> {
        let used = self.all.iter().filter(|disk| disk.is_used());
        used.chain(self.all.iter().filter(|disk| disk.leaves)).map(|disk| disk.dir.clone()).collect()
    }

    /// Returns all disks except the primary and removed disks.
    pub fn others(&self) -> impl Iterator<Item = &Disk> {
        self.all.iter().skip(1).filter(|disk| !disk.is_gone())
    }

    #[must_use]
    pub fn find(&self, dir: &Path) -> Option<&Disk> {
        self.all.iter().find(|disk| disk.dir == dir)
    }

    /// Adds a disk, or cancels its drain. Returns false if the node already has the maximum number of shard
    /// directories.
    #[must_use]
    pub fn add(&mut self, dir: &Path) -> bool {
        let free = self.free().next();
        let has_place = self.find(dir).is_some_and(|disk| !disk.is_gone());
        if has_place || free.is_some() {
            self.change(dir, |disk| {
                disk.leaves = false;
                disk.places.extend(free.filter(|_| !has_place));
            });
        }
        has_place || free.is_some()
    }

    /// Marks a disk as draining, so that its data moves to the other disks.
    pub fn leave(&mut self, dir: &Path) {
        self.change(dir, |disk| disk.leaves = !disk.is_gone());
        let mut free: Vec<_> = self.free().collect();
        let mut used = self.all.iter_mut().filter(|disk| disk.is_used());
        // If only one active disk remains, give it six shard directories, so that a corrupted shard can still
        // be repaired from the others.
        if let (Some(only), None) = (used.next(), used.next()) {
            free.truncate(ALONE.saturating_sub(only.places.len()));
            only.places.append(&mut free);
        }
    }

    /// Marks a fully drained disk as removed.
    pub fn forget(&mut self, dir: &Path) {
        self.change(dir, |disk| (disk.leaves, disk.places) = (false, Vec::new()));
        // Removed disks are listed only as information for users and scripts, so the oldest entries can be
        // dropped.
        while self.all.iter().filter(|disk| disk.is_gone()).count() > PLACES_MAX {
            let oldest = self.all.iter().position(Disk::is_gone);
            oldest.into_iter().for_each(|oldest| drop(self.all.remove(oldest)));
        }
    }

    fn change(&mut self, dir: &Path, change: impl FnOnce(&mut Disk)) {
        let found = self.all.iter().position(|disk| disk.dir == dir).unwrap_or_else(|| {
            self.all.push(Disk { dir: dir.to_owned(), places: Vec::new(), leaves: false });
            self.all.len() - 1
        });
        change(&mut self.all[found]);
        self.changes += 1;
    }

    /// Returns the unused shard directory IDs.
    fn free(&self) -> impl Iterator<Item = usize> + use<> {
        let taken: BTreeSet<usize> = self.all.iter().flat_map(|disk| disk.places.iter().copied()).collect();
        (0..PLACES_MAX).filter(move |number| !taken.contains(number))
    }
}

/// Deletes a node's files from the removed data directory `dir`. `first` is the node's primary data
/// directory. The ownership markers are deleted last, so that an interrupted call can be repeated.
///
/// # Errors
/// If a file cannot be deleted.
pub fn clear(dir: &Path, first: &Path) -> io::Result<()> {
    let is_its = |(told, _): (PathBuf, _)| Some(told.canonicalize().ok()? == first.canonicalize().ok()?);
    // The disk may have been detached, or may now belong to another node.
    if Disks::told(dir)?.and_then(is_its) != Some(true) {
        return Ok(());
    }
    ["shards", "meta", "meta.damaged"]
        .iter()
        .try_for_each(|name| gone(fs::remove_dir_all(dir.join(name))))?;
    [FIRST, MARKER].iter().try_for_each(|name| gone(fs::remove_file(dir.join(name))))?;
    fs::File::open(dir)?.sync_all()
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

/// Parses one line of a modified disk list: the shard directory IDs, an optional drain flag, and the path.
fn disk(line: &[u8]) -> Option<Disk> {
    let (words, dir) = line.split_at(line.iter().position(|byte| *byte == b'/')?);
    let mut words = str::from_utf8(words).ok()?.split_whitespace();
    let places = match words.next()? {
        GONE => Vec::new(),
        numbers => numbers.split(',').map(|number| number.parse().ok()).collect::<Option<_>>()?,
    };
    let leaves = words
        .next()
        .map(|word| (word == LEAVES).then_some(()))
        .map_or(Some(false), |is| is.map(|()| true))?;
    (words.next().is_none() && places.iter().all(|&place| place < PLACES_MAX)).then(|| Disk {
        dir: path(dir),
        places,
        leaves,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dirs(names: &[&str]) -> Vec<PathBuf> {
        names.iter().map(PathBuf::from).collect()
    }

    fn places(disks: &Disks) -> Vec<(usize, String)> {
        let all = disks.all().iter().flat_map(Disk::places);
        all.map(|(number, dir)| (number, dir.display().to_string())).collect()
    }

    #[test]
    fn a_list_is_read_as_it_was_written_also_one_of_an_earlier_program() {
        let begun = Disks::begun(&dirs(&["/a", "/b c"]));
        assert_eq!(begun.text(), b"/a\n/b c");
        assert_eq!(places(&begun), [(0, "/a/shards/0".into()), (1, "/b c/shards/0".into())]);
        let mut disks = Disks::begun(&dirs(&["/a"]));
        assert!(disks.add(Path::new("/b c")) && disks.add(Path::new("/d")));
        disks.leave(Path::new("/b c"));
        disks.forget(Path::new("/d"));
        assert_eq!(disks.text(), b"changes 4\n0,1,2,3,4,5 /a\n6 leaves /b c\n- /d");
        for disks in [begun, disks] {
            assert_eq!(Disks::parse(&disks.text()).expect("reads"), disks);
        }
        for wrong in ["changes x\n0 /a", "changes 1\n32 /a", "changes 1\n0 stays /a", "changes 1\n/a"] {
            assert!(Disks::parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn numbers_are_kept_while_a_disk_has_anything_and_used_again_then() {
        let mut disks = Disks::begun(&dirs(&["/a", "/b"]));
        assert!(disks.add(Path::new("/c")));
        disks.leave(Path::new("/b"));
        assert!(disks.add(Path::new("/d")));
        assert_eq!(disks.dirs(), dirs(&["/a", "/c", "/d", "/b"]));
        disks.forget(Path::new("/b"));
        assert!(disks.add(Path::new("/e")));
        assert_eq!(disks.find(Path::new("/e")).map(|disk| &disk.places[..]), Some(&[1][..]));
        assert!(disks.add(Path::new("/b")) && disks.find(Path::new("/b")).is_some_and(Disk::is_used));
    }

    #[test]
    fn the_only_directory_has_six_places() {
        let mut disks = Disks::begun(&dirs(&["/a", "/b"]));
        disks.leave(Path::new("/b"));
        assert_eq!(disks.find(Path::new("/a")).map(|disk| &disk.places[..]), Some(&[0, 2, 3, 4, 5, 6][..]));
        assert_eq!(places(&disks)[5].1, "/a/shards/5");
    }

    #[test]
    fn there_are_no_more_places_than_a_node_may_have() {
        let mut disks = Disks::begun(&dirs(&["/0"]));
        let added = (1..40).take_while(|disk| disks.add(Path::new(&format!("/{disk}")))).count();
        assert_eq!(added, PLACES_MAX - ALONE);
        disks.leave(Path::new("/3"));
        assert!(disks.add(Path::new("/3")), "a draining disk keeps its shard directory");
        for disk in 1..=added {
            disks.leave(Path::new(&format!("/{disk}")));
            disks.forget(Path::new(&format!("/{disk}")));
        }
        assert_eq!(disks.dirs(), dirs(&["/0"]));
    }

    #[test]
    fn only_what_the_node_had_is_cleared() {
        let root = tempfile::tempdir().expect("a directory");
        let [first, dir] = ["first", "dir"].map(|name| root.path().join(name));
        fs::create_dir(&first).expect("makes");
        whole_file::write(&dir.join("meta"), "x", "").expect("writes");
        let told =
            |first: &Path| whole_file::write(&dir, FIRST, first.as_os_str().as_bytes()).expect("writes");
        told(root.path());
        clear(&dir, &first).expect("leaves it alone");
        assert!(dir.join("meta/x").exists());
        told(&first);
        whole_file::write(&dir, "other", "").expect("writes");
        clear(&dir, &first).expect("clears");
        let left = fs::read_dir(&dir).expect("lists").map(|entry| entry.expect("an entry").file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["other"]);
        clear(&root.path().join("none"), &first).expect("is not there");
    }

    #[test]
    fn every_directory_has_the_list() {
        let root = tempfile::tempdir().expect("a directory");
        let all = ["a", "b", "c"].map(|name| root.path().join(name));
        let mut disks = Disks::begun(&all[..2]);
        for dir in &all[..2] {
            whole_file::write(dir, MARKER, "").expect("marks");
        }
        assert!(disks.add(&all[2]));
        disks.write().expect("writes");
        disks.others().for_each(|other| disks.tell(&other.dir).expect("tells"));
        assert!(!all[2].exists(), "it may be a disk that is not mounted");
        assert_eq!(Disks::read(&all[0]).expect("reads"), Some(disks.clone()));
        assert_eq!(Disks::told(&all[1]).expect("reads"), Some((all[0].clone(), Some(disks.clone()))));
        assert_eq!(Disks::of(&all[..1]).expect("reads"), disks);
        whole_file::write(&all[1], FIRST, "/first").expect("writes the older format");
        assert_eq!(Disks::told(&all[1]).expect("reads"), Some(("/first".into(), None)));
        assert_eq!(Disks::read(&all[1]).expect("reads"), None);
    }
}
