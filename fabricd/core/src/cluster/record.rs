//! What all machines of a cluster agree on. Each has it on disk, as TOML to which later versions only add.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::SocketAddr;

use kos_types::{Error, Kind, NodeId, Result};
use serde::{Deserialize, Serialize};

use super::Entry;

/// The newest version of messages and formats that this program speaks. It speaks the one before, too.
pub const VERSION: u32 = 2;
/// Machines that a cluster may have.
const MACHINES_MAX: usize = 64;
const FULL: &str = "the cluster already has the maximum of 64 machines";
/// Tokens that may wait at once; those that have ended go first.
const TOKENS_MAX: usize = 256;
/// Earlier clusters whose machines are told that theirs is none any more.
const BEFORE_MAX: usize = 16;
/// The version rises by itself so many seconds after all machines could: until then one may go back to the older program.
const WEEK: u64 = 7 * 24 * 3600;

/// The record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Record {
    /// In all messages: a cluster that went on without most of its voters has another one, and those that return join it anew.
    pub id: u64,
    /// Those that this one went on from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before: Vec<u64>,
    /// What all machines speak.
    pub version: u32,
    /// Since when all could speak a later one.
    #[serde(default)]
    later_since: Option<u64>,
    /// Terms before this record's own, which Raft counts from one.
    terms: u64,
    /// By their numbers, none of which is used again.
    pub machines: BTreeMap<NodeId, Machine>,
    /// Who leads, and since which term.
    pub leader: Option<(u64, NodeId)>,
    /// Machines that are to have copies of the metadata.
    pub copies: BTreeSet<NodeId>,
    /// Those whose copies have every change that was answered.
    pub in_sync: BTreeSet<NodeId>,
    /// By their hashes.
    pub tokens: BTreeMap<String, Token>,
    /// What guests may, by their keys.
    pub guests: BTreeMap<String, Rights>,
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Of its certificate.
    pub key: String,
    /// What it is to be.
    pub state: State,
    /// What it says of itself.
    pub about: About,
}

/// What a machine is to be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It keeps data and runs jobs.
    Member,
    /// It only mounts.
    Mounts,
    /// Its data goes elsewhere.
    Drained,
    /// It belongs here no more.
    Gone,
}

/// What a machine says of itself at each start.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct About {
    /// Its name, for people.
    pub host: String,
    /// Where others reach it.
    pub addresses: Vec<SocketAddr>,
    /// Machines of one rack may fail together; without one, it fails alone.
    #[serde(default)]
    pub rack: Option<String>,
    /// Directories in which it keeps shards.
    #[serde(default)]
    pub stores: Vec<String>,
    /// The newest version that its program speaks; it speaks the one before, too.
    pub speaks: u32,
}

/// By what machines join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// In seconds since 1970.
    pub ends: u64,
    /// How many may still join by it.
    pub joins: u32,
    /// They only mount.
    #[serde(default)]
    pub mounts: bool,
    /// They are guests, and may no more than this.
    #[serde(default)]
    pub guest: Option<Rights>,
}

/// How far a guest is let in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// The path of its directory when it was let in, for people.
    pub path: String,
    /// The inode of that.
    pub dir: u64,
    /// Whether its root is root there.
    pub root: bool,
}

fn refuse<T>(kind: Kind, why: impl Into<String>) -> Result<T> {
    Err(Error::new(kind, why))
}

impl Record {
    /// That of a machine which is alone.
    #[must_use]
    pub fn new(id: u64, own: NodeId, key: String, about: About) -> Self {
        let alone = BTreeSet::from([own]);
        Self {
            id,
            before: Vec::new(),
            version: about.speaks,
            later_since: None,
            terms: 0,
            machines: BTreeMap::from([(own, Machine { key, state: State::Member, about })]),
            leader: None,
            copies: alone.clone(),
            in_sync: alone,
            tokens: BTreeMap::new(),
            guests: BTreeMap::new(),
        }
    }

    /// What a machine goes on with whose other voters are gone for good. They may return: with their old record they are heard
    /// by nobody, and do not vote.
    #[must_use]
    pub fn without_others(&self, id: u64, own: NodeId) -> Self {
        let alone = BTreeSet::from([own]);
        let terms = self.leader.map_or(self.terms, |(term, _)| term);
        let before = [self.id].into_iter().chain(self.before.iter().copied()).take(BEFORE_MAX).collect();
        Self { id, before, terms, leader: None, copies: alone.clone(), in_sync: alone, ..self.clone() }
    }

    /// Itself, and those that it went on from.
    #[must_use]
    pub fn clusters(&self) -> Vec<u64> {
        [self.id].into_iter().chain(self.before.iter().copied()).collect()
    }

    /// The term of changes that Raft counts so: higher than all of earlier records.
    #[must_use]
    pub const fn term(&self, raft: u64) -> u64 {
        self.terms + raft
    }

    /// As it is on disk.
    ///
    /// # Errors
    /// Never, as far as is known.
    pub fn to_text(&self) -> Result<String> {
        toml::to_string(self).or_else(|e| refuse(Kind::Invalid, format!("invalid cluster state: {e}")))
    }

    /// What [`Self::to_text`] gave.
    ///
    /// # Errors
    /// `Invalid` where it is damaged; `Unsupported` where this program is too old for it, or too new.
    pub fn of_text(text: &str) -> Result<Self> {
        let read: Self =
            toml::from_str(text).or_else(|e| refuse(Kind::Invalid, format!("invalid cluster state: {e}")))?;
        read.hears(VERSION).map(|()| read)
    }

    /// Whether a program that speaks this version can take part.
    fn hears(&self, speaks: u32) -> Result<()> {
        match speaks {
            _ if speaks < self.version => refuse(
                Kind::Unsupported,
                "the cluster version is newer than this machine supports; run `kos upgrade` on this machine",
            ),
            _ if speaks > self.version + 1 => refuse(
                Kind::Unsupported,
                "kosfs on this machine is two versions ahead of the cluster; first run \
                 `kos upgrade --finish` on another machine",
            ),
            _ => Ok(()),
        }
    }

    /// Whether the others that are in sync are enough to elect one of them.
    #[must_use]
    pub fn may_lose_leader(&self) -> bool {
        2 * self.in_sync.len().saturating_sub(1) > self.copies.len().max(2)
    }

    /// Machines that are not gone.
    pub fn there(&self) -> impl Iterator<Item = (NodeId, &Machine)> {
        self.machines
            .iter()
            .filter(|(_, machine)| machine.state != State::Gone)
            .map(|(&node, machine)| (node, machine))
    }

    fn machine(&mut self, node: NodeId) -> Result<&mut Machine> {
        let machine = self.machines.get_mut(&node).filter(|machine| machine.state != State::Gone);
        machine.map_or_else(
            || refuse(Kind::NotFound, format!("{} does not belong to the cluster", node.name())),
            Ok,
        )
    }

    /// Who says so leads, and these are members.
    fn leads(&self, term: u64, nodes: &BTreeSet<NodeId>) -> Result<()> {
        if self.leader.is_none_or(|(leads, _)| leads != term) {
            return refuse(Kind::Stale, "another machine has become the leader");
        }
        let is_member =
            |node: &NodeId| self.machines.get(node).is_some_and(|machine| machine.state != State::Gone);
        if nodes.is_empty() || !nodes.iter().all(is_member) {
            return refuse(Kind::Invalid, "metadata replicas must be on members of the cluster");
        }
        Ok(())
    }

    /// An entry is in force. Answers the number of a machine that it lets in as one of the cluster.
    ///
    /// # Errors
    /// Why it changes nothing.
    pub fn apply(&mut self, entry: Entry) -> Result<Option<NodeId>> {
        match entry {
            Entry::Leads { term, node } => {
                if self.leader.is_some_and(|(leads, _)| leads >= term) {
                    return refuse(Kind::Stale, "another machine has become the leader");
                }
                self.machine(node)?;
                self.leader = Some((term, node));
            }
            Entry::InSync { term, nodes } => {
                self.leads(term, &nodes)?;
                self.in_sync = nodes;
            }
            Entry::Copies { term, nodes } => {
                self.leads(term, &nodes)?;
                self.copies = nodes;
            }
            Entry::Token { hash, token } => {
                if self.tokens.len() >= TOKENS_MAX && !self.tokens.contains_key(&hash) {
                    let first =
                        self.tokens.iter().min_by_key(|(_, token)| token.ends).map(|(hash, _)| hash.clone());
                    first.map(|first| self.tokens.remove(&first));
                }
                self.tokens.insert(hash, token);
            }
            Entry::Join { hash, key, about, now } => return self.join(&hash, key, about, now),
            Entry::Machine { node, machine } => {
                self.hears(machine.about.speaks)?;
                if self.there().count() >= MACHINES_MAX && !self.machines.contains_key(&node) {
                    return refuse(Kind::Busy, FULL);
                }
                self.machines.insert(node, machine);
            }
            Entry::Starts { node, about, now } => {
                self.hears(about.speaks)?;
                self.machine(node)?.about = about;
                self.watch(now);
            }
            Entry::State { node, state, now } => {
                if state == State::Gone && self.in_sync == BTreeSet::from([node]) {
                    return refuse(
                        Kind::InUse,
                        format!("{} holds the only up-to-date metadata replica", node.name()),
                    );
                }
                self.machine(node)?.state = state;
                self.watch(now);
            }
            Entry::Forget { key } => {
                self.guests
                    .remove(&key)
                    .map_or_else(|| refuse(Kind::NotFound, "there is no such guest"), |_| Ok(()))?;
            }
            Entry::Raise { version } => {
                let behind = |node: &NodeId| {
                    self.machines.get(node).is_some_and(|machine| machine.about.speaks < version)
                };
                if let Some(node) = self.copies.iter().find(|node| behind(node)) {
                    return refuse(
                        Kind::Unsupported,
                        format!("{} runs an older version of kosfs; run `kos upgrade` there", node.name()),
                    );
                }
                if version != self.version + 1 {
                    return refuse(
                        Kind::Invalid,
                        format!(
                            "the cluster has version {}, which can rise by only one at a time",
                            self.version
                        ),
                    );
                }
                (self.version, self.later_since) = (version, None);
            }
        }
        Ok(None)
    }

    fn join(&mut self, hash: &str, key: String, about: About, now: u64) -> Result<Option<NodeId>> {
        // Its first answer was lost.
        if let Some((node, _)) = self.there().find(|(_, machine)| machine.key == key) {
            return Ok(Some(node));
        }
        self.hears(about.speaks)?;
        let is_full = self.there().count() >= MACHINES_MAX;
        let last = self.machines.last_key_value().map_or(0, |(node, _)| node.0);
        let token = self.tokens.get_mut(hash).filter(|token| token.joins > 0 && now < token.ends);
        let Some(token) = token else {
            return refuse(
                Kind::NotPermitted,
                "the token was already used, has expired or belongs to another cluster; run `kos \
                 init` on a member of the cluster to create a new one",
            );
        };
        if let Some(rights) = &token.guest {
            self.guests.insert(key, rights.clone());
            token.joins -= 1;
            return Ok(None);
        }
        let Some(next) = last.checked_add(1).filter(|_| !is_full) else {
            return refuse(Kind::Busy, FULL);
        };
        token.joins -= 1;
        let state = if token.mounts { State::Mounts } else { State::Member };
        self.machines.insert(NodeId(next), Machine { key, state, about });
        self.watch(now);
        Ok(Some(NodeId(next)))
    }

    /// Note since when all machines could speak a later version.
    fn watch(&mut self, now: u64) {
        let could = self.there().all(|(_, machine)| machine.about.speaks > self.version);
        self.later_since = could.then(|| self.later_since.unwrap_or(now));
    }

    /// Returns the seconds until the version rises by itself, or `None` unless all machines support a later version.
    #[must_use]
    pub fn seconds_until_raise(&self, now: u64) -> Option<u64> {
        self.later_since.map(|since| WEEK.saturating_sub(now.saturating_sub(since)))
    }

    /// The entry by which the version rises by itself, once it is time.
    #[must_use]
    pub fn raises(&self, now: u64) -> Option<Entry> {
        let is_due = self.seconds_until_raise(now) == Some(0);
        is_due.then_some(Entry::Raise { version: self.version + 1 })
    }
}
