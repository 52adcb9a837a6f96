//! Measures a standalone node's metadata throughput under concurrent callers, without a mount. The node runs
//! in this process and stores its data on tmpfs.

use std::path::Path;
use std::thread;
use std::time::Instant;

use fabricd::{MetadataServer, NodeOptions};
use kos_rpc::MemberList;
use kos_types::{Cred, Fabric as _, FileKind, Op, ROOT};

use crate::{ROUNDS, cpu_seconds, is_selected};

/// The number of files created per round.
const FILES: usize = 16_000;

fn options(state: &Path, cluster: MemberList) -> NodeOptions {
    NodeOptions {
        data_dirs: vec![state.to_owned()],
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster,
    }
}

fn create(name: String) -> Op {
    let (name, cred) = (name.into_bytes(), Cred { uid: 0, gid: 0 });
    let kind = FileKind::File;
    Op::Create { parent: ROOT, name, kind, mode: 0o600, umask: 0, cred, rdev: 0, target: Vec::new() }
}

/// Creates files concurrently. `callers` is the number of threads. Returns the result of the best round, as
/// `(files per second, CPU microseconds per file)`.
fn measure(node: &MetadataServer, callers: usize) -> (f64, f64) {
    let round = |round: usize| {
        let cpu = || cpu_seconds(std::process::id());
        let (start, before) = (Instant::now(), cpu());
        thread::scope(|scope| {
            for caller in 0..callers {
                let make = move |nth| {
                    drop(node.propose(create(format!("{callers}-{round}-{caller}-{nth}"))).expect("a file"))
                };
                scope.spawn(move || (0..FILES / callers).for_each(make));
            }
        });
        let created = FILES as f64;
        (created / start.elapsed().as_secs_f64(), (cpu() - before) / created * 1e6)
    };
    (0..ROUNDS).map(round).max_by(|one, other| one.0.total_cmp(&other.0)).unwrap_or_default()
}

pub(crate) fn table() {
    if !is_selected("changes") {
        return;
    }
    println!("\n### Files made without a mount\n");
    println!("| callers | /s | CPU, us |\n|---|---|---|");
    let root = tempfile::tempdir_in("/dev/shm").expect("tmpfs at /dev/shm");
    let node = MetadataServer::open(&options(root.path(), MemberList::default())).expect("a node");
    for callers in [1, 8, 64] {
        let (rate, cpu) = measure(&node, callers);
        println!("| {callers} | {rate:.0} | {cpu:.0} |");
    }
    node.close().expect("close");
}
