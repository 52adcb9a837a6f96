//! The upstream or export directory that this process serves, with its connections to the leader and to the
//! remote server.

use crate::error::{Error, Result, exit};
use crate::remote::client::Client;
use crate::remote::credentials::Credentials;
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

/// The minimum interval between warnings, so that they do not flood the cluster's event log.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

pub(super) struct LinkedDir {
    pub(super) top: File,
    /// The temporary file through which all worker threads send commands to the leader.
    pub(super) handle: File,
    pub(super) keys_dir: KeysDir,
    pub(super) remote: Remote,
    /// The current client, and the keys with which it was created.
    client: Mutex<Option<(Arc<Keys>, Arc<Client>)>>,
    last_warning: Mutex<Option<Instant>>,
}

/// Unwraps the result of a call to the leader. Exits if the call has failed, so that the leader reassigns
/// this process's tasks.
pub(super) fn or_exit<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| match error.kind() {
        // The directory's upstream or export setting has been changed or removed, so this process is no
        // longer needed.
        ErrorKind::StaleNetworkFileHandle => exit(Ok(())),
        _ => exit(Err(Error::other(error).context("a call to the leader failed"))),
    })
}

impl LinkedDir {
    /// Opens the upstream or export directory at `path`. Also returns a separate handle through which to poll
    /// the leader for tasks.
    pub(super) fn open(keys_dir: KeysDir, path: &Path) -> Result<(Self, File)> {
        let top = File::open(path)?;
        // Create both handles before reading the server's address. Any later change of the address then makes
        // them stale, so this process cannot keep using an outdated address.
        let (handle, poll_handle) = (calls::open_handle(&top)?, calls::open_handle(&top)?);
        let remote = or_exit(calls::status(&handle)).remote.parse().map_err(Error::other)?;
        let dir =
            Self { top, handle, keys_dir, remote, client: Mutex::default(), last_warning: Mutex::default() };
        Ok((dir, poll_handle))
    }

    /// Sends a command to the leader, and exits the process if that fails.
    pub(super) fn report(&self, command: &FetcherCommand) {
        or_exit(calls::send(&self.handle, command));
    }

    /// Shows an error to the user, unless another one has just been shown.
    pub(super) fn warn(&self, error: &Error) {
        if let Some(left) = error.retry_after.filter(|_| error.is_rate_limit)
            && let Err(error) = calls::send(&self.handle, &FetcherCommand::RateLimited(left))
        {
            crate::error::log(format_args!("cannot report the rate limit: {error}"));
        }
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
        let path = self.remote.keys.as_ref().map(|name| self.keys_dir.path(name));
        let credentials = Credentials::new(move || Self::load_keys(path.as_deref()))?;
        let keys = credentials.keys();
        let mut current = self.client.lock();
        let client = match &*current {
            Some((known, client)) if *known == keys => Arc::clone(client),
            _ => Arc::new(Client::new(&self.remote, credentials)?),
        };
        *current = Some((keys, Arc::clone(&client)));
        Ok(client)
    }

    /// Loads the directory's credentials, and waits briefly if their file is missing. A user's home directory
    /// is created by the user's first job. If this is that job, `kos upstream` is only now able to save the
    /// file there.
    fn load_keys(path: Option<&Path>) -> Result<Keys> {
        let Some(path) = path else { return Ok(Keys::default()) };
        let keys = Retry { patience: PATIENCE, warn: &|_| () }.first_contact().run(|| {
            crate::login::load(path).map_err(|error| match error.kind() {
                ErrorKind::NotFound => Error::transient(error),
                _ => error.into(),
            })
        });
        keys.map_err(|error| Error::new(FetchFailure::Denied, error))
    }
}
