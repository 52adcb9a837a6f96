//! Looks up users and groups in the machine's name service, which may be a directory such as LDAP. Answers are cached,
//! and no caller waits for longer than it chooses.

mod cache;
mod name_service;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use cache::LookupCache;

/// How long a command or a page waits for the name service.
const TIMEOUT: Duration = Duration::from_secs(5);

/// An entry of the `passwd` database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct User {
    pub name: String,
    pub uid: u32,
    pub full_name: String,
    pub home: PathBuf,
    pub shell: String,
}

/// A user, and the names of the groups with which one of the user's processes runs.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Account {
    pub user: User,
    /// Groups without a name are left out.
    pub groups: Vec<(u32, String)>,
}

static USER_NAMES: LookupCache<u32, String> =
    LookupCache::new(|&uid| Ok(name_service::user(uid)?.map(|user| user.name)));
static GROUP_NAMES: LookupCache<u32, String> = LookupCache::new(|&gid| name_service::group_name(gid));
static UIDS: LookupCache<String, u32> = LookupCache::new(|name| name_service::uid(name));
static GIDS: LookupCache<String, u32> = LookupCache::new(|name| name_service::gid(name));
static ACCOUNTS: LookupCache<(u32, Vec<u32>), Account> = LookupCache::new(|(uid, gids)| {
    let Some(user) = name_service::user(*uid)? else { return Ok(None) };
    let mut groups = Vec::new();
    for &gid in gids {
        match name_service::group_name(gid) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            name => groups.extend(name?.map(|name| (gid, name))),
        }
    }
    Ok(Some(Account { user, groups }))
});

/// Returns a user's name for display, or `None` if the name service does not provide it in time.
#[must_use]
pub fn user_name(uid: u32) -> Option<String> {
    USER_NAMES.get(&uid, TIMEOUT).ok()?
}

/// Replaces a numeric user ID with the user's name, if there is one.
#[must_use]
pub fn show_user(uid: &str) -> String {
    uid.parse().ok().and_then(user_name).unwrap_or_else(|| uid.to_owned())
}

/// Replaces a numeric group ID with the group's name, if there is one.
#[must_use]
pub fn show_group(gid: &str) -> String {
    let name = gid.parse().ok().and_then(|gid| GROUP_NAMES.get(&gid, TIMEOUT).ok()?);
    name.unwrap_or_else(|| gid.to_owned())
}

/// Returns the ID of a user who is given by name or by number, or `None` if there is no such name.
///
/// # Errors
/// Fails if the name service fails or does not answer.
pub fn uid_of(user: &str) -> io::Result<Option<u32>> {
    user.parse().map_or_else(|_| UIDS.get(&user.to_owned(), TIMEOUT), |uid| Ok(Some(uid)))
}

/// Like [`uid_of`], for a group.
///
/// # Errors
/// Fails if the name service fails or does not answer.
pub fn gid_of(group: &str) -> io::Result<Option<u32>> {
    group.parse().map_or_else(|_| GIDS.get(&group.to_owned(), TIMEOUT), |gid| Ok(Some(gid)))
}

/// Returns a user's account with the names of the given groups, or `None` if there is no such user. The wait counts
/// from the start of the lookup, so a caller that polls is delayed only once.
///
/// # Errors
/// `TimedOut` while the lookup is still running, or the error of the name service.
pub fn account(uid: u32, gids: Vec<u32>, wait: Duration) -> io::Result<Option<Account>> {
    ACCOUNTS.get(&(uid, gids), wait)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_found_both_ways() {
        assert_eq!(
            [show_user("0"), show_group("0"), show_user("4294967290")],
            ["root", "root", "4294967290"]
        );
        let uids = ["root", "4294967290", "no such user", "a\0b"].map(|user| uid_of(user).expect("answers"));
        assert_eq!(uids, [Some(0), Some(4_294_967_290), None, None]);
        assert_eq!(gid_of("root").expect("answers"), Some(0));
        let root = account(0, vec![0, 4_294_967_290], TIMEOUT).expect("answers").expect("exists");
        assert_eq!((root.user.name.as_str(), root.groups), ("root", vec![(0, "root".to_owned())]));
    }
}
