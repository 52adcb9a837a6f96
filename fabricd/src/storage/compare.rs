//! What a node has that was away, against what the tables say that it has: it frees the rest, and what it lacks is
//! written anew.

use std::collections::BTreeSet;
use std::time::Duration;

use kos_core::{Tables, keys, record};
use kos_rpc::ShardName;
use kos_types::{Result, StripeId};

use super::Log;
use super::nodes::OtherNode;
use super::stripes::Stripes;

/// Shards compared at once.
const SHARDS_MAX: usize = 8192;
/// What the node may take for a list of them.
const LIST_LIMIT: Duration = Duration::from_secs(10);

/// What came of it.
#[derive(Debug, Default)]
pub(crate) struct Compared {
    /// Shards that nothing named any more.
    pub(crate) freed: u64,
    /// Shards that nothing names yet, and that something may be about to name.
    pub(crate) undecided: Vec<ShardName>,
    /// Shards that it should have.
    pub(crate) lacking: u64,
}

impl Stripes {
    /// Compare all of a node's shards; `newest` is the stripe whose number was given out last. Ends early when `go_on`
    /// says so.
    pub(crate) fn compare(
        &self,
        node: &OtherNode,
        newest: StripeId,
        log: &dyn Log,
        go_on: impl Fn() -> bool,
    ) -> Result<Compared> {
        let mut compared = Compared::default();
        // Whether these get there in the end, their commits find out.
        let under_way = self.uncommitted.under_way();
        let mut after: Option<ShardName> = None;
        while go_on() {
            let page = node.client.list(after, SHARDS_MAX, LIST_LIMIT)?;
            let from = after.map_or(StripeId(0), |(id, _)| id);
            let last = page.last().filter(|_| page.len() == SHARDS_MAX).copied();
            let has: BTreeSet<ShardName> = page.into_iter().collect();
            let named = self.named(node, from, last.map_or(newest, |(id, _)| id))?;
            let in_page = |name: &&ShardName| after < Some(**name) && last.is_none_or(|last| **name <= last);
            let extra: Vec<ShardName> = has.difference(&named).copied().collect();
            self.free_extra(node, &extra, log, &mut compared)?;
            for &(id, index) in named.difference(&has).filter(in_page) {
                if id <= newest && !under_way.contains(&id) {
                    self.rejudge(id, |damaged| damaged | 1 << index)?;
                    compared.lacking += 1;
                }
            }
            after = last;
            if after.is_none() {
                break;
            }
        }
        Ok(compared)
    }

    /// Look again at what was undecided.
    pub(crate) fn decide(
        &self,
        node: &OtherNode,
        undecided: &[ShardName],
        log: &dyn Log,
    ) -> Result<Compared> {
        let mut compared = Compared::default();
        self.free_extra(node, undecided, log, &mut compared)?;
        Ok(compared)
    }

    /// The shards that the tables give a node, of stripes from one to another.
    fn named(&self, node: &OtherNode, from: StripeId, last: StripeId) -> Result<BTreeSet<ShardName>> {
        let mut named = BTreeSet::new();
        let mut next = keys::stripe(from);
        let end = keys::stripe(StripeId(last.0.saturating_add(1)));
        loop {
            let stripes = self.db.scan(&next, &end, SHARDS_MAX)?;
            for (key, value) in &stripes {
                let (id, stripe) = (StripeId(keys::field(key, 1)), record::Stripe::decode(value)?);
                let own = (0..).take(stripe.policy.geometry.n());
                let own = own.filter(|&index| stripe.placement.node(index) == node.client.node());
                named.extend(own.map(|index| (id, index)));
            }
            match stripes.last() {
                Some((key, _)) if stripes.len() == SHARDS_MAX => next = [key.as_slice(), &[0]].concat(),
                _ => return Ok(named),
            }
        }
    }

    /// Have a node free those that nothing names or is about to name.
    fn free_extra(
        &self,
        node: &OtherNode,
        extra: &[ShardName],
        log: &dyn Log,
        compared: &mut Compared,
    ) -> Result<()> {
        if extra.is_empty() {
            return Ok(());
        }
        // In this order: what is committed is named before it is no more under way.
        let under_way = self.uncommitted.under_way();
        let (mut mine, mut free) = (BTreeSet::new(), Vec::new());
        for &(id, index) in extra {
            // Whoever repairs it may be putting it there.
            if under_way.contains(&id) || !mine.contains(&id) && !self.repairing().insert(id) {
                compared.undecided.push((id, index));
                continue;
            }
            mine.insert(id);
            let stripe = kos_core::read::stripe(&*self.db, id)?;
            if stripe.is_none_or(|stripe| stripe.placement.node(index) != node.client.node()) {
                free.push((id, index));
            }
        }
        // A power cut must not bring back what names them, nor may another machine's tables: these were there before it is asked.
        let is_sure = || log.sync().and_then(|()| log.confirm_lead());
        let freed = if free.is_empty() {
            Ok(())
        } else {
            is_sure().and_then(|()| self.release(node, &free, LIST_LIMIT))
        };
        let mut repairing = self.repairing();
        for id in mine {
            repairing.remove(&id);
        }
        drop(repairing);
        freed.map(|()| compared.freed += free.len() as u64)
    }

    /// Judge every stripe anew: a node has come or gone. Ends early when `go_on` says so.
    pub(crate) fn rejudge_all(&self, go_on: impl Fn() -> bool) -> Result<()> {
        let (mut next, end) = (keys::STRIPES.to_vec(), keys::end_of(keys::STRIPES));
        while go_on() {
            let stripes = self.db.scan(&next, &end, SHARDS_MAX)?;
            for (key, _) in &stripes {
                self.rejudge(StripeId(keys::field(key, 1)), |damaged| damaged)?;
            }
            match stripes.last() {
                Some((key, _)) if stripes.len() == SHARDS_MAX => next = [key.as_slice(), &[0]].concat(),
                _ => break,
            }
        }
        Ok(())
    }
}
