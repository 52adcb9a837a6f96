//! Tests that large changes reach the metadata store in batches of a limited size.

use kos_core::{backlog, keys, read};
use kos_rpc::MemberList;
use kos_types::{Cred, FileKind, Ino, Op, Origin, ROOT, Reply, SetAttr, SetSize};

use crate::committer::NodeState;
use crate::{MetadataServer, NodeOptions};

fn open(dir: &tempfile::TempDir) -> MetadataServer {
    let options = NodeOptions {
        data_dirs: vec![dir.path().to_owned()],
        ram_bytes: 0,
        resumes: false,
        accepts_loss: false,
        cluster: MemberList::default(),
    };
    MetadataServer::open(&options).expect("opens")
}

fn create(node: &NodeState) -> Ino {
    let (name, cred, kind) = (b"file".to_vec(), Cred { uid: 0, gid: 0 }, FileKind::File);
    match node.propose(Op::Create {
        parent: ROOT,
        name,
        kind,
        mode: 0o600,
        umask: 0,
        cred,
        rdev: 0,
        target: Vec::new(),
    }) {
        Ok(Reply::Attr(attr)) => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn write(ino: Ino, inline: Vec<(u64, Vec<u8>)>) -> (Origin, Op) {
    let (stripes, holes, extents) = Default::default();
    let op = Op::Commit {
        ino,
        stripes,
        holes,
        extents,
        inline,
        size_min: 0,
        mtime: None,
        may_exceed_quota: false,
    };
    (Origin::default(), op)
}

#[test]
fn large_group_is_written_in_several_batches() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = open(&dir);
    let ino = create(&server.state);
    let writes = (0..40).map(|number| write(ino, vec![(number << 17, vec![7; 1 << 17])]));
    assert!(server.state.commit_all(writes.collect()).iter().all(Result::is_ok));
    let log = rocksdb::DB::open_for_read_only(&rocksdb::Options::default(), server.state.db.dir(), false)
        .expect("opens");
    let sizes: Vec<_> =
        log.get_updates_since(1).expect("reads").flatten().map(|(_, batch)| batch.size_in_bytes()).collect();
    assert!(sizes.iter().sum::<usize>() > 5 << 20 && sizes.iter().all(|size| *size < 5 << 18), "{sizes:?}");
}

#[test]
fn truncation_returns_when_its_extents_are_gone() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = open(&dir);
    let (node, ino) = (&server.state, create(&server.state));
    let (origin, op) = write(ino, (0..20_000).map(|number| (number * 8192, vec![7])).collect());
    node.commit(origin, op).expect("writes");
    let set = SetAttr { size: Some(SetSize { size: 1 }), ..SetAttr::default() };
    let reply = node.commit(origin, Op::SetAttr { ino, set });
    assert!(matches!(&reply, Ok(Reply::Attr(attr)) if (attr.size, attr.bytes) == (1, 1)), "{reply:?}");
    assert_eq!(backlog::has_work(&*node.db, keys::BACKLOG), Ok(false));
    assert_eq!(read::starting(&*node.db, ino, 1, u64::MAX, 1), Ok(Vec::new()));
}
