//! Tells the leader how many calls this mount has answered, and how soon.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use kos_rpc::{Client, own_host};
use kos_types::Kind;

/// Between two reports. A mount that was not used makes none.
const PERIOD: Duration = Duration::from_secs(1);

/// It goes on until the answer is dropped.
pub(crate) fn start(client: Arc<Client>) -> Sender<()> {
    let (goes_on, ended) = mpsc::channel();
    thread::spawn(move || {
        while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
            let mut calls = kos_fuse::take_calls();
            if calls.count() == 0 {
                continue;
            }
            calls.host = own_host();
            // What a leader does not get is lost: the next one counts from its own start on. Guests are not heard.
            let told = serde_json::to_vec(&calls).map(|json| client.report_calls(json));
            if matches!(told, Ok(Err(e)) if e.kind() == Kind::NotPermitted) {
                return;
            }
        }
    });
    goes_on
}
