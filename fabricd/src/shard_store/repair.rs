//! Verifies and rebuilds shards and packs small stripes when the leader asks. The data comes directly from other
//! nodes. The leader chooses the sources, and afterwards syncs the new shards and records them in the metadata.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_code::compress::Layout;
use kos_code::shard::{self, HEADER_BYTES, ShardHeader};
use kos_code::stripe;
use kos_rpc::{Identity, PackedPart, RepairReport, RepairTask, ShardClient, ShardIo, ShardName, ShardSource};
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Error, Geometry, Kind, NodeId, Policy, Result, StripeId, lock};

use crate::local::reader::ShardReader as _;
use crate::local::shards::Shards;

/// The timeout for one read from another node. The read can wait behind those of the other rebuilds.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of sources of a rebuild. No stripe has more shards.
const SOURCES_MAX: usize = 20;
/// The maximum number of nodes to which connections stay open.
const CLIENTS_MAX: usize = 64;
/// A node counts as busy for this long after a mount's request.
const BUSY_AFTER_REQUEST: Duration = Duration::from_secs(2);

pub(super) struct NodeRepairs {
    /// The data directory, which holds this node's certificate.
    state: PathBuf,
    clients: Mutex<BTreeMap<NodeId, Arc<ShardClient>>>,
    started: Instant,
    /// The node counts as busy until this many milliseconds after `started`.
    busy_until_ms: AtomicU64,
}

impl NodeRepairs {
    pub(super) fn new(state: PathBuf) -> Self {
        Self { state, clients: Mutex::default(), started: Instant::now(), busy_until_ms: AtomicU64::new(0) }
    }

    pub(super) fn note_mount_request(&self) {
        let until = self.started.elapsed() + BUSY_AFTER_REQUEST;
        self.busy_until_ms.store(until.as_millis() as u64, Ordering::Relaxed);
    }

    fn serves_mounts(&self) -> bool {
        self.started.elapsed() < Duration::from_millis(self.busy_until_ms.load(Ordering::Relaxed))
    }

    pub(super) fn run(
        &self,
        task: RepairTask,
        shards: &Shards,
        store: &impl ShardIo,
    ) -> Result<RepairReport> {
        let shard_bytes = match task {
            RepairTask::Verify((id, index)) => shards.check(id, index)?,
            RepairTask::Rebuild { shard, class, pin, sources } => {
                // After a failure, connect again, because this node's certificate may have been renewed.
                let fetched = self.fetch(shard.0, &sources).inspect_err(|_| lock(&self.clients).clear())?;
                let bytes = recreate(shard, fetched)?;
                store.put(shard, (class, pin), &bytes)?;
                bytes.len() as u64
            }
            RepairTask::Pack { stripe, policy, parts, targets } => self
                .join(&parts)
                .and_then(|data| self.send(stripe, policy, &data, &targets))
                .inspect_err(|_| lock(&self.clients).clear())?,
        };
        Ok(RepairReport { shard_bytes, serves_mounts: self.serves_mounts() })
    }

    /// Returns the verified data of the parts, one after another.
    fn join(&self, parts: &[PackedPart]) -> Result<Vec<u8>> {
        let mut data = Vec::new();
        for part in parts {
            let start = data.len();
            if part.len > (STRIPE_BYTES_MAX - start) as u64 {
                return Err(Error::new(Kind::Invalid, "pack: the parts do not fit into a stripe"));
            }
            let (geometry, layout, mut payloads) = by_index(self.fetch(part.stripe, &part.sources)?)?;
            if payloads.iter().take(geometry.k()).any(Option::is_none) {
                stripe::reconstruct(geometry, &mut payloads)?;
            }
            data.resize(start + part.len as usize, 0);
            stripe::read(geometry, &layout, &payloads, part.at as usize, &mut data[start..])?;
        }
        Ok(data)
    }

    /// Encodes a stripe and stores its shards on the targets. Returns the stored size of one shard.
    fn send(&self, id: StripeId, policy: Policy, data: &[u8], targets: &[ShardSource]) -> Result<u64> {
        let ((coded, layout), mut scratch) = (stripe::pack(policy, data), Vec::new());
        let shards = stripe::encode_framed(id, policy.geometry, &layout, &coded, &mut scratch)?;
        if !targets.iter().map(|target| usize::from(target.index)).eq(0..shards.len()) {
            return Err(Error::new(Kind::Invalid, "pack: the targets do not match the shards"));
        }
        let put = |(target, shard): (&ShardSource, &stripe::FramedShard<'_>)| {
            let parts = [&shard.header, shard.payload, &shard.table];
            self.client(target)?.put((id, target.index), (policy.class, policy.pin), &parts, READ_TIMEOUT)
        };
        // Wait for every response, so that no shard arrives after the leader has discarded a failed stripe.
        let requests: Vec<_> = targets.iter().zip(&shards).map(put).collect();
        let responses: Vec<_> = requests.into_iter().map(|request| request?.done()).collect();
        responses.into_iter().collect::<Result<()>>()?;
        Ok(shard::stored_len(stripe::shard_len(policy.geometry, coded.len())) as u64)
    }

    /// Reads shards from their nodes, and returns their headers and verified payloads.
    fn fetch(&self, id: StripeId, sources: &[ShardSource]) -> Result<Vec<(ShardHeader, Vec<u8>)>> {
        if sources.len() > SOURCES_MAX {
            return Err(Error::new(Kind::Invalid, "rebuild: too many sources"));
        }
        // Ask all sources before waiting for any, so that their disks and links work in parallel.
        let (mut headers, mut requests) = (Vec::new(), Vec::new());
        for source in sources {
            let (client, name) = (self.client(source)?, (id, source.index));
            headers.push((client.read(name, 0, HEADER_BYTES, READ_TIMEOUT)?, client, name));
        }
        for (request, client, name) in headers {
            let mut block = [0; HEADER_BYTES];
            request.bytes(&mut block)?;
            let header = shard::decode_header(&block)?;
            if (header.stripe, header.index) != name {
                return Err(Error::new(Kind::Io, "shard header: belongs to another shard"));
            }
            requests.push((
                client.read(name, HEADER_BYTES as u64, header.payload_len as usize, READ_TIMEOUT)?,
                header,
            ));
        }
        let mut fetched = Vec::new();
        for (request, header) in requests {
            let mut payload = vec![0; header.payload_len as usize];
            request.bytes(&mut payload)?;
            if !shard::verify_whole(&header, &payload) {
                return Err(Error::new(Kind::Io, "shard: hash mismatch"));
            }
            fetched.push((header, payload));
        }
        Ok(fetched)
    }

    fn client(&self, source: &ShardSource) -> Result<Arc<ShardClient>> {
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(&source.node).filter(|client| client.addr() == source.addr) {
            return Ok(Arc::clone(client));
        }
        let client = Arc::new(ShardClient::new(source.node, source.addr, &Identity::load(&self.state)?)?);
        if clients.len() >= CLIENTS_MAX {
            clients.pop_first();
        }
        clients.insert(source.node, Arc::clone(&client));
        Ok(client)
    }
}

fn mismatch() -> Error {
    Error::new(Kind::Invalid, "rebuild: the sources do not match the shard")
}

/// The payloads of a stripe's shards, by index.
type Payloads = Vec<Option<Vec<u8>>>;

/// Checks that shards agree about their stripe, and arranges their payloads.
fn by_index(sources: Vec<(ShardHeader, Vec<u8>)>) -> Result<(Geometry, Layout, Payloads)> {
    let (first, _) = sources.first().ok_or_else(mismatch)?;
    let (geometry, layout) = (first.geometry, first.layout.clone());
    let mut payloads = vec![None; geometry.n()];
    for (header, payload) in sources {
        if header.geometry != geometry || header.layout != layout {
            return Err(mismatch());
        }
        *payloads.get_mut(usize::from(header.index)).ok_or_else(mismatch)? = Some(payload);
    }
    Ok((geometry, layout, payloads))
}

/// Computes a shard from verified shards of its stripe, and returns it in its stored form.
fn recreate((id, index): ShardName, sources: Vec<(ShardHeader, Vec<u8>)>) -> Result<Vec<u8>> {
    let (geometry, layout, mut payloads) = by_index(sources)?;
    if payloads.get(usize::from(index)).ok_or_else(mismatch)?.is_none() {
        stripe::reconstruct(geometry, &mut payloads)?;
    }
    let payload = payloads.swap_remove(usize::from(index)).ok_or_else(mismatch)?;
    let (header, table) = shard::frame(id, index, geometry, &layout, &payload)?;
    Ok([&header[..], &payload, &table].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_busy_only_shortly_after_a_request_of_a_mount() {
        let mut repairs = NodeRepairs::new(PathBuf::new());
        assert!(!repairs.serves_mounts());
        repairs.note_mount_request();
        assert!(repairs.serves_mounts());
        repairs.started -= BUSY_AFTER_REQUEST;
        assert!(!repairs.serves_mounts());
    }
}
