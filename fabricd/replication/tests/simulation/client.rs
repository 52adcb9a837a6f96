//! The simulation's workload. Every machine runs clients that write numbered keys and read them back. A
//! client is active only while its machine believes that it is the leader.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use kos_replication::{LeaderHandle, Replica};
use kos_types::{Error, Kind, NodeId, Result, lock};
use rocksdb::{DB, WriteBatch};

use crate::oracle::{Invariant, Oracle};
use crate::rng::Rng;

const PAUSE: Duration = Duration::from_millis(25);
/// How often a waiting client checks whether its process has stopped.
const WAIT_SLICE: Duration = Duration::from_millis(100);

/// The state that the clients of all machines share.
#[derive(Default)]
pub(crate) struct Workload {
    pub(crate) oracle: Mutex<Oracle>,
    pub(crate) is_finished: AtomicBool,
    last_key: AtomicU64,
}

/// The state that the threads of one process share.
pub(crate) struct Server {
    pub(crate) node: NodeId,
    pub(crate) replica: Arc<Replica>,
    pub(crate) workload: Arc<Workload>,
    /// The term in which this replica believes that it is the leader.
    pub(crate) term: Mutex<Option<u64>>,
    pub(crate) is_stopped: AtomicBool,
    /// Lets only one read or write run at a time. A write reaches the database before the replication code
    /// learns of it. Without this lock, a read could see the write in between, and return it without waiting
    /// for it to be replicated.
    pub(crate) access: Mutex<()>,
}

fn value(key: u64) -> Vec<u8> {
    key.to_le_bytes().repeat(32)
}

/// Lists the workload's keys in a replica, each with whether its value is correct.
pub(crate) fn keys(db: &DB) -> std::result::Result<Vec<(u64, bool)>, rocksdb::Error> {
    let (mut records, mut keys) = (db.raw_iterator(), Vec::new());
    records.seek_to_first();
    while let Some((key, found)) = records.item() {
        keys.extend(key.try_into().ok().map(u64::from_be_bytes).map(|key| (key, found == value(key))));
        records.next();
    }
    records.status().map(|()| keys)
}

impl Server {
    /// Runs one client until the process stops.
    pub(crate) fn run_client(&self, seed: u64) {
        let (mut rng, mut read_in) = (Rng::new(seed), None);
        while !self.is_stopped.load(Ordering::SeqCst) && !self.workload.is_finished.load(Ordering::SeqCst) {
            let term = *lock(&self.term);
            if let Some(term) = term {
                // Errors are ignored, because a failed operation guarantees nothing. A separate check catches
                // a cluster in which all operations fail.
                if read_in != Some(term) || rng.one_in(10) {
                    read_in = self.read(term, rng.one_in(4)).is_ok().then_some(term);
                } else if self.write(term, rng.one_in(8)).is_err() {
                    read_in = None;
                }
            }
            thread::sleep(PAUSE);
        }
    }

    fn write(&self, term: u64, on_disk: bool) -> Result<()> {
        let operation = lock(&self.workload.oracle).start(self.node, term);
        let (lead, key) =
            (self.replica.leader_handle(term), self.workload.last_key.fetch_add(1, Ordering::SeqCst));
        let mut batch = WriteBatch::default();
        batch.put(key.to_be_bytes(), value(key));
        {
            let (_exclusive, tables) = (lock(&self.access), lead.replica_db()?);
            lead.write(batch, |batch| {
                tables.db().write(batch).map_err(|e| Error::new(Kind::Io, e.to_string()))
            })?;
        }
        self.await_replication(&lead, on_disk)?;
        lock(&self.workload.oracle).wrote(operation, key, on_disk);
        Ok(())
    }

    fn read(&self, term: u64, on_disk: bool) -> Result<()> {
        let operation = lock(&self.workload.oracle).start(self.node, term);
        let keys = {
            let _exclusive = lock(&self.access);
            self.keys()?
        };
        self.await_replication(&self.replica.leader_handle(term), on_disk)?;
        lock(&self.workload.oracle).read(operation, &keys.into_iter().collect(), on_disk);
        Ok(())
    }

    fn await_replication(&self, lead: &LeaderHandle, on_disk: bool) -> Result<()> {
        loop {
            match lead.await_replication(on_disk, WAIT_SLICE) {
                Err(e) if e.kind() == Kind::TimedOut && !self.is_stopped.load(Ordering::SeqCst) => {}
                settled => return settled,
            }
        }
    }

    /// Reads the local replica, and marks it as damaged if the read finds corruption.
    pub(crate) fn keys(&self) -> Result<Vec<u64>> {
        let tables = self.replica.replica_db()?;
        let found = keys(tables.db()).inspect_err(|e| tables.note_error(e));
        let found = found.map_err(|e| Error::new(Kind::Io, e.to_string()))?;
        if let Some((key, _)) = found.iter().find(|(_, is_correct)| !is_correct) {
            let details = format!("key {key} has a wrong value on {:?}", self.node);
            lock(&self.workload.oracle).report(Invariant::MembersWork, details);
        }
        Ok(found.into_iter().map(|(key, _)| key).collect())
    }
}
