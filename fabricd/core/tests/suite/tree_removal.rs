//! Tests of the batches in which the leader removes a tree.

use std::collections::BTreeMap;

use kos_core::read;
use kos_core::tree_removal::RemovalBatch;
use kos_types::{FileKind, Ino, Op, ROOT, RenameMode, SetAttr, Viewer, xattr};

use crate::fs::Fs;
use crate::invariants;

/// Returns the number of removed entries.
fn remove(fs: &mut Fs, user: &Viewer, top: Ino) -> usize {
    let (mut cookies, mut removed) = (BTreeMap::new(), 0);
    loop {
        let batch = RemovalBatch::plan(&fs.tables, user, top, cookies).expect("plans");
        assert!(batch.dirs.len() <= 40 && batch.entries.len() <= 256);
        for op in batch.commands(&fs.tables, user).expect("reads").expect("nothing has changed") {
            fs.run(op).expect("removes");
            removed += 1;
        }
        if batch.is_last {
            return removed;
        }
        cookies = batch.cookies;
    }
}

fn set(fs: &mut Fs, ino: Ino, (uid, gid, mode): (u32, u32, u32)) {
    let set = SetAttr { uid: Some(uid), gid: Some(gid), mode: Some(mode), ..SetAttr::default() };
    fs.run(Op::SetAttr { ino, set }).expect("sets");
}

#[test]
fn wide_and_deep_trees_are_emptied_in_bounded_batches() {
    let mut fs = Fs::new();
    let [top, outside] = ["top", "outside"].map(|name| fs.create(ROOT, name, FileKind::Dir));
    fs.create(outside, "stays", FileKind::File);
    for number in 0..700 {
        let entry =
            fs.create(top, &number.to_string(), if number % 7 == 6 { FileKind::Dir } else { FileKind::File });
        if number % 7 == 6 {
            fs.create(entry, "file", FileKind::File);
        }
    }
    (0..100).fold(top, |dir, _| fs.create(dir, "deeper", FileKind::Dir));
    assert_eq!(remove(&mut fs, &Viewer::ROOT, top), 900);
    assert_eq!([top, outside].map(|dir| read::is_empty_dir(&fs.tables, dir)), [Ok(true), Ok(false)]);
    invariants::check(&fs.tables);
}

#[test]
fn only_a_directory_that_the_user_may_change_is_emptied() {
    let user = Viewer { uid: 7, groups: vec![70, 71] };
    let allowed = [(7, 1, 0o700), (7, 1, 0o1700), (1, 71, 0o070), (1, 1, 0o007)];
    let refused = [(7, 70, 0o577), (1, 71, 0o757), (1, 71, 0o767), (1, 1, 0o773), (1, 70, 0o1777)];
    for permissions in allowed.into_iter().chain(refused) {
        let mut fs = Fs::new();
        let top = fs.create(ROOT, "top", FileKind::Dir);
        let dir = fs.create(top, "dir", FileKind::Dir);
        fs.create(dir, "file", FileKind::File);
        set(&mut fs, top, (7, 70, 0o700));
        set(&mut fs, dir, permissions);
        let expected = if allowed.contains(&permissions) { 2 } else { 0 };
        assert_eq!(remove(&mut fs, &user, top), expected, "{permissions:?}");
    }
}

#[test]
fn a_batch_is_dropped_if_its_directories_have_changed() {
    let changes: [fn(&mut Fs, Ino, Ino); 3] = [
        |fs, _, dir| set(fs, dir, (7, 7, 0o500)),
        |fs, _, dir| drop(fs.set_xattr(dir, xattr::CACHE, b"bytes=1G").expect("sets")),
        |fs, top, _| {
            fs.rename((top, "dir"), (ROOT, "moved"), RenameMode::Replace).expect("renames");
            fs.create(top, "dir", FileKind::Dir);
        },
    ];
    for change in changes {
        let (mut fs, user) = (Fs::new(), Viewer { uid: 7, groups: Vec::new() });
        let top = fs.create(ROOT, "top", FileKind::Dir);
        let dir = fs.create(top, "dir", FileKind::Dir);
        [top, dir].into_iter().for_each(|dir| set(&mut fs, dir, (7, 7, 0o700)));
        let batch = RemovalBatch::plan(&fs.tables, &user, top, BTreeMap::new()).expect("plans");
        assert_eq!(batch.entries.len(), 1);
        change(&mut fs, top, dir);
        assert_eq!(batch.commands(&fs.tables, &user), Ok(None));
    }
}

#[test]
fn a_directory_that_has_left_the_tree_keeps_its_files() {
    let mut fs = Fs::new();
    let top = fs.create(ROOT, "top", FileKind::Dir);
    let dir = fs.create(top, "dir", FileKind::Dir);
    for number in 0..300 {
        fs.create(dir, &number.to_string(), FileKind::File);
    }
    let batch = RemovalBatch::plan(&fs.tables, &Viewer::ROOT, top, BTreeMap::new()).expect("plans");
    fs.rename((top, "dir"), (ROOT, "kept"), RenameMode::Replace).expect("renames");
    assert_eq!(batch.commands(&fs.tables, &Viewer::ROOT), Ok(None));
}
