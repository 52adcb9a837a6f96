//! Fair-share scheduling.
//!
//! Groups and users are ranked by their usage divided by their configured weight (shares). The group with the
//! lowest value goes first. Within a group, the user with the lowest value goes first. This follows Slurm's
//! Fair Tree.
//!
//! A task's usage is the largest fraction that it takes of any one cluster resource (Dominant Resource
//! Fairness, NSDI 2011). A user's usage has two parts: the user's running tasks, and an exponentially
//! decaying average of past usage.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use super::resources::ResourceVector;
use super::view::{NodeView, SchedRequest, SchedState, SchedTask};

/// The usage value that means 100% of the cluster. Usage is a fixed-point fraction of this value.
const FULL_CLUSTER: i64 = 1 << 32;
/// Usage decays in this many steps per half-life. Each step multiplies it by `DECAY_FACTOR` / 65536, which is
/// 2^(-1/16).
const DECAY_STEPS: u64 = 16;
const DECAY_FACTOR: u128 = 62_757;

/// The settings of the fair-share policy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FairShare {
    /// The time after which a user's past usage counts only half. If this is 0, past usage is ignored and
    /// only running tasks count. The policy is then plain Dominant Resource Fairness.
    pub half_life_ms: u64,
    /// The weights, keyed by `UID`, `GROUP`, or `GROUP/UID` for a user within a group. The default weight is
    /// 1.
    pub shares: BTreeMap<String, u64>,
}

impl FairShare {
    /// Returns two keys into the `shares` map. The first, `GROUP/UID`, is for the user's weight. The second,
    /// `GROUP`, is for the weight of the user's group. For a user without a group, both keys are the user ID.
    fn keys(&self, uid: u32) -> [String; 2] {
        let uid = uid.to_string();
        let member = |key: &&String| key.split_once('/').is_some_and(|(_, member)| member == uid);
        match self.shares.keys().find(member) {
            Some(own) => [own.clone(), own.split('/').take(1).collect()],
            None => [uid.clone(), uid],
        }
    }

    fn shares_of(&self, key: &str) -> u128 {
        self.shares.get(key).copied().unwrap_or(1).max(1).into()
    }
}

/// Each user's past usage of the cluster. Usage is the fraction of the cluster that the user occupied,
/// multiplied by the duration in milliseconds. It decays over time.
#[derive(Debug, Clone, Default)]
pub(super) struct FairShareUsage {
    users: BTreeMap<u32, u128>,
    /// The fraction of the cluster that each user's tasks occupied after the last scheduling round. The next
    /// round uses this to charge users for the time between the rounds. It cannot recompute the value,
    /// because some of the tasks may have finished by then.
    running: BTreeMap<u32, u128>,
    aged_ms: u64,
}

impl FairShareUsage {
    pub(super) fn account(&mut self, config: &FairShare, last_ms: u64, now_ms: u64) {
        if config.half_life_ms == 0 {
            return;
        }
        let step_ms = (config.half_life_ms / DECAY_STEPS).max(1);
        let steps = now_ms.saturating_sub(self.aged_ms) / step_ms;
        self.aged_ms += steps * step_ms;
        // Cap the loop at 64 half-lives, after which any usage is negligible.
        for _ in 0..steps.min(64 * DECAY_STEPS) {
            self.users.values_mut().for_each(|used| *used = (*used * DECAY_FACTOR) >> 16);
        }
        self.users.retain(|_, used| *used > 0);
        for (&uid, used) in &self.running {
            *self.users.entry(uid).or_default() += used * u128::from(now_ms.saturating_sub(last_ms));
        }
    }

    /// Records how much of the cluster each user occupies after this scheduling round. The next round charges
    /// the users for that usage.
    pub(super) fn set_running<'a>(
        &mut self,
        running: impl Iterator<Item = &'a SchedTask<'a>>,
        nodes: &[NodeView],
    ) {
        let total = total_capacity(nodes);
        self.running.clear();
        for item in running {
            *self.running.entry(item.request.uid).or_default() += dominant_share(item.request, total);
        }
    }

    /// Returns a user's average past usage, as a fraction of the cluster.
    ///
    /// The stored value is a decaying sum over time. A constant usage `x` makes that sum approach `x *
    /// half_life / ln 2`. This function solves that formula for `x`.
    fn average(&self, config: &FairShare, uid: u32) -> u128 {
        let used = self.users.get(&uid).copied().unwrap_or(0);
        (used * 693 / 1000).checked_div(config.half_life_ms.into()).unwrap_or(0)
    }

    /// Sorts tasks by fair share. `order` holds the task indexes, and must initially be in submission order.
    ///
    /// When a task is ranked, its owner's usage includes that owner's earlier queued tasks. Each further task
    /// of a user therefore ranks lower. As a result, users take turns even within one scheduling round.
    pub(super) fn sort(
        &self,
        config: &FairShare,
        items: &[SchedTask<'_>],
        nodes: &[NodeView],
        order: &mut [usize],
    ) {
        let total = total_capacity(nodes);
        let mut users: BTreeMap<u32, (u128, [String; 2])> = BTreeMap::new();
        for item in items {
            let uid = item.request.uid;
            let user = users.entry(uid).or_insert_with(|| (self.average(config, uid), config.keys(uid)));
            if matches!(item.state, SchedState::Running { .. }) {
                user.0 += dominant_share(item.request, total);
            }
        }
        let mut ranks = vec![0; items.len()];
        // Sort twice: first by the user's usage, then by the group's usage. The second sort decides the order
        // between groups. It is stable, so it preserves the order within each group.
        for level in [0, 1] {
            let mut used: BTreeMap<&str, u128> = BTreeMap::new();
            for (own, keys) in users.values() {
                *used.entry(&keys[level]).or_default() += own;
            }
            for &at in &*order {
                let key = &*users[&items[at].request.uid].1[level];
                let used = used.entry(key).or_default();
                ranks[at] = (*used << 16) / config.shares_of(key);
                *used += dominant_share(items[at].request, total);
            }
            order.sort_by_key(|&at| ranks[at]);
        }
    }
}

fn total_capacity(nodes: &[NodeView]) -> ResourceVector {
    nodes.iter().fold(ResourceVector::default(), |sum, node| sum + node.capacity.amount())
}

/// Returns the task's dominant share. The task needs some fraction of the cluster's cores, of its memory and
/// of its GPUs. The dominant share is the largest of these fractions.
fn dominant_share(request: &SchedRequest, total: ResourceVector) -> u128 {
    let parts: Vec<_> = request.need.amount().fractions_of(total, FULL_CLUSTER).into();
    parts.into_iter().max().and_then(|part| u128::try_from(part).ok()).unwrap_or(0)
}
