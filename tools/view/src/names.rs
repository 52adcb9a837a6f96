//! Looks up the names of this machine's users and groups.

use std::collections::HashMap;
use std::fs;

/// Returns the user names in `/etc/passwd`, keyed by UID. Users that exist only in a directory service such
/// as LDAP are not included.
#[must_use]
pub fn users() -> HashMap<String, String> {
    names("/etc/passwd")
}

/// Returns the names in a file such as `/etc/passwd` or `/etc/group`, keyed by numeric ID.
#[must_use]
pub fn names(file: &str) -> HashMap<String, String> {
    let text = fs::read_to_string(file).unwrap_or_default();
    let user = |line: &str| {
        let mut fields = line.split(':');
        Some((fields.next()?.to_owned(), fields.nth(1)?.to_owned()))
    };
    text.lines().filter_map(user).map(|(name, uid)| (uid, name)).collect()
}

/// Resolves a user name or numeric user ID to a UID. Returns `None` for an unknown name.
#[must_use]
pub fn uid_of(user: &str, users: &HashMap<String, String>) -> Option<u64> {
    users.iter().find(|(_, name)| *name == user).map_or(user, |(uid, _)| uid).parse().ok()
}
