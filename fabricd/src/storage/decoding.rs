//! Reads a whole stripe from shards whose hashes are correct, and reconstructs the other shards.

use kos_code::compress::Layout;
use kos_code::stripe;
use kos_types::{Error, Geometry, Kind, Result, StripeId};

use super::stripes::Stripes;
use crate::local::reader::ShardReader as _;

/// The complete contents of a stripe, decoded from shards whose hashes were verified.
pub(crate) struct VerifiedStripe {
    geometry: Geometry,
    decoded: DecodedStripe,
}

impl VerifiedStripe {
    /// The total size of the stripe's data shards in bytes.
    pub(crate) fn len(&self) -> u64 {
        self.decoded
            .payloads
            .iter()
            .take(self.geometry.k())
            .flatten()
            .map(|payload| payload.len() as u64)
            .sum()
    }

    /// Fills `out` with the stripe's user data, starting at offset `at`.
    pub(crate) fn read(&self, at: usize, out: &mut [u8]) -> Result<()> {
        self.decoded.read(self.geometry, at, out)
    }
}

/// The payloads of a stripe's shards, by index. Parity shards may be absent if no repair was needed.
pub(super) struct DecodedStripe {
    pub(super) payloads: Vec<Option<Vec<u8>>>,
    pub(super) layout: Layout,
}

impl DecodedStripe {
    /// Fills `out` with the stripe's user data, starting at offset `at`.
    pub(super) fn read(&self, geometry: Geometry, at: usize, out: &mut [u8]) -> Result<()> {
        stripe::read(geometry, &self.layout, &self.payloads, at, out)
    }
}

/// Returns a bit mask of the listed shard indexes.
pub(super) fn shard_mask(shards: &[(u8, Error)]) -> u32 {
    shards.iter().fold(0, |bits, (index, _)| bits | 1 << index)
}

/// Returns a bit mask of the listed shards that are damaged or missing. A shard that only timed out may be
/// intact, and is excluded.
pub(super) fn damaged(shards: &[(u8, Error)]) -> u32 {
    let known = shards.iter().filter(|(_, e)| e.kind() != Kind::TimedOut);
    known.fold(0, |bits, (index, _)| bits | 1 << index)
}

impl Stripes {
    /// Decodes a stripe without using the shards in `bad`. Any other shard that cannot be read is added to
    /// `bad`.
    pub(super) fn decode(
        &self,
        id: StripeId,
        geometry: Geometry,
        bad: &mut Vec<(u8, Error)>,
    ) -> Result<DecodedStripe> {
        let mut layout = None;
        let mut payloads = vec![None; geometry.n()];
        let mut good = 0;
        for (index, payload) in (0..).zip(&mut payloads) {
            if good == geometry.k() || shard_mask(bad) >> index & 1 != 0 {
                continue;
            }
            match self.pool.read_whole(id, index) {
                Ok((found, shard_layout)) => {
                    *payload = Some(found);
                    layout = Some(shard_layout);
                    good += 1;
                }
                Err(e) => bad.push((index, e)),
            }
        }
        // Reconstruction is unnecessary if all data shards were read and no shard needs repair.
        if !bad.is_empty() || payloads.iter().take(geometry.k()).any(Option::is_none) {
            stripe::reconstruct(geometry, &mut payloads)?;
        }
        let layout = layout.ok_or_else(|| Error::new(Kind::Io, "decode: no shard"))?;
        Ok(DecodedStripe { payloads, layout })
    }

    /// Reads a whole stripe, and verifies the hash of every shard that it uses.
    pub(crate) fn read_verified(&self, id: StripeId) -> Result<VerifiedStripe> {
        let geometry = self.load_record(id)?.policy.geometry;
        let mut bad = Vec::new();
        let decoded = self.decode(id, geometry, &mut bad);
        if !bad.is_empty() {
            self.load_record(id)?;
            self.reassess(id, |known| known | damaged(&bad))?;
        }
        Ok(VerifiedStripe { geometry, decoded: decoded? })
    }
}
