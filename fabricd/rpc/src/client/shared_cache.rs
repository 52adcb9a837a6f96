//! A thread-safe wrapper around the metadata cache. It gives the cache the current time, and sends the
//! cache's lease messages to the leader.
//!
//! No function here waits for a response from the leader. A lease recall can therefore always be acknowledged
//! immediately.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use crossbeam_utils::sync::{ShardedLock, ShardedLockReadGuard, ShardedLockWriteGuard};
use kos_types::lease::{Epoch, OnReadLeaseEnd, ToLeader};
use kos_types::{Attr, lock};
use rustix::time::{ClockId, clock_gettime};

use crate::client::metadata_cache::MetadataCache;
use crate::transport::duplex::SendQueue;

/// How long the client delays reporting a closed file, in the hope that another request can carry the report.
const CLOSE_DELAY: Duration = Duration::from_millis(5);

/// The queue for sending lease messages to the leader, and the session's epoch. The epoch is a number that
/// accompanies every lease message.
pub(crate) type LeaseChannel = (Arc<SendQueue<(Epoch, ToLeader)>>, Epoch);

type SharedCacheState = (MetadataCache, Option<LeaseChannel>, Option<OnReadLeaseEnd>);

#[derive(Default)]
pub(crate) struct SharedMetadataCache {
    /// Threads that only read use different parts of this lock, so cache hits do not contend.
    state: ShardedLock<SharedCacheState>,
    /// Set when the queue of closed files gets its first entry.
    has_new_closes: Mutex<bool>,
    closable: Condvar,
    /// Counts how often a request has emptied the queue of closed files.
    reports: AtomicU64,
}

/// Returns `CLOCK_BOOTTIME` in microseconds, the clock on which session expiry is measured.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // The clock counts from boot, so neither field is negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

impl SharedMetadataCache {
    fn shared(&self) -> ShardedLockReadGuard<'_, SharedCacheState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn exclusive(&self) -> ShardedLockWriteGuard<'_, SharedCacheState> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the cache and the current time to a callback that changes nothing.
    pub(crate) fn read<R>(&self, query: impl FnOnce(&MetadataCache, u64) -> R) -> R {
        query(&self.shared().0, now())
    }

    /// Locks the cache, and passes it to the callback together with the current time. Afterwards, sends the
    /// leader any lease messages that the cache has queued.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut MetadataCache, u64) -> R) -> R {
        self.act(&mut self.exclusive(), act)
    }

    fn act<R>(
        &self,
        (cache, channel, callback): &mut SharedCacheState,
        act: impl FnOnce(&mut MetadataCache, u64) -> R,
    ) -> R {
        let had_closes = !cache.closes.is_empty();
        let result = act(cache, now());
        cache.sealed.hold_back_closes(&mut cache.closes);
        // Tell the mount which read leases have ended, before telling the leader. The mount must invalidate
        // its caches before the leader can change those inodes.
        for ino in cache.ended.drain(..) {
            callback.iter().for_each(|callback| callback(ino));
        }
        for message in cache.outbox.drain(..) {
            channel.iter().for_each(|(outgoing, epoch)| outgoing.push((*epoch, message.clone())));
        }
        if had_closes && cache.closes.is_empty() {
            self.reports.fetch_add(1, Ordering::Relaxed);
        } else if !had_closes && !cache.closes.is_empty() {
            *lock(&self.has_new_closes) = true;
            self.closable.notify_one();
        }
        result
    }

    /// Sets or clears the lease connection, and empties the cache. Pass the connection once `Hello` has been
    /// sent on it. Pass `None` after a disconnect.
    pub(crate) fn connected(&self, channel: Option<LeaseChannel>) {
        let mut state = self.exclusive();
        let is_connected = channel.is_some();
        state.1 = channel;
        self.act(&mut state, |cache, now| cache.connected(now, is_connected));
    }

    /// Sets the callback that runs when a read lease ends; see [`kos_types::Fabric::on_read_lease_end`].
    pub(crate) fn on_read_lease_end(&self, callback: Option<OnReadLeaseEnd>) {
        self.exclusive().2 = callback;
    }

    /// Runs the callback if the given attributes are in the cache and a read lease protects them. See
    /// [`kos_types::Fabric::with_read_lease`].
    pub(crate) fn with_read_lease(&self, attr: &Attr, act: &mut dyn FnMut(Duration)) {
        let (cache, _, callback) = &*self.shared();
        if let Some(left) = cache.time_left(now(), attr).filter(|_| callback.is_some()) {
            act(Duration::from_micros(left));
        }
    }

    /// Waits up to `wait` for a file to be closed, and then gives other requests `CLOSE_DELAY` to report the
    /// close to the leader. Returns true if none did, in which case the caller must report it. Returns false
    /// while the leader may be unreachable.
    pub(crate) fn await_overdue_closes(&self, wait: Duration) -> bool {
        let is_pending = || self.read(|cache, now| !cache.closes.is_empty() && cache.is_live(now));
        if !is_pending() {
            let waited =
                self.closable.wait_timeout_while(lock(&self.has_new_closes), wait, |has_new| !*has_new);
            if !std::mem::take(&mut *waited.unwrap_or_else(PoisonError::into_inner).0) {
                return false;
            }
        }
        let reports = self.reports.load(Ordering::Relaxed);
        std::thread::sleep(CLOSE_DELAY);
        is_pending() && self.reports.load(Ordering::Relaxed) == reports
    }
}
