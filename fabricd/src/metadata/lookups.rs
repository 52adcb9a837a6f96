//! Keeps stale results out of the metadata caches. It detects when a file changes while a lookup for that
//! file is in progress. The result of such a lookup must not be cached.

use std::collections::HashMap;

use kos_types::Ino;

#[derive(Default)]
pub(super) struct InFlightLookups {
    /// The files that are being changed. A file is listed once for each change in progress.
    changing: Vec<Ino>,
    /// The lookups in progress, by ID. A lookup is removed from the map if its file changes.
    in_flight: HashMap<u64, Ino>,
    next: u64,
}

impl InFlightLookups {
    /// Registers the start of a lookup for the file `ino`, and returns an ID to pass to `end`. Returns `None`
    /// if the file is being changed, in which case the lookup's result must not be cached.
    pub(super) fn begin(&mut self, ino: Ino) -> Option<u64> {
        if self.changing.contains(&ino) {
            return None;
        }
        self.next += 1;
        self.in_flight.insert(self.next, ino);
        Some(self.next)
    }

    /// Finishes a lookup. Returns true if its file has not changed, so that the result may be cached.
    pub(super) fn end(&mut self, lookup: u64) -> bool {
        self.in_flight.remove(&lookup).is_some()
    }

    /// Records that a change to these files has started. Any lookup that is in progress for them will not be
    /// cached.
    pub(super) fn begin_change(&mut self, files: &[Ino]) {
        self.changing.extend(files);
        self.in_flight.retain(|_, looked_up| !files.contains(looked_up));
    }

    /// Marks a change to `files` as finished.
    pub(super) fn end_change(&mut self, files: &[Ino]) {
        for ino in files {
            if let Some(at) = self.changing.iter().position(|changing| changing == ino) {
                self.changing.swap_remove(at);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.changing.is_empty() && self.in_flight.is_empty()
    }
}
