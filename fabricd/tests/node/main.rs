//! A node without a mount.

mod clocks;
mod near;
mod redundancy;
mod sessions;
mod together;

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use fabricd::{Node, Options, Session, Sessions, Who};
use kos_rpc::{Claim, Cluster, ControlInfo, Host, Peer};
use kos_types::{Error, Kind, Result};

/// Far more than anything takes here.
const LIMIT: Duration = Duration::from_secs(60);

fn wait_for(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < LIMIT, "{what}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// One whose state is here.
fn node(state: &Path) -> Arc<Node> {
    let options = Options {
        state: vec![state.to_owned()],
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster: Cluster::default(),
    };
    Arc::new(Node::open(&options).expect("node"))
}

/// Lets mounts in to sessions, and has no control files.
struct SocketHost(Arc<Sessions>);

impl Host for SocketHost {
    type Session = Session;

    fn join(&self, peer: &Peer, claim: Option<Claim>) -> Result<Arc<Session>> {
        let (pid, addr, node) = (peer.pid, peer.addr, peer.node);
        let who = Who { pid, addr, node, dir: peer.dir.clone(), source: peer.source.clone() };
        self.0.join(who, claim, (&peer.lent, &peer.locks), peer.rights.as_ref())
    }

    fn control_files(&self) -> Vec<ControlInfo> {
        Vec::new()
    }

    fn control(&self, _path: &str) -> Result<Vec<u8>> {
        Err(Error::new(Kind::NotFound, "control file"))
    }

    fn write_control(&self, _path: &str, _bytes: &[u8]) -> Result<()> {
        Err(Error::new(Kind::NotFound, "control file"))
    }
}
