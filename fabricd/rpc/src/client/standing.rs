//! What a client leaves to the next process of its mount. To a server on another machine that one is the same client, whose
//! connections broke: its session, opens and locks stay.

use kos_types::{Access, FileLock, Ino, Time, lock};
use serde::{Deserialize, Serialize};

use super::session::Had;
use super::{Client, Options};
use crate::message::ClientId;

/// How a client stands with its server.
#[derive(Debug, Serialize, Deserialize)]
pub struct Standing {
    number: ClientId,
    born: Time,
    had: Had,
    /// The last numbers that were used.
    connection: u64,
    proposal: u64,
    /// Connections of which nothing is to be done any more.
    lost: Vec<u64>,
    /// How often the server takes each file to be open.
    opens: Vec<(Ino, Access, u32)>,
    locks: Vec<(Ino, FileLock)>,
}

impl Client {
    /// Whether its session outlasts its connections.
    #[must_use]
    pub fn is_far(&self) -> bool {
        self.options.server.as_machine().is_some()
    }

    /// Do something while nothing more is asked, unless the present server has yet to learn what it holds.
    pub fn while_still<R>(&self, act: impl FnOnce(Standing) -> R) -> Option<R> {
        let number = lock(&self.number);
        let had = (*lock(&self.session))?;
        let is_known = lock(&self.told).server == Some((*number, had.term));
        if !is_known || *lock(&self.leased) != Some(had.claim.session) {
            return None;
        }
        let (held, proposals, pool) = (lock(&self.held), lock(&self.proposals), lock(&self.pool));
        let opens =
            held.iter().map(|(&(ino, access), open)| (ino, access, open.times + u32::from(open.has_spare)));
        let locks = lock(&self.locks).all();
        Some(act(Standing {
            number: *number,
            born: *self.born.get()?,
            had,
            connection: pool.last,
            proposal: proposals.last,
            lost: pool.all(),
            opens: opens.collect(),
            locks,
        }))
    }

    /// Go on where another process has stood still. It connects with its first request.
    #[must_use]
    pub fn going_on(options: Options, standing: Standing) -> Self {
        let Standing { number, born, had, connection, proposal, lost, opens, locks } = standing;
        let client = Self::new(options, number);
        client.born.get_or_init(|| born);
        *lock(&client.session) = Some(had);
        *lock(&client.leased) = Some(had.claim.session);
        lock(&client.told).server = Some((number, had.term));
        lock(&client.proposals).last = proposal;
        lock(&client.pool).last = connection;
        lock(&client.pool).lost = lost;
        for &(ino, access, times) in &opens {
            lock(&client.held).entry((ino, access)).or_default().times = times;
        }
        *lock(&client.inherited) = opens;
        locks.into_iter().for_each(|(ino, held)| lock(&client.locks).note(ino, held));
        client
    }

    /// This process has its own opens of what is still in use.
    pub(super) fn close_inherited(&self) {
        let inherited = std::mem::take(&mut *lock(&self.inherited));
        for (ino, access, times) in inherited {
            (0..times).for_each(|_| self.close_file(ino, access));
        }
    }
}
