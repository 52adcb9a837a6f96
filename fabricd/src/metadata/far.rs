//! Copies of the first node's tables on other nodes, as the first node writes them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kos_copies::{HEADER_BYTES, pack, unpack};
use kos_rpc::limits::DATA_BYTES_MAX;
use kos_rpc::{ShardClient, TablesRequest};
use kos_types::{Error, Kind, NodeId, Result, lock};
use rocksdb::DB;

use super::catch_up::{Log, catch_up};
use super::election::{self, Recovery, Refusal, Voter};
use super::epochs::{Epochs, machine};
use super::options::options;
use super::replica::{CopiedTables, Keeper, Replica};

/// A connection that is back so soon costs nothing.
const BROKEN: Duration = Duration::from_secs(1);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(50);
/// What a node may take for its answer: fsync waits for it, and then goes on without that copy.
pub(crate) const LIMIT: Duration = Duration::from_secs(5);

#[derive(Clone)]
struct FarTables {
    node: Arc<ShardClient>,
    /// The first node's.
    life: u64,
    /// The last change there: what it is told next is right behind that. A power cut may have taken some.
    last: Arc<Mutex<u64>>,
}

impl FarTables {
    const fn new(node: Arc<ShardClient>, life: u64, last: Arc<Mutex<u64>>) -> Self {
        Self { node, life, last }
    }

    fn ask(&self, request: impl FnOnce(u64) -> TablesRequest, data: &[u8]) -> Result<u64> {
        let mut last = lock(&self.last);
        let (request, until) = (request(*last), Instant::now() + BROKEN);
        *last = loop {
            match self.node.tables(self.life, request.clone(), data, LIMIT) {
                Ok(state) => break state.last,
                Err(e) if e.kind() == Kind::TimedOut && Instant::now() + PAUSE < until => {
                    thread::sleep(PAUSE)
                }
                Err(e) => return Err(e),
            }
        };
        Ok(*last)
    }

    fn note(&self, epochs: &Epochs) -> Result<()> {
        let note = epochs.to_text()?;
        self.ask(|last| TablesRequest::Note { note, at: Some(last) }, b"").map(drop)
    }

    /// The copy there.
    fn replica(self, counts: bool) -> Result<Replica> {
        let (noted, node, last) = (self.clone(), self.node.node(), *lock(&self.last));
        let note = Box::new(move |epochs: &Epochs| noted.note(epochs));
        let witness = Witness { node, client: Arc::clone(&self.node) };
        Replica::begin((PathBuf::from(node.name()), Some(witness)), self, last, note, counts)
    }
}

impl Keeper for FarTables {
    fn write(&mut self, batches: &[Vec<u8>]) -> Result<u64> {
        let (mut data, mut last) = (Vec::new(), 0);
        for (nth, batch) in (1..).zip(batches) {
            pack(&mut data, batch);
            let next = batches.get(nth).map_or(DATA_BYTES_MAX, |next| HEADER_BYTES + next.len());
            if data.len() + next > DATA_BYTES_MAX {
                last = self.ask(|after| TablesRequest::Write { after }, &data)?;
                data.clear();
            }
        }
        Ok(last)
    }

    fn sync(&mut self) -> Result<()> {
        self.ask(|_| TablesRequest::Sync, b"").map(drop)
    }

    fn end(&mut self) -> Result<()> {
        self.ask(|_| TablesRequest::End, b"").map(drop)
    }
}

/// A node whose copy does not count: it knows all the same which epoch is the newest.
#[derive(Debug, Clone)]
pub(crate) struct Witness {
    pub(crate) node: NodeId,
    client: Arc<ShardClient>,
}

impl Witness {
    pub(crate) fn note(&self, epochs: &Epochs) -> Result<()> {
        let note = Epochs { unfinished: true, ..epochs.clone() }.to_text()?;
        self.client.tables(epochs.life, TablesRequest::Note { note, at: None }, b"", LIMIT).map(drop)
    }
}

/// The batches in what is sent by [`TablesRequest::Write`].
pub(crate) fn batches(data: &[u8]) -> Result<Vec<Vec<u8>>> {
    Ok(unpack(data)?.into_iter().map(<[u8]>::to_vec).collect())
}

/// Begin an empty copy on a node, in place of an older one than that of these epochs.
pub(crate) fn begin(client: Arc<ShardClient>, epochs: &Epochs) -> Result<Replica> {
    let far = FarTables::new(client, epochs.life, Arc::default());
    let note = epochs.to_text()?;
    far.ask(|_| TablesRequest::Begin(note), b"")?;
    far.replica(false)
}

/// Said where another machine leads now.
pub(crate) const OVER: &str = "has a copy with which another machine has gone on: kos up has this one join it; where it has several state \
     directories, type kos down --wipe, then kos join";
/// Said where too few agree to a first node.
pub(crate) const ALONE: &str = "metadata: after a crash it takes half of the machines that have a copy: type kos up there; where another \
     one leads by now: kos join ADDRESS:PORT; to go on without them, which may lose changes: kos up --accept-loss";

/// A copy on another node.
pub(crate) struct Found {
    pub(crate) client: Arc<ShardClient>,
    pub(super) voter: Voter,
    /// Its last change by its own count.
    last: u64,
}

impl Found {
    fn refuse<T>(&self, kind: Kind, why: &str) -> Result<T> {
        let what = format!("metadata: node {} {why}. Nothing was changed", self.client.node().0);
        Err(Error::new(kind, what))
    }
}

impl Log for Found {
    fn last(&self) -> u64 {
        self.last
    }

    fn after(&self, change: u64) -> Result<Vec<Vec<u8>>> {
        batches(&self.client.changes(change, LIMIT)?)
    }
}

/// A power cut may have taken the end of the tables in `own`, which have these epochs and this position: get more of it from
/// whoever has most. Answers whether there was some.
///
/// # Errors
/// `Busy` where one has more, and cannot give it now.
pub(crate) fn fetch(found: &[Found], own: &Path, (epochs, position): (&Epochs, u64)) -> Result<bool> {
    let end = |other: &Found| other.voter.epochs.position(other.last);
    let has_more = |other: &&Found| {
        let its = &other.voter.epochs;
        its.life <= epochs.life && !its.unfinished && its.covers(epochs) && end(other) > position
    };
    let Some(newest) = found.iter().filter(has_more).max_by_key(|other| end(other)) else { return Ok(false) };
    let its = &newest.voter.epochs;
    let fetch = || {
        if newest.after(position.wrapping_add_signed(-its.offset))?.is_empty() {
            return Ok(false);
        }
        let mut tables = CopiedTables::open_as(&options(), own)?;
        let last = tables.last();
        catch_up(&mut tables, (epochs, last), newest, its).map(|_| true)
    };
    fetch().or_else(|e: Error| {
        let why = format!("has changes that are missing here ({e}): if it stays so, type kos recover there");
        newest.refuse(Kind::Busy, &why)
    })
}

/// Ask all at once what they have; who does not answer has nothing.
pub(crate) fn look(nodes: &[Arc<ShardClient>]) -> Vec<Found> {
    let look = |client: &Arc<ShardClient>| {
        let state = client.tables(0, TablesRequest::Look, b"", LIMIT).ok()?;
        let epochs = Epochs::of_text(&state.note).ok()?;
        let voter = Voter { epochs, promise: state.promise };
        Some(Found { client: Arc::clone(client), voter, last: state.last })
    };
    thread::scope(|scope| {
        let asked: Vec<_> = nodes.iter().map(|node| scope.spawn(move || look(node))).collect();
        asked.into_iter().filter_map(|asked| asked.join().ok()?).collect()
    })
}

/// Copies on other nodes as a start has them.
#[derive(Default)]
pub(crate) struct Resumed {
    /// Those that are as new as the tables.
    pub(crate) replicas: Vec<(Replica, i64)>,
    pub(crate) witnesses: Vec<Witness>,
}

/// Have others agree to this first node, whose tables are in `own`, and go on with copies that are as new as `newest` or can
/// be brought up to it.
///
/// # Errors
/// `Stale` where another machine leads; `Io` where one has a newer copy than this; `Busy` where too few answer.
pub(crate) fn resume(
    found: Vec<Found>,
    (own, newest): (&Path, &DB),
    epochs: &mut Epochs,
    recovery: Option<Recovery>,
) -> Result<Resumed> {
    if found.is_empty() && epochs.is_alone() {
        return Ok(Resumed::default());
    }
    let voters: Vec<Voter> = found.iter().map(|other| other.voter.clone()).collect();
    let begun = election::begin(epochs, &voters, recovery).or_else(|(at, refusal)| match refusal {
        Refusal::Over => found[at].refuse(Kind::Stale, OVER),
        Refusal::Newer => found[at].refuse(Kind::Io, "has a newer copy: type kos recover on its machine"),
    })?;
    *epochs = begun.epochs;
    if let Some(life) = begun.vote {
        let others: Vec<_> = found.iter().map(|other| Arc::clone(&other.client)).collect();
        let is_enough =
            |there: &[u16]| epochs.may_take_over(there) || recovery.is_none() && epochs.may_lead(there);
        if !agree(&others, life, epochs, false, is_enough)? {
            return Err(Error::new(Kind::Busy, ALONE));
        }
        epochs.life = life;
    }
    epochs.write(own)?;
    let mut resumed = Resumed::default();
    for Found { client, voter: Voter { epochs: other, .. }, last } in found {
        let witness = Witness { node: client.node(), client: Arc::clone(&client) };
        if other.unfinished || other.all != epochs.all {
            resumed.witnesses.push(witness);
            continue;
        }
        let mut far = FarTables::new(client, epochs.life, Arc::new(Mutex::new(last)));
        // It is told first whom it is to hear.
        let noted = far.note(&Epochs { life: epochs.life, ..other.clone() });
        match noted.and_then(|()| catch_up(&mut far, (&other, last), newest, epochs)) {
            Ok(Some(_)) => resumed.replicas.push((far.replica(true)?, other.offset)),
            Ok(None) => resumed.witnesses.push(witness),
            Err(e) => kos_types::log!("fabricd: {e}; its copy of the metadata is made anew"),
        }
    }
    Ok(resumed)
}

/// Whether enough of these nodes agree that somebody with a copy of these epochs has that number.
pub(crate) fn agree(
    nodes: &[Arc<ShardClient>],
    life: u64,
    epochs: &Epochs,
    know: bool,
    is_enough: impl Fn(&[u16]) -> bool,
) -> Result<bool> {
    let vote = TablesRequest::Vote { note: epochs.to_text()?, know };
    let votes = nodes.iter().map(|node| {
        let (id, node, vote) = (node.node(), Arc::clone(node), vote.clone());
        (id, move || node.tables(life, vote, b"", LIMIT).is_ok())
    });
    ask_until(vec![machine(life)], votes, is_enough)
}

/// Whether these nodes are enough with those that are `there`. They are asked at once, and one that is gone or hangs is not
/// waited for when the others are enough.
pub(crate) fn ask_until<A: FnOnce() -> bool + Send + 'static>(
    mut there: Vec<u16>,
    nodes: impl Iterator<Item = (NodeId, A)>,
    is_enough: impl Fn(&[u16]) -> bool,
) -> Result<bool> {
    let (answers, heard) = mpsc::channel();
    for (node, agrees) in nodes {
        let answers = answers.clone();
        // Nobody listens once it is decided.
        let ask = move || _ = answers.send(agrees().then_some(node.0));
        let asking = thread::Builder::new().name("vote".into()).spawn(ask);
        asking.map_err(|e| Error::io("metadata: thread", &e))?;
    }
    drop(answers);
    while !is_enough(&there) {
        let Ok(node) = heard.recv() else { return Ok(false) };
        there.extend(node);
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_come_as_they_were_sent() {
        let sent = [b"one".to_vec(), Vec::new(), vec![7; 300]];
        let data: Vec<u8> =
            sent.iter().flat_map(|batch| [&(batch.len() as u32).to_le_bytes()[..], batch].concat()).collect();
        assert_eq!(batches(&data).expect("batches"), sent);
        assert!(batches(&data[..data.len() - 1]).is_err());
    }
}
