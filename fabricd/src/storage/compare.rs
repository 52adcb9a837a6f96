//! What a node has that was away, against what the tables say that it has: it frees the rest, and what it lacks is
//! written anew.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kos_core::{Tables, keys, record};
use kos_rpc::ShardName;
use kos_types::{Kind, Result, StripeId};

use super::Log;
use super::nodes::OtherNode;
use super::repair::Move;
use super::safety::Surplus;
use super::stripes::Stripes;

/// Shards compared at once.
const SHARDS_MAX: usize = 8192;
/// What the node may take for a list of them.
const LIST_LIMIT: Duration = Duration::from_secs(10);
/// One batch verifies surplus shards for this long; the rest wait for the next batch.
const VERIFY_LIMIT: Duration = Duration::from_secs(1);

/// What came of it.
#[derive(Debug, Default)]
pub(crate) struct Compared {
    /// Shards that nothing named any more.
    pub(crate) freed: u64,
    /// Shards that nothing names yet, and that something may be about to name; and surplus shards that may be needed.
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
        if go_on() {
            match node.client.list_unreadable(LIST_LIMIT) {
                // Release 0.1.0 keeps no unreadable shards.
                Err(e) if e.kind() == Kind::Invalid => {}
                unreadable => self.free_extra(node, &unreadable?, log, &mut compared)?,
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

    /// Has a node free the shards of dead stripes, and the surplus shards that live stripes do not need.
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
        let mut mine = BTreeSet::new();
        let settled = self.settle(node, extra, log, (&mut mine, compared));
        self.repairing().retain(|id| !mine.contains(id));
        settled
    }

    /// Frees, adopts or postpones each shard. `mine` collects the stripes that were locked against repairs.
    fn settle(
        &self,
        node: &OtherNode,
        extra: &[ShardName],
        log: &dyn Log,
        (mine, compared): (&mut BTreeSet<StripeId>, &mut Compared),
    ) -> Result<()> {
        // In this order: what is committed is named before it is no more under way.
        let under_way = self.uncommitted.under_way();
        let (began, holder) = (Instant::now(), node.client.node());
        let (mut free, mut adopted) = (Vec::new(), Vec::<Move>::new());
        for &(id, index) in extra {
            let name = (id, index);
            // A repair or a commit may be putting the shard there.
            if under_way.contains(&id) || !mine.contains(&id) && !self.repairing().insert(id) {
                compared.undecided.push(name);
                continue;
            }
            let was_unlocked = mine.insert(id);
            let changes = free.len() + adopted.len();
            match kos_core::read::stripe(&*self.db, id)? {
                None => free.push(name),
                Some(stripe) if stripe.placement.node(index) == holder => {}
                // An adoption changes the placement that the next decision on its stripe depends on.
                Some(_)
                    if began.elapsed() > VERIFY_LIMIT || adopted.last().is_some_and(|last| last.id == id) =>
                {
                    compared.undecided.push(name);
                }
                Some(stripe) => match self.decide_surplus(holder, name, &stripe)? {
                    Surplus::Free => free.push(name),
                    Surplus::Adopt => match self.adoption(holder, name, &stripe)? {
                        Some(adoption) => adopted.push(adoption),
                        None => compared.undecided.push(name),
                    },
                    Surplus::Keep => compared.undecided.push(name),
                },
            }
            // A shard that stays must not delay its stripe's rebuild.
            if was_unlocked && free.len() + adopted.len() == changes {
                mine.remove(&id);
                self.repairing().remove(&id);
            }
        }
        self.adopt(adopted, log)?;
        if !free.is_empty() {
            // A power cut must not bring back what names them, nor may another machine's tables: these were there before it is asked.
            log.sync().and_then(|()| log.confirm_lead())?;
            self.release(node, &free, LIST_LIMIT, compared)?;
        }
        Ok(())
    }

    /// Reassesses the stripes that `is_affected` selects, after a node has come or gone. Ends early when `go_on` says so.
    pub(crate) fn rejudge_where(
        &self,
        is_affected: impl Fn(&record::Stripe) -> bool,
        go_on: impl Fn() -> bool,
    ) -> Result<()> {
        let (mut next, end) = (keys::STRIPES.to_vec(), keys::end_of(keys::STRIPES));
        while go_on() {
            let stripes = self.db.scan(&next, &end, SHARDS_MAX)?;
            for (key, value) in &stripes {
                if is_affected(&record::Stripe::decode(value)?) {
                    self.rejudge(StripeId(keys::field(key, 1)), |damaged| damaged)?;
                }
            }
            match stripes.last() {
                Some((key, _)) if stripes.len() == SHARDS_MAX => next = [key.as_slice(), &[0]].concat(),
                _ => break,
            }
        }
        Ok(())
    }
}
