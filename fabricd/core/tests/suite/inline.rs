//! Tests of inline data, which is file data stored in the metadata. They cover its size limits and record
//! layout. The tests against the reference model do not check those, because the model tracks only individual
//! bytes.

use kos_core::record::{ExtentLocation, ExtentRecord};
use kos_core::{SnapshotView, keys, read};
use kos_types::limits::{EXTENTS_MAX, INLINE_BYTES_MAX, INLINE_COMMIT_MAX, INLINE_RESPONSE_MAX};
use kos_types::{FileKind, Ino, Kind, Op, ROOT, Reply, Source, StripeId};

use crate::fs::Fs;
use crate::invariants;

fn file(fs: &mut Fs, name: &str) -> Ino {
    fs.create(ROOT, name, FileKind::File)
}

/// Returns the complete contents of a file that has only inline data and holes.
fn bytes<T: kos_core::MetadataRead>(tables: &T, ino: Ino) -> Vec<u8> {
    let mut out = Vec::new();
    loop {
        let map = read::extents(tables, ino, out.len() as u64, u64::MAX).expect("extents");
        let inline: usize = map.extents.iter().map(|extent| inline_bytes(&extent.source)).sum();
        assert!(inline <= INLINE_RESPONSE_MAX && map.extents.len() <= EXTENTS_MAX);
        if out.len() as u64 == map.size {
            return out;
        }
        assert!(!map.extents.is_empty(), "no progress at {}", out.len());
        for extent in map.extents {
            match extent.source {
                Source::Inline(bytes) => out.extend(bytes),
                Source::Upstream => unreachable!("the file has no upstream"),
                Source::Hole => out.resize(out.len() + extent.len as usize, 0),
                Source::Stripe(id, _) => panic!("{id:?}"),
            }
        }
    }
}

fn inline_bytes(source: &Source) -> usize {
    match source {
        Source::Inline(bytes) => bytes.len(),
        _ => 0,
    }
}

#[test]
fn inline_commit_is_bounded_and_split_into_records() {
    let mut fs = Fs::new();
    let ino = file(&mut fs, "f");
    let dir = fs.create(ROOT, "d", FileKind::Dir);
    let full = vec![7; INLINE_COMMIT_MAX];
    let before = fs.tables.clone();
    for (ino, inline, kind) in [
        (ino, vec![(0, &b""[..])], Kind::Invalid),
        (ino, vec![(0, &full), (0, b"x")], Kind::Invalid),
        (ino, vec![(u64::MAX, b"x")], Kind::TooLarge),
        (dir, vec![(0, b"x")], Kind::IsDir),
    ] {
        assert_eq!(fs.inline(ino, &inline).map_err(|e| e.kind()), Err(kind));
    }
    assert!(fs.tables == before, "a refused command changed something");
    fs.inline(ino, &[(5, &full)]).expect("all that may be");
    assert_eq!(bytes(&fs.tables, ino), [&[0; 5], &full[..]].concat());
    let records = read::starting(&fs.tables, ino, 0, u64::MAX, 100).expect("extents");
    assert_eq!(records.len(), INLINE_COMMIT_MAX.div_ceil(INLINE_BYTES_MAX), "none is larger than may be");
    assert_eq!(read::inode(&fs.tables, ino).expect("inode").attr.bytes, full.len() as u64);
    invariants::check(&fs.tables);
}

#[test]
fn append_to_full_inline_record_starts_a_new_one() {
    let mut fs = Fs::new();
    let ino = file(&mut fs, "log");
    let line = [7; 1500];
    for at in 0..4 {
        fs.inline(ino, &[(at * 1500, &line)]).expect("append");
    }
    let records = read::starting(&fs.tables, ino, 0, u64::MAX, 100).expect("extents");
    assert_eq!(
        records.iter().map(|(off, record)| (*off, record.len)).collect::<Vec<_>>(),
        [(0, 3000), (3000, 3000)]
    );
    invariants::check(&fs.tables);
}

#[test]
fn small_appends_merge_into_one_record() {
    let mut fs = Fs::new();
    let ino = file(&mut fs, "log");
    let mut expected = Vec::new();
    for line in 0..100 {
        let text = format!("line {line}\n");
        fs.inline(ino, &[(expected.len() as u64, text.as_bytes())]).expect("append");
        expected.extend_from_slice(text.as_bytes());
    }
    // Overwrite the middle of the record. The data after the write must be preserved.
    fs.inline(ino, &[(50, b"over")]).expect("write");
    expected[50..54].copy_from_slice(b"over");
    assert_eq!(bytes(&fs.tables, ino), expected);
    let records = read::starting(&fs.tables, ino, 0, u64::MAX, 100).expect("extents").len();
    assert_eq!(records, 2);
    invariants::check(&fs.tables);
}

#[test]
fn a_snapshot_keeps_inline_bytes_and_a_prune_drops_them() {
    let mut fs = Fs::new();
    let ino = file(&mut fs, "f");
    fs.inline(ino, &[(0, b"old bytes")]).expect("commit");
    let Ok(Reply::Snapshot(snapshot)) = fs.run(Op::TakeSnapshot { name: b"s".into() }) else {
        panic!("no snapshot")
    };
    fs.inline(ino, &[(4, b"data!")]).expect("commit");
    fs.commit(ino, StripeId(1), 3, &[(0, 3, 0)]).expect("commit");
    let view = SnapshotView::for_inode(&fs.tables, ino.in_view(snapshot.view)).expect("view");
    assert_eq!(bytes(&view, ino), b"old bytes");
    fs.run(Op::DropSnapshot { name: b"s".into() }).expect("drop");
    fs.run(Op::Prune { from: Vec::new(), max: 1000 }).expect("prune");
    invariants::check(&fs.tables);
    invariants::check_pruned(&fs.tables);
}

#[test]
fn cloned_inline_data_outlives_its_source() {
    let mut fs = Fs::new();
    let (from, to) = (file(&mut fs, "from"), file(&mut fs, "to"));
    let data: Vec<u8> = (0..INLINE_BYTES_MAX).map(|i| (i % 251) as u8).collect();
    fs.inline(from, &[(0, &data)]).expect("commit");
    let len = data.len() as u64;
    let copies = 3 * (INLINE_RESPONSE_MAX / INLINE_BYTES_MAX) as u64;
    for copy in 0..copies {
        let (from_off, to_off) = (copy % 100, copy * len);
        fs.run(Op::Clone { from, from_off, to, to_off, len: len - from_off }).expect("clone");
    }
    fs.unlink(ROOT, "from").expect("unlink");
    fs.run(Op::Reap { ino: from }).expect("reap");
    let found = bytes(&fs.tables, to);
    for copy in 0..copies as usize {
        let part = &data[copy % 100..];
        assert!(found[copy * data.len()..].starts_with(part), "copy {copy}");
    }
    invariants::check(&fs.tables);
}

#[test]
fn compaction_fails_if_extent_became_inline() {
    let mut fs = Fs::new();
    let ino = file(&mut fs, "f");
    fs.commit(ino, StripeId(1), 4, &[(0, 4, 0)]).expect("commit");
    let extent = kos_types::ExtentPut { off: 0, len: 4, stripe: StripeId(1), at: 0 };
    fs.inline(ino, &[(0, b"four")]).expect("commit");
    assert_eq!(fs.freed, [StripeId(1)], "nothing is in it");
    let stripe = (StripeId(2), kos_types::Policy::default(), 4);
    let lost = fs.run(Op::Compact { ino, stripe, extents: vec![extent] }).map_err(|e| e.kind());
    assert_eq!(lost, Err(Kind::Busy));
    assert_eq!(bytes(&fs.tables, ino), b"four");
}

#[test]
fn malformed_extent_records_are_rejected() {
    let mut fs = Fs::new();
    let ino = file(&mut fs, "f");
    fs.inline(ino, &[(0, b"abc")]).expect("commit");
    let record = read::starting(&fs.tables, ino, 0, 1, 1).expect("extents")[0].1.clone();
    assert_eq!(record.location, ExtentLocation::Inline(b"abc".to_vec()));
    let good = record.encode();
    assert_eq!(ExtentRecord::decode(&good), Ok(record));
    let long = [&good[..9], &[0; INLINE_BYTES_MAX + 1]].concat();
    let form = [&good[..8], &[2], &good[9..]].concat();
    for bad in [&good[..8], &good[..9], &long, &form] {
        assert_eq!(ExtentRecord::decode(bad).map_err(|e| e.kind()), Err(Kind::Io));
        fs.tables.write([(keys::extent(ino, 0), Some(bad.to_vec()))].into());
        assert_eq!(read::extents(&fs.tables, ino, 0, 1).map_err(|e| e.kind()), Err(Kind::Io));
    }
}
