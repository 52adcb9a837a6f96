//! The client's cache of inode metadata.
//!
//! The client may cache an inode while it holds the inode's *read lease*. The leader recalls that lease
//! before the inode changes. The client asks for the lease in the trailer of an ordinary request, and the
//! response brings both the lease and the metadata. The client stops asking for inodes that other mounts keep
//! changing.
//!
//! Recalls and releases travel on another connection than responses, so a lease may have ended before its
//! metadata arrives. The cache detects this with serial numbers; see the `history` module.
//!
//! The cache has no clock and performs no I/O. The caller passes in the time and sends the queued messages.

mod deferrals;
mod extents;
mod history;
mod inode;
mod sealed;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use kos_types::StripeId;
use kos_types::lease::{GrantId, Lane, POLICIES, TREE, ToClient, ToLeader};
use kos_types::sizing::Sizing;
use kos_types::{Access, Attr, Ino, JOBS, JOBS_BY_NAME, JOBS_REJECTED, JOBS_VIEWS, Result};

use self::history::LeaseHistory;
pub(crate) use self::inode::queried_inode;
use self::inode::{CachedInode, SettingsAge};
use crate::limits::METADATA_CACHE_BYTES_MAX;
use crate::protocol::message::{MountRequest, MountResponse};
use crate::protocol::trailer::{
    InodeMetadata, LeaseGrants, LeasePurpose, ReadLeaseRequest, SpaceRule, SpareOpen,
};

/// The upper limit on how many cache misses must occur before the client requests an inode's read lease. Each
/// inode has its own threshold, which grows from 1 to this value if other mounts keep changing the inode.
const MISSES_MAX: u32 = 256;
/// The number of cache hits that make a read lease worthwhile. With fewer hits, the recall costs more than
/// the cache saves.
const BREAK_EVEN_HITS: u32 = 16;
/// A full cache evicts this many inodes at once, so that their release messages share a packet.
const EVICTION_BATCH: usize = 64;

/// Whether an inode's metadata can be cached. Returns false for snapshots and for the directories that list
/// jobs, because the leader deletes or changes those without recalling any lease.
fn is_cacheable(ino: Ino) -> bool {
    let lists_jobs =
        matches!(ino, JOBS | JOBS_BY_NAME | JOBS_REJECTED) || JOBS_VIEWS.iter().any(|view| view.1 == ino);
    ino.view() == 0 && !lists_jobs
}

/// The state of one inode's read lease, and the metadata that is cached under it.
#[derive(Debug, Default)]
struct ReadLease {
    /// True if the leader may count this client as a holder of the lease.
    is_granted: bool,
    cached: Option<Box<CachedInode>>,
    /// The number of further cache misses to wait for before requesting the lease again.
    misses_left: u32,
    /// The length of the current backoff in cache misses, from which `misses_left` counts down. It is 0 if
    /// the last lease produced enough cache hits to be worthwhile.
    backoff: u32,
    /// The number of cache hits, counted up to `BREAK_EVEN_HITS`.
    hits: AtomicU32,
    /// The reference bit for CLOCK eviction: set by a hit, and cleared by the eviction scan.
    is_used: AtomicBool,
}

impl ReadLease {
    /// Writes only if that changes something, so that the cores need not pass a busy inode's memory around.
    fn record_hit(&self) {
        if self.hits.load(Ordering::Relaxed) < BREAK_EVEN_HITS {
            self.hits.fetch_add(1, Ordering::Relaxed);
        }
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Records that the leader recalled or refused the lease. If the lease produced too few cache hits, the
    /// client waits for four times as many misses as before until it requests the lease again.
    fn back_off(&mut self) {
        let was_worthwhile = std::mem::take(self.hits.get_mut()) >= BREAK_EVEN_HITS;
        self.backoff = if was_worthwhile { 0 } else { (self.backoff * 4).clamp(4, MISSES_MAX) };
        self.misses_left = self.backoff;
    }
}

/// A client's read leases, and the metadata cached under them.
#[derive(Debug, Default)]
pub(crate) struct MetadataCache {
    /// True while the lease connection is open and the leader grants read leases to this client.
    is_connected: bool,
    /// The time at which the client's session expires unless it is renewed.
    valid_until: u64,
    inodes: HashMap<Ino, ReadLease>,
    /// The keys of `inodes`, in the order in which the eviction scan visits them.
    order: VecDeque<Ino>,
    bytes: usize,
    history: LeaseHistory,
    deferrals: deferrals::Deferrals,
    pub(super) sealed: sealed::SealedDirs,
    /// A counter that invalidates the cached settings that inodes inherit from their directories. One read
    /// lease covers all such settings, and each recall of that lease increments the counter.
    settings_generation: u64,
    /// The bytes that this client has ever written or created without asking the leader for room.
    spent_credit: AtomicU64,
    /// Counts how often the client has sent its list of open files to a leader. An open or a close is valid
    /// only on a connection that was made since the latest such registration.
    pub(crate) registration: u64,
    /// Messages that the caller must send to the leader, in order.
    pub(crate) outbox: Vec<ToLeader>,
    /// Closed files that the leader still counts as open. The next request reports them.
    pub(crate) closes: Vec<(Ino, Access)>,
    /// The inodes whose read leases have ended. The caller must invalidate them in any other cache that relies
    /// on those leases. The value [`TREE`] stands for all inodes.
    pub(crate) ended: Vec<Ino>,
}

impl MetadataCache {
    /// Resets the cache when the lease connection opens or closes. Read leases end with that connection.
    pub(crate) fn connected(&mut self, now: u64, is_connected: bool) {
        self.history.advance_to(now);
        self.is_connected = is_connected;
        self.clear();
    }

    /// Sets the session's expiry time. 0 means that the session may have expired.
    pub(crate) fn set_valid_until(&mut self, until: u64) {
        // Clear the cache if the session may have expired (the new value is 0), or if a session begins (the
        // old value was 0).
        //
        // In the second case, the `Hello` message has already ended all read leases, but earlier grants may
        // still be in transit. Clearing sends a `Release` message, which unlike `Hello` has a serial number.
        // That number lets the client recognize the outdated grants.
        if std::mem::replace(&mut self.valid_until, until) == 0 || until == 0 {
            self.clear();
        }
    }

    /// Whether the cache may be used at time `now`.
    pub(crate) const fn is_live(&self, now: u64) -> bool {
        self.is_connected && now < self.valid_until
    }

    fn cached(&self, now: u64, ino: Ino) -> Option<&CachedInode> {
        self.inodes.get(&ino).filter(|_| self.is_live(now))?.cached.as_deref()
    }

    fn settings_age(&self, now: u64) -> SettingsAge {
        let spent_credit = self.spent_credit.load(Ordering::Relaxed);
        SettingsAge { generation: self.settings_generation, time: now, spent_credit }
    }

    pub(crate) fn spend_credit(&self, bytes: u64) {
        self.spent_credit.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Answers a query from the cache, or returns `None` on a miss.
    pub(crate) fn get(&self, now: u64, request: &MountRequest) -> Option<Result<MountResponse>> {
        let ino = queried_inode(request)?;
        let own = self.cached(now, ino).and_then(|inode| inode.answer(request, self.settings_age(now)));
        let (ino, response) = own
            .map(|response| (ino, response))
            .or_else(|| self.sealed.answer(ino, request).filter(|_| self.is_live(now)))?;
        self.inodes.get(&ino)?.record_hit();
        Some(response)
    }

    pub(crate) fn attr(&self, now: u64, ino: Ino) -> Option<&Attr> {
        self.cached(now, ino).map(|inode| &inode.attr)
    }

    /// Returns how many microseconds the given attributes can stay valid, which is the time left until the
    /// session expires. Returns `None` unless exactly these attributes are cached.
    pub(crate) fn time_left(&self, now: u64, attr: &Attr) -> Option<u64> {
        // Require the inode's own lease, because only its end invalidates the kernel's cache.
        self.cached(now, attr.ino)?;
        let cached = self.get(now, &MountRequest::Attr(attr.ino))?.ok()?;
        matches!(cached, MountResponse::Attr(cached) if cached == *attr).then(|| self.valid_until - now)
    }

    /// Returns the cached rule for how writes to the file must reserve space, if the leader has sent one.
    pub(crate) fn space_rule(&self, now: u64, ino: Ino) -> Option<SpaceRule> {
        self.cached(now, ino)?.space_rule(self.settings_age(now))
    }

    /// Records a cache miss on a file's extents. Returns the size of the aligned file range whose extents the
    /// client should fetch, or `None` if it should fetch only the extents that it needs now.
    pub(crate) fn extent_window(&mut self, ino: Ino) -> Option<u64> {
        self.inodes.get_mut(&ino)?.cached.as_mut()?.extents.next_window()
    }

    /// Whether the client would ask for the inode's read lease at the next cache miss.
    pub(crate) fn is_wanted(&self, now: u64, ino: Ino) -> bool {
        self.is_live(now)
            && is_cacheable(ino)
            && self.inodes.get(&ino).is_none_or(|lease| lease.misses_left == 0)
    }

    /// Counts a cache miss for each inode, and builds the request for the leases that are worth having.
    pub(crate) fn request(&mut self, now: u64, mut wanted: Vec<(Ino, LeasePurpose)>) -> ReadLeaseRequest {
        wanted.retain(|&(ino, _)| {
            let is_wanted = self.is_wanted(now, ino);
            self.inodes
                .entry(ino)
                .and_modify(|lease| lease.misses_left = lease.misses_left.saturating_sub(1));
            is_wanted
        });
        ReadLeaseRequest { sent_at: self.history.serial(), wanted, ..ReadLeaseRequest::default() }
    }

    /// Drops inodes that this client is about to change, and lists their leases in the request as given up.
    /// The leader then need not recall them. The caller must pass the request to [`Self::complete`] later.
    pub(crate) fn surrender(&mut self, request: &mut ReadLeaseRequest, inodes: impl Iterator<Item = Ino>) {
        for ino in inodes {
            if self.forget(ino) {
                self.history.begin_change(ino);
                request.surrendered.push(ino);
            }
        }
    }

    /// Ends a request, and caches the metadata that came with the response. `grants` is `None` if the
    /// response had no trailer. `query` holds a query and its response, which is cached as well if possible.
    pub(crate) fn complete(
        &mut self,
        now: u64,
        request: &ReadLeaseRequest,
        grants: Option<LeaseGrants>,
        query: Option<(&MountRequest, &MountResponse)>,
    ) {
        let surrendered = &request.surrendered;
        if let Some(grants) = grants {
            let is_refused =
                |ino: &Ino| grants.inodes.iter().all(|(leased, data)| leased != ino || data.is_none());
            // Back off from requesting the leases that were refused. Skip prefetches (`Stat` and `Read`),
            // because the leader may still grant those leases for an ordinary query.
            request
                .wanted
                .iter()
                .filter(|(_, purpose)| !matches!(purpose, LeasePurpose::Stat | LeasePurpose::Read))
                .map(|&(ino, _)| ino)
                .filter(is_refused)
                .for_each(|ino| self.lease(ino).back_off());
            let has_settings = self.history.is_intact(POLICIES, request, grants.last_release);
            for (ino, metadata) in grants.inodes {
                self.lease(ino).is_granted = true;
                let Some(mut metadata) = metadata else { continue };
                let is_intact = self.history.is_intact(ino, request, grants.last_release);
                if is_intact && self.is_live(now) && is_cacheable(ino) {
                    metadata.inherited = metadata.inherited.filter(|_| has_settings);
                    self.insert(now, metadata, query.filter(|(query, _)| queried_inode(query) == Some(ino)));
                } else {
                    self.closes.extend(metadata.open.map(|_| (ino, Access::Read)));
                }
            }
        } else {
            surrendered.iter().for_each(|&ino| self.release(ino));
        }
        surrendered.iter().for_each(|&ino| self.history.end_change(ino));
        self.evict();
    }

    fn insert(&mut self, now: u64, metadata: InodeMetadata, query: Option<(&MountRequest, &MountResponse)>) {
        let (ino, open, age) = (metadata.attr.ino, metadata.open, self.settings_age(now));
        self.deferrals.record(&metadata, age);
        self.sealed.count_fetch(&metadata);
        let lease = self.lease(ino);
        lease.misses_left = 0;
        let before = lease.cached.as_ref().map_or(0, |inode| inode.bytes());
        let inode = lease.cached.get_or_insert_with(|| Box::new(CachedInode::new(&metadata)));
        inode.update(metadata, age);
        query.into_iter().for_each(|(query, response)| inode.remember(query, response));
        let after = inode.bytes();
        self.bytes = self.bytes + after - before;
        open.into_iter().for_each(|open| self.close(now, (ino, Access::Read), open));
        if let Some((&MountRequest::ListSealed { after, .. }, MountResponse::SealedPage(page))) = query
            && self.has_spare_open(now, ino)
        {
            self.sealed.insert(ino, after, page);
        }
    }

    /// Drops all cached extents after a failed stripe read. They may be stale, because the leader moves data
    /// to new stripes without recalling read leases.
    pub(crate) fn invalidate_extents(&mut self, stripe: StripeId) {
        self.sealed.forget_users_of(stripe);
        for inode in self.inodes.values_mut().filter_map(|lease| lease.cached.as_mut()) {
            self.bytes -= std::mem::take(&mut inode.extents).bytes();
        }
    }

    /// Records that a file was closed. If the file is cached and was only read, it stays open at the leader
    /// until its read lease ends. Otherwise the next request reports the close.
    pub(crate) fn close(&mut self, now: u64, (ino, access): (Ino, Access), open: SpareOpen) {
        let can_keep = |inode: &CachedInode| {
            inode.spare_open.is_none()
                && SpareOpen::is_allowed(&inode.attr)
                && inode.attr.sealed == open.seal.is_some()
        };
        let keeps = access == Access::Read && self.cached(now, ino).is_some_and(can_keep);
        match self.inodes.get_mut(&ino).and_then(|lease| lease.cached.as_mut()).filter(|_| keeps) {
            Some(inode) => inode.spare_open = Some(open),
            None => self.closes.push((ino, access)),
        }
    }

    /// Whether a program can open the file for reading without a request.
    pub(crate) fn has_spare_open(&self, now: u64, ino: Ino) -> bool {
        self.cached(now, ino).is_some_and(|inode| inode.spare_open.is_some())
    }

    /// Hands a program the file's *spare open*, along with the file's attributes. A spare open exists if the
    /// leader counts the file as open although no program uses it.
    pub(crate) fn take_spare_open(&mut self, now: u64, ino: Ino) -> Option<(Attr, SpareOpen)> {
        let attr = self.attr(now, ino)?.clone();
        Some((attr, self.inodes.get_mut(&ino)?.cached.as_mut()?.spare_open.take()?))
    }

    /// Removes and returns all opens that the leader counts although no program uses them.
    pub(crate) fn take_unused_opens(&mut self) -> Vec<(Ino, Access)> {
        self.sealed.clear();
        self.closes.append(&mut self.sealed.held_closes);
        let cached = self.inodes.values_mut().filter_map(|lease| lease.cached.as_mut());
        let spares =
            cached.filter_map(|inode| inode.spare_open.take().map(|_| (inode.attr.ino, Access::Read)));
        spares.chain(self.closes.drain(..)).collect()
    }

    fn lease(&mut self, ino: Ino) -> &mut ReadLease {
        self.inodes.entry(ino).or_insert_with(|| {
            self.order.push_back(ino);
            ReadLease::default()
        })
    }

    /// Evicts inodes that were not used recently, until the cache is within its limits.
    fn evict(&mut self) {
        let limit = Sizing::local().read_leases;
        let inodes_max = if self.inodes.len() > limit { limit - EVICTION_BATCH } else { limit };
        while self.inodes.len() > inodes_max || self.bytes > METADATA_CACHE_BYTES_MAX {
            let Some(ino) = self.order.pop_front() else { return };
            let lease = self.lease(ino);
            if std::mem::take(lease.is_used.get_mut()) {
                self.order.push_back(ino);
                continue;
            }
            if lease.is_granted {
                self.release(ino);
            }
            self.inodes.remove(&ino);
        }
    }

    /// Handles the recall of a read lease. Returns false for any other message from the leader.
    pub(crate) fn handle_message(&mut self, message: &ToClient) -> bool {
        let &ToClient::Recall { id, ino, lane: Lane::Attr, .. } = message else { return false };
        if ino == TREE {
            self.clear();
        } else {
            self.settings_generation += u64::from(ino == POLICIES);
            self.inodes.entry(ino).and_modify(ReadLease::back_off);
            // Release the lease even if the cache does not know it. Its grant may still be in transit.
            self.release(ino);
        }
        self.outbox.push(ToLeader::Ack { recall: id, seq: 0 });
        true
    }

    /// Drops an inode's cached metadata. Returns true if the leader may still count the lease as held.
    fn forget(&mut self, ino: Ino) -> bool {
        let Some(lease) = self.inodes.get_mut(&ino) else { return false };
        if let Some(inode) = lease.cached.take() {
            self.bytes -= inode.bytes();
            self.closes.extend(inode.spare_open.map(|_| (ino, Access::Read)));
            self.ended.push(ino);
            self.sealed.forget(ino);
        }
        std::mem::take(&mut lease.is_granted)
    }

    /// Drops an inode's cached metadata, and returns its lease to the leader.
    fn release(&mut self, ino: Ino) {
        self.forget(ino);
        let stamp = GrantId { term: 0, counter: self.history.record_release(ino) };
        self.outbox.push(ToLeader::Release { ino, lane: Lane::Attr, stamp });
    }

    /// Empties the cache and releases all read leases, including those whose grants are still in transit.
    pub(crate) fn clear(&mut self) {
        self.ended.extend((!self.inodes.is_empty()).then_some(TREE));
        self.closes = self.take_unused_opens();
        self.inodes.clear();
        self.order.clear();
        self.deferrals = deferrals::Deferrals::default();
        self.bytes = 0;
        self.release(TREE);
    }
}
