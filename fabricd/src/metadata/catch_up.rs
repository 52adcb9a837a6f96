//! Brings a database that lags after a crash or a power cut up to date, by replaying the write-ahead log of a
//! newer mirror.

use kos_copies::HEADER_BYTES;
use kos_rpc::limits::DATA_BYTES_MAX;
use kos_types::Result;
use rocksdb::DB;

use super::epochs::Epochs;
use super::replica::Keeper;

/// A source of logged changes from which a lagging database can catch up.
pub(crate) trait Log {
    /// Returns the source's last RocksDB sequence number.
    fn last(&self) -> u64;

    /// Returns the write batches after sequence number `change`, as many as fit in one message. Returns none
    /// if the log no longer goes back that far.
    fn after(&self, change: u64) -> Result<Vec<Vec<u8>>>;
}

impl Log for DB {
    fn last(&self) -> u64 {
        self.latest_sequence_number()
    }

    fn after(&self, change: u64) -> Result<Vec<Vec<u8>>> {
        let (mut last, mut bytes, mut found) = (change, 0, Vec::new());
        let Ok(changes) = self.get_updates_since(change) else { return Ok(found) };
        for change in changes {
            let Ok((first, batch)) = change else { break };
            bytes += batch.data().len() + HEADER_BYTES;
            if first != last + 1 || bytes > DATA_BYTES_MAX {
                break;
            }
            last += batch.len() as u64;
            found.push(batch.data().to_vec());
        }
        Ok(found)
    }
}

/// Replays the log of `newest` into `copy`, whose last sequence number is `last`. Returns the new last
/// sequence number, or `None` if the log does not go back far enough.
pub(crate) fn catch_up(
    copy: &mut impl Keeper,
    (epochs, mut last): (&Epochs, u64),
    newest: &impl Log,
    of_newest: &Epochs,
) -> Result<Option<u64>> {
    let wanted = of_newest.position(newest.last());
    let is_behind = epochs.position(last) < wanted;
    while epochs.position(last) < wanted {
        let changes = newest.after(epochs.position(last).wrapping_add_signed(-of_newest.offset))?;
        if changes.is_empty() {
            return Ok(None);
        }
        last = copy.write(&changes)?;
    }
    if is_behind {
        copy.sync()?;
    }
    Ok((epochs.position(last) == wanted).then_some(last))
}

#[cfg(test)]
mod tests {
    use rocksdb::{IteratorMode, WriteBatch};
    use tempfile::TempDir;

    use super::*;
    use crate::metadata::options::options;
    use crate::metadata::replica::CopiedTables;

    fn change(number: u8) -> Vec<u8> {
        let mut batch = WriteBatch::default();
        batch.put([number], [number; 9]);
        batch.put([number, number], []);
        batch.data().to_vec()
    }

    fn all(dir: &TempDir) -> Vec<Vec<u8>> {
        let tables = DB::open_for_read_only(&options(), dir.path(), false).expect("opens");
        let keys = tables.iterator(IteratorMode::Start).map(|pair| pair.expect("reads").0.to_vec());
        keys.filter(|key| key[0] < 100).collect()
    }

    #[test]
    fn what_a_power_cut_took_is_in_the_log_of_a_copy() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().expect("directory"));
        let mut newest = CopiedTables::open(other.path()).expect("opens");
        // Simulate a mirror whose creation used extra sequence numbers, which gives it an offset.
        newest.write(&[change(100), change(101)]).expect("writes");
        newest.write(&(0..50).map(change).collect::<Vec<_>>()).expect("writes");
        // A mirror retains its log even after a flush.
        newest.end().expect("ends");
        newest.write(&[change(50)]).expect("writes");
        let mut tables = CopiedTables::open_as(&options(), own.path()).expect("opens");
        let last = tables.write(&(0..20).map(change).collect::<Vec<_>>()).expect("writes");
        let of_newest = Epochs { offset: -4, ..Epochs::default() };
        let caught_up = catch_up(&mut tables, (&Epochs::default(), last), newest.log(), &of_newest);
        assert_eq!(caught_up, Ok(Some(102)));
        drop((tables, newest));
        assert_eq!(all(&own).len(), 102);
        assert!(all(&own) == all(&other));
    }
}
