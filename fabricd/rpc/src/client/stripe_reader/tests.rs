//! Reads stripes through a transport that keeps the shards in memory.

use std::collections::VecDeque;
use std::sync::Mutex;

use kos_types::{Class, Compress, Pin, Policy, lock};

use super::*;
use crate::peer::message::ShardName;
use crate::peer::shard_transport::ShardTransport;

const ID: StripeId = StripeId(7);
const SHARD: usize = 64 << 10;
const LEN: usize = 4 * SHARD;

/// The reads of each transfer that was started.
type Transfers = Arc<Mutex<Vec<Vec<ShardRead>>>>;

struct MemoryTransport {
    /// The stripe's shards as they are stored, or `None` if the node is unreachable.
    shards: Option<Vec<Vec<u8>>>,
    transfers: Transfers,
}

struct Responses(VecDeque<Option<Vec<u8>>>);

impl Transfer for Responses {
    fn receive(&mut self, out: &mut [u8]) -> Result<()> {
        let data = self.0.pop_front().expect("a request");
        data.map(|data| out.copy_from_slice(&data))
            .ok_or_else(|| Error::new(Kind::Invalid, "outside the shard"))
    }
}

impl ShardTransport for MemoryTransport {
    fn start_write(
        &self,
        _: ShardName,
        _: (Class, Pin),
        _: [&[u8]; 3],
        _: Duration,
    ) -> Result<Box<dyn Transfer>> {
        panic!("a read must not write")
    }

    fn start_reads(&self, reads: &[ShardRead], _: Duration) -> Result<Box<dyn Transfer>> {
        let shards = self.shards.as_ref().ok_or_else(|| Error::new(Kind::TimedOut, "unreachable"))?;
        lock(&self.transfers).push(reads.to_vec());
        let answer = |read: &ShardRead| match *read {
            ShardRead::Checksums((_, index)) => {
                let shard = &shards[usize::from(index)];
                Some([&shard[..HEADER_BYTES], &shard[shard.len() - BLOCK_BYTES..]].concat())
            }
            ShardRead::Range { shard, at, len } => {
                Some(shards[usize::from(shard.1)].get(at as usize..)?.get(..len as usize)?.to_vec())
            }
        };
        Ok(Box::new(Responses(reads.iter().map(answer).collect())))
    }

    fn close_idle(&self, _: Duration) {}
}

/// Returns a stripe's data and its six stored shards.
fn encoded(compress: Compress) -> (Vec<u8>, Vec<Vec<u8>>) {
    let (mut data, mut scratch) = (vec![0; LEN], Vec::new());
    blake3::Hasher::new().finalize_xof().fill(&mut data);
    data.chunks_mut(1024).for_each(|chunk| chunk[..600].fill(1));
    let (coded, layout) = stripe::pack(Policy { compress, ..Policy::default() }, &data);
    assert_eq!(layout.chunks.is_empty(), compress == Compress::None);
    let shards =
        stripe::encode_framed(ID, Geometry::DEFAULT, &layout, &coded, &mut scratch).expect("encodes");
    let shards = shards.iter().map(|shard| [&shard.header, shard.payload, &shard.table].concat()).collect();
    (data, shards)
}

/// Spreads the shards over nodes 0 to 2, of which those in `down` are unreachable.
fn located(shards: &[Vec<u8>], down: &[usize]) -> (LocatedStripe, Transfers) {
    let transfers = Transfers::default();
    let nodes = [0, 1, 2].map(|node| {
        let shards = (!down.contains(&node)).then(|| shards.to_vec());
        Some(Arc::new(DirectIoNode::new(MemoryTransport { shards, transfers: Arc::clone(&transfers) })))
    });
    (LocatedStripe::new(ID, Geometry::DEFAULT, LEN, [nodes.clone(), nodes].concat()), transfers)
}

fn read(stripe: &LocatedStripe, at: usize, len: usize) -> std::result::Result<Vec<u8>, Kind> {
    let mut out = vec![0; len];
    stripe.read(at, &mut out).map(|()| out).map_err(|e| e.kind())
}

#[test]
fn every_range_is_read_with_any_one_node_down() {
    let bounds = [0, 1, BLOCK_BYTES, SHARD - 1, SHARD, SHARD + 5000, 3 * SHARD + 7, LEN];
    for (data, shards) in [Compress::None, Compress::Lz4].map(encoded) {
        for (at, end) in
            bounds.iter().flat_map(|&at| bounds.map(|end| (at, end))).filter(|(at, end)| at < end)
        {
            for (down, is_expected) in (0..4).flat_map(|down| [(down, false), (down, true)]) {
                let (stripe, _) = located(&shards, &[down]);
                stripe
                    .nodes
                    .iter()
                    .flatten()
                    .for_each(|node| node.expects_compression.store(is_expected, Ordering::Relaxed));
                for pass in ["first", "second"] {
                    assert!(
                        read(&stripe, at, end - at).as_deref() == Ok(&data[at..end]),
                        "{pass} read of {at}..{end} without node {down}"
                    );
                }
            }
        }
        assert_eq!(read(&located(&shards, &[0, 1]).0, 0, 1), Err(Kind::TimedOut));
        assert_eq!(read(&located(&shards, &[]).0, LEN - 1, 2), Err(Kind::Invalid));
    }
}

#[test]
fn first_read_of_a_shard_takes_one_round_trip() {
    let (stripe, transfers) = located(&encoded(Compress::None).1, &[]);
    [SHARD, SHARD + BLOCK_BYTES]
        .into_iter()
        .for_each(|at| drop(read(&stripe, at, BLOCK_BYTES).expect("reads")));
    assert_eq!(Vec::from_iter(lock(&transfers).iter().map(Vec::len)), [2, 1]);
}

#[test]
fn degraded_read_of_a_whole_stripe_transfers_nothing_extra() {
    let (stripe, transfers) = located(&encoded(Compress::None).1, &[0]);
    read(&stripe, 0, LEN).expect("reads");
    let len = |read: &ShardRead| if let ShardRead::Range { len, .. } = read { *len as usize } else { 0 };
    assert_eq!(lock(&transfers).iter().flatten().map(len).sum::<usize>(), LEN);
}

#[test]
fn damaged_block_is_never_returned_or_decoded_from() {
    let (_, mut shards) = encoded(Compress::None);
    shards[1][HEADER_BYTES + 100] ^= 1;
    for (down, at, len) in [(3, SHARD, 10), (3, 0, LEN), (0, 0, 10)] {
        let (stripe, _) = located(&shards, &[down]);
        assert_eq!([read(&stripe, at, len), read(&stripe, at, len)], [Err(Kind::Io), Err(Kind::Io)]);
    }
}

#[test]
fn failed_node_is_used_again_only_after_a_background_probe() {
    let (stripe, transfers) = located(&encoded(Compress::None).1, &[]);
    stripe.node(0).expect("reachable").backoff.record_failure();
    let deadline = Instant::now() + Duration::from_mins(1);
    while stripe.node(0).is_none() {
        assert!(Instant::now() < deadline, "the node is never used again");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(lock(&transfers).first(), Some(&vec![ShardRead::Checksums((ID, 0))]));
}
