//! Assigns a permanent number to each share. A share is a named portion of the memory tier.
//!
//! A number is never reused, even after its share is removed from `sched/quotas`. Stripe records may still
//! contain that number.

use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::{Error, Kind, Result, Share};

use super::config::{Quotas, quotas};
use crate::{MetadataRead, Overlay, keys};

/// The names of the shares that exist by default. A share is a named portion of the memory tier.
///
/// Add new names only at the end. A share's number is its position in this list, counted from 1, and must not
/// change.
const DEFAULT_SHARES: &str = "system ai blockchain network cache";

fn names<T: MetadataRead>(tables: &T) -> Result<String> {
    let names = tables.get(keys::SHARES)?;
    Ok(names.map_or_else(|| DEFAULT_SHARES.into(), |names| String::from_utf8_lossy(&names).into_owned()))
}

fn position(names: &str, name: &str) -> Option<Share> {
    let at = names.split(' ').position(|known| known == name)?;
    u8::try_from(at + 1).ok().map(Share)
}

/// Looks up a share of the memory tier by name, and returns its number. For an unknown name, returns the
/// value that means "no share".
pub(crate) fn share_number<T: MetadataRead>(tables: &T, name: &str) -> Result<Share> {
    Ok(position(&names(tables)?, name).unwrap_or_default())
}

/// Assigns a permanent number to each share (a named portion of the memory tier) in `quotas` that does not
/// have one yet.
pub(crate) fn assign_numbers<T: MetadataRead>(tables: &mut Overlay<'_, T>, quotas: &Quotas) -> Result<()> {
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

/// Returns `(share number, name, size in bytes)` for each configured share of the memory tier. `tier_bytes`
/// is the size of the whole tier.
///
/// # Errors
/// `Io`, or `Invalid` if another kosfs version has stored a `sched/quotas` that this version cannot parse.
pub fn shares<T: MetadataRead>(tables: &T, tier_bytes: u64) -> Result<Vec<(Share, String, u64)>> {
    let quotas = quotas(tables)?;
    let numbered = |(name, bytes): (&str, u64)| Ok((share_number(tables, name)?, name.to_string(), bytes));
    quotas.shares(tier_bytes).map(numbered).collect()
}
