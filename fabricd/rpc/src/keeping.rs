//! What a client keeps, with a clock and the connection of leases. Nothing here waits for a request, so a recall is answered at
//! once by the thread that hears it.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use kos_types::lease::{Epoch, ToLeader, Unkept};
use kos_types::{Attr, Ino, lock};
use rustix::time::{ClockId, clock_gettime};

use crate::duplex::Outgoing;
use crate::kept::Kept;

/// The way to the leader, and the epoch of the session.
pub(crate) type Way = (Arc<Outgoing<(Epoch, ToLeader)>>, Epoch);

type State = (Kept, Option<Way>, Option<Unkept>);

#[derive(Default)]
pub(crate) struct Keeping {
    state: Mutex<State>,
    closable: Condvar,
}

/// Microseconds of the clock by which sessions end.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // Since the machine's start, so neither is negative.
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

impl Keeping {
    /// Look at what is kept, at the present time, and tell the leader what follows from that.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut Kept, u64) -> R) -> R {
        self.act(&mut lock(&self.state), act)
    }

    fn act<R>(&self, (kept, way, hear): &mut State, act: impl FnOnce(&mut Kept, u64) -> R) -> R {
        let closable = kept.closable.len();
        let result = act(kept, now());
        // Before the leader hears of it.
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

    /// There is a new connection, over which the leader was greeted; or none any more.
    pub(crate) fn connected(&self, way: Option<Way>) {
        let mut state = lock(&self.state);
        let is_connected = way.is_some();
        state.1 = way;
        self.act(&mut state, |kept, _| kept.connected(is_connected));
    }

    /// As [`kos_types::Fabric::on_unkept`].
    pub(crate) fn on_unkept(&self, hear: Option<Unkept>) {
        lock(&self.state).2 = hear;
    }

    /// As [`kos_types::Fabric::while_kept`].
    pub(crate) fn while_kept(&self, attr: &Attr, act: &mut dyn FnMut(Duration)) {
        let (kept, _, hear) = &mut *lock(&self.state);
        if let Some(left) = kept.time_left(now(), attr).filter(|_| hear.is_some()) {
            act(Duration::from_micros(left));
        }
    }

    /// A file whose spare open is to be closed, within `wait`. None while the leader may not hear of it: a close is said once.
    pub(crate) fn next_closable(&self, wait: Duration) -> Option<Ino> {
        let is_due = |kept: &Kept| !kept.closable.is_empty() && kept.is_live(now());
        let waited = self.closable.wait_timeout_while(lock(&self.state), wait, |(kept, ..)| !is_due(kept));
        let (kept, ..) = &mut *waited.unwrap_or_else(PoisonError::into_inner).0;
        if is_due(kept) { kept.closable.pop() } else { None }
    }
}
