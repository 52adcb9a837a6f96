//! Lets the leader take leases itself, so that it can change directories as a mount would.

use std::sync::mpsc;
use std::time::Duration;

use kos_core::lease::{LeaseEvent, Locality};
use kos_types::lease::{Epoch, LeaseSpec, RequestId, ToClient, ToLeader};
use kos_types::{Error, Kind, Result, SessionId, lock};

use super::LeaseServer;

/// The session that holds the leader's own leases. No mount ever gets this ID.
const SESSION: SessionId = SessionId(u64::MAX - 1);
const EPOCH: Epoch = Epoch(1);

impl LeaseServer {
    /// Acquires the leases, runs `change`, and releases the leases. Only one thread may use this method.
    ///
    /// # Errors
    /// `TimedOut` if the mounts have not returned their conflicting leases within `timeout`.
    pub fn with_own_leases<R>(
        &self,
        wants: Vec<LeaseSpec>,
        timeout: Duration,
        change: impl FnOnce() -> Result<R>,
    ) -> Result<R> {
        let inodes = wants.iter().map(|want| want.ino).collect();
        // The channel needs room only for the first message, which answers the lease request. Later messages
        // are recalls. They can be dropped, because this function releases the leases anyway.
        let (outbox, inbox) = mpsc::sync_channel(1);
        self.register_in_process(SESSION, EPOCH);
        self.connected(
            SESSION,
            Box::new(move |_, message| drop(outbox.try_send(message))),
            Locality::Standalone,
        );
        self.receive(SESSION, EPOCH, ToLeader::Acquire { request: RequestId(1), wants });
        let result = match inbox.recv_timeout(timeout) {
            Ok(ToClient::Granted { .. }) => change(),
            Ok(other) => Err(Error::new(Kind::Io, format!("leases: unexpected response {other:?}"))),
            Err(_) => {
                Err(Error::new(Kind::TimedOut, "leases: timed out waiting for a mount to return its leases"))
            }
        };
        self.shared.step(&mut lock(&self.shared.state), LeaseEvent::ReleaseInProcess(SESSION, inodes));
        result
    }
}
