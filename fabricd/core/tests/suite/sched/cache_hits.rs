//! Measures network transfers with and without locality-aware scheduling. In each round, every file is read
//! by one job, in random order, and machines cache what they read.

use std::collections::BTreeMap;

use kos_core::job::sched::sim::{Sim, SimJob};
use kos_core::job::sched::{
    CachedInput, NodeView, SchedAction, SchedRequest, SchedTask, SchedulerMemory, SchedulingPolicy,
    round_with_locality,
};
use kos_core::sealed_cache::{CacheReason, CacheableFile, SealedCachePlanner};
use kos_types::{Ino, JobId, NodeId, Seal, Seq};

use super::world::{node, request};
use crate::rng::{Rng, for_seeds};

/// The size of each file in bytes.
const SIZE: u64 = 6_000_000;
const ROUNDS: usize = 10;

/// The size of the simulated cluster and data set.
struct Scenario {
    machines: u16,
    cores: u32,
    files: u64,
    /// The number of files that fit in each machine's cache.
    cache_slots: u64,
}

const fn file(ino: u64) -> CacheableFile {
    CacheableFile { seal: Seal { ino: Ino(ino), since: Seq(1) }, size: SIZE, bytes: SIZE }
}

fn is_cached(caching: &SealedCachePlanner, node: NodeId, ino: u64) -> bool {
    caching.entries(Ino(ino)).any(|(other, _)| other == node)
}

/// Simulates a job on `node` reading a file. Returns 1 for a cache miss and 0 for a hit.
fn read(caching: &mut SealedCachePlanner, node: NodeId, ino: u64) -> u64 {
    let is_new = !is_cached(caching, node, ino);
    caching.assign(file(ino), node, CacheReason::Opened);
    caching.opened(file(ino), &[node]);
    u64::from(is_new)
}

impl Scenario {
    /// Generates one job per file and round, in random order. Also returns the file that each job reads.
    fn loads(&self, rng: &mut Rng) -> (Vec<SimJob>, BTreeMap<JobId, u64>) {
        let (mut loads, mut reads) = (Vec::new(), BTreeMap::new());
        for round in 0..ROUNDS as u64 {
            let mut left: Vec<u64> = (1..=self.files).collect();
            for nth in 0..self.files {
                let job = round * self.files + nth;
                reads.insert(JobId(job), left.swap_remove(rng.within(0..left.len() as u64) as usize));
                let request = request(job, 1, round * 1_000_000 + nth * 10);
                let request = SchedRequest { name: "count".into(), workload: "count".into(), ..request };
                loads.push(SimJob { request, tasks: 1, run_ms: rng.within(300..600) });
            }
        }
        (loads, reads)
    }

    /// Returns the number of files transferred in each round. If `is_blind` is true, the scheduler ignores
    /// where files are cached.
    fn run(&self, seed: u64, is_blind: bool) -> [u64; ROUNDS] {
        let (loads, reads) = self.loads(&mut Rng::new(seed));
        let nodes: Vec<_> = (1..=self.machines).map(NodeId).collect();
        let (mut caching, mut moved) = (SealedCachePlanner::default(), [0; ROUNDS]);
        nodes.iter().for_each(|&node| drop(caching.on_report(node, self.cache_slots * SIZE, &[])));
        let views = nodes.iter().map(|id| node(&id.name(), self.cores)).collect();
        let mut decide =
            |memory: &mut SchedulerMemory, now_ms, items: &[SchedTask<'_>], views: &[NodeView]| {
                let held = |node: &NodeId, ino| match is_cached(&caching, *node, ino) {
                    true => CachedInput { cached: SIZE, cacheable: 0 },
                    false => CachedInput {
                        cached: 0,
                        cacheable: if caching.free_bytes(*node) >= SIZE { SIZE } else { 0 },
                    },
                };
                let data = |request: &SchedRequest| match is_blind {
                    true => Vec::new(),
                    false => nodes.iter().map(|node| held(node, reads[&request.job])).collect(),
                };
                let round =
                    round_with_locality(&SchedulingPolicy::default(), memory, now_ms, items, views, &data);
                for decision in &round.decisions {
                    let SchedAction::Start { node } = decision.action else { continue };
                    let job = items[decision.item].request.job;
                    moved[(job.0 / self.files) as usize] += read(&mut caching, nodes[node], reads[&job]);
                }
                round
            };
        let mut sim = Sim::new(&loads, views);
        while sim.step(u64::MAX, &mut decide) {}
        assert!(sim.active.is_empty(), "something waits for ever");
        moved
    }
}

#[test]
fn files_that_fit_in_cache_are_transferred_once() {
    let site = Scenario { machines: 3, cores: 2, files: 6, cache_slots: 2 };
    for_seeds(50, |seed| {
        let (caching, blind) = (site.run(seed, false), site.run(seed, true));
        assert!(caching[0] == 6 && caching[1..] == [0; ROUNDS - 1], "{caching:?}");
        assert!(caching.iter().sum::<u64>() * 5 < blind.iter().sum(), "{caching:?}, blindly {blind:?}");
    });
}

#[test]
fn queued_jobs_with_cached_input_start_first() {
    let site = Scenario { machines: 3, cores: 2, files: 60, cache_slots: 20 };
    let (mut caching, mut blind) = (0, 0);
    for_seeds(10, |seed| {
        caching += site.run(seed, false)[1..].iter().sum::<u64>();
        blind += site.run(seed, true)[1..].iter().sum::<u64>();
    });
    println!("{caching} files moved, blindly {blind}");
    assert!(caching * 5 < blind || std::env::var_os("KOS_SEED").is_some(), "{caching} of {blind}");
}
