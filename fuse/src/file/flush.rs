//! Writing buffers out: the buffers of many files become few stripes, then each file's commit.

use std::sync::atomic::{AtomicUsize, Ordering};

use kos_types::limits::{GROUP_MAX, INLINE_BYTES_MAX, INLINE_COMMIT_MAX};
use kos_types::{Attr, Class, Error, Fabric, Ino, Kind, Op, Pin, Policy, Reply, Result, StripeId};

use super::deadline::{Deadline, TimedLockGuard};
use super::dirty::Dirty;
use super::open_file::{OpenFile, Taken};
use super::pack::{HOLE_BYTES, Packed, pack};

/// Of what waits for no sync, more takes longer as a change of the metadata than as a stripe in memory.
const INLINE_WITHOUT_SYNC_MAX: usize = 16 << 10;
/// Stripes coded at once by one flush.
const STRIPES_AT_ONCE: usize = 4;
const SLOW: &str = "flush: timed out waiting for the nodes; the data stays buffered";

/// One file of a flush.
struct Job<'a> {
    file: &'a OpenFile,
    taken: Taken,
    policy: Policy,
    /// The file is so small that its bytes go with the metadata.
    inline: bool,
    /// Keeps other flushes and changes of committed bytes away until this one is done.
    _lock: TimedLockGuard<'a>,
}

/// Flush `files`, which are in the order of their inodes and each there once. Answers the bytes
/// that left memory and each file's error; what failed, or was not begun at the deadline, is dirty
/// again; what is of a file that is gone is dropped.
pub(crate) fn flush<'a, F: Fabric>(
    fabric: &F,
    files: impl Iterator<Item = &'a OpenFile>,
    deadline: Deadline,
) -> (usize, Vec<(&'a OpenFile, Error)>) {
    let mut jobs: Vec<Job<'a>> = Vec::new();
    let mut failed = Vec::new();
    let mut gone = 0;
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
        let Some(taken) = file.take() else { continue };
        let how = fabric.policy(file.ino()).and_then(|policy| {
            let inline = is_small(fabric, file.ino(), &taken)?;
            Ok((policy, inline))
        });
        match how {
            Ok((policy, inline)) => jobs.push(Job { file, taken, policy, inline, _lock: guard }),
            Err(e) => {
                let (left, error) = finish(fabric, file, taken, Err(e));
                gone += left;
                failed.extend(error.map(|e| (file, e)));
            }
        }
    }
    while let Some(first) = jobs.first() {
        let policy = first.policy;
        let (same, other) = jobs.into_iter().partition(|job| job.policy == policy);
        jobs = other;
        let mut results = write(fabric, policy, &same.iter().collect::<Vec<_>>(), deadline);
        // A restarted daemon has lost stripes that no commit names yet, and a refused commit loses those that it would
        // have brought for other files.
        let (stale, jobs): (Vec<usize>, Vec<&Job<'_>>) =
            same.iter().enumerate().filter(|(at, _)| is_stale(&results[*at])).unzip();
        for (at, result) in stale.into_iter().zip(write(fabric, policy, &jobs, deadline)) {
            results[at] = result;
        }
        for (job, result) in same.into_iter().zip(results) {
            let (left, error) = finish(fabric, job.file, job.taken, result);
            gone += left;
            failed.extend(error.map(|e| (job.file, e)));
        }
    }
    (gone, failed)
}

/// Whether the whole file fits its metadata once this is committed. Another mount may make it longer
/// meanwhile: then its head stays there.
fn is_small<F: Fabric>(fabric: &F, ino: Ino, taken: &Taken) -> Result<bool> {
    let max = INLINE_BYTES_MAX as u64;
    let end = taken.dirty.iter().last().map_or(0, |(off, bytes)| off + bytes.len() as u64);
    // What is known here is checked first: the committed size may need a request to the daemon.
    Ok(end > 0 && end.max(taken.size.unwrap_or(0)) <= max && fabric.attr(ino)?.size <= max)
}

/// Whether all goes with the metadata, which is one change instead of six shards, and one sync instead of seven. The fabric
/// puts it into stripes later. What may be a hole is looked at when it is packed.
fn are_few(policy: Policy, jobs: &[&Job<'_>]) -> bool {
    let max = if policy.class == Class::Disk { INLINE_COMMIT_MAX } else { INLINE_WITHOUT_SYNC_MAX };
    let bytes = jobs.iter().map(|job| job.taken.dirty.bytes()).sum::<usize>();
    let mut runs = jobs.iter().flat_map(|job| job.taken.dirty.iter());
    policy.pin == Pin::None && bytes <= max && runs.all(|(_, run)| run.len() < HOLE_BYTES)
}

/// End one file's flush. Answers the bytes that left memory, and the error that was reported.
fn finish<F: Fabric>(
    fabric: &F,
    file: &OpenFile,
    taken: Taken,
    result: Result<Attr>,
) -> (usize, Option<Error>) {
    let error = result.as_ref().err().cloned();
    // Another mount unlinked it.
    let removed = is_stale(&result) && is_stale(&fabric.attr(file.ino()));
    let gone = if removed { file.finish_flush_of_removed(&taken) } else { file.finish_flush(taken, result) };
    fabric.release(file.ino(), gone as u64);
    let error = error.filter(|_| !removed);
    if let Some(e) = &error {
        report(fabric, file, e);
    }
    (gone, error)
}

/// It is tried again each second: only the first failure in a row is reported.
fn report<F: Fabric>(fabric: &F, file: &OpenFile, e: &Error) {
    if e.kind() != Kind::Fenced && file.begins_failing() {
        let what = format!(
            "cannot flush inode {}: {e}; its data stays buffered and the flush will be retried",
            file.ino().0
        );
        fabric.report("unflushed", &what);
    }
}

fn is_stale<T>(result: &Result<T>) -> bool {
    result.as_ref().is_err_and(|e| e.kind() == Kind::Stale)
}

/// Write and commit files of one policy; an answer for each.
fn write<F: Fabric>(fabric: &F, policy: Policy, jobs: &[&Job<'_>], deadline: Deadline) -> Vec<Result<Attr>> {
    let none = Dirty::default();
    let few = are_few(policy, jobs);
    let is_inline = |job: &Job<'_>| few || job.inline;
    let dirty: Vec<_> =
        jobs.iter().map(|job| if is_inline(job) { &none } else { &*job.taken.dirty }).collect();
    let plan = pack(&dirty);
    let packed = &plan.stripes;
    let ids = write_stripes(fabric, policy, packed, deadline);
    // Which file's commit registers a stripe; the commits of others find it there.
    let mut brought_by = vec![None; packed.len()];
    let mut ops = Vec::with_capacity(jobs.len());
    let mut commit = |file: usize, job: &Job<'_>| {
        let (mut stripes, mut extents) = (Vec::new(), Vec::new());
        for (at, (packed, id)) in packed.iter().zip(&ids).enumerate() {
            let mut own = packed.extents(file, StripeId(0)).peekable();
            if own.peek().is_none() {
                continue;
            }
            let id = id.clone()?;
            extents.extend(packed.extents(file, id));
            if *brought_by[at].get_or_insert(file) == file {
                stripes.push((id, policy, packed.data.len() as u64));
            }
        }
        let holes = plan.holes(file);
        let own = is_inline(job).then(|| job.taken.dirty.iter().map(|(off, bytes)| (off, bytes.to_vec())));
        let inline = own.into_iter().flatten().collect();
        let (ino, size_min, mtime) = (job.file.ino(), job.taken.size.unwrap_or(0), job.taken.mtime);
        let promised = job.taken.promised;
        ops.push(Op::Commit { ino, stripes, holes, extents, inline, size_min, mtime, promised });
        Ok(())
    };
    let built: Vec<Result<()>> = jobs.iter().enumerate().map(|(file, job)| commit(file, job)).collect();
    let mut replies = propose(fabric, ops, deadline).into_iter();
    let no_answer = || Err(Error::new(Kind::Io, "flush: no answer"));
    let answer =
        |built: Result<()>| built.and_then(|()| replies.next().unwrap_or_else(no_answer)?.into_attr());
    let results: Vec<Result<Attr>> = built.into_iter().map(answer).collect();
    // Stripes whose commits failed are dropped: each try writes new ones.
    let is_in = |by: Option<usize>| by.is_some_and(|file: usize| results[file].is_ok());
    let given_up = ids.iter().zip(&brought_by).filter(|(_, by)| !is_in(**by));
    given_up.filter_map(|(id, _)| id.as_ref().ok()).for_each(|&id| fabric.drop_stripe(id));
    results
}

/// Propose commits, as many together as the fabric takes.
fn propose<F: Fabric>(fabric: &F, mut ops: Vec<Op>, deadline: Deadline) -> Vec<Result<Reply>> {
    let mut replies = Vec::with_capacity(ops.len());
    while !ops.is_empty() {
        let rest = ops.split_off(ops.len().min(GROUP_MAX));
        match deadline.check(SLOW) {
            Ok(()) => replies.extend(fabric.propose_all(ops)),
            Err(e) => replies.extend(ops.iter().map(|_| Err(e.clone()))),
        }
        ops = rest;
    }
    replies
}

/// Write stripes, a few at once; an answer for each.
fn write_stripes<F: Fabric>(
    fabric: &F,
    policy: Policy,
    packed: &[Packed<'_>],
    deadline: Deadline,
) -> Vec<Result<StripeId>> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut written = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(packed) = packed.get(at) else { return written };
            let id = deadline.check(SLOW).and_then(|()| fabric.write_stripe(policy, &packed.data));
            written.push((at, id));
        }
    };
    let mut ids = vec![Err(Error::new(Kind::Io, "the flush thread panicked")); packed.len()];
    std::thread::scope(|scope| {
        let others: Vec<_> = (1..STRIPES_AT_ONCE.min(packed.len())).map(|_| scope.spawn(work)).collect();
        let own = work();
        let written = others.into_iter().filter_map(|other| other.join().ok()).flatten().chain(own);
        written.for_each(|(at, id)| ids[at] = id);
    });
    ids
}
