//! Tests of the planner that decides which nodes cache which sealed files. They also measure how quickly a
//! file spreads when many machines fetch it from each other.

use std::collections::BTreeMap;

use kos_core::sealed_cache::{CacheEviction, CacheReason, CacheableFile, SealedCachePlanner};
use kos_types::{Ino, NodeId, Seal, Seq};

use crate::rng::{Rng, for_seeds};

/// The speed of a network link in each direction, in pieces per second. A piece is the simulation's unit of
/// file data.
const LINK: u64 = 100;
/// The size of the file that all machines fetch, in pieces (the simulation's unit of transfer).
const PIECES: u64 = 1000;
const CAPACITY: u64 = 10_000;

const fn file(ino: u64, size: u64) -> CacheableFile {
    CacheableFile { seal: Seal { ino: Ino(ino), since: Seq(7) }, size, bytes: size }
}

/// A simulated machine that fetches the file into its cache.
#[derive(Clone, Default)]
struct Reader {
    begins: u64,
    dies: Option<u64>,
    /// The number of simulation steps that the machine needs to fetch one piece.
    every: u64,
    done: u64,
    from: Option<NodeId>,
    /// The number of steps in which this machine received nothing from the peer that it fetches from.
    waits: u64,
    ended: Option<u64>,
}

/// Simulates several machines fetching the same file. Returns two results:
/// - Each machine's fetch time, as a multiple of the time that one machine alone would need.
/// - How many times the file was read from its shards.
fn read(mut readers: BTreeMap<NodeId, Reader>) -> (Vec<f64>, f64) {
    let (mut planner, all, mut sent) = (SealedCachePlanner::default(), file(1, PIECES), 0);
    readers.keys().for_each(|&node| drop(planner.on_report(node, CAPACITY, &[])));
    let mut open = Vec::new();
    for turn in 0..20 * PIECES {
        let mut reports = turn % LINK == 0;
        for (&node, reader) in readers.iter().filter(|(_, reader)| reader.begins == turn) {
            open.push(node);
            reports |= planner.opened(all, &open) || reader.begins == turn;
        }
        for (&node, reader) in readers.iter().filter(|(_, reader)| reader.dies == Some(turn)) {
            assert!(reader.ended.is_none(), "it must fail while fetching");
            planner.remove_node(node);
            open.retain(|other| *other != node);
        }
        readers.retain(|_, reader| reader.dies != Some(turn));
        if reports {
            readers.iter().for_each(|(&node, reader)| {
                drop(planner.on_report(node, CAPACITY, &[(all.seal, reader.done)]))
            });
            if turn % LINK == 0 {
                _ = planner.demote_slow_nodes();
            }
            for (&node, reader) in &mut readers {
                let wanted = planner.assignments(node);
                if reader.from != wanted.first().and_then(|wanted| wanted.from) {
                    (reader.from, reader.waits) = (wanted.first().and_then(|wanted| wanted.from), 0);
                }
            }
        }
        let before = readers.clone();
        let mut feeds = Vec::new();
        for (node, reader) in readers.iter_mut().filter(|(node, _)| !planner.assignments(**node).is_empty()) {
            if reader.ended.is_some() || turn % reader.every != 0 {
                continue;
            }
            // If the peer that this machine fetches from has sent nothing for a second, read the file's
            // shards instead.
            let source = reader.from.filter(|_| reader.waits < LINK);
            let has = source.map_or(PIECES, |from| before.get(&from).map_or(0, |source| source.done));
            if has <= reader.done || source.is_some_and(|from| feeds.contains(&from)) {
                reader.waits += 1;
                continue;
            }
            reader.waits = if source.is_some() { 0 } else { reader.waits };
            feeds.extend(source);
            sent += u64::from(source.is_none());
            reader.done += 1;
            reader.ended = (reader.done == PIECES).then_some(turn + 1 - reader.begins);
            assert!(reader.from != Some(*node));
        }
        if readers.values().all(|reader| reader.ended.is_some()) {
            let took = |reader: &Reader| reader.ended.expect("it has ended") as f64 / PIECES as f64;
            return (readers.values().map(took).collect(), sent as f64 / PIECES as f64);
        }
    }
    panic!("they do not end: {:?}", readers.values().map(|reader| reader.done).collect::<Vec<_>>());
}

fn readers(count: u16) -> BTreeMap<NodeId, Reader> {
    (2..count + 2).map(|node| (NodeId(node), Reader { every: 1, ..Reader::default() })).collect()
}

fn longest(took: &[f64]) -> f64 {
    took.iter().copied().fold(0.0, f64::max)
}

#[test]
fn twenty_machines_take_little_longer_than_one_and_the_file_is_sent_once() {
    let (took, sent) = read(readers(20));
    assert!(longest(&took) <= 1.1 && sent <= 1.1, "{took:?}, sent {sent} times");
}

#[test]
fn chain_stays_fast_with_late_and_failing_machines() {
    for_seeds(50, |seed| {
        let (mut rng, mut readers) = (Rng::new(seed), readers(20));
        for (nth, reader) in readers.values_mut().enumerate() {
            reader.begins = if nth < 2 { 0 } else { rng.within(0..PIECES) };
            if nth % 9 == 3 {
                reader.dies = Some(reader.begins + rng.within(1..PIECES / 2));
            }
        }
        let (took, sent) = read(readers);
        assert!(longest(&took) <= 1.5 && sent <= 3.0, "{took:?}, sent {sent} times");
    });
}

#[test]
fn slow_machines_do_not_delay_the_chain() {
    for_seeds(20, |seed| {
        let (mut rng, mut readers) = (Rng::new(seed), readers(20));
        // Slow down two random machines. The machines pass the file along a chain. The planner detects a slow
        // machine by comparing it with the previous machine in the chain. That cannot work for the first
        // machine, so never choose that one.
        let slow = [rng.within(3..12), rng.within(12..21)].map(|node| NodeId(node as u16));
        slow.iter().for_each(|node| readers.get_mut(node).expect("one of them").every = 4);
        let nodes: Vec<NodeId> = readers.keys().copied().collect();
        let (took, sent) = read(readers);
        let others = nodes.iter().zip(&took).filter(|(node, _)| !slow.contains(node));
        let others: Vec<f64> = others.map(|(_, took)| *took).collect();
        assert!(longest(&others) <= 1.7 && sent <= 2.5, "{took:?}, sent {sent} times");
    });
}

const NODE: NodeId = NodeId(2);

fn wanted(planner: &SealedCachePlanner) -> Vec<u64> {
    planner.assignments(NODE).iter().map(|wanted| wanted.file.seal.ino.0).collect()
}

#[test]
fn second_open_caches_file_where_it_is_open() {
    let mut planner = SealedCachePlanner::default();
    assert!(!planner.opened(file(1, 5), &[NODE]) && !planner.opened(file(1, 5), &[NODE]), "no room is known");
    for node in [NODE, NodeId(3), NodeId(4)] {
        assert_eq!(planner.on_report(node, CAPACITY, &[]), []);
    }
    assert!(!planner.opened(file(2, 5), &[NODE]));
    assert!(planner.opened(file(2, 5), &[NODE, NodeId(3)]));
    assert!(!planner.opened(file(2, 5), &[NodeId(3)]));
    assert_eq!(wanted(&planner), [2]);
    assert_eq!(planner.assignments(NodeId(3))[0].from, Some(NODE));
    assert_eq!(planner.assignments(NodeId(4)), []);
    // A file that was made mutable and then sealed (made immutable) again counts as a new file.
    let again = CacheableFile { seal: Seal { ino: Ino(2), since: Seq(8) }, ..file(2, 5) };
    assert!(!planner.opened(again, &[NODE]) && wanted(&planner).is_empty());
    assert!(!planner.forget(Ino(2)));
}

#[test]
fn scan_does_not_evict_hot_files() {
    let mut planner = SealedCachePlanner::default();
    drop(planner.on_report(NODE, 100, &[]));
    (0..9).for_each(|_| _ = planner.opened(file(1, 60), &[NODE]));
    assert!(planner.assign(file(2, 30), NODE, CacheReason::Requested));
    for ino in 10..20 {
        (0..3).for_each(|_| _ = planner.opened(file(ino, 30), &[NODE]));
    }
    assert_eq!(wanted(&planner), [2, 1]);
    // Request caching of a file explicitly. This may evict files that are cached only because they were
    // opened. It must not evict another explicitly requested file.
    assert!(!planner.assign(file(3, 80), NODE, CacheReason::Requested));
    assert!(planner.assign(file(3, 70), NODE, CacheReason::Requested));
    assert_eq!(wanted(&planner), [2, 3]);
    // The node reports a lower cache capacity, as it does when shards need the memory. One entry is evicted.
    drop(planner.on_report(NODE, 75, &[]));
    assert_eq!(wanted(&planner).len(), 1);
    // Simulate five hours, so that the existing files lose priority: their open counts are halved every hour.
    // Then open a new file, which must get cached.
    assert!(planner.forget(Ino(2)) || planner.forget(Ino(3)));
    (0..5).for_each(|_| planner.decay_opens());
    (0..2).for_each(|_| _ = planner.opened(file(30, 70), &[NODE]));
    assert_eq!(wanted(&planner), [30]);
}

#[test]
fn machines_have_different_files_where_not_all_fit() {
    let (mut planner, nodes) = (SealedCachePlanner::default(), [2, 3, 4].map(NodeId));
    nodes.iter().for_each(|&node| drop(planner.on_report(node, 100, &[])));
    let files = [1, 2, 3, 4, 5, 6].map(|ino| file(ino, 50));
    // Simulate 600 jobs that each open one of the six files on one of the three machines, in varying
    // combinations.
    for turn in 0..600 {
        _ = planner.opened(files[turn * 5 % 6], &[nodes[turn * 7 / 6 % 3]]);
    }
    let copies = |file: &CacheableFile| {
        nodes.iter().filter(|&&node| planner.assignments(node).iter().any(|one| one.file == *file)).count()
    };
    assert_eq!(files.each_ref().map(copies), [1; 6]);
}

#[test]
fn cyclic_reads_do_not_thrash() {
    let (mut planner, files) = (SealedCachePlanner::default(), [1, 2, 3].map(|ino| file(ino, 50)));
    drop(planner.on_report(NODE, 100, &[]));
    assert!(planner.assign_all(&files, NODE, CacheReason::Opened) && planner.free_bytes(NODE) == 0);
    for turn in 0..100 {
        assert!(!planner.opened(files[turn % 3], &[NODE]) && wanted(&planner) == [1, 2], "in turn {turn}");
    }
    for _ in 0..20 {
        _ = planner.opened(files[2], &[NODE]);
    }
    assert_eq!(wanted(&planner)[0], 3, "it is read more often now");
}

#[test]
fn file_cached_on_another_node_is_evicted_first() {
    let (mut planner, files) = (SealedCachePlanner::default(), [1, 2, 3].map(|ino| file(ino, 50)));
    drop(planner.on_report(NODE, 100, &[]));
    for turn in 0..30 {
        _ = planner.opened(files[turn % 3], &[NODE]);
    }
    assert_eq!(wanted(&planner), [1, 2]);
    drop(planner.on_report(NodeId::FIRST, 100, &[]));
    planner.adopt(files[0], NodeId::FIRST);
    assert!(planner.opened(files[2], &[NODE]) && wanted(&planner) == [3, 2]);
}

#[test]
fn standalone_cache_gives_up_the_least_recently_used_file() {
    let (mut planner, files) =
        (SealedCachePlanner::new(CacheEviction::LeastRecent), [1, 2, 3].map(|ino| file(ino, 50)));
    drop(planner.on_report(NODE, 100, &[]));
    (0..1000).for_each(|_| _ = planner.opened(files[0], &[NODE]));
    assert!(planner.assign(files[1], NODE, CacheReason::Opened));
    assert!(!planner.assign(files[2], NODE, CacheReason::Opened), "an unused file evicts nothing");
    assert_eq!([(); 2].map(|()| planner.opened(files[2], &[NODE])), [false, true]);
    assert_eq!(wanted(&planner), [3, 2]);
    assert_eq!([(); 2].map(|()| planner.opened(files[0], &[NODE])), [false, true]);
    assert_eq!(wanted(&planner), [1, 3]);
}

#[test]
fn free_bytes_match_assignments() {
    for_seeds(200, |seed| {
        let (mut rng, mut planner) = (Rng::new(seed), SealedCachePlanner::default());
        let mut capacities = BTreeMap::new();
        for _ in 0..300 {
            let node = NodeId(rng.within(2..5) as u16);
            let ino = rng.within(1..20);
            // One time in 20, the file is one byte larger, as if it had been modified and sealed again.
            let one = file(ino, ino * 5 + rng.within(0..20) / 19);
            match rng.within(0..8) {
                0 => {
                    capacities.insert(node, rng.within(50..300));
                    drop(planner.on_report(node, capacities[&node], &[]));
                }
                1 => drop(planner.forget(one.seal.ino)),
                2 => planner.adopt(one, node),
                3 if rng.one_in(9) => {
                    planner.remove_node(node);
                    capacities.remove(&node);
                }
                4 => drop(planner.assign(one, node, CacheReason::Requested)),
                _ => drop(planner.opened(one, &[node])),
            }
            for (&node, &capacity) in &capacities {
                let taken: u64 = planner.assignments(node).iter().map(|wanted| wanted.file.bytes).sum();
                assert_eq!(planner.free_bytes(node), capacity.saturating_sub(taken));
            }
        }
    });
}

#[test]
fn new_leader_adopts_reported_entries() {
    let (mut planner, whole) = (SealedCachePlanner::default(), file(1, 40));
    assert_eq!(planner.on_report(NODE, CAPACITY, &[(whole.seal, 40)]), [whole.seal]);
    planner.adopt(whole, NODE);
    assert_eq!(planner.on_report(NODE, CAPACITY, &[(whole.seal, 40)]), []);
    drop(planner.on_report(NodeId(3), CAPACITY, &[]));
    assert!(planner.opened(whole, &[NodeId(3)]), "it was opened before");
    assert_eq!(planner.assignments(NodeId(3))[0].from, Some(NODE));
    assert_eq!(planner.holders(Ino(1)), [(NODE, 40)]);
    planner.remove_node(NODE);
    assert_eq!(planner.assignments(NodeId(3))[0].from, None);
    assert!(planner.holders(Ino(1)).is_empty() && planner.forget(Ino(1)));
}
