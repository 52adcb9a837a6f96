//! Flushes write buffers: packs the data of many files into few stripes, writes the stripes, and then commits
//! each file.

use std::time::Duration;

use kos_types::limits::{GROUP_MAX, INLINE_BYTES_MAX, INLINE_COMMIT_MAX};
use kos_types::sizing::Sizing;
use kos_types::{Attr, Class, Error, Fabric, Ino, Kind, Op, Pin, Policy, Reply, Result, StripeId};

use super::deadline::{Deadline, TimedLockGuard};
use super::dirty::DirtyRanges;
use super::open_file::{FlushData, OpenFile};
use super::pack::{HOLE_BYTES, PackedStripe, pack};
use super::read_ahead::ReadAhead;
use super::write_window::WriteWindow;

/// The maximum number of bytes that a flush stores inline in the metadata, for the durability classes
/// `memory` and `scratch`. For more data than this, writing a stripe is faster, because stripes of these
/// classes need no disk sync.
const INLINE_WITHOUT_SYNC_MAX: usize = 16 << 10;
/// A smaller stripe does not wait in a write window, so that small files are not delayed by large ones.
const WINDOWED_BYTES_MIN: usize = 256 << 10;
/// The pause before a file's stripes are written for the third time. It doubles with each further attempt.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
const TIMEOUT_MESSAGE: &str = "flush: timed out waiting for the nodes; the data stays buffered";

/// A function that sends commits to the leader, and returns one result for each.
pub(super) type SendCommits<'a> = &'a dyn Fn(Vec<Op>) -> Vec<Result<Reply>>;

/// A mount's write windows. Stripes that go to memory have their own, so that busy disks do not slow them down.
#[derive(Debug, Default)]
pub(super) struct WriteWindows {
    disk: WriteWindow,
    memory: WriteWindow,
}

/// What all steps of one flush share.
pub(super) struct FlushContext<'a, F> {
    pub(super) fabric: &'a F,
    pub(super) windows: &'a WriteWindows,
    pub(super) deadline: Deadline,
    pub(super) send: SendCommits<'a>,
    /// The stripes of a fetcher's temporary files are also offered here.
    pub(super) downloads: Option<&'a ReadAhead>,
}

/// The state of one file in a flush, which may cover many files.
struct FileFlush<'a> {
    file: &'a OpenFile,
    data: FlushData,
    policy: Policy,
    /// Whether the file is small enough to be stored inline in the metadata.
    inline: bool,
    /// The file's flush lock. While it is held, nothing else on this mount can flush the file or change its
    /// committed data.
    _lock: TimedLockGuard<'a>,
}

/// Flushes `files`, which must be sorted by inode and free of duplicates. Returns the number of buffered
/// bytes released, and the files that failed with their errors.
///
/// If a file's flush fails, or does not start before the deadline, the file's data stays buffered. If a file
/// has been deleted and is no longer open, its data is discarded.
pub(super) fn flush<'a, F: Fabric>(
    context: &FlushContext<'_, F>,
    files: impl Iterator<Item = &'a OpenFile>,
) -> (usize, Vec<(&'a OpenFile, Error)>) {
    let FlushContext { fabric, deadline, .. } = *context;
    let mut jobs: Vec<FileFlush<'a>> = Vec::new();
    let mut failed = Vec::new();
    let mut released = 0;
    for file in files {
        let guard = match file.lock_flush(deadline) {
            Ok(guard) => guard,
            Err(e) => {
                failed.push((file, e));
                continue;
            }
        };
        if file.state().suspended.is_some() {
            failed.push((
                file,
                Error::new(Kind::Fenced, "flush: the buffer of a fenced session is not reclaimed yet"),
            ));
            continue;
        }
        let Some(taken) = file.begin_flush() else { continue };
        let how = fabric.policy(file.ino()).and_then(|policy| {
            let inline = is_small(fabric, file.ino(), &taken)?;
            Ok((policy, inline))
        });
        match how {
            Ok((policy, inline)) => jobs.push(FileFlush { file, data: taken, policy, inline, _lock: guard }),
            Err(e) => {
                let (freed, error) = finish(fabric, file, taken, Err(e));
                released += freed;
                failed.extend(error.map(|e| (file, e)));
            }
        }
    }
    while let Some(first) = jobs.first() {
        let policy = first.policy;
        let (same, other) = jobs.into_iter().partition(|job| job.policy == policy);
        jobs = other;
        let results = write_until_known(context, policy, &same);
        for (job, result) in same.into_iter().zip(results) {
            let (freed, error) = finish(fabric, job.file, job.data, result);
            released += freed;
            failed.extend(error.map(|e| (job.file, e)));
        }
    }
    (released, failed)
}

/// Whether the file will be small enough after this flush to be stored inline in the metadata.
///
/// Another mount may extend the file between this check and the commit. That is harmless: the file's first
/// bytes then stay inline.
fn is_small<F: Fabric>(fabric: &F, ino: Ino, taken: &FlushData) -> Result<bool> {
    let max = INLINE_BYTES_MAX as u64;
    let end = taken.dirty.iter().last().map_or(0, |(off, bytes)| off + bytes.len() as u64);
    // Check the size of the buffered data first, because that is cheap. Fetching the committed size may need
    // a request to the daemon.
    Ok(end > 0 && end.max(taken.size.unwrap_or(0)) <= max && fabric.attr(ino)?.size <= max)
}

/// Whether the flush is small enough to store its data inline in the metadata. That costs one write and one
/// sync, whereas a stripe costs six shard writes and seven syncs. The node moves inline data into stripes
/// later.
///
/// Returns false if any range has at least `HOLE_BYTES` bytes. Such a range may contain a block of zeros that
/// should become a hole. Only the code that writes stripes detects those blocks.
fn commits_inline(policy: Policy, jobs: &[&FileFlush<'_>]) -> bool {
    let max = if policy.class == Class::Disk { INLINE_COMMIT_MAX } else { INLINE_WITHOUT_SYNC_MAX };
    let bytes = jobs.iter().map(|job| job.data.dirty.bytes()).sum::<usize>();
    let mut runs = jobs.iter().flat_map(|job| job.data.dirty.iter());
    policy.pin == Pin::None && bytes <= max && runs.all(|(_, run)| run.len() < HOLE_BYTES)
}

/// Completes one file's flush. Returns the number of buffered bytes released, and the error, if any.
fn finish<F: Fabric>(
    fabric: &F,
    file: &OpenFile,
    taken: FlushData,
    result: Result<Attr>,
) -> (usize, Option<Error>) {
    let error = result.as_ref().err().cloned();
    let is_deleted = error.as_ref().is_some_and(|e| is_deleted(fabric, file, e));
    let removed = is_deleted && !file.state().opens.any();
    let released =
        if removed { file.finish_flush_of_removed(&taken) } else { file.finish_flush(taken, result) };
    fabric.release(file.ino(), released as u64);
    let error = error.filter(|_| !removed);
    if let Some(e) = error.as_ref().filter(|_| !is_deleted) {
        report(fabric, file, e);
    }
    (released, error)
}

/// Reports a flush failure to the node. A failed flush is retried, and may fail many times in a row. Only the
/// first of those failures is reported.
fn report<F: Fabric>(fabric: &F, file: &OpenFile, e: &Error) {
    if e.kind() != Kind::Fenced && file.begins_failing() {
        let what = format!(
            "cannot flush inode {}: {e}; its data stays buffered and the flush will be retried",
            file.ino().0
        );
        fabric.report("unflushed", &what);
    }
}

/// Whether a flush failed with `e` because the leader has deleted the file.
pub(super) fn is_deleted<F: Fabric>(fabric: &F, file: &OpenFile, e: &Error) -> bool {
    e.kind() == Kind::Stale && is_stale(&fabric.attr(file.ino()))
}

fn is_stale<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|e| e.kind() == Kind::Stale)
}

/// Calls [`write`], and repeats it with new stripes for each file whose stripes the leader does not know. The leader
/// reports that with `Stale`, in three cases:
/// - Too many nodes were too slow to store the stripe.
/// - It has restarted or was elected during the flush, which can happen any number of times.
/// - The stripe is shared with another file. That file's commit should have registered the stripe, but was refused.
///
/// The attempts end at the deadline, when `write` fails with `TimedOut`.
fn write_until_known<F: Fabric>(
    context: &FlushContext<'_, F>,
    policy: Policy,
    jobs: &[FileFlush<'_>],
) -> Vec<Result<Attr>> {
    let mut results = write(context, policy, &jobs.iter().collect::<Vec<_>>());
    let mut delay = Duration::ZERO;
    loop {
        let is_due = |(at, job): &(usize, &FileFlush<'_>)| {
            is_stale(&results[*at]) && !is_stale(&context.fabric.attr(job.file.ino()))
        };
        let (due, again): (Vec<usize>, Vec<_>) = jobs.iter().enumerate().filter(is_due).unzip();
        if due.is_empty() {
            return results;
        }
        std::thread::sleep(delay);
        delay = (2 * delay).clamp(RETRY_DELAY, RETRY_DELAY_MAX);
        due.into_iter().zip(write(context, policy, &again)).for_each(|(at, result)| results[at] = result);
    }
}

/// Writes and commits files that share a storage policy. Returns one result for each file.
fn write<F: Fabric>(
    context: &FlushContext<'_, F>,
    policy: Policy,
    jobs: &[&FileFlush<'_>],
) -> Vec<Result<Attr>> {
    let FlushContext { fabric, windows, deadline, send, downloads } = *context;
    let window = if policy.class == Class::Disk { &windows.disk } else { &windows.memory };
    let none = DirtyRanges::default();
    let all_inline = commits_inline(policy, jobs);
    let is_inline = |job: &FileFlush<'_>| all_inline || job.inline;
    let dirty: Vec<_> =
        jobs.iter().map(|job| if is_inline(job) { &none } else { &*job.data.dirty }).collect();
    let plan = pack(&dirty, |file| jobs[file].data.keeps_zeros);
    let packed = &plan.stripes;
    let ids = write_stripes(fabric, window, policy, packed, deadline);
    if let Some(ahead) = downloads.filter(|_| jobs.iter().all(|job| job.data.keeps_zeros)) {
        ids.iter()
            .zip(packed)
            .filter_map(|(id, packed)| Some((id.as_ref().ok()?, packed)))
            .for_each(|(&id, packed)| ahead.offer(id, &packed.data));
    }
    // For each stripe, record which file's commit adds the stripe to the metadata. Several files can share a
    // stripe, but only one of them adds it.
    let mut registered_by = vec![None; packed.len()];
    let mut ops = Vec::with_capacity(jobs.len());
    let mut commit = |file: usize, job: &FileFlush<'_>| {
        let (mut stripes, mut extents) = (Vec::new(), Vec::new());
        for (at, (packed, id)) in packed.iter().zip(&ids).enumerate() {
            let mut own = packed.extents(file, StripeId(0)).peekable();
            if own.peek().is_none() {
                continue;
            }
            let id = id.clone()?;
            extents.extend(packed.extents(file, id));
            if *registered_by[at].get_or_insert(file) == file {
                stripes.push((id, policy, packed.data.len() as u64));
            }
        }
        let holes = plan.holes(file);
        let own = is_inline(job).then(|| job.data.dirty.iter().map(|(off, bytes)| (off, bytes.to_vec())));
        let inline = own.into_iter().flatten().collect();
        let (ino, size_min, mtime) = (job.file.ino(), job.data.size.unwrap_or(0), job.data.mtime);
        ops.push(Op::Commit {
            ino,
            stripes,
            holes,
            extents,
            inline,
            size_min,
            mtime,
            // The writes were accepted, and a rename, a clone or a new owner may have used up their room since.
            may_exceed_quota: true,
        });
        ops.extend(job.data.attrs.map(|attrs| Op::SetAttr { ino, set: attrs.to_change() }));
        Ok(())
    };
    let built: Vec<Result<()>> = jobs.iter().enumerate().map(|(file, job)| commit(file, job)).collect();
    let mut replies = propose(send, ops, deadline).into_iter();
    let no_answer = || Err(Error::new(Kind::Io, "flush: no answer"));
    let mut next = || replies.next().unwrap_or_else(no_answer)?.into_attr();
    let (mut results, mut is_committed) = (Vec::new(), Vec::new());
    for (built, job) in built.into_iter().zip(jobs) {
        let has_attrs = built.is_ok() && job.data.attrs.is_some();
        let committed = built.and_then(|()| next());
        is_committed.push(committed.is_ok());
        let changed = if has_attrs { next() } else { committed.clone() };
        results.push(committed.and(changed));
    }
    // Free the stripes whose commits failed, because a retry writes new ones.
    let is_in = |by: Option<usize>| by.is_some_and(|file: usize| is_committed[file]);
    let given_up = ids.iter().zip(&registered_by).filter(|(_, by)| !is_in(**by));
    given_up.filter_map(|(id, _)| id.as_ref().ok()).for_each(|&id| fabric.drop_stripe(id));
    results
}

/// Sends the commits to the leader, in batches of at most `GROUP_MAX`.
fn propose(send: SendCommits<'_>, mut ops: Vec<Op>, deadline: Deadline) -> Vec<Result<Reply>> {
    let mut replies = Vec::with_capacity(ops.len());
    while !ops.is_empty() {
        let rest = ops.split_off(ops.len().min(GROUP_MAX));
        match deadline.check(TIMEOUT_MESSAGE) {
            Ok(()) => replies.extend(send(ops)),
            Err(e) => replies.extend(ops.iter().map(|_| Err(e.clone()))),
        }
        ops = rest;
    }
    replies
}

/// Writes stripes, several in parallel. Returns one result for each stripe.
fn write_stripes<F: Fabric>(
    fabric: &F,
    window: &WriteWindow,
    policy: Policy,
    packed: &[PackedStripe<'_>],
    deadline: Deadline,
) -> Vec<Result<StripeId>> {
    let write = |data: &[u8]| {
        deadline.check(TIMEOUT_MESSAGE)?;
        let is_large = data.len() >= WINDOWED_BYTES_MIN;
        let _turn = is_large.then(|| window.enter(deadline, TIMEOUT_MESSAGE)).transpose()?;
        fabric.write_stripe(policy, data).inspect(|_| crate::progress::record_stripe())
    };
    let numbered: Vec<_> = packed.iter().enumerate().collect();
    let mut ids = kos_types::map_unordered(&numbered, Sizing::local().flush_threads, |&(at, packed)| {
        (at, write(&packed.data))
    });
    ids.sort_unstable_by_key(|&(at, _)| at);
    ids.into_iter().map(|(_, id)| id).collect()
}
