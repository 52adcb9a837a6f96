//! Numbers of the shares of memory. Stripes store them, so a number is never given to another name, even if the share is removed
//! from the table.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::{Error, Kind, Result, Share};

use super::quotas::{Quotas, quotas};
use crate::{Overlay, Tables, keys};

/// The shares of the default table, numbered from 1. New names may only be appended.
const FIRST: &str = "system ai blockchain network cache";

fn names<T: Tables>(tables: &T) -> Result<String> {
    let names = tables.get(keys::SHARES)?;
    Ok(names.map_or_else(|| FIRST.into(), |names| String::from_utf8_lossy(&names).into_owned()))
}

fn position(names: &str, name: &str) -> Option<Share> {
    let at = names.split(' ').position(|known| known == name)?;
    u8::try_from(at + 1).ok().map(Share)
}

/// The number of a name.
pub(crate) fn share_number<T: Tables>(tables: &T, name: &str) -> Result<Share> {
    Ok(position(&names(tables)?, name).unwrap_or_default())
}

/// Give a number to each name of a new table that has none.
pub(crate) fn enter<T: Tables>(tables: &mut Overlay<'_, T>, quotas: &Quotas) -> Result<()> {
    let mut names = names(tables)?;
    for (name, _) in quotas.shares(0) {
        if position(&names, name).is_none() {
            names.push(' ');
            names.push_str(name);
        }
        if position(&names, name).is_none() {
            let what = "shares: the limit of 255 names is reached; reuse an earlier name";
            return Err(Error::new(Kind::Invalid, what));
        }
    }
    tables.put(keys::SHARES.to_vec(), names.into_bytes());
    Ok(())
}

/// The shares of the table in force, each with its name, and its bytes where the whole tier has so many.
///
/// # Errors
/// `Io`; `Invalid` when another version wrote the table.
pub fn shares<T: Tables>(tables: &T, tier_bytes: u64) -> Result<Vec<(Share, String, u64)>> {
    let quotas = quotas(tables)?;
    let numbered = |(name, bytes): (&str, u64)| Ok((share_number(tables, name)?, name.to_string(), bytes));
    quotas.shares(tier_bytes).map(numbered).collect()
}
