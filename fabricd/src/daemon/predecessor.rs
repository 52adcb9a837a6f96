//! The machine that led before this one. Where it says nothing at all, or has rebooted, its mounts are gone, and nobody need wait for
//! them; where only its node has ended its kernel still answers.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use fabricd::{Begins, ShardStore};
use kos_rpc::site;
use kos_types::{NodeId, SessionId, detection_time};

/// For it to take a connection, or to refuse one.
const SILENT_LIMIT: Duration = Duration::from_millis(250);

/// What one machine knows of it.
pub(super) struct Predecessor {
    own: NodeId,
    /// Who led when the record was looked at last.
    leader: Option<NodeId>,
    /// Who is being called, and whether he is silent.
    called: Option<(NodeId, JoinHandle<bool>)>,
}

impl Predecessor {
    pub(super) const fn new(own: NodeId) -> Self {
        Self { own, leader: None, called: None }
    }

    /// The record names this leader. The one before is called as soon as that is this machine, which takes as long to begin.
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

    /// This machine begins to lead after `node`. Answers whether that is silent.
    pub(super) fn is_silent(&mut self, store: &ShardStore, node: NodeId) -> io::Result<bool> {
        let call = match (self.called.take(), store.address(node).filter(|_| node != self.own)) {
            (Some((called, call)), _) if called == node => call,
            (_, Some(addr)) => call(addr)?,
            (_, None) => return Ok(false),
        };
        Ok(call.join().is_ok_and(|is_silent| is_silent))
    }
}

/// Find out whether a machine is silent.
fn call(addr: SocketAddr) -> io::Result<JoinHandle<bool>> {
    let is_silent = move || {
        let called = TcpStream::connect_timeout(&addr, detection_time(SILENT_LIMIT)).err();
        called.is_some_and(|e| matches!(e.kind(), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable))
    };
    // One packet may be lost.
    thread::Builder::new().name("silent".into()).spawn(move || is_silent() && is_silent())
}

/// The machine that led last, and the sessions that ended with its lease, by the metadata in `dir`.
pub(super) fn beside(dir: &Path, begins: Begins) -> Option<(NodeId, Vec<SessionId>)> {
    let text = fs::read_to_string(dir.join(site::BESIDE)).ok()?;
    let numbers = text.split_whitespace().map(|word| word.parse::<u64>().ok()).collect::<Option<Vec<_>>>()?;
    let [term, node, sessions @ ..] = &numbers[..] else { return None };
    // Another one may have led since.
    let is_last = *term + begins.terms == begins.term;
    let sessions = sessions.iter().copied().map(SessionId).collect();
    is_last.then_some((NodeId(u16::try_from(*node).ok()?), sessions))
}
