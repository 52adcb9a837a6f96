//! Data locality: a task prefers the node that has cached most of its input.
//!
//! If that node is busy and another node is free, the task may wait for the busy node. The wait is limited to
//! the time that the free node would need to fetch the missing data. The task waits only if the busy node is
//! expected to have capacity within that time. No resources are reserved during the wait.

use alloc::collections::{BTreeMap, BinaryHeap};
use alloc::rc::Rc;
use alloc::vec;
use alloc::vec::Vec;
use core::cmp::Reverse;

use kos_types::JobId;

use super::explain::estimated_remaining_ms;
use super::forecast::Forecast;
use super::memory::{LocalityWait, SchedulerMemory};
use super::pass::SchedulingPass;
use super::view::{CachedInput, SchedAction, SchedRequest, SchedState, SchedTask};

/// A callback that reports how much of a job's input each node has cached. The result is indexed by node, and
/// is empty if the job has no input. The scheduler calls it only for jobs that could start now, so a long
/// queue causes no extra lookups.
pub type LocalityLookup<'a> = dyn Fn(&SchedRequest) -> Vec<CachedInput> + 'a;

/// The assumed transfer rate between nodes until one is measured, in bytes per millisecond. It corresponds to
/// a 1 Gbit/s link.
const DEFAULT_TRANSFER_RATE: u64 = 100_000;
/// The minimum amount of cached input that influences the choice of a node. Fetching a smaller amount takes
/// less time than starting a task.
const BYTES_MIN: u64 = 1_000_000;
/// The maximum number of tasks that may be delayed for data locality at once. Such a task waits for a busy
/// node that has cached its input. The number is limited because every scheduling round examines each of
/// these tasks again.
const WAITING_MAX: usize = 256;

/// How a job's cached input is distributed across the nodes.
#[derive(Clone)]
pub(super) struct InputLocations {
    /// How much of the job's input each node has cached, indexed by node. The list is empty if the amounts
    /// are too small to influence the choice of a node.
    pub(super) cached: Rc<[CachedInput]>,
    /// The largest number of bytes cached on any one node.
    max_cached: u64,
}

impl InputLocations {
    fn new(cached: Vec<CachedInput>) -> Self {
        let is_significant = cached.iter().any(|cached| cached.score() >= BYTES_MIN);
        let max_cached = cached.iter().map(|cached| cached.cached).max().unwrap_or(0);
        Self { cached: if is_significant { cached.into() } else { Rc::default() }, max_cached }
    }

    /// Returns true if the given node has cached at least as much of the job's input as any other node. The
    /// node must also have cached at least `BYTES_MIN` bytes.
    pub(super) fn is_best_node(&self, node: usize) -> bool {
        self.max_cached >= BYTES_MIN && self.cached[node].cached == self.max_cached
    }
}

/// The state that one scheduling round uses to place tasks on the nodes that have cached their input.
pub(super) struct LocalityState<'a> {
    lookup: &'a LocalityLookup<'a>,
    pub(super) memory: &'a SchedulerMemory,
    /// Where each job's input is cached. An entry is added the first time that this scheduling round looks up
    /// the job.
    locations: BTreeMap<JobId, InputLocations>,
    /// A forecast of each node's free resources over time. It accounts for the tasks that are already waiting
    /// for that node. The forecasts are built on first use.
    forecasts: Vec<Forecast>,
    pub(super) waits: Vec<(JobId, LocalityWait)>,
}

impl<'a> LocalityState<'a> {
    pub(super) const fn new(of: &'a LocalityLookup<'a>, memory: &'a SchedulerMemory) -> Self {
        Self { lookup: of, memory, locations: BTreeMap::new(), forecasts: Vec::new(), waits: Vec::new() }
    }

    /// Returns where a job's input is cached, looking it up at most once per round.
    pub(super) fn locations(&mut self, request: &SchedRequest) -> InputLocations {
        self.locations
            .entry(request.job)
            .or_insert_with(|| InputLocations::new((self.lookup)(request)))
            .clone()
    }

    /// Returns the time at which the job began to wait for a node that has cached its input. Returns `now_ms`
    /// if the job has not waited yet.
    pub(super) fn waits_since_ms(&self, job: JobId, now_ms: u64) -> u64 {
        self.memory.waits.get(&job).map_or(now_ms, |wait| wait.since_ms)
    }
}

impl SchedulingPass<'_> {
    /// Decides whether to delay a task that could start now, because a busy node has cached more of the
    /// task's input. If so, records the delay and returns true. `at` is the task's index. `free` is the node
    /// on which the task could start now.
    pub(super) fn waits_for_data(&mut self, at: usize, free: usize) -> bool {
        let (request, now_ms) = (self.items[at].request, self.now_ms);
        let cached = self.locality.locations(request).cached;
        if cached.is_empty() || self.locality.waits.len() >= WAITING_MAX {
            return false;
        }
        let since_ms = self.locality.waits_since_ms(request.job, now_ms);
        let transfer_rate = self.locality.memory.transfer_rate.unwrap_or(DEFAULT_TRANSFER_RATE);
        let pays_until =
            |node: usize| since_ms + cached[node].cached.saturating_sub(cached[free].cached) / transfer_rate;
        let suits = |node: usize| {
            self.reservation_allows(request, node)
                && self.allocator.admits(request, node, self.nodes[node].capacity.amount())
        };
        let better_nodes = (0..cached.len()).map(|node| (pays_until(node), node));
        let mut better_nodes: Vec<_> =
            better_nodes.filter(|&(until_ms, node)| until_ms > now_ms && suits(node)).collect();
        better_nodes.sort_unstable_by_key(|&(until_ms, node)| (Reverse(until_ms), node));
        let found =
            better_nodes.into_iter().find(|&(until_ms, node)| self.has_capacity_by(at, node, until_ms));
        if let Some((until_ms, node)) = found {
            let node = self.nodes[node].name.clone();
            self.locality
                .waits
                .push((request.job, LocalityWait { since_ms, until_ms, node, seen_ms: now_ms }));
        }
        found.is_some()
    }

    /// Returns true if a busy node is expected to have room for a task in time. `at` is the task's index, and
    /// `until_ms` is the deadline. If so, also adds the task to the node's forecast, so that later tasks
    /// queue behind it.
    fn has_capacity_by(&mut self, at: usize, node: usize, until_ms: u64) -> bool {
        if self.locality.forecasts.is_empty() {
            self.locality.forecasts = self.forecasts();
        }
        let item = &self.items[at];
        let mut forecast = self.locality.forecasts[node].clone();
        let takes_ms = estimated_remaining_ms(self.locality.memory, self.now_ms, item);
        let starts_ms = forecast.start(item.request.need.amount(), takes_ms, |_| true);
        let is_soon = starts_ms.is_some_and(|starts_ms| starts_ms <= until_ms);
        if is_soon {
            self.locality.forecasts[node] = forecast;
        }
        is_soon
    }

    /// Builds a forecast for each node from the expected remaining run times of its tasks.
    fn forecasts(&self) -> Vec<Forecast> {
        let new = |free: &_| Forecast { now_ms: self.now_ms, free: vec![*free], ends: BinaryHeap::new() };
        let mut forecasts: Vec<_> = self.allocator.free.iter().map(new).collect();
        let running = self.items.iter().filter_map(|item| match item.state {
            SchedState::Running { node, .. } => Some((item, node)),
            SchedState::Queued | SchedState::Frozen { .. } => None,
        });
        let started = self.decisions.iter().filter_map(|decision| match decision.action {
            SchedAction::Start { node } => Some((&self.items[decision.item], node)),
            SchedAction::Freeze | SchedAction::Thaw | SchedAction::Requeue => None,
        });
        for (item, node) in running.chain(started) {
            if let Some(left_ms) = estimated_remaining_ms(self.locality.memory, self.now_ms, item) {
                let end = (self.now_ms.saturating_add(left_ms), 0, item.request.need.amount());
                forecasts[node].ends.push(Reverse(end));
            }
        }
        forecasts
    }
}

impl SchedulerMemory {
    /// Adds one measured transfer to the moving average of the transfer rate between nodes. `bytes` is the
    /// transfer's size, and `took_ms` is its duration.
    pub fn record_transfer(&mut self, bytes: u64, took_ms: u64) {
        let new = (bytes / took_ms.max(1)).max(1);
        self.transfer_rate = Some(self.transfer_rate.map_or(new, |known| (known * 3 + new) / 4));
    }

    /// Records which jobs are waiting for a node that has cached their input. A job's entry is removed only
    /// when the job has no queued tasks left. The wait is therefore remembered even through scheduling rounds
    /// in which no node is free.
    pub(super) fn record_waits(
        &mut self,
        now_ms: u64,
        items: &[SchedTask<'_>],
        waits: Vec<(JobId, LocalityWait)>,
    ) {
        self.waits.extend(waits);
        if self.waits.is_empty() {
            return;
        }
        for item in items.iter().filter(|item| item.state == SchedState::Queued) {
            if let Some(wait) = self.waits.get_mut(&item.request.job) {
                wait.seen_ms = now_ms;
            }
        }
        self.waits.retain(|_, wait| wait.seen_ms == now_ms);
    }

    /// If a job is waiting for a node that has cached its input, returns that node's name and the deadline of
    /// the wait.
    pub(super) fn waits_for(&self, job: JobId, now_ms: u64) -> Option<(&str, u64)> {
        let wait = self.waits.get(&job).filter(|wait| wait.until_ms > now_ms)?;
        Some((&wait.node, wait.until_ms))
    }
}
