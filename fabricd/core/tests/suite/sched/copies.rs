//! Measures network transfers with and without locality-aware scheduling. In each round, every file is read
//! by one job, in random order, and machines cache what they read.

use std::collections::BTreeMap;

use kos_core::job::sched::sim::{Load, Sim};
use kos_core::job::sched::{Act, Held, Item, Memory, NodeView, Policy, Request, round_near};
use kos_core::near::{File, Near, Why};
use kos_types::{Ino, JobId, NodeId, Seal, Seq};

use super::world::{node, request};
use crate::rng::{Rng, for_seeds};

/// The size of each file in bytes.
const SIZE: u64 = 6_000_000;
const ROUNDS: usize = 10;

/// The size of the simulated cluster and data set.
struct Site {
    machines: u16,
    cores: u32,
    files: u64,
    /// The number of files that fit in each machine's cache.
    room: u64,
}

const fn file(ino: u64) -> File {
    File { seal: Seal { ino: Ino(ino), since: Seq(1) }, size: SIZE, bytes: SIZE }
}

fn has(near: &Near, node: NodeId, ino: u64) -> bool {
    near.copies(Ino(ino)).any(|(other, _)| other == node)
}

/// Simulates a job on `node` reading a file. Returns 1 for a cache miss and 0 for a hit.
fn read(near: &mut Near, node: NodeId, ino: u64) -> u64 {
    let is_new = !has(near, node, ino);
    near.want(file(ino), node, Why::Opened);
    near.opened(file(ino), &[node]);
    u64::from(is_new)
}

impl Site {
    /// Generates one job per file and round, in random order. Also returns the file that each job reads.
    fn loads(&self, rng: &mut Rng) -> (Vec<Load>, BTreeMap<JobId, u64>) {
        let (mut loads, mut reads) = (Vec::new(), BTreeMap::new());
        for round in 0..ROUNDS as u64 {
            let mut left: Vec<u64> = (1..=self.files).collect();
            for nth in 0..self.files {
                let job = round * self.files + nth;
                reads.insert(JobId(job), left.swap_remove(rng.within(0..left.len() as u64) as usize));
                let request = request(job, 1, round * 1_000_000 + nth * 10);
                let request = Request { name: "count".into(), workload: "count".into(), ..request };
                loads.push(Load { request, tasks: 1, run_ms: rng.within(300..600) });
            }
        }
        (loads, reads)
    }

    /// Returns the number of files transferred in each round. If `is_blind`, the scheduler ignores data
    /// locality.
    fn run(&self, seed: u64, is_blind: bool) -> [u64; ROUNDS] {
        let (loads, reads) = self.loads(&mut Rng::new(seed));
        let nodes: Vec<_> = (1..=self.machines).map(NodeId).collect();
        let (mut near, mut moved) = (Near::default(), [0; ROUNDS]);
        nodes.iter().for_each(|&node| drop(near.heard(node, self.room * SIZE, &[])));
        let views = nodes.iter().map(|id| node(&id.name(), self.cores)).collect();
        let mut decide = |memory: &mut Memory, now_ms, items: &[Item<'_>], views: &[NodeView]| {
            let held = |node: &NodeId, ino| match has(&near, *node, ino) {
                true => Held { there: SIZE, room: 0 },
                false => Held { there: 0, room: if near.free(*node) >= SIZE { SIZE } else { 0 } },
            };
            let data = |request: &Request| match is_blind {
                true => Vec::new(),
                false => nodes.iter().map(|node| held(node, reads[&request.job])).collect(),
            };
            let round = round_near(&Policy::default(), memory, now_ms, items, views, &data);
            for decision in &round.decisions {
                let Act::Start { node } = decision.act else { continue };
                let job = items[decision.item].request.job;
                moved[(job.0 / self.files) as usize] += read(&mut near, nodes[node], reads[&job]);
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
fn files_that_fit_move_once() {
    let site = Site { machines: 3, cores: 2, files: 6, room: 2 };
    for_seeds(50, |seed| {
        let (near, blind) = (site.run(seed, false), site.run(seed, true));
        assert!(near[0] == 6 && near[1..] == [0; ROUNDS - 1], "{near:?}");
        assert!(near.iter().sum::<u64>() * 5 < blind.iter().sum(), "{near:?}, blindly {blind:?}");
    });
}

#[test]
fn of_more_jobs_than_cores_those_go_first_whose_file_is_there() {
    let site = Site { machines: 3, cores: 2, files: 60, room: 20 };
    let (mut near, mut blind) = (0, 0);
    for_seeds(10, |seed| {
        near += site.run(seed, false)[1..].iter().sum::<u64>();
        blind += site.run(seed, true)[1..].iter().sum::<u64>();
    });
    println!("{near} files moved, blindly {blind}");
    assert!(near * 5 < blind || std::env::var_os("KOS_SEED").is_some(), "{near} of {blind}");
}
