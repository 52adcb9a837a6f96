//! The copy of the first node's tables that another node keeps, in `first/` of its state directory. When the first node is
//! gone another one begins there, with a number that is higher than its own: by that, whoever has a copy knows whom to hear.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_copies::pack;
use kos_rpc::limits::PORT;
use kos_rpc::site::{COPY, SITE};
use kos_rpc::{Cluster, Identity, Member, ShardClient, TablesRequest, TablesState, followed, site};
use kos_types::state_files::{LEADS, WANTED};
use kos_types::whole_file::write;
use kos_types::{Error, Kind, NodeId, Result, gone, lock, make_dir, patience};
use rocksdb::WriteBatch;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use super::catch_up::Log as _;
use super::copies::clear;
use super::election::{HEARD, Recovery, Voter};
use super::epochs::{Epochs, machine};
use super::far::{agree, batches};
use super::open;
use super::replica::{CopiedTables, Keeper as _};

/// The number below which no first node is heard.
const PROMISE: &str = "promise";
/// Told to the first node that begins here: its number.
pub(crate) const LIFE: &str = "recovers";
/// A first node that says nothing for so long is gone: its supervisor would have had another one there.
const SILENCE: Duration = Duration::from_secs(10);
/// Where it has said nothing for so long its machine is asked, too.
const QUIET: Duration = Duration::from_secs(2);
/// One whose machine does not answer either is gone after so long: it answers nobody any more by then.
pub(super) const CUT_OFF: Duration = HEARD.saturating_add(Duration::from_millis(500));
/// For its machine to answer: one packet may be lost.
const ANSWER_LIMIT: Duration = Duration::from_millis(1500);
/// For it to go on without a copy whose node ends.
const PART_LIMIT: Duration = Duration::from_secs(4);
const LOOK: Duration = Duration::from_millis(20);
/// So much later each next one tries to take its place.
const TURN: Duration = Duration::from_secs(1);
/// Of which start of this machine the copy has all that it was told: a power cut may have taken some of it.
const SURE: &str = "sure-since";

/// What a first node leaves when it becomes a copy again; the last two go at the end.
const STAYS: [&str; 4] = [PROMISE, SITE, LEADS, site::REPLACED];

/// The copy of one node.
pub(crate) struct Standby {
    dir: PathBuf,
    /// Held by whoever changes the copy, and taken before the state: that is never locked while a disk works.
    tables: Mutex<Option<Open>>,
    state: Mutex<State>,
}

/// The copy, once it was asked for.
struct Open {
    tables: CopiedTables,
    /// As they are beside the tables.
    epochs: Epochs,
}

struct State {
    /// When the first node said something last.
    heard: Instant,
    /// Since then its machine did not answer.
    is_unreachable: bool,
    /// It has left its place to another one.
    has_left: bool,
    promise: u64,
    /// A first node is here.
    leads: bool,
    /// The node ends.
    ends: bool,
}

fn replaced() -> Error {
    Error::new(Kind::NotPermitted, "another machine goes on as the first node, or wants to")
}

impl State {
    /// Whether the first node is gone, for one that is to wait a little longer.
    fn is_silent(&self, longer: Duration) -> bool {
        let limit = match self {
            Self { has_left: true, .. } => Duration::ZERO,
            Self { is_unreachable: true, .. } => CUT_OFF,
            _ => SILENCE,
        };
        self.heard.elapsed() >= patience(limit + longer)
    }
}

impl Standby {
    /// That of the node with this state directory. It is opened when the first node asks.
    pub(crate) fn new(state: &Path) -> Self {
        let dir = state.join(COPY);
        let promise = fs::read_to_string(dir.join(PROMISE)).ok().and_then(|text| text.trim().parse().ok());
        let leads = dir.join(LEADS).exists();
        let state = State {
            heard: Instant::now(),
            is_unreachable: false,
            has_left: false,
            promise: promise.unwrap_or(0),
            leads,
            ends: false,
        };
        Self { dir, tables: Mutex::default(), state: Mutex::new(state) }
    }

    fn tables_dir(&self) -> PathBuf {
        open::dirs(std::slice::from_ref(&self.dir)).remove(0)
    }

    /// Where a first node is to run on this machine, if one is.
    pub(crate) fn leading(&self) -> Option<PathBuf> {
        lock(&self.state).leads.then(|| self.dir.clone())
    }

    /// Whether another machine has taken the place of the first node here.
    pub(crate) fn is_replaced(&self) -> bool {
        self.dir.join(site::REPLACED).exists()
    }

    /// Another machine leads: be a copy again, once the first node has one made.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn follow_again(&self) -> Result<()> {
        let failed = |e: io::Error| Error::io("metadata: an old first node's state", &e);
        let _nothing_changes = lock(&self.tables);
        let (dir, mut state) = (self.tables_dir(), lock(&self.state));
        // What it knows of epochs stays known, and who else might know where the first node is.
        let epochs = Epochs::read(&dir)?.unwrap_or_default();
        self.promise(&mut state, epochs.life)?;
        for entry in fs::read_dir(&self.dir).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            if path.is_dir() && path != dir {
                // The memory tier is a mount.
                unmount(&path).and_then(|()| fs::remove_dir_all(path)).map_err(failed)?;
            } else if path.is_file() && !STAYS.iter().any(|name| path.ends_with(name)) {
                fs::remove_file(path).map_err(failed)?;
            }
        }
        clear(&dir, &epochs)?;
        // While both are there the next start goes on with this.
        for name in [LEADS, site::REPLACED] {
            gone(fs::remove_file(self.dir.join(name))).map_err(failed)?;
        }
        (state.leads, state.heard, state.is_unreachable) = (false, Instant::now(), false);
        Ok(())
    }

    fn promise(&self, state: &mut State, life: u64) -> Result<()> {
        if life > state.promise {
            let noted = write(&self.dir, PROMISE, life.to_string().as_bytes());
            noted.map_err(|e| Error::io("metadata: whom to hear", &e))?;
            state.promise = life;
        }
        Ok(())
    }

    /// Do what the first node of this `life` asks, or somebody who wants to be it.
    ///
    /// # Errors
    /// `NotFound` where there is no copy; `NotPermitted` where another one is heard; `Io`.
    pub(crate) fn serve(&self, life: u64, request: &TablesRequest, data: &[u8]) -> Result<TablesState> {
        if *request == TablesRequest::Live {
            return self.hear(life);
        }
        let dir = self.tables_dir();
        let mut tables = lock(&self.tables);
        let mut state = lock(&self.state);
        if state.leads {
            // An earlier one learns by that who has gone on.
            let note =
                Epochs::read(&dir)?.filter(|_| *request == TablesRequest::Look).ok_or_else(replaced)?;
            return Ok(TablesState {
                note: note.to_text()?,
                last: 0,
                promise: state.promise,
                ends: state.ends,
            });
        }
        if state.ends && matches!(request, TablesRequest::Begin(_)) {
            return Err(Error::new(Kind::NotFound, "metadata: no copy is to be here"));
        }
        let promise = state.promise;
        if let TablesRequest::Begin(note) = request {
            // Others than its owner do not look into it: a first node's keys are there.
            make_dir(&self.dir).map_err(|e| Error::io("metadata: make a copy", &e))?;
            let voter = Voter { epochs: Epochs::read(&dir)?.unwrap_or_default(), promise };
            let epochs = Epochs::of_text(note)?;
            if !voter.may_belong(&epochs) {
                return Err(replaced());
            }
            *tables = None;
            clear(&dir, &Epochs { offset: 0, ..epochs })?;
        }
        let epochs = match &*tables {
            Some(open) => open.epochs.clone(),
            None if dir.exists() => Epochs::read(&dir)?.unwrap_or_default(),
            None => return Err(Error::new(Kind::NotFound, "metadata: no copy is here")),
        };
        let voter = Voter { epochs, promise };
        match request {
            TablesRequest::Look | TablesRequest::Begin(_) => {}
            TablesRequest::Vote { note, know } => {
                // The next process of the same first node is no other one.
                let is_same = machine(life) == machine(voter.epochs.life);
                if !(state.is_silent(Duration::ZERO) || is_same)
                    || !voter.agrees(life, &Epochs::of_text(note)?)
                {
                    return Err(replaced());
                }
                if !know {
                    self.promise(&mut state, life)?;
                }
            }
            TablesRequest::Note { note, .. } => {
                let next = Epochs::of_text(note)?;
                if !voter.may_belong(&next) {
                    return Err(replaced());
                }
                self.promise(&mut state, next.life)?;
                state.has_left = next.is_left();
            }
            _ if !voter.hears(life) => return Err(replaced()),
            _ => {}
        }
        if !matches!(request, TablesRequest::Look | TablesRequest::Vote { .. }) {
            (state.heard, state.is_unreachable) = (Instant::now(), false);
        }
        let (promise, ends) = (state.promise, state.ends);
        drop(state);
        let open = tables.take().map_or_else(|| CopiedTables::open(&dir), |open| Ok(open.tables));
        let (mut copy, mut epochs) = (open?, voter.epochs);
        self.change(request, data, &mut copy, &mut epochs)?;
        let last = copy.last();
        // Whoever writes knows them.
        let is_write = matches!(request, TablesRequest::Write { .. } | TablesRequest::Sync);
        let note = if is_write { String::new() } else { epochs.to_text()? };
        *tables = Some(Open { tables: copy, epochs }).filter(|_| *request != TablesRequest::End);
        Ok(TablesState { note, last, promise, ends })
    }

    /// Do what the first node asks of an open copy.
    fn change(
        &self,
        request: &TablesRequest,
        data: &[u8],
        copy: &mut CopiedTables,
        epochs: &mut Epochs,
    ) -> Result<()> {
        let lacks = || Error::new(Kind::Io, "metadata: the copy lacks changes");
        match request {
            TablesRequest::Write { after } => {
                let batches = batches(data)?;
                let count: u64 = batches.iter().map(|batch| WriteBatch::from_data(batch).len() as u64).sum();
                // Where the answer to the same was lost, it is here.
                if copy.last() == *after {
                    copy.write(&batches)?;
                } else if copy.last() != after + count {
                    return Err(lacks());
                }
            }
            TablesRequest::Note { at: Some(at), .. } if *at != copy.last() => return Err(lacks()),
            TablesRequest::Note { note, .. } => {
                let next = Epochs::of_text(note)?;
                next.write(&self.tables_dir())?;
                // Before a new epoch it is brought up to the first node.
                if next.all != epochs.all {
                    let noted = boot().and_then(|boot| write(&self.dir, SURE, &boot));
                    noted.map_err(|e| Error::io("metadata: how far the copy is", &e))?;
                }
                *epochs = next;
            }
            TablesRequest::Sync => copy.sync()?,
            TablesRequest::Site => {
                let written = write(&self.dir, SITE, data);
                written.map_err(|e| Error::io("metadata: what belongs to the copy", &e))?;
            }
            TablesRequest::End => copy.end()?,
            _ => {}
        }
        Ok(())
    }

    /// What the copy was told behind this change, by its own count. Where its log does not reach back so far, that is an error
    /// only if programs may have seen what it has more: after a power cut here, too, nobody was promised it.
    ///
    /// # Errors
    /// `NotFound` where there is no open copy; `Io`.
    pub(crate) fn changes(&self, after: u64) -> Result<Vec<u8>> {
        let tables = lock(&self.tables);
        let open =
            tables.as_ref().ok_or_else(|| Error::new(Kind::NotFound, "metadata: no copy is open here"))?;
        let found = open.tables.log().after(after)?;
        if found.is_empty() && self.is_sure() {
            return Err(Error::new(Kind::Io, "metadata: the log of the copy does not reach back so far"));
        }
        let mut data = Vec::new();
        found.iter().for_each(|batch| pack(&mut data, batch));
        Ok(data)
    }

    /// Whether no power cut can have taken any of what the copy was told.
    fn is_sure(&self) -> bool {
        fs::read(self.dir.join(SURE)).is_ok_and(|since| boot().is_ok_and(|boot| boot == since))
    }

    /// The first node lives; that is answered at once, whatever the copy is busy with.
    fn hear(&self, life: u64) -> Result<TablesState> {
        let mut state = lock(&self.state);
        let none = || Error::new(Kind::NotFound, "metadata: no copy is here");
        let epochs = Epochs::read(&self.tables_dir())?.ok_or_else(none)?;
        let (note, promise) = (epochs.to_text()?, state.promise);
        if state.leads || !(Voter { epochs, promise }).hears(life) {
            return Err(replaced());
        }
        (state.heard, state.is_unreachable) = (Instant::now(), false);
        Ok(TablesState { note, last: 0, promise, ends: state.ends })
    }

    /// The node `own` is about to end: have the first one go on without its copy, so that it misses nobody unexpected.
    pub(crate) fn part(&self, own: NodeId) {
        lock(&self.state).ends = true;
        let until = Instant::now() + PART_LIMIT;
        let counts = || {
            let is_heard = lock(&self.state).heard.elapsed() < PART_LIMIT;
            let epochs = Epochs::read(&self.tables_dir()).ok().flatten().unwrap_or_default();
            is_heard && self.leading().is_none() && epochs.voters.contains(&own.0)
        };
        while counts() && Instant::now() < until {
            thread::sleep(LOOK);
        }
    }

    /// Take the place of a first node that is silent, where others agree, or somebody wants it. Then the state for one is
    /// there. `own` is this node.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn take_over(&self, own: &Member) -> Result<bool> {
        self.look_for_machine();
        let Some(voter) = self.candidate(own.id)? else { return Ok(false) };
        let bytes = fs::read(self.dir.join(SITE)).map_err(|e| Error::io("metadata: its cluster", &e))?;
        let cluster = site::cluster(&bytes)?;
        let is_wanted = self.dir.join(WANTED).exists();
        let life = voter.next_life(own.id);
        if !is_wanted && !self.is_elected(own, &voter.epochs, &cluster, life)? {
            return Ok(false);
        }
        let mut tables = lock(&self.tables);
        let mut state = lock(&self.state);
        if !is_wanted && (state.promise != life || !state.is_silent(Duration::ZERO)) {
            return Ok(false);
        }
        (*tables, state.leads) = (None, true);
        drop((state, tables));
        let made = self.make_state(&bytes, cluster, own, Recovery { life, is_elected: !is_wanted });
        made.map_err(|e| Error::io("metadata: begin from the copy", &e))?;
        Ok(true)
    }

    /// See whether the machine of a first node that says nothing answers: then that one may only be busy, or just starting.
    fn look_for_machine(&self) {
        let is_quiet =
            |state: &State| !state.leads && !state.is_unreachable && state.heard.elapsed() >= patience(QUIET);
        if !is_quiet(&lock(&self.state)) {
            return;
        }
        let first = self.dir.parent().and_then(followed);
        let is_unreachable =
            first.is_some_and(|addr| match TcpStream::connect_timeout(&addr, ANSWER_LIMIT) {
                Err(e) => e.kind() != io::ErrorKind::ConnectionRefused,
                Ok(_) => false,
            });
        let mut state = lock(&self.state);
        state.is_unreachable = is_unreachable && is_quiet(&state);
    }

    /// What the copy here is, where it may try: a whole one whose first node is silent.
    fn candidate(&self, own: u16) -> Result<Option<Voter>> {
        let state = lock(&self.state);
        let dir = self.tables_dir();
        if state.leads || !dir.exists() {
            return Ok(None);
        }
        let epochs = Epochs::read(&dir)?.unwrap_or_default();
        if epochs.unfinished || !self.dir.join(SITE).exists() {
            return Ok(None);
        }
        // The silent one has none.
        let mut others = epochs.voters.iter().filter(|voter| **voter != machine(epochs.life));
        let turn = others.position(|voter| *voter == own);
        let is_due = |turn: usize| state.is_silent(TURN * turn as u32);
        let may = self.dir.join(WANTED).exists() || (self.is_sure() && turn.is_some_and(is_due));
        Ok(Some(Voter { epochs, promise: state.promise }).filter(|_| may))
    }

    /// Ask the others that have copies, and then have them promise it.
    fn is_elected(&self, own: &Member, epochs: &Epochs, cluster: &Cluster, life: u64) -> Result<bool> {
        let identity = Identity::of(self.dir.parent().unwrap_or(&self.dir))?;
        let is_asked = |id: &u16| *id != own.id && (epochs.voters.contains(id) || epochs.before.contains(id));
        let others = cluster.members.iter().filter(|member| is_asked(&member.id));
        let others =
            others.map(|member| ShardClient::new(NodeId(member.id), member.addr, &identity).map(Arc::new));
        let others = others.collect::<Result<Vec<_>>>()?;
        for know in [true, false] {
            if !know {
                let _nothing_changes = lock(&self.tables);
                self.promise(&mut lock(&self.state), life)?;
            }
            if !agree(&others, life, epochs, know, |there| epochs.may_take_over(there))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// What a first node is to find. The nodes of the machine that is gone are no members any more.
    fn make_state(
        &self,
        site: &[u8],
        mut cluster: Cluster,
        own: &Member,
        recovery: Recovery,
    ) -> io::Result<()> {
        // Of an earlier one here.
        gone(fs::remove_file(self.dir.join(site::REPLACED)))?;
        write(&self.dir, LIFE, recovery.to_text())?;
        cluster.members.retain(|member| member.state.is_none() && member.id != own.id);
        cluster.members.push(own.clone());
        cluster.listen = Some(free_port(cluster.listen, own.addr)?);
        site::unpack(site, &self.dir)?;
        cluster.write(&self.dir)?;
        write(&self.dir, LEADS, b"")?;
        gone(fs::remove_file(self.dir.join(WANTED)))
    }
}

/// Take away what is mounted on a directory of a first node, if something is.
///
/// # Errors
/// When the kernel could not.
pub fn unmount(dir: &Path) -> io::Result<()> {
    match rustix::mount::unmount(dir, UnmountFlags::DETACH) {
        // Nothing is mounted there, or nobody here may mount.
        Err(Errno::INVAL | Errno::NOENT | Errno::PERM) => Ok(()),
        unmounted => Ok(unmounted?),
    }
}

/// Where others can find this machine, and nobody listens; its node does at `own`.
fn free_port(before: Option<SocketAddr>, own: SocketAddr) -> io::Result<SocketAddr> {
    let ports = [before.map_or(PORT, |before| before.port()), PORT, PORT + 1];
    let ports = ports.into_iter().filter(|port| *port != own.port());
    let free = ports.map(|port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))).find_map(io::Result::ok);
    free.map_or_else(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)), Ok)?.local_addr()
}

/// Another one after each start of the machine.
fn boot() -> io::Result<Vec<u8>> {
    fs::read("/proc/sys/kernel/random/boot_id")
}
