//! What each kind of daemon asks of the kernel as a process: open files, and to hear of its end.

use std::sync::mpsc::Sender;

use kos_types::{Error, Kind, Result};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// Open files: RocksDB's tables and the segments read, of disk and memory, have bounds that leave
/// room below it. A shard that cannot be opened would be taken for a damaged one.
pub(super) const FILES_MIN: u64 = 1024;

/// What ends the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Signal,
    Unmounted,
    /// Nothing ends but this process: the next one goes on.
    HandOver,
}

/// As many open files as the machine lets this process have; answers how many.
pub(super) fn raise_files() -> Result<usize> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if let Some(max) = limit.maximum.filter(|&max| max < FILES_MIN) {
        let what = format!(
            "cannot start: the limit of {max} open files is too low; raise it to {FILES_MIN} \
             (ulimit -Hn, or LimitNOFILE= in systemd)"
        );
        return Err(Error::new(Kind::Invalid, what));
    }
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    setrlimit(Resource::Nofile, raised)
        .map_err(|e| Error::io("cannot raise the limit of open files", &e.into()))?;
    Ok(limit.maximum.map_or(usize::MAX, |max| max as usize))
}

/// Have `ends` told of each signal that ends this process.
pub(super) fn watch_signals(ends: Sender<End>) -> Result<()> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP]).map_err(|e| Error::io("signals", &e))?;
    let watch = move || {
        for signal in signals.forever() {
            let end = if signal == SIGHUP { End::HandOver } else { End::Signal };
            // The receiver is gone only when the daemon ends anyway.
            if ends.send(end).is_err() {
                break;
            }
        }
    };
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(watch)
        .map(drop)
        .map_err(|e| Error::io("thread", &e))
}
