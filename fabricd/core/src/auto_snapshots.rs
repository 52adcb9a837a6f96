//! Automatic snapshots: when they are due, which are retained, and how much space deleting them would free.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use kos_types::units::digits;
use kos_types::{Error, Kind, ROOT, Reply, Result, Seq, StripeId, Time, utc};

use crate::record::{ExtentLocation, ExtentRecord, SnapshotRecord, Stripe, birth};
use crate::txn::Txn;
use crate::{MetadataRead, history, keys, read, snapshot_scratch};

/// The schedule that applies until an administrator sets one.
const DEFAULT_SCHEDULE: &str = "daily 2\n";
const DAY: i64 = 86_400;
const PERIODS: [(&str, i64); 3] = [("hourly", 3600), ("daily", DAY), ("weekly", 7 * DAY)];
/// The maximum number of automatic snapshots that a schedule may retain in total. There is only a fixed
/// number of snapshot IDs. This limit leaves about half of them for manual snapshots.
const RETAINED_MAX: usize = 500;
/// The time from a filesystem's creation to its first automatic snapshot. This applies only to the default
/// schedule.
const FIRST_SNAPSHOT_AGE_SECS: i64 = 3600;
/// The maximum number of shared stripes whose references are counted at once while measuring the space that snapshots
/// use. Further shared stripes are left out of the result.
const SHARED_STRIPES_MAX: usize = 1 << 20;

/// One line of the snapshot schedule. `secs` is the interval between snapshots: an hour, a day or a week.
/// `keep` is the number of snapshots to retain.
#[derive(Debug, Clone, Copy)]
struct RetentionRule {
    secs: i64,
    keep: usize,
}

impl RetentionRule {
    /// Returns the number of the period that contains the given time. A period is an hour, a day or a week,
    /// depending on this rule's interval.
    const fn period(self, at: Time) -> i64 {
        // The Unix epoch was a Thursday. Shift by three days so that weeks start on Monday.
        (at.secs + 3 * DAY).div_euclid(self.secs)
    }
}

fn parse(text: &str) -> Result<Vec<RetentionRule>> {
    let mut rules: Vec<RetentionRule> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let refused = |why: &str| Error::new(Kind::Invalid, format!("line {number}: {line:?}: {why}"));
        let mut words = line.split('#').next().unwrap_or_default().split_ascii_whitespace();
        let Some(name) = words.next() else { continue };
        let secs = PERIODS.iter().find(|(known, _)| *known == name).map(|(_, secs)| *secs);
        let keep = words.next().and_then(digits).and_then(|keep| usize::try_from(keep).ok());
        let (Some(secs), Some(keep @ 1..), None) = (secs, keep, words.next()) else {
            return Err(refused(
                "expected hourly, daily or weekly and the number of snapshots to keep, such as daily 14",
            ));
        };
        if rules.iter().any(|rule| rule.secs == secs) {
            return Err(refused("this interval is listed twice"));
        }
        rules.push(RetentionRule { secs, keep });
        if rules.iter().fold(0_usize, |sum, rule| sum.saturating_add(rule.keep)) > RETAINED_MAX {
            return Err(refused(&format!("the rules keep more than {RETAINED_MAX} snapshots in total")));
        }
    }
    Ok(rules)
}

/// Returns the text of the current snapshot schedule.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn rules<T: MetadataRead>(tables: &T) -> Result<String> {
    let stored = tables.get(keys::SNAPSHOT_RULES)?;
    Ok(stored
        .map_or_else(|| DEFAULT_SCHEDULE.to_string(), |text| String::from_utf8_lossy(&text).into_owned()))
}

pub(crate) fn check_rules(text: &str) -> Result<()> {
    parse(text).map(drop)
}

pub(crate) fn set_rules<T: MetadataRead>(txn: &mut Txn<'_, T>, text: &str) -> Result<()> {
    parse(text)?;
    txn.tables.put(keys::SNAPSHOT_RULES.to_vec(), text.as_bytes().to_vec());
    Ok(())
}

/// Returns all snapshots as `[automatic, manual]`, each list oldest first.
pub(crate) fn all<T: MetadataRead>(tables: &T) -> Result<[Vec<SnapshotRecord>; 2]> {
    let marks = tables.get(keys::AUTO_SNAPSHOTS)?.unwrap_or_default();
    // `marks` lists the sequence numbers of the automatic snapshots. The list can include deleted snapshots,
    // because older kosfs versions do not update it. That is harmless: sequence numbers are never reused, so
    // a stale entry cannot match a new snapshot. A list of snapshot IDs would be unsafe, because those IDs
    // are reused.
    let marks: BTreeSet<u64> = marks.as_chunks::<8>().0.iter().map(|seq| u64::from_le_bytes(*seq)).collect();
    let mut found: Vec<_> = history::records(tables)?.into_iter().map(|(_, record)| record).collect();
    found.sort_unstable_by_key(|record| record.seq);
    let (automatic, manual) = found.into_iter().partition(|record| marks.contains(&record.seq.0));
    Ok([automatic, manual])
}

/// Returns the sequence number of the newest manual snapshot.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn newest_manual<T: MetadataRead>(tables: &T) -> Result<Option<Seq>> {
    let [_, manual] = all(tables)?;
    Ok(manual.last().map(|record| record.seq))
}

/// Returns the names of the automatic snapshots, oldest first.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn names<T: MetadataRead>(tables: &T) -> Result<Vec<Vec<u8>>> {
    let [automatic, _] = all(tables)?;
    Ok(automatic.into_iter().map(|record| record.name).collect())
}

/// Returns true if an automatic snapshot is due. Only the schedule's shortest interval matters. For example,
/// with a daily interval, a snapshot is due if none has been taken today.
///
/// `since` is the time elapsed since the last snapshot, measured on the monotonic clock. If it is less than
/// half the interval, no snapshot is due. Changes to the wall clock therefore cannot cause a burst of
/// snapshots. Pass `None` if the elapsed time is unknown.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn is_due<T: MetadataRead>(tables: &T, now: Time, since: Option<Duration>) -> Result<bool> {
    let rules = parse(&rules(tables)?)?;
    let Some(finest) = rules.iter().min_by_key(|rule| rule.secs) else { return Ok(false) };
    if since.is_some_and(|since| since.as_secs() < finest.secs.cast_unsigned() / 2) {
        return Ok(false);
    }
    let [automatic, _] = all(tables)?;
    // Ignore snapshots dated in the future, which were taken while the clock was wrong.
    match automatic.iter().map(|record| record.taken).filter(|taken| *taken <= now).max() {
        Some(last) => Ok(finest.period(last) != finest.period(now)),
        None if tables.get(keys::SNAPSHOT_RULES)?.is_some() => Ok(true),
        None => {
            Ok(read::inode(tables, ROOT)?.attr.btime.secs.saturating_add(FIRST_SNAPSHOT_AGE_SECS) <= now.secs)
        }
    }
}

/// Returns the snapshots that at least one rule retains. For example, the rule `daily 2` finds the two most
/// recent days that have snapshots, and retains the newest snapshot of each day. `automatic` must be sorted
/// oldest first.
fn retained(rules: &[RetentionRule], automatic: &[SnapshotRecord]) -> BTreeSet<Seq> {
    let mut kept = BTreeSet::new();
    for rule in rules {
        let mut newest: Vec<_> = automatic.iter().rev().collect();
        newest.dedup_by_key(|record| rule.period(record.taken));
        kept.extend(newest.iter().take(rule.keep).map(|record| record.seq));
    }
    kept
}

/// If an automatic snapshot is due, takes it and deletes the older ones that the schedule no longer retains.
pub(crate) fn take_due<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<Reply> {
    if !is_due(&txn.tables, txn.now, None)? {
        return Ok(Reply::Done);
    }
    let rules = parse(&rules(&txn.tables)?)?;
    let [mut automatic, manual] = all(&txn.tables)?;
    let minute = utc(txn.now.secs).replace('T', "-").replace(':', "");
    let base = format!("auto-{}", &minute[..minute.len() - 2]);
    let is_taken =
        |name: &String| automatic.iter().chain(&manual).any(|record| record.name == name.as_bytes());
    let others = (2..).map(|nth: u32| format!("{base}-{nth}"));
    let name = core::iter::once(base.clone()).chain(others).find(|name| !is_taken(name)).unwrap_or(base);
    let taken = history::take(txn, name.as_bytes())?;
    automatic.push(SnapshotRecord { seq: txn.seq(), taken: txn.now, name: taken.name.clone() });
    let kept = retained(&rules, &automatic);
    for record in automatic.iter().filter(|record| !kept.contains(&record.seq)) {
        history::discard(txn, &record.name)?;
    }
    let mut without_scratch = snapshot_scratch::omitting(&txn.tables)?;
    without_scratch.insert(txn.seq());
    without_scratch.retain(|seq| kept.contains(seq));
    for (key, list) in [(keys::AUTO_SNAPSHOTS, kept), (keys::SNAPSHOTS_WITHOUT_SCRATCH, without_scratch)] {
        txn.tables.put(key.to_vec(), list.iter().flat_map(|seq| seq.0.to_le_bytes()).collect());
    }
    Ok(Reply::Snapshot(taken))
}

/// Data that only the old extents of snapshots refer to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldData {
    /// This many bytes of file contents that are stored in the metadata.
    Inline(u64),
    Stripe(StripeId, Stripe),
}

/// Calls `visit` for the data that only snapshots hold. Its first argument is the number of automatic snapshots, oldest
/// first, that must be deleted to free the data. That is `None` if a snapshot that never yields to a write holds the
/// data: a manual snapshot, or the newest automatic one.
///
/// # Errors
/// `Io` if the metadata cannot be read, or an error of `visit`.
pub fn for_each_held<T: MetadataRead>(
    tables: &T,
    visit: impl FnMut(Option<usize>, OldData) -> Result<()>,
) -> Result<()> {
    let [mut automatic, mut protected] = all(tables)?;
    protected.extend(automatic.pop());
    if protected.is_empty() {
        return Ok(());
    }
    let deletions_needed = |lifetime: Range<Seq>| {
        let shows = |record: &SnapshotRecord| lifetime.contains(&record.seq);
        (!protected.iter().any(shows)).then(|| automatic.iter().rposition(shows).map_or(0, |at| at + 1))
    };
    for_each_old_data(tables, deletions_needed, |one, other| Some(one?.max(other?)), visit)
}

/// Calls `visit` for the data that no live file refers to, but overwritten or deleted extents still do.
///
/// `classify` receives the sequence numbers during which such an extent was part of its file. `visit` receives its
/// result, which `merge` combines if several extents share a stripe.
pub(crate) fn for_each_old_data<T: MetadataRead, C: Copy>(
    tables: &T,
    classify: impl Fn(Range<Seq>) -> C,
    merge: impl Fn(C, C) -> C,
    mut visit: impl FnMut(C, OldData) -> Result<()>,
) -> Result<()> {
    // The stripes of which only some references have been seen.
    let mut shared = BTreeMap::<StripeId, (u32, C)>::new();
    for record in read::records(tables, &[keys::HISTORY, keys::EXTENTS].concat()) {
        let (key, value) = record?;
        let own = classify(birth(&value)?..keys::death(&key));
        match ExtentRecord::decode(&value)?.location {
            ExtentLocation::Inline(bytes) => visit(own, OldData::Inline(bytes.len() as u64))?,
            ExtentLocation::Stripe(id, _) => {
                let Some(stripe) = read::stripe(tables, id)? else { continue };
                let (refs, class) =
                    shared.remove(&id).map_or((1, own), |(refs, known)| (refs + 1, merge(known, own)));
                if refs == stripe.refs {
                    visit(class, OldData::Stripe(id, stripe))?;
                } else if shared.len() < SHARED_STRIPES_MAX {
                    shared.insert(id, (refs, class));
                }
            }
        }
    }
    Ok(())
}
