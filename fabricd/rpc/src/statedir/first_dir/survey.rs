//! Reads the disk lists in all of a node's data directories, and finds the newest.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::scaled_timeout;

use super::{canonical, redirects};
use crate::statedir::disks::Disks;

/// How long to wait for the list in an additional data directory. A node starts without a disk that hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `act` on each directory in parallel, and returns the results that arrive within `limit`.
pub(super) fn on_each<T: Send + 'static>(
    dirs: impl IntoIterator<Item = PathBuf>,
    limit: Duration,
    act: impl Fn(&Path) -> Option<T> + Clone + Send + 'static,
) -> io::Result<BTreeMap<PathBuf, T>> {
    let ((sender, results), until) = (mpsc::channel(), Instant::now() + scaled_timeout(limit));
    for dir in dirs {
        let (sender, act) = (sender.clone(), act.clone());
        // The receiver is gone after the timeout.
        thread::Builder::new().name("survey".into()).spawn(move || drop(sender.send((act(&dir), dir))))?;
    }
    drop(sender);
    let answers =
        std::iter::from_fn(|| results.recv_timeout(until.saturating_duration_since(Instant::now())).ok());
    Ok(answers.filter_map(|(result, dir)| Some((dir, result?))).collect())
}

/// A data directory's version of the disk list.
pub(super) struct StoredList {
    pub(super) list: Disks,
    /// Whether the directory considers itself the first data directory.
    pub(super) claims_first: bool,
}

fn read(dir: &Path) -> Option<StoredList> {
    let own = Disks::read(dir).ok()?.map(|list| StoredList { list, claims_first: true });
    own.or_else(|| Some(StoredList { list: Disks::read_secondary(dir).ok()??.1?, claims_first: false }))
}

/// What a node's data directories say about the node.
pub(super) struct Survey {
    /// The newest disk list.
    pub(super) list: Disks,
    /// The directories that have answered and belong to the node.
    pub(super) found: BTreeMap<PathBuf, StoredList>,
}

impl Survey {
    /// Returns `None` unless the first of `given` is, or was, the first data directory of a node.
    pub(super) fn take(given: &[PathBuf]) -> io::Result<Option<Self>> {
        let Some(named) = given.first().map(|dir| canonical(dir)) else { return Ok(None) };
        let (own, redirect) = (read(&named), redirects::redirect(&named));
        if own.as_ref().is_some_and(|own| own.claims_first && own.list.first() != named) {
            // The user has renamed the directory.
            return Ok(None);
        }
        // If the directory has a list, only that list says which other directories belong to its node.
        let hints = given.iter().skip(1).filter(|_| own.is_none()).map(|dir| canonical(dir));
        let mut unread: BTreeSet<_> = hints.chain(redirect.clone().map(|redirect| redirect.to)).collect();
        let mut found: BTreeMap<_, _> = own.map(|own| (named.clone(), own)).into_iter().collect();
        let mut asked = BTreeSet::from([named.clone()]);
        loop {
            unread.extend(found.values().flat_map(|stored| stored.list.dirs()));
            let next: Vec<_> = unread.difference(&asked).cloned().collect();
            if next.is_empty() {
                break;
            }
            asked.extend(next.iter().cloned());
            let answers = on_each(next, READ_TIMEOUT, read)?.into_iter();
            found.extend(
                answers.filter(|(dir, one)| one.list.find(dir).and_then(|_| one.list.find(&named)).is_some()),
            );
        }
        let newest = found.values().max_by_key(|one| (one.list.version(), one.claims_first));
        let Some(list) = newest.map(|one| one.list.clone()) else {
            // No directory holds a node, so any redirect is left over from an earlier node.
            return redirects::remove(&named).map(|()| None);
        };
        // A move that was interrupted leaves a redirect too, but the target's list then shows the older version.
        if let Some(redirect) = &redirect
            && redirect.version > list.version()
            && !found.contains_key(&redirect.to)
        {
            return Err(io::Error::other(format!(
                "the node has moved its first data directory to {}, which is missing; mount its disk. If that disk \
                 is lost, delete {} to continue with the older state",
                redirect.to.display(),
                redirect.file.display()
            )));
        }
        let was_first = redirect.is_some() || redirects::former_dirs(list.first()).contains(&named);
        Ok((list.first() == named || was_first).then_some(Self { list, found }))
    }
}
