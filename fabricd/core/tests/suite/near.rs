//! Tests of the sealed cache's planner: which nodes cache which files, and how fast chains distribute one
//! file to many machines.

use std::collections::BTreeMap;

use kos_core::near::{File, Near, Why};
use kos_types::{Ino, NodeId, Seal, Seq};

use crate::rng::{Rng, for_seeds};

/// The number of pieces that a network link carries per second in each direction.
const LINK: u64 = 100;
/// The size of the distributed file, in pieces.
const PIECES: u64 = 1000;
const ROOM: u64 = 10_000;

const fn file(ino: u64, size: u64) -> File {
    File { seal: Seal { ino: Ino(ino), since: Seq(7) }, size, bytes: size }
}

/// A simulated machine that fetches the file into its cache.
#[derive(Clone, Default)]
struct Reader {
    begins: u64,
    dies: Option<u64>,
    /// The machine fetches one piece every this many steps.
    every: u64,
    done: u64,
    from: Option<NodeId>,
    /// The number of steps in which the machine's source had no data for it.
    waits: u64,
    ended: Option<u64>,
}

/// Simulates the distribution. Returns each machine's fetch time relative to a lone machine's, and how many
/// times the file was read from its shards.
fn read(mut readers: BTreeMap<NodeId, Reader>) -> (Vec<f64>, f64) {
    let (mut near, all, mut sent) = (Near::default(), file(1, PIECES), 0);
    readers.keys().for_each(|&node| drop(near.heard(node, ROOM, &[])));
    let mut open = Vec::new();
    for turn in 0..20 * PIECES {
        let mut tells = turn % LINK == 0;
        for (&node, reader) in readers.iter().filter(|(_, reader)| reader.begins == turn) {
            open.push(node);
            tells |= near.opened(all, &open) || reader.begins == turn;
        }
        for (&node, reader) in readers.iter().filter(|(_, reader)| reader.dies == Some(turn)) {
            assert!(reader.ended.is_none(), "it must fail while fetching");
            near.lost(node);
            open.retain(|other| *other != node);
        }
        readers.retain(|_, reader| reader.dies != Some(turn));
        if tells {
            readers
                .iter()
                .for_each(|(&node, reader)| drop(near.heard(node, ROOM, &[(all.seal, reader.done)])));
            if turn % LINK == 0 {
                _ = near.judge();
            }
            for (&node, reader) in &mut readers {
                let wanted = near.wanted(node);
                if reader.from != wanted.first().and_then(|wanted| wanted.from) {
                    (reader.from, reader.waits) = (wanted.first().and_then(|wanted| wanted.from), 0);
                }
            }
        }
        let before = readers.clone();
        let mut feeds = Vec::new();
        for (node, reader) in readers.iter_mut().filter(|(node, _)| !near.wanted(**node).is_empty()) {
            if reader.ended.is_some() || turn % reader.every != 0 {
                continue;
            }
            // Bypass a source that has been stalled for a second.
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
fn so_it_is_when_they_come_one_after_the_other_and_some_die() {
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
fn slow_machines_hold_nobody_up() {
    for_seeds(20, |seed| {
        let (mut rng, mut readers) = (Rng::new(seed), readers(20));
        // Never slow down the head of the chain, which has no source to be compared with.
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

fn wanted(near: &Near) -> Vec<u64> {
    near.wanted(NODE).iter().map(|wanted| wanted.file.seal.ino.0).collect()
}

#[test]
fn the_second_open_anywhere_draws_a_copy_where_the_file_is_open() {
    let mut near = Near::default();
    assert!(!near.opened(file(1, 5), &[NODE]) && !near.opened(file(1, 5), &[NODE]), "no room is known");
    for node in [NODE, NodeId(3), NodeId(4)] {
        assert_eq!(near.heard(node, ROOM, &[]), []);
    }
    assert!(!near.opened(file(2, 5), &[NODE]));
    assert!(near.opened(file(2, 5), &[NODE, NodeId(3)]));
    assert!(!near.opened(file(2, 5), &[NodeId(3)]));
    assert_eq!(wanted(&near), [2]);
    assert_eq!(near.wanted(NodeId(3))[0].from, Some(NODE));
    assert_eq!(near.wanted(NodeId(4)), []);
    // A file that was sealed again counts as a new file.
    let again = File { seal: Seal { ino: Ino(2), since: Seq(8) }, ..file(2, 5) };
    assert!(!near.opened(again, &[NODE]) && wanted(&near).is_empty());
    assert!(!near.forget(Ino(2)));
}

#[test]
fn one_pass_over_much_data_leaves_what_is_read_often() {
    let mut near = Near::default();
    drop(near.heard(NODE, 100, &[]));
    (0..9).for_each(|_| _ = near.opened(file(1, 60), &[NODE]));
    assert!(near.want(file(2, 30), NODE, Why::Named));
    for ino in 10..20 {
        (0..3).for_each(|_| _ = near.opened(file(ino, 30), &[NODE]));
    }
    assert_eq!(wanted(&near), [2, 1]);
    // An explicitly requested file evicts files that were only opened, but not another requested file.
    assert!(!near.want(file(3, 80), NODE, Why::Named));
    assert!(near.want(file(3, 70), NODE, Why::Named));
    assert_eq!(wanted(&near), [2, 3]);
    // The cache shrinks when shards need the memory.
    drop(near.heard(NODE, 75, &[]));
    assert_eq!(wanted(&near).len(), 1);
    // After the open counts have decayed for some hours, another file is read.
    assert!(near.forget(Ino(2)) || near.forget(Ino(3)));
    (0..5).for_each(|_| near.halve());
    (0..2).for_each(|_| _ = near.opened(file(30, 70), &[NODE]));
    assert_eq!(wanted(&near), [30]);
}

#[test]
fn machines_have_different_files_where_not_all_fit() {
    let (mut near, nodes) = (Near::default(), [2, 3, 4].map(NodeId));
    nodes.iter().for_each(|&node| drop(near.heard(node, 100, &[])));
    let files = [1, 2, 3, 4, 5, 6].map(|ino| file(ino, 50));
    // Each job reads a different file, on a varying machine.
    for turn in 0..600 {
        _ = near.opened(files[turn * 5 % 6], &[nodes[turn * 7 / 6 % 3]]);
    }
    let copies = |file: &File| {
        nodes.iter().filter(|&&node| near.wanted(node).iter().any(|one| one.file == *file)).count()
    };
    assert_eq!(files.each_ref().map(copies), [1; 6]);
}

#[test]
fn files_that_are_read_in_turn_do_not_push_each_other_out() {
    let (mut near, files) = (Near::default(), [1, 2, 3].map(|ino| file(ino, 50)));
    drop(near.heard(NODE, 100, &[]));
    assert!(near.want_all(&files, NODE, Why::Opened) && near.free(NODE) == 0);
    for turn in 0..100 {
        assert!(!near.opened(files[turn % 3], &[NODE]) && wanted(&near) == [1, 2], "in turn {turn}");
    }
    for _ in 0..20 {
        _ = near.opened(files[2], &[NODE]);
    }
    assert_eq!(wanted(&near)[0], 3, "it is read more often now");
}

#[test]
fn what_the_first_node_has_too_makes_way() {
    let (mut near, files) = (Near::default(), [1, 2, 3].map(|ino| file(ino, 50)));
    drop(near.heard(NODE, 100, &[]));
    for turn in 0..30 {
        _ = near.opened(files[turn % 3], &[NODE]);
    }
    assert_eq!(wanted(&near), [1, 2]);
    near.note_first(|ino| ino == Ino(1));
    assert!(near.opened(files[2], &[NODE]) && wanted(&near) == [3, 2]);
}

#[test]
fn what_is_free_is_what_copies_leave() {
    for_seeds(200, |seed| {
        let (mut rng, mut near) = (Rng::new(seed), Near::default());
        let mut rooms = BTreeMap::new();
        for _ in 0..300 {
            let node = NodeId(rng.within(2..5) as u16);
            let ino = rng.within(1..20);
            // Occasionally the file has grown, as if it had been sealed again.
            let one = file(ino, ino * 5 + rng.within(0..20) / 19);
            match rng.within(0..8) {
                0 => {
                    rooms.insert(node, rng.within(50..300));
                    drop(near.heard(node, rooms[&node], &[]));
                }
                1 => drop(near.forget(one.seal.ino)),
                2 => near.adopt(one, node),
                3 if rng.one_in(9) => {
                    near.lost(node);
                    rooms.remove(&node);
                }
                4 => drop(near.want(one, node, Why::Named)),
                _ => drop(near.opened(one, &[node])),
            }
            for (&node, &room) in &rooms {
                let taken: u64 = near.wanted(node).iter().map(|wanted| wanted.file.bytes).sum();
                assert_eq!(near.free(node), room.saturating_sub(taken));
            }
        }
    });
}

#[test]
fn a_new_leader_hears_what_is_there() {
    let (mut near, whole) = (Near::default(), file(1, 40));
    assert_eq!(near.heard(NODE, ROOM, &[(whole.seal, 40)]), [whole.seal]);
    near.adopt(whole, NODE);
    assert_eq!(near.heard(NODE, ROOM, &[(whole.seal, 40)]), []);
    drop(near.heard(NodeId(3), ROOM, &[]));
    assert!(near.opened(whole, &[NodeId(3)]), "it was opened before");
    assert_eq!(near.wanted(NodeId(3))[0].from, Some(NODE));
    assert_eq!(near.holders(Ino(1)), [(NODE, 40)]);
    near.lost(NODE);
    assert_eq!(near.wanted(NodeId(3))[0].from, None);
    assert!(near.holders(Ino(1)).is_empty() && near.forget(Ino(1)));
}
