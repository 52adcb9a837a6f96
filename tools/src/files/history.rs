//! `kos history`: lists the versions of a file in snapshots.

use crate::cli::{self, Exit, Failure, Outcome, print_line, shell_quote};
use crate::files::snapshot_paths::{VersionedPath, is_missing};
use crate::jobs::table;
use kos_types::{Ino, utc};
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

const HEAD: [&str; 4] = ["SNAPSHOT", "TAKEN", "CHANGED", "SIZE"];

pub(crate) fn run(args: &cli::History) -> Outcome {
    let past = VersionedPath::resolve(&args.path)?;
    let now = if_exists(&past.path, fs::symlink_metadata(&past.path))?;
    let mut rows = vec![HEAD.map(str::to_owned)];
    rows.extend(now.as_ref().map(|found| row("-".to_owned(), "now".to_owned(), found)));
    let mut newer = now;
    for snapshot in past.snapshots()? {
        let found = if_exists(&past.in_snapshot(&snapshot.name), past.find_in(&snapshot.name))?;
        if let Some(found) =
            found.as_ref().filter(|found| !newer.as_ref().is_some_and(|newer| is_same(newer, found)))
        {
            rows.push(row(shell_quote(&snapshot.name), time(snapshot.taken.0), found));
        }
        newer = found;
    }
    if rows.len() == 1 {
        return Err(past.in_no_snapshot());
    }
    print_line(table::render(&rows, None));
    Ok(Exit::Done)
}

fn if_exists(path: &Path, found: std::io::Result<Metadata>) -> Outcome<Option<Metadata>> {
    match found {
        Err(error) if is_missing(&error) => Ok(None),
        found => found.map(Some).map_err(|error| Failure::io("access", path, &error)),
    }
}

/// Returns whether two versions of a file are the same, judged by their stat results. Always returns false
/// for a directory, because its stat result does not show whether the files in it have changed.
fn is_same(one: &Metadata, other: &Metadata) -> bool {
    let what =
        |found: &Metadata| (Ino(found.ino()).in_view(0), found.ctime(), found.ctime_nsec(), found.size());
    !one.is_dir() && what(one) == what(other)
}

fn time(secs: i64) -> String {
    utc(secs) + "Z"
}

fn row(snapshot: String, taken: String, found: &Metadata) -> [String; 4] {
    let size = if found.is_dir() { "directory".to_owned() } else { found.size().to_string() };
    [snapshot, taken, time(found.mtime()), size]
}
