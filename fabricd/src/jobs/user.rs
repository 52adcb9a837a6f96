//! Looks up the account with which a job runs.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_types::Submitter;
use kos_types::accounts::{self, Account};

/// How long the job runner waits for the name service. That is enough for local files. After a slower lookup, the job
/// starts in a later round.
const LOOKUP_WAIT: Duration = Duration::from_millis(20);

/// A job's user, according to the leader's name service.
pub(super) struct JobUser {
    /// The user's login name, or the UID as text if the user has no account.
    pub(super) name: String,
    pub(super) account: Option<Account>,
    uid: u32,
}

impl JobUser {
    /// Fails while the name service has not answered.
    pub(super) fn lookup(submitter: &Submitter) -> io::Result<Self> {
        let Submitter { uid, gid, ref groups, .. } = *submitter;
        let others = groups.iter().copied().filter(|other| *other != gid);
        let account = accounts::account(uid, [gid].into_iter().chain(others).collect(), LOOKUP_WAIT)?;
        Ok(account.map_or_else(
            || Self::unknown(uid),
            |own| Self { name: own.user.name.clone(), account: Some(own), uid },
        ))
    }

    pub(super) fn unknown(uid: u32) -> Self {
        Self { name: uid.to_string(), account: None, uid }
    }

    /// Returns `home/UID` on the mount.
    pub(super) fn default_home(&self, mount: &Path) -> PathBuf {
        mount.join("home").join(self.uid.to_string())
    }

    /// Returns the home directory for the user's jobs, and whether that directory is a substitute. The launcher replaces
    /// a substitute with the real home if the job can write there, which only the job's machine can tell.
    pub(super) fn home(&self, mount: &Path) -> (PathBuf, bool) {
        let own =
            self.account.as_ref().map(|account| &account.user.home).filter(|home| home.starts_with(mount));
        own.map_or_else(|| (self.default_home(mount), true), |home| (home.clone(), false))
    }
}
