//! Encodes user data as shards, and defines the stored format of a shard. The crate uses no I/O and no clock.
//!
//! A stripe's data passes through three modules:
//! - `compress` optionally compresses the data.
//! - `stripe` splits it into `k` data shards and adds `m` Reed-Solomon parity shards. Any `k` shards can
//!   restore the data.
//! - `shard` gives each shard a self-describing header with a BLAKE3 hash. It also adds a CRC-32C for each
//!   block.
//!
//! Shards are persistent, so the format and the coding matrix must stay compatible. Corrupted input must
//! cause an error, never a panic.

pub mod compress;
mod crc;
pub mod hash;
mod matrix;
pub mod shard;
pub mod stripe;

pub use crc::checksum;

/// Deterministic bytes that do not compress, for tests.
#[cfg(test)]
fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let step = move || {
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        x.to_le_bytes()[4]
    };
    std::iter::repeat_with(step).take(len).collect()
}
