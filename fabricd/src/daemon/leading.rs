//! Starts and stops what a machine runs while it is the cluster's leader: the metadata server, the listener
//! for mounts, and the job runner. This is the daemon's part of a failover.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fabricd::{Begins, Node, Options, Runner, RunnerOptions, Sessions, ShardStore, tell_record};
use kos_copies::Member as Copy;
use kos_rpc::{Authority, Cluster, Entrance, Member, Server, Shelf, site};
use kos_types::state_files::LEADS;
use kos_types::{Error, Kind, NodeId, Result, SessionId, gone, whole_file};

use super::alone;
use super::control_files::View;
use super::predecessor::{self, Predecessor};
use super::process::raise_files;
use super::published::{RUN, Run, publish};
use super::socket::SocketHost;

/// The files that hold a node's own TLS certificate and key.
const OWN: [&str; 2] = ["cert.pem", "key.pem"];
const CERTIFICATES: &str = "tls";
/// With at least this many replicas, every replica is a voter.
const VOTERS: usize = 3;
/// The timeout for each step that the leader performs before it steps down.
const PART_LIMIT: Duration = Duration::from_secs(1);
/// How long the leader waits for the local mount process to take over the mount of the former standalone
/// daemon.
const MOUNT_LIMIT: Duration = Duration::from_secs(15);
/// The interval at which the leader expires sessions, and publishes its status and the cluster files.
const PERIOD: Duration = Duration::from_secs(1);

/// The services that this machine runs as the leader, from its election until it steps down.
pub(super) struct Leading {
    pub(super) term: u64,
    dir: PathBuf,
    view: Arc<View>,
    server: Option<Server>,
    runner: Option<Runner>,
    /// Set when the member list changes. The metadata server must then restart to use the new set of nodes.
    is_old: Arc<AtomicBool>,
    began: Instant,
    looked: Instant,
    /// The modification times of the cluster files when they were last published.
    stamps: Vec<Option<SystemTime>>,
    /// The machines that were assigned a replica when the cluster files were last published.
    copies: BTreeSet<NodeId>,
    /// The member list with which the metadata server was started.
    cluster: Cluster,
    /// The previous leader, and the sessions of its local mounts, which may still reconnect.
    before: Option<(NodeId, Vec<SessionId>)>,
}

fn failed(e: &io::Error) -> Error {
    Error::io("cannot load the cluster's files to become the leader", e)
}

/// The local resources that a machine needs in order to act as the leader.
#[derive(Clone, Copy)]
pub(super) struct Here<'a> {
    pub(super) state: &'a Path,
    pub(super) mount: &'a Path,
    pub(super) own: &'a Member,
    pub(super) copy: &'a Arc<Copy>,
    /// This machine's shard store.
    pub(super) store: &'a ShardStore,
}

/// Installs the cluster files (keys and member list) from the previous leader into `dir`, with this machine's
/// own TLS identity. Returns the updated member list.
fn take_files(here: Here<'_>, dir: &Path) -> io::Result<Cluster> {
    let Here { state, own, copy, store, .. } = here;
    if let Ok(kept) = copy.kept() {
        match fs::remove_dir_all(dir.join(CERTIFICATES)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => site::unpack(&kept, dir)?,
        }
    }
    // Fail if the certificate authority is missing. Opening it would create a new authority, which no other
    // machine trusts.
    if !Authority::is_of(dir) {
        return Err(io::Error::other("this machine has not yet received the cluster's keys from a leader"));
    }
    Authority::of(dir)?.admit_again(NodeId(own.id), state)?;
    for name in OWN {
        fs::copy(state.join(CERTIFICATES).join(name), dir.join(CERTIFICATES).join(name))?;
    }
    let mut cluster = Cluster::of(dir).map_err(io::Error::other)?;
    cluster.members.retain(|member| member.id != own.id);
    for member in &mut cluster.members {
        member.state = None;
        // The member's address may have changed since the previous leader recorded it.
        member.addr = store.address(NodeId(member.id)).unwrap_or(member.addr);
    }
    cluster.members.push(own.clone());
    cluster.members.sort_by_key(|member| member.id);
    cluster.listen = Some(own.addr);
    cluster.has_all = true;
    cluster.write(dir)?;
    // Delete the received bundle. The unpacked files are now authoritative, until a later leader sends a new
    // bundle.
    gone(fs::remove_file(dir.join(site::SITE)))?;
    Ok(cluster)
}

impl Leading {
    /// Takes over as the leader: opens the metadata server on the local replica, starts accepting mounts, and
    /// starts the job runner.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn begin(here: Here<'_>, begins: Begins, predecessor: &mut Predecessor) -> Result<Self> {
        let Here { state, mount, own, copy, store } = here;
        let (began, dir) = (Instant::now(), state.join(site::COPY));
        // Inherit the previous leader's event log. If this machine was that leader, it has no bundle of
        // cluster files and already has all events.
        let events = copy.kept().map_or_else(|_| Ok(String::new()), |kept| site::events(&kept))?;
        let cluster = take_files(here, &dir).map_err(|e| failed(&e))?;
        let options = Options {
            state: vec![dir.clone()],
            ram_bytes: 0,
            resumes: false,
            accepts_loss: false,
            cluster: cluster.clone(),
        };
        let before = predecessor::beside(&dir, begins);
        let silent = match before {
            Some((node, _)) => predecessor.is_silent(store, node).map_err(|e| failed(&e))?.then_some(node),
            None => None,
        };
        let node = Arc::new(Node::lead(&options, copy, Begins { silent, ..begins })?);
        node.events().inherit(&events);
        node.events().add("lead", &format!("{} is now the leader", NodeId(own.id).name()));
        let workers = Arc::new(node.workers(&dir, Vec::new(), false)?);
        for id in node.others().into_iter().map(|other| other.id).filter(|id| workers.is_drained(&id.name()))
        {
            node.drain(id, true)?;
        }
        let socket = dir.join("kos.sock");
        let view = Arc::new(View {
            sessions: Sessions::new(Arc::clone(&node))?,
            node: Arc::clone(&node),
            workers: Arc::clone(&workers),
            state: dir.clone(),
            mount: mount.to_string_lossy().into_owned(),
            source: socket.to_string_lossy().into_owned(),
            leads: Some(NodeId(own.id)),
            lead: Some(copy.lead(begins.term)),
        });
        let door = SocketHost {
            sessions: Arc::clone(&view.sessions),
            node: Arc::clone(&node),
            workers: Arc::clone(&workers),
            control: view.control(),
        };
        let is_old = Arc::<AtomicBool>::default();
        let (joined, events) = (Arc::clone(&is_old), Arc::clone(node.events()));
        let has_new_node = Box::new(move || {
            events.add("joined", "a new node joined and receives shards from now on");
            joined.store(true, Ordering::SeqCst);
        });
        let shelf = Arc::clone(&node) as Arc<dyn Shelf>;
        let remote = kos_rpc::Remote { state: dir.clone(), shelf, has_new_node };
        let remote = Some((Entrance::Lobby(store.lobby()), remote));
        view.sessions.resumes(dir.join(site::TAKES_OVER).exists());
        let server = super::listen(&socket, remote, raise_files()?, door);
        view.sessions.listening();
        let before = end_mounts(before, &view.sessions, |node| silent.is_some() || copy.has_rebooted(node));
        let sessions = Arc::clone(&view.sessions);
        // Every job writes through a separate mount process, even on this machine, so flush all mounts.
        let flush = Box::new(move |_, _| sessions.flush_all());
        let sessions = Arc::clone(&view.sessions);
        let has_lost = Box::new(move |node, time| sessions.has_lost(node, time));
        let runner =
            node.run_jobs(RunnerOptions { began, workers, mount: mount.to_owned(), flush, has_lost })?;
        node.metadata().serves();
        let started = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let pid = std::process::id();
        publish(&dir.join(RUN), &Run { pid, supervisor: None, outlives: false, mount, started })?;
        let leading = Self {
            term: begins.term,
            dir,
            view,
            server,
            runner: Some(runner),
            is_old,
            began,
            looked: Instant::now(),
            stamps: Vec::new(),
            copies: BTreeSet::new(),
            cluster,
            before,
        };
        leading.tell(copy)?;
        fs::write(leading.dir.join(LEADS), b"").map_err(|e| failed(&e))?;
        Ok(leading)
    }

    /// Logs an event for each replica that has become ready to take over: it is in sync, has the cluster
    /// files, and is a voter if the cluster is large enough. `known` holds the replicas already announced.
    pub(super) fn name_copies(&self, copy: &Copy, known: &mut BTreeSet<NodeId>) {
        let (Some(record), voters) = (copy.record(), copy.voters()) else { return };
        let is_ready =
            |node: &NodeId| copy.is_kept_by(*node) && (record.copies.len() < VOTERS || voters.contains(node));
        let now: BTreeSet<NodeId> = record.in_sync.iter().copied().filter(is_ready).collect();
        for node in now.difference(known).filter(|node| self.view.leads != Some(**node)) {
            self.view
                .node
                .events()
                .add("metadata", &format!("node {} now has an up-to-date metadata replica", node.0));
        }
        known.retain(|node| record.in_sync.contains(node));
        known.extend(now);
    }

    /// Performs the leader's periodic work on sessions, status and cluster files. Returns true if the
    /// metadata server must restart because the member list has changed.
    pub(super) fn look(&mut self, copy: &Copy) -> bool {
        self.await_mount();
        self.before = end_mounts(self.before.take(), &self.view.sessions, |node| copy.has_rebooted(node));
        let now = stamps(&self.dir);
        let record = copy.record();
        let none = BTreeSet::new();
        let copies = record.as_ref().map_or(&none, |record| &record.copies);
        self.view.node.note_lagging_replicas();
        if self.looked.elapsed() >= PERIOD || now != self.stamps || *copies != self.copies {
            (self.looked, self.stamps, self.copies) = (Instant::now(), now, copies.clone());
            // Detect a member that was removed or has announced a new address.
            let is_other = |now: Cluster| now.members != self.cluster.members;
            if Cluster::of(&self.dir).is_ok_and(is_other) {
                self.is_old.store(true, Ordering::SeqCst);
            }
            if let Err(e) = self.view.sessions.expire(Instant::now()).and_then(|()| self.tell(copy)) {
                kos_types::log!("fabricd: a periodic task of the leader failed: {e}; retrying");
            }
        }
        self.is_old.load(Ordering::SeqCst)
    }

    /// Resumes granting leases and locks once the local mount has reclaimed those of the former standalone
    /// daemon, or after `MOUNT_LIMIT`.
    fn await_mount(&self) {
        if !self.view.sessions.is_resuming() {
            return;
        }
        let awaited = self.dir.join(site::TAKES_OVER);
        if self.began.elapsed() > MOUNT_LIMIT
            && let Err(e) = gone(fs::remove_file(&awaited))
        {
            kos_types::log!("fabricd: cannot remove {}: {e}; retrying", awaited.display());
        }
        if !awaited.exists() {
            self.view.sessions.resumes(false);
        }
    }

    /// Writes the status file for `kos`, sends the cluster files to the replicas, and updates the members in
    /// the cluster state.
    fn tell(&self, copy: &Copy) -> Result<()> {
        let beside = self.view.sessions.beside().into_iter().map(|session| format!(" {}", session.0));
        let own = self.view.leads.map_or(0, |own| own.0);
        let beside = format!("{} {own}{}\n", self.term, beside.collect::<String>());
        if !fs::read_to_string(self.dir.join(site::BESIDE)).is_ok_and(|known| known == beside) {
            whole_file::write(&self.dir, site::BESIDE, beside).map_err(|e| failed(&e))?;
        }
        publish(&self.dir.join("status.json"), &self.view.status())?;
        copy.keep(&self.pack().map_err(|e| failed(&e))?);
        let said = self.view.node.others().into_iter().map(|other| (other.id, (other.host, other.rack)));
        tell_record(copy, &self.dir, &said.collect())
    }

    /// Bundles the cluster files and recent events, which the next leader needs in addition to the metadata.
    fn pack(&self) -> io::Result<Vec<u8>> {
        site::pack_with_events(&self.dir, self.view.node.events().for_replicas())
    }

    /// Prepares for shutdown. Lets departing mounts close their sessions, so that the next leader does not
    /// wait for them, and sends the latest cluster files to the replicas.
    pub(super) fn part(&self, copy: &Copy) {
        self.view.sessions.await_leaving(PART_LIMIT);
        match self.pack() {
            Ok(bytes) => copy.keep_now(&bytes, PART_LIMIT),
            Err(e) => kos_types::log!("fabricd: {}", failed(&e)),
        }
    }

    /// Stops waiting for responses from mounts, which no longer answer this machine because its term has
    /// ended.
    pub(super) fn give_up(&self) {
        self.view.sessions.give_up();
    }

    /// Stops the leader's services. Clients retry their pending requests with the next leader.
    ///
    /// # Errors
    /// `Busy` if a thread does not release the metadata server in time.
    pub(super) fn end(mut self) -> Result<()> {
        // Remove the marker files first, so that clients searching for the leader are no longer directed
        // here.
        let left = [LEADS, RUN].into_iter().try_for_each(|name| gone(fs::remove_file(self.dir.join(name))));
        drop(self.runner.take());
        let stopped = self.server.take().map_or(Ok(()), Server::stop);
        self.view.sessions.let_go();
        let node = Arc::clone(&self.view.node);
        drop(self);
        drop(alone(node)?);
        left.map_err(|e| failed(&e)).and(stopped)
    }
}

/// Stops waiting for the previous leader's local mounts if its machine is down or has rebooted. Returns the
/// mounts that are still awaited.
fn end_mounts(
    before: Option<(NodeId, Vec<SessionId>)>,
    sessions: &Sessions,
    is_gone: impl Fn(NodeId) -> bool,
) -> Option<(NodeId, Vec<SessionId>)> {
    let (node, mounts) = before?;
    if !is_gone(node) {
        return Some((node, mounts));
    }
    sessions.are_silent(mounts);
    None
}

/// Returns the modification times of the cluster files in `dir`, for detecting changes.
fn stamps(dir: &Path) -> Vec<Option<SystemTime>> {
    let changed = |name: &&str| fs::metadata(dir.join(name)).and_then(|about| about.modified()).ok();
    site::CHANGES.iter().map(changed).collect()
}

/// Removes the leader marker file that a process leaves behind if it dies while it is the leader.
pub(super) fn forget(state: &Path) -> Result<()> {
    gone(fs::remove_file(state.join(site::COPY).join(LEADS))).map_err(|e| failed(&e))
}

/// Builds this machine's entry for the member list. Fails if its certificate has no node ID.
pub(super) fn own(identity: Option<NodeId>, addr: SocketAddr, state: &Path) -> Result<Member> {
    let node = identity
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine's certificate is not a node certificate"))?;
    Ok(Member { id: node.0, addr, state: Some(state.to_owned()) })
}
