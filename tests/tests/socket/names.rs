//! Applies random namespace operations through two mounts, and compares the results with the same operations
//! on tmpfs.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, Rng, seed};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::second_mount::*;

const STEPS: usize = 700;

/// Returns a random path of up to three components, each `a`, `b` or `c`.
fn path(rng: &mut Rng) -> PathBuf {
    let depth = 1 + rng.below(3);
    (0..depth).map(|_| ["a", "b", "c"][rng.below(3) as usize]).collect()
}

/// Performs one namespace operation under `root`. The argument `what` selects the operation. Returns the
/// errno on failure.
fn change(root: &Path, (what, from, to): (u64, &Path, &Path), mode: u32) -> Result<(), Option<i32>> {
    let (from, to) = (root.join(from), root.join(to));
    let done = match what {
        0 | 1 => fs::create_dir(&from),
        2 | 3 => fs::OpenOptions::new().write(true).create_new(true).open(&from).map(drop),
        4 => fs::remove_file(&from),
        5 => fs::remove_dir(&from),
        6 | 7 => fs::rename(&from, &to),
        8 => fs::hard_link(&from, &to),
        9 => symlink("target", &from),
        _ => fs::set_permissions(&from, fs::Permissions::from_mode(mode)),
    };
    done.map_err(|e: io::Error| e.raw_os_error())
}

/// Returns the mode and link count, which must be the same on every filesystem.
fn stat_fields(path: &Path) -> Result<(u32, u64), Option<i32>> {
    let found = fs::symlink_metadata(path).map_err(|e| e.raw_os_error())?;
    // Ignore a symlink's permission bits, which depend on the filesystem.
    Ok((if found.is_symlink() { libc::S_IFLNK } else { found.mode() }, found.nlink()))
}

fn names(path: &Path) -> Result<Vec<String>, Option<i32>> {
    let entries = fs::read_dir(path).map_err(|e| e.raw_os_error())?;
    let mut names: Vec<String> =
        entries.map(|entry| entry.expect("entry").file_name().to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    Ok(names)
}

#[test]
fn names_of_two_mounts_equal_those_of_another_filesystem() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let model = TempDir::new_in("/dev/shm").expect("tmpfs");
    let sides = [daemon.mem().join("root"), second.mem().join("root")];
    fs::create_dir(&sides[0]).expect("mkdir");
    let seed = seed();
    let mut rng = Rng::new(seed);
    for step in 0..STEPS {
        let by = rng.below(2) as usize;
        let (what, from, to) = (rng.below(11), path(&mut rng), path(&mut rng));
        let mode = [0o700, 0o755, 0o1777][rng.below(3) as usize];
        let report =
            format!("KOS_SEED={seed} step {step} by {by}: {what} {} {}", from.display(), to.display());
        let expected = change(model.path(), (what, &from, &to), mode);
        assert_eq!(change(&sides[by], (what, &from, &to), mode), expected, "{report}");
        for (nth, side) in sides.iter().enumerate() {
            for path in [from.clone(), to.clone(), path(&mut rng), from.join("..")] {
                let (here, there) = (side.join(&path), model.path().join(&path));
                assert_eq!(stat_fields(&here), stat_fields(&there), "{report}: {} at {nth}", path.display());
                if rng.below(4) == 0 {
                    assert_eq!(names(&here), names(&there), "{report}: in {} at {nth}", path.display());
                }
            }
        }
        // The two mounts must also agree on timestamps.
        let times =
            |side: &PathBuf| fs::metadata(side.join("a")).ok().map(|m| (m.mtime_nsec(), m.ctime_nsec()));
        assert_eq!(times(&sides[0]), times(&sides[1]), "{report}");
    }
    second.umount(false);
    daemon.stop();
}

/// When two mounts race to create a directory, exactly one succeeds, so mkdir can serve as a lock.
#[test]
fn racing_mkdir_succeeds_on_exactly_one_mount() {
    const ROUNDS: usize = 100;
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let sides = [daemon.mem(), second.mem()];
    let made: Vec<usize> = thread::scope(|scope| {
        let run = |dir: &PathBuf| {
            let dir = dir.clone();
            scope.spawn(move || {
                (0..ROUNDS).filter(|nth| fs::create_dir(dir.join(nth.to_string())).is_ok()).count()
            })
        };
        let threads: Vec<_> = sides.iter().map(run).collect();
        threads.into_iter().map(|thread| thread.join().expect("thread")).collect()
    });
    assert_eq!(made.iter().sum::<usize>(), ROUNDS, "{made:?}");
    assert_eq!(names(&sides[0]), names(&sides[1]));
    second.umount(false);
    daemon.stop();
}

/// A mount answers lookups in an unchanged directory from its cache, even while the daemon is paused.
#[test]
fn cached_directory_needs_no_daemon() {
    let mut daemon = Daemon::start();
    let second = SecondMount::mount(&daemon);
    let dir = second.mem().join("one/two");
    fs::create_dir_all(&dir).expect("mkdir");
    let pid = Pid::from_raw(daemon.pid().cast_signed()).expect("a pid");
    // Pause the daemon only briefly, because the mount may use its cache only until its lease from the daemon
    // expires. Retry, because on a busy machine the lookups may not finish in that time.
    let known = (0..10).any(|_| {
        fs::metadata(&dir).expect("stat");
        assert_eq!(stat_fields(&dir.join("none")), Err(Some(libc::ENOENT)));
        kill_process(pid, Signal::STOP).expect("stop");
        let (sender, report) = mpsc::channel();
        let own = dir.clone();
        let asks = thread::spawn(move || {
            let found = fs::metadata(&own).is_ok() && fs::metadata(own.join("none")).is_err();
            // Ignore a send error, because the test may have stopped waiting.
            let _ = sender.send(found);
        });
        let found = report.recv_timeout(Duration::from_secs(1));
        kill_process(pid, Signal::CONT).expect("resume");
        asks.join().expect("thread");
        found == Ok(true)
    });
    assert!(known, "the daemon was asked each time");
    // A change through the other mount must invalidate the cache.
    fs::remove_dir(daemon.mem().join("one/two")).expect("rmdir");
    assert_eq!(stat_fields(&dir), Err(Some(libc::ENOENT)));
    second.umount(false);
    daemon.stop();
}
