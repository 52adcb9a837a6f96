//! Starts and stops what a machine runs while it is the cluster's leader: the metadata server, the listener
//! for mounts, and the job runner. This is the daemon's part of a failover. Besides the metadata, a leader
//! needs the *cluster files*, such as the TLS keys and the member list. The leader sends them as one bundle
//! to the machines that hold replicas, so that any of those machines can take over. Raft
//! also holds the members, join tokens, guests and allowed keys, and overrides the bundle.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_replication::Replica;
use kos_rpc::{
    CertificateAuthority, Identity, MemberEntry, MemberList, NetworkListener, access_records, cluster_files,
};
use kos_types::state_files::LEADER_MARKER;
use kos_types::{Error, Kind, NodeId, Result, SessionId, atomic_file, ignore_not_found};

use super::await_sole_owner;
use super::control_files::DaemonView;
use super::membership::{CommitWaiter, MembershipCommits, WAITERS_MAX};
use super::predecessor::{self, Predecessor};
use super::published::{RUN, RunFile, publish};
use super::services::{Role, Services};
use crate::{MetadataServer, NodeOptions, Sessions, ShardNode, TermStart, sync_membership};

/// The files that hold a node's own TLS certificate and key.
const IDENTITY_FILES: [&str; 2] = ["cert.pem", "key.pem"];
const CERTIFICATES: &str = "tls";
/// In a cluster with at least this many metadata replicas, every replica votes in Raft elections.
const ALL_VOTE_REPLICAS_MIN: usize = 3;
/// A timeout for the work that a leader does before it steps down. It applies separately to two steps:
/// waiting for clients that are unmounting, and sending the cluster's keys and member list to the replicas.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the leader waits for the local mount to be handed over to a new process. A standalone daemon
/// serves the mount itself. When the node becomes a cluster member, a separate client process takes the mount
/// over.
const MOUNT_TAKEOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval at which the leader expires sessions, writes its status file, and sends the cluster files
/// (keys and member list) to the replicas.
const PERIOD: Duration = Duration::from_secs(1);

/// The services that this machine runs as the leader, from its election until it steps down.
pub(super) struct Leadership {
    pub(super) term: u64,
    dir: PathBuf,
    view: Arc<DaemonView>,
    services: Services,
    /// The requests that wait for their membership changes to be committed. `None` while this leader stops.
    waiters: Option<Receiver<CommitWaiter>>,
    began: Instant,
    last_published: Instant,
    /// The modification times of the cluster's key files and member list. They are recorded whenever the
    /// leader sends these files to the replicas, so that it can detect later changes.
    cluster_file_mtimes: Vec<Option<SystemTime>>,
    /// The machines that held a metadata replica when the leader last distributed the cluster's keys and
    /// member list. If the set of replicas changes, the leader distributes those files again at once.
    replicas: BTreeSet<NodeId>,
    /// The member list that the metadata server uses.
    cluster: MemberList,
    /// The previous leader, and the sessions of the mounts on its machine. Those mounts may still reconnect
    /// to this leader.
    previous_leader: Option<(NodeId, Vec<SessionId>)>,
}

fn failed(e: &io::Error) -> Error {
    Error::io("cannot load the cluster's files to become the leader", e)
}

/// The local resources that a machine needs in order to act as the leader.
#[derive(Clone, Copy)]
pub(super) struct LocalNode<'a> {
    pub(super) state: &'a Path,
    pub(super) mount: &'a Path,
    pub(super) member: &'a MemberEntry,
    pub(super) replica: &'a Arc<Replica>,
    /// This machine's shard store.
    pub(super) store: &'a ShardNode,
}

/// Installs the previous leader's cluster files (keys and member list) into `dir`. Adds this machine's own
/// TLS key and certificate. Returns the updated member list.
fn install_cluster_files(local: LocalNode<'_>, dir: &Path) -> io::Result<MemberList> {
    let LocalNode { state, member: own, replica, store, .. } = local;
    if let Ok(bundle) = replica.read_cluster_files() {
        match fs::remove_dir_all(dir.join(CERTIFICATES)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => cluster_files::unpack(&bundle, dir)?,
        }
    }
    // Fail if the certificate authority's files are missing. Otherwise a new authority would be created, and
    // no other machine would trust it.
    if !CertificateAuthority::exists_in(dir) {
        return Err(io::Error::other("this machine has not yet received the cluster's keys from a leader"));
    }
    CertificateAuthority::open_or_create(dir)?.reissue_certificate(NodeId(own.id), state)?;
    for name in IDENTITY_FILES {
        fs::copy(state.join(CERTIFICATES).join(name), dir.join(CERTIFICATES).join(name))?;
    }
    let mut cluster = MemberList::load(dir).map_err(io::Error::other)?;
    // Overwrite the local membership files with the state that Raft has committed. This machine may have
    // missed the previous leader's last update of those files.
    if let Some(committed) = replica.cluster_state().filter(|committed| !committed.access.is_empty()) {
        access_records::restore(&committed.access, dir)?;
        let members = committed.current_machines().filter_map(|(node, machine)| {
            Some(MemberEntry { id: node.0, addr: *machine.about.addresses.first()?, state: None })
        });
        cluster.members = members.collect();
    }
    cluster.members.retain(|member| member.id != own.id);
    for member in &mut cluster.members {
        member.state = None;
        // Prefer the address that this machine knows, because the one that the previous leader recorded may
        // be outdated.
        member.addr = store.address(NodeId(member.id)).unwrap_or(member.addr);
    }
    cluster.members.push(own.clone());
    cluster.members.sort_by_key(|member| member.id);
    cluster.listen = Some(own.addr);
    cluster.has_all = true;
    cluster.write(dir)?;
    // Delete the bundle of cluster files that the previous leader sent. It has been unpacked, and would
    // become outdated, because this machine updates only the unpacked files. Those files stay authoritative
    // until a later leader sends a new bundle.
    ignore_not_found(fs::remove_file(dir.join(cluster_files::CLUSTER_FILES)))?;
    Ok(cluster)
}

impl Leadership {
    /// Takes over as the leader: opens the metadata server on the local replica, starts accepting mounts, and
    /// starts the job runner.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn take_over(
        local: LocalNode<'_>,
        term_start: TermStart,
        predecessor: &mut Predecessor,
    ) -> Result<Self> {
        let LocalNode { state, mount, member: own, replica, store } = local;
        let (began, dir) = (Instant::now(), state.join(cluster_files::REPLICA_DIR));
        replica.leader_handle(term_start.term).raise_to_minimum()?;
        // Read the previous leader's events from the bundle of files that it sent to this machine. If this
        // machine was itself the previous leader, there is no bundle, and the local event log is already
        // complete.
        let events = replica
            .read_cluster_files()
            .map_or_else(|_| Ok(String::new()), |bundle| cluster_files::events(&bundle))?;
        let cluster = install_cluster_files(local, &dir).map_err(|e| failed(&e))?;
        let options = NodeOptions {
            data_dirs: vec![dir.clone()],
            ram_bytes: 0,
            resumes: false,
            accepts_loss: false,
            cluster: cluster.clone(),
        };
        let previous_leader = predecessor::colocated_sessions(&dir, term_start);
        let unreachable = match previous_leader {
            Some((node, _)) => {
                predecessor.is_unreachable(store, node).map_err(|e| failed(&e))?.then_some(node)
            }
            None => None,
        };
        let node = Arc::new(MetadataServer::open_as_leader(
            &options,
            replica,
            TermStart { unreachable, ..term_start },
        )?);
        node.events().inherit(&events);
        let role = Role::Leader(NodeId(own.id), replica.leader_handle(term_start.term));
        let mut services = Services::new(&node, &dir, mount, role)?;
        let view = Arc::clone(&services.view);
        let (commits, waiters) = MembershipCommits::new();
        let events = Arc::clone(node.events());
        let has_new_node = Box::new(move || {
            events.add("joined", "a new node joined and receives shards from now on");
        });
        let remote = kos_rpc::Remote { state: dir.clone(), on_new_node: has_new_node };
        let remote = Some((NetworkListener::SharedPort(store.listener_dispatch()), remote));
        services.listen(remote, Some(commits), dir.join(cluster_files::MOUNT_HANDOFF_PENDING).exists());
        let previous_leader = fence_previous_mounts(previous_leader, &view.sessions, |node| {
            unreachable.is_some() || replica.has_rebooted(node)
        });
        let sessions = Arc::clone(&view.sessions);
        // Create the callback that commits a job's output. Flushing the client mounts is enough, even for
        // jobs on this machine. A cluster's leader has no mount inside its own process, so every job writes
        // through a client mount.
        let flush = Box::new(move |_| sessions.flush_all());
        services.run_jobs(began, mount, flush)?;
        node.metadata_health().serving();
        let started = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let pid = std::process::id();
        let run = RunFile { pid, supervisor: None, outlives: false, mount, started };
        publish(&dir.join(RUN), &run)?;
        let leadership = Self {
            term: term_start.term,
            dir,
            view,
            services,
            waiters: Some(waiters),
            began,
            last_published: Instant::now(),
            cluster_file_mtimes: Vec::new(),
            replicas: BTreeSet::new(),
            cluster,
            previous_leader,
        };
        leadership.publish_state(replica)?;
        fs::write(leadership.dir.join(LEADER_MARKER), b"").map_err(|e| failed(&e))?;
        Ok(leadership)
    }

    /// Logs an event for each replica that has become ready to take over as the leader. The `known` argument
    /// holds the replicas that were already logged.
    ///
    /// A replica is ready when all of these are true:
    ///
    /// - It is in sync.
    /// - It has received the cluster's keys and member list.
    /// - It votes in Raft elections. This is required only with at least `ALL_VOTE_REPLICAS_MIN` replicas.
    pub(super) fn announce_ready_replicas(&self, replica: &Replica, known: &mut BTreeSet<NodeId>) {
        let (Some(cluster_state), voters) = (replica.cluster_state(), replica.voters()) else { return };
        let is_ready = |node: &NodeId| {
            replica.has_cluster_files(*node)
                && (cluster_state.copies.len() < ALL_VOTE_REPLICAS_MIN || voters.contains(node))
        };
        let now: BTreeSet<NodeId> = cluster_state.in_sync.iter().copied().filter(is_ready).collect();
        for node in now.difference(known).filter(|node| self.view.leader_id != Some(**node)) {
            self.view
                .node
                .events()
                .add("metadata", &format!("node {} now has an up-to-date metadata replica", node.0));
        }
        known.retain(|node| cluster_state.in_sync.contains(node));
        known.extend(now);
    }

    /// Performs the leader's periodic work on sessions, status and membership.
    pub(super) fn poll(&mut self, replica: &Replica) {
        self.await_mount();
        self.previous_leader =
            fence_previous_mounts(self.previous_leader.take(), &self.view.sessions, |node| {
                replica.has_rebooted(node)
            });
        let now = cluster_file_mtimes(&self.dir);
        let cluster_state = replica.cluster_state();
        let none = BTreeSet::new();
        let replicas = cluster_state.as_ref().map_or(&none, |cluster_state| &cluster_state.copies);
        self.view.node.note_lagging_replicas();
        self.view.node.update_handicaps();
        // Take the waiting requests before reading any file, so that the commit includes all their changes.
        let waiters: Vec<_> = self.waiters.iter().flat_map(Receiver::try_iter).take(WAITERS_MAX).collect();
        let has_changed =
            !waiters.is_empty() || now != self.cluster_file_mtimes || *replicas != self.replicas;
        if !has_changed && self.last_published.elapsed() < PERIOD {
            return;
        }
        (self.last_published, self.cluster_file_mtimes, self.replicas) =
            (Instant::now(), now, replicas.clone());
        let committed = self.apply_members().and_then(|()| self.commit_membership(replica));
        let published = self.view.sessions.expire(Instant::now()).and_then(|()| self.publish_state(replica));
        // Send the cluster files (TLS keys and member list) to the replicas before reporting success. The Raft
        // commit is not enough: only those files carry a new CA key, and `kos recover` reads only those files.
        let committed = committed.and_then(|()| {
            if waiters.is_empty() { Ok(Vec::new()) } else { self.deliver_cluster_files(replica) }
        });
        // A send fails only if the request has timed out.
        waiters.iter().for_each(|waiter| drop(waiter.send(committed.clone())));
        if let Err(e) = committed.and(published)
            && e.kind() != Kind::Stale
        {
            kos_types::log!("fabricd: a periodic task of the leader failed: {e}; retrying");
        }
    }

    /// Passes the stored member list to the metadata server.
    fn apply_members(&mut self) -> Result<()> {
        let cluster = MemberList::load(&self.dir)?;
        if cluster.members.is_empty() {
            return Err(Error::new(
                Kind::Io,
                format!("the member list in {} is missing", self.dir.display()),
            ));
        }
        if cluster.members == self.cluster.members {
            return Ok(());
        }
        self.view.node.set_members(&cluster.members, &Identity::load(&self.dir)?)?;
        self.cluster = cluster;
        Ok(())
    }

    /// Commits the members, join tokens, guests and allowed keys through Raft.
    fn commit_membership(&self, replica: &Replica) -> Result<()> {
        if !self.view.node.has_lease() {
            return Err(Error::new(Kind::Stale, "this machine may no longer be the leader"));
        }
        kos_rpc::revoke_absent_workers(&self.dir)?;
        let reported =
            self.view.node.storage_nodes().into_iter().map(|other| (other.id, (other.host, other.rack)));
        sync_membership(replica, self.term, &self.dir, &reported.collect())
    }

    /// Checks whether the local mount has been handed over to a new process. If so, the leader resumes
    /// granting leases and locks. Does not block.
    ///
    /// A standalone daemon serves the mount itself. When the node becomes a cluster member, a separate client
    /// process takes the mount over. That process must reclaim the mount's leases and locks, so the leader
    /// grants no others in the meantime. The pause lasts at most `MOUNT_TAKEOVER_TIMEOUT`.
    fn await_mount(&self) {
        if !self.view.sessions.is_resuming() {
            return;
        }
        let awaited = self.dir.join(cluster_files::MOUNT_HANDOFF_PENDING);
        if self.began.elapsed() > MOUNT_TAKEOVER_TIMEOUT
            && let Err(e) = ignore_not_found(fs::remove_file(&awaited))
        {
            kos_types::log!("fabricd: cannot remove {}: {e}; retrying", awaited.display());
        }
        if !awaited.exists() {
            self.view.sessions.resumes(false);
        }
    }

    /// Publishes the leader's current state:
    ///
    /// - Writes the status file for `kos`.
    /// - Sends the cluster's keys and member list to the replicas.
    fn publish_state(&self, replica: &Replica) -> Result<()> {
        let colocated = self.view.sessions.colocated().into_iter().map(|session| format!(" {}", session.0));
        let own = self.view.leader_id.map_or(0, |own| own.0);
        let colocated = format!("{} {own}{}\n", self.term, colocated.collect::<String>());
        if !fs::read_to_string(self.dir.join(cluster_files::COLOCATED_SESSIONS))
            .is_ok_and(|known| known == colocated)
        {
            atomic_file::write(&self.dir, cluster_files::COLOCATED_SESSIONS, colocated)
                .map_err(|e| failed(&e))?;
        }
        publish(&self.dir.join("status.json"), &self.view.status())?;
        replica.send_cluster_files(&self.pack_cluster_files().map_err(|e| failed(&e))?);
        Ok(())
    }

    /// Bundles what the next leader needs in addition to the metadata: the cluster files (keys and member
    /// list) and the recent events.
    fn pack_cluster_files(&self) -> io::Result<Vec<u8>> {
        cluster_files::pack_with_events(&self.dir, self.view.node.events().for_replicas())
    }

    /// Prepares this leader for shutdown, in two steps:
    ///
    /// - Waits for clients that are unmounting to close their sessions. The next leader would otherwise wait
    ///   for those clients.
    /// - Sends the latest cluster files (keys and member list) to the replicas.
    pub(super) fn prepare_step_down(&self, replica: &Replica) {
        self.view.sessions.await_leaving(STEP_DOWN_TIMEOUT);
        if let Err(e) = self.deliver_cluster_files(replica) {
            kos_types::log!("fabricd: {e}");
        }
    }

    /// Sends the cluster files to the replicas, and waits briefly until the in-sync replicas have them.
    /// Returns the reachable replicas that still lack the files.
    fn deliver_cluster_files(&self, replica: &Replica) -> Result<Vec<NodeId>> {
        let bytes = self.pack_cluster_files().map_err(|e| failed(&e))?;
        let lacking = replica.send_cluster_files_and_wait(&bytes, STEP_DOWN_TIMEOUT);
        let nodes = self.view.node.storage_nodes().into_iter();
        Ok(nodes.filter(|node| node.is_reachable && lacking.contains(&node.id)).map(|node| node.id).collect())
    }

    /// Whether this machine is certain that it is still the leader.
    pub(super) fn has_lease(&self) -> bool {
        self.view.node.has_lease()
    }

    /// Stops waiting for mounts to return their leases. This machine is no longer the leader, so the mounts
    /// will not answer it.
    pub(super) fn abandon_sessions(&self) {
        self.view.sessions.abandon_recalls();
    }

    /// Stops the leader's services. Clients retry their pending requests with the next leader.
    ///
    /// # Errors
    /// `Busy` if a thread does not release the metadata server in time.
    pub(super) fn stop(mut self) -> Result<()> {
        // Remove the marker files first, so that clients searching for the leader are no longer directed
        // here.
        let left = [LEADER_MARKER, RUN]
            .into_iter()
            .try_for_each(|name| ignore_not_found(fs::remove_file(self.dir.join(name))));
        self.waiters = None;
        let stopped = self.services.stop();
        let node = Arc::clone(&self.view.node);
        drop(self);
        drop(await_sole_owner(node)?);
        left.map_err(|e| failed(&e)).and(stopped)
    }
}

/// Stops waiting for the mounts on the previous leader's machine to reconnect, if that machine is down or has
/// rebooted. The `is_gone` callback checks the machine.
///
/// Returns `None` if the wait is over. Otherwise returns the `previous_leader` argument unchanged, so that
/// the caller can check again later.
fn fence_previous_mounts(
    previous_leader: Option<(NodeId, Vec<SessionId>)>,
    sessions: &Sessions,
    is_gone: impl Fn(NodeId) -> bool,
) -> Option<(NodeId, Vec<SessionId>)> {
    let (node, mounts) = previous_leader?;
    if !is_gone(node) {
        return Some((node, mounts));
    }
    sessions.mark_unreachable(mounts);
    None
}

/// Returns the modification times of the cluster files in `dir`, for detecting changes.
fn cluster_file_mtimes(dir: &Path) -> Vec<Option<SystemTime>> {
    let changed = |name: &&str| fs::metadata(dir.join(name)).and_then(|about| about.modified()).ok();
    cluster_files::WATCHED_PATHS.iter().map(changed).collect()
}

/// Removes the file that marks this machine as the leader. The file is left behind if the daemon dies while
/// it is the leader.
pub(super) fn remove_leader_marker(state: &Path) -> Result<()> {
    ignore_not_found(fs::remove_file(state.join(cluster_files::REPLICA_DIR).join(LEADER_MARKER)))
        .map_err(|e| failed(&e))
}

/// Builds this machine's entry for the member list. Fails if its certificate has no node ID.
pub(super) fn local_member(identity: Option<NodeId>, addr: SocketAddr, state: &Path) -> Result<MemberEntry> {
    let node = identity
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine's certificate is not a node certificate"))?;
    Ok(MemberEntry { id: node.0, addr, state: Some(state.to_owned()) })
}
