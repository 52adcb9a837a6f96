//! Tests compaction passes that examine only the changed files.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

use kos_rpc::MemberList;
use kos_types::{
    Cred, ExtentPut, FileKind, Ino, Op, Origin, Policy, ROOT, RenameMode, Reply, StripeId, XattrMode, xattr,
};

use crate::committer::NodeState;
use crate::maintenance::compaction::CompactionPass;
use crate::sync::thread::Worker;
use crate::{MetadataServer, NodeOptions};

pub(super) const LEN: u64 = 10_000;

pub(super) fn open(dir: &Path) -> MetadataServer {
    let options = NodeOptions {
        data_dirs: vec![dir.to_owned()],
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster: MemberList::default(),
    };
    MetadataServer::open(&options).expect("opens")
}

pub(super) fn create(node: &NodeState, parent: Ino, name: u8, kind: FileKind) -> Ino {
    let cred = Cred { uid: 0, gid: 0 };
    match node.propose(Op::Create {
        parent,
        name: vec![name],
        kind,
        mode: 0o700,
        umask: 0,
        cred,
        rdev: 0,
        target: Vec::new(),
    }) {
        Ok(Reply::Attr(attr)) => attr.ino,
        other => panic!("{other:?}"),
    }
}

pub(super) fn write(node: &NodeState, ino: Ino, off: u64) -> StripeId {
    let stripe = node.write_stripe(Policy::default(), &[7; LEN as usize]).expect("writes");
    let commit = Op::Commit {
        ino,
        stripes: vec![(stripe, Policy::default(), LEN)],
        holes: Vec::new(),
        extents: vec![ExtentPut { off, len: LEN, stripe, at: 0 }],
        inline: Vec::new(),
        size_min: 0,
        mtime: None,
        may_exceed_quota: false,
    };
    node.commit(Origin::default(), commit).expect("commits");
    stripe
}

/// Runs a pass over the changed files. Returns the numbers of extents that it examined and rewrote.
fn compact(node: &Arc<NodeState>) -> (u64, u64) {
    let (own, (sender, receiver)) = (Arc::clone(node), mpsc::channel());
    let _worker = Worker::start("test", move |stop| {
        let pass = CompactionPass::new(&own, stop, u64::MAX, own.changed_files.take()).expect("prepares");
        assert_eq!(pass.run(), Ok(true));
        sender.send(pass.examined.get()).expect("sends");
    });
    let examined = receiver.recv().expect("the pass succeeds");
    // Forget the pass's own changes.
    node.changed_files.take();
    (examined, node.counters.compact_extents.swap(0, Ordering::Relaxed))
}

#[test]
fn a_pass_examines_only_what_has_changed() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = open(dir.path());
    let node = &server.state;
    let outer = create(node, ROOT, b'O', FileKind::Dir);
    let inner = create(node, outer, b'I', FileKind::Dir);
    let [merged, punched, shared, clone] = b"abcd".map(|name| create(node, ROOT, name, FileKind::File));
    for file in [merged, punched, shared, create(node, inner, b'e', FileKind::File)] {
        write(node, file, 0);
    }
    assert_eq!([compact(node), compact(node)], [(4, 0), (0, 0)]);

    write(node, merged, LEN);
    assert_eq!(compact(node), (2, 2));
    let after = |op| {
        node.propose(op).expect("commits");
        compact(node)
    };
    assert_eq!(after(Op::Punch { ino: punched, off: 100, len: LEN }), (1, 1));
    let small_part = Op::Clone { from: shared, from_off: 0, to: clone, to_off: 0, len: 100 };
    assert_eq!(after(small_part), (1, 0), "an unchanged file uses the rest of the stripe");
    let code =
        Op::SetXattr { ino: outer, name: xattr::EC.to_vec(), value: b"2+2".to_vec(), mode: XattrMode::Any };
    assert_eq!(after(code), (1, 1), "the file two levels below is recoded");
    let name = b"I".to_vec();
    let rename = Op::Rename {
        parent: outer,
        name: name.clone(),
        new_parent: ROOT,
        new_name: name,
        mode: RenameMode::NoReplace,
    };
    assert_eq!(after(rename), (1, 1), "the file inherits the default code again");
}
