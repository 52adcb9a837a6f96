//! Reports this mount's request counts and latencies to the leader.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use kos_rpc::{Client, own_host};
use kos_types::Kind;

/// The interval between reports. An idle mount sends none.
const PERIOD: Duration = Duration::from_secs(1);

/// Starts the reporting thread, which runs until the returned sender is dropped.
pub(crate) fn start(client: Arc<Client>) -> Sender<()> {
    let (goes_on, ended) = mpsc::channel();
    thread::spawn(move || {
        while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
            let mut calls = kos_fuse::take_calls();
            if calls.count() == 0 {
                continue;
            }
            calls.host = own_host();
            // A failed report is not retried, because a new leader starts counting from zero anyway. Guests
            // are not permitted to report.
            let told = serde_json::to_vec(&calls).map(|json| client.report_calls(json));
            if matches!(told, Ok(Err(e)) if e.kind() == Kind::NotPermitted) {
                return;
            }
        }
    });
    goes_on
}
