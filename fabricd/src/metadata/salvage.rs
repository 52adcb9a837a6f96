//! What is left of damaged tables, for who has accepted the loss of the rest.

use std::fs;
use std::path::Path;

use kos_types::{Error, Result};
use rocksdb::{DB, ReadOptions, WriteBatch};

use super::db::io;
use super::found::unmark;
use super::options::options;

/// Bytes of one batch.
const BATCH_BYTES: usize = 4 << 20;
/// Bits of a key in which the end of a damaged part is looked for: the table, two numbers and some of a name.
const BITS: usize = 8 * 24;

/// Make tables of all that can be read in `dir`. The damaged ones stay beside it, as `meta.damaged`.
pub(crate) fn mend(dir: &Path, say: impl Fn(&str)) -> Result<()> {
    unmark(dir)?;
    let tables = match DB::open(&options(), dir) {
        Ok(tables) => tables,
        Err(e) => {
            say(&format!("rebuilding the metadata in {} from its table files: {e}", dir.display()));
            DB::repair(&options(), dir).map_err(io("metadata: repair"))?;
            DB::open(&options(), dir).map_err(io("metadata: open"))?
        }
    };
    let new = dir.with_extension("salvaged");
    let made = copy(&tables, &new)?;
    drop(tables);
    if made == 0 {
        return fs::remove_dir_all(&new).map_err(|e| Error::io("metadata: salvage", &e));
    }
    let old = dir.with_extension("damaged");
    let swap = || {
        if old.exists() {
            fs::remove_dir_all(&old)?;
        }
        fs::rename(dir, &old)?;
        fs::rename(&new, dir)
    };
    swap().map_err(|e| Error::io("metadata: salvage", &e))?;
    let (old, dir) = (old.display(), dir.display());
    say(&format!(
        "{made} parts of the metadata in {dir} could not be read and are lost; \
         the damaged original is kept as {old}"
    ));
    Ok(())
}

/// Copy what can be read; answers how many parts could not.
fn copy(tables: &DB, new: &Path) -> Result<u64> {
    if new.exists() {
        fs::remove_dir_all(new).map_err(|e| Error::io("metadata: salvage", &e))?;
    }
    let to = DB::open(&options(), new).map_err(io("metadata: salvage"))?;
    let (mut from, mut damaged, mut batch) = (Vec::new(), 0, WriteBatch::default());
    loop {
        let mut iter = tables.raw_iterator_opt(ReadOptions::default());
        iter.seek(&from);
        while let Some((key, value)) = iter.item() {
            batch.put(key, value);
            from = [key, &[0]].concat();
            if batch.size_in_bytes() > BATCH_BYTES {
                to.write(std::mem::take(&mut batch)).map_err(io("metadata: salvage"))?;
            }
            iter.next();
        }
        if iter.status().is_ok() {
            break;
        }
        damaged += 1;
        match behind(&from, |key| {
            iter.seek(key);
            iter.status().is_ok()
        }) {
            Some(next) => from = next,
            None => break,
        }
    }
    to.write(batch).map_err(io("metadata: salvage"))?;
    to.flush().map_err(io("metadata: salvage"))?;
    Ok(damaged)
}

/// The first key behind `from` from where reading works again, as far as the leading bits of keys tell it.
fn behind(from: &[u8], mut reads: impl FnMut(&[u8]) -> bool) -> Option<Vec<u8>> {
    let mut key = [0; BITS / 8];
    let len = from.len().min(key.len());
    key[..len].copy_from_slice(&from[..len]);
    // Set the highest bits that leave something readable behind it, then lower ones as long as it still is.
    let mut found = None;
    let mut at = [0xff; BITS / 8];
    if reads(&at) {
        found = Some(at);
    }
    for bit in 0..BITS {
        let mask = 0x80 >> (bit % 8);
        at[bit / 8] &= !mask;
        if at > key && reads(&at) {
            found = Some(at);
        } else {
            at[bit / 8] |= mask;
        }
    }
    found.map(|found| found.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_goes_on_right_behind_the_damage() {
        for (from, end) in [(&b"E\0\0\x07"[..], &b"E\0\x01\x02\x03"[..]), (b"a", b"a\x01"), (b"", b"I")] {
            let found = behind(from, |key| key >= end).expect("something is readable");
            assert!(found.as_slice() >= end && found.starts_with(end), "{found:?} for {end:?}");
            assert!(found[end.len()..].iter().all(|&byte| byte == 0), "{found:?} for {end:?}");
        }
        assert_eq!(behind(b"a", |_| false), None);
    }
}
