//! Tests of automatic snapshots, with a simulated clock.

use std::time::Duration;

use kos_core::{SnapshotView, auto_snapshots, read, snapshots};
use kos_types::xattr::{DURABILITY, STANDBY, TYPE};
use kos_types::{Class, ExtentPut, FileKind, Kind, Op, Policy, ROOT, RenameMode, Reply, StripeId, Time};

use crate::fs::Fs;
use crate::invariants;

const HOUR: i64 = 3600;
/// The Unix time of midnight UTC on Monday, 2026-12-28.
const MONDAY: i64 = 1_798_416_000;

fn rules(fs: &mut Fs, rules: &str) -> Result<Reply, Kind> {
    fs.run(Op::ScheduleSnapshots { rules: rules.into() }).map_err(|e| e.kind())
}

/// Runs the node's periodic snapshot check at time `at`. Returns true if it took a snapshot.
fn take_if_due(fs: &mut Fs, at: i64) -> bool {
    let is_due = auto_snapshots::is_due(&fs.tables, Time { secs: at, nanos: 0 }, None).expect("rules");
    fs.clock = at - 1;
    let taken = fs.run(Op::TakeDueSnapshot).expect("taken");
    assert_eq!(matches!(taken, Reply::Snapshot(_)), is_due, "{taken:?}");
    invariants::check(&fs.tables);
    is_due
}

fn names(fs: &Fs) -> Vec<String> {
    let all = snapshots(&fs.tables).expect("snapshots");
    all.into_iter().map(|snapshot| String::from_utf8(snapshot.name).expect("a name")).collect()
}

fn take(fs: &mut Fs, name: &str) {
    fs.run(Op::TakeSnapshot { name: name.into() }).expect("taken");
}

#[test]
fn default_schedule_keeps_two_daily_snapshots() {
    let mut fs = Fs::new();
    assert_eq!(auto_snapshots::rules(&fs.tables).as_deref(), Ok("daily 2\n"));
    // The filesystem was created at time 0, so its first snapshot is due after an hour.
    assert!(!take_if_due(&mut fs, HOUR - 1) && take_if_due(&mut fs, HOUR));
    let taken = (1..200).filter(|hour| take_if_due(&mut fs, MONDAY + hour * HOUR)).count();
    assert_eq!(taken, 9);
    assert_eq!(names(&fs), ["auto-2027-01-04-0000", "auto-2027-01-05-0000"]);
}

#[test]
fn each_rule_keeps_the_newest_of_its_periods() {
    let mut fs = Fs::new();
    rules(&mut fs, "# Recent work\nhourly 3 # at least\n\ndaily 2\nweekly 2\n").expect("rules");
    take(&mut fs, "auto-2026-12-28-0000");
    for hour in 0..(9 * 24 + 5) {
        assert!(take_if_due(&mut fs, MONDAY + hour * HOUR));
        assert!(!take_if_due(&mut fs, MONDAY + hour * HOUR + 59 * 60), "one an hour");
    }
    let kept =
        ["2027-01-03-2300", "2027-01-05-2300", "2027-01-06-0200", "2027-01-06-0300", "2027-01-06-0400"];
    let kept = kept.map(|time| format!("auto-{time}"));
    assert_eq!(names(&fs), [&["auto-2026-12-28-0000".to_owned()], &kept[..]].concat());
    // The manual snapshot must not be listed as automatic, although it is named like an automatic snapshot.
    assert_eq!(auto_snapshots::names(&fs.tables).expect("names").len(), kept.len());
    // Removing all rules keeps the existing snapshots.
    rules(&mut fs, "").expect("rules");
    assert!(!take_if_due(&mut fs, MONDAY + 1000 * HOUR));
    assert_eq!(names(&fs).len(), 6);
}

#[test]
fn clock_jump_evicts_at_most_one_snapshot() {
    let mut fs = Fs::new();
    rules(&mut fs, "daily 3").expect("rules");
    for day in 0..3 {
        assert!(take_if_due(&mut fs, MONDAY + day * 24 * HOUR));
    }
    let today = MONDAY + 2 * 24 * HOUR;
    assert!(take_if_due(&mut fs, today + 90_000 * HOUR));
    for minute in 1..60 {
        assert!(
            !take_if_due(&mut fs, today + minute * 60)
                && !take_if_due(&mut fs, today + 90_000 * HOUR + minute)
        );
    }
    assert_eq!(names(&fs)[..2], ["auto-2026-12-29-0000", "auto-2026-12-30-0000"]);
    // A new date on the wall clock is not enough to make a daily snapshot due. At least half a day must also
    // have passed on the monotonic clock.
    let tomorrow = Time { secs: today + 24 * HOUR, nanos: 0 };
    let is_due = |hours| auto_snapshots::is_due(&fs.tables, tomorrow, Some(Duration::from_hours(hours)));
    assert_eq!((is_due(11), is_due(12)), (Ok(false), Ok(true)));
    assert!(take_if_due(&mut fs, today + 24 * HOUR), "snapshots resume once the clock is correct");
}

#[test]
fn invalid_rules_are_rejected() {
    let mut fs = Fs::new();
    for text in
        ["hourly", "hourly 0", "hourly -1", "yearly 3", "daily 3 4", "daily 2\ndaily 3", "daily 501", "14"]
    {
        assert_eq!(rules(&mut fs, text), Err(Kind::Invalid), "{text}");
    }
    let error = fs.run(Op::ScheduleSnapshots { rules: "daily 2\nhourly x".into() }).expect_err("refused");
    assert!(error.to_string().contains("line 2"), "{error}");
    assert_eq!(auto_snapshots::rules(&fs.tables).as_deref(), Ok("daily 2\n"));
}

#[test]
fn reclaimable_space_names_the_snapshot_that_frees_it() {
    let mut fs = Fs::new();
    rules(&mut fs, "hourly 9").expect("rules");
    let files: Vec<_> =
        ["a", "b", "c", "d"].iter().map(|name| fs.create(ROOT, name, FileKind::File)).collect();
    for (id, &file) in (1..).zip(&files) {
        fs.commit(file, StripeId(id), 100, &[(0, 100, 0)]).expect("commit");
    }
    // Clone part of `a` into `d`, so that the stripe stays in use after `a` is deleted.
    fs.run(Op::Clone { from: files[0], from_off: 0, to: files[3], to_off: 100, len: 10 }).expect("clone");
    let small = fs.create(ROOT, "small", FileKind::File);
    fs.inline(small, &[(0, b"inline")]).expect("commit");
    let drop_file = |fs: &mut Fs, name: &str, ino| {
        fs.unlink(ROOT, name).expect("unlink");
        fs.run(Op::Reap { ino }).expect("reap");
    };
    assert!(take_if_due(&mut fs, MONDAY));
    drop_file(&mut fs, "a", files[0]);
    drop_file(&mut fs, "b", files[1]);
    drop_file(&mut fs, "small", small);
    assert!(take_if_due(&mut fs, MONDAY + HOUR));
    drop_file(&mut fs, "c", files[2]);
    let held = |fs: &Fs| {
        let (mut stripes, mut inline) = (Vec::new(), Vec::new());
        let note = |after, data| {
            match (after, data) {
                (Some(after), auto_snapshots::OldData::Stripe(id, _)) => stripes.push((after, id.0)),
                (Some(after), auto_snapshots::OldData::Inline(bytes)) => inline.push((after, bytes)),
                (None, _) => {}
            }
            Ok(())
        };
        auto_snapshots::for_each_held(&fs.tables, note).expect("held");
        (stripes, inline)
    };
    assert_eq!(held(&fs), (vec![(1, 2)], vec![(1, 6)]), "the newest snapshot never yields");
    assert!(take_if_due(&mut fs, MONDAY + 2 * HOUR));
    assert_eq!(held(&fs), (vec![(1, 2), (2, 3)], vec![(1, 6)]));
    // Data that a manual snapshot references is not reclaimable.
    take(&mut fs, "own");
    assert_eq!(held(&fs), (vec![(1, 2), (2, 3)], vec![(1, 6)]), "it shows none of them");
    drop_file(&mut fs, "d", files[3]);
    assert_eq!(held(&fs).0, [(1, 2), (2, 3)]);
    assert!(auto_snapshots::newest_manual(&fs.tables).expect("one").is_some());
    let oldest = auto_snapshots::names(&fs.tables).expect("names").remove(0);
    fs.run(Op::DropSnapshot { name: oldest }).expect("dropped");
    assert_eq!(held(&fs), (vec![(0, 2), (1, 3)], vec![(0, 6)]), "the first two wait for their collection");
}

#[test]
fn automatic_snapshot_omits_and_frees_only_files_that_are_scratch_under_all_names() {
    let mut fs = Fs::new();
    rules(&mut fs, "hourly 9").expect("rules");
    let tmp = fs.create(ROOT, "tmp", FileKind::Dir);
    let [copy, typed] = ["copy", "typed"].map(|name| fs.create(tmp, name, FileKind::Dir));
    let attributes = [(tmp, DURABILITY, "scratch"), (copy, STANDBY, "1"), (typed, TYPE, "CACHE")];
    attributes
        .iter()
        .for_each(|(ino, name, value)| _ = fs.set_xattr(*ino, name, value.as_bytes()).expect("sets"));
    // More files than one scan reads, so that a listing must continue past a page of omitted names.
    (0..300).for_each(|number| _ = fs.create(tmp, &number.to_string(), FileKind::File));
    let places =
        [(tmp, "plain"), (tmp, "moved"), (tmp, "own"), (tmp, "linked"), (copy, "file"), (typed, "file")];
    let files = places.map(|(dir, name)| fs.create(dir, name, FileKind::File));
    for (id, ino) in (1..).map(StripeId).zip(files) {
        let stripes = vec![(id, Policy { class: Class::Scratch, ..Policy::default() }, 9)];
        fs.put(ino, stripes, vec![ExtentPut { off: 0, len: 9, stripe: id, at: 0 }], Vec::new())
            .expect("commit");
    }
    fs.set_xattr(files[2], DURABILITY, b"disk").expect("sets");
    fs.run(Op::Link { ino: files[3], parent: ROOT, name: "linked".into() }).expect("links");
    assert!(take_if_due(&mut fs, MONDAY));

    // Later changes of policy do not affect the snapshot.
    fs.rename((tmp, "moved"), (ROOT, "moved"), RenameMode::Replace).expect("renames");
    fs.set_xattr(tmp, DURABILITY, b"disk").expect("sets");
    files.iter().for_each(|&ino| _ = fs.run(Op::Punch { ino, off: 0, len: 9 }).expect("punches"));
    fs.run(Op::Prune { from: Vec::new(), max: 9999 }).expect("prunes");
    assert_eq!(fs.freed, [StripeId(1), StripeId(2)]);
    let view = SnapshotView::for_inode(&fs.tables, ROOT.in_view(1)).expect("a snapshot");
    let listed = read::list(&view, tmp, 0, 4).expect("lists").into_iter().map(|entry| entry.name);
    assert_eq!(Vec::from_iter(listed), ["copy", "typed", "own", "linked"].map(str::as_bytes));
    let found = places.map(|(dir, name)| read::lookup(&view, dir, name.as_bytes()).is_ok());
    assert_eq!(found, [false, false, true, true, true, true]);
    invariants::check(&fs.tables);
}
