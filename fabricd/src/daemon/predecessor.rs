//! Shortens a failover by checking whether the previous leader's machine is still up.
//!
//! A new leader normally waits for all mounts to reconnect. It need not wait for the mounts on the previous
//! leader's machine if that machine is unreachable or has rebooted.
//!
//! The check, called a probe, opens a TCP connection. A refused connection shows that the machine is up. In
//! that case perhaps only the daemon has died, and the mounts may still reconnect.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kos_rpc::cluster_files;
use kos_types::{NodeId, SessionId, detection_time};

use crate::{ShardNode, TermStart};

/// How long a probe waits for the previous leader's machine to accept or refuse a connection.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);

/// Tracks changes of leader, and probes the previous leader when this machine takes over.
pub(super) struct Predecessor {
    node_id: NodeId,
    /// The node that was the leader at the last poll, according to the cluster state.
    leader: Option<NodeId>,
    /// The machine being probed, and the probing thread, which returns true if the machine is unreachable.
    probe: Option<(NodeId, JoinHandle<bool>)>,
}

impl Predecessor {
    pub(super) const fn new(own: NodeId) -> Self {
        Self { node_id: own, leader: None, probe: None }
    }

    /// Records which node is the current leader. If this machine has just been elected, also starts checking
    /// whether the previous leader's machine is reachable. The check runs in the background while this
    /// machine takes over.
    pub(super) fn observe_leader(&mut self, store: &ShardNode, leader: Option<NodeId>) -> io::Result<()> {
        let before = std::mem::replace(&mut self.leader, leader);
        if before != leader {
            self.probe = None;
            if let Some(before) = before.filter(|_| leader == Some(self.node_id)) {
                self.probe = store.address(before).map(spawn_probe).transpose()?.map(|probe| (before, probe));
            }
        }
        Ok(())
    }

    /// Returns whether the previous leader's machine is unreachable. Starts a probe if none is running, and
    /// waits for the result.
    pub(super) fn is_unreachable(&mut self, store: &ShardNode, node: NodeId) -> io::Result<bool> {
        let probe = match (self.probe.take(), store.address(node).filter(|_| node != self.node_id)) {
            (Some((probed, probe)), _) if probed == node => probe,
            (_, Some(addr)) => spawn_probe(addr)?,
            (_, None) => return Ok(false),
        };
        Ok(probe.join().is_ok_and(|is_unreachable| is_unreachable))
    }
}

/// Starts a thread that tries to connect to `addr`. The thread returns true if the machine is unreachable. A
/// machine that refuses the connection counts as reachable.
fn spawn_probe(addr: SocketAddr) -> io::Result<JoinHandle<bool>> {
    let is_unreachable = move || {
        let probed = TcpStream::connect_timeout(&addr, detection_time(PROBE_TIMEOUT)).err();
        probed.is_some_and(|e| matches!(e.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable))
    };
    // Try twice, because a single packet may be lost.
    thread::Builder::new().name("silent".into()).spawn(move || is_unreachable() && is_unreachable())
}

/// Returns the previous leader's node ID, and the session IDs of the mounts on that leader's machine. Both
/// are read from a file in `dir`.
///
/// These sessions have already expired. A leader holds its role under a time-limited lease, and the sessions
/// on its own machine expire when that lease does.
pub(super) fn colocated_sessions(dir: &Path, term_start: TermStart) -> Option<(NodeId, Vec<SessionId>)> {
    let text = fs::read_to_string(dir.join(cluster_files::COLOCATED_SESSIONS)).ok()?;
    let numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok()).collect::<Option<Vec<_>>>()?;
    let [term, node, sessions @ ..] = &numbers[..] else { return None };
    // Use the list of sessions only if the immediately preceding leader wrote it. `term` is the election term
    // in which the list was written.
    let is_last = *term + term_start.terms_elapsed == term_start.term;
    let sessions = sessions.iter().copied().map(SessionId).collect();
    is_last.then_some((NodeId(u16::try_from(*node).ok()?), sessions))
}
