//! Remembers the attributes of newly created files.
//!
//! When open(2) creates a file, the kernel immediately asks for the file's attributes again, to check
//! permissions. The mount answers with the remembered attributes. It then needs neither a lease nor a call to
//! the leader.

use std::collections::HashMap;
use std::sync::Mutex;

use kos_types::{Attr, Ino, lock};

struct NewFile {
    creating_thread: u32,
    attr: Attr,
}

/// The initial attributes of each new file. Entries last only while the file is open.
#[derive(Default)]
pub(crate) struct JustCreated(Mutex<HashMap<Ino, NewFile>>);

impl JustCreated {
    pub(crate) fn add(&self, thread: u32, attr: &Attr) {
        // Skip thread ID 0, which does not identify a thread. The kernel reports it for all threads outside
        // the mount's PID namespace.
        if thread != 0 {
            lock(&self.0).insert(attr.ino, NewFile { creating_thread: thread, attr: attr.clone() });
        }
    }

    /// Returns the attributes that a file had at its creation, but only to the thread that created it.
    ///
    /// The saved attributes are always removed, even if a different thread asks. That thread may be about to
    /// modify the file, which would make them stale.
    pub(crate) fn take(&self, ino: Ino, thread: u32) -> Option<Attr> {
        let file = lock(&self.0).remove(&ino).filter(|file| file.creating_thread == thread)?;
        Some(file.attr)
    }

    pub(crate) fn forget(&self, ino: Ino) {
        lock(&self.0).remove(&ino);
    }
}
