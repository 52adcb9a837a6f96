//! Looks up the account with which a job runs. A name service that is down can claim that a user is unknown, so the
//! last known account is stored in the metadata, where it outlasts a restart of the leader.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_core::MetadataRead;
use kos_core::job::recorded_account;
use kos_types::accounts::{self, Account};
use kos_types::{Result, Submitter};

/// How long the job runner waits for the name service. That is enough for local files. After a slower lookup, the job
/// starts in a later round.
const LOOKUP_WAIT: Duration = Duration::from_millis(20);

/// The most groups in a stored account. Beyond that, only the groups of the latest job are kept.
const RECORDED_GROUPS_MAX: usize = 4096;

/// A job's user, according to the leader's name service.
pub(super) struct JobUser {
    /// The user's login name, or the UID as text if the user has no account.
    pub(super) name: String,
    pub(super) account: Option<Account>,
    /// The account to store, if the name service has reported a change.
    pub(super) new_record: Option<Account>,
    uid: u32,
}

impl JobUser {
    /// Returns `None` while the name service has not answered, or fails for a user who has no stored account.
    pub(super) fn lookup(tables: &impl MetadataRead, submitter: &Submitter) -> Result<Option<Self>> {
        let Submitter { uid, gid, ref groups, .. } = *submitter;
        let gids: Vec<_> =
            [gid].into_iter().chain(groups.iter().copied().filter(|other| *other != gid)).collect();
        let answer = accounts::account(uid, gids.clone(), LOOKUP_WAIT);
        Ok(Self::combine(uid, &gids, answer, recorded_account(tables, uid)?))
    }

    /// Completes the name service's answer from the stored account.
    fn combine(
        uid: u32,
        gids: &[u32],
        answer: io::Result<Option<Account>>,
        recorded: Option<Account>,
    ) -> Option<Self> {
        let found = match answer {
            Err(e) if e.kind() == io::ErrorKind::TimedOut || recorded.is_none() => return None,
            answer => answer.ok().flatten(),
        };
        let known = || recorded.iter().chain(&found);
        let Some(user) = known().next_back().map(|account| account.user.clone()) else {
            return Some(Self::unknown(uid));
        };
        let names: BTreeMap<_, _> = known().flat_map(|account| account.groups.iter().cloned()).collect();
        let groups = gids.iter().filter_map(|gid| Some((*gid, names.get(gid)?.clone()))).collect();
        let account = Account { user, groups };
        let record = if names.len() > RECORDED_GROUPS_MAX {
            account.clone()
        } else {
            Account { user: account.user.clone(), groups: names.into_iter().collect() }
        };
        let new_record = (recorded.as_ref() != Some(&record)).then_some(record);
        Some(Self { name: account.user.name.clone(), account: Some(account), new_record, uid })
    }

    pub(super) fn unknown(uid: u32) -> Self {
        Self { name: uid.to_string(), account: None, new_record: None, uid }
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

#[cfg(test)]
mod tests {
    use kos_types::accounts::User;

    use super::*;

    fn account(home: &str, gids: &[u32]) -> Account {
        let user =
            User { name: "ann".into(), uid: 7, full_name: "".into(), home: home.into(), shell: "".into() };
        Account { user, groups: gids.iter().map(|&gid| (gid, format!("group{gid}"))).collect() }
    }

    #[test]
    fn stored_account_fills_in_what_the_name_service_lacks() {
        let stored = account("/old", &[1, 2, 3]);
        let combine = |answer| {
            JobUser::combine(7, &[2, 1], answer, Some(stored.clone()))
                .map(|user| (user.account, user.new_record))
        };
        let unchanged = Some((Some(account("/old", &[2, 1])), None));
        assert_eq!(combine(Ok(None)), unchanged);
        assert_eq!(combine(Err(io::Error::other("down"))), unchanged);
        assert_eq!(combine(Ok(Some(account("/old", &[2])))), unchanged);
        assert_eq!(combine(Err(io::ErrorKind::TimedOut.into())), None);
        let moved = (Some(account("/new", &[2, 1])), Some(account("/new", &[1, 2, 3])));
        assert_eq!(combine(Ok(Some(account("/new", &[2, 1])))), Some(moved));
    }
}
