//! Hands a client's session over to the mount's next process. A remote server sees only the same client
//! reconnecting, so the session, open files and locks are preserved.

use kos_types::{Access, FileLock, Ino, Time, lock};
use serde::{Deserialize, Serialize};

use super::session::Had;
use super::{Client, Options};
use crate::message::ClientId;

/// The client state that a mount process passes to its successor, so that the successor can resume the
/// session.
///
/// It is passed as JSON across upgrades, so the field names must not change.
#[derive(Debug, Serialize, Deserialize)]
pub struct Standing {
    number: ClientId,
    born: Time,
    had: Had,
    /// The last connection ID that was used.
    connection: u64,
    proposal: u64,
    /// The old process's connections, whose delayed requests the server must ignore.
    lost: Vec<u64>,
    /// The open count that the server has registered for each file and access mode.
    opens: Vec<(Ino, Access, u32)>,
    locks: Vec<(Ino, FileLock)>,
}

impl Client {
    /// Whether the server is reached over the network, in which case the session survives the loss of all
    /// connections.
    #[must_use]
    pub fn is_far(&self) -> bool {
        self.options.server.as_machine().is_some()
    }

    /// Calls `act` with the state to hand over, and blocks new requests until it returns. Returns `None` if
    /// the client's opens, locks and leases are not yet established with the current server.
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

    /// Creates a client that resumes the session of the mount's previous process. The client connects at its
    /// first request.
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

    /// Closes the opens inherited from the previous process. Called after this process has reopened the files
    /// that are still in use.
    pub(super) fn close_inherited(&self) {
        let inherited = std::mem::take(&mut *lock(&self.inherited));
        for (ino, access, times) in inherited {
            (0..times).for_each(|_| self.close_file(ino, access));
        }
    }
}
