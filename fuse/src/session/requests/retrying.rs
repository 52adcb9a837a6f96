//! Changes under leases. If the session is fenced before a change is applied, the change takes its leases again in the next session.

use std::sync::Arc;
use std::thread;

use kos_types::lease::Want;
use kos_types::{Error, Fabric, Ino, Kind, Result};

use crate::fs::{ATTEMPTS_MAX, Fs, PAUSE};
use crate::leases::OwnedName;

/// The work to run once leases are granted or refused.
pub(super) type Leased<F> = Box<dyn FnOnce(&Arc<Fs<F>>, Result<()>) + Send>;

/// Takes the leases of a change and runs it under them.
pub(super) trait Lease<F>: FnOnce(&Arc<Fs<F>>, Leased<F>) + Clone + Send + 'static {}
impl<F, L: FnOnce(&Arc<Fs<F>>, Leased<F>) + Clone + Send + 'static> Lease<F> for L {}

/// Returns a function that runs a change under the leases in `wants`.
pub(super) fn leases<F: Fabric + 'static>(wants: Vec<Want>) -> impl Lease<F> {
    move |fs: &Arc<Fs<F>>, run: Leased<F>| fs.under(|| wants, run)
}

/// Returns a function that runs a namespace change under the leases that [`Fs::under_names`] acquires.
pub(super) fn name_leases<F: Fabric + 'static>(
    dirs: (Vec<Ino>, u32),
    names: Vec<OwnedName>,
) -> impl Lease<F> {
    move |fs: &Arc<Fs<F>>, run: Leased<F>| fs.under_names(dirs, names, run)
}

/// Calls `answer` with the reply and the result. If a fence prevented the change, returns the unused reply instead.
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

/// Runs `change` under leases, and repeats it for as long as it returns its reply unused.
pub(super) fn retrying<F: Fabric + 'static, R: Send + 'static>(
    fs: &Arc<Fs<F>>,
    lease: impl Lease<F>,
    reply: R,
    change: impl Fn(&Arc<Fs<F>>, Result<()>, R) -> Option<R> + Send + 'static,
) {
    attempt(fs, ATTEMPTS_MAX, lease, reply, change);
}

fn attempt<F: Fabric + 'static, R: Send + 'static>(
    fs: &Arc<Fs<F>>,
    attempts: u32,
    lease: impl Lease<F>,
    reply: R,
    change: impl Fn(&Arc<Fs<F>>, Result<()>, R) -> Option<R> + Send + 'static,
) {
    let first = lease.clone();
    let run = move |fs: &Arc<Fs<F>>, leased| match change(fs, leased, reply) {
        Some(reply) if attempts > 1 => {
            thread::sleep(PAUSE);
            attempt(fs, attempts - 1, lease, reply, change);
        }
        Some(reply) => {
            drop(change(fs, Err(Error::new(Kind::Io, "the mount's session is still fenced")), reply))
        }
        None => {}
    };
    first(fs, Box::new(run));
}
