//! Tests of newer FUSE features, which kosfs's own protocol implementation supports but the `fuser` backend
//! does not.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::{Duration, SystemTime};

use kos_types::lacks_linux;
use rustix::fs::{SeekFrom, copy_file_range, seek, sync, syncfs};

use super::live::LiveMount;
use crate::mount::LOOP_DEVICE_SINCE;

#[test]
fn statx_reports_birth_time() {
    if lacks_linux((6, 6)) {
        return;
    }
    let mut live = LiveMount::with_backend("dev");
    let before = SystemTime::now();
    fs::write(live.path("file"), b"bytes").expect("write");
    fs::create_dir(live.path("dir")).expect("mkdir");
    // Changing the other timestamps must not change the birth time.
    let file = File::options().write(true).open(live.path("file")).expect("open");
    let later = before + Duration::from_secs(1000);
    file.set_times(fs::FileTimes::new().set_modified(later).set_accessed(later)).expect("set");
    for name in ["file", "dir"] {
        let birth_time = fs::metadata(live.path(name)).expect("statx").created().expect("a birth time");
        // Allow some slack, because the kernel's clock for file timestamps lags by a tick.
        assert!(birth_time > before - Duration::from_secs(1) && birth_time < later, "{name}: {birth_time:?}");
    }
    drop(file);
    live.remount();
    assert!(fs::metadata(live.path("file")).expect("statx").created().expect("still") < later);
    assert!(live.shut_down());
}

#[test]
fn sync_and_syncfs_flush() {
    if lacks_linux(LOOP_DEVICE_SINCE) {
        return;
    }
    let mut live = LiveMount::with_backend("dev");
    let file = |live: &LiveMount, name| {
        fs::write(live.path(name), [1; 100_000]).expect("write");
        File::open(live.path(name)).expect("open")
    };
    syncfs(file(&live, "one")).expect("syncfs");
    assert_eq!(live.command("left"), "1 0", "a stripe");
    file(&live, "two");
    sync();
    assert_eq!(live.command("left"), "2 0", "a stripe of each");
    assert!(live.shut_down());
}

/// An `O_DSYNC` write must be flushed before it returns. The test checks one write that bypasses the page
/// cache, and one that goes through the cache.
#[test]
fn o_dsync_write_is_flushed_before_returning() {
    let mut live = LiveMount::with_backend("dev");
    for (at, reads) in [false, true].into_iter().enumerate() {
        let mut options = OpenOptions::new();
        let options = options.read(reads).write(true).create_new(true).custom_flags(libc::O_DSYNC);
        let mut file = options.open(live.path(&at.to_string())).expect("open");
        file.write_all(&[1; 100_000]).expect("write");
        assert_eq!(live.command("left"), format!("{} 0", at + 1), "a stripe of each");
    }
    assert!(live.shut_down());
}

/// copy_file_range(2) clones extents, so the mount does not limit the length of a copy.
#[test]
fn one_call_copies_more_than_four_gibibytes() {
    // Skip older kernels, on which a request copies at most 1 GiB.
    if lacks_linux((6, 18)) {
        return;
    }
    const LEN: u64 = 6 << 30;
    let mut live = LiveMount::with_backend("dev");
    let source = OpenOptions::new().read(true).write(true).create_new(true).open(live.path("source"));
    let source = source.expect("create");
    let target = File::create_new(live.path("target")).expect("create");
    for at in [0, 5 << 30, LEN - 5] {
        source.write_all_at(b"bytes", at).expect("write");
    }
    let mut copied = 0;
    let mut calls = 0;
    while copied < LEN {
        let (mut from, mut to) = (copied, copied);
        let len = copy_file_range(&source, Some(&mut from), &target, Some(&mut to), (LEN - copied) as usize);
        let len = len.expect("copy") as u64;
        assert!(len > 0);
        (copied, calls) = (copied + len, calls + 1);
    }
    // Copying 6 GiB takes four calls, because Linux itself limits each call to 2 GiB minus one page.
    assert!(calls <= 4, "{calls} calls");
    let target = File::open(live.path("target")).expect("open");
    assert_eq!(target.metadata().expect("stat").len(), LEN);
    for at in [0, 5 << 30, LEN - 5] {
        let mut bytes = [0; 5];
        target.read_exact_at(&mut bytes, at).expect("read");
        assert_eq!(&bytes, b"bytes", "{at}");
    }
    assert!(seek(&target, SeekFrom::Hole(0)).expect("holes") < 5 << 30);
    drop((source, target));
    assert!(live.shut_down());
}
