//! The leader's answers that a client keeps, each under a [keep](Want::keep) of its inode, and when it asks for one. Nobody waits
//! for a keep: without it the leader is asked. It has no clock and sends nothing.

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

/// Questions to the leader about an inode after which its keep is asked for: what is looked at once needs none.
const MISSES: u32 = 2;
/// The most, of an inode that changes all the time: so few of its changes have a recall to wait for.
const MISSES_MAX: u32 = 256;
/// A keep that saved so many questions was worth its messages.
const WORTH: u32 = 16;
/// Numbers of requests from here on are for keeps, but for the last one.
const FIRST_REQUEST: u64 = 1 << 63;

/// Counts grants: an answer is kept only if it was asked for after the grant.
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
    /// Misses after which its keep is asked for.
    misses_max: u32,
    /// Answers from memory under the present keep.
    hits: u32,
    /// It was of use since it was last passed over for eviction.
    is_used: bool,
    /// The leader takes it to be open here though it is not.
    has_spare: bool,
    answers: HashMap<Question, (Moment, Result<Answer>)>,
    bytes: usize,
}

/// What is known of the leader at the other end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Leader {
    /// There is no connection, or keeps are not recalled over it.
    #[default]
    Useless,
    /// It has granted nothing yet.
    Untried,
    Recalls,
}

/// All that a client keeps.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    leader: Leader,
    /// When the session ends unless it is renewed.
    valid_until: u64,
    inodes: HashMap<Ino, Inode>,
    /// The same, in the order in which they are looked at for eviction.
    order: VecDeque<Ino>,
    bytes: usize,
    asked: HashMap<RequestId, Ino>,
    requests: u64,
    moment: Moment,
    /// For the leader, in this order.
    pub(crate) out: Vec<ToLeader>,
    /// Files whose spare opens are to be closed.
    pub(crate) closable: Vec<Ino>,
    /// Inodes whose keeps have ended, for who has answered under them; [`TREE`] for all.
    pub(crate) ended: Vec<Ino>,
}

const fn release(ino: Ino) -> ToLeader {
    ToLeader::Release { ino, lane: Lane::Attr, stamp: GrantId { term: 0, counter: 0 } }
}

impl Kept {
    /// There is a new connection, over which the leader was greeted; or none any more. The keeps of the last one are over.
    pub(crate) fn connected(&mut self, is_connected: bool) {
        self.clear();
        self.out.clear();
        self.leader = if is_connected { Leader::Untried } else { Leader::Useless };
    }

    /// Keep nothing until the next connection: changes may be applied without a recall over this one.
    pub(crate) fn give_up(&mut self) {
        self.clear();
        self.leader = Leader::Useless;
    }

    /// The session lasts so long; 0 while nobody knows whether it lives.
    pub(crate) fn lasts_until(&mut self, until: u64) {
        self.valid_until = until;
        if until == 0 {
            self.clear();
        }
    }

    /// Whether anything may be answered from memory now.
    pub(crate) fn is_live(&self, now: u64) -> bool {
        self.leader != Leader::Useless && now < self.valid_until
    }

    /// To be taken before the leader is asked.
    pub(crate) const fn moment(&self) -> Moment {
        self.moment
    }

    /// Whether an inode's keep was held all the time since then.
    fn is_held(&self, ino: Ino, from: Moment) -> bool {
        matches!(self.inodes.get(&ino), Some(Inode { keep: Keep::Held { since }, .. }) if *since <= from)
    }

    /// Whether neither an inode nor what it inherits has changed since then.
    pub(crate) fn is_unchanged(&mut self, now: u64, ino: Ino, from: Moment) -> bool {
        let is_unchanged = self.is_live(now) && self.is_held(ino, from) && self.is_held(POLICIES, from);
        if is_unchanged {
            self.hit(ino);
            self.hit(POLICIES);
        }
        is_unchanged
    }

    /// The leader is asked what need not be asked while [`Self::is_unchanged`].
    pub(crate) fn lacks_policies(&mut self, now: u64, ino: Ino) {
        if self.is_live(now) && may_be_kept(ino) {
            self.miss(ino);
            self.miss(POLICIES);
        }
    }

    /// What the leader would answer.
    pub(crate) fn find(&mut self, now: u64, ino: Ino, question: &Question) -> Option<Result<Answer>> {
        let inode = self.inodes.get(&ino).filter(|_| self.is_live(now))?;
        let (asked, mut answer) = inode.answers.get(question)?.clone();
        if *question == Question::Sharing {
            return self.is_unchanged(now, ino, asked).then_some(answer);
        }
        if let Ok(Answer::Entries(entries)) = &mut answer {
            // The directory's keep is of its names alone.
            for entry in entries {
                entry.attr = self.attr(now, entry.attr.ino)?;
            }
        }
        self.hit(ino);
        Some(answer)
    }

    /// The same of an inode's attributes.
    pub(crate) fn attr(&mut self, now: u64, ino: Ino) -> Option<Attr> {
        match self.find(now, ino, &Question::Attr)? {
            Ok(Answer::Attr(attr)) => Some(attr),
            _ => None,
        }
    }

    /// For how long the session lasts, if an inode is kept with these attributes.
    pub(crate) fn time_left(&mut self, now: u64, attr: &Attr) -> Option<u64> {
        self.attr(now, attr.ino).filter(|kept| kept == attr).map(|_| self.valid_until - now)
    }

    /// A directory's attributes were known otherwise, and its keep is wanted. Whether that is here, and they have to be asked for.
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

    /// The leader has answered what it was asked at that moment.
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

    /// This client has made an inode, and most likely changes it soon.
    pub(crate) fn made(&mut self, now: u64, ino: Ino) {
        if self.is_live(now) {
            self.inode(ino).misses_max = WORTH;
        }
    }

    /// A stripe was not read: the leader moves bytes to other stripes without a recall.
    pub(crate) fn forget_extents(&mut self) {
        for inode in self.inodes.values_mut() {
            let gone = inode.answers.extract_if(|question, _| matches!(question, Question::Extents { .. }));
            let less: usize = gone.map(|(_, (_, answer))| bytes_of(&answer)).sum();
            inode.bytes -= less;
            self.bytes -= less;
        }
    }

    /// Whether the leader need not hear that a file was closed, for as long as its keep lasts. It is [closable](Self::closable)
    /// then. A sealed file that is open cannot be unsealed.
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

    /// Ask for an inode's keep, if that is due.
    fn miss(&mut self, ino: Ino) {
        // An earlier leader may have requests wait, and has room for only so many.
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

    /// Evict what was of no use for longest, until the bytes are within their bound and `more` inodes fit.
    fn make_room(&mut self, more: usize) {
        while self.inodes.len() + more > KEEPS_MAX || self.bytes > KEPT_BYTES_MAX {
            let Some(ino) = self.order.pop_front() else { return };
            let Some(inode) = self.inodes.get_mut(&ino) else { continue };
            // A grant must find who asked for it.
            if std::mem::take(&mut inode.is_used) || inode.keep == Keep::Asked {
                self.order.push_back(ino);
            } else {
                self.give_back(ino);
                self.inodes.remove(&ino);
            }
        }
    }

    /// Take a message of the leader, if it is about keeps.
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
        // All was released since it was asked for.
        let Some(ino) = self.asked.remove(&request) else { return };
        if grants != [Want::attr(ino, Mode::Shared)] {
            return self.give_up();
        }
        self.leader = Leader::Recalls;
        self.moment.0 += 1;
        let since = self.moment;
        self.inode(ino).keep = Keep::Held { since };
    }

    /// Release a keep that is held. One that is asked for comes after this, and is another.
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

    /// Release all, also those that are asked for.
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
    /// Its keep is gone, or refused. The next one is asked for later, unless this one was worth it.
    fn lacks(&mut self) {
        let was_worth = std::mem::take(&mut self.hits) >= WORTH;
        self.misses_max = if was_worth { MISSES } else { (self.misses_max * 4).min(MISSES_MAX) };
        self.keep = Keep::Lacking { misses: 0 };
    }
}
