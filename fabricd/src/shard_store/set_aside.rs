//! Sets shards aside for `kos rescue`, and expires set-aside shards and replicas.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use kos_copies::set_aside::{self, Expiry};
use kos_rpc::{ShardHost as _, ShardName, site};
use kos_types::{Error, Kind, Result};
use rustix::fs::statvfs;

use super::Inner;
use crate::sync::thread::Worker;

/// The time between two checks for expired items.
const PERIOD: Duration = Duration::from_secs(10);
/// A disk is nearly full if less than a twentieth of it, and less than this, is free.
const FULL_BYTES: u64 = 10 << 30;

impl Inner {
    /// Copies shards into a segment file of their own, then frees them. Nothing is freed unless the copy is durable.
    pub(super) fn move_aside(&self, shards: &[ShardName]) -> Result<()> {
        let failed = |e: io::Error| Error::io("set shards aside", &e);
        if self.is_nearly_full().map_err(failed)? {
            return Err(Error::new(Kind::NoSpace, "set shards aside: the disk is nearly full"));
        }
        let dir = set_aside::shard_dir(&self.state.join(site::COPY)).map_err(failed)?;
        let Some(&(first, index)) = shards.first() else { return Ok(()) };
        let path = dir.join(format!("seg-{:014x}{index:02x}.kos", first.0));
        // A request that is repeated after a timeout must not truncate the earlier copy.
        let mut file = File::options().create(true).append(true).open(&path).map_err(failed)?;
        let end = file.metadata().map_err(failed)?.len();
        file.set_len(end.next_multiple_of(kos_types::limits::BLOCK_BYTES as u64)).map_err(failed)?;
        for &(id, index) in shards {
            let _nothing_moves = self.changing();
            let Some(spot) = self.shards.spot(id, index)? else { continue };
            let mut bytes = vec![0; spot.location.len as usize];
            self.shards.tiers.read(&spot, 0, &mut bytes)?;
            file.write_all(&bytes).map_err(failed)?;
        }
        file.sync_all().and_then(|()| File::open(&dir)?.sync_all()).map_err(failed)?;
        self.free(shards)
    }

    fn is_nearly_full(&self) -> io::Result<bool> {
        let disk = statvfs(&self.state)?;
        Ok(disk.f_bavail < disk.f_blocks / 20 && disk.f_bavail.saturating_mul(disk.f_frsize) < FULL_BYTES)
    }

    fn expire(&self) -> io::Result<()> {
        let dir = self.state.join(site::COPY);
        if !dir.exists() {
            return Ok(());
        }
        for item in set_aside::list(&dir)? {
            let (now, is_full, path) = (set_aside::now(), self.is_nearly_full()?, item.path.display());
            match item.expiry(now, is_full) {
                Expiry::Keep => {}
                Expiry::Warn => {
                    let when =
                        if is_full { "in a minute, because the disk is nearly full" } else { "in a day" };
                    self.events.add("set-aside", &format!("{path} will be deleted {when}; see kos rescue"));
                    item.mark_warned(now)?;
                }
                Expiry::Delete => {
                    fs::remove_dir_all(&item.path)?;
                    self.events.add("set-aside", &format!("{path} expired and was deleted"));
                }
            }
        }
        Ok(())
    }
}

pub(super) fn start(store: Arc<Inner>) -> Result<Worker> {
    Worker::start("set-aside", move |stop| {
        while stop.sleep(PERIOD) {
            if let Err(e) = store.expire() {
                kos_types::log!("fabricd: cannot expire set-aside data: {e}; retrying in {PERIOD:?}");
            }
        }
    })
}
