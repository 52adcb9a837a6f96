//! Decides which replies get a cache timeout (TTL) while other mounts exist, and what to invalidate when a
//! read lease ends. This module does no I/O and reads no clock. The design is in docs/design/leases.md, which
//! calls a name that is cached without a read lease *loose*.
//!
//! The kernel processes a reply, and starts its TTL, only when the requesting thread runs again. The mount
//! learns of that from the thread's next request, or by inspecting the thread in /proc.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kos_types::lease::TREE;
use kos_types::{Attr, FileKind, Ino, Time};

use super::OwnedName;

/// The longest TTL that is granted. It equals the TTL used while there is only one mount.
pub(crate) const TIME: Duration = Duration::from_secs(1);
/// A safety margin on TTL expiry, because the kernel measures time in clock ticks.
const MARGIN: Duration = Duration::from_millis(100);
/// A thread that sends no further request for this long is inspected in /proc. Its reply has certainly been
/// sent by then, because a mount that paused for this long would have lost its session.
const UNHEARD: Duration = Duration::from_secs(5);
/// How long a directory gets no TTLs after this mount has modified it. A modifying thread holds the
/// directory's lock, which would block the invalidation of names.
const QUIET: Duration = Duration::from_secs(5);
/// Limit on the tracked threads, inodes and names, each counted separately. Untracked items get no TTL.
const ENTRIES_MAX: usize = 65_536;
/// Limit on the replies about one name that the kernel may not have processed yet.
const UNUSED_MAX: usize = 256;
/// Maximum number of unleased names that a path walk validates in one directory. If there are more, they are
/// invalidated instead.
const COMPARED_MAX: usize = 16;

/// Identifies a version of an inode's attributes: ctime, mode, owner, group and size. An ACL change shows in
/// the ctime.
type Version = (Time, u32, u32, u32, u64);

const fn version(attr: &Attr) -> Version {
    (attr.ctime, attr.mode, attr.uid, attr.gid, attr.size)
}

/// When a reply was sent and, once known, a time by which the kernel had processed it.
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

/// A thread that may not have processed its last reply yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Unheard {
    pub(super) thread: u32,
    /// The sequence number of the reply.
    pub(super) count: u64,
}

/// The version of an inode's attributes that was last sent to the kernel.
#[derive(Debug)]
struct Inode {
    version: Version,
    /// The sequence number of the first reply that carried this version.
    since: u64,
    /// A reply to a request that started after this version was first sent.
    ///
    /// The kernel ignores replies to requests that predate an invalidation, and keeps checking permissions
    /// against its old attributes. Until it has processed this reply, the inode therefore gets no TTL, so
    /// that no further invalidation is needed.
    proof: Option<Answer>,
    has_time: bool,
}

impl Inode {
    /// Whether the kernel is known to have accepted this version.
    fn is_proved(&self) -> bool {
        self.proof.as_ref().is_some_and(|proof| proof.used_by().is_some())
    }
}

/// A directory entry that the kernel may have cached.
#[derive(Debug, Clone)]
struct Name {
    ino: Ino,
    /// The sequence number at which this record was created. `serial` is that of its last change, which shows
    /// whether an invalidation covered the current state.
    made: u64,
    serial: u64,
    /// A time by which the kernel had processed all replies except those in `unused`.
    used: Instant,
    unused: Vec<Answer>,
    /// Whether, after a rename, the kernel may map this name to an inode other than `ino`.
    is_mixed: bool,
}

impl Name {
    fn has_lapsed(&self, now: Instant) -> bool {
        let is_over = |used: Instant| used + TIME + MARGIN < now;
        is_over(self.used) && self.unused.iter().all(|answer| answer.used_by().is_some_and(is_over))
    }

    /// Whether the kernel may still have to process a reply about this name.
    fn is_under_way(&mut self) -> bool {
        let used = self.unused.extract_if(.., |answer| answer.used_by().is_some());
        self.used = used.filter_map(|answer| answer.used_by()).fold(self.used, Instant::max);
        !self.unused.is_empty()
    }
}

/// A name that the kernel may still have cached although no read lease covers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loose {
    pub(crate) name: Vec<u8>,
    /// The cached inode, for checking whether the name is still valid. `None` if the name must be invalidated
    /// regardless.
    pub(crate) ino: Option<Ino>,
    /// Whether a reply in flight could renew the TTL, so that merely expiring the name is not enough.
    pub(crate) is_under_way: bool,
    made: u64,
    serial: u64,
}

/// Tracks the names and attributes for which the kernel was given a TTL. If a `#[must_use]` method returns
/// inodes, the caller must invalidate their attributes before it calls any other method.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// The latest sequence number, which each reply and each change to a name increments.
    count: u64,
    /// The last reply to each thread, and its sequence number.
    threads: HashMap<u32, (Answer, u64)>,
    inodes: HashMap<Ino, Inode>,
    names: HashMap<OwnedName, Name>,
    /// The keys of `names`, indexed by the inode that they refer to.
    names_of: HashMap<Ino, Vec<OwnedName>>,
    /// The cached names that no read lease covers, by directory.
    loose: HashMap<Ino, HashSet<Vec<u8>>>,
    /// When this mount last modified each directory.
    changed: HashMap<Ino, Instant>,
    /// Disables TTLs before a handover, because the next process would not know what to invalidate.
    pub(crate) is_ending: bool,
}

impl Times {
    /// Records a request from `thread`, which proves that it has processed its previous reply. Returns that
    /// reply's sequence number.
    pub(crate) fn heard(&mut self, now: Instant, thread: u32) -> Option<u64> {
        let (answer, count) = self.threads.get(&thread)?;
        answer.used.get_or_init(|| now);
        Some(*count)
    }

    /// Returns the threads whose last reply has been unconfirmed for so long that they should be inspected in
    /// /proc.
    pub(super) fn unheard(&self, now: Instant) -> Vec<Unheard> {
        let is_due = |answer: &Answer| answer.used_by().is_none() && answer.given + UNHEARD <= now;
        let due = self.threads.iter().filter(|(_, (answer, _))| is_due(answer));
        due.map(|(&thread, &(_, count))| Unheard { thread, count }).collect()
    }

    /// Records that a thread has processed the given reply, unless it has received a newer one since.
    pub(super) fn has_run(&mut self, now: Instant, Unheard { thread, count }: Unheard) {
        if self.threads.get(&thread).is_some_and(|&(_, last)| last == count) {
            self.heard(now, thread);
        }
    }

    /// Records a reply that sends `attr` to `thread`. `counts` says that no notification about the inode
    /// precedes the reply, so that it can confirm the kernel's version.
    pub(crate) fn answers(&mut self, now: Instant, thread: u32, attr: &Attr, counts: bool) {
        let before = self.heard(now, thread);
        self.count += 1;
        let answer = Answer { given: now, used: Arc::default() };
        // Thread ID 0 stands for any thread outside the mount's PID namespace.
        if thread != 0 && (before.is_some() || self.threads.len() < ENTRIES_MAX) {
            self.threads.insert(thread, (answer.clone(), self.count));
        }
        if self.inodes.len() == ENTRIES_MAX && !self.inodes.contains_key(&attr.ino) {
            // This always frees entries, because a mount holds fewer read leases than `ENTRIES_MAX`.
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

    /// Records that this mount is modifying a directory.
    pub(crate) fn changes(&mut self, now: Instant, dir: Ino) {
        if self.changed.len() < ENTRIES_MAX {
            self.changed.insert(dir, now);
        }
    }

    /// Whether this mount modified `dir` too recently to grant TTLs in it.
    pub(crate) fn is_busy(&self, now: Instant, dir: Ino) -> bool {
        self.changed.get(&dir).is_some_and(|&at| now < at + QUIET)
    }

    /// Tries to grant a TTL for the attributes just recorded with `answers`. The caller must hold the inode's
    /// read lease.
    pub(crate) fn time_attr(&mut self, attr: &Attr) -> bool {
        let is_open = !self.has_loose(attr.ino) && !self.is_ending;
        let Some(inode) = self.inodes.get_mut(&attr.ino).filter(|_| is_open) else { return false };
        let gets = inode.is_proved() && inode.version == version(attr);
        inode.has_time |= gets;
        gets
    }

    /// Tries to grant a TTL for the name in the reply just recorded for `thread`. The caller must hold the
    /// read lease of `ino`.
    pub(crate) fn time_name(&mut self, now: Instant, thread: u32, key: OwnedName, ino: Ino) -> bool {
        let Some((answer, _)) = self.threads.get(&thread).cloned() else { return false };
        let is_loose = self.is_loose(&key);
        // Require confirmed attributes. If the size differed from its cached one, the kernel would wait for
        // pages before it processed the reply.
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

    /// Handles the end of an inode's read lease, or of all read leases for [`TREE`]. Returns the inodes whose
    /// attributes must be invalidated.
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

    /// Marks a name as unleased, so that every path walk through its directory must send GETATTR. Returns the
    /// directory if its attributes have to be invalidated for that.
    fn loosen(&mut self, now: Instant, (dir, name): OwnedName) -> Option<Ino> {
        self.names.get(&(dir, name.clone())).filter(|known| !known.has_lapsed(now))?;
        self.loose.entry(dir).or_default().insert(name);
        self.take_time(dir)
    }

    /// Returns the inode that the kernel may still have cached for an unleased name.
    pub(crate) fn loose_target(&self, now: Instant, key: &OwnedName) -> Option<Ino> {
        let name = self.names.get(key).filter(|name| self.is_loose(key) && !name.has_lapsed(now))?;
        Some(name.ino)
    }

    fn is_loose(&self, (dir, name): &OwnedName) -> bool {
        self.loose.get(dir).is_some_and(|loose| loose.contains(name))
    }

    /// Records a rename, in which the kernel moves the cached entry `from` and its TTL to `to`. Returns the
    /// target directory if its attributes must be invalidated.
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

    /// Records a reply that returns a name. If the kernel has the same directory cached under another name,
    /// it moves that entry as in a rename. Returns the inodes whose attributes must be invalidated.
    #[must_use]
    pub(crate) fn tells(&mut self, now: Instant, (dir, name): (Ino, &[u8]), attr: &Attr) -> Vec<Ino> {
        let known = self.names_of.get(&attr.ino).filter(|_| attr.kind == FileKind::Dir);
        let others = known.into_iter().flatten().filter(|other| (other.0, &other.1[..]) != (dir, name));
        let others: Vec<OwnedName> = others.cloned().collect();
        others.iter().filter_map(|other| self.moves(now, other, (dir, name.to_vec()))).collect()
    }

    /// Whether the kernel may have cached names in `dir` that no read lease covers.
    pub(crate) fn has_loose(&self, dir: Ino) -> bool {
        self.loose.contains_key(&dir)
    }

    /// Returns the unleased names in `dir`, which must be validated or invalidated before a path walk may
    /// continue.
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

    /// Whether the kernel may still have this name cached.
    pub(crate) fn lasts(&self, now: Instant, dir: Ino, loose: &Loose) -> bool {
        let known = self.names.get(&(dir, loose.name.clone()));
        known.is_some_and(|known| known.made == loose.made && !known.has_lapsed(now))
    }

    /// Removes the record of a name that was invalidated, unless the record has changed since the
    /// invalidation began.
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

    /// Whether the TTLs of all names have expired.
    pub(crate) fn have_lapsed(&self, now: Instant) -> bool {
        self.names.values().all(|name| name.has_lapsed(now))
    }

    /// Removes expired records.
    pub(crate) fn tidy(&mut self, now: Instant) {
        self.threads.retain(|_, (answer, _)| answer.used_by().is_none() || now < answer.given + UNHEARD);
        self.changed.retain(|_, at| now < *at + QUIET);
        let lapsed = self.names.iter().filter(|(_, name)| name.has_lapsed(now));
        for key in lapsed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
    }
}
