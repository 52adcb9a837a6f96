//! Tests with a slow or failing `Fabric`. Requests must fail with the right error, and no data may be lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_types::fabric::Files as _;
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Fabric as _, Kind, Op, ROOT, Result, SetAttr, SetSize};

use super::{ModelFabric, Rng, create, pin_in_ram, read, unmounted};
use crate::fs::Fs;
use crate::kernel_cache::no_passthrough;

/// Creates a filesystem whose requests time out after `millis` milliseconds.
fn with_timeout(millis: u64) -> (Arc<ModelFabric>, Fs<ModelFabric>) {
    let model = Arc::<ModelFabric>::default();
    (Arc::clone(&model), Fs::with_timeout(model, Vec::new(), super::arena(), Duration::from_millis(millis)))
}

/// Removes the injected delay and restores the normal timeout, so that a busy host cannot fail the later requests.
fn end_slowness(model: &ModelFabric, fs: &mut Fs<ModelFabric>) {
    model.delay_millis.store(0, Ordering::Relaxed);
    Arc::get_mut(&mut fs.files).expect("no thread uses the files").set_timeout(crate::file::REQUEST_TIMEOUT);
}

fn kind<T: std::fmt::Debug>(result: Result<T>) -> Kind {
    result.expect_err("refused").kind()
}

#[test]
fn slow_flush_times_out_and_succeeds_on_retry() {
    let (model, mut fs) = with_timeout(2000);
    let file = create(&fs, "a");
    // Use more stripes than a flush writes in parallel.
    let bytes =
        Rng::seeded(1).bytes((kos_types::sizing::Sizing::local().flush_threads + 1) * STRIPE_BYTES_MAX);
    fs.write(file, Some(0), &bytes, false).expect("write");
    let (handle, _) =
        fs.open(file, (libc::O_RDWR, kos_types::Consistency::Strong), &no_passthrough).expect("open");
    model.delay_millis.store(1100, Ordering::Relaxed);
    assert_eq!(kind(fs.fsync(file, handle)), Kind::TimedOut);
    fs.close_descriptor(file, handle, (0, 0)).expect("fsync reported the error");
    assert!(read(&fs, file, 0, bytes.len()).expect("read") == bytes);
    end_slowness(&model, &mut fs);
    fs.fsync(file, handle).expect("fsync");
    assert!(read(&fs, file, 0, bytes.len()).expect("read") == bytes);
    assert_eq!(model.reserved.load(Ordering::Relaxed), 0);
}

#[test]
fn flush_is_repeated_through_leader_changes_until_its_deadline() {
    let (model, mut fs) = with_timeout(500);
    let (file, bytes) = (create(&fs, "a"), Rng::seeded(1).bytes(1 << 20));
    fs.write(file, Some(0), &bytes, false).expect("write");
    model.stale_commits.store(u64::MAX, Ordering::Relaxed);
    assert_eq!(kind(fs.files.flush(file)), Kind::TimedOut);
    end_slowness(&model, &mut fs);
    model.stale_commits.store(5, Ordering::Relaxed);
    fs.files.flush(file).expect("the sixth leader stays");
    assert_eq!(model.attr(file).expect("attr").size, 1 << 20);
    assert!(read(&fs, file, 0, bytes.len()).expect("read") == bytes);
}

#[test]
fn waiting_for_concurrent_flush_times_out() {
    let (model, fs) = with_timeout(1000);
    let file = create(&fs, "a");
    fs.write(file, Some(0), b"bytes", false).expect("write");
    model.delay_millis.store(60_000, Ordering::Relaxed);
    thread::scope(|scope| {
        let slow = scope.spawn(|| fs.files.flush(file));
        // Wait until the flush is stuck in the injected delay. It holds the file's flush lock at that point.
        while model.waiting.load(Ordering::Relaxed) == 0 {
            assert!(!slow.is_finished(), "it writes a stripe");
            thread::yield_now();
        }
        let set = SetAttr { size: Some(SetSize { size: 1 }), ..SetAttr::default() };
        assert_eq!(kind(fs.set_attr(file, set)), Kind::TimedOut);
        assert_eq!(kind(fs.allocate(file, 0, 1, crate::fs::Allocate::Punch, 0)), Kind::TimedOut);
        assert_eq!(kind(fs.files.flush(file)), Kind::TimedOut);
        assert_eq!(read(&fs, file, 0, 9).expect("its bytes are in memory"), b"bytes");
        assert!(!slow.is_finished(), "all of this was while it was flushed");
        // The stalled flush must not resurrect a file that is deleted in the meantime.
        fs.unlink((ROOT, b"a")).expect("unlink");
        fs.forget(file, 1);
        fs.files.reap();
        model.delay_millis.store(0, Ordering::Relaxed);
        slow.join().expect("joins").expect("the data of a deleted file is discarded");
        assert_eq!(kind(model.attr(file)), Kind::Stale);
    });
    fs.flush_all(None).expect("nothing is left to flush");
    assert_eq!((model.orphans().len(), model.reserved.load(Ordering::Relaxed)), (0, 0));
}

#[test]
fn read_of_many_slow_stripes_times_out() {
    let (model, mut fs) = with_timeout(1000);
    let file = create(&fs, "a");
    pin_in_ram(&fs, file);
    for at in 0..20 {
        fs.write(file, Some(at * 5000), &[1; 4000], false).expect("write");
        fs.files.flush(file).expect("flush");
    }
    model.delay_millis.store(80, Ordering::Relaxed);
    assert_eq!(kind(read(&fs, file, 0, 100_000)), Kind::TimedOut);
    end_slowness(&model, &mut fs);
    assert_eq!(read(&fs, file, 0, 100_000).expect("read").len(), 99_000);
}

#[test]
fn slow_read_is_not_starved_by_flushes() {
    let (model, fs) = with_timeout(60_000);
    let file = create(&fs, "a");
    pin_in_ram(&fs, file);
    // Spread the data over two stripes, so that every read overlaps a concurrent flush. In this test, reading
    // a single stripe already takes as long as a flush.
    for at in [0, 5000] {
        fs.write(file, Some(at), &[1; 5000], false).expect("write");
        fs.files.flush(file).expect("flush");
    }
    model.delay_millis.store(5, Ordering::Relaxed);
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let flusher = scope.spawn(|| {
            while !ended.load(Ordering::SeqCst) {
                fs.write(file, Some(20_000), &[2; 100], false).expect("write");
                fs.files.flush(file).expect("flush");
            }
        });
        let read: Vec<_> = (0..20).map(|_| read(&fs, file, 0, 10_000)).collect();
        ended.store(true, Ordering::SeqCst);
        flusher.join().expect("no panic");
        read.into_iter().for_each(|read| assert!(read.expect("it ends") == [1; 10_000]));
    });
}

/// A program that keeps retrying a failed write must not exhaust the mount's memory.
#[test]
fn a_write_that_fails_has_buffered_nothing() {
    let (model, mut fs) = with_timeout(2000);
    let file = create(&fs, "a");
    let part = Rng::seeded(2).bytes(1 << 20);
    let (mut written, mut failed) = (0, 0);
    while failed < 2 {
        match fs.write(file, Some(written), &part, false) {
            Ok(_) => written += part.len() as u64,
            Err(e) => {
                assert_eq!(e.kind(), Kind::TimedOut);
                failed += 1;
            }
        }
        model.delay_millis.store(1100, Ordering::Relaxed);
        assert!(written < 100 << 20, "writers are held back");
    }
    assert_eq!(model.reserved.load(Ordering::Relaxed), written.cast_signed());
    end_slowness(&model, &mut fs);
    fs.flush_all(None).expect("flush");
    assert_eq!(fs.attr(file).expect("attributes").size, written);
    assert!(read(&fs, file, written - part.len() as u64, part.len()).expect("read") == part);
}

/// A refused commit must not affect the other files of the same flush. Such files share a stripe, and
/// normally the first file's commit adds that stripe to the metadata. The other commits must succeed even if
/// that first commit is refused.
#[test]
fn a_refused_commit_fails_its_own_file_only() {
    let (model, fs) = unmounted();
    let files = ["a", "b", "c"].map(|name| create(&fs, name));
    for file in files {
        fs.write(file, Some(0), &file.0.to_le_bytes().repeat(1000), false).expect("write");
    }
    let handles = files.map(|file| {
        fs.open(file, (libc::O_RDWR, kos_types::Consistency::Strong), &no_passthrough).expect("open").0
    });
    model.refused_ino.store(files[0].0, Ordering::Relaxed);
    assert_eq!(kind(fs.flush_all(None)), Kind::QuotaExceeded);
    assert_eq!(kind(fs.close_descriptor(files[0], handles[0], (0, 0))), Kind::QuotaExceeded);
    assert_eq!(
        kind(fs.close_descriptor(files[0], handles[0], (0, 0))),
        Kind::QuotaExceeded,
        "close does not clear the error"
    );
    fs.close_descriptor(files[1], handles[1], (0, 0)).expect("not its error");
    fs.close_descriptor(files[2], handles[2], (0, 0)).expect("not its error");
    model.refused_ino.store(0, Ordering::Relaxed);
    fs.flush_all(None).expect("flush");
    assert_eq!(kind(fs.fsync(files[0], handles[0])), Kind::QuotaExceeded);
    fs.close_descriptor(files[0], handles[0], (0, 0)).expect("fsync reported the error");
    fs.fsync(files[0], handles[0]).expect("the error is reported once");
    for file in files {
        assert_eq!(read(&fs, file, 0, 8).expect("read"), file.0.to_le_bytes());
    }
}

#[test]
fn buffer_of_an_open_file_that_the_leader_deleted_is_reported_as_lost() {
    let (model, fs) = unmounted();
    let [open, closed] = ["open", "closed"].map(|name| create(&fs, name));
    let (handle, _) =
        fs.open(open, (libc::O_RDWR, kos_types::Consistency::Strong), &no_passthrough).expect("open");
    for (ino, name) in [(open, "open"), (closed, "closed")] {
        fs.write(ino, Some(0), b"bytes", false).expect("write");
        model.propose(Op::Unlink { parent: ROOT, name: name.into() }).expect("unlink");
        model.propose(Op::Reap { ino }).expect("reap");
    }
    assert_eq!(kind(fs.files.flush_all(None)), Kind::Io);
    assert_eq!([open, closed].map(|ino| kos_types::lock(&fs.files.losses).is_unsynced(ino)), [true, false]);
    assert_eq!(kind(fs.close_descriptor(open, handle, (0, 0))), Kind::Io);
    assert_eq!(kind(fs.fsync(open, handle)), Kind::Io);
    assert_eq!(model.reserved.load(Ordering::Relaxed), 0);
}
