//! Reports this mount's request counts and latencies to the leader.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use kos_rpc::{Client, local_hostname};
use kos_types::Kind;

/// The interval between reports. An idle mount sends none.
const PERIOD: Duration = Duration::from_secs(1);

/// Starts the reporting thread, which runs until the returned sender is dropped.
pub(crate) fn start(client: Arc<Client>) -> Sender<()> {
    let (running, stopped) = mpsc::channel();
    thread::spawn(move || {
        while stopped.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
            let mut calls = kos_fuse::take_call_metrics();
            if calls.count() == 0 {
                continue;
            }
            calls.host = local_hostname();
            // Send the report, and do not retry if that fails. After a failover, the new leader starts its
            // counters from zero anyway.
            //
            // Stop reporting if the error is `NotPermitted`. This machine is then a guest (it may mount only
            // one directory), and the leader never accepts reports from guests.
            let result = serde_json::to_vec(&calls).map(|json| client.report_calls(json));
            if matches!(result, Ok(Err(e)) if e.kind() == Kind::NotPermitted) {
                return;
            }
        }
    });
    running
}
