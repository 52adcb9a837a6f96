//! Runs changes to the filesystem under leases, and retries them if necessary.
//!
//! The mount may lose its session with the leader (be *fenced*) before a change is applied. It then acquires
//! the leases again in its next session, and retries the change.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use kos_types::lease::LeaseSpec;
use kos_types::{Error, Fabric, Ino, Kind, Result, lock};

use super::replies::{FuseResult, ReplyFn};
use crate::eviction_wait;
use crate::fs::{ATTEMPTS_MAX, FENCE_RETRY_DELAY, Fs};
use crate::leases::OwnedName;

/// A callback that runs when a lease request has been answered. It receives an error if the leases were
/// refused.
pub(super) type LeasedWork<F> = Box<dyn FnOnce(&Arc<Fs<F>>, Result<()>) + Send>;

/// A function that acquires the leases for a change, and then runs the change.
pub(super) trait AcquireLeases<F>:
    FnOnce(&Arc<Fs<F>>, LeasedWork<F>) + Clone + Send + 'static
{
}
impl<F, L: FnOnce(&Arc<Fs<F>>, LeasedWork<F>) + Clone + Send + 'static> AcquireLeases<F> for L {}

/// Returns a function that runs a change under the leases in `wants`.
pub(super) fn leases<F: Fabric + 'static>(wants: Vec<LeaseSpec>) -> impl AcquireLeases<F> {
    move |fs: &Arc<Fs<F>>, run: LeasedWork<F>| fs.with_leases(|| wants, run)
}

/// Returns a function that acquires the leases for a namespace change and then runs the change.
/// [`Fs::with_name_leases`] decides which leases are needed.
pub(super) fn name_leases<F: Fabric + 'static>(
    dirs: (Vec<Ino>, u32),
    names: Vec<OwnedName>,
) -> impl AcquireLeases<F> {
    move |fs: &Arc<Fs<F>>, run: LeasedWork<F>| fs.with_name_leases(dirs, names, run)
}

/// Replies to a request, unless the request has to be retried. A retry is needed if the result is the error
/// `Fenced`, which means that the mount lost its session.
/// - Normally, this calls the callback `answer` to send the reply, and returns `None`.
/// - For a retry, it sends nothing. It returns the unused `reply` argument for the next attempt.
pub(super) fn unless_fenced<T, R>(
    result: Result<T>,
    reply: R,
    answer: impl FnOnce(R, Result<T>),
) -> Option<R> {
    if result.as_ref().is_err_and(|e| e.kind() == Kind::Fenced) {
        return Some(reply);
    }
    answer(reply, result);
    None
}

/// Runs a change under leases, with retries. Each attempt calls two callbacks:
/// - `lease` acquires the leases.
/// - `change` applies the change and sends the reply. To ask for a retry, it returns `Some(reply)` instead.
///
/// The request fails after `ATTEMPTS_MAX` attempts.
pub(super) fn retrying<F: Fabric + 'static, R: Send + 'static>(
    fs: &Arc<Fs<F>>,
    lease: impl AcquireLeases<F>,
    reply: R,
    change: impl Fn(&Arc<Fs<F>>, Result<()>, R) -> Option<R> + Send + 'static,
) {
    attempt(fs, ATTEMPTS_MAX, lease, reply, change);
}

fn attempt<F: Fabric + 'static, R: Send + 'static>(
    fs: &Arc<Fs<F>>,
    attempts: u32,
    lease: impl AcquireLeases<F>,
    reply: R,
    change: impl Fn(&Arc<Fs<F>>, Result<()>, R) -> Option<R> + Send + 'static,
) {
    let first = lease.clone();
    let run = move |fs: &Arc<Fs<F>>, leased| match change(fs, leased, reply) {
        Some(reply) if attempts > 1 => {
            thread::sleep(FENCE_RETRY_DELAY);
            attempt(fs, attempts - 1, lease, reply, change);
        }
        Some(reply) => {
            drop(change(fs, Err(Error::new(Kind::Io, "the mount's session is still fenced")), reply))
        }
        None => {}
    };
    first(fs, Box::new(run));
}

type BoxedReply<T> = Box<dyn FnOnce(FuseResult<T>) + Send>;

/// Like [`retrying`], for a change that creates an inode in `dir`. If `dir` is in a full cache directory, the
/// change is also retried until the leader has evicted other files.
pub(super) fn retrying_create<F: Fabric + 'static, T: 'static>(
    fs: &Arc<Fs<F>>,
    dir: Ino,
    lease: impl AcquireLeases<F>,
    reply: impl ReplyFn<T>,
    change: impl Fn(&Arc<Fs<F>>, Result<()>, BoxedReply<T>) -> Option<BoxedReply<T>> + Send + 'static,
) {
    attempt_create(fs, (dir, Instant::now()), lease, reply, Arc::new(Mutex::new(change)));
}

fn attempt_create<F: Fabric + 'static, T: 'static, C>(
    fs: &Arc<Fs<F>>,
    (dir, started): (Ino, Instant),
    lease: impl AcquireLeases<F>,
    reply: impl ReplyFn<T>,
    change: Arc<Mutex<C>>,
) where
    C: Fn(&Arc<Fs<F>>, Result<()>, BoxedReply<T>) -> Option<BoxedReply<T>> + Send + 'static,
{
    let next = (Arc::clone(fs), lease.clone(), Arc::clone(&change));
    let reply_or_retry: BoxedReply<T> = Box::new(move |result| {
        let (fs, lease, change) = next;
        if !matches!(result, Err(libc::EDQUOT)) || !eviction_wait::should_retry(&*fs.fabric, dir, started) {
            return reply(result);
        }
        // Wait on another thread, so that this thread returns the directory's lease, which eviction needs.
        // If the thread cannot be started, `reply` is dropped, which sends EIO.
        drop(thread::Builder::new().name("cache-full".into()).spawn(move || {
            thread::sleep(eviction_wait::RETRY_DELAY);
            attempt_create(&fs, (dir, started), lease, reply, change);
        }));
    });
    retrying(fs, lease, reply_or_retry, move |fs, leased, reply| lock(&change)(fs, leased, reply));
}
