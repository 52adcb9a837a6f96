//! Runs changes to the filesystem under leases. If the mount is fenced before a change is applied, the mount
//! acquires the leases again in its next session and retries the change.

use std::sync::Arc;
use std::thread;

use kos_types::lease::LeaseSpec;
use kos_types::{Error, Fabric, Ino, Kind, Result};

use crate::fs::{ATTEMPTS_MAX, FENCE_RETRY_DELAY, Fs};
use crate::leases::OwnedName;

/// The work to run once leases are granted or refused.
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

/// Returns a function that runs a namespace change under the leases that [`Fs::with_name_leases`] acquires.
pub(super) fn name_leases<F: Fabric + 'static>(
    dirs: (Vec<Ino>, u32),
    names: Vec<OwnedName>,
) -> impl AcquireLeases<F> {
    move |fs: &Arc<Fs<F>>, run: LeasedWork<F>| fs.with_name_leases(dirs, names, run)
}

/// Replies to a request, unless it failed because the mount was fenced.
///
/// Normally this passes `reply` and `result` to the callback `answer`, and returns `None`. After a fence, it
/// returns the unused `reply`, so that the caller can retry the request.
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

/// Acquires leases with `lease`, and then runs `change`. `change` either sends the reply, or returns
/// `Some(reply)` to ask for a retry. The request fails after `ATTEMPTS_MAX` attempts.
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
