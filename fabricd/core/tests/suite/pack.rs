//! Tests of `Op::Pack`, which moves small files into a shared stripe.

use kos_core::{SnapshotView, read};
use kos_types::{ExtentPut, FileKind, Ino, Kind, Op, Policy, ROOT, Source, StripeId};

use crate::fs::Fs;
use crate::invariants;

const LEN: u64 = 30;
const SHARED: StripeId = StripeId(9);

/// Creates a file for each name. Their stripes have the IDs from 1 on.
fn files<const N: usize>(fs: &mut Fs, names: [&str; N]) -> [(Ino, ExtentPut); N] {
    std::array::from_fn(|at| {
        let (ino, stripe) = (fs.create(ROOT, names[at], FileKind::File), StripeId(at as u64 + 1));
        fs.commit(ino, stripe, LEN, &[(0, LEN, 0)]).expect("commit");
        (ino, ExtentPut { off: 0, len: LEN, stripe, at: 0 })
    })
}

fn pack(extents: &[(Ino, ExtentPut)], len: u64) -> Op {
    Op::Pack { stripe: (SHARED, Policy::default(), len), extents: extents.to_vec() }
}

fn source(fs: &Fs, ino: Ino, view: u64) -> Source {
    let tables = SnapshotView::for_inode(&fs.tables, ino.in_view(view)).expect("view");
    read::extents(&tables, ino, 0, LEN).expect("extents").extents.remove(0).source
}

#[test]
fn packing_frees_the_old_stripes_although_a_snapshot_contains_the_files() {
    let mut fs = Fs::new();
    let all @ [(first, _), (second, _)] = files(&mut fs, ["a", "b"]);
    let before = read::inode(&fs.tables, first).expect("inode");
    fs.run(Op::TakeSnapshot { name: b"s".into() }).expect("snapshot");
    fs.run(pack(&all, 2 * LEN)).expect("pack");
    assert_eq!(fs.freed, [1, 2].map(StripeId));
    assert_eq!(read::inode(&fs.tables, first), Ok(before));

    fs.run(Op::Punch { ino: second, off: 0, len: LEN }).expect("punch");
    assert_eq!([0, 1].map(|view| source(&fs, first, view)), [0; 2].map(|at| Source::Stripe(SHARED, at)));
    assert_eq!([0, 1].map(|view| source(&fs, second, view)), [Source::Hole, Source::Stripe(SHARED, LEN)]);
    invariants::check(&fs.tables);
}

#[test]
fn packing_skips_overwritten_shortened_and_cloned_files() {
    let mut fs = Fs::new();
    let all = files(&mut fs, ["overwritten", "shortened", "cloned", "unchanged"]);
    let [overwritten, shortened, cloned, unchanged] = all.map(|(ino, _)| ino);
    fs.commit(overwritten, StripeId(5), LEN, &[(0, LEN, 0)]).expect("commit");
    fs.run(Op::Punch { ino: shortened, off: 20, len: LEN }).expect("punch");
    let to = fs.create(ROOT, "clone", FileKind::File);
    fs.run(Op::Clone { from: cloned, from_off: 0, to, to_off: 0, len: LEN }).expect("clone");

    assert_eq!(fs.run(pack(&all[..3], 3 * LEN)).map_err(|e| e.kind()), Err(Kind::Busy));
    assert_eq!(fs.run(pack(&all, 3 * LEN)).map_err(|e| e.kind()), Err(Kind::Invalid));
    fs.run(pack(&all, 4 * LEN)).expect("pack");
    let expected =
        [(5, 0), (2, 0), (3, 0), (SHARED.0, 3 * LEN)].map(|(id, at)| Source::Stripe(StripeId(id), at));
    assert_eq!([overwritten, shortened, cloned, unchanged].map(|ino| source(&fs, ino, 0)), expected);
    invariants::check(&fs.tables);
}
