//! Remembers the attributes of newly created files. Before open(2) returns, the kernel requests them again
//! for a permission check. The attributes from the creation are valid for that request, which saves a lease
//! and a call to the leader.

use std::collections::HashMap;
use std::sync::Mutex;

use kos_types::{Attr, Ino, lock};

/// The creating thread and initial attributes of each new file. Entries last only while the file is open.
#[derive(Default)]
pub(crate) struct JustCreated(Mutex<HashMap<Ino, (u32, Attr)>>);

impl JustCreated {
    pub(crate) fn add(&self, thread: u32, attr: &Attr) {
        // Thread ID 0 stands for any thread outside the mount's PID namespace.
        if thread != 0 {
            lock(&self.0).insert(attr.ino, (thread, attr.clone()));
        }
    }

    /// Returns the initial attributes if `thread` created the file. The entry is removed in any case, because
    /// the first requester may then modify the file.
    pub(crate) fn take(&self, ino: Ino, thread: u32) -> Option<Attr> {
        lock(&self.0).remove(&ino).filter(|(maker, _)| *maker == thread).map(|(_, attr)| attr)
    }

    pub(crate) fn forget(&self, ino: Ino) {
        lock(&self.0).remove(&ino);
    }
}
