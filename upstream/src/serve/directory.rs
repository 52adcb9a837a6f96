//! The directory that a fetcher serves, with its connections to the leader and to the server.

use crate::error::{Error, Result, exit};
use crate::remote::client::Client;
use crate::remote::retry::{PATIENCE, Retry};
use kos_link::calls;
use kos_link::keys::{Keys, KeysDir};
use kos_types::upstream::{FetchFailure, FetcherCommand, Remote};
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The minimum interval between warnings, each of which becomes an event.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct LinkedDir {
    pub(super) top: File,
    /// The handle for the commands of all workers.
    pub(super) handle: File,
    pub(super) keys_dir: KeysDir,
    remote: Remote,
    /// The current client, and the keys with which it was created.
    client: Mutex<Option<(Keys, Arc<Client>)>>,
    last_warning: Mutex<Option<Instant>>,
}

/// Ends the process if a call to the leader has failed, so that the leader reassigns the fetcher's tasks.
pub(super) fn or_exit<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| match error.kind() {
        // The directory's attribute has been changed or removed.
        ErrorKind::StaleNetworkFileHandle => exit(Ok(())),
        _ => exit(Err(Error::other(error).context("a call to the leader failed"))),
    })
}

impl LinkedDir {
    /// Also returns a second handle, for polling.
    pub(super) fn open(keys_dir: KeysDir, path: &Path) -> Result<(Self, File)> {
        let top = File::open(path)?;
        // Create both handles before reading the address. If the address changes later, both become stale.
        let (handle, poll_handle) = (calls::open_handle(&top)?, calls::open_handle(&top)?);
        let remote = or_exit(calls::status(&handle)).remote.parse().map_err(Error::other)?;
        let dir =
            Self { top, handle, keys_dir, remote, client: Mutex::default(), last_warning: Mutex::default() };
        Ok((dir, poll_handle))
    }

    /// Sends a command without which the fetcher cannot continue.
    pub(super) fn report(&self, command: &FetcherCommand) {
        or_exit(calls::send(&self.handle, command));
    }

    /// Shows an error to the user, unless another one has just been shown.
    pub(super) fn warn(&self, error: &Error) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            drop(last);
            self.report(&FetcherCommand::Warn(error.to_string()));
        }
    }

    pub(super) fn client(&self) -> Result<Arc<Client>> {
        let current = self.client.lock().as_ref().map(|(_, client)| Arc::clone(client));
        current.map_or_else(|| self.reload_client(), Ok)
    }

    /// Reads the keys file, and replaces the client if the keys have changed.
    pub(super) fn reload_client(&self) -> Result<Arc<Client>> {
        let keys = self.load_keys()?;
        let mut current = self.client.lock();
        let client = match &*current {
            Some((known, client)) if *known == keys => Arc::clone(client),
            _ => Arc::new(Client::new(&self.remote, &keys)?),
        };
        *current = Some((keys, Arc::clone(&client)));
        Ok(client)
    }

    /// Waits briefly for a missing file. If this is the user's first job, it has only just created the home
    /// directory, and `kos upstream` is about to save the keys there.
    fn load_keys(&self) -> Result<Keys> {
        let Some(name) = &self.remote.keys else { return Ok(Keys::default()) };
        let keys = Retry { patience: PATIENCE, warn: &|_| () }.first_contact().run(|| {
            Keys::load(&self.keys_dir.path(name)).map_err(|error| match error.kind() {
                ErrorKind::NotFound => Error::transient(error),
                _ => error.into(),
            })
        });
        keys.map_err(|error| Error::new(FetchFailure::Denied, error))
    }
}
