//! A seal comes and goes only while no mount uses the file in a way that it would break.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use kos_types::fabric::Files as _;
use kos_types::{Error, Ino, Kind, NodeId, Reply, Result, lock};

use super::Sessions;

impl Sessions {
    /// Seal a file, or take the seal off.
    pub(super) fn seal(
        &self,
        ino: Ino,
        seals: bool,
        propose: impl FnOnce() -> Result<Reply>,
    ) -> Result<Reply> {
        // Held to the end: an open that comes meanwhile finds it sealed.
        let table = lock(&self.table);
        let mut opens = table.opens.get(&ino).into_iter().flat_map(BTreeMap::values);
        if seals && opens.any(|opens| opens.writes > 0) {
            return Err(Error::new(Kind::InUse, "seal: the file is open for writing"));
        }
        if seals {
            let sealed = propose();
            drop(table);
            if sealed.is_ok() {
                self.node.sealed(ino);
            }
            return sealed;
        }
        drop(table);
        self.unseal(ino, propose)
    }

    fn unseal(&self, ino: Ino, propose: impl FnOnce() -> Result<Reply>) -> Result<Reply> {
        if !self.node.attr(ino)?.sealed {
            return self.node.unseal(ino, propose);
        }
        // Not under the lock, where all opens would wait.
        let _barred = self.node.bar(ino)?;
        let table = lock(&self.table);
        if table.loans.any(ino) || table.awaits() {
            return Err(Error::new(Kind::InUse, "unseal: a mount may still be reading the cached copy"));
        }
        // Mounts keep what they have read of a sealed file that they have open.
        if self.others.load(Ordering::SeqCst) > 0 && table.opens.contains_key(&ino) {
            return Err(Error::new(Kind::InUse, "unseal: a mount has it open"));
        }
        self.node.unseal(ino, propose)
    }

    /// A mount has opened a sealed file, which was not open there.
    pub(super) fn opened_sealed(&self, ino: Ino) {
        if !self.node.has_others() {
            return;
        }
        let at: Vec<NodeId> = {
            let table = lock(&self.table);
            let numbers = table.opens.get(&ino).into_iter().flat_map(BTreeMap::keys);
            numbers.filter_map(|number| table.others.get(number)?.node).collect()
        };
        self.node.opened_sealed(ino, &at);
    }
}
