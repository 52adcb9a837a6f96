//! Which nodes have whole copies of sealed files in their memory, near who reads them, and whom each takes its own from. Nodes
//! that draw one file at the same time form a chain, in which each feeds one other: so those that store it send it once.

mod chain;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::{Ino, NodeId, Seal};

/// Files that are remembered; of more those are forgotten that were opened least.
pub const FILES_MAX: usize = 8192;
/// Copies that one node is to have.
pub const COPIES_MAX: usize = 1024;
/// From this open on, counted over all machines, a file is worth copies: who reads it once may never come again.
const OPENS_MIN: u32 = 2;

/// A sealed file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct File {
    /// Which.
    pub seal: Seal,
    /// How long it is.
    pub size: u64,
    /// What a copy of it takes.
    pub bytes: u64,
}

/// A copy that a node is to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// Of which file.
    pub file: File,
    /// The node that it is taken from; without, from those that store the file.
    pub from: Option<NodeId>,
}

/// Why a copy is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Why {
    /// The file was opened again and again.
    Opened,
    /// Somebody has said so: nothing that was only opened pushes it out.
    Named,
}

/// Why there is a copy, and how often the file was opened for each, in thousandths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Worth(Why, u64);

impl Worth {
    /// Whether a copy makes way for another one. Of files that are read in turn none was opened much more often than another: those
    /// that are there stay.
    const fn yields_to(self, new: Self) -> bool {
        match (self.0, new.0) {
            (Why::Opened, Why::Named) => true,
            (Why::Named, Why::Opened) => false,
            _ => new.1 > self.1 + self.1 / 8 + 1000,
        }
    }
}

#[derive(Debug)]
struct Known {
    file: File,
    /// How often it was opened, halved each hour.
    opens: u32,
    copies: BTreeMap<NodeId, Copy>,
    /// The first node, which decides on its own copies, has one too.
    is_at_first: bool,
}

#[derive(Debug)]
struct Copy {
    why: Why,
    from: Option<NodeId>,
    /// Bytes that were there at the last [`Near::judge`], and that had come since the one before.
    done: u64,
    gained: u64,
    slow: u8,
}

impl Copy {
    const fn new(why: Why) -> Self {
        Self { why, from: None, done: 0, gained: 0, slow: 0 }
    }
}

/// A node as it said last.
#[derive(Debug, Default)]
struct Node {
    room: u64,
    has: BTreeMap<Seal, u64>,
    /// How many copies it is to have, and their bytes.
    copies: usize,
    bytes: u64,
}

/// What the leader knows of all copies. It is in memory alone: the nodes tell a new one what they have.
#[derive(Debug, Default)]
pub struct Near {
    files: BTreeMap<Ino, Known>,
    nodes: BTreeMap<NodeId, Node>,
}

impl Node {
    /// It is to have a copy less.
    const fn lose(&mut self, bytes: u64) {
        (self.copies, self.bytes) = (self.copies - 1, self.bytes - bytes);
    }
}

impl Known {
    /// What a copy is worth beside so many on other nodes: of files that do not all fit, several machines have more together if none
    /// has what another one has.
    fn worth(&self, why: Why, others: usize) -> Worth {
        Worth(why, u64::from(self.opens) * 1000 / (1 + others + usize::from(self.is_at_first)) as u64)
    }

    /// That of a copy that there is to be.
    fn worth_at(&self, node: NodeId) -> Option<Worth> {
        self.copies.get(&node).map(|copy| self.worth(copy.why, self.copies.len() - 1))
    }
}

impl Near {
    /// Bytes that a node has of a file, from the first one on.
    fn done(&self, node: NodeId, seal: Seal) -> u64 {
        self.nodes.get(&node).and_then(|node| node.has.get(&seal)).copied().unwrap_or(0)
    }

    /// What is known of a file, which may be new or sealed anew.
    fn know(&mut self, file: File) -> &mut Known {
        if self.files.len() >= FILES_MAX && !self.files.contains_key(&file.seal.ino) {
            let least = self.files.iter().min_by_key(|(_, known)| (!known.copies.is_empty(), known.opens));
            if let Some(ino) = least.map(|(&ino, _)| ino) {
                self.drop_file(ino);
            }
        }
        if self.files.get(&file.seal.ino).is_some_and(|known| known.file != file) {
            self.drop_file(file.seal.ino);
        }
        let new = || Known { file, opens: 0, copies: BTreeMap::new(), is_at_first: false };
        self.files.entry(file.seal.ino).or_insert_with(new)
    }

    /// A program has opened a file, which is open on the machines of these nodes now. Whether copies are wanted that were not.
    pub fn opened(&mut self, file: File, at: &[NodeId]) -> bool {
        let known = self.know(file);
        known.opens = known.opens.saturating_add(1);
        known.opens >= OPENS_MIN && at.iter().filter(|&&node| self.want(file, node, Why::Opened)).count() > 0
    }

    /// Have a node draw a copy, if there is room or others there are opened less. Whether it was not to have one.
    pub fn want(&mut self, file: File, node: NodeId, why: Why) -> bool {
        self.want_all(&[file], node, why)
    }

    /// The same of many. Whether any is new.
    pub fn want_all(&mut self, files: &[File], node: NodeId, why: Why) -> bool {
        // What is there already is looked at when there is no room beside it.
        let mut others = None;
        files.iter().filter(|file| self.want_beside(&mut others, **file, node, why)).count() > 0
    }

    fn want_beside(
        &mut self,
        others: &mut Option<Vec<(Worth, File)>>,
        file: File,
        node: NodeId,
        why: Why,
    ) -> bool {
        if !self.nodes.contains_key(&node) {
            return false;
        }
        let known = self.know(file);
        if let Some(copy) = known.copies.get_mut(&node) {
            copy.why = copy.why.max(why);
            return false;
        }
        let own = known.worth(why, known.copies.len());
        let Some(Node { room, copies, bytes, .. }) = self.nodes.get(&node) else { return false };
        let (mut short, is_full) = ((bytes + file.bytes).saturating_sub(*room), *copies >= COPIES_MAX);
        if short > 0 || is_full {
            let others = others.get_or_insert_with(|| self.at(node));
            let mut left = others.len();
            while short > 0 || (is_full && left == others.len()) {
                // The least of them stands last.
                let least = left.checked_sub(1).map(|last| others[last]);
                let Some((_, least)) = least.filter(|(worth, _)| worth.yields_to(own)) else { return false };
                short = short.saturating_sub(least.bytes);
                left -= 1;
            }
            others.split_off(left).into_iter().for_each(|(_, file)| self.drop_copy(file.seal.ino, node));
        }
        self.add_copy(file, node, why);
        true
    }

    /// It is to have one that it was not to have.
    fn add_copy(&mut self, file: File, node: NodeId, why: Why) {
        let Some(taker) = self.nodes.get_mut(&node) else { return };
        (taker.copies, taker.bytes) = (taker.copies + 1, taker.bytes + file.bytes);
        self.know(file).copies.insert(node, Copy::new(why));
        self.link(file.seal.ino, node);
    }

    fn drop_copy(&mut self, ino: Ino, node: NodeId) {
        let known = self.files.get(&ino).filter(|known| known.copies.contains_key(&node));
        let Some(bytes) = known.map(|known| known.file.bytes) else { return };
        self.leave(ino, node);
        self.nodes.get_mut(&node).into_iter().for_each(|node| node.lose(bytes));
    }

    /// Nobody is to have a copy of a file any more, which is forgotten.
    fn drop_file(&mut self, ino: Ino) -> Option<Known> {
        let gone = self.files.remove(&ino)?;
        for node in gone.copies.keys() {
            self.nodes.get_mut(node).into_iter().for_each(|node| node.lose(gone.file.bytes));
        }
        Some(gone)
    }

    /// The files that a node is to have copies of, those first that are worth most.
    fn at(&self, node: NodeId) -> Vec<(Worth, File)> {
        let own = self.files.values().filter_map(|known| Some((known.worth_at(node)?, known.file)));
        let mut own: Vec<_> = own.collect();
        own.sort_unstable_by_key(|(worth, file)| (core::cmp::Reverse(*worth), file.seal));
        own
    }

    /// A node says what it has, and how many bytes its copies may take. Answers seals that are not known, as after another
    /// machine took the first one's place.
    pub fn heard(&mut self, node: NodeId, room: u64, has: &[(Seal, u64)]) -> Vec<Seal> {
        let has: BTreeMap<Seal, u64> = has.iter().copied().collect();
        // One that is back has what it had.
        let is_back = !self.nodes.contains_key(&node);
        let is_known = |seal: &&Seal| !is_back && self.files.contains_key(&seal.ino);
        let unknown = has.keys().filter(|seal| !is_known(seal)).copied().collect();
        let known = self.nodes.entry(node).or_default();
        (known.room, known.has) = (room, has);
        let mut over = known.bytes.saturating_sub(room);
        let mut own = if over > 0 { self.at(node) } else { Vec::new() };
        while over > 0
            && let Some((_, least)) = own.pop()
        {
            over = over.saturating_sub(least.bytes);
            self.drop_copy(least.seal.ino, node);
        }
        unknown
    }

    /// A node has a copy that was not known, of a file that is still sealed so.
    pub fn adopt(&mut self, file: File, node: NodeId) {
        let known = self.know(file);
        known.opens = known.opens.max(1);
        if !known.copies.contains_key(&node) {
            self.add_copy(file, node, Why::Opened);
        }
    }

    /// A node does not answer any more.
    pub fn lost(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        let files: Vec<Ino> = self.files.keys().copied().collect();
        files.into_iter().for_each(|ino| self.drop_copy(ino, node));
    }

    /// The seal is taken off, or the file is gone: nobody is to have a copy. Whether anybody was.
    pub fn forget(&mut self, ino: Ino) -> bool {
        self.drop_file(ino).is_some_and(|known| !known.copies.is_empty())
    }

    /// Hear of which files the first node has copies itself.
    pub fn note_first(&mut self, has: impl Fn(Ino) -> bool) {
        self.files.iter_mut().for_each(|(&ino, known)| known.is_at_first = has(ino));
    }

    /// An hour has passed.
    pub fn halve(&mut self) {
        self.files.values_mut().for_each(|known| known.opens /= 2);
        self.files.retain(|_, known| known.opens > 0 || !known.copies.is_empty());
    }

    /// The files of which there are to be copies.
    #[must_use]
    pub fn files(&self) -> Vec<Ino> {
        let copied = self.files.iter().filter(|(_, known)| !known.copies.is_empty());
        copied.map(|(&ino, _)| ino).collect()
    }

    /// What a node is to have, in the order in which it is to be drawn.
    #[must_use]
    pub fn wanted(&self, node: NodeId) -> Vec<Wanted> {
        let is_whole = |file: &File| self.done(node, file.seal) >= file.size;
        let from =
            |file: &File| self.files.get(&file.seal.ino)?.copies.get(&node)?.from.filter(|_| !is_whole(file));
        self.at(node).into_iter().map(|(_, file)| Wanted { file, from: from(&file) }).collect()
    }

    /// Bytes for which a node has room beside the copies that it is to have.
    #[must_use]
    pub fn free(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |node| node.room.saturating_sub(node.bytes))
    }

    /// Which nodes are to have a copy of a file, and how many bytes are there.
    pub fn copies(&self, ino: Ino) -> impl Iterator<Item = (NodeId, u64)> {
        let known = self.files.get(&ino).into_iter();
        known.flat_map(|known| known.copies.keys().map(|&node| (node, self.done(node, known.file.seal))))
    }

    /// Which nodes have how many bytes of a file, whatever they are to have.
    #[must_use]
    pub fn holders(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        let of = |node: &Node| {
            let range =
                Seal { ino, since: kos_types::Seq(0) }..=Seal { ino, since: kos_types::Seq(u64::MAX) };
            node.has.range(range).next_back().map(|(_, &done)| done)
        };
        self.nodes.iter().filter_map(|(&id, node)| Some((id, of(node)?))).collect()
    }
}
