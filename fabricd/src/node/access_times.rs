//! Stores the access times of the files that mounts have reported as read, in batches.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kos_core::read;
use kos_types::{Ino, Kind, Op, Result, Time, lock};

use super::MetadataServer;
use crate::committer::{NodeState, now};
use crate::sync::thread::Worker;

const PERIOD: Duration = Duration::from_secs(1);
/// The maximum number of files that wait for an update. A mount reports a further file again at its next open.
const PENDING_MAX: usize = 1 << 20;
/// The maximum number of files in one metadata change.
const BATCH_MAX: usize = 1024;

/// The files that were read, each with the time of its last report.
pub(super) type PendingAccesses = Arc<Mutex<HashMap<Ino, Time>>>;

impl MetadataServer {
    pub(crate) fn record_accesses(&self, files: impl Iterator<Item = Ino>) {
        let (mut pending, now) = (lock(&self.accesses), now());
        let room = PENDING_MAX - pending.len();
        pending.extend(files.take(room).map(|ino| (ino, now)));
    }
}

pub(super) fn start(state: Arc<NodeState>, pending: PendingAccesses) -> Result<Worker> {
    Worker::start("access-times", move |stop| {
        while stop.sleep(PERIOD) {
            let files = Vec::from_iter(std::mem::take(&mut *lock(&pending)));
            let mut batches = files.chunks(BATCH_MAX).take_while(|_| !stop.is_set());
            if let Err(e) = batches.try_for_each(|batch| store(&state, batch)) {
                kos_types::log!("fabricd: cannot update the access times of {} files: {e}", files.len());
            }
        }
    })
}

fn store(state: &NodeState, batch: &[(Ino, Time)]) -> Result<()> {
    let mut files = Vec::new();
    for &(ino, time) in batch.iter().filter(|(ino, _)| ino.view() == 0) {
        let attr = match read::inode(&*state.db, ino) {
            Err(e) if matches!(e.kind(), Kind::Stale | Kind::NotFound) => continue,
            inode => inode?.attr,
        };
        // The evictor stores the times of cache entries. A later change may have set the time deliberately.
        if attr.needs_access_time(time) && !attr.is_evictable() && attr.ctime <= time {
            files.push((ino, time));
        }
    }
    if files.is_empty() {
        return Ok(());
    }
    let inodes = files.iter().map(|&(ino, _)| ino).collect();
    state.propose(Op::SetAccessTimes { files })?;
    // No program waits for this change, so the mounts may drop their cached attributes after it.
    match state.cache_dirs.hooks.get().map_or(Ok(()), |hooks| hooks.recall(inodes)) {
        // The recall continues without a caller.
        Err(e) if e.kind() == Kind::TimedOut => Ok(()),
        recalled => recalled,
    }
}
