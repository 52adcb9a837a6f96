//! Reads and decodes a storage node's responses, and returns their connections to the pool.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use kos_types::sizing::Sizing;
use kos_types::{Error, Kind, Result, lock};

use super::{IdleShardConnection, PendingShardResponse, ShardEndpoint, unexpected};
use crate::peer::message::{
    RepairReport, SealedCacheStatus, ShardName, ShardOutcome, ShardResponse, TierBytes,
};
use crate::protocol::message::decode;
use crate::transport::frame::{self, is_timeout};
use crate::transport::tls_stream::TlsStream;

impl ShardEndpoint {
    /// Converts any transport error to `TimedOut`. That kind tells callers that the node is only unreachable,
    /// and that its shards may still be intact.
    pub(super) fn unreachable(&self, step: &str, e: &io::Error) -> Error {
        Error::new(Kind::TimedOut, format!("node {}: {step}: {e}", self.node.0))
    }

    /// Handles the failure of an open connection. If the client uses RDMA, it falls back to TCP.
    pub(super) fn transport_error(&self, step: &str, e: &io::Error) -> Error {
        self.transport.note_failure(&if is_timeout(e) {
            "a request timed out".to_owned()
        } else {
            e.to_string()
        });
        self.unreachable(step, e)
    }

    /// Converts an error response from the node, adding the node's ID to the message.
    pub(super) fn remote_error(&self, (kind, step): (Kind, String)) -> Error {
        Error::new(kind, format!("node {}: {step}", self.node.0))
    }

    /// Reads a response. The callback `buffer` is given the length of the response's payload, and returns the
    /// slice to read the payload into. After an error, the connection must not be reused.
    pub(super) fn receive<'o>(
        &self,
        stream: &TlsStream,
        until: Instant,
        buffer: impl FnOnce(usize) -> &'o mut [u8],
    ) -> Result<ShardOutcome> {
        let mut message = Vec::new();
        let header = frame::receive(stream, &mut message)
            .and_then(|header| header.ok_or_else(|| ErrorKind::UnexpectedEof.into()))
            .map_err(|e| {
                if is_timeout(&e) {
                    self.transport_error("no answer", &e)
                } else {
                    self.transport_error("answer", &e)
                }
            })?;
        let outcome: ShardOutcome = decode(&message)?;
        let has_bytes = matches!(
            outcome,
            Ok(ShardResponse::Data | ShardResponse::CacheChunk(_) | ShardResponse::Replica(_))
        );
        let out = if has_bytes { buffer(header.data) } else { &mut [] };
        if header.data != out.len() {
            return Err(Error::new(Kind::Io, "shards: the response has the wrong length"));
        }
        if header.data > 0 {
            frame::read_exact_until(stream, out, until).map_err(|e| self.transport_error("answer", &e))?;
        }
        Ok(outcome)
    }
}

impl PendingShardResponse {
    /// Waits for the response, for at most the given duration. Returns true if the response has started to
    /// arrive or the connection has closed.
    #[must_use]
    pub fn wait(&self, time: Duration) -> bool {
        self.stream.await_records(time)
    }

    /// Reads the response, and stores its payload in `out`. The connection returns to the pool unless reading
    /// fails.
    pub(super) fn response(self, out: &mut [u8]) -> Result<ShardResponse> {
        self.response_with(|_| out)
    }

    /// Reads a response whose payload length is not known in advance. The callback `buffer` is given that
    /// length, and returns the slice to read the payload into.
    fn response_with<'o>(self, buffer: impl FnOnce(usize) -> &'o mut [u8]) -> Result<ShardResponse> {
        let endpoint = self.endpoint;
        let outcome = endpoint.receive(&self.stream, self.until, buffer)?;
        let mut idle = lock(&endpoint.idle);
        if idle.len() < Sizing::local().idle_connections {
            idle.push(IdleShardConnection {
                stream: self.stream,
                timeout: self.timeout,
                since: Instant::now(),
            });
        }
        drop(idle);
        outcome.map_err(|refused| endpoint.remote_error(refused))
    }

    /// Waits for the node to acknowledge the request.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn done(self) -> Result<()> {
        // Use the deadline set at send time, so that several requests to a stalled node time out together
        // rather than one after another.
        while !self.wait(self.until.saturating_duration_since(Instant::now())) {
            if Instant::now() >= self.until {
                return Err(self.endpoint.transport_error("no answer", &ErrorKind::TimedOut.into()));
            }
        }
        match self.response(&mut [])? {
            ShardResponse::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the requested data into `out`, which must have the requested length.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn bytes(self, out: &mut [u8]) -> Result<()> {
        match self.response(out)? {
            ShardResponse::Data => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the response to a replication message, and its payload.
    ///
    /// # Errors
    /// `TimedOut`, `Io`, or the replica's error.
    pub fn replica_response(self) -> Result<(Vec<u8>, Vec<u8>)> {
        let mut payload = Vec::new();
        let buffer = &mut payload;
        let response = self.response_with(move |len| {
            buffer.resize(len, 0);
            buffer
        });
        match response? {
            ShardResponse::Replica(response) => Ok((response, payload)),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the response to [`super::ShardClient::repair`].
    ///
    /// # Errors
    /// `TimedOut`, or the node's error.
    pub fn repaired(self) -> Result<RepairReport> {
        match self.response(&mut [])? {
            ShardResponse::Repaired(report) => Ok(report),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads the response to [`super::ShardClient::move_to_tier`].
    ///
    /// # Errors
    /// `TimedOut`; or the error that the node returns.
    pub fn tier_bytes(self) -> Result<Vec<TierBytes>> {
        match self.response(&mut [])? {
            ShardResponse::TierBytes(bytes) => Ok(bytes),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a response that contains a list of shards.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn shards(self) -> Result<Vec<ShardName>> {
        match self.response(&mut [])? {
            ShardResponse::Shards(shards) => Ok(shards),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a response that contains the status of the node's sealed cache.
    ///
    /// # Errors
    /// `TimedOut`, or the error that the node returns.
    pub fn sealed_cache_status(self) -> Result<SealedCacheStatus> {
        match self.response(&mut [])? {
            ShardResponse::SealedCache(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }
}
