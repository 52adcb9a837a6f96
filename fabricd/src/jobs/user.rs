//! Looks up the user name and the home directory with which a job runs.

use std::fs;
use std::path::{Path, PathBuf};

/// A job's user, according to the leader's `/etc/passwd`.
pub(super) struct JobUser {
    /// The user's login name. If the user is not in `/etc/passwd`, as with LDAP users, this holds the UID as
    /// text.
    pub(super) name: String,
    /// The user's home directory if it is under the mount. Jobs cannot write to a home elsewhere.
    home: Option<PathBuf>,
    uid: u32,
}

impl JobUser {
    pub(super) fn lookup(uid: u32, mount: &Path) -> Self {
        let (users, number) = (fs::read_to_string("/etc/passwd").unwrap_or_default(), uid.to_string());
        let user = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
        let user = user.filter(|fields| fields.len() > 5).find(|fields| fields[2] == number);
        let name = user.as_ref().map_or(number, |fields| fields[0].to_owned());
        let home = user.map(|fields| PathBuf::from(fields[5])).filter(|home| home.starts_with(mount));
        Self { name, home, uid }
    }

    /// Returns `home/UID` on the mount.
    pub(super) fn default_home(&self, mount: &Path) -> PathBuf {
        mount.join("home").join(self.uid.to_string())
    }

    /// Returns the home directory for the user's jobs, and whether that directory is a substitute.
    ///
    /// The user's real home is used if it is inside the kosfs mount. Otherwise, the substitute is
    /// `home/<uid>` in the mount.
    pub(super) fn home(&self, mount: &Path) -> (PathBuf, bool) {
        self.home.clone().map_or_else(|| (self.default_home(mount), true), |home| (home, false))
    }
}
