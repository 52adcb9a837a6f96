//! Few bytes go durable in the metadata's log alone. From there they go into stripes, many together and behind
//! whoever waits. What is written again and again stays until it rests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_core::read;
use kos_core::record::{ExtentRecord, Place};
use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::{Ino, Kind, Op, Origin, Policy, Result, Staged};

use crate::committer::NodeState;
use crate::sync::thread::Worker;

/// Time between looks at how much there is.
const PERIOD: Duration = Duration::from_millis(500);
/// What was not written again for so long goes, however little it is.
const REST: Duration = Duration::from_secs(30);
/// The shortest pause after a failure.
const RETRY: Duration = Duration::from_secs(2);
/// Bytes and extents of one stripe: others wait while they are put in force.
const STRIPE_BYTES: usize = 1 << 20;
const EXTENTS_MAX: usize = 256;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("destager", move |stop| {
        let mut ended = Instant::now();
        while stop.sleep(PERIOD) {
            let has_room = node.stripes.has_room().unwrap_or(false);
            node.staged.open(has_room);
            if has_room && (node.staged.presses() || ended.elapsed() > REST) {
                let is_done = destage(&node, false);
                ended = Instant::now();
                if !is_done && !stop.sleep(RETRY) {
                    return;
                }
            }
        }
    })
}

/// Move what rests, or `all`. What cannot be moved stays for the next time, and is told of.
/// Returns false if something could not be moved.
pub(crate) fn destage(node: &NodeState, all: bool) -> bool {
    let leaving = node.staged.leave(all);
    let (mut stripe, mut result) = (Stripe::default(), Ok(()));
    // Where what was read of the last file ends: ranges may overlap.
    let mut read = (Ino(0), 0);
    for &(ino, off, len) in &leaving.ranges {
        let from = if read.0 == ino { off.max(read.1) } else { off };
        match gather(node, (ino, from, off + len), &mut stripe) {
            Ok(end) => read = (ino, end),
            Err(e) => {
                node.staged.note(ino, off, len);
                result = result.and(Err(e));
            }
        }
    }
    let last = stripe.write(node);
    result = result.and(last);
    node.staged.left(&leaving);
    if let Err(e) = &result {
        kos_types::log!(
            "fabricd: cannot move small writes from the metadata into stripes: {e}; retrying in {REST:?}"
        );
    }
    result.is_ok()
}

/// Put what the metadata has of a range into the stripe, and each one that is full into the pool. Answers how far the
/// last extent goes.
fn gather(node: &NodeState, (ino, off, end): (Ino, u64, u64), stripe: &mut Stripe) -> Result<u64> {
    let Some(policy) = policy_of(node, ino)? else { return Ok(end) };
    let mut from = off;
    loop {
        let found = read::starting(&*node.db, ino, from, end, EXTENTS_MAX)?;
        let Some((last, record)) = found.last() else { return Ok(from) };
        from = last + record.len;
        for (off, record) in found {
            if !stripe.takes(policy, &record) {
                std::mem::take(stripe).write(node)?;
            }
            stripe.add(policy, (ino, off), record);
        }
    }
}

/// How a file is kept; none where it is gone, or small enough to stay.
fn policy_of(node: &NodeState, ino: Ino) -> Result<Option<Policy>> {
    match read::inode(&*node.db, ino) {
        Ok(inode) if inode.attr.size > INLINE_BYTES_MAX as u64 => node.policies.of(&*node.db, ino).map(Some),
        Err(e) if e.kind() != Kind::Stale => Err(e),
        _ => Ok(None),
    }
}

/// One that is being filled.
#[derive(Default)]
struct Stripe {
    policy: Policy,
    data: Vec<u8>,
    extents: Vec<Staged>,
}

impl Stripe {
    fn takes(&self, policy: Policy, record: &ExtentRecord) -> bool {
        let is_full =
            self.extents.len() >= EXTENTS_MAX || self.data.len() + record.len as usize > STRIPE_BYTES;
        self.extents.is_empty() || (self.policy == policy && !is_full)
    }

    fn add(&mut self, policy: Policy, (ino, off): (Ino, u64), record: ExtentRecord) {
        // What is in a stripe has changed since.
        let Place::Inline(bytes) = record.place else { return };
        self.policy = policy;
        self.extents.push(Staged {
            ino,
            off,
            len: record.len,
            birth: record.birth,
            at: self.data.len() as u64,
        });
        self.data.extend(bytes);
    }

    fn write(self, node: &NodeState) -> Result<()> {
        let Self { policy, data, extents } = self;
        if extents.is_empty() {
            return Ok(());
        }
        let keep = |extents: &[Staged]| {
            extents.iter().for_each(|staged| node.staged.note(staged.ino, staged.off, staged.len));
        };
        let id = node.write_stripe(policy, &data).inspect_err(|_| keep(&extents))?;
        let stripe = (id, policy, data.len() as u64);
        let op = Op::Destage { stripe, extents: extents.clone() };
        match node.commit(Origin::default(), op) {
            // All of it was written again, and is noted.
            Err(e) if e.kind() == Kind::Busy => Ok(()),
            moved => moved.map(drop).inspect_err(|_| keep(&extents)),
        }
    }
}
