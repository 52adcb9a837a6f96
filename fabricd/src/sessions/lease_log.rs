//! The part of the log that leases need.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_lease::Log;
use kos_types::lease::Epoch;
use kos_types::{Error, Fabric, Kind, Op, Reply, Result, SessionId, lock};

use super::file_locks::Locks;
use super::{FarSessions, Table};
use crate::node::Node;

/// Files without a name stay for so long after a mount on another machine was given up: programs there, which may only be cut off, go
/// on with what they have open.
const GIVEN_UP: Duration = Duration::from_secs(60);

/// The epoch of a session after its first fence.
const FIRST_FENCE: u64 = 2;

/// What of leases must survive the daemon.
pub(super) struct LeaseLog {
    pub(super) node: Arc<Node>,
    pub(super) table: Arc<Mutex<Table>>,
    pub(super) far: FarSessions,
    pub(super) locks: Arc<Locks>,
}

impl LeaseLog {
    /// Note the mount on another machine that has this number, and answer where it is.
    fn given_up(&self, number: u64) -> String {
        let mut table = lock(&self.table);
        let Some((who, addr)) =
            table.others.get(&number).cloned().and_then(|who| who.addr.map(|addr| (who, addr)))
        else {
            return String::new();
        };
        let whose = format!(", {} on {},", who.dir, addr.ip());
        table.losses.add(who.node, Instant::now());
        table.silent.add(who);
        whose
    }
}

impl Log for LeaseLog {
    fn fence(&self, session: SessionId) -> Result<Epoch> {
        match self.node.propose(Op::FenceSession { session }).and_then(Reply::into_session) {
            Ok((_, epoch)) => {
                // After an earlier leader's fence, this one cannot know which locks were granted in between.
                if epoch == FIRST_FENCE {
                    self.locks.reclaims().fenced(self.locks.micros(Instant::now()), session);
                }
                lock(&self.table).logged.entry(session).and_modify(|logged| logged.is_fenced = true);
                let gone = lock(&self.far).remove(&session);
                let mut whose = String::new();
                // Where machines are alike also one that only the last leader knew may be another machine's.
                if gone.is_some() || self.node.is_elected() {
                    lock(&self.table).awaited_until = Some(Instant::now() + GIVEN_UP);
                }
                if let Some(gone) = gone {
                    whose = self.given_up(gone.number);
                    gone.end_fenced();
                } else {
                    // This leader does not know which of the files that had no name at its start the mount has open.
                    let unnamed = self.node.unnamed.iter().copied().filter(|_| self.node.is_elected());
                    lock(&self.table).fenced_opens.add(session, None, unnamed.collect(), Instant::now());
                    lock(&self.table).losses.add_unknown(session, Instant::now());
                }
                let what = format!(
                    "a mount's session {}{whose} did not answer: other clients may now take its files and locks",
                    session.0
                );
                self.node.events().add("fenced", &what);
                Ok(Epoch(epoch))
            }
            // It ended meanwhile.
            Err(e) if e.kind() == Kind::NotFound => Ok(Epoch(u64::MAX)),
            Err(e) => Err(Error::new(Kind::Io, format!("cannot fence a session: {e}"))),
        }
    }

    fn leads_for(&self) -> Duration {
        self.node.leads_for()
    }

    fn close(&self, session: SessionId) -> Result<()> {
        match self.node.propose(Op::EndSession { session }) {
            Err(e) if e.kind() != Kind::NotFound => return Err(e),
            _ => {}
        }
        // Forgotten when its client's connections are gone.
        lock(&self.table).logged.entry(session).and_modify(|logged| logged.ended = true);
        Ok(())
    }
}
