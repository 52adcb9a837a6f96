//! Stores the last known account of each user who has submitted a job. Jobs use it while the name service is down.

use alloc::string::String;
use alloc::vec::Vec;

use kos_types::accounts::{Account, User};
use kos_types::{Error, Kind, Result};

use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// The record has the user's name, full name, home and shell, and then each group's ID and name. NUL separates the
/// fields, because the C library's strings cannot contain it.
pub(super) fn record<T: MetadataRead>(txn: &mut Txn<'_, T>, account: &Account) {
    let User { name, uid, full_name, home, shell } = &account.user;
    let mut text = [name, full_name, &*home.to_string_lossy(), shell].join("\0");
    text.extend(account.groups.iter().map(|(gid, name)| alloc::format!("\0{gid}\0{name}")));
    txn.tables.put(keys::account(*uid), text.into_bytes());
}

/// Returns the last known account of a user, with the names of all groups with which the user has submitted jobs.
///
/// # Errors
/// `Io` if the record cannot be read.
pub fn recorded_account<T: MetadataRead>(tables: &T, uid: u32) -> Result<Option<Account>> {
    let decode = |record: Vec<u8>| {
        let fields: Vec<_> = str::from_utf8(&record).ok()?.split('\0').collect();
        let (user, groups) = fields.split_first_chunk::<4>()?;
        let [name, full_name, home, shell] = user.map(String::from);
        let groups = groups.as_chunks().0.iter().map(|&[gid, name]| Some((gid.parse().ok()?, name.into())));
        let user = User { name, uid, full_name, home: home.into(), shell };
        Some(Account { user, groups: groups.collect::<Option<_>>()? })
    };
    let decoded =
        |record| decode(record).ok_or_else(|| Error::new(Kind::Io, "the record of an account is damaged"));
    tables.get(&keys::account(uid))?.map(decoded).transpose()
}
