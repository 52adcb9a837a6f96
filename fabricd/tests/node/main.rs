//! Integration tests of the node as a library, without FUSE. Each test opens real nodes in temporary
//! directories, and calls them directly or over local sockets. The modules cover client clocks, the
//! sealed-file cache, redundancy, rescue, sessions and batched changes.

mod backups;
mod batches;
mod clocks;
mod direct_writes;
mod packing;
mod redundancy;
mod remote_client;
mod remote_repair;
mod rescue;
mod returning_disk;
mod sealed_cache;
mod sessions;

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use fabricd::{MetadataServer, MountDescription, NodeOptions, Session, Sessions};
use kos_rpc::{ControlInfo, MemberList, MountPeer, RpcBackend, SessionClaim};
use kos_types::{Error, Kind, Result};

/// Timeout for `wait_for`, far longer than any of these tests should need.
const LIMIT: Duration = Duration::from_secs(60);

fn wait_for(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < LIMIT, "{what}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Opens a standalone node, without a memory tier, in the data directory `state`.
fn node(state: &Path) -> Arc<MetadataServer> {
    let options = NodeOptions {
        data_dirs: vec![state.to_owned()],
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster: MemberList::default(),
    };
    Arc::new(MetadataServer::open(&options).expect("node"))
}

/// A minimal RPC server backend for tests. It lets mounts connect, but serves no control files.
struct SocketHost(Arc<Sessions>);

impl RpcBackend for SocketHost {
    type Session = Session;

    fn open_session(&self, peer: &MountPeer, claim: Option<SessionClaim>) -> Result<Arc<Session>> {
        let (pid, addr, node) = (peer.pid, peer.addr, peer.node);
        let who = MountDescription { pid, addr, node, dir: peer.dir.clone(), source: peer.source.clone() };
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
