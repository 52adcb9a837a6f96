//! The state directories of a node, each on a disk of its own if it is to help: which there are, and by what numbers the
//! places for shards in them are known. The first directory remembers the others; each of these says which that is, and has the
//! list as well, in case the first one is lost.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use kos_types::limits::PLACES_MAX;
use kos_types::{gone, whole_file};

use crate::site::MARKER;

/// Held, in the first directory, by whoever starts or ends its node or changes the list.
pub const LOCK: &str = "up.lock";
/// The list, in the first directory.
pub const LIST: &str = "states";
/// In each of the others: the path of the first, and the list.
pub const FIRST: &str = "first-state";
/// Places in a directory that is the only one: one for each shard of the default geometry.
const ALONE: usize = 6;
/// How a list begins that was changed since the node began. Before, it has nothing but paths.
const CHANGES: &str = "changes";
const LEAVES: &str = "leaves";
const GONE: &str = "-";

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// Its path.
    pub dir: PathBuf,
    /// Numbers of the places in it, in their order there; none once it has gone.
    pub places: Vec<usize>,
    /// What it has is to go to the others.
    pub leaves: bool,
}

impl Disk {
    /// Whether it belongs to the node no more.
    #[must_use]
    pub const fn is_gone(&self) -> bool {
        self.places.is_empty()
    }

    /// Whether new shards go there.
    #[must_use]
    pub const fn is_used(&self) -> bool {
        !self.is_gone() && !self.leaves
    }

    /// The number and the directory of each place.
    pub fn places(&self) -> impl Iterator<Item = (usize, PathBuf)> {
        let shards = self.dir.join("shards");
        self.places.iter().enumerate().map(move |(nth, &number)| (number, shards.join(nth.to_string())))
    }
}

/// All of them, the first one first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Disks {
    /// How often the list was changed.
    changes: u64,
    all: Vec<Disk>,
}

impl Disks {
    /// Those that a node begins with.
    #[must_use]
    pub fn begun(dirs: &[PathBuf]) -> Self {
        let disk = |(nth, dir): (usize, &PathBuf)| {
            let places = if dirs.len() == 1 { (0..ALONE).collect() } else { vec![nth] };
            Disk { dir: dir.clone(), places, leaves: false }
        };
        Self { changes: 0, all: dirs.iter().enumerate().map(disk).collect() }
    }

    /// Those of the node that a daemon is given: the list counts once it was changed.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn of(given: &[PathBuf]) -> io::Result<Self> {
        let Some(first) = given.first() else { return Ok(Self::default()) };
        let listed = Self::read(first)?.filter(|list| list.changes > 0);
        Ok(listed.map_or_else(|| Self::begun(given), |list| list.at(first)))
    }

    /// The list in a first directory; none where no node began there.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn read(first: &Path) -> io::Result<Option<Self>> {
        let Some(text) = read(&first.join(LIST))? else { return Ok(None) };
        Ok(Some(Self::parse(&text)?).filter(|list| !list.all.is_empty()))
    }

    /// The same with the first one here: it may have been moved, or be given by another path.
    #[must_use]
    pub fn at(mut self, first: &Path) -> Self {
        first.clone_into(&mut self.all[0].dir);
        self
    }

    /// What another directory says: which the first one is, and the list, where it has that.
    ///
    /// # Errors
    /// When it cannot be read.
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

    /// What stands in every list: the first directory by its whole path, however it was given.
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

    /// Write the list to the first directory: it is in force.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self) -> io::Result<()> {
        whole_file::write(&self.first(), LIST, self.text())
    }

    /// Tell another directory. One that was not told has an older list, which counts less.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn tell(&self, other: &Path) -> io::Result<()> {
        // Of a disk that is not mounted the directory is not there, or another one.
        if !other.join(MARKER).exists() {
            return Ok(());
        }
        whole_file::write(other, FIRST, [self.first().as_os_str().as_bytes(), &self.text()].join(&b'\n'))
    }

    /// How often it was changed.
    #[must_use]
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// Those that have gone among them.
    #[must_use]
    pub fn all(&self) -> &[Disk] {
        &self.all
    }

    /// Their paths, without those that have gone; those that are left come last.
    #[must_use]
    pub fn dirs(&self) -> Vec<PathBuf> {
        let used = self.all.iter().filter(|disk| disk.is_used());
        used.chain(self.all.iter().filter(|disk| disk.leaves)).map(|disk| disk.dir.clone()).collect()
    }

    /// Those beside the first.
    pub fn others(&self) -> impl Iterator<Item = &Disk> {
        self.all.iter().skip(1).filter(|disk| !disk.is_gone())
    }

    /// That with this path.
    #[must_use]
    pub fn find(&self, dir: &Path) -> Option<&Disk> {
        self.all.iter().find(|disk| disk.dir == dir)
    }

    /// Take one more, or one again that was to go. Answers false where there are as many places as a node may have.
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

    /// Have one left by what it has.
    pub fn leave(&mut self, dir: &Path) {
        self.change(dir, |disk| disk.leaves = !disk.is_gone());
        let mut free: Vec<_> = self.free().collect();
        let mut used = self.all.iter_mut().filter(|disk| disk.is_used());
        // What is damaged in the only one is to be mended from its other places.
        if let (Some(only), None) = (used.next(), used.next()) {
            free.truncate(ALONE.saturating_sub(only.places.len()));
            only.places.append(&mut free);
        }
    }

    /// One has nothing any more, and belongs to the node no longer.
    pub fn forget(&mut self, dir: &Path) {
        self.change(dir, |disk| (disk.leaves, disk.places) = (false, Vec::new()));
        // Only for people and their scripts.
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

    /// Numbers that no place has.
    fn free(&self) -> impl Iterator<Item = usize> + use<> {
        let taken: BTreeSet<usize> = self.all.iter().flat_map(|disk| disk.places.iter().copied()).collect();
        (0..PLACES_MAX).filter(move |number| !taken.contains(number))
    }
}

/// Remove what the node of `first` had in a directory that is to go. What says that it is that node's goes last.
///
/// # Errors
/// When something stays.
pub fn clear(dir: &Path, first: &Path) -> io::Result<()> {
    let is_its = |(told, _): (PathBuf, _)| Some(told.canonicalize().ok()? == first.canonicalize().ok()?);
    // The disk may have been taken away, or be somebody else's by now.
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

/// A line of a list that was changed: its numbers, whether it is left, and its path.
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
        assert!(disks.add(Path::new("/3")), "it has its place still");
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
        whole_file::write(&all[1], FIRST, "/first").expect("as an earlier program");
        assert_eq!(Disks::told(&all[1]).expect("reads"), Some(("/first".into(), None)));
        assert_eq!(Disks::read(&all[1]).expect("reads"), None);
    }
}
