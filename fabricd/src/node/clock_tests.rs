//! Tests that the server copes with times that a wrong clock has stored.

use kos_core::{keys, maintenance, read};
use kos_types::admin::AdminOp;
use kos_types::{FileKind, Op, ROOT};

use super::compaction_tests::{LEN, create, open, write};
use crate::clock;
use crate::maintenance::garbage;

const HOUR: i64 = 3600;

#[test]
fn maintenance_keeps_its_time_left_under_a_leader_with_a_later_clock() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = open(dir.path());
    let begin =
        AdminOp::BeginMaintenance { machine: "node-2".into(), secs: Some(3600), reason: String::new() };
    server.state.propose(Op::Admin(begin)).expect("commits");
    // Make the records look as if the previous leader's clock had been eight hours behind.
    let now = clock::read();
    let behind = kos_core::clock::ClockReading { wall_secs: now.wall_secs - 8 * HOUR, ..now };
    let update = kos_core::timers::follow(&*server.state.db, Some(now), behind).expect("reads");
    server.state.db.write(update.changes).expect("writes");
    assert!(!maintenance::windows(&*server.state.db).expect("reads")[0].is_open(now.wall_secs));
    drop(server);
    assert!(open(dir.path()).state.stripes.maintenance.contains("node-2"));
}

#[test]
fn garbage_dated_in_the_future_is_freed() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = open(dir.path());
    let node = &server.state;
    let ino = create(node, ROOT, b'a', FileKind::File);
    let id = write(node, ino, 0);
    let record = read::stripe(&*node.db, id).expect("reads").expect("a stripe").encode();
    node.propose(Op::Punch { ino, off: 0, len: LEN }).expect("commits");
    server.collect().expect("collects");
    let now = clock::read().wall_secs.cast_unsigned();
    node.db.write([(keys::garbage(2 * now, id), Some(record))]).expect("writes");
    garbage::collect_due(node, 0, now).expect("collects");
    assert_eq!(read::garbage(&*node.db, (0, u64::MAX), 1).expect("reads").len(), 0);
}
