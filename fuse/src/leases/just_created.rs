//! Remembers the attributes of newly created files. Before the creating open(2) returns, the kernel asks for
//! the attributes again to check permissions. The mount answers with the remembered attributes, which saves a
//! lease and a call to the leader.

use std::collections::HashMap;
use std::sync::Mutex;

use kos_types::{Attr, Ino, lock};

/// The creating thread and initial attributes of each new file. Entries last only while the file is open.
#[derive(Default)]
pub(crate) struct JustCreated(Mutex<HashMap<Ino, (u32, Attr)>>);

impl JustCreated {
    pub(crate) fn add(&self, thread: u32, attr: &Attr) {
        // Skip thread ID 0, which does not identify a thread. The kernel reports it for all threads outside
        // the mount's PID namespace.
        if thread != 0 {
            lock(&self.0).insert(attr.ino, (thread, attr.clone()));
        }
    }

    /// Removes the file's remembered attributes, and returns them if the calling thread created the file. A
    /// call from any other thread removes them too, because that thread may be about to modify the file.
    pub(crate) fn take(&self, ino: Ino, thread: u32) -> Option<Attr> {
        lock(&self.0).remove(&ino).filter(|(maker, _)| *maker == thread).map(|(_, attr)| attr)
    }

    pub(crate) fn forget(&self, ino: Ino) {
        lock(&self.0).remove(&ino);
    }
}
