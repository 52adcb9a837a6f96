//! For how long the kernel may answer names and attributes by itself beside other mounts, and what it is told when a keep ends.
//! It has no clock and tells nobody. The reasons are in docs/design/leases.md.
//!
//! The kernel uses an answer only when the thread that asked runs again, and counts its time from then. That it has is known
//! when this thread asks something else, or by a look at the thread.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kos_types::lease::TREE;
use kos_types::{Attr, FileKind, Ino, Time};

use super::OwnedName;

/// The longest time that is given, as by a mount that is alone.
pub(crate) const TIME: Duration = Duration::from_secs(1);
/// The kernel counts in ticks.
const MARGIN: Duration = Duration::from_millis(100);
/// A thread that asks nothing more is looked at after so long. Its answer has gone out by then: a mount that stands still for
/// less loses its session.
const UNHEARD: Duration = Duration::from_secs(5);
/// Nothing in a directory gets a time for so long after this mount has changed it: who changes it has the lock that a sweep needs.
const QUIET: Duration = Duration::from_secs(5);
/// Threads, inodes and names, each. Beyond it nothing more gets a time.
const ENTRIES_MAX: usize = 65_536;
/// Answers about one name that may not be used yet.
const UNUSED_MAX: usize = 256;
/// Loose names that each walk through their directory compares. More are swept.
const COMPARED_MAX: usize = 16;

/// What tells one state of an inode from another. Access lists change the first.
type Version = (Time, u32, u32, u32, u64);

const fn version(attr: &Attr) -> Version {
    (attr.ctime, attr.mode, attr.uid, attr.gid, attr.size)
}

/// An answer, and by when the kernel had used it.
#[derive(Debug, Clone)]
struct Answer {
    given: Instant,
    used: Arc<OnceLock<Instant>>,
}

impl Answer {
    fn used_by(&self) -> Option<Instant> {
        self.used.get().copied()
    }
}

/// A thread of which it is not known whether it has used its last answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Unheard {
    pub(super) thread: u32,
    /// Of that answer.
    pub(super) count: u64,
}

/// An inode as it was last told.
#[derive(Debug)]
struct Inode {
    version: Version,
    /// The first answer that had it.
    since: u64,
    /// One to a question that was asked after that. The kernel ignores answers to questions from before a notification, and then
    /// checks rights by what it had: so nothing gets a time, and no notification is due, until it has used this one.
    proof: Option<Answer>,
    has_time: bool,
}

impl Inode {
    /// Whether the kernel surely has this version.
    fn is_proved(&self) -> bool {
        self.proof.as_ref().is_some_and(|proof| proof.used_by().is_some())
    }
}

/// A name that the kernel may answer.
#[derive(Debug, Clone)]
struct Name {
    ino: Ino,
    /// The count when this record was made, and at its last change: a sweep is of what was there before it.
    made: u64,
    serial: u64,
    /// By when all other answers were used.
    used: Instant,
    unused: Vec<Answer>,
    /// The kernel may have another inode by this name.
    is_mixed: bool,
}

impl Name {
    fn has_lapsed(&self, now: Instant) -> bool {
        let is_over = |used: Instant| used + TIME + MARGIN < now;
        is_over(self.used) && self.unused.iter().all(|answer| answer.used_by().is_some_and(is_over))
    }

    /// Whether an answer about it may still be on its way.
    fn is_under_way(&mut self) -> bool {
        let used = self.unused.extract_if(.., |answer| answer.used_by().is_some());
        self.used = used.filter_map(|answer| answer.used_by()).fold(self.used, Instant::max);
        !self.unused.is_empty()
    }
}

/// A name without a keep, which the kernel may still answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loose {
    pub(crate) name: Vec<u8>,
    /// What it may stand for and be right; nothing where it has to go in any case.
    pub(crate) ino: Option<Ino>,
    /// An answer on its way would give it a new time: to end the present one is not enough.
    pub(crate) is_under_way: bool,
    made: u64,
    serial: u64,
}

/// All that a mount's kernel was given a time for. Inodes in answers are those whose attributes the kernel is to forget, before
/// anything else happens here.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// Counts answers and changes.
    count: u64,
    /// The last answer to each, and its count.
    threads: HashMap<u32, (Answer, u64)>,
    inodes: HashMap<Ino, Inode>,
    names: HashMap<OwnedName, Name>,
    /// The same by what they stand for.
    names_of: HashMap<Ino, Vec<OwnedName>>,
    /// Those of them without a keep, by directory.
    loose: HashMap<Ino, HashSet<Vec<u8>>>,
    /// When this mount changed directories.
    changed: HashMap<Ino, Instant>,
    /// Nothing gets a time: another process is to go on, which will know of none.
    pub(crate) is_ending: bool,
}

impl Times {
    /// A thread asks something, so it has used what it was answered. Answers the count of that.
    pub(crate) fn heard(&mut self, now: Instant, thread: u32) -> Option<u64> {
        let (answer, count) = self.threads.get(&thread)?;
        answer.used.get_or_init(|| now);
        Some(*count)
    }

    /// Those that are to be looked at.
    pub(super) fn unheard(&self, now: Instant) -> Vec<Unheard> {
        let is_due = |answer: &Answer| answer.used_by().is_none() && answer.given + UNHEARD <= now;
        let due = self.threads.iter().filter(|(_, (answer, _))| is_due(answer));
        due.map(|(&thread, &(_, count))| Unheard { thread, count }).collect()
    }

    /// One of those has used that answer.
    pub(super) fn has_run(&mut self, now: Instant, Unheard { thread, count }: Unheard) {
        if self.threads.get(&thread).is_some_and(|&(_, last)| last == count) {
            self.heard(now, thread);
        }
    }

    /// A thread is answered with attributes. `counts`: the kernel is told nothing of the inode before that.
    pub(crate) fn answers(&mut self, now: Instant, thread: u32, attr: &Attr, counts: bool) {
        let before = self.heard(now, thread);
        self.count += 1;
        let answer = Answer { given: now, used: Arc::default() };
        // Threads that the mount's process cannot see have no number.
        if thread != 0 && (before.is_some() || self.threads.len() < ENTRIES_MAX) {
            self.threads.insert(thread, (answer.clone(), self.count));
        }
        if self.inodes.len() == ENTRIES_MAX && !self.inodes.contains_key(&attr.ino) {
            // Fewer than these have a keep.
            self.inodes.retain(|_, inode| inode.has_time);
        }
        let new = Inode { version: version(attr), since: self.count, proof: None, has_time: false };
        let inode = self.inodes.entry(attr.ino).or_insert(Inode { proof: None, ..new });
        if inode.version != new.version {
            *inode = Inode { has_time: inode.has_time, ..new };
        }
        if counts && !inode.is_proved() && before.is_some_and(|before| before >= inode.since) {
            inode.proof = Some(answer);
        }
    }

    /// A thread of this mount changes a directory.
    pub(crate) fn changes(&mut self, now: Instant, dir: Ino) {
        if self.changed.len() < ENTRIES_MAX {
            self.changed.insert(dir, now);
        }
    }

    /// Whether that was lately.
    pub(crate) fn is_busy(&self, now: Instant, dir: Ino) -> bool {
        self.changed.get(&dir).is_some_and(|&at| now < at + QUIET)
    }

    /// Whether the attributes that were just [answered](Self::answers) get a time. Their keep is held.
    pub(crate) fn time_attr(&mut self, attr: &Attr) -> bool {
        let is_open = !self.has_loose(attr.ino) && !self.is_ending;
        let Some(inode) = self.inodes.get_mut(&attr.ino).filter(|_| is_open) else { return false };
        let gets = inode.is_proved() && inode.version == version(attr);
        inode.has_time |= gets;
        gets
    }

    /// Whether the name that a thread was just [answered](Self::answers) gets a time. It stands for an inode whose keep is held.
    pub(crate) fn time_name(&mut self, now: Instant, thread: u32, key: OwnedName, ino: Ino) -> bool {
        let Some((answer, _)) = self.threads.get(&thread).cloned() else { return false };
        let is_loose = self.is_loose(&key);
        // With another size than it has the kernel waits for pages before it uses the answer.
        let is_proved = self.inodes.get(&ino).is_some_and(Inode::is_proved);
        let is_full = self.names.len() >= ENTRIES_MAX || self.is_ending;
        if is_loose || !is_proved || self.is_busy(now, key.0) || is_full {
            return false;
        }
        let name = self.record(now, key, ino);
        let gets = name.ino == ino && (!name.is_under_way() || name.unused.len() < UNUSED_MAX);
        name.unused.extend(gets.then_some(answer));
        gets
    }

    fn record(&mut self, now: Instant, key: OwnedName, ino: Ino) -> &mut Name {
        self.count += 1;
        let name = self.names.entry(key).or_insert_with_key(|key| {
            self.names_of.entry(ino).or_default().push(key.clone());
            Name { ino, made: self.count, serial: 0, used: now, unused: Vec::new(), is_mixed: false }
        });
        name.serial = self.count;
        name
    }

    /// An inode's keep ends; all for [`TREE`].
    #[must_use]
    pub(crate) fn unkept(&mut self, now: Instant, ino: Ino) -> Vec<Ino> {
        if ino == TREE {
            let all: Vec<Ino> = self.inodes.keys().chain(self.names_of.keys()).copied().collect();
            return all.into_iter().flat_map(|ino| self.unkept(now, ino)).collect();
        }
        let mut told = Vec::from_iter(self.take_time(ino));
        for key in self.names_of.get(&ino).cloned().unwrap_or_default() {
            told.extend(self.loosen(now, key));
        }
        told
    }

    fn take_time(&mut self, ino: Ino) -> Option<Ino> {
        std::mem::take(&mut self.inodes.get_mut(&ino)?.has_time).then_some(ino)
    }

    /// Shut the gate of a name: each walk through its directory asks for that one's attributes.
    fn loosen(&mut self, now: Instant, (dir, name): OwnedName) -> Option<Ino> {
        self.names.get(&(dir, name.clone())).filter(|known| !known.has_lapsed(now))?;
        self.loose.entry(dir).or_default().insert(name);
        self.take_time(dir)
    }

    /// What the kernel may answer for a name that has no keep.
    pub(crate) fn loose_target(&self, now: Instant, key: &OwnedName) -> Option<Ino> {
        let name = self.names.get(key).filter(|name| self.is_loose(key) && !name.has_lapsed(now))?;
        Some(name.ino)
    }

    fn is_loose(&self, (dir, name): &OwnedName) -> bool {
        self.loose.get(dir).is_some_and(|loose| loose.contains(name))
    }

    /// The kernel is about to rename: what it has of one name, with its time, is of the other then.
    #[must_use]
    pub(crate) fn moves(&mut self, now: Instant, from: &OwnedName, to: OwnedName) -> Option<Ino> {
        let old = self.names.get(from).filter(|old| !old.has_lapsed(now))?.clone();
        let new = self.record(now, to.clone(), old.ino);
        new.is_mixed |= old.is_mixed || new.ino != old.ino;
        new.used = new.used.max(old.used);
        for answer in old.unused {
            if !new.unused.iter().any(|known| Arc::ptr_eq(&known.used, &answer.used)) {
                new.unused.push(answer);
            }
        }
        self.loosen(now, to)
    }

    /// The kernel is told a name. It does the same with a directory that it has by another.
    #[must_use]
    pub(crate) fn tells(&mut self, now: Instant, (dir, name): (Ino, &[u8]), attr: &Attr) -> Vec<Ino> {
        let known = self.names_of.get(&attr.ino).filter(|_| attr.kind == FileKind::Dir);
        let others = known.into_iter().flatten().filter(|other| (other.0, &other.1[..]) != (dir, name));
        let others: Vec<OwnedName> = others.cloned().collect();
        others.iter().filter_map(|other| self.moves(now, other, (dir, name.to_vec()))).collect()
    }

    /// Whether a directory has names without a keep.
    pub(crate) fn has_loose(&self, dir: Ino) -> bool {
        self.loose.contains_key(&dir)
    }

    /// What a walk through a directory must not find unless it is right.
    pub(crate) fn loose(&mut self, now: Instant, dir: Ino) -> Vec<Loose> {
        let all = self.loose.get(&dir).cloned().unwrap_or_default();
        let are_many = all.len() > COMPARED_MAX;
        let mut loose = Vec::new();
        for name in all {
            let key = (dir, name);
            let Some(known) = self.names.get_mut(&key).filter(|known| !known.has_lapsed(now)) else {
                self.remove(&key);
                continue;
            };
            let is_under_way = known.is_under_way();
            let ino = Some(known.ino).filter(|_| !known.is_mixed && (is_under_way || !are_many));
            loose.push(Loose { name: key.1, ino, is_under_way, made: known.made, serial: known.serial });
        }
        loose
    }

    /// Whether the kernel may still answer it.
    pub(crate) fn lasts(&self, now: Instant, dir: Ino, loose: &Loose) -> bool {
        let known = self.names.get(&(dir, loose.name.clone()));
        known.is_some_and(|known| known.made == loose.made && !known.has_lapsed(now))
    }

    /// The kernel was told to end a name's time, or to drop one that was under way.
    pub(crate) fn swept(&mut self, dir: Ino, loose: Loose) {
        let key = (dir, loose.name);
        if self.names.get(&key).is_some_and(|known| known.serial == loose.serial) {
            self.remove(&key);
        }
    }

    fn remove(&mut self, key: &OwnedName) {
        let Some(name) = self.names.remove(key) else { return };
        if let Some(others) = self.names_of.get_mut(&name.ino) {
            others.retain(|other| other != key);
            if others.is_empty() {
                self.names_of.remove(&name.ino);
            }
        }
        if self.loose.get_mut(&key.0).is_some_and(|loose| loose.remove(&key.1) && loose.is_empty()) {
            self.loose.remove(&key.0);
        }
    }

    /// Whether the kernel answers no name any more.
    pub(crate) fn have_lapsed(&self, now: Instant) -> bool {
        self.names.values().all(|name| name.has_lapsed(now))
    }

    /// Forget what is over.
    pub(crate) fn tidy(&mut self, now: Instant) {
        self.threads.retain(|_, (answer, _)| answer.used_by().is_none() || now < answer.given + UNHEARD);
        self.changed.retain(|_, at| now < *at + QUIET);
        let lapsed = self.names.iter().filter(|(_, name)| name.has_lapsed(now));
        for key in lapsed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
    }
}
