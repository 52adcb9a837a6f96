//! Tests that no ID is reused after a power failure has lost metadata changes.

use kos_core::id_counters::{MetadataLoss, on_clean_shutdown, on_startup};
use kos_core::{MetadataRead, keys, read};
use kos_types::{Cred, FileKind, Ino, JobOp, Kind, Op, ROOT, Reply, Submitter};

use crate::fs::Fs;
use crate::invariants;

/// Creates an inode, a session, a snapshot and a job, and returns their IDs.
fn allocate_ids(fs: &mut Fs) -> [u64; 4] {
    fs.clock += 1;
    let name = fs.clock.to_string();
    let ino = fs.create(ROOT, &name, FileKind::File).0;
    let Ok(Reply::Session(session, _)) = fs.run(Op::OpenSession) else { panic!("a session") };
    let Ok(Reply::Snapshot(snapshot)) = fs.run(Op::TakeSnapshot { name: name.clone().into() }) else {
        panic!("a snapshot")
    };
    let submitter = Submitter { uid: 7, gid: 8, groups: Vec::new(), cwd: Vec::new(), env: Vec::new() };
    let submit = JobOp::Submit {
        file_name: name.into(),
        submitter,
        mode: 0o644,
        text: b"#!/bin/sh\n".into(),
        again: None,
    };
    let Ok(Reply::Job(job)) = fs.run(Op::Job(submit)) else { panic!("a job") };
    [ino, session.0, snapshot.view, job.id.0]
}

fn start(fs: &mut Fs, lost: MetadataLoss) {
    fs.tables.write(on_startup(&fs.tables, lost, 1).expect("begins"));
    assert_eq!(fs.run(Op::Job(JobOp::Open { resumes: false })), Ok(Reply::Done));
}

#[test]
fn inode_numbers_end_before_those_of_snapshots() {
    let mut fs = Fs::new();
    let mut state = read::state(&fs.tables).expect("state");
    state.seq.0 = Ino(0).in_view(1).0 - 100;
    fs.tables.write([(keys::STATE.to_vec(), Some(state.encode()))].into());
    assert_eq!(fs.run(Op::ReserveInodes).map_err(|e| e.kind()), Err(Kind::NoSpace));
    let mut create = |nth: u32| {
        let (name, cred, kind) = (nth.to_string().into(), Cred { uid: 0, gid: 0 }, FileKind::File);
        fs.run(Op::Create {
            parent: ROOT,
            name,
            kind,
            mode: 0o644,
            umask: 0,
            cred,
            rdev: 0,
            target: Vec::new(),
        })
    };
    assert!(create(0).is_ok());
    assert_eq!((1..100).find_map(|nth| create(nth).err()).map(|e| e.kind()), Some(Kind::NoSpace));
    assert!(fs.run(Op::Unlink { parent: ROOT, name: b"0".into() }).is_ok());
}

#[test]
fn ids_lost_in_power_failure_are_not_reused() {
    let mut fs = Fs::new();
    start(&mut fs, MetadataLoss::Tail);
    let first = allocate_ids(&mut fs);
    assert!(first.iter().all(|number| *number < 100), "a new one has small numbers: {first:?}");
    let mut last = first;
    for lost in [MetadataLoss::Tail, MetadataLoss::Tail, MetadataLoss::Any] {
        // Simulate a power failure: save the metadata as if it were synced now, allocate more IDs, and then
        // go back to the saved metadata.
        let synced = fs.tables.clone();
        let taken = [(); 5].map(|()| allocate_ids(&mut fs))[4];
        fs.tables = synced;
        start(&mut fs, lost);
        last = allocate_ids(&mut fs);
        assert!(last.iter().zip(taken).all(|(next, taken)| *next > taken), "{last:?} after {taken:?}");
    }
    invariants::check(&fs.tables);
    // Simulate a process crash without a power failure. Such a crash loses no jobs, so job IDs must continue
    // without a gap.
    start(&mut fs, MetadataLoss::Nothing);
    let next = allocate_ids(&mut fs);
    assert!(next[0] > last[0] + 1000 && next[3] == last[3] + 1, "{next:?} after {last:?}");
}

#[test]
fn ids_continue_after_clean_shutdown() {
    let mut fs = Fs::new();
    start(&mut fs, MetadataLoss::Tail);
    let before = allocate_ids(&mut fs);
    fs.tables.write(on_clean_shutdown(&fs.tables).expect("ends"));
    start(&mut fs, MetadataLoss::Tail);
    let after = allocate_ids(&mut fs);
    assert!(after[0] < before[0] + 50 && after[1..] == [2, 2, 2], "{after:?} after {before:?}");
    // If the metadata was damaged, the ID counters must jump ahead at startup, even after a clean shutdown.
    // The stored counters may be outdated, so continuing from them could reuse an ID.
    fs.tables.write(on_clean_shutdown(&fs.tables).expect("ends"));
    start(&mut fs, MetadataLoss::Any);
    assert!(allocate_ids(&mut fs)[3] > 1000);
}

#[test]
fn older_state_record_skips_no_job_ids() {
    let mut fs = Fs::new();
    start(&mut fs, MetadataLoss::Tail);
    let before = allocate_ids(&mut fs);
    // Imitate an older kosfs version by removing the last byte of the state record. That byte says whether
    // the shutdown was clean.
    let mut record = fs.tables.get(keys::STATE).expect("reads").expect("a record");
    assert_eq!(record.len(), 57);
    record.truncate(56);
    fs.tables.write([(keys::STATE.to_vec(), Some(record))].into());
    assert_eq!(read::state(&fs.tables).expect("a state").is_clean, None);
    start(&mut fs, MetadataLoss::Tail);
    let after = allocate_ids(&mut fs);
    assert!(after[0] > before[0] + 1000 && after[3] == before[3] + 1, "{after:?} after {before:?}");
}
