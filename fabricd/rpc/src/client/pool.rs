//! A client's connections: each carries one request at a time.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, lock};

use super::Client;
use crate::limits::{ANSWER_DEADLINE, CLIENT_CONNECTIONS_MAX, FRAME_DEADLINE};
use crate::message::Claim;
use crate::stream::Stream;

/// A request that waits for a connection checks this often whether it should give up.
const RECHECK: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Pool {
    idle: Vec<Connection>,
    /// Those in use, by their numbers, with the server's term.
    asked: BTreeMap<u64, (u64, Stream)>,
    /// Idle ones, and those in use.
    open: usize,
    /// The number of the last connection.
    pub(super) last: u64,
    /// Connections that broke in the middle of something, and that the server has not been told of.
    pub(super) lost: Vec<u64>,
    /// None up to this one is used again: the server heard only by later ones of one that broke, or of another session.
    told_after: u64,
    /// The last one for leases.
    pub(super) leases: u64,
}

pub(crate) struct Connection {
    pub(crate) stream: Stream,
    /// The session it belongs to.
    pub(crate) claim: Claim,
    /// The server's.
    pub(crate) term: u64,
    pub(crate) number: u64,
    /// Requests on it carry the client's clock.
    pub(super) takes_clock: bool,
    pub(super) since: Instant,
}

impl Client {
    pub(super) fn hang_up(&self) {
        let mut pool = lock(&self.pool);
        // Those in use, too, once they are back.
        pool.told_after = pool.last;
        pool.close_idle(|_| true);
    }

    /// A connection broke. What was sent over it may still be on its way: the server is told to do nothing of it before
    /// anything is sent again.
    pub(crate) fn lose(&self, number: u64) {
        let mut pool = lock(&self.pool);
        pool.lost.push(number);
        pool.told_after = pool.last;
        // The others of the same server are gone too; those that are not cost nothing.
        pool.close_idle(|_| true);
    }

    /// Close what nobody has needed for long: a server has room for many mounts that rest.
    pub(crate) fn tidy(&self) {
        lock(&self.pool).close_idle(|connection| connection.since.elapsed() > FRAME_DEADLINE);
        self.nodes.tidy();
    }

    pub(super) fn lend(&self, until: Instant) -> Result<Lent<'_>> {
        let mut pool = lock(&self.pool);
        loop {
            if let Some(connection) = pool.idle.pop() {
                return Ok(pool.lend(self, connection));
            }
            if pool.open < CLIENT_CONNECTIONS_MAX {
                pool.open += 1;
                break;
            }
            if Instant::now() > until + ANSWER_DEADLINE || self.gives_up() {
                return Err(Error::new(Kind::TimedOut, "rpc: every connection is in use"));
            }
            pool = self.returned.wait_timeout(pool, RECHECK).unwrap_or_else(PoisonError::into_inner).0;
        }
        drop(pool);
        let connection = self.connect_until(until).inspect_err(|_| {
            lock(&self.pool).open -= 1;
            self.returned.notify_one();
        })?;
        Ok(lock(&self.pool).lend(self, connection))
    }
}

impl Pool {
    /// All over which something may still reach the server.
    pub(super) fn all(&self) -> Vec<u64> {
        let idle = self.idle.iter().map(|connection| connection.number);
        idle.chain(self.asked.keys().copied()).chain(self.lost.clone()).chain([self.leases]).collect()
    }

    fn lend<'a>(&mut self, client: &'a Client, connection: Connection) -> Lent<'a> {
        let number = connection.number;
        self.asked.insert(number, (connection.term, connection.stream.clone()));
        Lent { client, number, connection: Some(connection) }
    }

    /// Breaks the connections in use whose server's term is accepted by `which`. A machine without power never closes them.
    pub(super) fn end_in_flight(&self, which: impl Fn(u64) -> bool) {
        for (_, stream) in self.asked.values().filter(|(term, _)| which(*term)) {
            // It may be closed already.
            drop(stream.shutdown(std::net::Shutdown::Both));
        }
    }

    fn close_idle(&mut self, which: impl Fn(&Connection) -> bool) {
        let before = self.idle.len();
        self.idle.retain(|connection| !which(connection));
        self.open -= before - self.idle.len();
    }
}

/// A connection while it is in use; dropped, it is closed.
pub(super) struct Lent<'a> {
    client: &'a Client,
    number: u64,
    pub(super) connection: Option<Connection>,
}

impl Lent<'_> {
    /// It works: for the next request.
    pub(super) fn give_back(mut self) {
        let connection = self.connection.take();
        let mut pool = lock(&self.client.pool);
        let connection = connection.filter(|connection| connection.number > pool.told_after);
        pool.open += usize::from(connection.is_some());
        pool.idle.extend(connection.map(|connection| Connection { since: Instant::now(), ..connection }));
    }
}

impl Drop for Lent<'_> {
    fn drop(&mut self) {
        let mut pool = lock(&self.client.pool);
        pool.open -= 1;
        pool.asked.remove(&self.number);
        drop(pool);
        self.client.returned.notify_one();
    }
}
