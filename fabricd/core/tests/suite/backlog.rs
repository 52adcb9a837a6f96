//! Tests of the work that a command leaves to `Op::WorkOffBacklog`: counting a large directory for its new quota, and
//! updating many dependent jobs.

use kos_core::quota::{Account, QUOTA, usage};
use kos_core::{backlog, job, keys};
use kos_types::{EndCause, FileKind, Ino, JobId, JobOp, JobState, Kind, Op, ROOT, RenameMode, Reply, Result};

use crate::fs::Fs;
use crate::invariants;
use crate::job::{begin_task, end_task, queue_job, rmdir, run, start};
use crate::rng::{Rng, for_seeds};

/// More files than one command counts.
const FILES: u64 = 10_100;
/// More jobs than two commands update.
const DEPENDENTS: u64 = 1200;
const FIRST: JobId = JobId(1);

fn has_work(fs: &Fs) -> bool {
    backlog::has_work(&fs.tables, keys::BACKLOG).expect("reads")
}

fn step(fs: &mut Fs) {
    assert_eq!(fs.run(Op::WorkOffBacklog), Ok(Reply::Done));
}

fn finish(fs: &mut Fs) {
    (0..200).for_each(|_| step(fs));
    assert!(!has_work(fs), "the backlog does not end");
}

/// Returns a filesystem with the directory `team`. Its files are named by number, and are counted before later entries.
fn large_directory(files: u64) -> (Fs, Ino) {
    let mut fs = Fs::new();
    let team = fs.create(ROOT, "team", FileKind::Dir);
    for number in 0..files {
        fs.create(team, &number.to_string(), FileKind::File);
    }
    (fs, team)
}

fn set_quota(fs: &mut Fs, dir: Ino, limits: &str) {
    fs.set_xattr(dir, QUOTA, limits.as_bytes()).expect("sets the quota");
}

fn inodes(fs: &Fs, dir: Ino) -> u64 {
    usage(&fs.tables, Account::Tree(dir)).expect("reads").expect("a quota").inodes
}

fn link(fs: &mut Fs, ino: Ino, parent: Ino, name: &str) -> Result<Reply> {
    fs.run(Op::Link { ino, parent, name: name.into() })
}

fn rename(fs: &mut Fs, from: (Ino, &str), to: (Ino, &str)) {
    fs.rename(from, to, RenameMode::Replace).unwrap_or_else(|e| panic!("{from:?} to {to:?}: {e}"));
}

#[test]
fn quota_on_more_than_100_000_files_is_counted_in_steps_and_enforced() {
    let (mut fs, team) = large_directory(100_100);
    let last = fs.create(team, "last", FileKind::File);
    fs.inline(last, &[(0, b"12345")]).expect("writes");
    set_quota(&mut fs, team, "bytes=5 inodes=10");
    step(&mut fs);
    assert!((2..FILES).contains(&inodes(&fs, team)));
    finish(&mut fs);
    assert_eq!(inodes(&fs, team), 100_102);
    assert_eq!(fs.inline(last, &[(5, b"6")]).map_err(|e| e.kind()), Err(Kind::QuotaExceeded));
}

#[test]
fn large_directory_moves_between_quotas_in_steps() {
    let (mut fs, team) = large_directory(FILES);
    let nested = fs.create(team, "nested", FileKind::Dir);
    set_quota(&mut fs, nested, "bytes=1G");
    let [first, second] = ["first", "second"].map(|name| fs.create(ROOT, name, FileKind::Dir));
    set_quota(&mut fs, first, &format!("inodes={}", FILES + 2));
    set_quota(&mut fs, second, &format!("inodes={}", FILES + 3));
    let refused = fs.rename((ROOT, "team"), (first, "team"), RenameMode::Replace);
    assert_eq!(refused.map_err(|e| e.kind()), Err(Kind::QuotaExceeded));
    set_quota(&mut fs, first, "bytes=1G");
    for (from, to) in [(ROOT, first), (first, second), (second, ROOT)] {
        rename(&mut fs, (from, "team"), (to, "team"));
        assert!(has_work(&fs));
        step(&mut fs);
        assert_eq!(invariants::violations(&fs.tables), [""; 0]);
        finish(&mut fs);
        for dir in [first, second] {
            assert_eq!(inodes(&fs, dir), if dir == to { FILES + 3 } else { 1 });
        }
    }
    invariants::check(&fs.tables);
}

#[test]
fn count_follows_renames_and_deletions() {
    let (mut fs, team) = large_directory(FILES);
    let sub = fs.create(team, "sub", FileKind::Dir);
    fs.create(ROOT, "outside", FileKind::File);
    set_quota(&mut fs, team, "bytes=1G");
    step(&mut fs);
    rename(&mut fs, (team, "0"), (ROOT, "counted"));
    rename(&mut fs, (team, "9000"), (ROOT, "uncounted"));
    rename(&mut fs, (team, "1"), (sub, "1"));
    rename(&mut fs, (ROOT, "outside"), (sub, "outside"));
    // The directory takes a position that the count has passed.
    fs.rename((team, "sub"), (team, "2"), RenameMode::Exchange).expect("exchanges");
    let Ok(Reply::Unlinked(deleted)) = fs.unlink(team, "9001") else { panic!("cannot unlink") };
    fs.run(Op::Reap { ino: deleted.ino }).expect("reaps");
    assert_eq!(invariants::violations(&fs.tables), [""; 0]);
    finish(&mut fs);
    assert_eq!(inodes(&fs, team), FILES, "two directories and one file more, and three files fewer");
    invariants::check(&fs.tables);
}

#[test]
fn quotas_nest_during_the_count() {
    let (mut fs, team) = large_directory(FILES);
    let [early, late] = ["early", "late"].map(|name| fs.create(team, name, FileKind::Dir));
    let outer = fs.create(ROOT, "outer", FileKind::Dir);
    rename(&mut fs, (ROOT, "team"), (outer, "team"));
    for dir in [early, team, late, outer] {
        fs.create(dir, "before", FileKind::File);
        set_quota(&mut fs, dir, "bytes=1G");
        step(&mut fs);
        fs.create(dir, "after", FileKind::File);
    }
    assert!(has_work(&fs));
    assert_eq!(invariants::violations(&fs.tables), [""; 0]);
    finish(&mut fs);
    assert_eq!([early, late, team, outer].map(|dir| inodes(&fs, dir)), [3, 3, FILES + 9, FILES + 12]);
    invariants::check(&fs.tables);
}

#[test]
fn count_is_exact_after_random_moves_of_directories() {
    let (original, team) = large_directory(FILES);
    for_seeds(4, |seed| {
        let mut fs = Fs { tables: original.tables.clone(), freed: Vec::new(), clock: original.clock };
        let mut rng = Rng::new(seed);
        let mut dirs = vec![ROOT, team];
        for number in 2..12 {
            let parent = *rng.pick(&dirs[1..]).expect("a directory");
            dirs.push(fs.create(parent, &format!("d{number}"), FileKind::Dir));
        }
        for dir in [dirs[4], dirs[8], team] {
            set_quota(&mut fs, dir, "bytes=1G");
        }
        for round in 0..40 {
            let (number, to) = (rng.within(2..12) as usize, *rng.pick(&dirs).expect("a directory"));
            let from = kos_core::read::parent(&fs.tables, dirs[number]).expect("a parent");
            if !kos_core::read::is_below(&fs.tables, to, dirs[number]).expect("reads") {
                let name = format!("d{number}");
                rename(&mut fs, (from, &name), (to, &name));
            }
            fs.create(to, &format!("f{round}"), FileKind::File);
            if rng.one_in(3) {
                step(&mut fs);
            }
        }
        finish(&mut fs);
        invariants::check(&fs.tables);
    });
}

#[test]
fn hard_linked_file_counts_once_when_all_its_names_are_inside() {
    let (mut fs, team) = large_directory(FILES);
    let [inside, shared] = ["inside", "shared"].map(|name| fs.create(team, name, FileKind::File));
    let sub = fs.create(team, "sub", FileKind::Dir);
    link(&mut fs, inside, sub, "inside").expect("links");
    link(&mut fs, shared, ROOT, "shared").expect("links");
    set_quota(&mut fs, team, "bytes=1G");
    rename(&mut fs, (team, "inside"), (team, "renamed"));
    finish(&mut fs);
    rename(&mut fs, (team, "shared"), (sub, "shared"));
    assert_eq!(inodes(&fs, team), FILES + 3);
    assert_eq!(invariants::violations(&fs.tables), [""; 0]);
    fs.unlink(ROOT, "shared").expect("unlinks");
    assert_eq!(inodes(&fs, team), FILES + 4);
    invariants::check(&fs.tables);
}

#[test]
fn hard_links_can_be_made_during_the_count() {
    let (mut fs, team) = large_directory(FILES);
    let uncounted = fs.create(team, "uncounted", FileKind::File);
    let sub = fs.create(team, "sub", FileKind::Dir);
    set_quota(&mut fs, team, "bytes=1G");
    let counted = fs.create(team, "counted", FileKind::File);
    link(&mut fs, uncounted, team, "link").expect("links an uncounted file");
    link(&mut fs, counted, sub, "link").expect("links into an uncounted directory");
    finish(&mut fs);
    invariants::check(&fs.tables);
}

#[test]
fn exceeded_quota_refuses_neither_a_rename_inside_nor_an_unlink() {
    let (mut fs, team) = large_directory(FILES);
    let shared = fs.create(team, "shared", FileKind::File);
    link(&mut fs, shared, ROOT, "shared").expect("links");
    set_quota(&mut fs, team, "inodes=1");
    rename(&mut fs, (team, "9000"), (team, "renamed"));
    finish(&mut fs);
    fs.unlink(ROOT, "shared").expect("unlinks");
    invariants::check(&fs.tables);
}

/// Queues `FIRST` and its dependents. `dependency` maps a job's ID to the job that must succeed before it.
fn with_dependents(dependency: fn(u64) -> u64) -> Fs {
    let mut fs = start();
    queue_job(&mut fs, "first", "").expect("accepted");
    for id in 2..DEPENDENTS + 2 {
        queue_job(&mut fs, "next", &format!("--afterok={}", dependency(id))).expect("accepted");
    }
    fs
}

fn dependents_in(fs: &Fs, state: JobState) -> u64 {
    let all = job::all(&fs.tables, JobId(0), 2000).expect("lists");
    all.iter().filter(|job| job.id != FIRST && job.state == state).count() as u64
}

fn assert_backlog_leads_to(fs: &mut Fs, state: JobState) {
    assert!((1..DEPENDENTS).contains(&dependents_in(fs, state)), "one command does only a part");
    invariants::check(&fs.tables);
    finish(fs);
    assert_eq!(dependents_in(fs, state), DEPENDENTS);
    invariants::check(&fs.tables);
}

#[test]
fn long_chain_is_cancelled_in_steps() {
    let mut fs = with_dependents(|id| id - 1);
    run(&mut fs, JobOp::Cancel(FIRST)).expect("cancels");
    assert_backlog_leads_to(&mut fs, JobState::Cancelled);
}

#[test]
fn wide_fan_is_released_in_steps_even_if_the_finished_job_is_removed() {
    for is_removed in [false, true] {
        let mut fs = with_dependents(|_| FIRST.0);
        begin_task(&mut fs, FIRST, 0).expect("starts");
        end_task(&mut fs, FIRST, (0, 1), 0, EndCause::Exited).expect("ends");
        if is_removed {
            rmdir(&mut fs, FIRST).expect("removes");
        }
        assert_backlog_leads_to(&mut fs, JobState::Ready);
    }
}

#[test]
fn removing_an_unfinished_job_cancels_a_tree_of_dependents() {
    let mut fs = with_dependents(|id| 1 + id / 600);
    rmdir(&mut fs, FIRST).expect("removes");
    assert_backlog_leads_to(&mut fs, JobState::Cancelled);
}
