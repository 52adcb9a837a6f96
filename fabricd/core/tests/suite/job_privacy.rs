//! Tests of who may read a job's files, and of the jobs' files in snapshots.

use kos_core::job::{self, has_unchecked_jobs, snapshots, spec_mode};
use kos_core::{SnapshotView, keys, read};
use kos_types::{FileKind, HOMES, Ino, JOBS, JOBS_REJECTED, Job, JobOp, Op, ROOT, Reply, SetAttr, Submitter};

use crate::fs::Fs;
use crate::job::{queue_job, run, start, submit};

/// Returns the modes of a job's directory, and of its `stdout`, `stderr`, `work` and `result`.
fn modes(fs: &Fs, job: &Job) -> [u32; 5] {
    let entry = |name: &str| read::lookup(&fs.tables, job.dir, name.as_bytes()).expect(name).mode;
    let dir = read::inode(&fs.tables, job.dir).expect("exists").attr.mode;
    [dir, entry("stdout"), entry("stderr"), entry("work"), entry("result")]
}

const CLOSED: [u32; 5] = [0o755, 0o600, 0o600, 0o700, 0o700];

fn chmod(fs: &mut Fs, dir: Ino, name: &str, mode: u32) {
    let ino = read::lookup(&fs.tables, dir, name.as_bytes()).expect(name).ino;
    fs.run(Op::SetAttr { ino, set: SetAttr { mode: Some(mode), ..SetAttr::default() } }).expect("chmod");
}

fn delete_record(fs: &mut Fs, key: &[u8]) {
    fs.tables.write([(key.to_vec(), None)].into());
}

fn restart(fs: &mut Fs) {
    fs.run(Op::Job(JobOp::Open { resumes: true })).expect("opens");
    while has_unchecked_jobs(&fs.tables).expect("reads") {
        fs.run(Op::WorkOffBacklog).expect("a step");
    }
}

#[test]
fn readers_decides_the_modes_and_variables_are_never_shared() {
    let mut fs = start();
    for (options, expected, of_spec) in [
        ("", CLOSED, 0o500),
        ("--readers=group", [0o755, 0o640, 0o640, 0o750, 0o750], 0o550),
        ("--readers=all", [0o755, 0o644, 0o644, 0o755, 0o755], 0o555),
        ("--readers=all --env=A=b", [0o755, 0o644, 0o644, 0o755, 0o755], 0o500),
        ("--readers=all --callback=http://a/b", [0o755, 0o644, 0o644, 0o755, 0o755], 0o500),
    ] {
        let job = queue_job(&mut fs, "a", options).expect(options);
        assert_eq!(modes(&fs, &job), expected, "{options}");
        assert_eq!(spec_mode(&job::text(&fs.tables, job.id).expect("text")), of_spec, "{options}");
    }
    let shared = submit(&mut fs, "b", b"#!/bin/sh\n#KOS --readers=all\n", None).expect("accepted");
    let rewritten = submit(&mut fs, "b", b"#!/bin/sh\n", Some(shared.id)).expect("accepted");
    assert_eq!(modes(&fs, &rewritten), CLOSED);
}

#[test]
fn jobs_of_an_earlier_release_are_closed_once() {
    let mut fs = start();
    let mut jobs = Vec::new();
    for _ in 0..501 {
        let job = queue_job(&mut fs, "old", "").expect("accepted");
        for (name, mode) in [("stdout", 0o644), ("stderr", 0o644), ("work", 0o755), ("result", 0o755)] {
            chmod(&mut fs, job.dir, name, mode);
        }
        jobs.push(job);
    }
    fs.create(JOBS_REJECTED, "bad", FileKind::File);
    chmod(&mut fs, JOBS_REJECTED, "bad", 0o644);
    delete_record(&mut fs, keys::CHECKED_JOBS);
    let shared = queue_job(&mut fs, "shared", "--readers=all").expect("accepted");
    restart(&mut fs);
    assert!(jobs.iter().all(|job| modes(&fs, job) == CLOSED));
    assert_eq!(modes(&fs, &shared)[1], 0o644);
    assert_eq!(read::lookup(&fs.tables, JOBS_REJECTED, b"bad").expect("exists").mode, 0o600);

    let new = queue_job(&mut fs, "new", "").expect("accepted");
    for job in [&jobs[0], &new] {
        chmod(&mut fs, job.dir, "stdout", 0o644);
    }
    restart(&mut fs);
    assert_eq!([&jobs[0], &new].map(|job| modes(&fs, job)[1]), [0o644; 2], "the owner's choice stays");
}

#[test]
fn dependency_by_name_never_means_another_users_job() {
    let mut fs = start();
    let (submitter, text) = (Submitter { uid: 99, ..Submitter::default() }, b"#!/bin/sh\n".to_vec());
    let other = JobOp::Submit { file_name: b"prep".into(), submitter, mode: 0o644, text, again: None };
    let other = run(&mut fs, other).expect("accepted").id;
    let refused = queue_job(&mut fs, "train", "--afterok=prep").expect_err("not the submitter's");
    assert!(refused.to_string().contains("no such job"), "{refused}");
    assert_eq!(queue_job(&mut fs, "train", &format!("--afterok={}", other.0)).expect("by ID").after, [other]);
}

fn snapshot(fs: &mut Fs, name: &str) -> u64 {
    match fs.run(Op::TakeSnapshot { name: name.into() }) {
        Ok(Reply::Snapshot(taken)) => taken.view,
        other => panic!("{other:?}"),
    }
}

/// Lists a directory of a snapshot in pages of one entry, and checks that each entry can be looked up.
fn listed(fs: &Fs, dir: Ino) -> Vec<(String, Ino)> {
    let tables = SnapshotView::for_inode(&fs.tables, dir).expect("a snapshot");
    let (mut entries, mut after) = (Vec::new(), 0);
    while let Some(entry) = snapshots::list(&tables, dir, after, 1).expect("lists").pop() {
        assert_eq!(snapshots::lookup(&tables, dir, &entry.name), Ok(entry.attr.clone()));
        entries.push((String::from_utf8(entry.name).expect("text"), entry.attr.ino));
        after = entry.cookie;
    }
    entries
}

#[test]
fn new_snapshots_show_the_trees_that_hold_files() {
    let mut fs = start();
    let empty = snapshot(&mut fs, "empty");
    let job = queue_job(&mut fs, "a", "").expect("accepted");
    fs.create(JOBS, "being-written", FileKind::File);
    fs.create(HOMES, "7", FileKind::Dir);
    let planted = fs.create(ROOT, ".kos-home", FileKind::Dir);
    let (full, old) = (snapshot(&mut fs, "full"), snapshot(&mut fs, "old"));
    delete_record(&mut fs, &keys::snapshot_with_trees(old));

    assert_eq!(listed(&fs, ROOT.in_view(empty)), []);
    let all = [(".kos-home", planted), (".kos-home.1", HOMES), (".kos-jobs", JOBS)];
    let all = all.map(|(name, ino)| (name.to_owned(), ino));
    assert_eq!(listed(&fs, ROOT.in_view(full)), all);
    assert_eq!(listed(&fs, ROOT.in_view(old)), all[..1]);
    assert_eq!(listed(&fs, JOBS.in_view(full)), [("1".to_owned(), job.dir)]);
    let tables = SnapshotView::for_inode(&fs.tables, JOBS.in_view(full)).expect("a snapshot");
    assert!(snapshots::lookup(&tables, JOBS.in_view(full), b"being-written").is_err());
    assert_eq!(snapshots::parent(&tables, JOBS.in_view(full)), Ok(ROOT));
}
