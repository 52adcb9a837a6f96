//! Protects the output files of jobs from truncation. Scripts reopen /dev/stdout and /dev/stderr, for example
//! with `>`, which would truncate and overwrite a regular file. When a process reopens its own output file,
//! the mount therefore skips the truncation and turns the writes into appends.

use std::collections::HashSet;
use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use kos_types::{Ino, lock};

/// Whether the file `ino` is the standard output or standard error of process `pid`.
pub(crate) fn is_output(ino: Ino, pid: u32) -> bool {
    let of = |fd: u32| fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).unwrap_or_default();
    let number = |line: &str| line.strip_prefix("ino:").and_then(|number| number.trim().parse().ok());
    [1, 2].into_iter().any(|fd| of(fd).lines().find_map(number) == Some(ino.0))
}

/// The handles through which jobs have reopened their own output files. Writes through these handles append,
/// even without `O_APPEND`.
#[derive(Debug, Default)]
pub(crate) struct OutputHandles {
    handles: Mutex<HashSet<u64>>,
    /// The number of handles, so that writes can skip the lock while there are none.
    count: AtomicUsize,
}

impl OutputHandles {
    pub(crate) fn add(&self, handle: u64) {
        let mut handles = lock(&self.handles);
        handles.insert(handle);
        self.count.store(handles.len(), Ordering::SeqCst);
    }

    pub(crate) fn remove(&self, handle: u64) {
        if self.has(handle) {
            let mut handles = lock(&self.handles);
            handles.remove(&handle);
            self.count.store(handles.len(), Ordering::SeqCst);
        }
    }

    pub(crate) fn has(&self, handle: u64) -> bool {
        self.count.load(Ordering::SeqCst) > 0 && lock(&self.handles).contains(&handle)
    }
}
