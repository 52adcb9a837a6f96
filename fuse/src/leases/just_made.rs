//! Files that a thread has made and is about to open. The kernel asks for their attributes once more before open(2) returns, to
//! check rights. Those that the file was made with are as true for that call, and need neither a lease nor the leader.

use std::collections::HashMap;
use std::sync::Mutex;

use kos_types::{Attr, Ino, lock};

/// Each with its thread; no more than are open.
#[derive(Default)]
pub(crate) struct JustMade(Mutex<HashMap<Ino, (u32, Attr)>>);

impl JustMade {
    pub(crate) fn add(&self, thread: u32, attr: &Attr) {
        // Threads that the mount's process cannot see have no number.
        if thread != 0 {
            lock(&self.0).insert(attr.ino, (thread, attr.clone()));
        }
    }

    /// The answer, if this is that question. Who asks first may change the file, so there is none after him.
    pub(crate) fn take(&self, ino: Ino, thread: u32) -> Option<Attr> {
        lock(&self.0).remove(&ino).filter(|(maker, _)| *maker == thread).map(|(_, attr)| attr)
    }

    pub(crate) fn forget(&self, ino: Ino) {
        lock(&self.0).remove(&ino);
    }
}
