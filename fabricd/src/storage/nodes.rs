//! The other nodes that keep shards: what goes to them, and whether each answers. A node that does not is gone past at
//! once; what it has counts as there until it was away for long.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_rpc::{
    Asked, Identity, Leadership, MachinePart, Member, ShardClient, ShardName, ShardStatus, is_rack, rack,
};
use kos_types::{Class, Error, Kind, NodeId, Policy, Result, lock};

use super::location::{PlaceId, ShardLocation, TierId};
use super::rebuild_delay;
use super::stragglers::{SYNC_LIMIT, Stragglers};
use crate::status::Away;

/// What a node may take for a shard that it is to keep. Its copy of the metadata may be waited for after that, and a write takes
/// no longer than 5 s.
const PUT_LIMIT: Duration = Duration::from_secs(4);
/// The same for one that does not keep up with the metadata: its disk may hang, and programs have waited for that already.
const BEHIND_LIMIT: Duration = Duration::from_secs(1);
/// One that has been at a shard for so long takes no more: a mount that gives up on it finds a leader that knows.
const HANGS: Duration = Duration::from_secs(3);
/// Until it has none that is older than this.
const HANGS_ON: Duration = Duration::from_millis(500);
/// One that a sync has gone on without is not waited for, where the others are enough, for so long.
const STALLED: Duration = Duration::from_secs(10);
/// For what is small.
const SHORT_LIMIT: Duration = Duration::from_secs(2);
/// And for the first one, which a start waits for.
const FIRST_LIMIT: Duration = Duration::from_millis(500);
/// The same of one that has just said nothing for as long.
const SILENT_LIMIT: Duration = Duration::from_millis(10);
/// Between two looks whether a node that is slow still answers others.
const LOOK: Duration = Duration::from_millis(100);
/// A read is made elsewhere after so many times what one takes lately, within these bounds.
const SLOW_TIMES: u32 = 32;
const SLOW_MIN: Duration = Duration::from_millis(100);
const SLOW_MAX: Duration = Duration::from_secs(2);

/// Reads of `scratch` data wait for a node that has been unreachable for at most this long: a restart of its process.
const SCRATCH_GRACE: Duration = Duration::from_secs(12);

/// One of them.
pub(crate) struct OtherNode {
    pub(crate) client: ShardClient,
    /// The device of this machine that its state is on, as others' may be.
    pub(crate) device: Option<u64>,
    /// It is on this machine.
    pub(crate) is_here: bool,
    answers: AtomicBool,
    /// Since it came back nobody has looked at what it lacks, and what is to be spread again.
    is_new: AtomicBool,
    /// It may have shards that it was to free.
    has_more: AtomicBool,
    /// When a sync last went on without it.
    stalled: Mutex<Option<Instant>>,
    /// Its copy of the metadata is not in sync.
    is_behind: AtomicBool,
    /// It has not taken a shard in time, and may still be at it.
    hangs: AtomicBool,
    /// What it has is to be written anew.
    is_lost: AtomicBool,
    /// That is known of every stripe: nobody waits for it any more.
    pub(crate) is_written_off: AtomicBool,
    /// What it has is to go to others.
    is_drained: AtomicBool,
    /// It has none any more.
    is_empty: AtomicBool,
    /// No stripe's placement names the node. Only set while the node takes no shards.
    is_unreferenced: AtomicBool,
    /// When it answered last, or the start.
    heard: Mutex<Instant>,
    /// The node's shards are rebuilt elsewhere after it has been unreachable for this long.
    rebuild_delay: Duration,
    away: Mutex<Option<Away>>,
    /// Microseconds that a read takes lately.
    usual: AtomicU64,
    status: Mutex<ShardStatus>,
    /// What its machine is called; empty until it says so.
    host: Mutex<String>,
    /// Which others may fail together with it.
    rack: Mutex<Rack>,
    /// Bytes that were sent since.
    sent: AtomicU64,
}

/// What a rack is called.
type Rack = Option<Arc<str>>;

/// These nodes, first those that have the fewest of a stripe's shards, which are on `have`; and of those one of each rack after the
/// other, so that as few shards as can be are lost with one.
fn spread(nodes: Vec<(Option<NodeId>, Rack)>, have: &[Option<NodeId>]) -> Vec<Option<NodeId>> {
    let on = |node| have.iter().filter(|other| **other == node).count();
    let mut in_rack: BTreeMap<Arc<str>, usize> = BTreeMap::new();
    for (node, rack) in &nodes {
        rack.iter().for_each(|rack| *in_rack.entry(Arc::clone(rack)).or_default() += on(*node));
    }
    let mut ranked: Vec<_> = nodes
        .into_iter()
        .map(|(node, rack)| {
            let taken = rack.and_then(|rack| in_rack.get_mut(&rack)).map_or(1, |taken| {
                *taken += 1;
                *taken
            });
            ((on(node), taken), node)
        })
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, node)| node).collect()
}

/// What was found of a node that was asked how it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum News {
    /// As before.
    None,
    /// It answers or takes shards again, or has begun anew.
    Back,
    /// It does not answer any more.
    Silent,
    /// It was away for so long that what it has is written anew.
    Lost,
}

impl OtherNode {
    fn new(member: &Member, identity: &Identity, leadership: Option<Leadership>) -> Result<Self> {
        Ok(Self {
            client: ShardClient::new(NodeId(member.id), member.addr, identity)?.of_leader(leadership),
            device: member.state.as_ref().and_then(|state| Some(fs::metadata(state).ok()?.dev())),
            is_here: member.state.is_some(),
            answers: AtomicBool::new(false),
            is_new: AtomicBool::new(false),
            has_more: AtomicBool::new(false),
            stalled: Mutex::default(),
            is_behind: AtomicBool::new(false),
            hangs: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
            is_written_off: AtomicBool::new(false),
            is_drained: AtomicBool::new(false),
            is_empty: AtomicBool::new(false),
            is_unreferenced: AtomicBool::new(false),
            heard: Mutex::new(Instant::now()),
            rebuild_delay: rebuild_delay::configured()?,
            away: Mutex::default(),
            usual: AtomicU64::new(0),
            status: Mutex::default(),
            host: Mutex::default(),
            rack: Mutex::default(),
            sent: AtomicU64::new(0),
        })
    }

    pub(crate) fn answers(&self) -> bool {
        self.answers.load(Ordering::Relaxed)
    }

    /// Whether it could not be told to free something since this was asked last.
    pub(crate) fn take_has_more(&self) -> bool {
        self.has_more.swap(false, Ordering::Relaxed)
    }

    /// Have what it has moved to others, and give it no more; or give it some again.
    pub(crate) fn drain(&self, drains: bool) {
        self.is_drained.store(drains, Ordering::Relaxed);
        self.is_empty.store(false, Ordering::Relaxed);
        self.is_unreferenced.fetch_and(drains, Ordering::Relaxed);
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Whether nobody misses it: it is drained, and has nothing that is not elsewhere too.
    pub(crate) fn may_go(&self) -> bool {
        self.is_drained() && self.seems_empty() && self.is_unreferenced.load(Ordering::Relaxed)
    }

    /// Whether the node lists no shards or is written off. Stripes may still need it: it lists nothing of a hung or unmounted disk.
    pub(crate) fn seems_empty(&self) -> bool {
        self.is_empty.load(Ordering::Relaxed) || self.is_written_off.load(Ordering::Relaxed)
    }

    /// Records that no stripe's placement names the node.
    pub(crate) fn set_unreferenced(&self) {
        self.is_unreferenced.store(true, Ordering::Relaxed);
    }

    /// Asks a drained node whether it still has shards.
    pub(crate) fn look_for_shards(&self) -> Result<()> {
        let is_empty = self.client.list(None, 1, SHORT_LIMIT)?.is_empty();
        self.is_empty.store(is_empty, Ordering::Relaxed);
        // A comparison may adopt the shards that the node has.
        self.is_unreferenced.fetch_and(is_empty, Ordering::Relaxed);
        Ok(())
    }

    /// Whether it is to have a copy of the metadata, and that is not in sync.
    pub(crate) fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Relaxed)
    }

    /// So it is from now on.
    pub(crate) fn set_behind(&self, is_behind: bool) {
        self.is_behind.store(is_behind, Ordering::Relaxed);
    }

    /// Whether new shards go there.
    pub(crate) fn takes_shards(&self) -> bool {
        self.answers() && !self.is_drained() && !self.hangs()
    }

    /// Whether it answers, and its disk does not.
    pub(crate) fn hangs(&self) -> bool {
        self.hangs.load(Ordering::Relaxed)
    }

    /// How it was when it was asked last, and what may be free since.
    pub(crate) fn status(&self) -> ShardStatus {
        let status = *lock(&self.status);
        let bytes_free = status.bytes_free.saturating_sub(self.sent.load(Ordering::Relaxed));
        ShardStatus { bytes_free, ..status }
    }

    /// What its machine is called, as far as it has said.
    pub(crate) fn host(&self) -> String {
        lock(&self.host).clone()
    }

    /// The rack that it is in, as far as it has said.
    pub(crate) fn rack(&self) -> Rack {
        lock(&self.rack).clone()
    }

    /// Ask it how it is.
    pub(crate) fn look(&self) -> News {
        match self.look_for(SHORT_LIMIT) {
            News::None if self.answers() => self.look_at_disk(),
            news => news,
        }
    }

    fn look_at_disk(&self) -> News {
        let hung = self.hangs();
        let limit = if hung { HANGS_ON } else { HANGS };
        // One of an earlier build does not say, and is tried again.
        if self.client.owed(SHORT_LIMIT).is_ok_and(|owed| owed >= limit) {
            self.hangs.store(true, Ordering::SeqCst);
        } else if hung {
            // First: who sees that it takes shards is not to believe that all is well.
            self.is_new.store(true, Ordering::SeqCst);
            self.hangs.store(false, Ordering::SeqCst);
            return News::Back;
        }
        News::None
    }

    fn look_for(&self, limit: Duration) -> News {
        let sent = self.sent.load(Ordering::Relaxed);
        match self.client.status(limit) {
            Ok(status) => {
                *lock(&self.heard) = Instant::now();
                *lock(&self.away) = None;
                self.sent.fetch_sub(sent, Ordering::Relaxed);
                let before = std::mem::replace(&mut *lock(&self.status), status);
                let was_lost = self.is_lost.swap(false, Ordering::Relaxed);
                self.is_written_off.store(false, Ordering::Relaxed);
                if self.answers() && !was_lost && before.start == status.start {
                    return News::None;
                }
                // One of an earlier build does not say.
                if let Ok(host) = self.client.host(SHORT_LIMIT) {
                    *lock(&self.host) = host;
                }
                if let Ok(rack) = self.client.describe(MachinePart::Rack, SHORT_LIMIT) {
                    *lock(&self.rack) = Some(rack).filter(|rack| is_rack(rack)).map(Arc::from);
                }
                self.is_unreferenced.store(false, Ordering::Relaxed);
                // First: who sees that it answers is not to believe that all is well.
                self.is_new.store(true, Ordering::SeqCst);
                self.answers.store(true, Ordering::SeqCst);
                News::Back
            }
            Err(e) => {
                self.is_missed(&e);
                let answered = self.answers.swap(false, Ordering::Relaxed);
                self.client.hang_up();
                if lock(&self.heard).elapsed() < self.rebuild_delay {
                    return if answered { News::Silent } else { News::None };
                }
                if self.is_lost.swap(true, Ordering::Relaxed) { News::None } else { News::Lost }
            }
        }
    }

    fn is_missed(&self, e: &Error) {
        let mut away = lock(&self.away);
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let since = away.as_ref().map_or_else(now, |away| away.since);
        // Behind the node's number, and the step at which it failed.
        let why = e.step().splitn(3, ": ").last().unwrap_or_default().to_owned();
        *away = Some(Away { since, why });
    }

    /// Since when it does not answer, and why.
    pub(crate) fn away(&self) -> Option<Away> {
        lock(&self.away).clone()
    }

    /// It has been looked at.
    pub(crate) fn is_known(&self) {
        self.is_new.store(false, Ordering::SeqCst);
    }

    /// All stripes were judged by what is known of it.
    pub(crate) fn is_judged(&self) {
        self.is_written_off.store(self.is_lost.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Wait until an answer begins, unless the node falls silent or takes longer than `limit`.
    fn expect(&self, asked: &Asked<'_>, limit: impl Fn() -> Duration) -> Result<()> {
        let begun = Instant::now();
        while !asked.wait(LOOK.min(limit())) {
            if !self.answers() || begun.elapsed() >= limit() {
                return Err(Error::new(Kind::TimedOut, format!("node {}: no answer", self.client.node().0)));
            }
        }
        Ok(())
    }

    fn is_stalled(&self) -> bool {
        self.hangs() || lock(&self.stalled).is_some_and(|since| since.elapsed() < STALLED)
    }

    /// How long a read may take before it is made elsewhere.
    fn slow(&self) -> Duration {
        (Duration::from_micros(self.usual.load(Ordering::Relaxed)) * SLOW_TIMES).clamp(SLOW_MIN, SLOW_MAX)
    }
}

/// A shard on its way to a node.
pub(crate) struct Putting<'a> {
    node: &'a OtherNode,
    asked: Asked<'a>,
    name: ShardName,
    sent: Instant,
}

impl Putting<'_> {
    /// Where it is, once it is there.
    pub(crate) fn done(self) -> Result<ShardLocation> {
        // A node may owe several: their time is over at once.
        let waited = self.sent.elapsed();
        let limit = || match (self.node.hangs(), self.node.is_behind()) {
            (true, _) => Duration::ZERO,
            (false, true) => BEHIND_LIMIT,
            (false, false) => PUT_LIMIT,
        };
        let answered = self.node.expect(&self.asked, || limit().saturating_sub(waited));
        answered.inspect_err(|_| self.node.hangs.store(self.node.answers(), Ordering::Relaxed))?;
        self.asked.done()?;
        Ok(ShardLocation::on(self.node.client.node(), self.name))
    }
}

/// All of them, in the order of their numbers; none where this node is alone.
#[derive(Default)]
pub(crate) struct Nodes {
    all: Vec<OtherNode>,
    /// This one lies in the state of another one: what is here would be lost with what is there.
    is_beside: bool,
    /// One of them has the number that shards of this one have otherwise.
    have_first: bool,
    /// What is here is to go to others.
    is_drained: AtomicBool,
    /// That of this machine.
    rack: Rack,
}

impl Nodes {
    /// The members of a cluster beside this one, whose state directory is `own`. One may be known to be `silent`.
    pub(crate) fn new(
        members: &[Member],
        own: &Path,
        identity: &Identity,
        silent: Option<NodeId>,
        leadership: Option<Leadership>,
    ) -> Result<Self> {
        let nodes = members
            .iter()
            .map(|member| OtherNode::new(member, identity, leadership))
            .collect::<Result<Vec<_>>>()?;
        // All at once, as some may be gone: those that are slow are looked at again soon.
        thread::scope(|scope| {
            for node in &nodes {
                scope.spawn(|| {
                    node.look_for(if silent == Some(node.client.node()) {
                        SILENT_LIMIT
                    } else {
                        FIRST_LIMIT
                    });
                    // The start looks at all stripes.
                    node.is_known();
                });
            }
        });
        let is_beside = members
            .iter()
            .any(|member| member.state.as_deref().is_some_and(|state| own.parent() == Some(state)));
        let have_first = members.iter().any(|member| member.id == NodeId::FIRST.0);
        let rack = rack(own).map(Arc::from);
        Ok(Self { all: nodes, is_beside, have_first, is_drained: AtomicBool::new(false), rack })
    }

    /// Those that do not answer.
    pub(crate) fn silent(&self) -> BTreeSet<NodeId> {
        self.all.iter().filter(|node| !node.answers()).map(|node| node.client.node()).collect()
    }

    /// Have nobody wait for these: they have nothing, as one that was drained and left.
    pub(crate) fn write_off(&self, empty: &BTreeSet<NodeId>) {
        for node in self.all.iter().filter(|node| empty.contains(&node.client.node())) {
            node.is_lost.store(true, Ordering::Relaxed);
            node.set_unreferenced();
            node.is_judged();
        }
    }

    pub(crate) const fn is_alone(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn all(&self) -> &[OtherNode] {
        &self.all
    }

    pub(crate) fn find(&self, node: NodeId) -> Result<&OtherNode> {
        let found = self.all.iter().find(|other| other.client.node() == node);
        found.ok_or_else(|| Error::new(Kind::TimedOut, format!("node {}: not a member", node.0)))
    }

    /// The same, only while it answers.
    fn answering(&self, node: NodeId) -> Result<&OtherNode> {
        let silent = || Error::new(Kind::TimedOut, format!("node {}: it does not answer", node.0));
        Some(self.find(node)?).filter(|node| node.answers()).ok_or_else(silent)
    }

    /// What the machine of a node is like, as it says itself.
    pub(crate) fn describe(&self, node: NodeId, part: MachinePart) -> Result<String> {
        self.answering(node)?.client.describe(part, SHORT_LIMIT)
    }

    /// Have the machine of a node let a GPU go, or take something there again.
    pub(crate) fn drain_gpu(&self, node: NodeId, minor: u32, drains: bool) -> Result<()> {
        self.answering(node)?.client.drain_gpu(minor, drains, SHORT_LIMIT)
    }

    /// Whether one came back that was not looked at yet.
    pub(crate) fn has_new(&self) -> bool {
        self.all.iter().any(|node| node.is_new.load(Ordering::SeqCst))
    }

    /// How many have shards that count, whether they answer or not.
    pub(crate) fn counted(&self) -> usize {
        self.all.iter().filter(|node| !node.is_written_off.load(Ordering::Relaxed) && !node.may_go()).count()
    }

    /// How many take shards.
    pub(crate) fn working(&self) -> usize {
        self.all.iter().filter(|node| node.takes_shards()).count()
    }

    /// The other node that this number means; none where it is this one, or nobody.
    pub(crate) fn other(&self, node: NodeId) -> Option<NodeId> {
        (node != NodeId::NOBODY && (node != NodeId::FIRST || self.have_first)).then_some(node)
    }

    /// Whether this one lies in the state of another one, which has the shards.
    pub(crate) const fn is_beside(&self) -> bool {
        self.is_beside
    }

    /// Have what is here moved to others, and keep no more; or keep some again.
    pub(crate) fn drain_own(&self, drains: bool) {
        self.is_drained.store(drains, Ordering::Relaxed);
    }

    /// Whether what is here is to go to others.
    pub(crate) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// The number of nodes that are meant to hold shards, whether they answer or not.
    pub(crate) fn members(&self) -> usize {
        let own = usize::from(!self.is_beside && !self.is_drained());
        own + self.all.iter().filter(|node| !node.is_drained()).count()
    }

    /// Has the shards of a node compared with the metadata again.
    pub(crate) fn request_comparison(&self, node: NodeId) {
        if let Ok(node) = self.find(node) {
            node.has_more.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a read of data of this class should wait for a node: it answers, or may still be restarting.
    pub(crate) fn is_awaited(&self, node: NodeId, class: Class) -> bool {
        self.find(node).is_ok_and(|node| {
            let may_return = class != Class::Scratch || lock(&node.heard).elapsed() < SCRATCH_GRACE;
            node.answers() || may_return && !node.is_lost.load(Ordering::Relaxed)
        })
    }

    /// Whether shards go to others alone.
    pub(crate) fn only_others(&self) -> bool {
        (self.is_beside || self.is_drained()) && self.working() > 0
    }

    /// How many there are that a stripe's shards are spread over.
    pub(crate) const fn places(&self) -> usize {
        self.all.len() + if self.is_beside { 0 } else { 1 }
    }

    /// Those that are to have none.
    pub(crate) fn drained(&self) -> Vec<NodeId> {
        self.all.iter().filter(|node| node.is_drained()).map(|node| node.client.node()).collect()
    }

    /// Where a shard may go, this node among them as none: first where the fewest of its stripe are, then in which rack, and of
    /// these from another one on for each shard.
    pub(crate) fn order(&self, (stripe, index): ShardName, beside: &[ShardLocation]) -> Vec<Option<NodeId>> {
        let others = self.all.iter().filter(|node| node.takes_shards());
        let others = others.map(|node| (Some(node.client.node()), node.rack()));
        let here = (!self.only_others()).then(|| (None, self.rack.clone()));
        let mut nodes: Vec<_> = here.into_iter().chain(others).collect();
        let first =
            (stripe.0 as usize).wrapping_add(usize::from(index)).checked_rem(nodes.len()).unwrap_or(0);
        nodes.rotate_left(first);
        let have: Vec<_> = beside.iter().map(|spot| spot.elsewhere().map(|(node, _)| node)).collect();
        spread(nodes, &have)
    }

    /// Send a shard to a node, which is heard later.
    pub(crate) fn put(
        &self,
        node: NodeId,
        name: ShardName,
        policy: Policy,
        parts: &[&[u8]],
    ) -> Result<Putting<'_>> {
        let node = self.answering(node)?;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        node.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        let asked = node.client.put(name, (policy.class, policy.pin), parts, PUT_LIMIT)?;
        Ok(Putting { node, asked, name, sent: Instant::now() })
    }

    /// Somebody else has sent a shard to a node.
    pub(crate) fn was_sent(&self, node: NodeId, bytes: u64) {
        if let Ok(node) = self.find(node) {
            node.sent.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Whether a shard is still there, as far as is known.
    pub(crate) fn holds(&self, spot: &ShardLocation) -> bool {
        let node = spot.elsewhere().and_then(|(node, _)| self.find(node).ok());
        node.is_some_and(|node| !node.is_lost.load(Ordering::Relaxed))
    }

    /// Fill `out` from byte `at` of a shard on.
    pub(crate) fn read(&self, spot: &ShardLocation, at: u64, out: &mut [u8]) -> Result<()> {
        let Some((node, name)) = spot.elsewhere() else {
            return Err(Error::new(Kind::Invalid, "read: the shard is local, not on another node"));
        };
        let node = self.answering(node)?;
        let begun = Instant::now();
        let asked = node.client.read(name, at, out.len(), SLOW_MAX)?;
        let read = node.expect(&asked, || node.slow()).and_then(|()| asked.bytes(out));
        // One of 8 parts is the latest, which may be off by one where two write at once.
        let (usual, now) = (node.usual.load(Ordering::Relaxed), begun.elapsed().as_micros() as u64);
        node.usual.store(usual - usual / 8 + now / 8, Ordering::Relaxed);
        read
    }

    /// Give up what these name of other nodes. One that does not answer is told when it is back.
    pub(crate) fn free(&self, spots: &[ShardLocation]) {
        let mut shards: BTreeMap<NodeId, Vec<ShardName>> = BTreeMap::new();
        for (node, name) in spots.iter().filter_map(ShardLocation::elsewhere) {
            shards.entry(node).or_default().push(name);
        }
        for (node, shards) in shards {
            let Ok(node) = self.answering(node) else { continue };
            let limit = if node.is_stalled() { LOOK } else { SHORT_LIMIT };
            if let Err(e) = node.client.free(&shards, limit) {
                kos_types::log!("fabricd: {e}; the node will free {} shards when it is back", shards.len());
                node.has_more.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Makes sure that no delayed request removes these shards after this call. A sync then shows whether they are still there.
    pub(super) fn fence(&self, spots: &[ShardLocation]) -> Result<()> {
        let nodes: BTreeSet<_> = spots.iter().filter_map(|spot| Some(spot.elsewhere()?.0)).collect();
        nodes.into_iter().try_for_each(|node| self.answering(node)?.client.fence(PUT_LIMIT))
    }

    /// Have shards survive a power cut where they are. `meanwhile` runs while the nodes do so. Answers what it does, and
    /// the shards that may not, with the reason for one. Those that one `can_lack` are not waited for long.
    pub(crate) fn sync<T>(
        &self,
        shards: BTreeMap<NodeId, Vec<ShardName>>,
        meanwhile: impl FnOnce() -> T,
        can_lack: impl Fn(&T, &BTreeSet<ShardName>) -> bool,
    ) -> (T, BTreeSet<ShardName>, Option<Error>) {
        let (mut waiting, mut missing, mut error) = (Vec::new(), BTreeSet::new(), None);
        for (node, shards) in shards {
            match self
                .answering(node)
                .and_then(|node| Ok((node, node.client.sync(shards.clone(), SYNC_LIMIT)?)))
            {
                Ok((node, asked)) => waiting.push((node, asked, shards)),
                Err(e) => {
                    missing.extend(shards);
                    error = Some(e);
                }
            }
        }
        let done = meanwhile();
        let (begun, mut stragglers) = (Instant::now(), Stragglers::default());
        while let Some((_, first, _)) = waiting.first() {
            if !first.wait(LOOK) {
                let lacking = waiting.iter().flat_map(|(.., shards)| shards).chain(&missing);
                stragglers.look(begun.elapsed(), can_lack(&done, &lacking.copied().collect()));
            }
            let is_over = |(node, asked, _): &mut (&OtherNode, Asked<'_>, _)| {
                asked.wait(Duration::ZERO) || !node.answers() || !stragglers.is_awaited(node.is_stalled())
            };
            for (node, asked, shards) in waiting.extract_if(.., is_over) {
                match node.expect(&asked, || Duration::ZERO).and_then(|()| asked.shards()) {
                    Ok(gone) if gone.is_empty() => {}
                    Ok(gone) => {
                        missing.extend(gone);
                        error = Some(Error::new(Kind::Io, "sync: a node has lost shards"));
                    }
                    Err(e) => {
                        if stragglers.have_stalled() {
                            *lock(&node.stalled) = Some(Instant::now());
                        }
                        missing.extend(shards);
                        error = Some(e);
                    }
                }
            }
        }
        (done, missing, error)
    }

    /// The place that stands for a node.
    pub(crate) const fn place(node: NodeId) -> PlaceId {
        (TierId::Nodes, node.0 as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_few_of_a_stripe_as_can_be_are_in_one_rack() {
        let node = |id: u16, rack: Option<&str>| ((id > 1).then_some(NodeId(id)), rack.map(Arc::from));
        let racks = ["a", "a", "a", "b", "b", "b", "c", "c", "c"].map(Some);
        let nodes: Vec<_> = (1..).zip(racks).map(|(id, rack)| node(id, rack)).collect();
        for first in 0..nodes.len() {
            let mut nodes = nodes.clone();
            nodes.rotate_left(first);
            let chosen = spread(nodes.clone(), &[]);
            for rack in ["a", "b", "c"] {
                let is_in = |id: &Option<NodeId>| nodes.contains(&(*id, Some(Arc::from(rack))));
                assert_eq!(chosen[..6].iter().filter(|id| is_in(id)).count(), 2, "{rack} of {chosen:?}");
            }
            // One is lost, and written anew: beside it there is another one of its rack.
            let rest = &chosen[1..6];
            assert!(!rest.contains(&spread(nodes, rest)[0]));
        }
        let alone = [node(2, None), node(3, Some("a")), node(4, None), node(5, Some("a"))];
        let ids = |ids: [u16; 4]| ids.map(|id| Some(NodeId(id))).to_vec();
        assert_eq!(spread(alone.to_vec(), &[]), ids([2, 3, 4, 5]), "who has no rack fails alone");
        assert_eq!(spread(alone.to_vec(), &[Some(NodeId(3))]), ids([2, 4, 5, 3]));
    }
}
