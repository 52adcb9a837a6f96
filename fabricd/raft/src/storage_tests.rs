//! Tests of the log and the state machine on disk.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::channel;

use kos_types::state_files::RAFT_STATE_FILE;
use openraft::storage::RaftLogStorage as _;
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{RaftLogReader as _, StorageError};
use tokio::runtime::{Builder, Runtime};

use crate::log::{PersistentState, RaftLog};
use crate::messages::{Types, Vote};
use crate::state::{ClusterStateMachine, SharedClusterState};

/// Builds each store in a new subdirectory.
struct Stores<'a>(&'a Path, AtomicU32);

impl StoreBuilder<Types, RaftLog, ClusterStateMachine> for Stores<'_> {
    async fn build(&self) -> Result<((), RaftLog, ClusterStateMachine), StorageError<Types>> {
        let log =
            RaftLog::open(&self.0.join(self.1.fetch_add(1, Ordering::Relaxed).to_string())).expect("a log");
        let state = ClusterStateMachine::open(log.clone(), SharedClusterState::default(), channel().0)
            .expect("a state machine");
        Ok(((), log, state))
    }
}

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_time().build().expect("a runtime")
}

#[test]
fn storage_passes_the_openraft_suite() {
    let dir = tempfile::tempdir().expect("a directory");
    runtime()
        .block_on(Box::pin(Suite::test_all(Stores(dir.path(), AtomicU32::new(0)))))
        .expect("all cases pass");
}

#[test]
fn vote_that_was_only_read_becomes_durable_at_startup() {
    let (dir, vote) = (tempfile::tempdir().expect("a directory"), Vote::new(6, 2));
    RaftLog::open_durably(dir.path()).expect("a log");
    assert!(!dir.path().join(RAFT_STATE_FILE).exists(), "a new node has no state");
    runtime().block_on(RaftLog::open(dir.path()).expect("a log").save_vote(&vote)).expect("saves");
    assert!(RaftLog::open_durably(dir.path()).expect("a log").is_durable(vote, None));
}

#[test]
fn flipped_bit_is_detected_or_harmless() {
    let (dir, runtime) = (tempfile::tempdir().expect("a directory"), runtime());
    let (path, vote) = (dir.path().join(RAFT_STATE_FILE), Vote::new(6, 2));
    runtime.block_on(RaftLog::open(dir.path()).expect("a log").save_vote(&vote)).expect("saves");
    let intact = fs::read(&path).expect("the file");
    let read = |bytes: &[u8]| {
        fs::write(&path, bytes).expect("writes");
        RaftLog::open(dir.path()).map(|mut log| runtime.block_on(log.read_vote()).expect("reads"))
    };
    assert_eq!(read(&intact).expect("intact"), Some(vote));
    // Imitate release 0.1.0: parse the file while ignoring its checksum, and write it back without a
    // checksum.
    let older: PersistentState = serde_json::from_slice(&intact).expect("the checksum is ignored");
    assert_eq!(read(&serde_json::to_vec(&older).expect("encodes")).expect("no checksum"), Some(vote));
    for bit in 0..8 * intact.len() {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        match read(&bytes) {
            Ok(found) => assert_eq!(found, Some(vote), "bit {bit}"),
            Err(e) => assert!(e.to_string().contains("raft.json is damaged"), "{e}"),
        }
    }
}
