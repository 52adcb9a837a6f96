//! Runs random commands on both the state machine and the reference model, and compares the results.

use std::collections::{BTreeMap, BTreeSet};

use kos_core::{
    Applied, CommandEffect, InMemoryMetadata, MetadataRead, Overlay, SnapshotView, apply, initialise, read,
};
use kos_types::{Command, Error, FileKind, Ino, Kind, Op, Origin, ROOT, Reply, Source, StripeId, Time};

use crate::ops::Ops;
use crate::spec::{Byte, ReferenceFs};
use crate::{invariants, rng};

const SEEDS: u64 = 300;
const STEPS: u64 = 400;

/// Counts the outcomes of commands. The key is `(command name, error kind)`, where the error kind is `None`
/// for a success.
type Coverage = BTreeMap<(String, Option<String>), u64>;

#[test]
fn random_commands_do_what_the_model_does() {
    let mut seen = Coverage::new();
    let mut seeds = 0;
    rng::for_seeds(SEEDS, |seed| {
        compare_with_model(seed, &mut seen);
        seeds += 1;
    });
    if seeds == SEEDS {
        check_coverage(&seen);
    }
}

fn compare_with_model(seed: u64, seen: &mut Coverage) {
    let mut tables = InMemoryMetadata::default();
    tables.write(initialise(Time::default()));
    let mut spec = ReferenceFs::new(read::inode(&tables, ROOT).expect("root").attr);
    let mut ops = Ops::new(seed);
    let (mut before, mut group) = (tables.clone(), Vec::new());
    for step in 0..STEPS {
        let command = Command {
            now: ops.time(),
            origin: Origin::default(),
            op: ops.next(&spec),
            placements: Vec::new(),
        };
        let what = format!("seed {seed}, step {step}: {command:?}");
        let applied = apply(&tables, &command);
        check_deterministic(&tables, &command, &applied);
        let fresh = match &applied {
            Ok(Applied { reply: Reply::Attr(attr), .. }) => attr.ino,
            _ => Ino(0),
        };
        let is_new =
            matches!(command.op, Op::Link { ino, .. } if spec.nodes.get(&ino).is_some_and(|n| n.is_new));
        let expected = spec.apply(&command, fresh);
        assert_eq!(reply(&applied), expected, "{what}");
        count(seen, name_of(&command, is_new), expected.err());
        if let Ok(applied) = applied {
            ops.created(fresh);
            write_and_check(&mut tables, applied, &spec.freed, &what);
            invariants::check(&tables);
            if matches!(command.op, Op::Prune { .. }) {
                invariants::check_pruned(&tables);
            }
        }
        group.push(command);
        if step % 10 == 9 {
            same_state(&tables, &spec, &what);
            check_group_commit(before, &std::mem::take(&mut group), &tables, &what);
            before = tables.clone();
        }
    }
}

/// Applies a group of commands together, and writes all their changes at once. Checks that this gives the
/// same metadata as applying the commands one by one.
fn check_group_commit(mut before: InMemoryMetadata, group: &[Command], after: &InMemoryMetadata, what: &str) {
    let mut together = Overlay::new(&before);
    for command in group {
        if let Ok(applied) = apply(&together, command) {
            together.merge(applied.changes);
        }
    }
    let changes = together.into_changes();
    before.write(changes);
    assert!(before == *after, "{what}: together");
}

fn reply(applied: &Result<Applied, Error>) -> Result<Reply, Kind> {
    applied.as_ref().map(|applied| applied.reply.clone()).map_err(Error::kind)
}

/// Checks determinism: applying a command to the same metadata again must give the same result.
fn check_deterministic(tables: &InMemoryMetadata, command: &Command, first: &Result<Applied, Error>) {
    match (first, &apply(tables, command)) {
        (Ok(a), Ok(b)) => {
            assert_eq!((&a.reply, &a.changes, &a.effects), (&b.reply, &b.changes, &b.effects));
        }
        (Err(a), Err(b)) => assert_eq!(a, b),
        (a, b) => panic!("{a:?}, then {b:?}"),
    }
}

/// Writes a command's changes, and checks that the sequence number rises by one. Also checks that the command
/// freed exactly the expected stripes, which are given in the parameter `freed`. A stripe is freed when it
/// loses its last reference.
fn write_and_check(tables: &mut InMemoryMetadata, applied: Applied, freed: &BTreeSet<StripeId>, what: &str) {
    let garbage = applied.changes.iter().filter(|(key, value)| key[0] == b'G' && value.is_some());
    let garbage: Vec<StripeId> = garbage.map(|(key, _)| StripeId(kos_core::keys::field(key, 9))).collect();
    let mut free: Vec<StripeId> = applied.effects.iter().map(|&CommandEffect::Free(id)| id).collect();
    free.sort_unstable();
    assert_eq!(free, freed.iter().copied().collect::<Vec<_>>(), "freed by {what}");
    assert_eq!(free, garbage, "freed and garbage of {what}");
    let before = read::state(tables).expect("state").seq;
    tables.write(applied.changes);
    assert_eq!(read::state(tables).expect("state").seq.0, before.0 + 1, "{what}");
}

/// Returns the name under which a command is counted in the coverage statistics. A link that gives an
/// `O_TMPFILE` file its first name is counted as `FirstLink`.
fn name_of(command: &Command, is_new: bool) -> String {
    let op = format!("{:?}", command.op);
    if is_new { "FirstLink".into() } else { op.split(' ').next().unwrap_or_default().into() }
}

fn count(seen: &mut Coverage, op: String, error: Option<Kind>) {
    *seen.entry((op, error.map(|kind| format!("{kind:?}")))).or_default() += 1;
}

/// Checks that all queries agree with the model, for the live filesystem and for each snapshot.
fn same_state(tables: &InMemoryMetadata, spec: &ReferenceFs, what: &str) {
    let state = read::state(tables).expect("state");
    assert_eq!((state.batch, state.inodes), (spec.batch, spec.nodes.len() as u64), "{what}");
    same_tree(tables, spec, what);
    for &view in spec.snapshots.keys() {
        let what = format!("{what}, view {view}");
        same_tree(
            &SnapshotView::for_inode(tables, ROOT.in_view(view)).expect("a snapshot"),
            &spec.seen_in(view),
            &what,
        );
    }
    let shown = kos_core::snapshots(tables).expect("snapshots").into_iter();
    assert!(
        shown.map(|s| (s.view, s.name)).eq(spec.snapshots.iter().map(|(&v, s)| (v, s.0.clone()))),
        "{what}"
    );
    let dead = read::garbage(tables, (0, u64::MAX), usize::MAX).expect("garbage");
    assert!(dead.iter().map(|dead| (dead.0, dead.1)).eq(spec.garbage.iter().copied()), "{what}");
    let orphans = spec.nodes.keys().copied().filter(|&ino| spec.nlink(ino) == 0);
    assert!(read::orphans(tables).expect("orphans").into_iter().eq(orphans), "{what}");
}

fn same_tree<T: MetadataRead>(tables: &T, spec: &ReferenceFs, what: &str) {
    for (&ino, node) in &spec.nodes {
        let attr = read::inode(tables, ino).expect("inode").attr;
        assert_eq!(Ok(&attr), spec.stat(ino).as_ref(), "{what}");
        let xattrs = read::xattrs(tables, ino).expect("xattrs").into_iter();
        let xattrs = xattrs.map(|name| (name.clone(), read::xattr(tables, ino, &name).expect("xattr")));
        assert!(xattrs.eq(node.xattrs.clone()), "attributes of {ino:?} after {what}");
        match attr.kind {
            FileKind::Dir => same_names(tables, spec, ino, what),
            FileKind::File => same_bytes(tables, spec, ino, what),
            FileKind::Symlink => assert_eq!(read::readlink(tables, ino).as_ref(), Ok(&node.target)),
            _ => (),
        }
    }
}

fn same_names<T: MetadataRead>(tables: &T, spec: &ReferenceFs, ino: Ino, what: &str) {
    let listed = read::list(tables, ino, 0, usize::MAX).expect("list");
    assert!(listed.is_sorted_by(|a, b| a.cookie < b.cookie), "{what}");
    let names: Vec<_> = listed.into_iter().map(|entry| (entry.name, entry.attr.ino)).collect();
    assert_eq!(names, spec.nodes[&ino].names, "{ino:?} after {what}");
    for (name, child) in names {
        assert_eq!(read::lookup(tables, ino, &name).expect("lookup").ino, child, "{what}");
        if spec.is_dir(child) {
            assert_eq!(read::parent(tables, child), Ok(ino), "{what}");
        }
    }
}

fn same_bytes<T: MetadataRead>(tables: &T, spec: &ReferenceFs, ino: Ino, what: &str) {
    let map = read::extents(tables, ino, 0, u64::MAX).expect("extents");
    let (mut bytes, mut at) = (BTreeMap::new(), 0);
    for extent in map.extents {
        assert_eq!(extent.off, at, "a gap after {what}");
        at += extent.len;
        match extent.source {
            Source::Upstream => unreachable!("the file has no upstream"),
            Source::Hole => (),
            Source::Stripe(id, from) => {
                bytes.extend((0..extent.len).map(|i| (extent.off + i, Byte::In(id, from + i))));
            }
            Source::Inline(own) => {
                assert_eq!(own.len() as u64, extent.len, "inline bytes after {what}");
                bytes.extend((extent.off..).zip(own.into_iter().map(Byte::Inline)));
            }
        }
    }
    assert_eq!(at, map.size, "{what}");
    assert_eq!(bytes, spec.nodes[&ino].data, "bytes of {ino:?} after {what}");
}

/// Checks that each command succeeded and failed often enough for the comparison to be meaningful.
fn check_coverage(seen: &Coverage) {
    let usual = "Create CreateUnnamed Link FirstLink Unlink Rmdir Rename SetAttr SetXattr RemoveXattr Commit Punch Clone Reap \
                 OpenBatch Collected TakeSnapshot DropSnapshot Prune";
    let errors = "Create:Exists,NotDir,NotFound,Stale,Invalid,NameTooLong CreateUnnamed:NotDir,NotFound,Stale \
                  Link:NotPermitted,NotFound,Exists,Stale FirstLink:Exists \
                  Unlink:IsDir,NotFound,NotDir Rmdir:NotEmpty,NotDir,NotFound \
                  Rename:Exists,NotFound,Invalid,IsDir,NotDir,NotEmpty,Stale SetAttr:IsDir,Invalid,TooLarge,Stale \
                  SetXattr:Range,Invalid,Exists,NoAttr,Stale RemoveXattr:NoAttr,Stale \
                  Commit:Stale,Invalid,IsDir,TooLarge Punch:TooLarge,IsDir,Stale Clone:Invalid,TooLarge,IsDir";
    for op in usual.split_whitespace() {
        let times = seen.get(&(op.into(), None)).copied().unwrap_or(0);
        assert!(times > 200, "{op} succeeded {times} times");
    }
    for (op, kinds) in errors.split_whitespace().filter_map(|line| line.split_once(':')) {
        for kind in kinds.split(',') {
            let times = seen.get(&(op.into(), Some(kind.into()))).copied().unwrap_or(0);
            assert!(times > 5, "{op} failed with {kind} {times} times");
        }
    }
}
