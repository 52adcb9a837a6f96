//! Tests of destaging, which moves inline data out of the metadata and into a stripe. Destaging must skip any
//! extent that has changed since its data was read.

use kos_core::{SnapshotView, read};
use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::{FileKind, Ino, Kind, Op, Policy, ROOT, Reply, Result, Source, StagedExtent, StripeId};

use crate::fs::Fs;
use crate::invariants;

/// The maximum size of an inline extent, which is file data stored in the metadata. Each test file has one
/// extent of this size, at the file offset `AT`. Another extent starts where that one ends.
const FULL: u64 = INLINE_BYTES_MAX as u64;
const AT: u64 = 5000;

/// Creates two files with three inline extents each, of which the last two are adjacent.
fn files(fs: &mut Fs) -> [Ino; 2] {
    ["a", "b"].map(|name| {
        let ino = fs.create(ROOT, name, FileKind::File);
        for (off, len) in [(0, 10), (AT, INLINE_BYTES_MAX), (AT + FULL, 10)] {
            fs.inline(ino, &[(off, &vec![1; len])]).expect("commit");
        }
        ino
    })
}

/// Plans a stripe that holds all extents of `files`, one after another. Returns the extents and the stripe's
/// length.
fn all(fs: &Fs, files: &[Ino]) -> (Vec<StagedExtent>, u64) {
    let (mut found, mut at) = (Vec::new(), 0);
    for &ino in files {
        for (off, record) in read::starting(&fs.tables, ino, 0, u64::MAX, 100).expect("extents") {
            found.push(StagedExtent { ino, off, len: record.len, birth: record.birth, at });
            at += record.len;
        }
    }
    (found, at)
}

fn destage(fs: &mut Fs, id: u64, (extents, len): (&[StagedExtent], u64)) -> Result<Reply> {
    fs.run(Op::Destage { stripe: (StripeId(id), Policy::default(), len), extents: extents.to_vec() })
}

/// Returns the file's extents that are in stripes, as `(file offset, length, stripe offset)`.
fn staged(fs: &Fs, ino: Ino) -> Vec<(u64, u64, u64)> {
    let map = read::extents(&fs.tables, ino, 0, u64::MAX).expect("extents");
    let in_stripe = |extent: kos_types::Extent| match extent.source {
        Source::Stripe(_, at) => Some((extent.off, extent.len, at)),
        _ => None,
    };
    map.extents.into_iter().filter_map(in_stripe).collect()
}

#[test]
fn destaging_packs_files_and_merges_adjacent_extents() {
    let mut fs = Fs::new();
    let files = files(&mut fs);
    let before = files.map(|ino| read::inode(&fs.tables, ino).expect("inode"));
    let (extents, len) = all(&fs, &files);
    assert_eq!(destage(&mut fs, 1, (&extents, len)), Ok(Reply::Done));
    for (ino, at) in files.into_iter().zip([0, len / 2]) {
        assert_eq!(staged(&fs, ino), [(0, 10, at), (AT, FULL + 10, at + 10)]);
    }
    assert_eq!(files.map(|ino| read::inode(&fs.tables, ino).expect("inode")), before, "no time and no size");
    invariants::check(&fs.tables);
}

#[test]
fn destaging_skips_changed_extents() {
    let mut fs = Fs::new();
    let files = files(&mut fs);
    let (extents, len) = all(&fs, &files);
    fs.inline(files[0], &[(AT, b"new")]).expect("commit");
    fs.unlink(ROOT, "b").expect("unlink");
    fs.run(Op::Reap { ino: files[1] }).expect("reap");
    assert_eq!(destage(&mut fs, 1, (&extents, len)), Ok(Reply::Done));
    assert_eq!(staged(&fs, files[0]), [(0, 10, 0), (AT + FULL, 10, 10 + FULL)]);
    invariants::check(&fs.tables);
    let before = fs.tables.clone();
    assert_eq!(
        destage(&mut fs, 2, (&extents, len)).map_err(|e| e.kind()),
        Err(Kind::Busy),
        "nothing is left"
    );
    assert!(fs.tables == before, "a refused command changed something");
}

#[test]
fn a_snapshot_shows_the_same_bytes() {
    let mut fs = Fs::new();
    let [ino, _] = files(&mut fs);
    let shown = read::extents(&fs.tables, ino, 0, u64::MAX);
    let Ok(Reply::Snapshot(snapshot)) = fs.run(Op::TakeSnapshot { name: b"s".into() }) else {
        panic!("no snapshot")
    };
    let (extents, len) = all(&fs, &[ino]);
    assert_eq!(destage(&mut fs, 1, (&extents, len)), Ok(Reply::Done));
    let view = SnapshotView::for_inode(&fs.tables, ino.in_view(snapshot.view)).expect("view");
    assert_eq!(read::extents(&view, ino, 0, u64::MAX), shown);
    fs.run(Op::DropSnapshot { name: b"s".into() }).expect("drop");
    fs.run(Op::Prune { from: Vec::new(), max: 1000 }).expect("prune");
    invariants::check(&fs.tables);
    invariants::check_pruned(&fs.tables);
}

#[test]
fn an_extent_outside_the_stripe_is_refused() {
    let mut fs = Fs::new();
    let files = files(&mut fs);
    let (extents, len) = all(&fs, &files);
    let before = fs.tables.clone();
    assert_eq!(destage(&mut fs, 1, (&extents, len - 1)).map_err(|e| e.kind()), Err(Kind::Invalid));
    assert!(fs.tables == before, "a refused command changed something");
}
