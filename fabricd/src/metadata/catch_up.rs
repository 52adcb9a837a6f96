//! Brings a metadata database up to date by replaying the write-ahead log of a newer mirror. A database can
//! be behind its mirrors after a crash or a power cut.

use kos_rpc::limits::DATA_BYTES_MAX;
use kos_types::Result;
use rocksdb::DB;

use super::epochs::Epochs;
use super::mirror::MirrorDb;

/// Reads the write batches that follow the sequence number `last` from the write-ahead log. `DATA_BYTES_MAX`
/// limits their total size. Returns an empty list if the log no longer reaches back that far.
fn batches_after(db: &DB, mut last: u64) -> Vec<Vec<u8>> {
    let (mut bytes, mut found) = (0, Vec::new());
    let Ok(changes) = db.get_updates_since(last) else { return found };
    for (first, batch) in changes.map_while(std::result::Result::ok) {
        bytes += batch.data().len();
        if first != last + 1 || bytes > DATA_BYTES_MAX {
            break;
        }
        last += batch.len() as u64;
        found.push(batch.data().to_vec());
    }
    found
}

/// Brings the lagging database `target` up to date by replaying the newest mirror's log. `last` is the
/// target's current sequence number. Returns its new sequence number, or `None` if the log does not go back
/// far enough.
pub(crate) fn catch_up(
    target: &mut MirrorDb,
    (epochs, mut last): (&Epochs, u64),
    newest: &DB,
    newest_epochs: &Epochs,
) -> Result<Option<u64>> {
    let wanted = newest_epochs.position(newest.latest_sequence_number());
    let is_behind = epochs.position(last) < wanted;
    while epochs.position(last) < wanted {
        let changes = batches_after(newest, epochs.position(last).wrapping_add_signed(-newest_epochs.offset));
        if changes.is_empty() {
            return Ok(None);
        }
        last = target.write(&changes)?;
    }
    if is_behind {
        target.sync()?;
    }
    Ok((epochs.position(last) == wanted).then_some(last))
}

#[cfg(test)]
mod tests {
    use rocksdb::{IteratorMode, WriteBatch};
    use tempfile::TempDir;

    use super::*;
    use crate::metadata::options::options;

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
    fn lagging_database_catches_up_from_mirror_log() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().expect("directory"));
        let mut newest = MirrorDb::open(other.path()).expect("opens");
        // Write two extra batches to the mirror, so that the same change gets different sequence numbers in
        // the mirror and in the primary database. The numbers of a real mirror differ in the same way.
        newest.write(&[change(100), change(101)]).expect("writes");
        newest.write(&(0..50).map(change).collect::<Vec<_>>()).expect("writes");
        // Flush the mirror with `end`, to check that its write-ahead log remains available for catching up.
        newest.end().expect("ends");
        newest.write(&[change(50)]).expect("writes");
        let mut tables = MirrorDb::open(own.path()).expect("opens");
        let last = tables.write(&(0..20).map(change).collect::<Vec<_>>()).expect("writes");
        let newest_epochs = Epochs { offset: -4, ..Epochs::default() };
        let caught_up = catch_up(&mut tables, (&Epochs::default(), last), &newest.db, &newest_epochs);
        assert_eq!(caught_up, Ok(Some(102)));
        drop((tables, newest));
        assert_eq!(all(&own).len(), 102);
        assert!(all(&own) == all(&other));
    }
}
