//! Copies of sealed files in the memory of other nodes, as the leader has them made: what each is to have, what it has, and
//! which seals are being taken off.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::near::{self, File, Wanted, Why};
use kos_core::{Tables, policy, read};
use kos_rpc::{NearFile, NearStatus};
use kos_types::{Dirent, Error, FileKind, Ino, Kind, NodeId, Result, Seal, lock};

use super::nodes::{Nodes, OtherNode};
use super::sealed_copies::{BYTES_MIN, bytes_of};

/// For a node to say what it has.
const LIMIT: Duration = Duration::from_secs(2);
/// For all nodes to drop a copy, before the seal is taken off.
const DROP_LIMIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(5);
/// Directories whose attribute has changed that wait to be looked at, entries that are looked at below one, and at once.
const SPREADS_MAX: usize = 1024;
const SPREAD_MAX: usize = 1 << 20;
const LIST: usize = 256;

#[derive(Default)]
struct State {
    table: near::Near,
    /// Counts what changes in it.
    version: u64,
    /// The version by which each node was told last what it is to have, and has answered.
    told: BTreeMap<NodeId, u64>,
    /// Files whose seal is being taken off.
    barred: BTreeSet<Ino>,
    /// Files and directories whose attribute has changed: what is sealed there is to be looked at.
    to_spread: BTreeSet<Ino>,
}

/// All of them.
pub(crate) struct Near {
    /// Other machines may belong to the cluster: else nobody reads a copy of theirs.
    pub(crate) is_used: bool,
    state: Mutex<State>,
}

/// What one node was told last.
#[derive(Default)]
pub(crate) struct Told {
    files: Option<Vec<NearFile>>,
    version: Option<u64>,
}

/// Opens of a file are of another kind while its seal is taken off.
pub(crate) struct Barred<'a>(&'a Near, Ino);

impl Drop for Barred<'_> {
    fn drop(&mut self) {
        self.0.state().barred.remove(&self.1);
    }
}

impl Near {
    pub(crate) fn new(is_used: bool) -> Self {
        Self { is_used, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The file that is sealed so now, if it is worth copies.
    fn find<T: Tables>(tables: &T, ino: Ino) -> Result<Option<File>> {
        let attr = read::inode(tables, ino)?.attr;
        if attr.size < BYTES_MIN {
            return Ok(None);
        }
        Ok(read::seal(tables, &attr)?.map(|seal| File { seal, size: attr.size, bytes: bytes_of(&attr).0 }))
    }

    /// A program has opened a sealed file, which is open on the machines of these nodes now.
    pub(crate) fn opened<T: Tables>(&self, tables: &T, ino: Ino, at: &[NodeId]) -> Result<()> {
        let Some(file) = Self::find(tables, ino)? else { return Ok(()) };
        let mut state = self.state();
        if !state.barred.contains(&ino) && state.table.opened(file, at) {
            state.version += 1;
        }
        Ok(())
    }

    /// Have a node draw copies of those files that are sealed, as far as there is room.
    pub(crate) fn want<T: Tables>(
        &self,
        tables: &T,
        files: impl Iterator<Item = Ino>,
        node: NodeId,
        why: Why,
    ) -> Result<()> {
        let found = files.filter_map(|ino| match Self::find(tables, ino) {
            // It is gone.
            Err(e) if e.kind() == Kind::Stale => None,
            found => found.transpose(),
        });
        let mut found = found.collect::<Result<Vec<File>>>()?;
        let mut state = self.state();
        found.retain(|file| !state.barred.contains(&file.seal.ino));
        if state.table.want_all(&found, node, why) {
            state.version += 1;
        }
        Ok(())
    }

    /// The attribute of a file or directory has changed. What one was forgotten by is drawn when it is read.
    pub(crate) fn spread_later(&self, ino: Ino) {
        let mut state = self.state();
        if state.to_spread.len() < SPREADS_MAX {
            state.to_spread.insert(ino);
        }
    }

    /// The next one to look at.
    pub(crate) fn next_spread(&self) -> Option<Ino> {
        self.state().to_spread.pop_first()
    }

    /// Have the nodes that a file's attribute names draw copies of it, or of all that is sealed in a directory.
    pub(crate) fn spread<T: Tables>(
        &self,
        tables: &T,
        nodes: &Nodes,
        top: Ino,
        go_on: impl Fn() -> bool,
    ) -> Result<()> {
        let (mut left, mut seen) = (vec![(top, 0)], 0);
        while let Some((ino, after)) = left.pop().filter(|_| go_on() && seen < SPREAD_MAX) {
            if read::inode(tables, ino)?.attr.kind != FileKind::Dir {
                self.want_at(tables, nodes, ino)?;
                continue;
            }
            let entries = read::list(tables, ino, after, LIST)?;
            left.extend(entries.last().map(|last| (ino, last.cookie)));
            seen += entries.len();
            for Dirent { attr, .. } in entries {
                match attr.kind {
                    FileKind::Dir => left.push((attr.ino, 0)),
                    _ if attr.sealed => self.want_at(tables, nodes, attr.ino)?,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Have the nodes draw a copy of a file that its attribute, or that of a directory above, names.
    pub(crate) fn want_at<T: Tables>(&self, tables: &T, nodes: &Nodes, ino: Ino) -> Result<()> {
        if Self::find(tables, ino)?.is_none() {
            return Ok(());
        }
        let at = policy::near(tables, ino)?;
        let others = nodes.all().iter().map(|node| node.client.node());
        others
            .filter(|&node| at.has(node))
            .try_for_each(|node| self.want(tables, std::iter::once(ino), node, Why::Named))
    }

    /// Which nodes have how many bytes of a file.
    pub(crate) fn holders(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        self.state().table.holders(ino)
    }

    /// The files of which other nodes are to have copies.
    pub(crate) fn files(&self) -> Vec<Ino> {
        self.state().table.files()
    }

    /// Which nodes are to have a copy of a file, and how many bytes are there.
    pub(crate) fn copies(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        self.state().table.copies(ino).collect()
    }

    /// Bytes for which a node has room beside the copies that it is to have.
    pub(crate) fn free(&self, node: NodeId) -> u64 {
        self.state().table.free(node)
    }

    /// Whether something is to be told since then.
    pub(crate) fn has_news(&self, told: &Told) -> bool {
        let state = self.state();
        // Who takes a seal off waits for what nodes say.
        told.version != Some(state.version) || !state.barred.is_empty()
    }

    /// Tell a node what it is to have, if it does not know, and hear what it has.
    pub(crate) fn exchange<T: Tables>(
        &self,
        tables: &T,
        (nodes, node): (&Nodes, &OtherNode),
        told: &mut Told,
    ) -> Result<()> {
        let id = node.client.node();
        let (version, wanted) = {
            let state = self.state();
            (state.version, state.table.wanted(id))
        };
        let at =
            |from| nodes.find(from).ok().filter(|node| node.answers()).map(|node| (from, node.client.addr()));
        let with_address = |Wanted { file: File { seal, size, bytes }, from }| NearFile {
            seal,
            size,
            bytes,
            from: from.and_then(at),
        };
        let files: Vec<_> = wanted.into_iter().map(with_address).collect();
        let is_new = told.files.as_ref() != Some(&files);
        let asked = node.client.near(is_new.then(|| files.clone()), LIMIT).and_then(|asked| asked.near());
        let status = match asked {
            // It has no memory for any, or is of an earlier version.
            Err(e) if matches!(e.kind(), Kind::Unsupported | Kind::Invalid) => NearStatus::default(),
            other => other.inspect_err(|_| *told = Told::default())?,
        };
        *told = Told { files: Some(files), version: Some(version) };
        let unknown = {
            let mut state = self.state();
            if state.told.insert(id, version).is_none() {
                // It may be new, and named by attributes.
                let known = state.table.files();
                state.to_spread.extend(known);
            }
            state.table.heard(id, status.room, &status.files)
        };
        for seal in unknown {
            self.adopt(tables, seal, id)?;
        }
        Ok(())
    }

    /// A node has a copy of which nobody knows here: an earlier leader had it made.
    fn adopt<T: Tables>(&self, tables: &T, seal: Seal, node: NodeId) -> Result<()> {
        // A file that is gone has none that counts.
        let found = match Self::find(tables, seal.ino) {
            Err(e) if e.kind() == Kind::Stale => None,
            other => other?,
        };
        if let Some(file) = found.filter(|file| file.seal == seal) {
            let mut state = self.state();
            if !state.barred.contains(&seal.ino) {
                state.table.adopt(file, node);
                state.to_spread.insert(seal.ino);
                state.version += 1;
            }
        }
        Ok(())
    }

    /// A node does not answer.
    pub(crate) fn lost(&self, node: NodeId) {
        let mut state = self.state();
        if state.told.remove(&node).is_some() {
            state.table.lost(node);
            state.version += 1;
        }
    }

    /// Hear of which files this node has copies itself.
    pub(crate) fn note_first(&self, has: impl Fn(Ino) -> bool) {
        self.state().table.note_first(has);
    }

    /// Some seconds have passed: see who holds others up.
    pub(crate) fn judge(&self) {
        let mut state = self.state();
        if state.table.judge() {
            state.version += 1;
        }
    }

    /// An hour has passed.
    pub(crate) fn halve(&self) {
        self.state().table.halve();
    }

    /// The file is gone.
    pub(crate) fn forget(&self, ino: Ino) {
        let mut state = self.state();
        if state.table.forget(ino) {
            state.version += 1;
        }
    }

    /// Whether the seal of a file is being taken off: who opens it takes it for one without.
    pub(crate) fn is_barred(&self, ino: Ino) -> bool {
        self.state().barred.contains(&ino)
    }

    /// Have all nodes drop their copies of a file, and none make one while the answer lives.
    ///
    /// # Errors
    /// `InUse` when a program still reads one, or a node does not say.
    pub(crate) fn bar(&self, ino: Ino, nodes: &Nodes) -> Result<Barred<'_>> {
        let version = {
            let mut state = self.state();
            if !state.barred.insert(ino) {
                return Err(Error::new(Kind::InUse, "unseal: the file is already being unsealed"));
            }
            if state.table.forget(ino) {
                state.version += 1;
            }
            state.version
        };
        let barred = Barred(self, ino);
        let until = Instant::now() + DROP_LIMIT;
        loop {
            let state = self.state();
            // One that is silent for long is not waited for: nobody opens its copy, which is of an earlier seal then.
            let knows = |node: &OtherNode| {
                !node.answers() || state.told.get(&node.client.node()).is_some_and(|told| *told >= version)
            };
            let is_told = !self.is_used || nodes.all().iter().all(knows);
            if is_told && state.table.holders(ino).is_empty() {
                drop(state);
                return Ok(barred);
            }
            drop(state);
            if Instant::now() >= until {
                let what = if is_told {
                    "unseal: a program on another machine is reading the cached copy"
                } else {
                    "unseal: a node has not confirmed that it deleted its cached copy"
                };
                return Err(Error::new(Kind::InUse, what));
            }
            thread::sleep(POLL);
        }
    }
}
