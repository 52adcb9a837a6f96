//! Tests of `Overlay`, which layers unwritten changes over a store. Reads through an overlay must return the
//! same results as if the changes had been written to the store.

use kos_core::{Changes, InMemoryMetadata, MetadataRead, Overlay};

use crate::rng::{self, Rng};

/// The bytes used in keys. The set is small, so that random keys often collide. It includes 0 and 0xff to
/// test the carry when a key is incremented or decremented.
const ALPHABET: [u8; 5] = [0, 1, 2, 0xfe, 0xff];

fn key(rng: &mut Rng, len: u64) -> Vec<u8> {
    (0..len).map(|_| *rng.pick(&ALPHABET).expect("not empty")).collect()
}

/// Returns a random store and a random set of changes to it.
fn random_store(rng: &mut Rng, mut key: impl FnMut(&mut Rng) -> Vec<u8>) -> (InMemoryMetadata, Changes) {
    let mut tables = InMemoryMetadata::default();
    let full = rng.within(0..40);
    tables.write((0..full).map(|_| (key(rng), Some(vec![0]))).collect());
    let changed = rng.within(0..30);
    let changes = (0..changed).map(|i| (key(rng), (!rng.one_in(2)).then(|| vec![1, i as u8])));
    (tables, changes.collect())
}

fn overlay<'a>(base: &'a InMemoryMetadata, changes: &Changes) -> Overlay<'a, InMemoryMetadata> {
    let mut overlay = Overlay::new(base);
    for (key, value) in changes.clone() {
        match value {
            Some(value) => overlay.put(key, value),
            None => overlay.delete(key),
        }
    }
    overlay
}

#[test]
fn scan_and_get_read_as_after_the_write() {
    rng::for_seeds(5000, |seed| {
        let rng = &mut Rng::new(seed);
        // Generate keys of different lengths, so that one key can be a prefix of another. This happens with
        // real keys that contain file names.
        let any = |rng: &mut Rng| {
            let len = rng.within(1..4);
            key(rng, len)
        };
        let (base, changes) = random_store(rng, any);
        let mut written = base.clone();
        written.write(changes.clone());
        let overlay = overlay(&base, &changes);
        for _ in 0..20 {
            let mut range = [any(rng), any(rng)];
            range.sort();
            let max = if rng.one_in(4) { usize::MAX } else { rng.within(0..20) as usize };
            let [from, to] = &range;
            assert_eq!(overlay.scan(from, to, max), written.scan(from, to, max), "{range:?}, {max}");
            assert_eq!(overlay.get(from), written.get(from));
        }
        assert_eq!(overlay.into_changes(), changes);
    });
}

/// Tests `Overlay::last`. That method requires all keys to have the same length, as extent keys do, so this
/// test uses only such keys.
#[test]
fn last_reads_as_after_the_write() {
    rng::for_seeds(5000, |seed| {
        let rng = &mut Rng::new(seed);
        let len = rng.within(1..4);
        let (base, changes) = random_store(rng, |rng| key(rng, len));
        let mut written = base.clone();
        written.write(changes.clone());
        let overlay = overlay(&base, &changes);
        for _ in 0..20 {
            let mut range = [key(rng, len), key(rng, len)];
            range.sort();
            let [from, last] = &range;
            assert_eq!(overlay.last(from, last), written.last(from, last), "{range:?}");
        }
    });
}

/// Overlays can be nested, so that a command sees the unwritten changes of earlier commands.
#[test]
fn overlays_stack() {
    rng::for_seeds(500, |seed| {
        let rng = &mut Rng::new(seed);
        let (base, first) = random_store(rng, |rng| key(rng, 2));
        let (_, second) = random_store(rng, |rng| key(rng, 2));
        let mut written = base.clone();
        written.write(first.clone());
        written.write(second.clone());
        let lower = overlay(&base, &first);
        let mut upper = Overlay::new(&lower);
        for (key, value) in second {
            match value {
                Some(value) => upper.put(key, value),
                None => upper.delete(key),
            }
        }
        let (from, to) = (key(rng, 1), vec![0xff, 0xff]);
        for max in [0, 1, 5, usize::MAX] {
            assert_eq!(upper.scan(&from, &to, max), written.scan(&from, &to, max));
        }
        assert_eq!(upper.last(&[0, 0], &to), written.last(&[0, 0], &to));
    });
}
