//! While this machine leads the others of its cluster: the node that has the metadata, whoever mounts it, and who runs its jobs.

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

/// What a state directory has for its node to prove itself with.
const OWN: [&str; 2] = ["cert.pem", "key.pem"];
const CERTIFICATES: &str = "tls";
/// From so many copies on all of them elect the leader.
const VOTERS: usize = 3;
/// For each of what has to be done before another machine leads.
const PART_LIMIT: Duration = Duration::from_secs(1);
/// For this machine's mount to go on where a daemon has left it.
const MOUNT_LIMIT: Duration = Duration::from_secs(15);
/// Between two looks at what belongs to the metadata.
const PERIOD: Duration = Duration::from_secs(1);

/// From its election on, until another machine is elected.
pub(super) struct Leading {
    pub(super) term: u64,
    dir: PathBuf,
    view: Arc<View>,
    server: Option<Server>,
    runner: Option<Runner>,
    /// Another machine joined: the next node here gives it shards.
    is_old: Arc<AtomicBool>,
    began: Instant,
    looked: Instant,
    /// When that was changed.
    stamps: Vec<Option<SystemTime>>,
    /// Who was to have a copy then.
    copies: BTreeSet<NodeId>,
    /// As it began with them.
    cluster: Cluster,
    /// The last leader, and its mounts that may still come.
    before: Option<(NodeId, Vec<SessionId>)>,
}

fn failed(e: &io::Error) -> Error {
    Error::io("cannot load the cluster's files to become the leader", e)
}

/// What a machine leads with.
#[derive(Clone, Copy)]
pub(super) struct Here<'a> {
    pub(super) state: &'a Path,
    pub(super) mount: &'a Path,
    pub(super) own: &'a Member,
    pub(super) copy: &'a Arc<Copy>,
    /// The node of this machine.
    pub(super) store: &'a ShardStore,
}

/// Take what the last leader had beside the metadata. This machine proves itself with what it has.
fn take_files(here: Here<'_>, dir: &Path) -> io::Result<Cluster> {
    let Here { state, own, copy, store, .. } = here;
    if let Ok(kept) = copy.kept() {
        match fs::remove_dir_all(dir.join(CERTIFICATES)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => site::unpack(&kept, dir)?,
        }
    }
    // Opening the authority would otherwise create a new one, which no other machine trusts.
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
        // It may have moved since the last leader knew it.
        member.addr = store.address(NodeId(member.id)).unwrap_or(member.addr);
    }
    cluster.members.push(own.clone());
    cluster.members.sort_by_key(|member| member.id);
    cluster.listen = Some(own.addr);
    cluster.has_all = true;
    cluster.write(dir)?;
    // From now on the newest are here, until another machine says otherwise.
    gone(fs::remove_file(dir.join(site::SITE)))?;
    Ok(cluster)
}

impl Leading {
    /// Begin with the copy in this machine's state directory.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn begin(here: Here<'_>, begins: Begins, predecessor: &mut Predecessor) -> Result<Self> {
        let Here { state, mount, own, copy, store } = here;
        let (began, dir) = (Instant::now(), state.join(site::COPY));
        // A machine that was the last leader itself has no such file, and all events.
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
            finish: None,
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
        // What runs wrote through a mount, of this machine too.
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

    /// Say which other machines have copies, once they could lead, and vote where those do that have one.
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

    /// Look after those who use it. Answers whether it is to begin anew.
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
            // One was forgotten, or says that it has moved.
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

    /// Let others have leases and locks once this machine's mount has gone on with those of the daemon before, or does not.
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

    /// Tell `kos` how it is, and those with copies what belongs to the metadata.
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

    /// What the next leader needs in addition to the metadata.
    fn pack(&self) -> io::Result<Vec<u8>> {
        site::pack_with_events(&self.dir, self.view.node.events().for_replicas())
    }

    /// This process is about to end: have the next leader wait for nobody who is gone, and know what this one was told.
    pub(super) fn part(&self, copy: &Copy) {
        self.view.sessions.await_leaving(PART_LIMIT);
        match self.pack() {
            Ok(bytes) => copy.keep_now(&bytes, PART_LIMIT),
            Err(e) => kos_types::log!("fabricd: {}", failed(&e)),
        }
    }

    /// Another machine was elected: no mount answers this one any more.
    pub(super) fn give_up(&self) {
        self.view.sessions.give_up();
    }

    /// Make way: whoever waits for an answer asks the next leader.
    ///
    /// # Errors
    /// `Busy` when somebody does not let go of it.
    pub(super) fn end(mut self) -> Result<()> {
        // In this order: who looks for the leader is not sent here.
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

/// Wait no longer for the mounts of the last leader, if its machine is gone. Answers what is still waited for.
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

/// When something changed that belongs to the metadata, and is kept beside it.
fn stamps(dir: &Path) -> Vec<Option<SystemTime>> {
    let changed = |name: &&str| fs::metadata(dir.join(name)).and_then(|about| about.modified()).ok();
    site::CHANGES.iter().map(changed).collect()
}

/// Said of a machine whose process ended while it led.
pub(super) fn forget(state: &Path) -> Result<()> {
    gone(fs::remove_file(state.join(site::COPY).join(LEADS))).map_err(|e| failed(&e))
}

/// Refused where the state is no cluster's.
pub(super) fn own(identity: Option<NodeId>, addr: SocketAddr, state: &Path) -> Result<Member> {
    let node = identity
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine's certificate is not a node certificate"))?;
    Ok(Member { id: node.0, addr, state: Some(state.to_owned()) })
}
