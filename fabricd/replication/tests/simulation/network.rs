//! The simulated network. The receiver's request handler runs on the sender's thread. A request can therefore
//! never arrive after the sender's call has returned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_replication::PendingCall;
use kos_replication::{Replica, ReplicationTransport};
use kos_types::{Error, Kind, NodeId, Result, lock};

use crate::planted_faults::Forger;
use crate::rng::Rng;

/// The longest time until a sender learns that its request was lost, in milliseconds.
const TIMEOUT_MS_MAX: u64 = 1500;
const POLL: Duration = Duration::from_millis(20);

/// The active faults. The default is a perfect network.
#[derive(Default)]
pub(crate) struct Conditions {
    /// The pairs of sender and receiver between which all packets are lost.
    pub(crate) cuts: BTreeSet<(NodeId, NodeId)>,
    pub(crate) lose_one_in: Option<u64>,
    pub(crate) delay_ms_max: u64,
    pub(crate) forger: Option<Forger>,
}

pub(crate) struct Switch {
    pub(crate) conditions: Mutex<Conditions>,
    members: Mutex<BTreeMap<NodeId, Weak<Replica>>>,
    rng: Mutex<Rng>,
}

impl Switch {
    pub(crate) fn new() -> Self {
        Self { conditions: Mutex::default(), members: Mutex::default(), rng: Mutex::new(Rng::new(0)) }
    }

    /// Returns the delay of one packet, or `None` if the packet is lost.
    fn transit(&self, from: NodeId, to: NodeId) -> Option<Duration> {
        let (conditions, mut rng) = (lock(&self.conditions), lock(&self.rng));
        let is_lost =
            conditions.cuts.contains(&(from, to)) || conditions.lose_one_in.is_some_and(|n| rng.one_in(n));
        (!is_lost).then(|| Duration::from_millis(rng.within(0..conditions.delay_ms_max + 1)))
    }

    /// Returns the replica that is currently running on the given machine.
    fn process(&self, node: NodeId) -> Option<Weak<Replica>> {
        lock(&self.members).get(&node).cloned()
    }
}

/// One process's connection to the simulated network. A restarted machine gets a new port, so no message
/// survives a restart.
#[derive(Clone)]
pub(crate) struct Port {
    own: NodeId,
    switch: Arc<Switch>,
    is_open: Arc<AtomicBool>,
}

impl Port {
    pub(crate) fn new(own: NodeId, switch: &Arc<Switch>) -> Self {
        Self { own, switch: Arc::clone(switch), is_open: Arc::new(AtomicBool::new(true)) }
    }

    pub(crate) fn listen(&self, member: &Arc<Replica>) {
        lock(&self.switch.members).insert(self.own, Arc::downgrade(member));
    }

    pub(crate) fn close(&self) {
        if self.is_open.swap(false, Ordering::SeqCst) {
            lock(&self.switch.members).remove(&self.own);
        }
    }

    /// Sleeps, and fails as soon as the port is closed.
    fn sleep(&self, time: Duration) -> Result<()> {
        let until = Instant::now() + time;
        while self.is_open.load(Ordering::SeqCst) {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            thread::sleep(left.min(POLL));
        }
        Err(unreachable())
    }

    /// Simulates the transit time of one packet. If the packet is lost or too slow, waits for a timeout and
    /// returns an error.
    fn carry(&self, from: NodeId, to: NodeId, limit: Duration) -> Result<()> {
        if let Some(delay) = self.switch.transit(from, to).filter(|delay| *delay <= limit) {
            return self.sleep(delay);
        }
        let timeout = Duration::from_millis(lock(&self.switch.rng).within(0..TIMEOUT_MS_MAX));
        self.sleep(timeout.min(limit))?;
        Err(unreachable())
    }
}

fn unreachable() -> Error {
    Error::new(Kind::TimedOut, "the machine does not answer")
}

#[derive(Debug)]
struct CallInTransit(thread::JoinHandle<Result<(Vec<u8>, Vec<u8>)>>);

impl PendingCall for CallInTransit {
    fn wait(&self, time: Duration) -> bool {
        thread::sleep(time / 2);
        self.0.is_finished()
    }

    fn finish(self: Box<Self>) -> Result<Vec<u8>> {
        self.0.join().expect("the receiver panicked").map(|(response, _)| response)
    }
}

impl ReplicationTransport for Port {
    fn try_start(
        &self,
        node: NodeId,
        message: &[u8],
        data: &[u8],
        limit: Duration,
    ) -> Option<Box<dyn PendingCall>> {
        let (port, message, data) = (self.clone(), message.to_vec(), data.to_vec());
        let has_connection = lock(&self.switch.rng).within(0..4) > 0;
        has_connection.then(|| {
            Box::new(CallInTransit(thread::spawn(move || port.call(node, &message, &data, limit)))) as _
        })
    }

    fn call(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        self.sleep(Duration::ZERO)?;
        let forge = |forger: &mut Forger| forger.answer(self.own, node, message);
        if let Some(forged) = lock(&self.switch.conditions).forger.as_mut().and_then(forge) {
            return Ok((forged, Vec::new()));
        }
        let receiver = self.switch.process(node).ok_or_else(unreachable)?;
        let member = || {
            let running = self.switch.process(node).filter(|running| running.ptr_eq(&receiver));
            running.and_then(|running| running.upgrade()).ok_or_else(unreachable)
        };
        self.carry(self.own, node, limit)?;
        let answer = member()?.handle_message(message, data);
        // A process that died while it handled the request sends no answer.
        member()?;
        self.carry(node, self.own, limit)?;
        answer
    }
}
