//! Tests that the changes in a batch succeed or fail individually.

use std::sync::Arc;

use fabricd::Sessions;
use kos_types::fabric::{Files as _, Stripes as _};
use kos_types::{
    Access, Cred, ExtentPut, Fabric, FileKind, Ino, Kind, Op, Policy, ROOT, Reply, Result, Source, StripeId,
    limits,
};

use crate::node;

pub(crate) fn create(name: &str) -> Op {
    let (name, cred) = (name.as_bytes().to_vec(), Cred { uid: 0, gid: 0 });
    let kind = FileKind::File;
    Op::Create { parent: ROOT, name, kind, mode: 0o600, umask: 0, cred, rdev: 0, target: Vec::new() }
}

pub(crate) fn ino(reply: Result<Reply>) -> Ino {
    match reply.expect("created") {
        Reply::Attr(attr) => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn commit(ino: Ino, stripes: &[(StripeId, u64)], at: u64, stripe: StripeId) -> Op {
    Op::Commit {
        ino,
        stripes: stripes.iter().map(|&(id, len)| (id, Policy::default(), len)).collect(),
        holes: Vec::new(),
        extents: vec![ExtentPut { off: 0, len: 100, stripe, at }],
        inline: Vec::new(),
        size_min: 0,
        mtime: None,
        may_exceed_quota: false,
    }
}

#[test]
fn batch_replies_are_in_order_and_changes_survive_restart() {
    let state = tempfile::tempdir().expect("temporary directory");
    let first = node(state.path());
    let count = 2 * limits::GROUP_MAX + 5;
    let names: Vec<String> = (0..count).map(|i| (i - i % 7 / 6).to_string()).collect();
    let replies = first.propose_all(names.iter().map(|name| create(name)).collect());
    assert_eq!(replies.len(), count);
    for (i, (name, reply)) in names.iter().zip(&replies).enumerate() {
        match reply {
            Ok(Reply::Attr(attr)) => assert_eq!(first.lookup(ROOT, name.as_bytes()), Ok(attr.clone())),
            other => {
                // Only every seventh create may fail, because it reuses the name of the previous create. The
                // duplicate name must be detected even if the two creates are in different group commits.
                assert_eq!(i % 7, 6, "{other:?}");
                assert_eq!(other.as_ref().map_err(kos_types::Error::kind), Err(Kind::Exists));
            }
        }
    }
    let entries = first.list(ROOT, 0, usize::MAX).expect("list");
    Arc::into_inner(first).expect("the only one").close().expect("close");
    assert_eq!(node(state.path()).list(ROOT, 0, usize::MAX).expect("list"), entries);
}

#[test]
fn stripe_committed_in_batch_is_visible_to_later_changes() {
    let state = tempfile::tempdir().expect("temporary directory");
    let node = node(state.path());
    let files: Vec<Ino> = ["a", "b"].map(|name| ino(node.propose(create(name)))).into();
    let data = [[1; 100], [2; 100]].concat();
    let id = node.write_stripe(Policy::default(), &data).expect("stripe");
    let unwritten = StripeId(id.0 + 1);
    let replies = node.propose_all(vec![
        commit(files[0], &[(unwritten, 200)], 0, unwritten),
        commit(files[0], &[(id, 200)], 0, id),
        commit(files[1], &[], 100, id),
        commit(Ino(1 << 40), &[], 0, id),
    ]);
    let kinds: Vec<_> = replies.iter().map(|reply| reply.as_ref().map(drop).map_err(|e| e.kind())).collect();
    assert_eq!(kinds, [Err(Kind::Stale), Ok(()), Ok(()), Err(Kind::Stale)]);
    for (file, byte) in files.into_iter().zip([1, 2]) {
        let map = node.extents(file, 0, 100).expect("extents");
        let Some(&Source::Stripe(stripe, at)) = map.extents.first().map(|extent| &extent.source) else {
            panic!("{map:?}")
        };
        let mut out = [0; 100];
        node.read_stripe(stripe, at, &mut out).expect("read");
        assert_eq!(out, [byte; 100]);
    }
}

#[test]
fn batched_reap_skips_open_files() {
    let state = tempfile::tempdir().expect("temporary directory");
    let node = node(state.path());
    let sessions = Sessions::new(Arc::clone(&node)).expect("hub");
    let session = sessions.embedded_session();
    let names = ["a", "b", "c"];
    let files = names.map(|name| ino(session.propose(create(name))));
    session.open(files[1], Access::Read).expect("open");
    for name in names {
        session.propose(Op::Unlink { parent: ROOT, name: name.as_bytes().to_vec() }).expect("unlink");
    }
    let replies = session.propose_all(files.map(|ino| Op::Reap { ino }).into());
    assert_eq!(replies, [Ok(Reply::Done), Ok(Reply::Done), Ok(Reply::Done)]);
    let exists = |ino| node.attr(ino).is_ok();
    assert_eq!(files.map(exists), [false, true, false]);
    session.close(files[1], Access::Read);
    assert_eq!(files.map(exists), [false, false, false]);
}
