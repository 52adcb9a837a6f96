//! The shard transport. Reads are pipelined: they are sent in one write, and answered in order.

use std::io::Write;
use std::time::Duration;

use kos_types::{Class, Error, Kind, Pin, Result, detection_time, lock};

use super::{PendingShardResponse, ShardClient, encode, unexpected};
use crate::limits::frame_deadline;
use crate::peer::message::{ShardName, ShardRequest, ShardResponse};
use crate::peer::shard_transport::{ShardRead, ShardTransport, Transfer};
use crate::transport::frame;

impl ShardTransport for ShardClient {
    fn start_write(
        &self,
        shard: ShardName,
        storage: (Class, Pin),
        parts: [&[u8]; 3],
        timeout: Duration,
    ) -> Result<Box<dyn Transfer>> {
        Ok(Box::new(PendingWrite(Some(self.put(shard, storage, &parts, timeout)?))))
    }

    fn start_reads(&self, reads: &[ShardRead], timeout: Duration) -> Result<Box<dyn Transfer>> {
        let failed = |e| self.endpoint.transport_error("send", &e);
        let (mut frames, timeout) = (Vec::with_capacity(32 * reads.len()), detection_time(timeout));
        for &read in reads {
            let request = match read {
                ShardRead::Checksums(shard) => ShardRequest::Checksums(shard),
                ShardRead::Range { shard, at, len } => ShardRequest::Read { shard, at, len },
            };
            frame::append(&mut frames, &encode(&request)?, 0).map_err(failed)?;
        }
        let stream = self.stream(timeout)?;
        (&stream).write_all(&frames).map_err(failed)?;
        let connection = PendingShardResponse {
            endpoint: self.endpoint.clone(),
            stream,
            timeout,
            until: frame_deadline(),
        };
        Ok(Box::new(PendingReads { connection: Some(connection), left: reads.len() }))
    }

    fn close_idle(&self, age: Duration) {
        let expired: Vec<_> =
            lock(&self.endpoint.idle).extract_if(.., |idle| idle.since.elapsed() >= age).collect();
        // An adapter can take milliseconds to destroy each queue pair, and the caller also serves leases. If no thread
        // can start, `spawn` drops the connections here.
        if expired.iter().any(|idle| idle.stream.uses_rdma()) {
            drop(std::thread::Builder::new().name("rdma-close".into()).spawn(move || drop(expired)));
        }
    }
}

fn closed() -> Error {
    Error::new(Kind::TimedOut, "shards: the connection closed before the response")
}

struct PendingWrite(Option<PendingShardResponse>);

impl Transfer for PendingWrite {
    fn receive(&mut self, _: &mut [u8]) -> Result<()> {
        self.0.take().ok_or_else(closed)?.done()
    }
}

/// A connection with unanswered reads. It returns to the pool only after the last response.
struct PendingReads {
    connection: Option<PendingShardResponse>,
    left: usize,
}

impl Transfer for PendingReads {
    fn receive(&mut self, out: &mut [u8]) -> Result<()> {
        let connection = self.connection.take().ok_or_else(closed)?;
        self.left -= 1;
        if self.left == 0 {
            return connection.bytes(out);
        }
        let outcome = connection.endpoint.receive(&connection.stream, connection.until, |_| out)?;
        let connection = self.connection.insert(connection);
        match outcome.map_err(|refused| connection.endpoint.remote_error(refused))? {
            ShardResponse::Data => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}
