//! Tracks the files that are written through the page cache.
//!
//! The kernel copies a write into its pages and unlocks them before it sends WRITE. A page that is dropped and read
//! again in between lacks the write. The mount cannot see when the copy happened, so it suspects every page that was
//! read since the file's previous write.

use std::collections::HashMap;
use std::time::Instant;

use kos_types::lease::Span;
use kos_types::{Ino, Partitioned};

use super::spans::hull;

/// Beyond this number, a file's filled ranges are merged into one.
const FILLS_MAX: usize = 64;

#[derive(Default)]
struct WrittenFile {
    descriptors: u32,
    /// The ranges that were read into the page cache since the last write, and when.
    fills: Vec<(Span, Instant)>,
}

/// Its locks are taken last, so the lease client may ask it while holding its own lock.
#[derive(Default)]
pub(crate) struct CachedWriters(Partitioned<HashMap<Ino, WrittenFile>>);

impl CachedWriters {
    pub(crate) fn add(&self, ino: Ino) {
        self.0.lock(ino.0).entry(ino).or_default().descriptors += 1;
    }

    pub(crate) fn remove(&self, ino: Ino) {
        let mut files = self.0.lock(ino.0);
        match files.get_mut(&ino) {
            Some(file) if file.descriptors > 1 => file.descriptors -= 1,
            _ => drop(files.remove(&ino)),
        }
    }

    pub(crate) fn contains(&self, ino: Ino) -> bool {
        self.0.lock(ino.0).contains_key(&ino)
    }

    /// Records a read into the page cache. Call this before reading the data.
    pub(crate) fn filling(&self, ino: Ino, mut span: Span) {
        if let Some(WrittenFile { fills, .. }) = self.0.lock(ino.0).get_mut(&ino) {
            if fills.len() == FILLS_MAX {
                span = fills.drain(..).map(|(other, _)| other).fold(span, hull);
            }
            fills.push((span, Instant::now()));
        }
    }

    /// Forgets the reads that a finished invalidation, which began at `started`, has undone.
    pub(crate) fn dropped(&self, ino: Ino, span: Span, started: Instant) {
        if let Some(file) = self.0.lock(ino.0).get_mut(&ino) {
            file.fills.retain(|&(filled, at)| at >= started || filled.intersection(span) != filled);
        }
    }

    /// Returns the part of a write whose pages may lack it. Call this once no further read of them can begin.
    pub(crate) fn written(&self, ino: Ino, span: Span) -> Option<Span> {
        let fills = std::mem::take(&mut self.0.lock(ino.0).get_mut(&ino)?.fills);
        let suspect = fills
            .into_iter()
            .filter(|(filled, _)| filled.overlaps(span))
            .map(|(filled, _)| filled.intersection(span));
        suspect.reduce(hull)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_suspects_the_pages_that_were_refilled_before_it() {
        let (writers, file, span) = (CachedWriters::default(), Ino(7), |start, end| Span { start, end });
        writers.add(file);
        writers.filling(file, span(0, 10));
        std::thread::sleep(std::time::Duration::from_millis(1));
        let recalled = Instant::now();
        writers.filling(file, span(10, 20));
        writers.dropped(file, Span::ALL, recalled);
        assert_eq!(writers.written(file, span(5, 15)), Some(span(10, 15)));
        assert_eq!(writers.written(file, span(5, 15)), None);
        (0..1000).for_each(|at| writers.filling(file, span(at, at + 1)));
        assert_eq!(writers.written(file, span(0, 1)), Some(span(0, 1)));
    }
}
