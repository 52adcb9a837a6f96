//! Tests that `kos rescue` copies the right version of every file, and that compaction does not free data
//! which a rescue may need.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fabricd::{MetadataServer, RescueOptions, RestoreTarget};
use kos_types::fabric::Stripes as _;
use kos_types::{Cred, Fabric as _, FileKind, Geometry, Op, Policy, ROOT, Reply, XattrMode, xattr};

use crate::batches::create;
use crate::redundancy::{commit, data, first_segments, stripe_id, write};
use crate::{node, wait_for};

/// Starts a node, passes it to the callback, and then stops the node. `state` is the node's data directory.
fn run<T>(state: &Path, act: impl FnOnce(&MetadataServer) -> T) -> T {
    let server = Arc::into_inner(node(state)).expect("the only reference");
    let result = act(&server);
    server.close().expect("closes");
    result
}

/// Runs a rescue of the data directory `state`, with `to` as the output directory. Returns the sorted file
/// names in the output's `mem` subdirectory.
fn rescue(state: &Path, to: &Path) -> Vec<String> {
    let options = RescueOptions { snapshot: None, from_backup: false };
    fabricd::rescue(&[state.to_owned()], to, options, &|_| ()).expect("rescues");
    let entries = fs::read_dir(to.join("mem")).expect("lists");
    let mut names: Vec<_> =
        entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn damaged_and_temporary_copies_do_not_replace_user_files() {
    let (dir, policy) = (tempfile::tempdir().expect("a directory"), Policy::default());
    let [state, to] = ["state", "to"].map(|name| dir.path().join(name));
    let file = run(&state, |server| {
        for name in ["x.damaged", ".kos-rescue-part"] {
            server.propose(create(name)).expect("creates");
        }
        write(server, "x", policy)
    });
    // Write the second half of the file after a restart, so that its shards go into new segment files.
    run(&state, |server| {
        let stripe = server.write_stripe(policy, &data()).expect("writes");
        server.propose(commit(file, stripe, policy, data().len() as u64)).expect("commits");
        server.propose(Op::Link { ino: file, parent: ROOT, name: b"y".to_vec() }).expect("links");
    });
    let (segments, away) = (first_segments(&state), |path: &PathBuf| path.with_extension("away"));
    segments.iter().for_each(|path| fs::rename(path, away(path)).expect("hides"));
    let damaged = format!("x.damaged-{}-1", file.0);
    assert_eq!(rescue(&state, &to), [".kos-rescue-part", "x.damaged", damaged.as_str(), "y.damaged"]);

    segments.iter().for_each(|path| fs::rename(away(path), path).expect("restores"));
    assert_eq!(rescue(&state, &to), [".kos-rescue-part", "x", "x.damaged", "y"]);
    let read = |name| fs::read(to.join("mem").join(name)).expect("reads");
    assert!(read("x.damaged").is_empty() && read("y") == data().repeat(2));
}

#[test]
fn set_aside_replica_is_used_only_if_there_is_no_other_metadata() {
    let dir = tempfile::tempdir().expect("a directory");
    let [state, image, to] = ["state", "image", "to"].map(|name| dir.path().join(name));
    let meta = state.join("meta");
    let copy_metadata = |to: &Path| {
        assert!(Command::new("cp").arg("-a").arg(&meta).arg(to).status().expect("cp").success());
    };
    run(&state, |server| server.propose(create("current")).expect("creates"));
    copy_metadata(&image);
    run(&state, |server| server.propose(create("abandoned")).expect("creates"));
    copy_metadata(&state.join("meta.of-backup"));
    fs::rename(&meta, state.join("meta.before-1"))
        .and_then(|()| fs::rename(&image, &meta))
        .expect("rolls back");
    assert_eq!(rescue(&state, &to), ["current"]);
    fs::remove_dir_all(&meta).expect("removes");
    assert_eq!(rescue(&state, &to), ["abandoned", "current"]);
}

#[test]
fn repeated_rescue_keeps_no_entry_of_other_metadata() {
    let dir = tempfile::tempdir().expect("a directory");
    let [state, to] = ["state", "to"].map(|name| dir.path().join(name));
    let link = |target: &str| {
        let (name, cred, kind) = (b"latest".into(), Cred { uid: 0, gid: 0 }, FileKind::Symlink);
        Op::Create { parent: ROOT, name, kind, mode: 0o777, umask: 0, cred, rdev: 0, target: target.into() }
    };
    let unlink = |name: &str| Op::Unlink { parent: ROOT, name: name.into() };
    let change = |ops| run(&state, |server| server.propose_all(ops).iter().all(Result::is_ok));
    assert!(change(vec![create("old"), link("old")]));
    assert_eq!(rescue(&state, &to), ["latest", "old"]);
    assert!(change(vec![unlink("old"), unlink("latest"), create("new"), link("new")]));
    for _ in 0..2 {
        assert_eq!(rescue(&state, &to), ["latest", "new"]);
    }
    assert_eq!(fs::read_link(to.join("mem/latest")).expect("a link"), Path::new("new"));
    assert!(to.join("before-1/mem/old").exists() && !to.join("before-2").exists());
}

#[test]
fn compaction_skips_stripes_from_before_a_recovery() {
    let dir = tempfile::tempdir().expect("a directory");
    // Use a non-default erasure code, so that compaction would normally rewrite both files.
    let (state, policy) = (dir.path(), Policy { geometry: Geometry::FOR_TWO_DIRS, ..Policy::default() });
    let old = run(state, |server| {
        let file = write(server, "old", policy);
        server.backup();
        wait_for("the backup", || !kos_rpc::backups::list(state).expect("lists").is_empty());
        file
    });
    fs::rename(state.join("meta"), state.join("meta.before-1")).expect("moves");
    RestoreTarget::inspect(state).and_then(|target| target.restore(&|_| ())).expect("restores");
    run(state, |server| {
        let files = [old, write(server, "new", policy)];
        for ino in files {
            server.propose(Op::RemoveXattr { ino, name: xattr::EC.into() }).expect("removes");
        }
        let before = files.map(|file| stripe_id(server, file));
        server.compact();
        wait_for("the compaction", || server.counters().compact_passes.load(Ordering::Relaxed) == 1);
        assert_eq!(stripe_id(server, files[0]), before[0]);
        assert_ne!(stripe_id(server, files[1]), before[1]);
    });
}

#[test]
fn cache_directory_is_rescued_without_its_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let [state, to] = ["state", "to"].map(|name| dir.path().join(name));
    run(&state, |server| {
        let add = |parent, name: &str, kind| {
            let (name, cred, target) = (name.into(), Cred { uid: 0, gid: 0 }, Vec::new());
            let op = Op::Create { parent, name, kind, mode: 0o755, umask: 0, cred, rdev: 0, target };
            server.propose(op).and_then(Reply::into_attr).expect("creates").ino
        };
        let ino = add(ROOT, "cache", FileKind::Dir);
        server
            .propose(Op::SetXattr {
                ino,
                name: xattr::CACHE.into(),
                value: "idle=1h".into(),
                mode: XattrMode::Any,
            })
            .expect("sets");
        add(ino, "inside", FileKind::File);
        add(ROOT, "outside", FileKind::File);
    });
    assert_eq!(rescue(&state, &to), ["cache", "outside"]);
    assert_eq!(fs::read_dir(to.join("mem/cache")).expect("lists").count(), 0);
}
