//! Situations that the random programs reach too rarely, or that would not hang them.

use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use kos_types::lease::LeasedCache as _;
use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Ino, lock};

use super::kernel::Release;
use super::{Cluster, DEADLINE, Mount, eventually};
use crate::leases::{WAITING_READ_AHEAD_MAX, page_bytes};
use crate::tests::Rng;

fn start(release: Release) -> (Cluster, Ino) {
    let cluster = Cluster::start(&[release; 2], 1, &mut Rng::seeded(1));
    let ino = cluster.files[0];
    (cluster, ino)
}

fn await_lock(mount: &Mount, ino: Ino, index: u64) {
    mount.kernel.wait(ino, "waiting for a request to lock its page", |file| file.page(index).lock);
}

/// The second mount holds the lease and does not answer, so the leader would have to wait for its session to expire.
#[test]
fn flush_does_not_wait_for_requests_that_need_the_lease_of_a_dead_mount() {
    for release in [Release::Old, Release::MapsDirect] {
        let (cluster, ino) = start(release);
        let [here, dead] = &cluster.mounts[..] else { unreachable!() };
        let file = here.open(ino, libc::O_RDWR);
        dead.open(ino, libc::O_RDWR).close().expect("close");
        dead.cut(&[]);
        thread::scope(|scope| {
            scope.spawn(|| file.load(0..8, 1).expect("a page fault"));
            scope.spawn(|| file.write(page_bytes(), b"x").expect("a write"));
            (0..=u64::from(release == Release::Old)).for_each(|index| await_lock(here, ino, index));
            let (cache, (flushed, flushes)) = (&here.cache, mpsc::channel());
            scope.spawn(move || {
                cache.flush_all();
                flushed.send(())
            });
            flushes.recv_timeout(DEADLINE / 2).expect("the flush ends");
            dead.fabric.fence();
        });
        file.close().expect("close");
        cluster.stop();
    }
}

#[test]
fn lease_is_not_returned_before_its_invalidation_has_succeeded() {
    let (cluster, ino) = start(Release::Old);
    let [here, there] = &cluster.mounts[..] else { unreachable!() };
    let reader = here.open(ino, libc::O_RDONLY);
    assert_eq!(reader.load(0..3, 1), Ok(vec![0; 3]));
    here.kernel.rejections.store(3, Ordering::SeqCst);
    there.open(ino, libc::O_WRONLY).write(0, b"new").expect("a write");
    assert_eq!(here.kernel.rejections.load(Ordering::SeqCst), 0);
    assert_eq!(reader.load(0..3, 1), Ok(b"new".to_vec()));
    cluster.stop();
}

/// The read needs an exclusive lease, which the mount cannot get before it has returned its shared one.
#[test]
fn shared_recall_passes_a_read_that_has_outlasted_the_last_writer() {
    let (cluster, ino) = start(Release::MapsDirect);
    let [here, there] = &cluster.mounts[..] else { unreachable!() };
    let (reader, writer) = (here.open(ino, libc::O_RDONLY), here.open(ino, libc::O_WRONLY));
    let other = there.open(ino, libc::O_WRONLY);
    reader.stat().and_then(|()| other.stat()).expect("both mounts share the lease");
    here.cut(&[]);
    thread::scope(|scope| {
        scope.spawn(|| other.write(0, b"new").expect("a write"));
        scope.spawn(|| reader.load(0..3, 1).expect("a page fault"));
        eventually("the read waits", || here.kernel.handler.fs.leases.locked_pages.has_waiting(ino));
        writer.close().expect("close");
        here.fabric.reconnect();
    });
    assert_eq!(reader.load(0..3, 1), Ok(b"new".to_vec()));
    cluster.stop();
}

/// The request is still in the kernel's queue when the cleanup reaches its page, and then waits for the next session.
#[test]
fn cleanup_after_a_fence_passes_a_page_whose_read_arrives_late() {
    let (cluster, ino) = start(Release::MapsDirect);
    let here = &cluster.mounts[0];
    let file = here.open(ino, libc::O_RDONLY);
    file.load(page_bytes()..page_bytes() + 8, 1).expect("a page fault");
    here.kernel.with_file(ino, |file| file.page(0).lock = Some("a read"));
    here.cut(&[]);
    here.fabric.fence();
    thread::scope(|scope| {
        scope.spawn(|| here.fabric.return_after_fence());
        thread::sleep(Duration::from_millis(200));
        file.request_pages(0..1);
    });
    assert!(here.kernel.with_file(ino, |file| file.page(1).data.is_none()), "the later page is gone");
    cluster.stop();
}

/// The page is up to date, so the write has not locked it, and programs could read it during the outage.
#[test]
fn expiry_drops_the_last_page_of_a_waiting_write() {
    let (cluster, ino) = start(Release::Old);
    let here = &cluster.mounts[0];
    let file = here.open(ino, libc::O_RDWR);
    here.cut(&[]);
    thread::scope(|scope| {
        scope.spawn(|| file.write(STRIPE_BYTES_MAX as u64, b"x").expect("a write"));
        eventually("the write waits", || here.kernel.handler.fs.leases.locked_pages.has_waiting(ino));
        here.kernel.with_file(ino, |file| {
            file.page(STRIPE_BYTES_MAX as u64 / page_bytes()).lock = None;
            file.page(STRIPE_BYTES_MAX as u64 / page_bytes()).data = Some(vec![0; page_bytes() as usize]);
        });
        here.cache.freeze();
        here.await_dropped_pages(ino);
        here.fabric.reconnect();
    });
    cluster.stop();
}

#[test]
fn waiting_read_ahead_leaves_background_requests_for_write_backs() {
    let (cluster, ino) = start(Release::Old);
    let here = &cluster.mounts[0];
    let file = here.open(ino, libc::O_RDONLY);
    here.cut(&[]);
    let read = |pages: std::ops::Range<u64>| {
        here.kernel
            .with_file(ino, |file| pages.clone().for_each(|index| file.page(index).lock = Some("a read")));
        file.request_pages(pages)
    };
    let reads: Vec<_> =
        (1..=WAITING_READ_AHEAD_MAX as u64 + 9).map(|nth| read(2 * nth..2 * nth + 2)).collect();
    let fault = read(0..1);
    here.fabric.reconnect();
    here.kernel
        .wait(ino, "reading", |file| file.pages.values().all(|page| page.lock.is_none()).then_some(()));
    assert_eq!(reads.iter().filter(|error| lock(error).is_some()).count(), 9);
    assert_eq!(*lock(&fault), None, "the failure of a single page would reach the program");
    cluster.stop();
}

#[test]
fn refused_read_ahead_of_a_large_folio_gives_the_program_no_error() {
    let (cluster, ino) = start(Release::LargeFolios);
    let here = &cluster.mounts[0];
    let file = here.open(ino, libc::O_RDONLY);
    here.cut(&[]);
    for index in 2..WAITING_READ_AHEAD_MAX as u64 + 2 {
        here.kernel.with_file(ino, |file| file.page(index).lock = Some("a read"));
        file.request_pages(index..index + 1);
    }
    thread::scope(|scope| {
        let load = scope.spawn(|| file.load(0..8, 2));
        thread::sleep(Duration::from_millis(200));
        here.fabric.reconnect();
        assert_eq!(load.join().expect("no panic"), Ok(vec![0; 8]));
    });
    cluster.stop();
}
