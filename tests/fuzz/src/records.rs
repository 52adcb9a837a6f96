//! Fuzzes metadata records and keys. Any record that decodes must survive an encode/decode round trip.

use kos_core::record::{Dentry, ExtentRecord, Inode, SessionRecord, SnapshotRecord, StateRecord, Stripe};
use kos_core::{InMemoryMetadata, apply, initialise, keys};
use kos_store::Location;
use kos_types::{Command, Ino, Op, Origin, SessionId, Time};

macro_rules! same_again {
    ($bytes:expr, $decode:expr, $encode:expr) => {
        if let Ok(record) = $decode($bytes) {
            assert_eq!($decode(&$encode(&record)), Ok(record));
        }
    };
}

pub(crate) fn run(data: &[u8]) {
    let Some((&table, bytes)) = data.split_first() else { return };
    match table % 9 {
        0 => same_again!(bytes, StateRecord::decode, StateRecord::encode),
        1 => same_again!(bytes, |bytes: &[u8]| Inode::decode(Ino(7), bytes), Inode::encode),
        2 => same_again!(bytes, Dentry::decode, Dentry::encode),
        3 => same_again!(bytes, ExtentRecord::decode, ExtentRecord::encode),
        4 => same_again!(bytes, Stripe::decode, Stripe::encode),
        5 => same_again!(bytes, SnapshotRecord::decode, SnapshotRecord::encode),
        6 => same_again!(bytes, SessionRecord::decode, SessionRecord::encode),
        7 => same_again!(bytes, Location::from_bytes, Location::to_bytes),
        _ => answer(bytes),
    }
    key(bytes);
}

/// Fuzzes the decoder of saved replies. The metadata store saves a command's reply, so that a retry gets the
/// same answer. This function stores the fuzzer's input as such a reply, and then retries the command.
fn answer(bytes: &[u8]) {
    let mut tables = InMemoryMetadata::default();
    tables.write(initialise(Time::default()));
    let session = SessionId(1);
    tables.write([(keys::reply(session, 1), Some(bytes.to_vec()))].into());
    let origin = Origin { session, epoch: 1, seq: 1, ..Origin::default() };
    let command = Command { now: Time::default(), origin, op: Op::OpenBatch, placements: Vec::new() };
    // Both success and an error are acceptable. The call only must not panic.
    drop(apply(&tables, &command));
}

fn key(bytes: &[u8]) {
    let end = keys::prefix_end(bytes);
    // `end` is the upper bound for a scan of all keys that start with `bytes`. Every such key must sort below
    // it. An empty `end` means that there is no bound, which happens only if all bytes are 0xff.
    assert!(end.is_empty() == bytes.iter().all(|&byte| byte == 0xff));
    let longer = [bytes, &[0xff; 3]].concat();
    assert!(end.is_empty() || (bytes < end.as_slice() && longer < end));
    for at in [0, 1, 9, bytes.len()] {
        let field = keys::field(bytes, at);
        assert!(bytes.get(at..at + 8).is_none_or(|b| b == field.to_be_bytes()));
    }
}
