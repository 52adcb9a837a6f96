//! A stand-in for the daemon process. It runs one replica from start to stop.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_replication::{
    OfflineReplica, RaftPosition, Replica, ReplicaConfig, ReplicaRole, read_cluster_state, reset_raft_state,
};
use kos_types::{Error, Kind, NodeId, Result, lock};

use crate::client::{Server, Workload};
use crate::cluster::DEADLINE;
use crate::disk::options;
use crate::network::{Port, Switch};
use crate::oracle::Invariant;

const CLIENTS: u64 = 2;
const POLL: Duration = Duration::from_millis(20);
/// How long a shutdown waits for the other machines to take over.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Process {
    pub(crate) server: Arc<Server>,
    pub(crate) port: Arc<Port>,
    clients: Vec<JoinHandle<()>>,
    monitor: JoinHandle<Receiver<ReplicaRole>>,
}

/// Runs the same startup checks as the daemon. Clears the Raft state if the disk was rolled back to an older
/// state. Otherwise checks whether the replica is damaged and must be replaced.
fn prepare(replica: &OfflineReplica<'_>) -> Result<()> {
    let Some(record) = read_cluster_state(replica.dir)? else { return Ok(()) };
    let (peers, position) = (replica.survey(&record)?, RaftPosition::read(replica.dir)?);
    if peers.iter().any(|peer| peer.proves_rollback(replica.node_id, &record, &position)) {
        return reset_raft_state(replica.dir).map_err(|e| Error::io("forget the Raft log", &e));
    }
    replica.replace_if_damaged(&record, &peers)
}

impl Process {
    pub(crate) fn start(
        node: NodeId,
        dir: &Path,
        switch: &Arc<Switch>,
        workload: &Arc<Workload>,
    ) -> Result<Self> {
        let port = Arc::new(Port::new(node, switch));
        let replica = OfflineReplica { node_id: node, dir, options: &options(), network: &*port };
        let open = || {
            prepare(&replica)?;
            let network = Arc::<Port>::clone(&port);
            Replica::start(ReplicaConfig {
                node_id: node,
                dir: dir.to_owned(),
                options: options(),
                network,
                bootstraps: false,
                shards_only: [].into(),
                pack_cluster_files: |_| Ok(Vec::new()),
                copy_raft_state: |_| {},
            })
        };
        let (member, roles) = open().or_else(|e| if replica.is_damaged() { open() } else { Err(e) })?;
        let server = Arc::new(Server {
            node,
            replica: Arc::new(member),
            workload: Arc::clone(workload),
            term: Mutex::default(),
            is_stopped: AtomicBool::new(false),
            access: Mutex::default(),
        });
        port.listen(&server.replica);
        let client = |number| {
            let (server, seed) = (Arc::clone(&server), lock(&workload.oracle).now() + number);
            thread::spawn(move || server.run_client(seed))
        };
        let clients = (0..CLIENTS).map(client).collect();
        let monitored = Arc::clone(&server);
        let monitor = thread::spawn(move || monitor(&monitored, roles));
        Ok(Self { server, port, clients, monitor })
    }

    /// Stops the process, and waits until it has closed its replica. Threads cannot be killed, so a crash is
    /// emulated by cutting the network and then dropping the replica without a leadership transfer or a
    /// flush.
    pub(crate) fn stop(self, is_graceful: bool) -> Result<()> {
        let Self { server, port, clients, monitor } = self;
        if is_graceful {
            server.replica.step_down(STEP_DOWN_TIMEOUT);
        }
        port.close();
        server.is_stopped.store(true, Ordering::SeqCst);
        clients.into_iter().for_each(|client| client.join().expect("a client does not panic"));
        let roles = monitor.join().expect("the monitor does not panic");
        let Server { node, replica: member, workload, .. } =
            Arc::into_inner(server).expect("all threads have ended");
        let member = unshare(member)?;
        let is_damaged = member.replica_db().is_ok_and(|tables| tables.is_damaged());
        // Drop a damaged replica instead of closing it, because the flush in `close` may fail.
        if is_graceful && !is_damaged {
            member.close()?;
        } else {
            drop(member);
        }
        // The channel closes when the last replication thread has exited.
        loop {
            match roles.recv_timeout(DEADLINE) {
                Ok(role) => _ = record_role(&workload, node, role),
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Err(RecvTimeoutError::Timeout) => {
                    return Err(Error::new(Kind::Busy, "the driver does not stop"));
                }
            }
        }
    }
}

/// Takes the replica out of its `Arc`. Waits until running requests from peers have dropped their references.
fn unshare(mut member: Arc<Replica>) -> Result<Replica> {
    let until = Instant::now() + DEADLINE;
    while Instant::now() < until {
        match Arc::try_unwrap(member) {
            Ok(member) => return Ok(member),
            Err(shared) => member = shared,
        }
        thread::sleep(POLL);
    }
    Err(Error::new(Kind::Busy, "a request from another machine does not return"))
}

/// Reports the replica's role changes to the oracle, which checks the test's invariants. Also polls the
/// replica's leader lease, and tells the oracle whenever the lease is valid.
fn monitor(server: &Server, roles: Receiver<ReplicaRole>) -> Receiver<ReplicaRole> {
    while !server.is_stopped.load(Ordering::SeqCst) {
        if let Ok(role) = roles.recv_timeout(POLL) {
            *lock(&server.term) = record_role(&server.workload, server.node, role);
        }
        let Some(term) = *lock(&server.term) else { continue };
        let sample = lock(&server.workload.oracle).start(server.node, term);
        if !server.replica.leader_handle(term).lease_remaining().is_zero() {
            lock(&server.workload.oracle).answered(sample);
        }
    }
    roles
}

/// Reports a role change to the oracle, and returns the term if the replica is now the leader.
fn record_role(workload: &Workload, node: NodeId, role: ReplicaRole) -> Option<u64> {
    let mut oracle = lock(&workload.oracle);
    match role {
        ReplicaRole::Leader { term, is_lossy, .. } => {
            oracle.elected(node, term, is_lossy);
            return Some(term);
        }
        ReplicaRole::Follower => {}
        ReplicaRole::Failed(why) => oracle.report(Invariant::MembersWork, format!("{node:?} failed: {why}")),
    }
    None
}
