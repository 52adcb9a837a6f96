//! Counts the calls of each user and job. A thread's job is looked up at its first call after each report.

use std::collections::BTreeMap;
use std::sync::Mutex;

use kos_types::calls::{CALLERS_MAX, CallSource, Load};
use kos_types::{job_tag, lock};

/// Threads with different IDs rarely wait for each other.
const SHARDS: usize = 16;
/// Beyond this many threads in a shard, calls count only for their user. Beyond twice as many, they have no source.
const THREADS_MAX: usize = 512;
/// The user ID of requests on an ID-mapped mount.
const UNKNOWN_USER: u32 = u32::MAX;
const OPENERS: usize = 256;

/// A user ID and a thread ID.
type Thread = (u32, u32);
type Shard = BTreeMap<Thread, (Option<u64>, Load)>;

static THREADS: [Mutex<Shard>; SHARDS] = [const { Mutex::new(BTreeMap::new()) }; SHARDS];
/// Who last opened an inode. The kernel does not say for whom it writes back the pages of a mapping.
static LAST_OPENERS: [Mutex<Option<(u64, Caller)>>; OPENERS] = [const { Mutex::new(None) }; OPENERS];

/// The source of a call in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Caller {
    thread: Thread,
    job: Option<u64>,
}

fn shard((_, pid): Thread) -> &'static Mutex<Shard> {
    &THREADS[pid as usize % SHARDS]
}

fn last_opener(inode: u64) -> &'static Mutex<Option<(u64, Caller)>> {
    &LAST_OPENERS[inode as usize % OPENERS]
}

impl Caller {
    /// Call this before replying, because the thread can exit afterwards.
    pub(super) fn find(thread: Thread, inode: u64) -> Option<Self> {
        match thread {
            (UNKNOWN_USER, _) => None,
            (0, 0) => {
                lock(last_opener(inode)).filter(|(opened, _)| *opened == inode).map(|(_, caller)| caller)
            }
            (_, pid) => {
                let known = lock(shard(thread)).get(&thread).map(|(job, _)| *job);
                Some(Self { thread, job: known.unwrap_or_else(|| job_tag::of(pid)) })
            }
        }
    }

    pub(super) fn opens(self, inode: u64) {
        *lock(last_opener(inode)) = Some((inode, self));
    }

    pub(super) fn count(self, load: Load) {
        let mut threads = lock(shard(self.thread));
        let has_room = threads.len() < THREADS_MAX || threads.contains_key(&self.thread);
        let (thread, job) = if has_room { (self.thread, self.job) } else { ((self.thread.0, 0), None) };
        if threads.len() < 2 * THREADS_MAX || threads.contains_key(&thread) {
            threads.entry(thread).or_insert_with(|| (job, Load::default())).1.add(load);
        }
    }
}

/// Returns and resets the counts. If there are too many sources, those with the most calls are kept.
pub(super) fn take() -> Vec<(CallSource, Load)> {
    let mut sources = BTreeMap::<_, Load>::new();
    for ((uid, _), (job, load)) in THREADS.iter().flat_map(|shard| std::mem::take(&mut *lock(shard))) {
        sources.entry(CallSource { uid, job }).or_default().add(load);
    }
    let mut sources = Vec::from_iter(sources);
    sources.sort_by_key(|(_, load)| std::cmp::Reverse(load.calls));
    sources.truncate(CALLERS_MAX);
    sources
}
