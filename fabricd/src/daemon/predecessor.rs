//! Shortens a failover by probing the previous leader's machine. If the machine is unreachable or has
//! rebooted, the new leader need not wait for its mounts. If only its daemon has died, its kernel still
//! refuses connections, and the mounts may reconnect.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use fabricd::{Begins, ShardStore};
use kos_rpc::site;
use kos_types::{NodeId, SessionId, detection_time};

/// How long a probe waits for the previous leader's machine to accept or refuse a connection.
const SILENT_LIMIT: Duration = Duration::from_millis(250);

/// Tracks changes of leader, and probes the previous leader when this machine takes over.
pub(super) struct Predecessor {
    own: NodeId,
    /// The leader that the cluster state named at the last poll.
    leader: Option<NodeId>,
    /// The machine being probed, and the probing thread, which returns true if the machine is unreachable.
    called: Option<(NodeId, JoinHandle<bool>)>,
}

impl Predecessor {
    pub(super) const fn new(own: NodeId) -> Self {
        Self { own, leader: None, called: None }
    }

    /// Records the current `leader`. If this machine has just been elected, starts probing the previous
    /// leader, so that the probe overlaps with the takeover.
    pub(super) fn look(&mut self, store: &ShardStore, leader: Option<NodeId>) -> io::Result<()> {
        let before = std::mem::replace(&mut self.leader, leader);
        if before != leader {
            self.called = None;
            if let Some(before) = before.filter(|_| leader == Some(self.own)) {
                self.called = store.address(before).map(call).transpose()?.map(|call| (before, call));
            }
        }
        Ok(())
    }

    /// Returns whether the previous leader `node` is unreachable. Waits for the running probe, or starts one.
    pub(super) fn is_silent(&mut self, store: &ShardStore, node: NodeId) -> io::Result<bool> {
        let call = match (self.called.take(), store.address(node).filter(|_| node != self.own)) {
            (Some((called, call)), _) if called == node => call,
            (_, Some(addr)) => call(addr)?,
            (_, None) => return Ok(false),
        };
        Ok(call.join().is_ok_and(|is_silent| is_silent))
    }
}

/// Probes `addr` in a new thread, which returns true if connections are neither accepted nor refused.
fn call(addr: SocketAddr) -> io::Result<JoinHandle<bool>> {
    let is_silent = move || {
        let called = TcpStream::connect_timeout(&addr, detection_time(SILENT_LIMIT)).err();
        called.is_some_and(|e| matches!(e.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable))
    };
    // Try twice, because a single packet may be lost.
    thread::Builder::new().name("silent".into()).spawn(move || is_silent() && is_silent())
}

/// Reads the previous leader's ID and its local mounts' sessions from the cluster files in `dir`. Those
/// sessions expired together with that leader's lease.
pub(super) fn beside(dir: &Path, begins: Begins) -> Option<(NodeId, Vec<SessionId>)> {
    let text = fs::read_to_string(dir.join(site::BESIDE)).ok()?;
    let numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok()).collect::<Option<Vec<_>>>()?;
    let [term, node, sessions @ ..] = &numbers[..] else { return None };
    // Ignore the file if another leader has served since the term in which it was written.
    let is_last = *term + begins.terms == begins.term;
    let sessions = sessions.iter().copied().map(SessionId).collect();
    is_last.then_some((NodeId(u16::try_from(*node).ok()?), sessions))
}
