//! The metadata server's control of the sealed caches, which keep sealed files in the memory of the machines
//! that read them.

use kos_core::read;
use kos_types::{Error, Ino, Kind, NodeId, Result};

use super::Node;
use crate::storage::near::Barred;

impl Node {
    /// Whether other nodes can cache sealed files.
    pub(crate) fn has_others(&self) -> bool {
        self.state.near.is_used && !self.nodes().is_alone()
    }

    /// Records that a program has opened the sealed file `ino`, which is now open on the machines of the
    /// nodes `at`.
    pub(crate) fn opened_sealed(&self, ino: Ino, at: &[NodeId]) {
        say(self.state.near.opened(&*self.state.db, ino, at));
    }

    /// Whether caching of `ino` is blocked because the file is being unsealed.
    pub(crate) fn is_barred(&self, ino: Ino) -> bool {
        self.state.near.is_barred(ino)
    }

    /// Makes all other nodes drop their cached copies of `ino`, and blocks caching until the returned guard
    /// is dropped.
    pub(crate) fn bar(&self, ino: Ino) -> Result<Barred<'_>> {
        self.state.near.bar(ino, self.nodes())
    }

    /// Handles a newly sealed file: the nodes that its caching attribute names prefetch it.
    pub(crate) fn sealed(&self, ino: Ino) {
        if self.has_others() {
            say(self.state.near.want_at(&*self.state.db, self.nodes(), ino));
        }
    }

    /// Schedules an update of the caches after a change to the attribute that says which nodes cache this
    /// file or directory.
    pub(crate) fn spread(&self, ino: Ino) {
        if self.has_others() {
            self.state.near.spread_later(ino);
        }
    }

    /// Returns the value of `user.kos.copies`: the nodes that cache a sealed file, each with its cached
    /// bytes.
    pub(super) fn copies_of(&self, ino: Ino) -> Result<Vec<u8>> {
        let attr = read::inode(&*self.state.db, ino)?.attr;
        if !attr.sealed {
            return Err(Error::new(Kind::NoAttr, "xattr: the file is not sealed"));
        }
        let all = self.state.holders(ino).into_iter();
        let all = all.map(|(node, bytes)| format!("{}={bytes}/{}", node.name(), attr.size));
        Ok(all.collect::<Vec<_>>().join(" ").into_bytes())
    }
}

/// Logs a caching error instead of returning it, because an uncached file can still be read normally.
fn say(done: Result<()>) {
    match done {
        Err(e) if !matches!(e.kind(), Kind::Stale) => {
            kos_types::log!("fabricd: cached copies of sealed files: {e}")
        }
        _ => {}
    }
}
