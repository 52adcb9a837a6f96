//! Keeps copies of the metadata on nodes of other machines, so that it survives the first one.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_rpc::{Identity, Member, ShardClient, TablesRequest, site};
use kos_types::{Error, Kind, NodeId, Result, patience};

use crate::committer::NodeState;
use crate::metadata::db::Db;
use crate::sync::thread::{Stop, Worker};

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(1);
/// Between two words to a node with a copy: where it hears none for some seconds another one may lead.
const WORDS: Duration = Duration::from_millis(500);
/// Between two tries where a copy could not be made.
const RETRY: Duration = Duration::from_secs(10);
/// For a node to take what else is to be there.
const LIMIT: Duration = Duration::from_secs(5);

/// How many copies there are to be with so many nodes on other machines: any two of five may go, or one of three.
const fn wanted(others: usize) -> usize {
    match others {
        0..=2 => others,
        3 => 2,
        _ => 4,
    }
}

/// Nodes on other disks than this state directory.
fn far<'a>(state: &Path, members: &'a [Member]) -> impl Iterator<Item = &'a Member> + use<'a> {
    let device = |dir: &Path| fs::metadata(dir).map(|dir| dir.dev()).ok();
    let own = device(state);
    members.iter().filter(move |member| member.state.as_deref().is_none_or(|state| device(state) != own))
}

/// Those that may have copies.
pub(crate) fn candidates(state: &Path, members: &[Member]) -> Result<Vec<Arc<ShardClient>>> {
    let mut far = far(state, members).peekable();
    if far.peek().is_none() {
        return Ok(Vec::new());
    }
    let identity = Identity::of(state)?;
    far.map(|member| ShardClient::new(NodeId(member.id), member.addr, &identity).map(Arc::new)).collect()
}

/// The worker, where there are such nodes.
pub(crate) fn start(
    node: &Arc<NodeState>,
    state: &Path,
    others: &[Arc<ShardClient>],
) -> Result<Option<Worker>> {
    if others.is_empty() {
        return Ok(None);
    }
    let copying = Copying {
        node: Arc::clone(node),
        state: state.to_owned(),
        others: others.to_vec(),
        told: BTreeMap::new(),
    };
    Worker::start("metadata-far", move |stop| copying.run(stop)).map(Some)
}

/// Others, which tell each node with a copy that the first one lives, also while that starts: else one takes its place.
pub(crate) fn live(db: &Arc<Db>, others: &[Arc<ShardClient>]) -> Result<Vec<Worker>> {
    let tell = |client: &Arc<ShardClient>| {
        let (db, client) = (Arc::clone(db), Arc::clone(client));
        Worker::start("metadata-lives", move |stop| {
            while stop.sleep(WORDS) {
                let (has, sent) =
                    (db.copies().contains(&PathBuf::from(client.node().name())), Instant::now());
                match has.then(|| client.tables(db.life(), TablesRequest::Live, b"", LIMIT)) {
                    Some(Ok(_)) => db.heard_by(client.node(), sent),
                    Some(Err(e)) if e.kind() == Kind::NotPermitted => db.end_lead(),
                    // One that fails is gone on without at the next change.
                    _ => {}
                }
            }
        })
    };
    others.iter().map(tell).collect()
}

struct Copying {
    node: Arc<NodeState>,
    state: PathBuf,
    others: Vec<Arc<ShardClient>>,
    /// What else each node with a copy has been given.
    told: BTreeMap<NodeId, Vec<u8>>,
}

impl Copying {
    fn run(mut self, stop: &Stop) {
        let mut tried = None::<Instant>;
        while stop.sleep(PERIOD) {
            let is_early = tried.is_some_and(|tried| tried.elapsed() < patience(RETRY));
            if !self.node.metadata.is_serving() || (is_early && !self.node.db.is_cut_off()) {
                continue;
            }
            tried = None;
            if let Err(e) = self.look(stop) {
                if e.kind() == Kind::NotPermitted {
                    self.node.db.end_lead();
                }
                kos_types::log!("fabricd: cannot create a metadata mirror: {e}; retrying");
                tried = Some(Instant::now());
            }
        }
    }

    /// Who has a copy, and who might have one.
    fn nodes(&self) -> (Vec<Arc<ShardClient>>, Vec<Arc<ShardClient>>) {
        let whole = self.node.db.copies();
        let has = |client: &Arc<ShardClient>| whole.contains(&PathBuf::from(client.node().name()));
        self.others.iter().cloned().partition(has)
    }

    fn look(&mut self, stop: &Stop) -> Result<()> {
        let (there, mut missing) = self.nodes();
        for client in &there {
            let state = client.tables(0, TablesRequest::Look, b"", LIMIT);
            if state.is_ok_and(|state| state.ends) {
                self.node.db.part(client.node())?;
            }
        }
        self.tell(&there)?;
        let wanted = wanted(there.len() + missing.len()).saturating_sub(there.len());
        let nodes = &self.node.stripes.tiers().nodes;
        missing.retain(|client| nodes.find(client.node()).is_ok_and(|node| node.takes_shards()));
        for client in missing.into_iter().take(wanted) {
            let node = client.node();
            self.told.remove(&node);
            if self.node.db.copy_to_node(client, || stop.sleep(Duration::ZERO))? {
                self.tell(&self.nodes().0)?;
                self.node
                    .events
                    .add("metadata", &format!("node {} now has an up-to-date metadata replica", node.0));
            }
        }
        Ok(())
    }

    /// Give them what a first node has beside its tables.
    fn tell(&mut self, there: &[Arc<ShardClient>]) -> Result<()> {
        let site =
            site::pack(&self.state).map_err(|e: io::Error| Error::io("metadata: what belongs to it", &e))?;
        let life = self.node.db.life();
        for client in there {
            if self.told.get(&client.node()) != Some(&site) {
                client.tables(life, TablesRequest::Site, &site, LIMIT)?;
                self.told.insert(client.node(), site.clone());
            }
        }
        Ok(())
    }
}
