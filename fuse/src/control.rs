//! The control tree. It consists of the mount's root directory and virtual files such as `sys/metrics`. These
//! *control files* are not stored. Their contents are generated when they are opened.

use std::collections::HashSet;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use kos_types::{
    Attr, Cred, Error, FileKind, HOMES, Ino, JOBS, KERNELS, Kind, ROOT, Result, Time, Viewer, lock,
};
use rustix::process::{getegid, geteuid};

use crate::operators::OperatorGroup;
use crate::queries::QueryFiles;
use crate::settings::Drafts;

/// The mount's root directory, which FUSE requires to be inode 1.
pub(crate) const MOUNT_ROOT: Ino = Ino(1);
/// The first inode number of the virtual control files and directories. The high bits select a range that
/// stored inodes never use.
pub(crate) const BASE: u64 = 0x3ff << 54;
/// The directory of snapshots.
pub(crate) const SNAP: Ino = Ino(BASE + 1);
/// The name and inode of each real directory in the mount's root. These directories are stored in the
/// filesystem's metadata. All other directories in the root are virtual.
pub(crate) const TREES: [(&str, Ino); 4] =
    [("mem", ROOT), ("jobs", JOBS), ("kernels", KERNELS), ("home", HOMES)];
/// The path of the file that explains how to search for jobs.
///
/// A user searches by reading `sched/find/QUERY`. Every file name in that directory except `help` is treated
/// as a query.
pub const FIND: &str = "sched/find/help";
/// The path prefix of control files that are executable.
const PROGRAMS: &str = "bin/";
/// The root and `snap/` exist without any control file.
const FIXED_NODES: usize = 2;
/// The readdir cookie of the first entry in a control directory. `.` and `..` have lower cookies.
const COOKIE_BASE: u64 = 16;

/// A virtual file, such as `sys/status`, that shows status or accepts settings or commands.
pub struct ControlFile {
    /// The path relative to the mount's root, without a leading slash. Parent directories are created
    /// automatically.
    pub path: String,
    /// Generates the file's current contents.
    pub read: Box<dyn Fn() -> Vec<u8> + Send + Sync>,
    /// If true, every read generates the contents again. This suits files that grow. If false, the contents
    /// are generated once, when the file is opened.
    pub live: bool,
    /// The handler for writes, or `None` if the file is read-only. Only the user who mounted the filesystem
    /// may write, and for some files the operators.
    pub write: Option<WriteControl>,
    /// An optional handler that answers queries in this file's directory. A user runs a query by using it as
    /// a file name.
    ///
    /// If the handler is set, every unknown name in the directory resolves to a virtual file. The handler
    /// receives the name and returns that file's contents. Such files do not appear in directory listings.
    pub query: Option<QueryControl>,
    /// Generates the contents for a user other than root, if the file holds names that not every user may know.
    pub personal: Option<PersonalControl>,
}

/// A callback that generates one user's version of a control file.
pub type PersonalControl = Box<dyn Fn(&Viewer) -> Vec<u8> + Send + Sync>;

/// A callback that answers a query. It receives the query as a file name, and returns the contents of that
/// virtual file.
pub type QueryControl = Box<dyn Fn(&str) -> Vec<u8> + Send + Sync>;

/// The control files that hold settings. Users can edit them like regular text files.
pub const SETTINGS: [&str; 4] =
    ["sched/policy", "sched/quotas", "sys/snapshots", kos_types::admin::REPAIR_FILE];

/// A handler that executes the commands written to a control file. It receives two arguments:
/// - The data of one write(2). The data is empty if the file was truncated instead.
/// - A function that syncs the whole mount, which the handler may call.
type RunCommands = Box<dyn Fn(&[u8], &dyn Fn() -> Result<()>) -> Result<()> + Send + Sync>;
type EditSettings = Box<dyn Fn(SettingsEdit, &[u8]) -> Result<()> + Send + Sync>;

/// What writing to a control file does.
pub enum WriteControl {
    /// The file accepts commands. The data of each write(2) is executed separately.
    Commands(RunCommands),
    /// All writes through one descriptor are collected, and then applied together as a single change to the
    /// settings.
    Settings(EditSettings),
}

impl fmt::Debug for WriteControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self, Self::Commands(_)) { "Commands" } else { "Settings" })
    }
}

/// How to apply the data that a program wrote to a settings file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SettingsEdit {
    /// Whether the written data is appended to the current settings instead of replacing them.
    pub appends: bool,
    /// If true, the written data is checked for invalid lines but is not applied. This is set while the
    /// program may still write more.
    pub only_checks: bool,
}

impl SettingsEdit {
    const NAMES: [&str; 4] = ["replace", "append", "check-replace", "check-append"];

    /// Returns the path that a mount uses to send this edit to the leader. It is the settings file's path
    /// with a suffix for the kind of edit, such as `sched/policy?append`.
    #[must_use]
    pub fn path(self, file: &str) -> String {
        format!("{file}?{}", Self::NAMES[usize::from(self.appends) + 2 * usize::from(self.only_checks)])
    }

    /// Splits a path such as `sched/policy?append` into the settings file and the kind of edit. This is the
    /// reverse of [`Self::path`].
    #[must_use]
    pub fn from_path(path: &str) -> Option<(&str, Self)> {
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
enum ControlNode {
    Dir(Vec<(String, Ino)>),
    File(Arc<ControlFile>, Arc<SizeCache>),
    /// A file whose name is a query and whose contents are the result. It reports a size of 0, because
    /// finding the real size would run the query before the file is opened.
    Query(Arc<ControlFile>),
}

/// The cached size of a control file's contents, and when that value expires.
#[derive(Default)]
struct SizeCache(Mutex<Option<(u64, Instant)>>);

impl SizeCache {
    /// The threshold for caching a control file's size. The size is cached only if generating the contents
    /// took at least this long. It then stays cached for ten times the duration of the generation.
    const SLOW: Duration = Duration::from_millis(5);

    fn generate(&self, file: &ControlFile) -> Vec<u8> {
        let start = Instant::now();
        let contents = (file.read)();
        let took = start.elapsed();
        let known = (took >= Self::SLOW).then(|| (contents.len() as u64, start + 10 * took));
        *lock(&self.0) = known;
        contents
    }

    fn get(&self, file: &ControlFile) -> u64 {
        let known = *lock(&self.0);
        match known {
            Some((size, until)) if Instant::now() < until => size,
            _ => self.generate(file).len() as u64,
        }
    }
}

/// The mount's root directory and the virtual files below it. Entry 0 of `nodes` is the root. An entry's
/// position is its inode number.
pub(crate) struct ControlTree {
    nodes: RwLock<Vec<(Ino, ControlNode)>>,
    /// The names of the directories whose machines have left.
    hidden: Mutex<HashSet<String>>,
    queries: QueryFiles,
    operators: OperatorGroup,
    pub(crate) drafts: Drafts,
    mounted: Time,
    /// The owner of all control files and directories. This is the user who mounted the filesystem.
    owner: Cred,
}

impl ControlTree {
    /// Builds the tree from the given control files. The root also gets the `snap/` directory and the
    /// directories in `TREES`. The callback `has` says whether a directory in `TREES` exists. Missing
    /// directories are left out.
    pub(crate) fn new(files: Vec<ControlFile>, mounted: Time, has: impl Fn(Ino) -> bool) -> Self {
        let trees = TREES.iter().filter(|&&(_, ino)| has(ino));
        let root = ControlNode::Dir(trees.map(|&(name, ino)| (name.to_owned(), ino)).collect());
        let owner = Cred { uid: geteuid().as_raw(), gid: getegid().as_raw() };
        // Add the `snap/` directory first, so that it gets the inode number `SNAP`. It stays empty in this
        // tree, because the node provides the list of snapshots.
        let mut nodes = vec![(MOUNT_ROOT, root)];
        insert(&mut nodes, 0, "snap", ControlNode::Dir(Vec::new()));
        let tree = Self {
            nodes: RwLock::new(nodes),
            hidden: Mutex::default(),
            queries: QueryFiles::default(),
            operators: OperatorGroup::default(),
            drafts: Drafts::default(),
            mounted,
            owner,
        };
        tree.set_files(files);
        tree
    }

    /// Replaces all control files, skipping repeated paths. The order of `files` determines the inode numbers, so a later
    /// list must extend the earlier one, apart from renaming directories that the kernel no longer knows.
    pub(crate) fn set_files(&self, files: Vec<ControlFile>) {
        let mut nodes = self.nodes.write().unwrap_or_else(PoisonError::into_inner);
        nodes.truncate(FIXED_NODES);
        if let ControlNode::Dir(entries) = &mut nodes[0].1 {
            entries.retain(|&(_, ino)| index(ino).is_none_or(|at| at < FIXED_NODES));
        }
        for file in files {
            let mut dir = 0;
            let path = file.path.clone();
            let (dirs, name) = path.rsplit_once('/').unwrap_or(("", &path));
            for part in dirs.split('/').filter(|part| !part.is_empty()) {
                dir = child(&nodes, dir, part)
                    .unwrap_or_else(|| insert(&mut nodes, dir, part, ControlNode::Dir(Vec::new())));
            }
            if child(&nodes, dir, name).is_none() {
                insert(&mut nodes, dir, name, ControlNode::File(Arc::new(file), Arc::default()));
            }
        }
    }

    /// Sets the names that lookups and listings leave out.
    pub(crate) fn hide(&self, names: HashSet<String>) {
        *lock(&self.hidden) = names;
    }

    fn is_shown(&self, name: &str) -> bool {
        !lock(&self.hidden).contains(name)
    }

    fn node(&self, ino: Ino) -> Result<(Ino, ControlNode)> {
        let nodes = self.nodes.read().unwrap_or_else(PoisonError::into_inner);
        let found = index(ino).and_then(|i| nodes.get(i)).cloned();
        let asked = || {
            let (dir, name) = self.queries.find(ino.0.checked_sub(BASE)?)?;
            let (of, path) = (query_handler(&nodes, dir)?, name.to_string());
            let read = Box::new(move || of.query.as_ref().map(|ask| ask(&name)).unwrap_or_default());
            Some((
                ino,
                ControlNode::Query(Arc::new(ControlFile {
                    path,
                    read,
                    live: false,
                    write: None,
                    query: None,
                    personal: None,
                })),
            ))
        };
        found.or_else(asked).ok_or_else(|| Error::new(Kind::Stale, "control entry"))
    }

    fn entries(&self, dir: Ino) -> Result<Vec<(String, Ino)>> {
        match self.node(dir)?.1 {
            ControlNode::Dir(entries) => Ok(entries),
            ControlNode::File(..) | ControlNode::Query(_) => Err(Error::new(Kind::NotDir, "control file")),
        }
    }

    /// Resolves a name in a control directory to its inode.
    pub(crate) fn lookup(&self, dir: Ino, name: &[u8]) -> Result<Ino> {
        let found = self
            .entries(dir)?
            .into_iter()
            .find(|(entry, _)| entry.as_bytes() == name && self.is_shown(entry));
        let asked = || {
            let dir = index(dir)?;
            query_handler(&self.nodes.read().unwrap_or_else(PoisonError::into_inner), dir)?;
            Some(Ino(BASE + self.queries.number(dir, str::from_utf8(name).ok()?)))
        };
        found.map(|(_, ino)| ino).or_else(asked).ok_or_else(|| Error::new(Kind::NotFound, "lookup"))
    }

    /// Returns a directory's parent. The root is its own parent.
    pub(crate) fn parent(&self, dir: Ino) -> Result<Ino> {
        Ok(self.node(dir)?.0)
    }

    /// Lists a directory, and returns each entry's readdir cookie, name and inode. The `after` argument is
    /// the cookie of the last entry already listed.
    pub(crate) fn list(&self, dir: Ino, after: u64) -> Result<impl Iterator<Item = (u64, String, Ino)>> {
        let entries = (COOKIE_BASE..).zip(self.entries(dir)?);
        Ok(entries
            .filter(move |(at, (name, _))| *at > after && self.is_shown(name))
            .map(|(at, (name, ino))| (at, name, ino)))
    }

    pub(crate) fn file(&self, ino: Ino) -> Result<Arc<ControlFile>> {
        match self.node(ino)?.1 {
            ControlNode::File(file, _) | ControlNode::Query(file) => Ok(file),
            ControlNode::Dir(_) => Err(Error::new(Kind::IsDir, "control directory")),
        }
    }

    /// Finds a control file by its path. Guests have no control files, and an older leader lacks some.
    pub(crate) fn file_at(&self, path: &str) -> Option<Arc<ControlFile>> {
        let ino = path.split('/').try_fold(MOUNT_ROOT, |dir, name| self.lookup(dir, name.as_bytes()));
        ino.and_then(|ino| self.file(ino)).ok()
    }

    /// Returns the control file for `ino` if it is a settings file, and `None` otherwise.
    pub(crate) fn settings(&self, ino: Ino) -> Option<Arc<ControlFile>> {
        let file = owns(ino).then(|| self.file(ino).ok())??;
        matches!(file.write, Some(WriteControl::Settings(_))).then_some(file)
    }

    /// Contents of a file.
    pub(crate) fn read(&self, ino: Ino) -> Result<Vec<u8>> {
        match &self.node(ino)?.1 {
            ControlNode::File(file, size) => Ok(self.drafts.text(ino).unwrap_or_else(|| size.generate(file))),
            ControlNode::Query(file) => Ok((file.read)()),
            ControlNode::Dir(_) => Err(Error::new(Kind::IsDir, "control directory")),
        }
    }

    /// Returns the contents of a file that depend on the reader, or `None` for other files.
    pub(crate) fn read_as(&self, ino: Ino, viewer: impl FnOnce() -> Viewer) -> Option<Vec<u8>> {
        Some(self.file(ino).ok()?.personal.as_ref()?(&viewer()))
    }

    pub(crate) fn attr(&self, ino: Ino) -> Result<Attr> {
        let (kind, mode, nlink, size) = match &self.node(ino)?.1 {
            ControlNode::Dir(entries) => (FileKind::Dir, 0o755, 2 + entries.len() as u32, 0),
            ControlNode::Query(_) => (FileKind::File, 0o444, 1, 0),
            ControlNode::File(file, size) => {
                let mode = match file.write {
                    Some(_) => 0o600,
                    None if file.path.starts_with(PROGRAMS) => 0o555,
                    None => 0o444,
                };
                (
                    FileKind::File,
                    mode,
                    1,
                    self.drafts.text(ino).map_or_else(|| size.get(file), |text| text.len() as u64),
                )
            }
        };
        Ok(self
            .operators
            .grant(self, Attr { nlink, size, ..Attr::new(ino, kind, mode, self.owner, self.mounted) }))
    }
}

fn child(nodes: &[(Ino, ControlNode)], dir: usize, name: &str) -> Option<usize> {
    let ControlNode::Dir(entries) = &nodes[dir].1 else { return None };
    entries.iter().find(|(entry, _)| entry == name).and_then(|&(_, ino)| index(ino))
}

/// Returns the file in `dir` that has a query handler, if any.
fn query_handler(nodes: &[(Ino, ControlNode)], dir: usize) -> Option<Arc<ControlFile>> {
    let ControlNode::Dir(entries) = &nodes.get(dir)?.1 else { return None };
    entries.iter().find_map(|&(_, ino)| match &nodes.get(index(ino)?)?.1 {
        ControlNode::File(file, _) if file.query.is_some() => Some(Arc::clone(file)),
        _ => None,
    })
}

fn insert(nodes: &mut Vec<(Ino, ControlNode)>, dir: usize, name: &str, node: ControlNode) -> usize {
    let number = nodes.len();
    let ino = Ino(BASE + number as u64);
    if let ControlNode::Dir(entries) = &mut nodes[dir].1 {
        entries.push((name.to_owned(), ino));
    }
    nodes.push((nodes[dir].0, node));
    number
}

/// Whether an inode is virtual, meaning that the mount generates it and the node does not store it.
pub(crate) fn owns(ino: Ino) -> bool {
    ino == MOUNT_ROOT || ino.0 >= BASE
}

fn index(ino: Ino) -> Option<usize> {
    if ino == MOUNT_ROOT { Some(0) } else { ino.0.checked_sub(BASE).and_then(|i| usize::try_from(i).ok()) }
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
            query: None,
            personal: None,
        };
        let tree = ControlTree::new(
            vec![file("sys/health"), file("sys/metrics"), file("nodes/a/status")],
            Time::default(),
            |ino| ![KERNELS, HOMES].contains(&ino),
        );
        let names = |dir| tree.list(dir, 0).expect("lists").map(|(_, name, _)| name).collect::<Vec<_>>();
        assert_eq!(names(MOUNT_ROOT), ["mem", "jobs", "snap", "sys", "nodes"]);
        let sys = tree.lookup(MOUNT_ROOT, b"sys").expect("sys");
        assert_eq!(names(sys), ["health", "metrics"]);
        let metrics = tree.lookup(sys, b"metrics").expect("metrics");
        assert_eq!(tree.read(metrics).expect("reads"), b"text\n");
        assert_eq!(
            (tree.parent(sys).ok(), tree.attr(metrics).map(|a| a.size).ok()),
            (Some(MOUNT_ROOT), Some(5))
        );
        assert!(
            tree.lookup(MOUNT_ROOT, b"none").is_err()
                && tree.read(sys).is_err()
                && tree.list(metrics, 0).is_err()
        );
        assert_eq!(tree.list(sys, 16).expect("lists").count(), 1, "after the first");
        assert_eq!(tree.lookup(MOUNT_ROOT, b"snap").ok(), Some(SNAP));
        // A node joins the cluster after the mount has started.
        tree.set_files(
            ["sys/health", "sys/metrics", "nodes/a/status", "nodes/b/status", "sys/metrics"].map(file).into(),
        );
        assert_eq!(names(MOUNT_ROOT), ["mem", "jobs", "snap", "sys", "nodes"]);
        assert_eq!(names(tree.lookup(MOUNT_ROOT, b"nodes").expect("nodes")), ["a", "b"]);
        assert_eq!(tree.lookup(sys, b"metrics").ok(), Some(metrics), "existing paths stay");
        assert!(owns(sys) && owns(MOUNT_ROOT) && !owns(ROOT));
    }
}
