//! The client's cache of metadata responses from the leader.
//!
//! Caching a response requires a [read lease](LeaseSpec::read_lease) on its inode. The lease must have been
//! granted before the request was sent. When the lease ends, the response is dropped.
//!
//! The cache requests a read lease after repeated misses, and backs off for inodes that change often.
//! Requests never wait for a read lease: without one, they go to the leader.
//!
//! The cache has no clock and performs no I/O. The caller passes in the time and sends the queued messages.
//! The module `cache_key` defines which responses can be cached.

mod cache_key;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};

use kos_types::lease::{
    GrantId, Lane, LeaseSpec, Mode, POLICIES, READ_LEASES_MAX, RequestId, TREE, ToClient, ToLeader,
};
use kos_types::{Attr, FileKind, Ino, Result};

pub(crate) use self::cache_key::MetadataCacheKey;
use self::cache_key::{estimated_bytes, is_cacheable_inode, is_cacheable_response};
use crate::limits::{METADATA_CACHE_BYTES_MAX, READ_LEASE_REQUESTS_MAX};
use crate::protocol::message::MountResponse;

/// The number of cache misses after which an inode's read lease is requested. An inode that is read only once
/// needs no lease.
const MISSES_MIN: u32 = 2;
/// The most cache misses that the client waits for before it requests an inode's read lease.
///
/// Each inode has its own threshold, which grows up to this value if the inode keeps changing. Such an inode
/// is then rarely leased, so writers rarely have to wait for a lease recall.
const MISSES_MAX: u32 = 256;
/// The number of cache hits that make a read lease worthwhile. With fewer hits, the lease messages cost more
/// than the cache saves.
const BREAK_EVEN_HITS: u32 = 16;
/// The first request ID used for read leases. All IDs in `FIRST_REQUEST..u64::MAX` are reserved for them.
const FIRST_REQUEST: u64 = 1 << 63;

/// A logical clock that counts read lease grants. A response may be cached only if its request was sent after
/// the inode's lease was granted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GrantCounter(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadLeaseState {
    NotHeld { misses: u32 },
    Requested,
    Held { since: GrantCounter },
}

#[derive(Debug)]
struct LeasedInode {
    lease: ReadLeaseState,
    /// The number of misses after which this inode's read lease is requested.
    miss_threshold: u32,
    /// The number of cache hits under the current read lease.
    hits: u32,
    /// The reference bit for CLOCK eviction: set by a hit, and cleared by the eviction scan.
    is_used: bool,
    /// True if the client has postponed reporting this file's close, which means that the leader still counts
    /// the file as open.
    has_deferred_close: bool,
    responses: HashMap<MetadataCacheKey, (GrantCounter, Result<MountResponse>)>,
    bytes: usize,
}

/// Whether the connected leader supports read leases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum ReadLeaseSupport {
    /// Nothing may be cached. Either there is no connection, or the leader may change inodes without
    /// recalling their read leases.
    #[default]
    Unavailable,
    /// Support is unknown, because the leader has not granted a read lease yet.
    Unknown,
    Supported,
}

/// A client's read leases, and the responses cached under them.
#[derive(Debug, Default)]
pub(crate) struct MetadataCache {
    support: ReadLeaseSupport,
    /// The time at which the client's session expires unless it is renewed.
    valid_until: u64,
    inodes: HashMap<Ino, LeasedInode>,
    /// The keys of `inodes`, in the order in which the eviction scan visits them.
    order: VecDeque<Ino>,
    bytes: usize,
    pending: HashMap<RequestId, Ino>,
    requests: u64,
    grant_counter: GrantCounter,
    /// Messages that the caller must send to the leader, in order.
    pub(crate) outbox: Vec<ToLeader>,
    /// Files that the caller must now report to the leader as closed. The client had postponed these reports
    /// while it held the files' read leases.
    pub(crate) closable: Vec<Ino>,
    /// The inodes whose read leases have ended. The caller must invalidate them in any other cache that
    /// relies on those leases. The value [`TREE`] stands for all inodes.
    pub(crate) ended: Vec<Ino>,
}

const fn release(ino: Ino) -> ToLeader {
    ToLeader::Release { ino, lane: Lane::Attr, stamp: GrantId { term: 0, counter: 0 } }
}

impl MetadataCache {
    /// Resets the cache when the connection that carries lease messages opens or closes. A read lease is
    /// valid only while the connection that granted it stays open.
    pub(crate) fn connected(&mut self, is_connected: bool) {
        self.clear();
        self.outbox.clear();
        self.support = if is_connected { ReadLeaseSupport::Unknown } else { ReadLeaseSupport::Unavailable };
    }

    /// Disables caching until the client reconnects. Called when the client can no longer rely on the leader
    /// to recall a read lease before changing the inode.
    pub(crate) fn disable(&mut self) {
        self.clear();
        self.support = ReadLeaseSupport::Unavailable;
    }

    /// Sets the session's expiry time. 0 means that the session may have expired, and empties the cache.
    pub(crate) fn set_valid_until(&mut self, until: u64) {
        self.valid_until = until;
        if until == 0 {
            self.clear();
        }
    }

    /// Whether the cache may serve responses at time `now`.
    pub(crate) fn is_live(&self, now: u64) -> bool {
        self.support != ReadLeaseSupport::Unavailable && now < self.valid_until
    }

    /// Returns the number of read leases granted so far. Read it before sending a request, and pass it to
    /// `insert` with the response. `insert` uses it to check that the lease is older than the request.
    pub(crate) const fn grant_counter(&self) -> GrantCounter {
        self.grant_counter
    }

    /// Whether the client has held the inode's read lease continuously since an earlier moment. The `from`
    /// argument is the value that the grant counter had at that moment.
    fn is_held(&self, ino: Ino, from: GrantCounter) -> bool {
        matches!(self.inodes.get(&ino), Some(LeasedInode { lease: ReadLeaseState::Held { since }, .. }) if *since <= from)
    }

    /// Whether an inode is certain to be unchanged since the logical time `from`. That time is an earlier
    /// result of [`Self::grant_counter`]. The check also covers the settings that the inode inherits from its
    /// ancestor directories.
    ///
    /// The client can be certain only if it has held two read leases ever since: one on the inode, and one on
    /// the inherited settings.
    pub(crate) fn is_unchanged(&mut self, now: u64, ino: Ino, from: GrantCounter) -> bool {
        let is_unchanged = self.is_live(now) && self.is_held(ino, from) && self.is_held(POLICIES, from);
        if is_unchanged {
            self.hit(ino);
            self.hit(POLICIES);
        }
        is_unchanged
    }

    /// Counts cache misses so that the client eventually requests the two read leases that
    /// [`Self::is_unchanged`] needs. One miss is counted for the given inode. Another is counted for
    /// `POLICIES`, a pseudo-inode that stands for all settings inherited from directories.
    pub(crate) fn miss_with_policies(&mut self, now: u64, ino: Ino) {
        if self.is_live(now) && is_cacheable_inode(ino) {
            self.miss(ino);
            self.miss(POLICIES);
        }
    }

    /// Returns the cached response, or `None` on a miss.
    pub(crate) fn get(
        &mut self,
        now: u64,
        ino: Ino,
        key: &MetadataCacheKey,
    ) -> Option<Result<MountResponse>> {
        let inode = self.inodes.get(&ino).filter(|_| self.is_live(now))?;
        let (sent_at, mut response) = inode.responses.get(key)?.clone();
        if *key == MetadataCacheKey::Sharing {
            return self.is_unchanged(now, ino, sent_at).then_some(response);
        }
        if let Ok(MountResponse::Entries(entries)) = &mut response {
            // Look up each directory entry's attributes separately in the cache. The directory's read lease
            // protects only the names, not the attributes.
            for entry in entries {
                entry.attr = self.attr(now, entry.attr.ino)?;
            }
        }
        self.hit(ino);
        Some(response)
    }

    /// Returns an inode's cached attributes.
    pub(crate) fn attr(&mut self, now: u64, ino: Ino) -> Option<Attr> {
        match self.get(now, ino, &MetadataCacheKey::Attr)? {
            Ok(MountResponse::Attr(attr)) => Some(attr),
            _ => None,
        }
    }

    /// Returns how many microseconds the given attributes can stay valid in the cache. This is the time left
    /// until the session expires. Returns `None` if the inode's attributes are not cached, or differ from
    /// `attr`.
    pub(crate) fn time_left(&mut self, now: u64, attr: &Attr) -> Option<u64> {
        self.attr(now, attr.ino).filter(|cached| cached == attr).map(|_| self.valid_until - now)
    }

    /// Whether the caller should fetch a directory's attributes into this cache. That is the case if the
    /// client holds the directory's read lease, but has not cached the attributes yet.
    ///
    /// Each call also counts as a cache miss for the directory, because the attributes passed in did not come
    /// from this cache.
    pub(crate) fn needs_attr_fetch(&mut self, now: u64, attr: &Attr) -> bool {
        if attr.kind != FileKind::Dir
            || attr.nlink == 0
            || !self.is_live(now)
            || !is_cacheable_inode(attr.ino)
        {
            return false;
        }
        self.miss(attr.ino);
        self.is_held(attr.ino, self.grant_counter)
            && !self.inode(attr.ino).responses.contains_key(&MetadataCacheKey::Attr)
    }

    fn hit(&mut self, ino: Ino) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            (inode.hits, inode.is_used) = (inode.hits.saturating_add(1), true);
        }
    }

    /// Caches a response, provided that the client has held the inode's read lease ever since it sent the
    /// request. Otherwise counts a miss. `sent_at` is the logical time at which the request was sent.
    pub(crate) fn insert(
        &mut self,
        now: u64,
        sent_at: GrantCounter,
        (ino, key): (Ino, MetadataCacheKey),
        response: &Result<MountResponse>,
    ) {
        if !self.is_live(now) || !is_cacheable_response(&key, response) {
            return;
        }
        if let Ok(MountResponse::Entries(entries)) = response {
            for entry in entries {
                self.insert(
                    now,
                    sent_at,
                    (entry.attr.ino, MetadataCacheKey::Attr),
                    &Ok(MountResponse::Attr(entry.attr.clone())),
                );
            }
        }
        if key == MetadataCacheKey::Sharing {
            self.miss(POLICIES);
        }
        if !self.is_held(ino, sent_at) {
            return self.miss(ino);
        }
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let more = estimated_bytes(response);
        let less = inode
            .responses
            .insert(key, (sent_at, response.clone()))
            .map_or(0, |(_, old)| estimated_bytes(&old));
        inode.bytes = inode.bytes + more - less;
        self.bytes = self.bytes + more - less;
        self.evict(0);
    }

    /// Records that this client has just created the inode. The cache then waits for more misses than usual
    /// before requesting its read lease. A new inode will probably change soon, which would end the lease.
    pub(crate) fn mark_created(&mut self, now: u64, ino: Ino) {
        if self.is_live(now) {
            self.inode(ino).miss_threshold = BREAK_EVEN_HITS;
        }
    }

    /// Drops all cached extents after a failed stripe read. They may be stale, because the leader moves data
    /// to new stripes without recalling read leases.
    pub(crate) fn invalidate_extents(&mut self) {
        for inode in self.inodes.values_mut() {
            let gone = inode.responses.extract_if(|key, _| matches!(key, MetadataCacheKey::Extents { .. }));
            let less: usize = gone.map(|(_, (_, response))| estimated_bytes(&response)).sum();
            inode.bytes -= less;
            self.bytes -= less;
        }
    }

    /// Tries to postpone telling the leader that a file was closed. Returns false if the leader must be told
    /// now.
    ///
    /// The report can wait until the file's read lease ends. The file is then added to [`Self::closable`],
    /// and the caller must send the report.
    ///
    /// The report is never postponed for a sealed (immutable) file. Such a file cannot be made writable while
    /// the leader counts it as open.
    pub(crate) fn defer_close(&mut self, now: u64, ino: Ino) -> bool {
        let can_defer = self.attr(now, ino).is_some_and(|attr| !attr.sealed);
        if can_defer {
            self.inode(ino).has_deferred_close = true;
        }
        can_defer
    }

    fn inode(&mut self, ino: Ino) -> &mut LeasedInode {
        if !self.inodes.contains_key(&ino) {
            self.evict(1);
            self.order.push_back(ino);
        }
        self.inodes.entry(ino).or_insert_with(|| LeasedInode {
            lease: ReadLeaseState::NotHeld { misses: 0 },
            miss_threshold: MISSES_MIN,
            hits: 0,
            is_used: false,
            has_deferred_close: false,
            responses: HashMap::new(),
            bytes: 0,
        })
    }

    /// Counts a cache miss, and requests the inode's read lease once its miss threshold is reached.
    fn miss(&mut self, ino: Ino) {
        // Send one request at a time until the leader is known to support read leases. An older leader may
        // queue the requests, and its queue is bounded.
        let pending_max =
            if self.support == ReadLeaseSupport::Supported { READ_LEASE_REQUESTS_MAX } else { 1 };
        let may_ask = self.pending.len() < pending_max;
        let inode = self.inode(ino);
        let ReadLeaseState::NotHeld { misses } = &mut inode.lease else { return };
        *misses = misses.saturating_add(1);
        if *misses < inode.miss_threshold || !may_ask {
            return;
        }
        inode.lease = ReadLeaseState::Requested;
        self.requests += 1;
        let request = RequestId(FIRST_REQUEST + self.requests);
        self.pending.insert(request, ino);
        self.outbox.push(ToLeader::Acquire { request, wants: vec![LeaseSpec::read_lease(ino)] });
    }

    /// Evicts inodes that were not used recently, until the cache is within its limits. The `more` argument
    /// is the number of new inodes to leave room for.
    fn evict(&mut self, more: usize) {
        while self.inodes.len() + more > READ_LEASES_MAX || self.bytes > METADATA_CACHE_BYTES_MAX {
            let Some(ino) = self.order.pop_front() else { return };
            let Some(inode) = self.inodes.get_mut(&ino) else { continue };
            // Keep an inode that was used recently. Also keep an inode with a pending lease request, because
            // the granted lease will be recorded in its cache entry.
            if std::mem::take(&mut inode.is_used) || inode.lease == ReadLeaseState::Requested {
                self.order.push_back(ino);
            } else {
                self.release_lease(ino);
                self.inodes.remove(&ino);
            }
        }
    }

    /// Handles a message from the leader if it concerns read leases. Returns false for any other message.
    pub(crate) fn handle_message(&mut self, message: &ToClient) -> bool {
        let is_own = |request: &RequestId| (FIRST_REQUEST..u64::MAX).contains(&request.0);
        match message {
            ToClient::Granted { request, grants, .. } if is_own(request) => self.granted(*request, grants),
            ToClient::Refused { request } if is_own(request) => {
                if let Some(ino) = self.pending.remove(request) {
                    self.inode(ino).lease_ended();
                }
            }
            &ToClient::Recall { id, ino, lane: Lane::Attr, .. } => {
                if ino == TREE {
                    self.clear()
                } else {
                    self.release_lease(ino)
                }
                self.outbox.push(ToLeader::Ack { recall: id, seq: 0 });
            }
            _ => return false,
        }
        true
    }

    fn granted(&mut self, request: RequestId, grants: &[LeaseSpec]) {
        // Ignore the grant if its request is no longer pending. This happens if the client sent the request
        // and then told the leader to release all of its read leases. That later message also ends the lease
        // granted here.
        let Some(ino) = self.pending.remove(&request) else { return };
        if grants != [LeaseSpec::attr(ino, Mode::Shared)] {
            return self.disable();
        }
        self.support = ReadLeaseSupport::Supported;
        self.grant_counter.0 += 1;
        let since = self.grant_counter;
        self.inode(ino).lease = ReadLeaseState::Held { since };
    }

    /// Releases an inode's read lease and drops the inode's cached responses. Does nothing if the client does
    /// not hold the lease. A pending request for the lease is left alone, because its grant will start a new
    /// lease.
    fn release_lease(&mut self, ino: Ino) {
        let held = |inode: &&mut LeasedInode| matches!(inode.lease, ReadLeaseState::Held { .. });
        let Some(inode) = self.inodes.get_mut(&ino).filter(held) else { return };
        inode.responses = HashMap::new();
        self.bytes -= std::mem::take(&mut inode.bytes);
        self.closable.extend(std::mem::take(&mut inode.has_deferred_close).then_some(ino));
        inode.lease_ended();
        self.ended.push(ino);
        self.outbox.push(release(ino));
    }

    /// Empties the cache and releases all read leases, including those that are still being requested.
    fn clear(&mut self) {
        if !self.inodes.is_empty() {
            self.ended.push(TREE);
            self.outbox.push(release(TREE));
        }
        self.closable
            .extend(self.inodes.drain().filter(|(_, inode)| inode.has_deferred_close).map(|(ino, _)| ino));
        self.order.clear();
        self.pending.clear();
        self.bytes = 0;
    }
}

impl LeasedInode {
    /// Records that the read lease has ended or was refused. If the lease produced too few cache hits, the
    /// cache waits for four times as many misses before requesting it again.
    fn lease_ended(&mut self) {
        let was_worth = std::mem::take(&mut self.hits) >= BREAK_EVEN_HITS;
        self.miss_threshold = if was_worth { MISSES_MIN } else { (self.miss_threshold * 4).min(MISSES_MAX) };
        self.lease = ReadLeaseState::NotHeld { misses: 0 };
    }
}
