//! Swaps equivalent tasks that are adjacent in the queue, to improve data locality. If the next task's input
//! is not cached on the free node, a later task whose input is cached there starts instead. No core stays
//! idle, and unrelated tasks are not delayed.

use super::memory::Wait;
use super::view::{Request, State};
use super::walk::Walk;

/// The number of following tasks that are considered for a swap.
const LOOKED_AT_MAX: usize = 64;
/// A task can be overtaken for at most this multiple of its expected run time. After that it starts on any
/// free node.
const TURNS_MAX: u64 = 2;

/// Returns true if two jobs look identical to the scheduler, apart from their input data.
fn is_alike(one: &Request, other: &Request) -> bool {
    let names = |of: &Request| (of.name == one.name, of.workload == one.workload, of.of_type == one.of_type);
    let kind = |of: &Request| (of.uid, of.gid, of.need, of.priority, of.limit_ms, of.preempt);
    names(other) == (true, true, true) && kind(one) == kind(other) && one.wishes == other.wishes
}

impl Walk<'_> {
    /// Starts a later task on node `free` instead of item `at`, if only the later task's input is cached
    /// there. Returns true if it started one.
    pub(super) fn lets_go_first(&mut self, at: usize, free: usize) -> bool {
        let Some((other, wait)) = self.nearer(at, free) else { return false };
        self.data.waits.push((self.items[at].request.job, wait));
        self.begun.insert(other);
        self.begin(other, free);
        true
    }

    /// Finds an equivalent later task whose input is cached on node `free`, if item `at`'s input is cached
    /// elsewhere. Returns it with the wait to record for item `at`.
    fn nearer(&mut self, at: usize, free: usize) -> Option<(usize, Wait)> {
        let (request, items, now_ms) = (self.items[at].request, self.items, self.now_ms);
        let places = self.data.places(request);
        let home = (0..places.held.len()).find(|&node| places.are_at(node))?;
        let runs_ms = self.data.memory.learned_ms(&request.workload).filter(|_| !places.are_at(free))?;
        let since_ms = self.data.waits_since_ms(request.job, now_ms);
        let until_ms = since_ms + runs_ms * TURNS_MAX;
        // Stop at the first task of a different kind, which would be delayed if tasks behind it moved ahead.
        let others = self.later.iter().take(if now_ms < until_ms { LOOKED_AT_MAX } else { 0 });
        let others = others.take_while(|&&other| {
            items[other].state == State::Queued && is_alike(request, items[other].request)
        });
        let mut others = others.filter(|other| {
            !self.begun.contains(other) && !self.gangs.contains_key(&items[**other].request.job)
        });
        let &other = others.find(|&&other| self.data.places(items[other].request).are_at(free))?;
        let node = self.nodes[home].name.clone();
        Some((other, Wait { since_ms, until_ms, node, seen_ms: now_ms }))
    }
}
