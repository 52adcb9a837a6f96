//! Tests of `Op::Recode`, and of the policies that apply to an extent.

use kos_core::promises::{Promises, StripedExtent};
use kos_core::{SnapshotView, keys, read};
use kos_types::{
    Class, FileKind, Geometry, Kind, Op, Policy, ROOT, Recode, RenameMode, Source, StripeId, xattr,
};

use crate::fs::Fs;
use crate::invariants;

#[test]
fn recode_reaches_split_extents_and_snapshots() {
    let (mut fs, [old, new]) = (Fs::new(), [1, 2].map(StripeId));
    let ino = fs.create(ROOT, "f", FileKind::File);
    fs.commit(ino, old, 30, &[(0, 30, 0)]).expect("commit");
    fs.run(Op::TakeSnapshot { name: b"s".into() }).expect("snapshot");
    fs.run(Op::Punch { ino, off: 10, len: 10 }).expect("punch");
    let recode = |new| {
        let new = (new, Policy::default(), 30);
        Op::Recode(Recode { ino, off: 0, len: 30, old, new, is_written: true, must_tolerate_loss: false })
    };

    fs.run(recode(new)).expect("recode");
    assert_eq!(fs.freed, [old]);
    let sources = |view| {
        let tables = SnapshotView::for_inode(&fs.tables, ino.in_view(view)).expect("view");
        let map = read::extents(&tables, ino, 0, 30).expect("extents");
        map.extents.into_iter().map(|extent| extent.source).collect::<Vec<_>>()
    };
    assert_eq!(sources(0), [Source::Stripe(new, 0), Source::Hole, Source::Stripe(new, 20)]);
    assert_eq!(sources(1), [Source::Stripe(new, 0)]);
    assert_eq!(fs.run(recode(StripeId(3))).map_err(|e| e.kind()), Err(Kind::NotFound));
    invariants::check(&fs.tables);
}

#[test]
fn snapshot_keeps_its_promise_and_a_linked_file_takes_the_safest() {
    let classes = |fs: &Fs| {
        let (key, value) = read::records(&fs.tables, keys::EXTENTS).next().expect("an extent").expect("read");
        let extent = StripedExtent::decode(&key, &value).expect("decode").expect("in a stripe");
        let found = Promises::new(&fs.tables, Geometry::DEFAULT).and_then(|mut all| all.of(&extent));
        found.expect("policies").into_iter().map(|(_, policy)| policy.class).collect::<Vec<_>>()
    };
    let mut fs = Fs::new();
    let [scratch, safe] = ["scratch", "safe"].map(|name| fs.create(ROOT, name, FileKind::Dir));
    fs.set_xattr(scratch, xattr::DURABILITY, b"scratch").expect("set");
    let ino = fs.create(safe, "f", FileKind::File);
    fs.commit(ino, StripeId(1), 30, &[(0, 30, 0)]).expect("commit");
    fs.run(Op::TakeSnapshot { name: b"s".into() }).expect("snapshot");

    fs.rename((safe, "f"), (scratch, "f"), RenameMode::Replace).expect("rename");
    assert_eq!(classes(&fs), [Class::Scratch, Class::Disk]);
    fs.run(Op::Link { ino, parent: safe, name: b"f".into() }).expect("link");
    assert_eq!(classes(&fs), [Class::Disk, Class::Disk]);
}
