//! The control tree: the mount's root, and files whose contents are made when they are opened.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use kos_types::{Attr, Cred, Error, FileKind, HOMES, Ino, JOBS, KERNELS, Kind, ROOT, Result, Time, lock};
use rustix::process::{getegid, geteuid};

use crate::questions::Questions;
use crate::settings::Drafts;

/// The mount's root directory, FUSE's own root.
pub(crate) const TOP: Ino = Ino(1);
/// Inodes of the other entries: a metadata group that no fabric has.
pub(crate) const BASE: u64 = 0x3ff << 54;
/// The directory of snapshots.
pub(crate) const SNAP: Ino = Ino(BASE + 1);
/// Directories of the fabric that stand beside the control tree's own.
pub(crate) const TREES: [(&str, Ino); 4] =
    [("mem", ROOT), ("jobs", JOBS), ("kernels", KERNELS), ("home", HOMES)];
/// The file beside which each other name is a question for jobs.
pub const FIND: &str = "sched/find/help";
/// What can be executed.
const PROGRAMS: &str = "bin/";
/// Positions in listings, above those of `.` and `..`.
const COOKIE_BASE: u64 = 16;

/// A file of the control tree.
pub struct ControlFile {
    /// Its path below the mount, without a leading slash; directories on the way are made.
    pub path: String,
    /// Its contents now.
    pub read: Box<dyn Fn() -> Vec<u8> + Send + Sync>,
    /// It grows while it is open; else an open file keeps what it held when it was opened.
    pub live: bool,
    /// What a write by the mount's owner does; without, nobody writes.
    pub write: Option<WriteControl>,
    /// With this, each other name in its directory is a file that is not listed.
    pub ask: Option<AskControl>,
}

/// Takes the name of such a file, and answers its contents now.
pub type AskControl = Box<dyn Fn(&str) -> Vec<u8> + Send + Sync>;

/// The settings files: their text is edited as that of a regular file.
pub const SETTINGS: [&str; 3] = ["sched/policy", "sched/quotas", "sys/snapshots"];

/// Takes the bytes of one write(2), or none for a truncation, and a function that makes all writes to the mount durable.
type RunCommands = Box<dyn Fn(&[u8], &dyn Fn() -> Result<()>) -> Result<()> + Send + Sync>;
type EditSettings = Box<dyn Fn(Edit, &[u8]) -> Result<()> + Send + Sync>;

/// What writing to a control file does.
pub enum WriteControl {
    /// Each write is executed on its own.
    Commands(RunCommands),
    /// The writes of one descriptor make one text.
    Settings(EditSettings),
}

impl fmt::Debug for WriteControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Commands(_)) { "Commands" } else { "Settings" })
    }
}

/// What to do with a text for a settings file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edit {
    /// The text follows the text in force, and does not replace it.
    pub appends: bool,
    /// More text may follow: check it for bad lines, and change nothing.
    pub only_checks: bool,
}

impl Edit {
    const NAMES: [&str; 4] = ["replace", "append", "check-replace", "check-append"];

    /// The path under which a mount sends this edit to the leader. A leader of 0.1.0 does not find it.
    #[must_use]
    pub fn path(self, file: &str) -> String {
        format!("{file}?{}", Self::NAMES[usize::from(self.appends) + 2 * usize::from(self.only_checks)])
    }

    /// The reverse of [`Self::path`].
    #[must_use]
    pub fn of_path(path: &str) -> Option<(&str, Self)> {
        let (file, name) = path.split_once('?')?;
        let at = Self::NAMES.iter().position(|known| *known == name)?;
        Some((file, Self { appends: at % 2 == 1, only_checks: at >= 2 }))
    }
}

impl fmt::Debug for ControlFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlFile").field("path", &self.path).finish_non_exhaustive()
    }
}

#[derive(Clone)]
enum Node {
    Dir(Vec<(String, Ino)>),
    File(Arc<ControlFile>, Arc<Size>),
    /// One that stands for a name that was asked. Its size is 0, so that it is made only when it is opened.
    Answer(Arc<ControlFile>),
}

/// How long a file's contents were, and until when that may be told without making them again.
#[derive(Default)]
struct Size(Mutex<Option<(u64, Instant)>>);

impl Size {
    /// Contents that take this long to make are not made for their size alone as long as ten times that has not gone by.
    const SLOW: Duration = Duration::from_millis(5);

    fn make(&self, file: &ControlFile) -> Vec<u8> {
        let start = Instant::now();
        let contents = (file.read)();
        let took = start.elapsed();
        let known = (took >= Self::SLOW).then(|| (contents.len() as u64, start + 10 * took));
        *lock(&self.0) = known;
        contents
    }

    fn of(&self, file: &ControlFile) -> u64 {
        let known = *lock(&self.0);
        match known {
            Some((size, until)) if Instant::now() < until => size,
            _ => self.make(file).len() as u64,
        }
    }
}

/// The whole tree; entry 0 is the root. Entries are added while it is mounted, and none goes.
pub(crate) struct Tree {
    nodes: RwLock<Vec<(Ino, Node)>>,
    questions: Questions,
    pub(crate) drafts: Drafts,
    mounted: Time,
    /// Whose the mount is: root's, or the user's who made it.
    owner: Cred,
}

impl Tree {
    /// Those of `TREES` that the fabric has, `snap` and the directories and files of `files`.
    pub(crate) fn new(files: Vec<ControlFile>, mounted: Time, has: impl Fn(Ino) -> bool) -> Self {
        let trees = TREES.iter().filter(|&&(_, ino)| has(ino));
        let root = Node::Dir(trees.map(|&(name, ino)| (name.to_owned(), ino)).collect());
        let owner = Cred { uid: geteuid().as_raw(), gid: getegid().as_raw() };
        // The first to be added, so it has the number of `SNAP`; its entries are the fabric's.
        let mut nodes = vec![(TOP, root)];
        insert(&mut nodes, 0, "snap", Node::Dir(Vec::new()));
        let tree = Self {
            nodes: RwLock::new(nodes),
            questions: Questions::default(),
            drafts: Drafts::default(),
            mounted,
            owner,
        };
        tree.add(files);
        tree
    }

    /// Add those of these that are not there yet.
    pub(crate) fn add(&self, files: Vec<ControlFile>) {
        let mut nodes = self.nodes.write().unwrap_or_else(PoisonError::into_inner);
        for file in files {
            let mut dir = 0;
            let path = file.path.clone();
            let (dirs, name) = path.rsplit_once('/').unwrap_or(("", &path));
            for part in dirs.split('/').filter(|part| !part.is_empty()) {
                dir = child(&nodes, dir, part)
                    .unwrap_or_else(|| insert(&mut nodes, dir, part, Node::Dir(Vec::new())));
            }
            if child(&nodes, dir, name).is_none() {
                insert(&mut nodes, dir, name, Node::File(Arc::new(file), Arc::default()));
            }
        }
    }

    fn node(&self, ino: Ino) -> Result<(Ino, Node)> {
        let nodes = self.nodes.read().unwrap_or_else(PoisonError::into_inner);
        let found = index(ino).and_then(|i| nodes.get(i)).cloned();
        let asked = || {
            let (dir, name) = self.questions.find(ino.0.checked_sub(BASE)?)?;
            let (of, path) = (answers(&nodes, dir)?, name.to_string());
            let read = Box::new(move || of.ask.as_ref().map(|ask| ask(&name)).unwrap_or_default());
            Some((
                ino,
                Node::Answer(Arc::new(ControlFile { path, read, live: false, write: None, ask: None })),
            ))
        };
        found.or_else(asked).ok_or_else(|| Error::new(Kind::Stale, "control entry"))
    }

    fn entries(&self, dir: Ino) -> Result<Vec<(String, Ino)>> {
        match self.node(dir)?.1 {
            Node::Dir(entries) => Ok(entries),
            Node::File(..) | Node::Answer(_) => Err(Error::new(Kind::NotDir, "control file")),
        }
    }

    /// What a name in a directory stands for.
    pub(crate) fn lookup(&self, dir: Ino, name: &[u8]) -> Result<Ino> {
        let found = self.entries(dir)?.into_iter().find(|(entry, _)| entry.as_bytes() == name);
        let asked = || {
            let dir = index(dir)?;
            answers(&self.nodes.read().unwrap_or_else(PoisonError::into_inner), dir)?;
            Some(Ino(BASE + self.questions.number(dir, str::from_utf8(name).ok()?)))
        };
        found.map(|(_, ino)| ino).or_else(asked).ok_or_else(|| Error::new(Kind::NotFound, "lookup"))
    }

    /// The directory that holds a directory; the root holds itself.
    pub(crate) fn parent(&self, dir: Ino) -> Result<Ino> {
        Ok(self.node(dir)?.0)
    }

    /// Entries behind a position, with their positions.
    pub(crate) fn list(&self, dir: Ino, after: u64) -> Result<impl Iterator<Item = (u64, String, Ino)>> {
        let entries = (COOKIE_BASE..).zip(self.entries(dir)?);
        Ok(entries.filter(move |(at, _)| *at > after).map(|(at, (name, ino))| (at, name, ino)))
    }

    pub(crate) fn file(&self, ino: Ino) -> Result<Arc<ControlFile>> {
        match self.node(ino)?.1 {
            Node::File(file, _) | Node::Answer(file) => Ok(file),
            Node::Dir(_) => Err(Error::new(Kind::IsDir, "control directory")),
        }
    }

    /// The file, if the inode is a settings file.
    pub(crate) fn settings(&self, ino: Ino) -> Option<Arc<ControlFile>> {
        let file = owns(ino).then(|| self.file(ino).ok())??;
        matches!(file.write, Some(WriteControl::Settings(_))).then_some(file)
    }

    /// Contents of a file.
    pub(crate) fn read(&self, ino: Ino) -> Result<Vec<u8>> {
        match &self.node(ino)?.1 {
            Node::File(file, size) => Ok(self.drafts.text(ino).unwrap_or_else(|| size.make(file))),
            Node::Answer(file) => Ok((file.read)()),
            Node::Dir(_) => Err(Error::new(Kind::IsDir, "control directory")),
        }
    }

    pub(crate) fn attr(&self, ino: Ino) -> Result<Attr> {
        let (kind, mode, nlink, size) = match &self.node(ino)?.1 {
            Node::Dir(entries) => (FileKind::Dir, 0o755, 2 + entries.len() as u32, 0),
            Node::Answer(_) => (FileKind::File, 0o444, 1, 0),
            Node::File(file, size) => {
                let mode = match file.write {
                    Some(_) => 0o600,
                    None if file.path.starts_with(PROGRAMS) => 0o555,
                    None => 0o444,
                };
                (
                    FileKind::File,
                    mode,
                    1,
                    self.drafts.text(ino).map_or_else(|| size.of(file), |text| text.len() as u64),
                )
            }
        };
        Ok(Attr { nlink, size, ..Attr::new(ino, kind, mode, self.owner, self.mounted) })
    }
}

fn child(nodes: &[(Ino, Node)], dir: usize, name: &str) -> Option<usize> {
    let Node::Dir(entries) = &nodes[dir].1 else { return None };
    entries.iter().find(|(entry, _)| entry == name).and_then(|&(_, ino)| index(ino))
}

/// The file of a directory that answers questions.
fn answers(nodes: &[(Ino, Node)], dir: usize) -> Option<Arc<ControlFile>> {
    let Node::Dir(entries) = &nodes.get(dir)?.1 else { return None };
    entries.iter().find_map(|&(_, ino)| match &nodes.get(index(ino)?)?.1 {
        Node::File(file, _) if file.ask.is_some() => Some(Arc::clone(file)),
        _ => None,
    })
}

fn insert(nodes: &mut Vec<(Ino, Node)>, dir: usize, name: &str, node: Node) -> usize {
    let number = nodes.len();
    let ino = Ino(BASE + number as u64);
    if let Node::Dir(entries) = &mut nodes[dir].1 {
        entries.push((name.to_owned(), ino));
    }
    nodes.push((nodes[dir].0, node));
    number
}

/// Whether an inode belongs to the control tree and not to the fabric.
pub(crate) fn owns(ino: Ino) -> bool {
    ino == TOP || ino.0 >= BASE
}

fn index(ino: Ino) -> Option<usize> {
    if ino == TOP { Some(0) } else { ino.0.checked_sub(BASE).and_then(|i| usize::try_from(i).ok()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_directories_and_files() {
        let file = |path: &str| ControlFile {
            path: path.into(),
            read: Box::new(|| b"text\n".to_vec()),
            live: false,
            write: None,
            ask: None,
        };
        let tree = Tree::new(
            vec![file("sys/health"), file("sys/metrics"), file("nodes/a/status")],
            Time::default(),
            |ino| ![KERNELS, HOMES].contains(&ino),
        );
        let names = |dir| tree.list(dir, 0).expect("lists").map(|(_, name, _)| name).collect::<Vec<_>>();
        assert_eq!(names(TOP), ["mem", "jobs", "snap", "sys", "nodes"]);
        let sys = tree.lookup(TOP, b"sys").expect("sys");
        assert_eq!(names(sys), ["health", "metrics"]);
        let metrics = tree.lookup(sys, b"metrics").expect("metrics");
        assert_eq!(tree.read(metrics).expect("reads"), b"text\n");
        assert_eq!((tree.parent(sys).ok(), tree.attr(metrics).map(|a| a.size).ok()), (Some(TOP), Some(5)));
        assert!(
            tree.lookup(TOP, b"none").is_err() && tree.read(sys).is_err() && tree.list(metrics, 0).is_err()
        );
        assert_eq!(tree.list(sys, 16).expect("lists").count(), 1, "behind the first");
        assert_eq!(tree.lookup(TOP, b"snap").ok(), Some(SNAP));
        // A node that came later.
        tree.add(vec![file("nodes/b/status"), file("sys/metrics")]);
        assert_eq!(names(tree.lookup(TOP, b"nodes").expect("nodes")), ["a", "b"]);
        assert_eq!(tree.lookup(sys, b"metrics").ok(), Some(metrics), "what is there stays");
        assert!(owns(sys) && owns(TOP) && !owns(ROOT));
    }
}
