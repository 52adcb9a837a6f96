//! Tests that a remote mount sends its clock reading with each request. The leader compares the readings with
//! its own clock to detect that the leader's machine was paused.

use std::sync::{Arc, Mutex};

use kos_types::fabric::Files as _;
use kos_types::{Fabric as _, Op, ROOT, SetAttr, lock};
use rustix::time::{ClockId, clock_gettime};

use crate::node;
use crate::remote_client::with_remote_client;

fn now() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec.unsigned_abs() * 1_000_000 + time.tv_nsec.unsigned_abs() / 1000
}

#[test]
fn reads_and_changes_carry_the_clients_clock() {
    let dir = tempfile::tempdir().expect("a directory");
    let (state, clocks) = (dir.path().join("leader"), Arc::new(Mutex::new(Vec::new())));
    let recorded = Arc::clone(&clocks);
    let record = move |clock| lock(&recorded).push(clock);
    with_remote_client(node(&state), &state, record, |client| {
        let before = now();
        client.attr(ROOT).expect("reads");
        let set = SetAttr { mode: Some(0o700), ..SetAttr::default() };
        client.propose(Op::SetAttr { ino: ROOT, set }).expect("changes");
        let (after, clocks) = (now(), lock(&clocks).clone());
        let [read, change] = clocks[..] else { panic!("one clock for each request: {clocks:?}") };
        assert!(read.client == change.client && read.client != 0, "{clocks:?}");
        assert!([before, read.sent, change.sent, after].is_sorted(), "{before} {clocks:?} {after}");
    });
}
