//! The recoder: replaces stripes that are less safe than a policy promises. Unlike compaction, it starts at
//! once, and also replaces stripes that snapshots refer to. A new stripe holds the same bytes at the same
//! offsets, so files and snapshots that shared the old stripe share the new one.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::policy::DEPTH_MAX;
use kos_core::promises::{Promises, StripedExtent, chosen_codes};
use kos_core::record::Stripe;
use kos_core::{keys, read};
use kos_types::{Error, FileKind, Ino, Kind, Op, Origin, Pin, Policy, Recode, Result, StripeId};
use roaring::RoaringTreemap;

use super::pace::Pace;
use crate::committer::NodeState;
use crate::metadata::changed_files::with_descendants;
use crate::storage::protection::{FailureDomains, Shortfall};
use crate::storage::range_summary::StripeKind;
use crate::storage::recode_queue::RecodeScope;
use crate::sync::thread::{Stop, Worker};

/// Interval between checks of the queue.
const PERIOD: Duration = Duration::from_millis(100);
/// How long a starting server waits for the first pass, so that a small filesystem is healthy from the start.
const STARTUP_WAIT: Duration = Duration::from_secs(1);
/// The same for a new leader, whose clients are waiting.
const FAILOVER_WAIT: Duration = Duration::from_millis(50);
/// How long one sync request recodes a file. The mount holds a lease meanwhile, and repeats the request without it.
const SYNC_BUDGET: Duration = Duration::from_secs(2);

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    let wait = if node.db.is_elected() { FAILOVER_WAIT } else { STARTUP_WAIT };
    let (first_pass, first_pass_ended) = mpsc::channel::<()>();
    let mut first_pass = Some(first_pass);
    let worker = Worker::start("recoder", move |stop| {
        run_pass(&node, stop);
        drop(first_pass.take());
        while stop.sleep(PERIOD) {
            run_pass(&node, stop);
        }
    })?;
    // The wait ends when the channel closes or the time is up. No message is ever sent.
    _ = first_pass_ended.recv_timeout(wait);
    Ok(worker)
}

fn run_pass(node: &NodeState, stop: &Stop) {
    let (queue, domains) = (&node.stripes.recoding, node.stripes.failure_domains());
    let Some(scope) = queue.begin(&domains, Instant::now()) else { return };
    let pace = Pace::new(&node.stripes, |settings| settings.rate_max);
    let mut pass = RecodePass { node, stop, pace, domains, recoded: 0, failed: None };
    let scanned = pass.run(&scope);
    let synced = if pass.recoded > 0 { node.sync() } else { Ok(()) };
    if pass.recoded > 0 {
        node.events
            .add("recoded", &format!("{} extents are now as safe as their policies promise", pass.recoded));
    }
    let (were_moves_held, failed) = (scope.all_stripes, scanned.and(synced).err().map(|e| (e, scope)));
    queue.end(failed.or(pass.failed), Instant::now());
    if were_moves_held {
        node.stripes.defects.unpark();
    }
}

struct RecodePass<'a> {
    node: &'a NodeState,
    stop: &'a Stop,
    pace: Pace,
    domains: FailureDomains,
    /// The number of extents that now refer to a new stripe.
    recoded: u64,
    /// The first failure, and what must be examined again because of all failures.
    failed: Option<(Error, RecodeScope)>,
}

impl RecodePass<'_> {
    fn run(&mut self, scope: &RecodeScope) -> Result<()> {
        let (db, domains) = (&*self.node.db, self.domains.clone());
        let Some(files) = with_descendants(db, scope.inodes.clone(), || !self.stop.is_set())? else {
            return self.scan([keys::EXTENTS.to_vec()], |_| true);
        };
        self.scan(files.into_iter().map(keys::extents), |_| true)?;
        if !scope.all_policies && !scope.all_stripes {
            return Ok(());
        }
        // Most filesystems have no stripe that falls short of any code in use. The summaries of the
        // stripes show that, which saves resolving the policy of every file.
        let (default, mut codes) = (Policy::default(), chosen_codes(db)?);
        codes.push(domains.default_code());
        let may_fall_short = |kind: StripeKind| {
            let class = if scope.all_policies { default.class } else { kind.policy.class };
            (scope.all_policies || kind.policy.geometry.m() > 0)
                && codes.iter().any(|&geometry| {
                    domains
                        .shortfall_of(kind.policy, Policy { class, geometry, ..default }, || {
                            kind.may_be_exposed
                        })
                        .is_some()
                })
        };
        let mut candidates = RoaringTreemap::new();
        self.node.stripes.for_each_range_with(
            may_fall_short,
            || self.check_stop(),
            |records| {
                let found = records.iter().filter(|(_, stripe)| {
                    may_fall_short(StripeKind {
                        policy: stripe.policy,
                        may_be_exposed: domains.depends_on_one_machine(stripe),
                    })
                });
                candidates.extend(found.map(|(id, _)| id.0));
                Ok(())
            },
        )?;
        if candidates.is_empty() {
            Ok(())
        } else {
            self.scan([keys::EXTENTS.to_vec()], |id| candidates.contains(id.0))
        }
    }

    fn check_stop(&self) -> Result<()> {
        if self.stop.is_set() { Err(Error::new(Kind::Interrupted, "the server is stopping")) } else { Ok(()) }
    }

    /// Examines the extents whose keys start with one of `prefixes`.
    fn scan(
        &mut self,
        prefixes: impl IntoIterator<Item = Vec<u8>>,
        is_candidate: impl Fn(StripeId) -> bool,
    ) -> Result<()> {
        let db = &*self.node.db;
        let mut promises = Promises::new(db, self.domains.default_code())?;
        for prefix in prefixes {
            self.check_stop()?;
            // The history comes last, because writes move extents there during the scan.
            for record in
                read::records(db, &prefix).chain(read::records(db, &[keys::HISTORY, &prefix].concat()))
            {
                self.check_stop()?;
                let (key, value) = record?;
                let Some(extent) =
                    StripedExtent::decode(&key, &value)?.filter(|extent| is_candidate(extent.stripe))
                else {
                    continue;
                };
                let Some(stripe) = read::stripe(db, extent.stripe)? else { continue };
                let policies = match promises.of(&extent) {
                    // A snapshot was deleted.
                    Err(e) if e.kind() == Kind::Stale => {
                        promises = Promises::new(db, self.domains.default_code())?;
                        promises.of(&extent)?
                    }
                    policies => policies?,
                };
                self.examine(&extent, &stripe, &policies)?;
            }
        }
        Ok(())
    }

    fn examine(&mut self, extent: &StripedExtent, stripe: &Stripe, policies: &[(u64, Policy)]) -> Result<()> {
        let shortfall = policies.iter().find_map(|&(_, policy)| self.domains.shortfall(stripe, policy));
        let Some(shortfall) = shortfall else { return Ok(()) };
        let Some(wanted) = replacement_policy(self.node, &self.domains, extent)? else { return Ok(()) };
        if self.node.stripes.failure_domains() != self.domains {
            return Err(Error::new(Kind::Busy, "the machines or disks have just changed"));
        }
        self.node.stripes.recoding.note_found();
        let began = Instant::now();
        match recode(self.node, &self.domains, (extent, stripe), (wanted, shortfall)) {
            Ok(()) => {
                self.recoded += 1;
                // A program may wait in fsync(2) for a change of policy, so that work is not paced.
                if shortfall == Shortfall::Exposed {
                    let written = stripe.len * wanted.geometry.n() as u64 / wanted.geometry.k() as u64;
                    self.pace.rest(&self.node.stripes, self.stop, began, stripe.len + written);
                }
            }
            Err(e) => {
                let (_, again) = self.failed.get_or_insert_with(|| (e, RecodeScope::default()));
                match shortfall {
                    Shortfall::Policy => again.add_file(extent.ino),
                    Shortfall::Exposed => again.all_stripes = true,
                }
            }
        }
        Ok(())
    }
}

/// Returns the policy for a stripe that replaces that of `extent`, or `None` if the extent no longer needs one.
fn replacement_policy(
    node: &NodeState,
    domains: &FailureDomains,
    extent: &StripedExtent,
) -> Result<Option<Policy>> {
    let &StripedExtent { ino, off, len, stripe, .. } = extent;
    let resolve = || Promises::new(&*node.db, domains.default_code())?.for_recoding(ino, (off, len), stripe);
    match resolve() {
        // A snapshot was deleted.
        Err(e) if e.kind() == Kind::Stale => resolve(),
        wanted => wanted,
    }
}

/// Gives an extent that only snapshots hold a stripe of class `disk`, so that its memory can be freed.
pub(crate) fn move_to_disk(node: &NodeState, extent: &StripedExtent) -> Result<()> {
    let Some(stripe) = read::stripe(&*node.db, extent.stripe)? else { return Ok(()) };
    let domains = node.stripes.failure_domains();
    let promised = replacement_policy(node, &domains, extent)?.unwrap_or(stripe.policy);
    // A stripe of class `scratch` has no parity, and a new one must be as safe as other data on disk.
    let geometry = domains.default_code().safest(promised.geometry);
    let wanted = Policy { geometry, compress: promised.compress, ..Policy::default() };
    recode(node, &domains, (extent, &stripe), (wanted, Shortfall::Policy))
}

/// Makes an extent, and all its versions in snapshots, refer to a stripe that meets the policy `wanted`.
fn recode(
    node: &NodeState,
    domains: &FailureDomains,
    (extent, stripe): (&StripedExtent, &Stripe),
    (wanted, shortfall): (Policy, Shortfall),
) -> Result<()> {
    let &StripedExtent { ino, off, len, stripe: old, .. } = extent;
    let replace = |new, is_written| {
        let must_tolerate_loss = shortfall == Shortfall::Exposed;
        let op = Op::Recode(Recode { ino, off, len, old, new, is_written, must_tolerate_loss });
        node.commit(Origin::default(), op).map(drop)
    };
    let write = || {
        let policy = domains.policy_now(wanted);
        if shortfall == Shortfall::Exposed && !domains.can_protect(policy.geometry) {
            return Err(Error::new(Kind::Io, "too few machines or disks accept data"));
        }
        if node.stripes.defects.is_lost(old) {
            return Err(Error::new(Kind::Io, "part of the data is lost"));
        }
        check_space(node, ino, policy, stripe.len)?;
        let mut data = vec![0; stripe.len as usize];
        node.stripes.read_verified(old)?.read(0, &mut data)?;
        let new = node.write_stripe(policy, &data)?;
        replace((new, policy, stripe.len), true)?;
        node.stripes.replacements.insert(old, new);
        node.stripes.recoding.note_recoded(stripe.len);
        Ok(())
    };
    let earlier = node
        .stripes
        .replacements
        .get(old)
        .filter(|&new| node.stripes.has_all_shards(new).is_ok_and(|has_all| has_all));
    let record = earlier.map(|new| read::stripe(&*node.db, new)).transpose()?.flatten();
    let done = match earlier.zip(record).filter(|(_, record)| domains.shortfall(record, wanted).is_none()) {
        Some((new, record)) => replace((new, record.policy, record.len), false),
        None => write(),
    };
    match done {
        // The extent was deleted or overwritten meanwhile.
        Err(e) if e.kind() == Kind::NotFound => Ok(()),
        done => done,
    }
}

/// Fails if a new stripe would take space that accepted writes have reserved.
fn check_space(node: &NodeState, ino: Ino, policy: Policy, len: u64) -> Result<()> {
    if policy.pin == Pin::None && node.stripes.has_headroom()? {
        return Ok(());
    }
    let pool = &node.stripes.pool;
    // Only a snapshot may still have the file.
    let account = if read::inode(&*node.db, ino).is_ok() { ino } else { kos_types::ROOT };
    node.reservations.reserve(&*node.db, pool, &node.policies, account, (len, 0))?;
    node.reservations.release(pool, account, len);
    Ok(())
}

/// Makes the data of a file as safe as its policy promises, for fsync(2). For a directory, waits for the files
/// that were moved into it or whose policy was set on it. The caller must sync the metadata afterwards.
///
/// # Errors
/// `Busy` if the work is unfinished, and the caller should call again.
pub(crate) fn complete_policy_change(node: &NodeState, ino: Ino) -> Result<()> {
    if !node.stripes.recoding.has_policy_changes() || ino.view() != 0 {
        return Ok(());
    }
    let deadline = Instant::now() + SYNC_BUDGET;
    match read::inode(&*node.db, ino).map(|inode| inode.attr) {
        Ok(attr) if attr.kind == FileKind::Dir => await_dir(node, ino, deadline),
        Ok(attr) if attr.nlink > 1 || is_queued(node, ino)? => recode_file(node, ino, deadline),
        Err(e) if e.kind() != Kind::Stale => Err(e),
        _ => Ok(()),
    }
}

fn unfinished() -> Error {
    Error::new(Kind::Busy, "the data is still being converted to its new policy")
}

/// Whether a file with one name, or one of its ancestors, is in the queue.
fn is_queued(node: &NodeState, mut ino: Ino) -> Result<bool> {
    let mut path = vec![ino];
    while let Some(parent) = read::any_parent(&*node.db, ino)?.filter(|_| path.len() < DEPTH_MAX) {
        path.push(parent);
        ino = parent;
    }
    Ok(node
        .stripes
        .recoding
        .any(|scope| scope.all_policies || path.iter().any(|ino| scope.inodes.contains(ino))))
}

fn await_dir(node: &NodeState, dir: Ino, deadline: Instant) -> Result<()> {
    let queue = &node.stripes.recoding;
    let before = queue.progress();
    let is_waiting = || queue.any(|scope| scope.inodes.contains(&dir) || scope.parents.contains(&dir));
    if !is_waiting() {
        return Ok(());
    }
    loop {
        node.db.check_writable()?;
        let now = queue.progress();
        if now.completed >= before.requested {
            return Ok(());
        }
        if let Some(error) = now.error.filter(|_| now.failed_passes > before.failed_passes && !is_waiting()) {
            // The failure may concern only files elsewhere.
            for ino in queue.inodes() {
                if read::is_below(&*node.db, ino, dir)? {
                    return Err(Error::new(Kind::Io, error));
                }
            }
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(unfinished());
        }
        thread::sleep(PERIOD / 10);
    }
}

fn recode_file(node: &NodeState, ino: Ino, deadline: Instant) -> Result<()> {
    let (db, domains) = (&*node.db, node.stripes.failure_domains());
    // A database syncs one large file very often, and must not pay for a scan each time.
    let requested = node.stripes.recoding.progress().requested;
    if node.stripes.verified_files.get(ino) == Some(requested) {
        return Ok(());
    }
    let mut promises = Promises::new(db, domains.default_code())?;
    let retry_if_stale = |e: Error| if e.kind() == Kind::Stale { unfinished() } else { e };
    for record in read::records(db, &keys::extents(ino)) {
        let (key, value) = record?;
        let Some(extent) = StripedExtent::decode(&key, &value)? else { continue };
        let Some(stripe) = read::stripe(db, extent.stripe)? else { continue };
        let policies = promises.of(&extent).map_err(retry_if_stale)?;
        let [(0, live), ..] = policies[..] else { break };
        if domains.shortfall(&stripe, live) == Some(Shortfall::Policy)
            && let Some(wanted) = replacement_policy(node, &domains, &extent).map_err(retry_if_stale)?
        {
            recode(node, &domains, (&extent, &stripe), (wanted, Shortfall::Policy))?;
            if Instant::now() > deadline {
                return Err(unfinished());
            }
        }
    }
    node.stripes.verified_files.insert(ino, requested);
    Ok(())
}

/// Returns the policy of a file's first stripe that falls short of the file's policy.
pub(crate) fn weak_stripe_policy(node: &NodeState, ino: Ino) -> Result<Option<Policy>> {
    let (db, domains) = (&*node.db, node.stripes.failure_domains());
    let wanted = node.policies.effective(db, ino)?.policy(domains.default_code())?;
    for record in read::records(db, &keys::extents(ino)) {
        let (key, value) = record?;
        let Some(extent) = StripedExtent::decode(&key, &value)? else { continue };
        if let Some(weak) =
            read::stripe(db, extent.stripe)?.filter(|stripe| domains.shortfall(stripe, wanted).is_some())
        {
            return Ok(Some(weak.policy));
        }
    }
    Ok(None)
}
