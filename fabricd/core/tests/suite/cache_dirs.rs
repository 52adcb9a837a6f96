//! Tests the metadata of cache directories. Above all, no file outside a cache directory may ever be evicted
//! or be missing from a snapshot.

use std::collections::BTreeMap;

use kos_core::{MetadataRead, SnapshotView, cache_dir, keys, policy, quota, read};
use kos_types::limits::{CACHE_DIRS_MAX, SharedLimit};
use kos_types::xattr::{CACHE, DURABILITY};
use kos_types::{
    Class, Cred, EvictedName, ExtentMap, FileKind, Ino, Kind, Op, ROOT, RenameMode, Reply, Result, StripeId,
    Time,
};

use crate::fs::Fs;
use crate::invariants;
use crate::rng::Rng;

fn new_cache(fs: &mut Fs, name: &str) -> Ino {
    let dir = fs.create(ROOT, name, FileKind::Dir);
    fs.set_xattr(dir, CACHE, b"bytes=1M").expect("an empty directory");
    dir
}

fn error(result: Result<Reply>) -> Kind {
    result.expect_err("must be refused").kind()
}

fn evict(fs: &mut Fs, cache: Ino, (parent, name): (Ino, &str), ino: Ino) -> Result<Reply> {
    fs.run(Op::Evict { cache, names: vec![EvictedName { parent, name: name.into(), ino }] })
}

#[test]
fn attribute_is_refused_with_bad_values_and_in_bad_places() {
    let mut fs = Fs::new();
    assert_eq!(error(fs.set_xattr(ROOT, CACHE, b"idle=1h")), Kind::Invalid);
    let cache = new_cache(&mut fs, "cache");
    for value in ["", "bytes", "bytes=0", "bytes=1X", "inodes=1", "idle=0", "size=1G", "idle=1h idle=2h"] {
        assert_eq!(error(fs.set_xattr(cache, CACHE, value.as_bytes())), Kind::Invalid, "{value}");
    }
    let [used, limited] = ["used", "limited"].map(|name| fs.create(ROOT, name, FileKind::Dir));
    let (file, nested) = (fs.create(used, "file", FileKind::File), fs.create(cache, "nested", FileKind::Dir));
    fs.set_xattr(limited, quota::QUOTA, b"bytes=1").expect("a quota");
    let errors = [used, file, nested, limited].map(|ino| error(fs.set_xattr(ino, CACHE, b"idle=1h")));
    assert_eq!(errors, [Kind::NotEmpty, Kind::NotDir, Kind::Invalid, Kind::Invalid]);
    assert_eq!(
        [cache, nested].map(|dir| error(fs.set_xattr(dir, quota::QUOTA, b"bytes=1"))),
        [Kind::Invalid; 2]
    );
    assert_eq!(error(fs.run(Op::RemoveXattr { ino: cache, name: CACHE.into() })), Kind::NotEmpty);

    (1..SharedLimit::free_for_all(CACHE_DIRS_MAX))
        .for_each(|number| _ = new_cache(&mut fs, &number.to_string()));
    let extra = fs.create(ROOT, "extra", FileKind::Dir);
    assert_eq!(error(fs.set_xattr(extra, CACHE, b"idle=1h")), Kind::NoSpace);
    fs.set_xattr(cache, CACHE, b"idle=1h").expect("new limits");
    fs.run(Op::Rmdir { parent: ROOT, name: "1".into() }).expect("rmdir");
    fs.set_xattr(extra, CACHE, b"idle=1h").expect("a free slot");
}

#[test]
fn storage_defaults_override_the_parent_but_not_the_cache_itself() {
    let mut fs = Fs::new();
    fs.set_xattr(ROOT, DURABILITY, b"memory").expect("a class");
    let cache = new_cache(&mut fs, "cache");
    let file = fs.create(cache, "file", FileKind::File);
    let found = policy::of(&fs.tables, file).expect("a policy");
    assert_eq!(format!("{} {} {}", found.class, found.geometry, found.compress), "scratch 1+0 none");
    fs.set_xattr(cache, DURABILITY, b"disk").expect("a class");
    assert_eq!(policy::of(&fs.tables, file).expect("a policy").class, Class::Disk);
}

#[test]
fn eviction_checks_each_name_and_frees_data_despite_a_snapshot() {
    let mut fs = Fs::new();
    let (cache, other) = (new_cache(&mut fs, "cache"), new_cache(&mut fs, "other"));
    let [inside, outside] = [cache, ROOT].map(|dir| fs.create(dir, "file", FileKind::File));
    fs.commit(inside, StripeId(1), 100, &[(0, 100, 0)]).expect("a commit");
    let time = Time { secs: 999, nanos: 0 };
    fs.run(Op::SetAccessTimes { files: vec![(Ino(9999), time), (outside, time)] }).expect("access times");
    fs.run(Op::TakeSnapshot { name: "snapshot".into() }).expect("a snapshot");
    fs.run(Op::SetAccessTimes { files: vec![(inside, time), (outside, Time::default())] })
        .expect("access times");
    assert_eq!(
        [inside, outside].map(|ino| read::inode(&fs.tables, ino).expect("a file").attr.atime == time),
        [true, true]
    );
    assert_eq!(
        error(fs.run(Op::Clone { from: inside, from_off: 0, to: outside, to_off: 0, len: 1 })),
        Kind::CrossDevice
    );

    assert_eq!(error(evict(&mut fs, cache, (ROOT, "file"), outside)), Kind::NotPermitted);
    assert_eq!(error(evict(&mut fs, other, (ROOT, "other"), other)), Kind::NotPermitted);
    assert_eq!(error(evict(&mut fs, other, (cache, "file"), inside)), Kind::NotPermitted);
    for (ino, bytes_left) in [(outside, 100), (inside, 0)] {
        evict(&mut fs, cache, (cache, "file"), ino).expect("an eviction");
        assert_eq!(cache_dir::find(&fs.tables, cache).expect("a read").expect("a cache").bytes, bytes_left);
    }
    fs.run(Op::Reap { ino: inside }).expect("a reap");
    assert_eq!(fs.freed, [StripeId(1)]);
    assert!(
        fs.tables
            .iter()
            .all(|(key, _)| !key.starts_with(keys::HISTORY) || keys::original_key(key) == keys::inode(cache))
    );
}

/// Maps each path to its inode and its extents.
type Listing = BTreeMap<Vec<u8>, (Ino, ExtentMap)>;

/// Returns all directory entries as `[outside caches, inside caches]`. It recognizes a cache directory by its
/// extended attribute, so that the inodes' flags can be checked independently.
fn walk(tables: &impl MetadataRead) -> [Listing; 2] {
    let (mut found, mut dirs) = ([Listing::new(), Listing::new()], vec![(ROOT, Vec::new(), false)]);
    while let Some((dir, path, is_below_cache)) = dirs.pop() {
        let is_cache = is_below_cache || read::own_xattr(tables, dir, CACHE).expect("a read").is_some();
        for entry in read::list(tables, dir, 0, usize::MAX).expect("a listing") {
            let (ino, path) = (entry.attr.ino, [&path[..], b"/", &entry.name].concat());
            assert_eq!(entry.attr.is_evictable(), is_cache, "{entry:?}");
            assert_eq!(read::lookup(tables, dir, &entry.name).expect("a lookup").ino, ino);
            dirs.extend((entry.attr.kind == FileKind::Dir).then(|| (ino, path.clone(), is_cache)));
            found[usize::from(is_cache)]
                .insert(path, (ino, read::extents(tables, ino, 0, 999).expect("extents")));
        }
    }
    found
}

/// Applies a random command to random inodes, whether or not that is allowed.
fn random_change(
    fs: &mut Fs,
    rng: &mut Rng,
    [dirs, files]: &[Vec<Ino>; 2],
    stripe: StripeId,
) -> Result<Reply> {
    let [parent, other, ino] =
        [dirs, dirs, files].map(|inodes| inodes[rng.within(0..inodes.len() as u64) as usize]);
    let [name, new_name] = [(); 2].map(|()| ["a", "b", "c"][rng.within(0..3) as usize]);
    let cred = Cred { uid: 7, gid: 8 };
    let create = |kind| Op::Create {
        parent,
        name: name.into(),
        kind,
        mode: u32::MAX,
        umask: 0,
        cred,
        rdev: 0,
        target: Vec::new(),
    };
    match rng.within(0..16) {
        0 | 1 => fs.run(create(FileKind::Dir)),
        2 | 3 => fs.run(create(FileKind::File)),
        4 => fs.run(Op::CreateUnnamed { parent, mode: 0o644, umask: 0, cred }),
        5 => fs.run(Op::Link { ino, parent, name: name.into() }),
        6 => fs.rename((parent, name), (other, new_name), RenameMode::Replace),
        7 => fs.rename((parent, name), (other, new_name), RenameMode::Exchange),
        8 => fs.set_xattr(parent, CACHE, b"bytes=1M"),
        9 => fs.run(Op::RemoveXattr { ino: parent, name: CACHE.into() }),
        10 => fs.set_xattr(parent, quota::QUOTA, b"bytes=1G"),
        11 => fs.run(Op::RemoveXattr { ino: parent, name: quota::QUOTA.into() }),
        12 => fs.unlink(parent, name).or_else(|_| fs.run(Op::Rmdir { parent, name: name.into() })),
        13 => fs.run(Op::Reap { ino }),
        _ => fs.commit(ino, stripe, 100, &[(rng.within(0..200), 1 + rng.within(0..100), 0)]),
    }
}

#[test]
fn random_commands_never_expose_outside_files_to_eviction_or_hide_them_from_snapshots() {
    let mut evicted = 0;
    for seed in 0..20 {
        let (mut fs, mut rng, mut snapshots) = (Fs::new(), Rng::new(seed), Vec::new());
        let mut inodes = [vec![ROOT, new_cache(&mut fs, "a")], vec![fs.create(ROOT, "b", FileKind::File)]];
        for step in 1..=300 {
            match random_change(&mut fs, &mut rng, &inodes, StripeId(step)) {
                Ok(Reply::Attr(attr)) => inodes[usize::from(attr.kind != FileKind::Dir)].push(attr.ino),
                result => assert!(!result.is_err_and(|e| e.kind() == Kind::Io), "seed {seed}"),
            }
            if step % 50 != 0 {
                continue;
            }
            let [outside, inside] = walk(&fs.tables);
            let taken =
                fs.run(Op::TakeSnapshot { name: step.to_string().into() }).and_then(Reply::into_snapshot);
            snapshots.push((taken.expect("a snapshot").view, outside.clone()));
            for (view, expected) in &snapshots {
                let view = SnapshotView::for_inode(&fs.tables, ROOT.in_view(*view)).expect("a view");
                assert_eq!(walk(&view), [expected.clone(), Listing::new()], "seed {seed}");
            }
            // Try to evict every inode of the filesystem, children before their parents.
            for (ino, _) in outside.values().chain(inside.values()).rev() {
                let cache = read::inode(&fs.tables, *ino).expect("an inode").tree;
                let names = cache_dir::names(&fs.tables, *ino, usize::MAX).expect("names");
                evicted += u32::from(!names.is_empty() && fs.run(Op::Evict { cache, names }).is_ok());
            }
            assert_eq!(walk(&fs.tables), [outside, Listing::new()], "seed {seed}");
            invariants::check(&fs.tables);
        }
    }
    assert!(evicted > 40, "only {evicted} evictions");
}
