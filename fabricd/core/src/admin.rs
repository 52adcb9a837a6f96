//! Stores the audit log and the administrative settings. Snapshots include neither.

use alloc::string::{String, ToString};

use kos_types::admin::{AdminOp, RECORD_BYTES_MAX, RECORDS_MAX};
use kos_types::{Error, Kind, Result};

use crate::repair::RepairSettings;
use crate::txn::Txn;
use crate::{MetadataRead, keys, maintenance, read};

/// The number of recent records among which a resent record is recognised.
const RECENT: usize = 64;
const ID_BYTES: usize = 8;

pub(crate) fn run<T: MetadataRead>(txn: &mut Txn<'_, T>, op: &AdminOp) -> Result<()> {
    let (key, value) = match op {
        AdminOp::Append { id, line } => return append(txn, *id, line),
        AdminOp::BeginMaintenance { machine, secs, reason } => {
            return maintenance::begin(txn, machine, *secs, reason);
        }
        AdminOp::EndMaintenance(machine) => return maintenance::end(txn, machine),
        AdminOp::SetSyslog(path) => (keys::SYSLOG, path.clone()),
        AdminOp::SetOperators(gid) => (keys::OPERATORS, gid.map(|gid| gid.to_string())),
        AdminOp::SetRepair(text) => {
            RepairSettings::default().with(text)?;
            (keys::REPAIR, Some(text.clone()))
        }
    };
    match value {
        Some(value) => txn.tables.put(key.to_vec(), value.into_bytes()),
        None => txn.tables.delete(key.to_vec()),
    }
    Ok(())
}

fn append<T: MetadataRead>(txn: &mut Txn<'_, T>, id: u64, line: &str) -> Result<()> {
    if line.len() > RECORD_BYTES_MAX || line.contains('\n') {
        return Err(Error::new(Kind::Invalid, "an audit record must be one short line"));
    }
    let newest = txn.tables.last(&keys::audit(0), &keys::audit(u64::MAX))?;
    let number = newest.map_or(1, |(key, _)| keys::field(&key, keys::AUDIT.len()) + 1);
    let (from, key) = (keys::audit(number.saturating_sub(RECENT as u64)), keys::audit(number));
    if txn.tables.scan(&from, &key, RECENT)?.iter().any(|(_, value)| keys::field(value, 0) == id) {
        return Err(Error::new(Kind::Exists, "the action is already recorded"));
    }
    txn.tables.put(key, [&id.to_be_bytes()[..], line.as_bytes()].concat());
    if number > RECORDS_MAX as u64 {
        txn.tables.delete(keys::audit(number - RECORDS_MAX as u64));
    }
    Ok(())
}

/// Returns the lines of the audit log, oldest first.
///
/// # Errors
/// `Io` if the metadata cannot be read or a record is damaged.
pub fn audit_log<T: MetadataRead>(tables: &T) -> Result<String> {
    let mut text = String::new();
    for record in read::records(tables, keys::AUDIT) {
        let (_, value) = record?;
        text.push_str(audit_line(&value).ok_or_else(|| Error::new(Kind::Io, "an audit record is damaged"))?);
        text.push('\n');
    }
    Ok(text)
}

/// Decodes a stored audit record. Returns `None` if it is damaged.
#[must_use]
pub fn audit_line(value: &[u8]) -> Option<&str> {
    core::str::from_utf8(value.get(ID_BYTES..)?).ok()
}

/// Returns the setting that is stored under `key`.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn setting<T: MetadataRead>(tables: &T, key: &[u8]) -> Result<Option<String>> {
    Ok(tables.get(key)?.map(|value| String::from_utf8_lossy(&value).into_owned()))
}
