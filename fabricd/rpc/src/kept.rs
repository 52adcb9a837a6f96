//! The client's cache of metadata responses from the leader.
//!
//! A response is cached only if the client already held the inode's [read lease](Want::keep) when it sent the
//! request, and is dropped when that lease ends. The cache requests a read lease after repeated misses, and
//! backs off for inodes that change often. Requests never wait for a read lease: without one, they go to the
//! leader.
//!
//! The cache has no clock and performs no I/O. The caller passes in the time and sends the queued messages.
//! The module `question` defines which responses can be cached.

mod question;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};

use kos_types::lease::{GrantId, KEEPS_MAX, Lane, Mode, POLICIES, RequestId, TREE, ToClient, ToLeader, Want};
use kos_types::{Attr, FileKind, Ino, Result};

pub(crate) use self::question::Question;
use self::question::{bytes_of, is_lasting, may_be_kept};
use crate::limits::{KEEPS_ASKED_MAX, KEPT_BYTES_MAX};
use crate::message::Answer;

/// The number of cache misses after which an inode's read lease is requested. An inode that is read only once
/// needs no lease.
const MISSES: u32 = 2;
/// The highest miss threshold, reached by inodes that change constantly. It ensures that few of their changes
/// have to wait for a recall.
const MISSES_MAX: u32 = 256;
/// The number of cache hits at which a read lease has repaid the cost of its messages.
const WORTH: u32 = 16;
/// Request IDs from this value up to, but excluding, `u64::MAX` are reserved for read leases.
const FIRST_REQUEST: u64 = 1 << 63;

/// A logical clock that counts read lease grants. A response may be cached only if its request was sent after
/// the inode's lease was granted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keep {
    Lacking { misses: u32 },
    Asked,
    Held { since: Moment },
}

#[derive(Debug)]
struct Inode {
    keep: Keep,
    /// The number of misses after which this inode's read lease is requested.
    misses_max: u32,
    /// The number of cache hits under the current read lease.
    hits: u32,
    /// The reference bit for CLOCK eviction: set by a hit, and cleared by the eviction scan.
    is_used: bool,
    /// True if a close was deferred, so that the leader still counts the file as open.
    has_spare: bool,
    answers: HashMap<Question, (Moment, Result<Answer>)>,
    bytes: usize,
}

/// Whether the connected leader supports read leases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Leader {
    /// There is no connection, or the leader does not recall read leases. Nothing may be cached.
    #[default]
    Useless,
    /// Support is unknown, because the leader has not granted a read lease yet.
    Untried,
    Recalls,
}

/// A client's read leases, and the responses cached under them.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    leader: Leader,
    /// When the session ends unless it is renewed.
    valid_until: u64,
    inodes: HashMap<Ino, Inode>,
    /// The keys of `inodes`, in the order in which the eviction scan visits them.
    order: VecDeque<Ino>,
    bytes: usize,
    asked: HashMap<RequestId, Ino>,
    requests: u64,
    moment: Moment,
    /// Messages that the caller must send to the leader, in order.
    pub(crate) out: Vec<ToLeader>,
    /// Files whose deferred close must now be sent to the leader.
    pub(crate) closable: Vec<Ino>,
    /// Inodes whose read leases have ended, so that the caller must invalidate dependent caches. [`TREE`]
    /// means all inodes.
    pub(crate) ended: Vec<Ino>,
}

const fn release(ino: Ino) -> ToLeader {
    ToLeader::Release { ino, lane: Lane::Attr, stamp: GrantId { term: 0, counter: 0 } }
}

impl Kept {
    /// Resets the cache when the lease connection is established or lost. Read leases do not outlive their
    /// connection.
    pub(crate) fn connected(&mut self, is_connected: bool) {
        self.clear();
        self.out.clear();
        self.leader = if is_connected { Leader::Untried } else { Leader::Useless };
    }

    /// Disables caching until the next connection, because the leader may apply changes without sending
    /// recalls on the current connection.
    pub(crate) fn give_up(&mut self) {
        self.clear();
        self.leader = Leader::Useless;
    }

    /// Sets the session's expiry time. 0 means that the session may have expired, and empties the cache.
    pub(crate) fn lasts_until(&mut self, until: u64) {
        self.valid_until = until;
        if until == 0 {
            self.clear();
        }
    }

    /// Whether the cache may serve responses at time `now`.
    pub(crate) fn is_live(&self, now: u64) -> bool {
        self.leader != Leader::Useless && now < self.valid_until
    }

    /// Returns the current grant counter. Read it before sending a request, and pass it to `note` with the
    /// response.
    pub(crate) const fn moment(&self) -> Moment {
        self.moment
    }

    /// Whether the inode's read lease has been held continuously since `from`.
    fn is_held(&self, ino: Ino, from: Moment) -> bool {
        matches!(self.inodes.get(&ino), Some(Inode { keep: Keep::Held { since }, .. }) if *since <= from)
    }

    /// Whether read leases guarantee that neither the inode nor its inherited settings have changed since
    /// `from`.
    pub(crate) fn is_unchanged(&mut self, now: u64, ino: Ino, from: Moment) -> bool {
        let is_unchanged = self.is_live(now) && self.is_held(ino, from) && self.is_held(POLICIES, from);
        if is_unchanged {
            self.hit(ino);
            self.hit(POLICIES);
        }
        is_unchanged
    }

    /// Counts a miss for both the inode and the inherited settings, so that the read leases needed by
    /// [`Self::is_unchanged`] are eventually requested.
    pub(crate) fn lacks_policies(&mut self, now: u64, ino: Ino) {
        if self.is_live(now) && may_be_kept(ino) {
            self.miss(ino);
            self.miss(POLICIES);
        }
    }

    /// Returns the cached response, or `None` on a miss.
    pub(crate) fn find(&mut self, now: u64, ino: Ino, question: &Question) -> Option<Result<Answer>> {
        let inode = self.inodes.get(&ino).filter(|_| self.is_live(now))?;
        let (asked, mut answer) = inode.answers.get(question)?.clone();
        if *question == Question::Sharing {
            return self.is_unchanged(now, ino, asked).then_some(answer);
        }
        if let Ok(Answer::Entries(entries)) = &mut answer {
            // The directory's read lease covers only the names, so each entry's attributes must be cached
            // under the entry's own lease.
            for entry in entries {
                entry.attr = self.attr(now, entry.attr.ino)?;
            }
        }
        self.hit(ino);
        Some(answer)
    }

    /// Returns an inode's cached attributes.
    pub(crate) fn attr(&mut self, now: u64, ino: Ino) -> Option<Attr> {
        match self.find(now, ino, &Question::Attr)? {
            Ok(Answer::Attr(attr)) => Some(attr),
            _ => None,
        }
    }

    /// Returns the session's remaining lifetime in microseconds, if the inode's cached attributes equal
    /// `attr`.
    pub(crate) fn time_left(&mut self, now: u64, attr: &Attr) -> Option<u64> {
        self.attr(now, attr.ino).filter(|kept| kept == attr).map(|_| self.valid_until - now)
    }

    /// Counts a miss for a directory whose attributes were obtained outside this cache. Returns true if its
    /// read lease is held but its attributes are not cached, so that the caller should fetch them.
    pub(crate) fn lacks_only_attr(&mut self, now: u64, attr: &Attr) -> bool {
        if attr.kind != FileKind::Dir || attr.nlink == 0 || !self.is_live(now) || !may_be_kept(attr.ino) {
            return false;
        }
        self.miss(attr.ino);
        self.is_held(attr.ino, self.moment) && !self.inode(attr.ino).answers.contains_key(&Question::Attr)
    }

    fn hit(&mut self, ino: Ino) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            (inode.hits, inode.is_used) = (inode.hits.saturating_add(1), true);
        }
    }

    /// Caches a response if the inode's read lease has been held since `asked`, when the request was sent.
    /// Otherwise counts a miss.
    pub(crate) fn note(
        &mut self,
        now: u64,
        asked: Moment,
        (ino, question): (Ino, Question),
        answer: &Result<Answer>,
    ) {
        if !self.is_live(now) || !is_lasting(&question, answer) {
            return;
        }
        if let Ok(Answer::Entries(entries)) = answer {
            for entry in entries {
                self.note(
                    now,
                    asked,
                    (entry.attr.ino, Question::Attr),
                    &Ok(Answer::Attr(entry.attr.clone())),
                );
            }
        }
        if question == Question::Sharing {
            self.miss(POLICIES);
        }
        if !self.is_held(ino, asked) {
            return self.miss(ino);
        }
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let more = bytes_of(answer);
        let less =
            inode.answers.insert(question, (asked, answer.clone())).map_or(0, |(_, old)| bytes_of(&old));
        inode.bytes = inode.bytes + more - less;
        self.bytes = self.bytes + more - less;
        self.make_room(0);
    }

    /// Raises the miss threshold of an inode that this client has just created, because the inode will
    /// probably change soon.
    pub(crate) fn made(&mut self, now: u64, ino: Ino) {
        if self.is_live(now) {
            self.inode(ino).misses_max = WORTH;
        }
    }

    /// Drops all cached extents after a failed stripe read. They may be stale, because the leader moves data
    /// to new stripes without recalling read leases.
    pub(crate) fn forget_extents(&mut self) {
        for inode in self.inodes.values_mut() {
            let gone = inode.answers.extract_if(|question, _| matches!(question, Question::Extents { .. }));
            let less: usize = gone.map(|(_, (_, answer))| bytes_of(&answer)).sum();
            inode.bytes -= less;
            self.bytes -= less;
        }
    }

    /// Defers a file's close until its read lease ends, and returns whether that was possible. The file is
    /// added to [`Self::closable`] when the lease ends. Sealed files are excluded, because an open prevents
    /// unsealing.
    pub(crate) fn spares(&mut self, now: u64, ino: Ino) -> bool {
        let spares = self.attr(now, ino).is_some_and(|attr| !attr.sealed);
        if spares {
            self.inode(ino).has_spare = true;
        }
        spares
    }

    fn inode(&mut self, ino: Ino) -> &mut Inode {
        if !self.inodes.contains_key(&ino) {
            self.make_room(1);
            self.order.push_back(ino);
        }
        self.inodes.entry(ino).or_insert_with(|| Inode {
            keep: Keep::Lacking { misses: 0 },
            misses_max: MISSES,
            hits: 0,
            is_used: false,
            has_spare: false,
            answers: HashMap::new(),
            bytes: 0,
        })
    }

    /// Counts a cache miss, and requests the inode's read lease once its miss threshold is reached.
    fn miss(&mut self, ino: Ino) {
        // Send one request at a time until the leader is known to support read leases. An older leader may
        // queue the requests, and its queue is bounded.
        let asked_max = if self.leader == Leader::Recalls { KEEPS_ASKED_MAX } else { 1 };
        let may_ask = self.asked.len() < asked_max;
        let inode = self.inode(ino);
        let Keep::Lacking { misses } = &mut inode.keep else { return };
        *misses = misses.saturating_add(1);
        if *misses < inode.misses_max || !may_ask {
            return;
        }
        inode.keep = Keep::Asked;
        self.requests += 1;
        let request = RequestId(FIRST_REQUEST + self.requests);
        self.asked.insert(request, ino);
        self.out.push(ToLeader::Ask { request, wants: vec![Want::keep(ino)] });
    }

    /// Evicts inodes that were not used recently, until the cache is within its byte limit and has space for
    /// `more` inodes.
    fn make_room(&mut self, more: usize) {
        while self.inodes.len() + more > KEEPS_MAX || self.bytes > KEPT_BYTES_MAX {
            let Some(ino) = self.order.pop_front() else { return };
            let Some(inode) = self.inodes.get_mut(&ino) else { continue };
            // An inode with a pending lease request is not evicted, because the grant needs its entry.
            if std::mem::take(&mut inode.is_used) || inode.keep == Keep::Asked {
                self.order.push_back(ino);
            } else {
                self.give_back(ino);
                self.inodes.remove(&ino);
            }
        }
    }

    /// Handles a message from the leader if it concerns read leases. Returns false for any other message.
    pub(crate) fn hears(&mut self, message: &ToClient) -> bool {
        let is_own = |request: &RequestId| (FIRST_REQUEST..u64::MAX).contains(&request.0);
        match message {
            ToClient::Granted { request, grants, .. } if is_own(request) => self.granted(*request, grants),
            ToClient::Refused { request } if is_own(request) => {
                if let Some(ino) = self.asked.remove(request) {
                    self.inode(ino).lacks();
                }
            }
            &ToClient::Recall { id, ino, lane: Lane::Attr, .. } => {
                if ino == TREE {
                    self.clear()
                } else {
                    self.give_back(ino)
                }
                self.out.push(ToLeader::Ack { recall: id, seq: 0 });
            }
            _ => return false,
        }
        true
    }

    fn granted(&mut self, request: RequestId, grants: &[Want]) {
        // An unknown request ID means that all read leases were released after the request was sent.
        let Some(ino) = self.asked.remove(&request) else { return };
        if grants != [Want::attr(ino, Mode::Shared)] {
            return self.give_up();
        }
        self.leader = Leader::Recalls;
        self.moment.0 += 1;
        let since = self.moment;
        self.inode(ino).keep = Keep::Held { since };
    }

    /// Releases an inode's read lease, if held, and drops its cached responses. A pending request is
    /// unaffected, because its grant will be a new lease.
    fn give_back(&mut self, ino: Ino) {
        let held = |inode: &&mut Inode| matches!(inode.keep, Keep::Held { .. });
        let Some(inode) = self.inodes.get_mut(&ino).filter(held) else { return };
        inode.answers = HashMap::new();
        self.bytes -= std::mem::take(&mut inode.bytes);
        self.closable.extend(std::mem::take(&mut inode.has_spare).then_some(ino));
        inode.lacks();
        self.ended.push(ino);
        self.out.push(release(ino));
    }

    /// Empties the cache and releases all read leases, including those that are still being requested.
    fn clear(&mut self) {
        if !self.inodes.is_empty() {
            self.ended.push(TREE);
            self.out.push(release(TREE));
        }
        self.closable.extend(self.inodes.drain().filter(|(_, inode)| inode.has_spare).map(|(ino, _)| ino));
        self.order.clear();
        self.asked.clear();
        self.bytes = 0;
    }
}

impl Inode {
    /// Records that the read lease has ended or was refused. Unless the lease produced enough hits, the miss
    /// threshold for the next request is quadrupled.
    fn lacks(&mut self) {
        let was_worth = std::mem::take(&mut self.hits) >= WORTH;
        self.misses_max = if was_worth { MISSES } else { (self.misses_max * 4).min(MISSES_MAX) };
        self.keep = Keep::Lacking { misses: 0 };
    }
}
