//! Tests of reserved inode numbers and deferred creates.

use kos_types::limits::RESERVED_INODES;
use kos_types::{Cred, DeferredCreate, FileKind, Ino, Kind, Op, ROOT, Reply, Time};

use crate::fs::Fs;

fn create(name: &str, ino: u64) -> DeferredCreate {
    let (owner, time) = (Cred { uid: 7, gid: 8 }, Time::default());
    DeferredCreate {
        parent: ROOT,
        name: name.into(),
        ino: Ino(ino),
        mode: 0o644,
        owner,
        time,
        repeats: None,
        is_dir: false,
    }
}

#[test]
fn deferred_create_replaces_neither_a_name_nor_an_inode() {
    let mut fs = Fs::new();
    let first = fs.run(Op::ReserveInodes).and_then(Reply::into_batch).expect("reserve");
    let other = fs.create(ROOT, "other", FileKind::File).0;
    assert!(other >= first + RESERVED_INODES);
    let mut run = |name, ino| fs.run(Op::CreateDeferred(create(name, ino))).err().map(|e| e.kind());
    assert_eq!([3, other, other + 1].map(|ino| run("new", ino)), [Some(Kind::Invalid); 3]);
    assert_eq!([run("other", first), run("new", first)], [Some(Kind::Exists), None]);
}

#[test]
fn repeated_create_counts_as_applied_in_its_original_session() {
    let mut fs = Fs::new();
    let (session, epoch) = fs.run(Op::OpenSession).and_then(Reply::into_session).expect("session");
    let first = fs.run(Op::ReserveInodes).and_then(Reply::into_batch).expect("reserve");
    fs.run(Op::FenceSession { session }).expect("fence");
    let outcome = |fs: &Fs| kos_core::outcome_of_fenced(&fs.tables, (session, epoch), 5).expect("outcome");
    assert_eq!(outcome(&fs), None);
    let reply =
        fs.run(Op::CreateDeferred(DeferredCreate { repeats: Some((session, 5)), ..create("new", first) }));
    assert_eq!(outcome(&fs), Some(reply.expect("create")));
}
