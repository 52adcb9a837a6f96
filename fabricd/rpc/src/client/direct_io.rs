//! Direct shard I/O between a mount and the storage nodes.
//!
//! The mount erasure-codes its own writes, and reads shards from the nodes that store them. If a node is
//! unreachable, the mount decodes the missing data from parity. After any other failure it falls back to I/O
//! through the leader, which can place shards on other nodes and repair damaged ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_code::hash::HashKind;
use kos_types::fabric::Stripes as _;
use kos_types::{Error, Kind, Policy, Result, StripeId, detection_time};

use super::{Client, answer, unexpected};
use crate::discovery::leader_locator::LeaderLocator;
use crate::protocol::message::{MountRequest, MountResponse, StripeLocations};

/// A smaller stripe is confirmed by its commit, which saves a round trip. A larger one may wait long for its commit, so
/// the leader must learn at once that it takes space.
const CONFIRMED_BYTES_MIN: usize = 256 << 10;
/// The leader's choice of nodes for a stripe counts as outdated if it takes longer than this to arrive.
const ASSIGNMENT_AGE_MAX: Duration = Duration::from_millis(750);

impl Client {
    fn locator(&self) -> Result<&LeaderLocator> {
        let local = || Error::new(Kind::Unsupported, "the server is on this machine");
        self.options.server.locator().ok_or_else(local)
    }

    fn request_locations(&self, request: &MountRequest) -> Result<StripeLocations> {
        answer!(StripeLocations, self.call_once(request))
    }

    /// Asks the leader for a stripe ID and a node for each shard, and asks once more if the response is late.
    ///
    /// The leader holds back its responses while a metadata replica is stalled. A late response may name that replica's
    /// node, and the write would then wait for the same node a second time.
    fn assign_stripe(&self, request: &MountRequest) -> Result<StripeLocations> {
        let began = Instant::now();
        let assigned = self.request_locations(request)?;
        if began.elapsed() <= detection_time(ASSIGNMENT_AGE_MAX) {
            return Ok(assigned);
        }
        // The unused stripe has no shards, and expires by itself. Dropping it would wait for each of its nodes.
        self.request_locations(request)
    }

    /// Erasure-codes a stripe and sends each shard directly to its node. After an error, the caller should
    /// write through the leader.
    pub(super) fn write_direct(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        let locator = self.locator()?;
        if !self.nodes.write_backoff.has_elapsed() {
            return Err(Error::new(Kind::Unsupported, "this request must go through the leader"));
        }
        let hash_kind =
            if policy.class == kos_types::Class::Disk { HashKind::Blake3 } else { HashKind::Xxh3 };
        let is_small = data.len() < CONFIRMED_BYTES_MIN;
        let request = if is_small { MountRequest::AssignSmallStripe } else { MountRequest::AssignStripe };
        let assigned = self
            .assign_stripe(&request(policy))
            .inspect_err(|_| self.nodes.write_backoff.record_failure())?;
        let (stripe, len) = (assigned.stripe, data.len() as u64);
        let confirm = |()| {
            if is_small {
                Ok(())
            } else {
                self.call_once(&MountRequest::ConfirmStripe { stripe, len }).map(drop)
            }
        };
        match self.nodes.send(locator, &assigned, (policy, hash_kind), data).and_then(confirm) {
            Ok(()) => {
                self.nodes.write_backoff.reset();
                Ok(stripe)
            }
            Err(e) => {
                self.nodes.write_backoff.record_failure();
                self.drop_stripe(stripe);
                Err(e)
            }
        }
    }

    /// Fills `out` from offset `at` of a stripe by reading directly from the storage nodes. After an error,
    /// the caller should read through the leader.
    pub(super) fn read_direct(&self, id: StripeId, at: usize, out: &mut [u8]) -> Result<()> {
        let locator = self.locator()?;
        let nodes = &self.nodes;
        let cached = nodes.stripes.lock(id.0).get(&id);
        let known = match cached.filter(|known| known.is_current()) {
            Some(known) => known,
            None if !nodes.read_backoff.has_elapsed() => {
                return Err(Error::new(Kind::Unsupported, "this request must go through the leader"));
            }
            None => {
                let found = self.request_locations(&MountRequest::FindStripe(id));
                let found = found.inspect_err(|e| {
                    if e.kind() != Kind::NotFound {
                        nodes.read_backoff.record_failure();
                    }
                })?;
                nodes.read_backoff.reset();
                let known = Arc::new(nodes.locate(locator, &found));
                nodes.stripes.lock(id.0).insert(id, Arc::clone(&known));
                known
            }
        };
        // After a failure, drop the cached locations, because the shards may have moved.
        known.read(at, out).inspect_err(|_| nodes.stripes.lock(id.0).remove(&id))
    }
}
