//! Plants each kind of damage in valid metadata, and expects the checker to name it.

use kos_core::record::{QuotaUsage, Stripe};
use kos_core::{InMemoryMetadata, MetadataRead, keys, read};
use kos_types::{FileKind, Ino, Op, ROOT, StripeId};

use crate::fs::Fs;
use crate::invariants::violations;

const STRIPE: StripeId = StripeId(1);

/// Returns metadata with a snapshot, and the inodes of `/dir`, `/dir/inner` and `/dir/file`.
fn sample() -> (InMemoryMetadata, [Ino; 3]) {
    let mut fs = Fs::new();
    let dir = fs.create(ROOT, "dir", FileKind::Dir);
    let (inner, file) = (fs.create(dir, "inner", FileKind::Dir), fs.create(dir, "file", FileKind::File));
    fs.commit(file, STRIPE, 100, &[(0, 100, 0)]).expect("commit");
    fs.run(Op::TakeSnapshot { name: b"s".into() }).expect("snapshot");
    (fs.tables, [dir, inner, file])
}

#[test]
fn checker_names_each_kind_of_damage() {
    let (valid, [dir, inner, file]) = sample();
    let inode = |change: fn(&mut kos_core::record::Inode)| {
        let mut inode = read::inode(&valid, file).expect("inode");
        change(&mut inode);
        (keys::inode(file), Some(inode.encode()))
    };
    let stripe = read::stripe(&valid, STRIPE).expect("read").expect("stripe");
    let cookie = read::dentry(&valid, dir, b"file").expect("read").expect("entry").cookie;
    let copy = |from: Vec<u8>, to| (to, valid.get(&from).expect("read"));
    let damage = [
        ("the link count is 2, but should be 1", inode(|inode| inode.attr.nlink = 2)),
        ("outside the file", inode(|inode| inode.attr.size = 99)),
        ("the wrong directory quota", inode(|inode| inode.tree = Ino(999))),
        ("user 9 has 100 bytes in 1 inodes", inode(|inode| inode.attr.uid = 9)),
        ("the inode is missing", (keys::inode(file), None)),
        ("but the counter says", (keys::inode(inner), None)),
        ("malformed", (keys::inode(file), Some(vec![1]))),
        ("has no directory entry", (keys::dentry(dir, b"file"), None)),
        ("\"file\" is not listed", (keys::listing(dir, cookie), None)),
        ("2 entries, but lists 3", copy(keys::listing(dir, cookie), keys::listing(dir, cookie + 9))),
        ("not a directory", copy(keys::dentry(dir, b"file"), keys::dentry(file, b"file"))),
        ("has no back link", (keys::back_link(file, dir, b"file"), None)),
        ("is not listed as an orphan", (keys::back_link(file, dir, b"file"), None)),
        ("but is listed as an orphan", (keys::orphan(file), Some(Vec::new()))),
        ("its own ancestor", copy(keys::back_link(dir, ROOT, b"dir"), keys::back_link(dir, inner, b"dir"))),
        ("the extents hold 0 bytes", (keys::extent(file, 0), None)),
        ("overlaps", copy(keys::extent(file, 0), keys::extent(file, 50))),
        ("has no record", (keys::stripe(STRIPE), None)),
        (
            "has 1 references, but records 2",
            (keys::stripe(STRIPE), Some(Stripe { refs: 2, ..stripe }.encode())),
        ),
        ("past the end", (keys::stripe(STRIPE), Some(Stripe { len: 99, ..stripe }.encode()))),
        ("awaits deletion", copy(keys::stripe(STRIPE), keys::garbage(1, STRIPE))),
        ("user 7 has 100 bytes in 3 inodes", (keys::user(7), Some(QuotaUsage::default().encode()))),
        ("newest snapshot", (keys::snapshot(1), None)),
    ];
    assert_eq!(violations(&valid), [""; 0]);
    for (expected, change) in damage {
        let mut damaged = valid.clone();
        damaged.write([change].into());
        let found = violations(&damaged);
        assert!(found.iter().any(|what| what.contains(expected)), "{expected}: {found:?}");
    }
}
