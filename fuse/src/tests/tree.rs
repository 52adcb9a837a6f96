//! Applies random namespace operations and compares the results with an in-memory reference tree. The tests
//! run both directly on `Fs` and through a kernel mount.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use kos_types::{FileKind, Ino, ROOT, RenameMode, Result};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{LiveMount, ModelFabric, Rng, put, read, root, unmounted};
use crate::fs::Fs;

/// The file names. There are few, so that most operations hit an existing entry.
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// The number of directory entries requested per call.
const PAGE: usize = 3;

/// A directory's path and a name in that directory. The root's path is `""`, and a child's path is like
/// `"/a"`.
type Name = (String, &'static str);

#[derive(Debug, Clone)]
enum TreeOp {
    File(Name, Vec<u8>),
    Dir(Name),
    Symlink(Name, String),
    Link(Name, Name),
    Unlink(Name),
    Rmdir(Name),
    Rename(Name, Name, RenameMode),
}

fn path((dir, name): &Name) -> String {
    format!("{dir}/{name}")
}

/// The observable state of an inode.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ObservedInode {
    kind: FileKind,
    nlink: u64,
    /// The contents of a file, or the target of a symbolic link.
    bytes: Vec<u8>,
}

/// The filesystem under test.
trait TreeTarget {
    /// Applies an operation. Returns the errno if it fails.
    fn apply(&mut self, op: &TreeOp) -> std::result::Result<(), i32>;
    /// Returns the state and inode number of a path, or `None` if it does not exist.
    fn observe(&mut self, path: &str) -> Option<(ObservedInode, u64)>;
    fn list(&mut self, dir: &str) -> Vec<(String, u64)>;
    /// Flushes buffered data and, on a kernel mount, drops all caches.
    fn restart(&mut self);
}

/// An inode of the reference tree, which may have several hard links.
#[derive(Debug, Clone)]
struct ReferenceInode {
    kind: FileKind,
    bytes: Vec<u8>,
    /// The inode number in the filesystem under test, once it has been observed.
    ino: Option<u64>,
}

/// The reference tree. `names` maps each path to the index of its inode in `nodes`.
#[derive(Debug, Default)]
struct ReferenceTree {
    names: BTreeMap<String, usize>,
    nodes: Vec<ReferenceInode>,
}

impl ReferenceTree {
    fn new() -> Self {
        let mut spec = Self::default();
        spec.add(String::new(), FileKind::Dir, &[]);
        spec
    }

    fn add(&mut self, path: String, kind: FileKind, bytes: &[u8]) {
        self.names.insert(path, self.nodes.len());
        self.nodes.push(ReferenceInode { kind, bytes: bytes.to_vec(), ino: None });
    }

    fn at(&self, path: &str) -> Option<usize> {
        self.names.get(path).copied()
    }

    fn is_dir(&self, path: &str) -> bool {
        self.at(path).is_some_and(|node| self.nodes[node].kind == FileKind::Dir)
    }

    /// Returns the paths of a directory's direct children.
    fn children<'a>(&'a self, dir: &'a str) -> impl Iterator<Item = &'a String> {
        self.names.keys().filter(move |path| path.rsplit_once('/').is_some_and(|(up, _)| up == dir))
    }

    fn is_empty(&self, dir: &str) -> bool {
        self.children(dir).next().is_none()
    }

    fn observe(&self, path: &str) -> Option<ObservedInode> {
        let at = self.at(path)?;
        let ReferenceInode { kind, bytes, .. } = self.nodes[at].clone();
        let nlink = if kind == FileKind::Dir {
            2 + self.children(path).filter(|path| self.is_dir(path)).count()
        } else {
            self.names.values().filter(|&&node| node == at).count()
        };
        Some(ObservedInode { kind, nlink: nlink as u64, bytes })
    }

    /// Returns every errno that `op` may fail with. The list is empty if `op` must succeed.
    fn expected_errors(&self, op: &TreeOp) -> Vec<i32> {
        let exists = |name: &Name| self.at(&path(name)).is_some();
        let is_dir = |name: &Name| self.is_dir(&path(name));
        let mut reasons = Vec::new();
        let mut when = |holds: bool, errno: i32| reasons.extend(holds.then_some(errno));
        match op {
            TreeOp::File(name, _) | TreeOp::Dir(name) | TreeOp::Symlink(name, _) => {
                when(exists(name), libc::EEXIST)
            }
            TreeOp::Link(from, to) => {
                when(!exists(from), libc::ENOENT);
                when(is_dir(from), libc::EPERM);
                when(exists(to), libc::EEXIST);
            }
            TreeOp::Unlink(name) => {
                when(!exists(name), libc::ENOENT);
                when(is_dir(name), libc::EISDIR);
            }
            TreeOp::Rmdir(name) => {
                when(!exists(name), libc::ENOENT);
                when(exists(name) && !is_dir(name), libc::ENOTDIR);
                when(is_dir(name) && !self.is_empty(&path(name)), libc::ENOTEMPTY);
            }
            TreeOp::Rename(from, to, mode) => {
                let same = exists(from) && self.at(&path(from)) == self.at(&path(to));
                let within = |dir: &str, top: &str| format!("{dir}/").starts_with(&format!("{top}/"));
                when(!exists(from), libc::ENOENT);
                when(is_dir(from) && within(&to.0, &path(from)), libc::EINVAL);
                when(*mode == RenameMode::NoReplace && exists(to), libc::EEXIST);
                when(*mode == RenameMode::Exchange && !exists(to), libc::ENOENT);
                if *mode == RenameMode::Exchange {
                    when(is_dir(to) && within(&from.0, &path(to)), libc::EINVAL);
                } else if exists(to) && !same {
                    when(is_dir(from) && !is_dir(to), libc::ENOTDIR);
                    when(!is_dir(from) && is_dir(to), libc::EISDIR);
                    when(is_dir(to) && !self.is_empty(&path(to)), libc::ENOTEMPTY);
                }
            }
        }
        reasons
    }

    /// Applies an operation that is known to be valid.
    fn apply(&mut self, op: &TreeOp) {
        match op {
            TreeOp::File(name, bytes) => self.add(path(name), FileKind::File, bytes),
            TreeOp::Dir(name) => self.add(path(name), FileKind::Dir, &[]),
            TreeOp::Symlink(name, to) => self.add(path(name), FileKind::Symlink, to.as_bytes()),
            TreeOp::Link(from, to) => {
                self.names.insert(path(to), self.names[&path(from)]);
            }
            TreeOp::Unlink(name) | TreeOp::Rmdir(name) => {
                self.names.remove(&path(name));
            }
            TreeOp::Rename(from, to, mode) => {
                let (from, to) = (path(from), path(to));
                // A rename between two hard links to the same inode does nothing.
                if self.at(&from) == self.at(&to) {
                    return;
                }
                let moved = self.take(&from);
                let other = self.take(&to);
                self.put(&to, moved);
                if *mode == RenameMode::Exchange {
                    self.put(&from, other);
                }
            }
        }
    }

    /// Removes the subtree at `top`, and returns its entries with paths relative to `top`.
    fn take(&mut self, top: &str) -> Vec<(String, usize)> {
        let below = format!("{top}/");
        let all = self.names.extract_if(.., |path, _| path == top || path.starts_with(&below));
        all.map(|(path, node)| (path[top.len()..].to_owned(), node)).collect()
    }

    fn put(&mut self, top: &str, all: Vec<(String, usize)>) {
        self.names.extend(all.into_iter().map(|(rest, node)| (format!("{top}{rest}"), node)));
    }
}

fn choose(rng: &mut Rng, spec: &ReferenceTree) -> TreeOp {
    let dirs: Vec<&String> = spec.names.keys().filter(|path| spec.is_dir(path)).collect();
    let mut name = || (dirs[rng.below(dirs.len())].clone(), NAMES[rng.below(NAMES.len())]);
    let (one, two) = (name(), name());
    // Keep the tree small enough to compare in full.
    let grows = spec.names.len() < 60;
    match rng.below(16) {
        0 | 1 if grows => {
            let len = rng.below(9000);
            TreeOp::File(one, rng.bytes(len))
        }
        2..5 if grows => TreeOp::Dir(one),
        5 if grows => TreeOp::Symlink(one, format!("to/{}", two.1)),
        6 | 7 if grows => TreeOp::Link(one, two),
        8 | 9 => TreeOp::Unlink(one),
        10 => TreeOp::Rmdir(one),
        11 | 12 => TreeOp::Rename(one, two, RenameMode::Exchange),
        13 => TreeOp::Rename(one, two, RenameMode::NoReplace),
        _ => TreeOp::Rename(one, two, RenameMode::Replace),
    }
}

/// Checks that the filesystem matches the reference tree, and that inode numbers are stable and unique.
fn compare(target: &mut impl TreeTarget, spec: &mut ReferenceTree, what: &str) {
    let paths: Vec<(String, usize)> = spec.names.iter().map(|(path, &node)| (path.clone(), node)).collect();
    for (path, node) in &paths {
        let (seen, ino) = target.observe(path).unwrap_or_else(|| panic!("{what}: {path} is gone"));
        assert_eq!(Some(seen), spec.observe(path), "{what}: {path}");
        let known = *spec.nodes[*node].ino.get_or_insert(ino);
        assert_eq!(ino, known, "{what}: {path} is another inode");
        if spec.is_dir(path) {
            let mut listed = target.list(path);
            listed.sort();
            let inside =
                spec.children(path).map(|path| path.rsplit('/').next().unwrap_or_default().to_owned());
            assert_eq!(
                listed.iter().map(|entry| entry.0.clone()).collect::<Vec<_>>(),
                inside.collect::<Vec<_>>()
            );
            for (name, ino) in listed {
                let node = spec.names[&format!("{path}/{name}")];
                assert_eq!(*spec.nodes[node].ino.get_or_insert(ino), ino, "{what}: listed {path}/{name}");
            }
        }
    }
    let mut numbers: Vec<_> =
        paths.iter().filter_map(|(_, node)| Some((spec.nodes[*node].ino?, node))).collect();
    numbers.sort_unstable();
    numbers.dedup();
    assert!(numbers.windows(2).all(|two| two[0].0 != two[1].0), "{what}: two inodes of one number");
}

fn run(target: &mut impl TreeTarget, rng: &mut Rng, steps: usize) {
    let mut spec = ReferenceTree::new();
    let mut outcomes = BTreeMap::new();
    for step in 0..steps {
        let op = choose(rng, &spec);
        let what = format!("step {step}: {op:?}");
        let reasons = spec.expected_errors(&op);
        let done = target.apply(&op);
        *outcomes.entry(done.err()).or_insert(0) += 1;
        match done {
            Ok(()) => assert!(reasons.is_empty(), "{what}: done, though {reasons:?}"),
            Err(errno) => assert!(reasons.contains(&errno), "{what}: {errno}, not one of {reasons:?}"),
        }
        if done.is_ok() {
            spec.apply(&op);
        }
        for name in NAMES {
            let path = format!("/{name}");
            assert_eq!(target.observe(&path).map(|seen| seen.0), spec.observe(&path), "{what}: {path}");
        }
        if step % 20 == 19 {
            compare(target, &mut spec, &what);
        }
        if rng.below(300) == 0 {
            target.restart();
        }
    }
    compare(target, &mut spec, "at the end");
    for errno in
        [libc::EEXIST, libc::ENOENT, libc::EPERM, libc::EISDIR, libc::ENOTDIR, libc::ENOTEMPTY, libc::EINVAL]
    {
        assert!(outcomes.contains_key(&Some(errno)), "{errno} was never met: {outcomes:?}");
    }
}

/// A target that calls `Fs` directly, without the kernel.
struct DirectTree {
    fs: Fs<ModelFabric>,
}

impl DirectTree {
    fn ino(&self, path: &str) -> Result<Ino> {
        path.split('/').skip(1).try_fold(ROOT, |dir, name| Ok(self.fs.lookup((dir, name.as_bytes()))?.ino))
    }

    fn create(&self, (dir, name): &Name, kind: FileKind, target: &str) -> Result<Ino> {
        let at = (self.ino(dir)?, name.as_bytes());
        Ok(self.fs.create(at, kind, (0o755, 0, 0), root(), target.as_bytes())?.ino)
    }

    fn try_apply(&self, op: &TreeOp) -> Result<()> {
        match op {
            TreeOp::File(name, bytes) => {
                let ino = self.create(name, FileKind::File, "")?;
                self.fs.write(ino, Some(0), bytes, false).map(drop)
            }
            TreeOp::Dir(name) => self.create(name, FileKind::Dir, "").map(drop),
            TreeOp::Symlink(name, to) => self.create(name, FileKind::Symlink, to).map(drop),
            TreeOp::Link(from, to) => {
                let ino = self.ino(&path(from))?;
                self.fs.link(ino, (self.ino(&to.0)?, to.1.as_bytes()), root()).map(drop)
            }
            TreeOp::Unlink((dir, name)) => self.fs.unlink((self.ino(dir)?, name.as_bytes())),
            TreeOp::Rmdir((dir, name)) => self.fs.rmdir((self.ino(dir)?, name.as_bytes())),
            TreeOp::Rename(from, to, mode) => {
                let name = |name: &Name| Ok((self.ino(&name.0)?, name.1));
                let ((from, a), (to, b)) = (name(from)?, name(to)?);
                self.fs.rename((from, a.as_bytes()), (to, b.as_bytes()), *mode, root())
            }
        }
    }
}

impl TreeTarget for DirectTree {
    fn apply(&mut self, op: &TreeOp) -> std::result::Result<(), i32> {
        self.try_apply(op).map_err(|e| e.errno())
    }

    fn observe(&mut self, path: &str) -> Option<(ObservedInode, u64)> {
        let attr = self.ino(path).and_then(|ino| self.fs.attr(ino)).ok()?;
        let bytes = match attr.kind {
            FileKind::File => read(&self.fs, attr.ino, 0, 10_000).expect("read"),
            FileKind::Symlink => self.fs.readlink(attr.ino).expect("readlink"),
            _ => Vec::new(),
        };
        Some((ObservedInode { kind: attr.kind, nlink: attr.nlink.into(), bytes }, attr.ino.0))
    }

    fn list(&mut self, dir: &str) -> Vec<(String, u64)> {
        let (ino, mut after, mut found) = (self.ino(dir).expect("directory"), 0, Vec::new());
        loop {
            let mut page = Vec::new();
            let add = |entry: &kos_types::Dirent| {
                if page.len() < PAGE {
                    page.push(entry.clone());
                }
                page.len() == PAGE
            };
            self.fs.list(ino, after, true, add).expect("list");
            let Some(last) = page.last() else { return found };
            after = last.cookie;
            let names = page.iter().map(|e| (String::from_utf8_lossy(&e.name).into_owned(), e.attr.ino.0));
            found.extend(names.filter(|(name, _)| name != "." && name != ".."));
        }
    }

    fn restart(&mut self) {
        self.fs.flush_all(None).expect("flush");
    }
}

#[test]
fn namespace_matches_reference_tree() {
    let mut rng = Rng::seeded(5);
    for _ in 0..4 {
        let (model, fs) = unmounted();
        let mut target = DirectTree { fs };
        run(&mut target, &mut rng, 2000);
        // List the whole tree, then delete it from the leaves up.
        let mut spec = vec![(String::new(), ROOT.0)];
        let mut at = 0;
        while at < spec.len() {
            let dir = spec[at].0.clone();
            if target.observe(&dir).is_some_and(|seen| seen.0.kind == FileKind::Dir) {
                spec.extend(target.list(&dir).into_iter().map(|(name, ino)| (format!("{dir}/{name}"), ino)));
            }
            at += 1;
        }
        for (path, _) in spec.iter().skip(1).rev() {
            let (dir, name) = path.rsplit_once('/').expect("below the top");
            let dir = target.ino(dir).expect("directory");
            let removed = target.fs.unlink((dir, name.as_bytes()));
            removed.or_else(|_| target.fs.rmdir((dir, name.as_bytes()))).expect("remove");
        }
        target.fs.files.reap();
        assert_eq!((model.stripes(), model.orphans()), (0, Vec::new()), "nothing is left");
    }
}

impl TreeTarget for LiveMount {
    fn apply(&mut self, op: &TreeOp) -> std::result::Result<(), i32> {
        let at = |name: &Name| self.path(&path(name)[1..]);
        let rename = |from: &Path, to: &Path, mode| {
            let flags = match mode {
                RenameMode::Replace => RenameFlags::empty(),
                RenameMode::NoReplace => RenameFlags::NOREPLACE,
                RenameMode::Exchange => RenameFlags::EXCHANGE,
                RenameMode::Whiteout => RenameFlags::WHITEOUT,
            };
            renameat_with(CWD, from, CWD, to, flags).map_err(Into::into)
        };
        let done = match op {
            TreeOp::File(name, bytes) => fs::File::create_new(at(name)).map(|_| put(&at(name), bytes)),
            TreeOp::Dir(name) => fs::create_dir(at(name)),
            TreeOp::Symlink(name, to) => symlink(to, at(name)),
            TreeOp::Link(from, to) => fs::hard_link(at(from), at(to)),
            TreeOp::Unlink(name) => fs::remove_file(at(name)),
            TreeOp::Rmdir(name) => fs::remove_dir(at(name)),
            TreeOp::Rename(from, to, mode) => rename(&at(from), &at(to), *mode),
        };
        done.map_err(|e| e.raw_os_error().expect("an errno"))
    }

    fn observe(&mut self, path: &str) -> Option<(ObservedInode, u64)> {
        let path = self.path(path.trim_start_matches('/'));
        let meta = fs::symlink_metadata(&path).ok()?;
        let (kind, bytes) = match meta.file_type() {
            kind if kind.is_dir() => (FileKind::Dir, Vec::new()),
            kind if kind.is_symlink() => (
                FileKind::Symlink,
                fs::read_link(&path).expect("readlink").into_os_string().into_encoded_bytes(),
            ),
            _ => (FileKind::File, fs::read(&path).expect("read")),
        };
        Some((ObservedInode { kind, nlink: meta.nlink(), bytes }, meta.ino()))
    }

    fn list(&mut self, dir: &str) -> Vec<(String, u64)> {
        use std::os::unix::fs::DirEntryExt;
        let entries = fs::read_dir(self.path(dir.trim_start_matches('/'))).expect("list");
        let entries = entries.map(|entry| entry.expect("entry"));
        entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.ino())).collect()
    }

    fn restart(&mut self) {
        self.remount();
    }
}

#[test]
fn mounted_namespace_matches_reference_tree() {
    run(&mut LiveMount::new(), &mut Rng::seeded(6), 2500);
}
