//! Copies of sealed files near who reads them, on this machine and on others.

use kos_core::read;
use kos_types::{Error, Ino, Kind, NodeId, Result};

use super::Node;
use crate::storage::near::Barred;

impl Node {
    /// Whether other nodes may have copies.
    pub(crate) fn has_others(&self) -> bool {
        self.state.near.is_used && !self.nodes().is_alone()
    }

    /// A program has opened a sealed file, which is open on the machines of these nodes.
    pub(crate) fn opened_sealed(&self, ino: Ino, at: &[NodeId]) {
        say(self.state.near.opened(&*self.state.db, ino, at));
    }

    /// Whether the seal of a file is being taken off.
    pub(crate) fn is_barred(&self, ino: Ino) -> bool {
        self.state.near.is_barred(ino)
    }

    /// Have all other nodes drop their copies of a file, and make none while the answer lives.
    pub(crate) fn bar(&self, ino: Ino) -> Result<Barred<'_>> {
        self.state.near.bar(ino, self.nodes())
    }

    /// A file was sealed: nodes that are to have all such files there draw a copy.
    pub(crate) fn sealed(&self, ino: Ino) {
        if self.has_others() {
            say(self.state.near.want_at(&*self.state.db, self.nodes(), ino));
        }
    }

    /// The attribute of a file or directory has changed that says who is to have copies.
    pub(crate) fn spread(&self, ino: Ino) {
        if self.has_others() {
            self.state.near.spread_later(ino);
        }
    }

    /// Which nodes have how many bytes of a sealed file in memory, as `user.kos.copies` says it.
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

/// Without a copy it is read as any file.
fn say(done: Result<()>) {
    match done {
        Err(e) if !matches!(e.kind(), Kind::Stale) => {
            kos_types::log!("fabricd: cached copies of sealed files: {e}")
        }
        _ => {}
    }
}
