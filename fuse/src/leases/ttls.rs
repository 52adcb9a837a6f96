//! Decides which replies the kernel may cache while other mounts exist. Such a reply gets a cache timeout
//! (TTL).
//!
//! A TTL requires a *read lease*, which is the leader's permission to cache an inode's metadata. When a read
//! lease ends, this module decides what to invalidate. A name is *unleased* if the kernel may still cache it
//! although its read lease has ended.
//!
//! A TTL does not start when the reply is sent. It starts when the requesting thread runs again and processes
//! the reply. The mount learns of that from the thread's next request, or by inspecting the thread in /proc.
//!
//! This module does no I/O and reads no clock. The design is in docs/design/leases.md.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kos_types::lease::TREE;
use kos_types::{Attr, FileKind, Ino, Time};

use super::OwnedName;

/// The longest time for which a reply lets the kernel cache a name or attributes. The same time applies while
/// there is only one mount.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(1);
/// A safety margin on TTL expiry, because the kernel measures time in clock ticks.
const MARGIN: Duration = Duration::from_millis(100);
/// How long after a reply the mount waits for the calling thread's next request. Such a request proves that
/// the thread has processed the reply. If none arrives, the mount inspects the thread in /proc instead.
///
/// The inspection is valid only if the reply has really been sent to the kernel. That is certain after this
/// time, because a mount that stalled for so long would have lost its session.
const INSPECT_AFTER: Duration = Duration::from_secs(5);
/// After this mount modifies a directory, the kernel is not allowed to cache the directory's names for this
/// long.
///
/// Names in a busy directory are hard to invalidate. An invalidation needs the kernel's lock on the
/// directory, and each modification holds that lock.
const QUIET: Duration = Duration::from_secs(5);
/// The number of changes in other directories after which the mount assumes that programs have finished
/// modifying a directory. The kernel may then cache that directory's attributes and subdirectories without
/// waiting for the `QUIET` period. This lets a program such as tar resolve the upper levels of its tree
/// without FUSE requests.
const CHANGES_ELSEWHERE: u64 = 8;
/// The maximum number of entries in each of the tracker's tables: threads, inodes and names. If an item does
/// not fit, the kernel is not allowed to cache it.
const ENTRIES_MAX: usize = 65_536;
/// The maximum number of in-flight replies per name. A reply is in flight until the kernel is known to have
/// processed it.
const IN_FLIGHT_MAX: usize = 256;
/// The maximum number of names per directory that the mount checks for staleness during a path walk. A name
/// needs this check if the kernel still caches it after its read lease has ended. If more names need the
/// check, the mount marks them all as expired instead, if the kernel supports that.
const COMPARED_MAX: usize = 16;

/// Identifies a version of an inode's attributes: ctime, mode, owner, group and size. An ACL change shows in
/// the ctime.
type AttrVersion = (Time, u32, u32, u32, u64);

const fn version(attr: &Attr) -> AttrVersion {
    (attr.ctime, attr.mode, attr.uid, attr.gid, attr.size)
}

/// The timing of a reply. `sent` is when the mount sent the reply. `processed` is empty at first, and is set
/// when the mount learns that the kernel has processed the reply.
#[derive(Debug, Clone)]
struct SentReply {
    sent: Instant,
    processed: Arc<OnceLock<Instant>>,
}

impl SentReply {
    fn processed_by(&self) -> Option<Instant> {
        self.processed.get().copied()
    }
}

/// The latest FUSE reply to a thread, which the kernel may not have applied to its caches yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct UnconfirmedReply {
    pub(super) thread: u32,
    /// The sequence number of the reply.
    pub(super) sequence: u64,
}

/// The last modification that this mount made in a directory.
#[derive(Debug, Clone, Copy)]
struct DirChange {
    at: Instant,
    /// The mount's count of modifications in all directories, at the time of this modification.
    number: u64,
    /// True if a path lookup has had to wait for the invalidation of a stale name during the current series
    /// of modifications in this directory.
    is_contended: bool,
}

/// The version of an inode's attributes that was last sent to the kernel.
#[derive(Debug)]
struct SentInode {
    version: AttrVersion,
    /// The sequence number of the first reply that carried this version.
    since: u64,
    /// The reply that confirms this version of the attributes. Once the kernel has processed this reply, it
    /// is known to have the version.
    ///
    /// The first reply with a new version cannot confirm it. An invalidation may have arrived during that
    /// request. The kernel then ignores the new attributes, and keeps checking permissions against the old
    /// ones.
    ///
    /// The confirmation is therefore the reply to a second request, which started after the first reply was
    /// sent. No invalidation is needed during the second request, because the kernel may not cache
    /// unconfirmed attributes.
    confirmation: Option<SentReply>,
    has_ttl: bool,
    is_dir: bool,
}

impl SentInode {
    /// Whether the kernel is known to have stored this version of the inode's attributes.
    fn is_confirmed(&self) -> bool {
        self.confirmation.as_ref().is_some_and(|proof| proof.processed_by().is_some())
    }
}

/// A directory entry that the kernel may have cached.
#[derive(Debug, Clone)]
struct KernelDentry {
    ino: Ino,
    /// The sequence number at which this record was created.
    ///
    /// The next field, `serial`, is the sequence number of the record's last change. It reveals whether the
    /// record changed while the name was being invalidated.
    created: u64,
    serial: u64,
    /// The latest time at which the kernel was found to have processed a reply about this name. Replies that
    /// are still listed in the `in_flight` field do not count yet.
    processed: Instant,
    in_flight: Vec<SentReply>,
    /// True if the mount is not sure which inode the kernel has cached for this name. After a rename, it may
    /// be a different inode than `ino`.
    is_ambiguous: bool,
    /// True while a kernel that cannot expire names is being told to remove this one. The record then stays.
    is_being_removed: bool,
}

impl KernelDentry {
    fn has_expired(&self, now: Instant) -> bool {
        let is_over = |used: Instant| used + TTL_MAX + MARGIN < now;
        is_over(self.processed)
            && self.in_flight.iter().all(|reply| reply.processed_by().is_some_and(is_over))
    }

    /// Whether the kernel may still have to process a reply about this name.
    fn has_reply_in_flight(&mut self) -> bool {
        let used = self.in_flight.extract_if(.., |reply| reply.processed_by().is_some());
        self.processed = used.filter_map(|reply| reply.processed_by()).fold(self.processed, Instant::max);
        !self.in_flight.is_empty()
    }
}

/// How an unleased name leaves the kernel's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Invalidation {
    /// The mount marks the name as expired, which is harmless even if the name is correct.
    Expire,
    /// The mount reports the name as deleted. That unmounts all filesystems below the name and makes `getcwd` fail
    /// there, so the mount must first check whether the name is stale.
    Remove,
    /// The mount waits until the name's TTL ends.
    Wait,
}

/// A name that the kernel may still have cached although no read lease covers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnleasedName {
    pub(crate) name: Vec<u8>,
    /// The inode that the name refers to in the kernel's cache. The mount compares it with the current inode
    /// to see whether the name is stale. `None` means that the name must be invalidated without a comparison.
    pub(crate) ino: Option<Ino>,
    pub(crate) invalidation: Invalidation,
    created: u64,
    serial: u64,
}

/// Tracks the names and attributes that the kernel was allowed to cache.
///
/// Some methods return inodes, and are marked `#[must_use]`. The caller must invalidate the attributes of
/// those inodes in the kernel before it uses the tracker again.
#[derive(Debug, Default)]
pub(crate) struct TtlTracker {
    /// A counter that orders the tracker's events. It is incremented for each reply to the kernel, and for
    /// each change to an entry in the `names` field.
    sequence: u64,
    /// The last reply to each thread, and its sequence number.
    threads: HashMap<u32, (SentReply, u64)>,
    inodes: HashMap<Ino, SentInode>,
    /// The number of inodes that the last pruning of `inodes` had to keep. They do not count towards its limit.
    inodes_kept: usize,
    names: HashMap<OwnedName, KernelDentry>,
    /// A reverse index of the `names` field. For each inode, it lists the cached names that refer to that
    /// inode.
    names_of: HashMap<Ino, Vec<OwnedName>>,
    /// The cached names that no read lease covers, by directory.
    unleased: HashMap<Ino, HashSet<Vec<u8>>>,
    /// When this mount last modified each directory.
    changed: HashMap<Ino, DirChange>,
    dir_changes: u64,
    /// Set while the mount is stopping, or is being handed over to a new process. No TTLs are granted then, because
    /// no process could revoke them.
    pub(crate) is_handing_over: bool,
    /// Set if the kernel can remove a name but not mark it as expired, because it lacks `EXPIRE_ONLY`.
    pub(crate) cannot_expire: bool,
}

impl TtlTracker {
    /// Records that the given thread has sent a new request. This proves that the thread has processed the
    /// previous reply. Returns the sequence number of that reply.
    pub(crate) fn note_request(&mut self, now: Instant, thread: u32) -> Option<u64> {
        let (reply, count) = self.threads.get(&thread)?;
        reply.processed.get_or_init(|| now);
        Some(*count)
    }

    /// Returns the threads that have sent no request for `INSPECT_AFTER` since their last reply. The caller
    /// should check in /proc whether they have processed that reply.
    pub(super) fn unconfirmed(&self, now: Instant) -> Vec<UnconfirmedReply> {
        let is_due = |reply: &SentReply| reply.processed_by().is_none() && reply.sent + INSPECT_AFTER <= now;
        let due = self.threads.iter().filter(|(_, (reply, _))| is_due(reply));
        due.map(|(&thread, &(_, count))| UnconfirmedReply { thread, sequence: count }).collect()
    }

    /// Records that a thread has processed the given reply. Does nothing if the thread has been sent a newer
    /// reply since.
    pub(super) fn confirm(
        &mut self,
        now: Instant,
        UnconfirmedReply { thread, sequence: count }: UnconfirmedReply,
    ) {
        if self.threads.get(&thread).is_some_and(|&(_, last)| last == count) {
            self.note_request(now, thread);
        }
    }

    /// Records that a reply with these attributes is being sent to the given thread.
    ///
    /// The `confirms` argument says whether the reply may later count as proof that the kernel has the
    /// attributes. Pass false if the mount will send a notification about the inode before the reply. After a
    /// notification, the kernel may ignore the reply's attributes.
    pub(crate) fn note_reply(&mut self, now: Instant, thread: u32, attr: &Attr, confirms: bool) {
        let before = self.note_request(now, thread);
        self.sequence += 1;
        let reply = SentReply { sent: now, processed: Arc::default() };
        // Do not track thread ID 0, which the kernel reports for all threads outside the mount's PID
        // namespace.
        if thread != 0 && (before.is_some() || self.threads.len() < ENTRIES_MAX) {
            self.threads.insert(thread, (reply.clone(), self.sequence));
        }
        if self.inodes.len() >= ENTRIES_MAX + self.inodes_kept && !self.inodes.contains_key(&attr.ino) {
            // The table is full, so remove the inodes that have no TTL. The others have a read lease,
            // which bounds their number.
            self.inodes.retain(|_, inode| inode.has_ttl);
            self.inodes_kept = self.inodes.len();
        }
        let new = SentInode {
            version: version(attr),
            since: self.sequence,
            confirmation: None,
            has_ttl: false,
            is_dir: attr.kind == FileKind::Dir,
        };
        let inode = self.inodes.entry(attr.ino).or_insert(SentInode { confirmation: None, ..new });
        if inode.version != new.version {
            *inode = SentInode { has_ttl: inode.has_ttl, ..new };
        }
        if confirms && !inode.is_confirmed() && before.is_some_and(|before| before >= inode.since) {
            inode.confirmation = Some(reply);
        }
    }

    /// Records that this mount is modifying a directory.
    pub(crate) fn note_dir_change(&mut self, now: Instant, dir: Ino) {
        if self.changed.len() < ENTRIES_MAX {
            self.dir_changes += 1;
            let is_contended = self.changed.get(&dir).is_some_and(|change| change.is_contended);
            self.changed.insert(dir, DirChange { at: now, number: self.dir_changes, is_contended });
        }
    }

    /// Records that a path walk has to wait until a stale name in the directory is invalidated.
    pub(super) fn note_blocked_walk(&mut self, dir: Ino) {
        self.changed.entry(dir).and_modify(|change| change.is_contended = true);
    }

    /// Whether the directory will probably change again soon, so that the kernel should not cache it.
    pub(crate) fn is_busy(&self, now: Instant, dir: Ino) -> bool {
        let is_active =
            |change: &DirChange| change.is_contended || self.dir_changes < change.number + CHANGES_ELSEWHERE;
        self.was_recently_changed(now, dir) && self.changed.get(&dir).is_some_and(is_active)
    }

    /// Whether this mount has modified the directory within the last `QUIET` period. If so, the kernel must
    /// not cache the names of its files.
    pub(crate) fn was_recently_changed(&self, now: Instant, dir: Ino) -> bool {
        self.changed.get(&dir).is_some_and(|change| now < change.at + QUIET)
    }

    /// Returns true if the kernel may cache these attributes, and records that decision. The caller must
    /// first call `note_reply` for them, and must hold the inode's read lease.
    pub(crate) fn grant_attr_ttl(&mut self, attr: &Attr) -> bool {
        let is_open = !self.has_unleased(attr.ino) && !self.is_handing_over;
        let Some(inode) = self.inodes.get_mut(&attr.ino).filter(|_| is_open) else { return false };
        let granted = inode.is_confirmed() && inode.version == version(attr);
        inode.has_ttl |= granted;
        granted
    }

    /// Returns true if the kernel may cache the name in `key`, and records that decision. The caller must
    /// first call `note_reply` for the same thread, and must hold the inode's read lease.
    pub(crate) fn grant_entry_ttl(&mut self, now: Instant, thread: u32, key: OwnedName, ino: Ino) -> bool {
        let Some((reply, _)) = self.threads.get(&thread).cloned() else { return false };
        let is_loose = self.is_unleased(&key);
        // Grant the TTL only if the kernel is known to have the inode's current attributes. Otherwise the
        // reply might change the cached file size. The kernel would then wait for the file's pages, which
        // would delay the start of the TTL.
        let is_proved = self.inodes.get(&ino).is_some_and(SentInode::is_confirmed);
        let is_full = self.names.len() >= ENTRIES_MAX || self.is_handing_over;
        let is_dir = self.inodes.get(&ino).is_some_and(|inode| inode.is_dir);
        let is_changing =
            if is_dir { self.is_busy(now, key.0) } else { self.was_recently_changed(now, key.0) };
        // Programs often rename a file over another. Without `EXPIRE_ONLY`, they would then wait for the old TTL.
        let is_excluded = self.cannot_expire && !is_dir;
        if is_loose || !is_proved || is_changing || is_full || is_excluded {
            return false;
        }
        let name = self.record(now, key, ino);
        let granted =
            name.ino == ino && (!name.has_reply_in_flight() || name.in_flight.len() < IN_FLIGHT_MAX);
        name.in_flight.extend(granted.then_some(reply));
        granted
    }

    fn record(&mut self, now: Instant, key: OwnedName, ino: Ino) -> &mut KernelDentry {
        self.sequence += 1;
        let name = self.names.entry(key).or_insert_with_key(|key| {
            self.names_of.entry(ino).or_default().push(key.clone());
            KernelDentry {
                ino,
                created: self.sequence,
                serial: 0,
                processed: now,
                in_flight: Vec::new(),
                is_ambiguous: false,
                is_being_removed: false,
            }
        });
        name.serial = self.sequence;
        name
    }

    /// Records that an inode's read lease has ended. If `ino` is [`TREE`], all read leases have ended.
    /// Returns the inodes whose attributes must be invalidated.
    #[must_use]
    pub(crate) fn read_lease_ended(&mut self, now: Instant, ino: Ino) -> Vec<Ino> {
        if ino == TREE {
            let all: Vec<Ino> = self.inodes.keys().chain(self.names_of.keys()).copied().collect();
            return all.into_iter().flat_map(|ino| self.read_lease_ended(now, ino)).collect();
        }
        let mut to_invalidate = Vec::from_iter(self.revoke_ttl(ino));
        for key in self.names_of.get(&ino).cloned().unwrap_or_default() {
            to_invalidate.extend(self.mark_unleased(now, key));
        }
        to_invalidate
    }

    fn revoke_ttl(&mut self, ino: Ino) -> Option<Ino> {
        std::mem::take(&mut self.inodes.get_mut(&ino)?.has_ttl).then_some(ino)
    }

    /// Records that the kernel still caches a name although its read lease has ended.
    ///
    /// Returns the parent directory if the kernel may have that directory's attributes cached. The caller
    /// must then invalidate those attributes. This forces the kernel to send a GETATTR at every path walk
    /// through the directory, which lets the mount check the name.
    fn mark_unleased(&mut self, now: Instant, (dir, name): OwnedName) -> Option<Ino> {
        self.names.get(&(dir, name.clone())).filter(|known| !known.has_expired(now))?;
        self.unleased.entry(dir).or_default().insert(name);
        self.revoke_ttl(dir)
    }

    /// Checks whether the kernel may still cache this name although the name's read lease has ended. If so,
    /// returns the inode that the kernel has cached for the name.
    pub(crate) fn unleased_target(&self, now: Instant, key: &OwnedName) -> Option<Ino> {
        let name = self.names.get(key).filter(|name| self.is_unleased(key) && !name.has_expired(now))?;
        Some(name.ino)
    }

    fn is_unleased(&self, (dir, name): &OwnedName) -> bool {
        self.unleased.get(dir).is_some_and(|unleased| unleased.contains(name))
    }

    /// Records a rename. The kernel moves its cached entry, with the remaining TTL, from the old name to the
    /// new name. Returns the target directory if its attributes must be invalidated.
    #[must_use]
    pub(crate) fn note_rename(&mut self, now: Instant, from: &OwnedName, to: OwnedName) -> Option<Ino> {
        let old = self.names.get(from).filter(|old| !old.has_expired(now))?.clone();
        let new = self.record(now, to.clone(), old.ino);
        new.is_ambiguous |= old.is_ambiguous || new.ino != old.ino;
        new.processed = new.processed.max(old.processed);
        for reply in old.in_flight {
            if !new.in_flight.iter().any(|known| Arc::ptr_eq(&known.processed, &reply.processed)) {
                new.in_flight.push(reply);
            }
        }
        self.mark_unleased(now, to)
    }

    /// Records a reply that resolves a name in `dir`. `attr` describes the inode that was found. Returns the
    /// inodes whose attributes must be invalidated.
    ///
    /// The inode may be a directory that the kernel has cached under another name. The kernel then moves the
    /// cached entry to the new name. This function records that move as a rename.
    #[must_use]
    pub(crate) fn note_entry(&mut self, now: Instant, (dir, name): (Ino, &[u8]), attr: &Attr) -> Vec<Ino> {
        if self.cannot_expire {
            let key = (dir, name.to_vec());
            if self.names.get(&key).is_some_and(|known| known.ino != attr.ino) {
                self.note_replacement(now, &key);
            }
        }
        let known = self.names_of.get(&attr.ino).filter(|_| attr.kind == FileKind::Dir);
        let others = known.into_iter().flatten().filter(|other| (other.0, &other.1[..]) != (dir, name));
        let others: Vec<OwnedName> = others.cloned().collect();
        others.iter().filter_map(|other| self.note_rename(now, other, (dir, name.to_vec()))).collect()
    }

    /// Records that the kernel may put another directory at this name. A comparison would then call the name stale,
    /// and its removal would hit the new directory, so a kernel that cannot expire the name must outwait its TTL.
    ///
    /// Returns true if it is too late, because a removal is under way. Path walks then wait for another TTL.
    pub(crate) fn note_replacement(&mut self, now: Instant, key: &OwnedName) -> bool {
        let Some(known) = self.names.get_mut(key).filter(|_| self.cannot_expire) else { return false };
        self.sequence += 1;
        known.serial = self.sequence;
        known.is_ambiguous = true;
        if known.is_being_removed {
            known.processed = now;
        }
        known.is_being_removed
    }

    /// Whether the kernel may have cached names in `dir` that no read lease covers.
    pub(crate) fn has_unleased(&self, dir: Ino) -> bool {
        self.unleased.contains_key(&dir)
    }

    /// Returns the names in `dir` that the kernel may still cache without a read lease. They must be
    /// validated or invalidated before a path walk may continue.
    pub(crate) fn unleased(&mut self, now: Instant, dir: Ino) -> Vec<UnleasedName> {
        let all = self.unleased.get(&dir).cloned().unwrap_or_default();
        let are_many = all.len() > COMPARED_MAX && !self.cannot_expire;
        let mut unleased = Vec::new();
        for name in all {
            let key = (dir, name);
            let Some(known) = self.names.get_mut(&key).filter(|known| !known.has_expired(now)) else {
                self.remove(&key);
                continue;
            };
            // A reply that is in flight would renew the TTL of a name that is only marked as expired.
            let is_under_way = known.has_reply_in_flight();
            let invalidation = match (self.cannot_expire, known.is_ambiguous) {
                (true, true) => Invalidation::Wait,
                (false, _) if !is_under_way => Invalidation::Expire,
                _ => Invalidation::Remove,
            };
            let ino = (!known.is_ambiguous && (is_under_way || !are_many)).then_some(known.ino);
            unleased.push(UnleasedName {
                name: key.1,
                ino,
                invalidation,
                created: known.created,
                serial: known.serial,
            });
        }
        unleased
    }

    /// Whether the kernel may still have this name cached.
    pub(crate) fn is_cached(&self, now: Instant, dir: Ino, unleased: &UnleasedName) -> bool {
        let known = self.names.get(&(dir, unleased.name.clone()));
        known.is_some_and(|known| known.created == unleased.created && !known.has_expired(now))
    }

    /// Returns whether the mount may invalidate this name now. If so, it must call [`Self::end_sweep`] afterwards.
    ///
    /// If the kernel cannot expire names, path walks wait up to a whole TTL for the removal. A program could otherwise
    /// create the name again just before the removal.
    pub(crate) fn begin_sweep(&mut self, now: Instant, dir: Ino, unleased: &UnleasedName) -> bool {
        if !self.cannot_expire {
            return true;
        }
        let Some(known) = self.names.get_mut(&(dir, unleased.name.clone())) else { return false };
        known.is_being_removed = unleased.invalidation == Invalidation::Remove
            && known.serial == unleased.serial
            && !known.has_expired(now);
        if known.is_being_removed {
            known.processed = now;
        }
        known.is_being_removed
    }

    /// Stops tracking a name if its invalidation has succeeded, unless the name's record has changed meanwhile.
    pub(crate) fn end_sweep(&mut self, dir: Ino, unleased: UnleasedName, has_succeeded: bool) {
        let key = (dir, unleased.name);
        let Some(known) = self.names.get_mut(&key) else { return };
        // A failed removal is not repeated, because each attempt prolongs the wait of the path walks.
        known.is_ambiguous |= std::mem::take(&mut known.is_being_removed) && !has_succeeded;
        if has_succeeded && known.serial == unleased.serial {
            self.remove(&key);
        }
    }

    fn remove(&mut self, key: &OwnedName) {
        if self.names.get(key).is_some_and(|known| known.is_being_removed) {
            return;
        }
        let Some(name) = self.names.remove(key) else { return };
        if let Some(others) = self.names_of.get_mut(&name.ino) {
            others.retain(|other| other != key);
            if others.is_empty() {
                self.names_of.remove(&name.ino);
            }
        }
        if self
            .unleased
            .get_mut(&key.0)
            .is_some_and(|unleased| unleased.remove(&key.1) && unleased.is_empty())
        {
            self.unleased.remove(&key.0);
        }
    }

    /// Whether the TTLs of all names have expired.
    pub(crate) fn all_expired(&self, now: Instant) -> bool {
        self.names.values().all(|name| name.has_expired(now))
    }

    /// Removes expired records.
    pub(crate) fn prune(&mut self, now: Instant) {
        self.threads
            .retain(|_, (reply, _)| reply.processed_by().is_none() || now < reply.sent + INSPECT_AFTER);
        self.changed.retain(|_, change| now < change.at + QUIET);
        let lapsed = self.names.iter().filter(|(_, name)| name.has_expired(now));
        for key in lapsed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
    }
}
