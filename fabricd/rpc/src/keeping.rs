//! Makes the metadata cache thread-safe, and connects it to the clock and the lease connection. Nothing here
//! waits for a request, so the thread that receives a recall can acknowledge it immediately.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use kos_types::lease::{Epoch, ToLeader, Unkept};
use kos_types::{Attr, Ino, lock};
use rustix::time::{ClockId, clock_gettime};

use crate::duplex::Outgoing;
use crate::kept::Kept;

/// The send queue of the lease connection, and the session's epoch.
pub(crate) type Way = (Arc<Outgoing<(Epoch, ToLeader)>>, Epoch);

type State = (Kept, Option<Way>, Option<Unkept>);

#[derive(Default)]
pub(crate) struct Keeping {
    state: Mutex<State>,
    closable: Condvar,
}

/// Returns `CLOCK_BOOTTIME` in microseconds, the clock on which session expiry is measured.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // The clock counts from boot, so neither field is negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

impl Keeping {
    /// Calls `act` with the locked cache and the current time, and then sends the resulting lease messages to
    /// the leader.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut Kept, u64) -> R) -> R {
        self.act(&mut lock(&self.state), act)
    }

    fn act<R>(&self, (kept, way, hear): &mut State, act: impl FnOnce(&mut Kept, u64) -> R) -> R {
        let closable = kept.closable.len();
        let result = act(kept, now());
        // Notify the mount of ended read leases first, so that it invalidates its caches before the leader
        // can change the inodes.
        for ino in kept.ended.drain(..) {
            hear.iter().for_each(|hear| hear(ino));
        }
        for message in kept.out.drain(..) {
            way.iter().for_each(|(outgoing, epoch)| outgoing.push((*epoch, message.clone())));
        }
        if kept.closable.len() > closable {
            self.closable.notify_one();
        }
        result
    }

    /// Sets the lease connection after its `Hello` has been sent, or clears it after a disconnect. Both empty
    /// the cache.
    pub(crate) fn connected(&self, way: Option<Way>) {
        let mut state = lock(&self.state);
        let is_connected = way.is_some();
        state.1 = way;
        self.act(&mut state, |kept, _| kept.connected(is_connected));
    }

    /// Sets the callback that runs when a read lease ends; see [`kos_types::Fabric::on_unkept`].
    pub(crate) fn on_unkept(&self, hear: Option<Unkept>) {
        lock(&self.state).2 = hear;
    }

    /// Runs `act` if `attr` is cached under a read lease; see [`kos_types::Fabric::while_kept`].
    pub(crate) fn while_kept(&self, attr: &Attr, act: &mut dyn FnMut(Duration)) {
        let (kept, _, hear) = &mut *lock(&self.state);
        if let Some(left) = kept.time_left(now(), attr).filter(|_| hear.is_some()) {
            act(Duration::from_micros(left));
        }
    }

    /// Waits up to `wait` for a file whose deferred close must now be sent. Returns `None` while the leader
    /// may be unreachable, because a close cannot be retried.
    pub(crate) fn next_closable(&self, wait: Duration) -> Option<Ino> {
        let is_due = |kept: &Kept| !kept.closable.is_empty() && kept.is_live(now());
        let waited = self.closable.wait_timeout_while(lock(&self.state), wait, |(kept, ..)| !is_due(kept));
        let (kept, ..) = &mut *waited.unwrap_or_else(PoisonError::into_inner).0;
        if is_due(kept) { kept.closable.pop() } else { None }
    }
}
