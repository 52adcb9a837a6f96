//! Combines small reads that several threads make from one node at the same time.
//!
//! A small read costs mostly its round trip. While few reads are in flight, each thread sends its own at once.
//! Further threads wait in a queue. When a transfer ends, the first of them sends all queued reads together.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, lock};

use crate::peer::shard_transport::{ShardRead, Transfer};

/// The length of the queue, and therefore of a batch. Further reads are sent on their own.
const QUEUE_MAX: usize = 32;
/// Batching pauses while reads take longer than this. The node is then probably reading from disks, and it serves
/// a batch one read after another.
const SLOW_READ: Duration = Duration::from_millis(2);

pub(super) struct ReadBatcher {
    transfers_max: usize,
    state: Mutex<BatcherState>,
}

#[derive(Default)]
struct BatcherState {
    transfers: usize,
    queue: VecDeque<QueuedRead>,
    is_slow: bool,
}

struct QueuedRead {
    read: ShardRead,
    len: usize,
    wake: SyncSender<Wakeup>,
}

enum Wakeup {
    /// The thread must send the next batch.
    SendBatch,
    Done(Result<Vec<u8>>),
}

/// The right to have one transfer in flight. Dropping it passes the right to the first waiting thread.
struct TransferPermit<'a>(&'a ReadBatcher);

impl Drop for TransferPermit<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        let next = state.queue.pop_front();
        state.transfers -= usize::from(next.is_none());
        drop(state);
        next.into_iter().for_each(|next| next.finish(Wakeup::SendBatch));
    }
}

impl QueuedRead {
    fn finish(self, wakeup: Wakeup) {
        // The send cannot fail, because a queued thread waits until it is woken.
        drop(self.wake.send(wakeup));
    }
}

impl ReadBatcher {
    /// Creates a batcher that queues reads once the given number of transfers is in flight.
    pub(super) fn new(transfers_max: usize) -> Self {
        Self { transfers_max, state: Mutex::default() }
    }

    /// Fills `out` with the result of a read. The callback `start` is used if this thread has to send a batch.
    pub(super) fn read(
        &self,
        read: ShardRead,
        out: &mut [u8],
        start: impl FnOnce(&[ShardRead]) -> Result<Box<dyn Transfer>>,
    ) -> Result<()> {
        let mut state = lock(&self.state);
        if state.transfers < self.transfers_max || state.is_slow || state.queue.len() >= QUEUE_MAX {
            state.transfers += 1;
        } else {
            let (wake, woken) = sync_channel(1);
            state.queue.push_back(QueuedRead { read, len: out.len(), wake });
            drop(state);
            match woken.recv().map_err(|_| Error::new(Kind::Io, "read: the sending thread panicked"))? {
                Wakeup::Done(result) => return result.map(|data| out.copy_from_slice(&data)),
                Wakeup::SendBatch => state = lock(&self.state),
            }
        }
        let mut others = std::mem::take(&mut state.queue);
        drop(state);

        let (permit, began) = (TransferPermit(self), Instant::now());
        let reads: Vec<_> = [read].into_iter().chain(others.iter().map(|other| other.read)).collect();
        let mut transfer = start(&reads);
        let mut receive = |out: &mut [u8]| transfer.as_mut().map_err(|e| e.clone())?.receive(out);
        let own = receive(out);
        let mut state = lock(&self.state);
        state.is_slow = began.elapsed() > SLOW_READ * reads.len() as u32;
        if let Err(e) = &own
            && e.kind() == Kind::TimedOut
        {
            // The node is unreachable. Fail the queued reads too, so that they do not wait for a second timeout.
            others.append(&mut state.queue);
            others.drain(..).for_each(|other| other.finish(Wakeup::Done(Err(e.clone()))));
        }
        drop(state);
        let results: Vec<_> = others
            .iter()
            .map(|other| vec![0; other.len])
            .map(|mut data| receive(&mut data).map(|()| data))
            .collect();
        // Start the next batch first, so that the node works while these threads wake up.
        drop(permit);
        others.into_iter().zip(results).for_each(|(other, result)| other.finish(Wakeup::Done(result)));
        own
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use kos_types::StripeId;

    use super::*;

    /// Answers each read with its shard's index. Shard 3 does not exist.
    struct Answers(VecDeque<ShardRead>);

    impl Transfer for Answers {
        fn receive(&mut self, out: &mut [u8]) -> Result<()> {
            match self.0.pop_front() {
                Some(ShardRead::Checksums((_, index))) if index != 3 => out.fill(index),
                _ => return Err(Error::new(Kind::NotFound, "no such shard")),
            }
            Ok(())
        }
    }

    /// Queues reads of shards 1 to 4 behind a read that ends with `first`. Returns their results and the batch sizes.
    fn queue_behind(first: Kind) -> (Vec<std::result::Result<u8, Kind>>, Vec<usize>) {
        let (batcher, batches) = (ReadBatcher::new(1), Mutex::new(Vec::new()));
        let shard = |index| ShardRead::Checksums((StripeId(1), index));
        let read = &|index| {
            let mut out = [0];
            let result = batcher.read(shard(index), &mut out, |reads| {
                lock(&batches).push(reads.len());
                Ok(Box::new(Answers(reads.iter().copied().collect())))
            });
            result.map(|()| out[0]).map_err(|e| e.kind())
        };
        let results = thread::scope(|scope| {
            let mut threads = Vec::new();
            let failed = batcher.read(shard(0), &mut [0], |_| {
                threads.extend((1..=4).map(|index| scope.spawn(move || read(index))));
                while lock(&batcher.state).queue.len() < 4 {
                    assert!(lock(&batches).is_empty(), "a read bypassed the queue");
                    thread::sleep(Duration::from_millis(1));
                }
                Err(Error::new(first, "first read"))
            });
            assert_eq!(failed.map_err(|e| e.kind()), Err(first));
            threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
        });
        assert_eq!(lock(&batcher.state).transfers, 0);
        (results, batches.into_inner().expect("no panic"))
    }

    #[test]
    fn queued_reads_share_a_transfer_and_get_their_own_results() {
        assert_eq!(queue_behind(Kind::Io), (vec![Ok(1), Ok(2), Err(Kind::NotFound), Ok(4)], vec![4]));
    }

    #[test]
    fn queued_reads_fail_at_once_when_the_node_is_unreachable() {
        assert_eq!(queue_behind(Kind::TimedOut), (vec![Err(Kind::TimedOut); 4], vec![]));
    }
}
