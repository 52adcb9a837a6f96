//! Fair-share scheduling.
//!
//! Users form a tree below their groups, as in Slurm's Fair Tree. The group with the lowest usage relative to
//! its shares goes first, and within it the user with the lowest. A task's usage is its share of its dominant
//! resource (DRF, NSDI 2011). A user's usage is that of the running tasks plus an exponentially decaying
//! average of the past.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec;
use alloc::vec::Vec;

use super::resources::Amount;
use super::view::{Item, NodeView, Request, State};

/// The fixed-point usage value that represents the whole cluster.
const WHOLE: i64 = 1 << 32;
/// Usage decays in this many steps per half-life. Each step multiplies it by `STEP_LEAVES` / 65536, which is
/// 2^(-1/16).
const STEPS: u64 = 16;
const STEP_LEAVES: u128 = 62_757;

/// The settings of the fair-share policy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fair {
    /// The half-life of past usage. With 0, only running tasks count, which is plain Dominant Resource
    /// Fairness.
    pub half_life_ms: u64,
    /// The weights, keyed by `UID`, `GROUP`, or `GROUP/UID` for a user within a group. The default weight is
    /// 1.
    pub shares: BTreeMap<String, u64>,
}

impl Fair {
    /// Returns a user's keys in `shares`, as `[user, top level]`. The top level is the user's group, or the
    /// user if there is no group.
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

/// Each user's decayed past usage, measured as a fraction of the cluster multiplied by milliseconds.
#[derive(Debug, Clone, Default)]
pub(super) struct Usage {
    users: BTreeMap<u32, u128>,
    /// Each user's usage since the last round. It is stored because tasks that finish are missing from the
    /// next round's input.
    running: BTreeMap<u32, u128>,
    aged_ms: u64,
}

impl Usage {
    pub(super) fn account(&mut self, terms: &Fair, last_ms: u64, now_ms: u64) {
        if terms.half_life_ms == 0 {
            return;
        }
        let step_ms = (terms.half_life_ms / STEPS).max(1);
        let steps = now_ms.saturating_sub(self.aged_ms) / step_ms;
        self.aged_ms += steps * step_ms;
        // Cap the loop at 64 half-lives, after which any usage is negligible.
        for _ in 0..steps.min(64 * STEPS) {
            self.users.values_mut().for_each(|used| *used = (*used * STEP_LEAVES) >> 16);
        }
        self.users.retain(|_, used| *used > 0);
        for (&uid, used) in &self.running {
            *self.users.entry(uid).or_default() += used * u128::from(now_ms.saturating_sub(last_ms));
        }
    }

    /// Records the tasks that run from this round on, so that the next round can charge their users.
    pub(super) fn note<'a>(&mut self, running: impl Iterator<Item = &'a Item<'a>>, nodes: &[NodeView]) {
        let whole = whole(nodes);
        self.running.clear();
        for item in running {
            *self.running.entry(item.request.uid).or_default() += dominant(item.request, whole);
        }
    }

    /// Returns the constant usage that is equivalent to a user's decayed total. A constant usage `x`
    /// accumulates to `x * half_life / ln 2`.
    fn average(&self, terms: &Fair, uid: u32) -> u128 {
        let used = self.users.get(&uid).copied().unwrap_or(0);
        (used * 693 / 1000).checked_div(terms.half_life_ms.into()).unwrap_or(0)
    }

    /// Sorts `order` from submission order into fair-share order. Each task counts as usage for its owner's
    /// later tasks, so owners alternate within one round.
    pub(super) fn sort(&self, terms: &Fair, items: &[Item<'_>], nodes: &[NodeView], order: &mut [usize]) {
        let whole = whole(nodes);
        let mut users: BTreeMap<u32, (u128, [String; 2])> = BTreeMap::new();
        for item in items {
            let uid = item.request.uid;
            let user = users.entry(uid).or_insert_with(|| (self.average(terms, uid), terms.keys(uid)));
            if matches!(item.state, State::Running { .. }) {
                user.0 += dominant(item.request, whole);
            }
        }
        let mut turns = vec![0; items.len()];
        // Sort by user and then by group. The sort is stable, so groups take precedence and the order within
        // each group is preserved.
        for level in [0, 1] {
            let mut used: BTreeMap<&str, u128> = BTreeMap::new();
            for (own, keys) in users.values() {
                *used.entry(&keys[level]).or_default() += own;
            }
            for &at in &*order {
                let key = &*users[&items[at].request.uid].1[level];
                let used = used.entry(key).or_default();
                turns[at] = (*used << 16) / terms.shares_of(key);
                *used += dominant(items[at].request, whole);
            }
            order.sort_by_key(|&at| turns[at]);
        }
    }
}

fn whole(nodes: &[NodeView]) -> Amount {
    nodes.iter().fold(Amount::default(), |sum, node| sum + node.capacity.amount())
}

/// Returns the task's dominant share: its largest fraction of any of the cluster's resources.
fn dominant(request: &Request, whole: Amount) -> u128 {
    let parts: Vec<_> = request.need.amount().parts(whole, WHOLE).into();
    parts.into_iter().max().and_then(|part| u128::try_from(part).ok()).unwrap_or(0)
}
