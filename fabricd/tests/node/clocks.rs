//! Tests that a remote mount sends its clock reading with each request. The leader compares the readings with
//! its own clock to detect that the leader's machine was paused.

use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fabricd::{Session, Sessions};
use kos_rpc::{
    Address, CertificateAuthority, Client, ControlInfo, Identity, MountPeer, NetworkListener, Remote,
    RpcBackend, SessionClaim,
};
use kos_types::fabric::Files as _;
use kos_types::lease::ClientClock;
use kos_types::{Fabric as _, NodeId, Op, ROOT, Result, SetAttr, lock};
use rustix::time::{ClockId, clock_gettime};

use super::{SocketHost, node};

/// A `RpcBackend` that records the client clock of every request.
struct Recorder(SocketHost, Arc<Mutex<Vec<ClientClock>>>);

impl RpcBackend for Recorder {
    type Session = Session;

    fn open_session(&self, peer: &MountPeer, claim: Option<SessionClaim>) -> Result<Arc<Session>> {
        self.0.open_session(peer, claim)
    }

    fn was_leader_at(&self, clock: ClientClock) -> bool {
        self.may_serve_read(Some(clock))
    }

    fn may_serve_read(&self, clock: Option<ClientClock>) -> bool {
        lock(&self.1).extend(clock);
        true
    }

    fn control_files(&self) -> Vec<ControlInfo> {
        self.0.control_files()
    }

    fn control(&self, path: &str) -> Result<Vec<u8>> {
        self.0.control(path)
    }

    fn write_control(&self, path: &str, bytes: &[u8]) -> Result<()> {
        self.0.write_control(path, bytes)
    }
}

fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

#[test]
fn reads_and_changes_carry_the_clients_clock() {
    let dir = tempfile::tempdir().expect("a directory");
    let (state, other) = (dir.path().join("leader"), dir.path().join("other"));
    let (node, authority) =
        (node(&state), CertificateAuthority::open_or_create(&state).expect("an authority"));
    authority
        .issue_credentials(NodeId::FIRST, &state)
        .and_then(|()| authority.issue_credentials(NodeId(2), &other))
        .expect("signs");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (addr, clocks) = (listener.local_addr().expect("its address"), Arc::default());
    let host = Recorder(SocketHost(Sessions::new(Arc::clone(&node)).expect("sessions")), Arc::clone(&clocks));
    let remote = Remote { state: state.clone(), shard_io: node, on_new_node: Box::new(|| {}) };
    let entrance = Some((NetworkListener::OwnPort(listener), remote));
    let server = kos_rpc::serve(&state.join("kos.sock"), entrance, 64, host).expect("serves");
    let identity = Identity::load(&other).expect("an identity");
    let (leader, patience) =
        (Address::cluster(&addr.to_string(), identity).expect("an address"), Duration::from_secs(60));
    let options = kos_rpc::ClientOptions {
        server: leader,
        dir: "/mnt".into(),
        source: String::new(),
        timeout: patience,
    };
    let client = Client::connect(options, patience).expect("connects");

    let before = now();
    client.attr(ROOT).expect("reads");
    let set = SetAttr { mode: Some(0o700), ..SetAttr::default() };
    client.propose(Op::SetAttr { ino: ROOT, set }).expect("changes");
    let (after, clocks) = (now(), lock(&clocks).clone());
    let [read, change] = clocks[..] else { panic!("one clock for each request: {clocks:?}") };
    assert!(read.client == change.client && read.client != 0, "{clocks:?}");
    assert!([before, read.sent, change.sent, after].is_sorted(), "{before} {clocks:?} {after}");
    client.leave().expect("leaves");
    server.stop().expect("stops");
}
