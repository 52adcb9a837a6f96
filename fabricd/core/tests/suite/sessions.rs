//! Tests that commands of fenced (cut-off) sessions are rejected, and that retried commands are applied only
//! once.

use std::cell::Cell;
use std::collections::BTreeSet;

use kos_core::{InMemoryMetadata, MetadataRead, Pair, apply, fences, initialise, keys, outcome_of_fenced};
use kos_types::limits::STORED_REPLIES_MAX;
use kos_types::{
    Command, FileKind, IdempotencyKey, Ino, Kind, Op, Origin, ROOT, Reply, Result, SessionId, SetAttr,
    SetSize, StripeId, Time,
};

use crate::fs::Fs;
use crate::invariants;

fn open(fs: &mut Fs) -> Origin {
    match fs.run(Op::OpenSession) {
        Ok(Reply::Session(session, epoch)) => Origin { session, epoch, ..Origin::default() },
        other => panic!("expected a session: {other:?}"),
    }
}

fn create(name: &str) -> Op {
    let (name, target) = (name.into(), Vec::new());
    let cred = kos_types::Cred { uid: 1, gid: 2 };
    Op::Create { parent: ROOT, name, kind: FileKind::File, mode: 0o644, umask: 0, cred, rdev: 0, target }
}

/// Returns the number of command replies that the metadata stores for answering retries.
fn stored_replies(fs: &Fs) -> usize {
    fs.tables.scan(b"K", b"L", usize::MAX).expect("scan").len()
}

/// Models the embedded mount, which runs inside the daemon. The daemon is killed after it has applied a
/// request but before it replies.
#[test]
fn request_retried_after_daemon_restart_applies_once() {
    let mut fs = Fs::new();
    let once = |slot, request| Origin {
        idempotency_key: Some(IdempotencyKey { slot, mount: 7, request }),
        ..Origin::default()
    };
    let unlink = || Op::Unlink { parent: ROOT, name: b"a".into() };
    let made = fs.run_as(once(3, 10), create("a")).expect("create");
    let before = fs.tables.clone();
    assert_eq!(fs.run_as(once(3, 10), create("a")), Ok(made));
    assert_eq!(fs.tables, before, "done twice");
    let other = Origin {
        idempotency_key: Some(IdempotencyKey { slot: 3, mount: 8, request: 10 }),
        ..Origin::default()
    };
    assert_eq!(fs.run_as(other, create("a")).map_err(|e| e.kind()), Err(Kind::Exists), "of another mount");
    let gone = fs.run_as(once(3, 12), unlink()).expect("unlink");
    fs.run_as(once(4, 14), create("a")).expect("somebody else's");
    assert_eq!(fs.run_as(once(3, 12), unlink()), Ok(gone), "its answer stays beside others");
    assert!(kos_core::read::lookup(&fs.tables, ROOT, b"a").is_ok(), "somebody else's was removed");
    assert_eq!(stored_replies(&fs), 2, "one for each slot");
    fs.run(Op::ForgetSession { session: SessionId::default() }).expect("its mount has ended");
    assert_eq!(stored_replies(&fs), 0);
    invariants::check(&fs.tables);
}

#[test]
fn a_repeated_command_is_answered_and_not_done_again() {
    let mut fs = Fs::new();
    let origin = open(&mut fs);
    let other = open(&mut fs);
    assert_ne!(origin.session, other.session);
    let rename = |name: &str, to: &str| Op::Rename {
        parent: ROOT,
        name: name.into(),
        new_parent: ROOT,
        new_name: to.into(),
        mode: kos_types::RenameMode::Replace,
    };
    let file = fs.create(ROOT, "f", FileKind::File);
    fs.commit(file, StripeId(1), 10, &[(0, 10, 0)]).expect("commit");
    let snapshot = || Op::TakeSnapshot { name: b"s".into() };
    let unlink = || Op::Unlink { parent: ROOT, name: b"d".into() };
    let ops =
        [create("a"), create("b"), rename("a", "c"), rename("c", "b"), create("d"), unlink(), snapshot()];
    for (seq, op) in (1..).zip(ops) {
        let at = Origin { seq, ..origin };
        let first = fs.run_as(at, op.clone()).expect("once");
        let before = fs.tables.clone();
        assert_eq!(fs.run_as(at, op), Ok(first));
        assert_eq!(fs.tables, before, "command {seq} was done twice");
    }
    // Each session numbers its commands independently.
    fs.run_as(Origin { seq: 1, ..other }, create("mine")).expect("create");
    // A failed command stores no reply, so a retry runs it again.
    assert_eq!(fs.run_as(Origin { seq: 8, ..origin }, create("f")).map_err(|e| e.kind()), Err(Kind::Exists));
    fs.unlink(ROOT, "f").expect("unlink");
    fs.run_as(Origin { seq: 8, ..origin }, create("f")).expect("create");
    invariants::check(&fs.tables);
}

#[test]
fn confirmed_replies_are_deleted() {
    let mut fs = Fs::new();
    let origin = open(&mut fs);
    for seq in 1..=300 {
        let at = Origin { seq, answered: seq.saturating_sub(10), ..origin };
        fs.run_as(at, create(&format!("f{seq}"))).expect("create");
        assert!(stored_replies(&fs) <= 10 + 1, "{} answers after command {seq}", stored_replies(&fs));
    }
    let old = fs.run_as(Origin { seq: 280, answered: 290, ..origin }, create("old"));
    assert_eq!(old.map_err(|e| e.kind()), Err(Kind::Fenced));
    let ahead = Origin { seq: STORED_REPLIES_MAX + 291, answered: 290, ..origin };
    assert_eq!(fs.run_as(ahead, create("far")).map_err(|e| e.kind()), Err(Kind::Busy));
}

#[test]
fn a_fenced_or_ended_session_changes_nothing() {
    let mut fs = Fs::new();
    let origin = open(&mut fs);
    let at = |origin: Origin, seq| Origin { seq, ..origin };
    let made = fs.run_as(at(origin, 1), create("a")).expect("create");
    let raised = fs.run(Op::FenceSession { session: origin.session }).expect("fence");
    assert_eq!(raised, Reply::Session(origin.session, origin.epoch + 1));
    assert_eq!(fs.run_as(at(origin, 2), create("b")).map_err(|e| e.kind()), Err(Kind::Fenced));
    // Retry a command that was applied before the session was fenced. The retry must still return the stored
    // reply.
    assert_eq!(fs.run_as(at(origin, 1), create("a")), Ok(made.clone()));
    let origin = Origin { epoch: origin.epoch + 1, ..origin };
    fs.run_as(at(origin, 2), create("b")).expect("create under the new epoch");

    fs.run(Op::EndSession { session: origin.session }).expect("end");
    assert_eq!(fs.run_as(at(origin, 3), create("c")).map_err(|e| e.kind()), Err(Kind::Fenced));
    assert_eq!(fs.run_as(at(origin, 1), create("a")), Ok(made));
    fs.run(Op::ForgetSession { session: origin.session }).expect("forget");
    fs.run(Op::ForgetSession { session: origin.session }).expect("forget again");
    assert_eq!(stored_replies(&fs), 0);
    assert_eq!(fs.run_as(at(origin, 1), create("a")).map_err(|e| e.kind()), Err(Kind::Fenced));
    let unknown = fs.run(Op::FenceSession { session: SessionId(99) });
    assert_eq!(unknown.map_err(|e| e.kind()), Err(Kind::NotFound));
    let live = open(&mut fs);
    let busy = fs.run(Op::ForgetSession { session: live.session });
    assert_eq!(busy.map_err(|e| e.kind()), Err(Kind::Busy));
}

#[test]
fn the_outcome_of_a_command_is_known_from_the_fence_until_the_session_is_forgotten() {
    let mut fs = Fs::new();
    let origin = open(&mut fs);
    let made = fs.run_as(Origin { seq: 1, ..origin }, create("a")).expect("create");
    let outcomes = |fs: &Fs| {
        [1, 2].map(|seq| {
            outcome_of_fenced(&fs.tables, (origin.session, origin.epoch), seq).map_err(|e| e.kind())
        })
    };
    assert_eq!(outcomes(&fs), [Ok(Some(made.clone())), Err(Kind::Io)]);
    fs.run(Op::FenceSession { session: origin.session }).expect("fence");
    assert_eq!(outcomes(&fs), [Ok(Some(made)), Ok(None)]);
    fs.run(Op::EndSession { session: origin.session }).expect("end");
    fs.run(Op::ForgetSession { session: origin.session }).expect("forget");
    assert_eq!(outcomes(&fs), [Err(Kind::Io), Err(Kind::Io)]);
}

fn fence(fs: &mut Fs) -> SessionId {
    let session = open(fs).session;
    fs.run(Op::FenceSession { session }).expect("fence");
    session
}

fn is_unchanged(fs: &Fs, fenced: SessionId, ino: Ino) -> bool {
    fences::is_unchanged_since(&fs.tables, fenced, ino).expect("reads")
}

fn punch(fs: &mut Fs, ino: Ino) {
    fs.run(Op::Punch { ino, off: 0, len: 1 }).expect("punch");
}

#[test]
fn only_a_change_of_contents_after_the_first_fence_is_a_conflict() {
    let mut fs = Fs::new();
    let [file, other] = ["f", "g"].map(|name| fs.create(ROOT, name, FileKind::File));
    punch(&mut fs, file);
    assert!(fs.tables.scan(b"F", b"G", 1).expect("scan").is_empty(), "nothing is stored without a fence");
    let live = open(&mut fs).session;
    let first = fence(&mut fs);
    let set = |fs: &mut Fs, set| fs.run(Op::SetAttr { ino: file, set }).expect("setattr");
    set(&mut fs, SetAttr { mode: Some(0o600), ..SetAttr::default() });
    punch(&mut fs, other);
    assert!(is_unchanged(&fs, first, file) && !is_unchanged(&fs, first, other));
    assert!(!is_unchanged(&fs, live, file));

    set(&mut fs, SetAttr { size: Some(SetSize { size: 1 }), ..SetAttr::default() });
    fs.run(Op::FenceSession { session: first }).expect("a later leader's fence");
    let second = fence(&mut fs);
    fs.run(Op::EndSession { session: second }).expect("end");
    fs.run(Op::ForgetSession { session: second }).expect("forget");
    assert!(!is_unchanged(&fs, first, file) && is_unchanged(&fs, second, file));

    fs.unlink(ROOT, "f").expect("unlink");
    fs.run(Op::Reap { ino: file }).expect("reap");
    assert_eq!(fs.tables.get(&keys::content_version(file)), Ok(None));
}

#[test]
fn a_gap_in_the_content_versions_is_a_conflict() {
    let mut fs = Fs::new();
    let file = fs.create(ROOT, "f", FileKind::File);
    let expired = fence(&mut fs);
    fs.clock += i64::from(fences::RECLAIM_SECS);
    punch(&mut fs, file);
    let interrupted = fence(&mut fs);
    assert!(!is_unchanged(&fs, expired, file) && is_unchanged(&fs, interrupted, file));
    assert_eq!(fs.tables.get(&keys::fence(expired)), Ok(None));

    // Imitate a leader of release 0.1.0, which writes only the first 57 bytes of the state record. This cuts
    // off the field `tracking`. Without that field, commands stop recording which files have changed since a
    // mount was fenced.
    let mut state = fs.tables.get(keys::STATE).expect("reads").expect("a record");
    state.truncate(57);
    fs.tables.write([(keys::STATE.to_vec(), Some(state))].into());
    let latest = fence(&mut fs);
    assert!(!is_unchanged(&fs, interrupted, file) && is_unchanged(&fs, latest, file));
}

/// A store that keeps a tombstone for each deleted key, as RocksDB does. It counts the tombstones that are
/// skipped during scans.
#[derive(Default)]
struct TombstoneStore {
    tables: InMemoryMetadata,
    deleted: BTreeSet<Vec<u8>>,
    walked: Cell<usize>,
}

impl MetadataRead for TombstoneStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.tables.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        let found = self.tables.scan(from, to, max)?;
        let end = found.last().filter(|_| found.len() == max).map_or(to, |(key, _)| key);
        let walked = self.deleted.range(from.to_vec()..end.to_vec()).count();
        self.walked.set(self.walked.get() + walked);
        Ok(found)
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        self.tables.last(from, last)
    }
}

#[test]
fn a_command_costs_the_same_however_many_came_before() {
    let mut store = TombstoneStore::default();
    store.tables.write(initialise(Time::default()));
    let mut run = |origin, op| {
        store.walked.set(0);
        let applied = apply(&store, &Command { now: Time::default(), origin, op, placements: Vec::new() })
            .expect("applies");
        for (key, value) in &applied.changes {
            if value.is_some() {
                store.deleted.remove(key)
            } else {
                store.deleted.insert(key.clone())
            };
        }
        store.tables.write(applied.changes);
        (applied.reply, store.walked.get())
    };
    let (Reply::Session(session, epoch), _) = run(Origin::default(), Op::OpenSession) else {
        panic!("no session")
    };
    let mut most = 0;
    for seq in 1..2000_u64 {
        // Make the client sometimes confirm replies late. The commands run in cycles of 500. The client
        // confirms the first 100 replies of each cycle all at once.
        //
        // A stored reply is deleted once it is confirmed. One command cannot delete as many as 100 replies,
        // so the deletion must be spread over several commands.
        let answered = if seq % 500 < 100 { (seq / 500 * 500).saturating_sub(1) } else { seq - 1 };
        let origin = Origin { session, epoch, seq, answered, ..Origin::default() };
        let op = if seq % 2 == 1 { create("a") } else { Op::Unlink { parent: ROOT, name: b"a".into() } };
        most = most.max(run(origin, op).1);
    }
    assert!(most < 300, "a command walked over {most} records that are gone");
    assert!(store.tables.scan(b"K", b"L", usize::MAX).expect("scan").len() < 3, "answers stay");
}
