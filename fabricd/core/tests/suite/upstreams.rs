//! Tests the metadata of upstream directories, which mirror remote storage. Above all, a file may only ever
//! show bytes that were downloaded from its own version of the remote object.

use kos_core::upstream::{self, LinkRecord};
use kos_core::{MetadataRead, SnapshotView, keys, read};
use kos_types::upstream::{FilledPiece, LinkDirection, LinkOwner, RemoteObject, UpstreamOp};
use kos_types::xattr::{CACHE, SEAL, UPSTREAM};
use kos_types::{Cred, FileKind, Ino, Kind, Op, ROOT, RenameMode, Reply, Result, Source, Time};

use crate::fs::Fs;
use crate::invariants;

fn error(result: Result<Reply>) -> Kind {
    result.expect_err("must be refused").kind()
}

fn link(fs: &mut Fs, root: Ino, direction: LinkDirection, remote: &str) -> Result<Reply> {
    let uid = read::inode(&fs.tables, root).expect("a directory").attr.uid;
    let owner = LinkOwner { uid, gid: 5, groups: vec![6, 7] };
    fs.run(Op::Upstream { root, op: UpstreamOp::Link { direction, remote: remote.into(), owner } })
}

fn object(path: &str, version: &str) -> RemoteObject {
    RemoteObject {
        path: path.into(),
        size: 4,
        mtime: Time::default(),
        version: version.into(),
        commit: String::new(),
    }
}

/// An upstream directory with the file `dir/file`, which has four bytes.
struct Bucket {
    fs: Fs,
    root: Ino,
    file: Ino,
}

impl Bucket {
    fn new() -> Self {
        let mut fs = Fs::new();
        let root = fs.create(ROOT, "bucket", FileKind::Dir);
        link(&mut fs, root, LinkDirection::Upstream, "s3://bucket refresh=1m").expect("an empty directory");
        let mut bucket = Self { fs, root, file: ROOT };
        bucket.file = bucket.import(object("dir/file", "v1"));
        bucket
    }

    fn run(&mut self, op: UpstreamOp) -> Result<Reply> {
        self.fs.run(Op::Upstream { root: self.root, op })
    }

    /// Imports an object, and returns the inode that its path leads to afterwards.
    fn import(&mut self, object: RemoteObject) -> Ino {
        self.run(UpstreamOp::Import(vec![object.clone()])).expect("imports");
        upstream::resolve(&self.fs.tables, self.root, &object.path)
            .expect("resolves")
            .found
            .expect("exists")
            .attr
            .ino
    }

    /// Simulates a download by writing `parts`, given as `(offset, bytes)`, to a temporary file. Returns the
    /// command that moves this data into `self.file`.
    fn download(&mut self, parts: &[(u64, &[u8])]) -> UpstreamOp {
        let create =
            Op::CreateUnnamed { parent: self.root, mode: 0o600, umask: 0, cred: Cred { uid: 0, gid: 0 } };
        let from = self.fs.attr_of(create).ino;
        self.fs.inline(from, parts).expect("writes");
        UpstreamOp::Fill { from, pieces: vec![FilledPiece { ino: self.file, off: 0, len: 4, at: 0 }] }
    }

    fn sources(&self, ino: Ino) -> Vec<Source> {
        read::extents(&self.fs.tables, ino, 0, 9)
            .expect("extents")
            .extents
            .into_iter()
            .map(|extent| extent.source)
            .collect()
    }
}

#[test]
fn piece_is_stored_whole_or_not_at_all() {
    let mut bucket = Bucket::new();
    for parts in [&[(0, &b"abc"[..])][..], &[(0, b"a"), (2, b"cd")], &[]] {
        let fill = bucket.download(parts);
        assert_eq!(error(bucket.run(fill)), Kind::Io);
        assert_eq!(bucket.sources(bucket.file), [Source::Upstream]);
    }
    let fill = bucket.download(&[(0, b"abcd")]);
    for _ in 0..2 {
        bucket.run(fill.clone()).expect("fills");
        assert_eq!(bucket.sources(bucket.file), [Source::Inline(b"abcd".into())]);
    }
    assert_eq!(upstream::fetched_bytes(&bucket.fs.tables, bucket.root, 9), Ok(Some((4, 4))));
    bucket.run(UpstreamOp::Release(vec![bucket.file])).expect("releases");
    assert_eq!(bucket.sources(bucket.file), [Source::Upstream]);
    invariants::check(&bucket.fs.tables);
}

#[test]
fn new_version_gets_a_new_inode_and_none_of_the_old_bytes() {
    let mut bucket = Bucket::new();
    let same = RemoteObject { commit: "later".into(), ..object("dir/file", "v1") };
    assert_eq!(bucket.import(same.clone()), bucket.file);
    assert_eq!(upstream::object(&bucket.fs.tables, bucket.root, bucket.file), Ok(Some(same)));
    let late = bucket.download(&[(0, b"old!")]);
    let new = bucket.import(object("dir/file", "v2"));
    assert_ne!(new, bucket.file);
    bucket.run(late).expect("drops the piece");
    assert_eq!(bucket.sources(new), [Source::Upstream]);
    invariants::check(&bucket.fs.tables);
}

#[test]
fn directory_wins_over_a_file_and_bad_paths_are_refused() {
    let mut bucket = Bucket::new();
    bucket.import(object("dir/file/below", "v1"));
    let dir = bucket.import(object("dir/file", "v1"));
    read::dir(&bucket.fs.tables, dir).expect("a directory");
    for path in ["", "/a", "a//b", "../a", "/", "a//", &"n".repeat(256)] {
        assert_eq!(error(bucket.run(UpstreamOp::Import(vec![object(path, "v1")]))), Kind::Invalid, "{path}");
    }
    let paths = ["dir", "missing/a", "dir/file/below", "dir/file", "dir"];
    bucket.run(UpstreamOp::Remove(paths.map(String::from).into())).expect("removes");
    bucket.fs.run(Op::Rmdir { parent: ROOT, name: "bucket".into() }).expect("is empty");
    assert_eq!(LinkRecord::all(&bucket.fs.tables), Ok(Vec::new()));
    invariants::check(&bucket.fs.tables);
}

#[test]
fn fetcher_cannot_change_ordinary_files() {
    let mut bucket = Bucket::new();
    bucket.file = bucket.fs.create(ROOT, "ordinary", FileKind::File);
    bucket.fs.inline(bucket.file, &[(0, b"mine")]).expect("writes");
    let ops = [
        bucket.download(&[(0, b"abcd")]),
        UpstreamOp::Release(vec![bucket.file]),
        UpstreamOp::Remove(vec!["../ordinary".into()]),
    ];
    ops.into_iter().for_each(|op| _ = bucket.run(op).expect("skips the file"));
    assert_eq!(error(bucket.run(UpstreamOp::Fill { from: bucket.file, pieces: Vec::new() })), Kind::Invalid);
    link(&mut bucket.fs, ROOT, LinkDirection::Export, "s3://bucket").expect("exports");
    let remove = Op::Upstream { root: ROOT, op: UpstreamOp::Remove(vec!["ordinary".into()]) };
    assert_eq!(error(bucket.fs.run(remove)), Kind::Invalid);
    read::lookup(&bucket.fs.tables, ROOT, b"ordinary").expect("exists");
    assert_eq!(bucket.sources(bucket.file), [Source::Inline(b"mine".into())]);
}

#[test]
fn programs_cannot_change_an_upstream() {
    let Bucket { mut fs, root, file } = Bucket::new();
    let dir = read::parent(&fs.tables, file).expect("a parent");
    let changes = [
        fs.unlink(dir, "file"),
        fs.set_xattr(file, SEAL, b"0"),
        fs.inline(file, &[(0, b"x")]),
        fs.rename((root, "dir"), (root, "new"), RenameMode::Replace),
    ];
    assert_eq!(changes.map(error), [Kind::ReadOnly; 4]);
    assert_eq!(error(fs.rename((root, "dir"), (ROOT, "out"), RenameMode::Replace)), Kind::CrossDevice);
    assert_eq!(error(fs.run(Op::Link { ino: file, parent: ROOT, name: "out".into() })), Kind::CrossDevice);
    assert_eq!(
        [&b"inodes=9"[..], b"bytes=1M"].map(|value| error(fs.set_xattr(root, CACHE, value))),
        [Kind::Invalid; 2]
    );
    assert_eq!(error(link(&mut fs, dir, LinkDirection::Export, "s3://other")), Kind::Invalid);
    assert_eq!(error(link(&mut fs, root, LinkDirection::Upstream, "s3://bucket refresh=1s")), Kind::Invalid);
    fs.rename((ROOT, "bucket"), (ROOT, "moved"), RenameMode::Replace).expect("moves the whole directory");
    let record = LinkRecord::load(&fs.tables, root).expect("a record");
    assert_eq!(
        (record.refresh_secs, record.owner.groups, &*record.remote),
        (Some(60), vec![6, 7], "s3://bucket refresh=1m")
    );
}

#[test]
fn files_become_ordinary_only_when_all_are_fetched() {
    let mut bucket = Bucket::new();
    let detach = Op::RemoveXattr { ino: bucket.root, name: UPSTREAM.into() };
    assert_eq!(error(bucket.fs.run(detach.clone())), Kind::InUse);
    let fill = bucket.download(&[(0, b"abcd")]);
    bucket.run(fill).expect("fills");
    let Bucket { mut fs, root, file } = bucket;
    let snapshot = |name: &str| Op::TakeSnapshot { name: name.into() };
    [snapshot("before"), detach, snapshot("after")]
        .into_iter()
        .for_each(|op| _ = fs.run(op).expect("succeeds"));
    assert_eq!(kos_core::policy::of(&fs.tables, file), Ok(kos_types::Policy::default()));
    fs.unlink(read::parent(&fs.tables, file).expect("a parent"), "file").expect("unlinks");
    fs.run(Op::Reap { ino: file }).expect("frees");
    let [before, after] =
        [1, 2].map(|view| SnapshotView::for_inode(&fs.tables, root.in_view(view)).expect("a snapshot"));
    assert_eq!(read::is_empty_dir(&before, root), Ok(true));
    assert_eq!(
        read::extents(&after, file, 0, 4).expect("extents").extents[0].source,
        Source::Inline(b"abcd".into())
    );
    invariants::check(&fs.tables);
}

#[test]
fn format_rises_with_the_first_cache_or_upstream() {
    let format = |fs: &Fs| fs.tables.get(keys::STATE).expect("reads").expect("a state")[0];
    let mut fs = Fs::new();
    let dir = fs.create(ROOT, "cache", FileKind::Dir);
    assert_eq!(format(&fs), 5);
    fs.set_xattr(dir, CACHE, b"idle=1h").expect("a cache");
    assert_eq!([format(&fs), format(&Bucket::new().fs)], [7, 7]);
}
