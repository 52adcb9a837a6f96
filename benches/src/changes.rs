//! Measures the leader's metadata throughput under concurrent callers, without a mount, both unreplicated and
//! with replicas on two other nodes. All nodes run in this process and store their data on tmpfs.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use fabricd::{Node, Options, ShardStore};
use kos_rpc::{Authority, Cluster, Identity, Member};
use kos_types::{Cred, Fabric as _, FileKind, NodeId, Op, ROOT};

use crate::{ROUNDS, cpu_of, is_wanted};

/// The number of files created per round.
const FILES: usize = 16_000;

fn options(state: &Path, cluster: Cluster) -> Options {
    Options { state: vec![state.to_owned()], ram_bytes: 0, resumes: false, accepts_loss: false, cluster }
}

/// Starts two nodes that hold metadata replicas for the leader, whose data directory is the second argument.
fn others(root: &Path, first: &Path) -> (Vec<ShardStore>, Cluster) {
    let authority = Authority::of(first).expect("an authority");
    authority.admit(NodeId::FIRST, first).expect("a certificate");
    let begin = |id: u16| {
        let state = root.join(id.to_string());
        authority.admit(NodeId(id), &state).expect("a certificate");
        let mut store = ShardStore::open(&options(&state, Cluster::default())).expect("a node");
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("an address");
        store.serve(listener, &Identity::of(&state).expect("a certificate")).expect("serves");
        (store, Member { id, addr, state: None })
    };
    let (stores, members) = [2, 3].map(begin).into_iter().unzip();
    let cluster = Cluster { members, ..Cluster::default() };
    cluster.write(first).expect("writes");
    (stores, cluster)
}

fn create(name: String) -> Op {
    let (name, cred) = (name.into_bytes(), Cred { uid: 0, gid: 0 });
    let kind = FileKind::File;
    Op::Create { parent: ROOT, name, kind, mode: 0o600, umask: 0, cred, rdev: 0, target: Vec::new() }
}

/// Creates files from `callers` threads. Returns the best round's files per second and CPU microseconds per
/// file.
fn measure(node: &Node, callers: usize) -> (f64, f64) {
    let round = |round: usize| {
        let cpu = || cpu_of(std::process::id());
        let (start, before) = (Instant::now(), cpu());
        thread::scope(|scope| {
            for caller in 0..callers {
                let make = move |nth| {
                    drop(node.propose(create(format!("{callers}-{round}-{caller}-{nth}"))).expect("a file"))
                };
                scope.spawn(move || (0..FILES / callers).for_each(make));
            }
        });
        let made = FILES as f64;
        (made / start.elapsed().as_secs_f64(), (cpu() - before) / made * 1e6)
    };
    (0..ROUNDS).map(round).max_by(|one, other| one.0.total_cmp(&other.0)).unwrap_or_default()
}

pub(crate) fn table() {
    if !is_wanted("changes") {
        return;
    }
    println!("\n### Files made without a mount\n");
    println!("| metadata on | callers | /s | CPU, us |\n|---|---|---|---|");
    for copies in [false, true] {
        let root = tempfile::tempdir_in("/dev/shm").expect("tmpfs at /dev/shm");
        let first = root.path().join("1");
        let (stores, cluster) =
            if copies { others(root.path(), &first) } else { (Vec::new(), Cluster::default()) };
        let node = Arc::new(Node::open(&options(&first, cluster)).expect("a node"));
        if copies {
            node.metadata().serves();
            kos_tests::wait_for_copies(&first);
        }
        for callers in [1, 8, 64] {
            let (rate, cpu) = measure(&node, callers);
            println!(
                "| {} | {callers} | {rate:.0} | {cpu:.0} |",
                if copies { "three nodes" } else { "one node" }
            );
        }
        Arc::into_inner(node).expect("the only one").close().expect("close");
        stores.into_iter().for_each(|store| store.close().expect("close"));
    }
}
