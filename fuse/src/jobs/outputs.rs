//! Protects the output files of jobs from truncation.
//!
//! A job's standard output and standard error are regular files. A command such as `echo x > /dev/stdout`
//! reopens such a file, and would truncate and overwrite it. When a process reopens its own output file, the
//! mount therefore skips the truncation and turns the writes into appends.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use kos_types::{Ino, lock};

use crate::arena::{BufferPool, Note};

/// Whether the file `ino` is the standard output or standard error of process `pid`.
pub(crate) fn is_output(ino: Ino, pid: u32) -> bool {
    let of = |fd: u32| kos_types::procfs::read(format!("/proc/{pid}/fdinfo/{fd}")).unwrap_or_default();
    let number = |line: &str| line.strip_prefix("ino:").and_then(|number| number.trim().parse().ok());
    [1, 2].into_iter().any(|fd| of(fd).lines().find_map(number) == Some(ino.0))
}

/// The handles through which jobs have reopened their own output files. Writes through these handles append,
/// even without `O_APPEND`.
#[derive(Debug, Default)]
pub(crate) struct OutputHandles {
    handles: Mutex<HashMap<u64, Note>>,
    /// The number of entries in `handles`. While it is zero, writes need not lock that set.
    count: AtomicUsize,
}

impl OutputHandles {
    pub(crate) fn add(&self, buffers: &Arc<BufferPool>, handle: u64) {
        let mut handles = lock(&self.handles);
        handles.insert(handle, Note::new(buffers, &format!("output {handle}\n")));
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
        self.count.load(Ordering::SeqCst) > 0 && lock(&self.handles).contains_key(&handle)
    }
}
