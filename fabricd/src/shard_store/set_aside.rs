//! Sets shards aside: takes them out of use, but keeps a copy that `kos rescue` can read. Also starts the
//! worker that deletes set-aside shards and metadata replicas when they expire.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;

use kos_replication::set_aside::{self, SpaceLevel};
use kos_rpc::{ShardName, ShardStore as _, cluster_files};
use kos_types::{Error, Kind, Result};

use super::ShardNodeState;
use crate::maintenance::set_aside::{expire_in, space};
use crate::sync::thread::Worker;

impl ShardNodeState {
    /// Takes shards out of use, but keeps them for `kos rescue`. The shards are copied into a separate
    /// segment file, and the originals are freed once that file is durable.
    ///
    /// If a shard cannot be read, it stays in place. The other shards are still moved, and the read error is
    /// returned at the end.
    pub(super) fn move_aside(&self, shards: &[ShardName]) -> Result<()> {
        let failed = |e: io::Error| Error::io("set shards aside", &e);
        if space(&self.state).map_err(failed)? != SpaceLevel::Enough {
            return Err(Error::new(Kind::NoSpace, "set shards aside: the disk is nearly full"));
        }
        let dir = set_aside::shard_dir(&self.state.join(cluster_files::REPLICA_DIR)).map_err(failed)?;
        let Some(&(first, index)) = shards.first() else { return Ok(()) };
        let path = dir.join(format!("seg-{:014x}{index:02x}.kos", first.0));
        // Append instead of truncating. If this request is a retry after a timeout, the file may already hold
        // shards from the first attempt.
        let mut file = File::options().create(true).append(true).open(&path).map_err(failed)?;
        let end = file.metadata().map_err(failed)?.len();
        file.set_len(end.next_multiple_of(kos_types::limits::BLOCK_BYTES as u64)).map_err(failed)?;
        let (mut copied, mut unreadable) = (Vec::new(), None);
        for &(id, index) in shards {
            let _move_guard = self.move_lock();
            let Some(location) = self.shards.locate(id, index)? else { continue };
            let mut bytes = vec![0; location.location.len as usize];
            if let Err(e) = self.shards.tiers.read(&location, 0, &mut bytes) {
                unreadable =
                    Some(Error::new(Kind::Io, format!("cannot read shard {index} of stripe {}: {e}", id.0)));
                continue;
            }
            file.write_all(&bytes).map_err(failed)?;
            copied.push((id, index));
        }
        file.sync_all().and_then(|()| File::open(&dir)?.sync_all()).map_err(failed)?;
        self.free(&copied)?;
        unreadable.map_or(Ok(()), Err)
    }
}

pub(super) fn start(store: &ShardNodeState) -> Result<Worker> {
    expire_in(
        vec![store.state.clone(), store.state.join(cluster_files::REPLICA_DIR)],
        Arc::clone(&store.events),
    )
}
