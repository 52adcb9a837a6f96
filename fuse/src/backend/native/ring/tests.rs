//! Tests the io_uring transport on real mounts. The module `files` is a minimal filesystem. The module
//! `mounted` mounts it, and issues system calls from chosen CPUs. Each CPU has its own queue, so a test can
//! control which queue receives a request.

mod files;
mod mounted;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use self::files::{Special, TestFiles};
use self::mounted::{DEADLINE, RingMount, processors, run_on_cpu, uring_available, wait_for};
use super::{Ring, RingConfig, count_cpus};

const PAYLOAD_BYTES: usize = 1 << 20;
const SHAPE: RingConfig = RingConfig { payload_bytes: PAYLOAD_BYTES, depth: 4, entries_max: 512 };

/// Returns test data that differs for each seed.
fn pattern(seed: usize, len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 31 + at / 4096 + seed * 7) as u8).collect()
}

#[test]
fn lists_of_processors_are_counted() {
    assert_eq!(count_cpus("0-3\n"), Some(4));
    assert_eq!(count_cpus("0"), Some(1));
    assert_eq!(count_cpus("0,2-3,8-15"), Some(11));
    assert_eq!(count_cpus(""), None);
    assert_eq!(count_cpus("3-1"), None);
}

#[test]
fn written_data_reads_back() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::ring(SHAPE);
    for processor in processors() {
        let path = mounted.path("f0");
        let run = run_on_cpu(processor, move || {
            let file = File::options().read(true).write(true).open(&path)?;
            for (seed, len) in [(1, 4096), (2, PAYLOAD_BYTES), (3, 100), (4, 3 * PAYLOAD_BYTES / 2)] {
                let data = pattern(seed, len);
                file.write_all_at(&data, 5)?;
                assert_eq!(fs::metadata(&path)?.len(), 5 + len as u64);
                let mut back = vec![0xa5; len];
                file.read_exact_at(&mut back, 5)?;
                assert!(back == data, "{len} bytes from processor {processor}");
                assert_eq!(file.read_at(&mut back, 5 + len as u64)?, 0);
                file.set_len(0)?;
            }
            io::Result::Ok(())
        });
        run.recv_timeout(DEADLINE).expect("in time").expect("reads and writes");
    }
    assert!(mounted.files.by_ring() > 0, "nothing came by the ring");
    assert_eq!(
        fs::metadata(mounted.path("none")).map_err(|e| e.raw_os_error()).err(),
        Some(Some(libc::ENOENT))
    );
    mounted.end();
}

#[test]
fn attributes_have_payloads_both_ways() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::ring(SHAPE);
    let path = mounted.path("f1");
    let run = run_on_cpu(processors()[0], move || {
        // Test both reply methods, `RingReply::owned` and `RingReply::fill`, on a request that has a payload.
        // Each method sends a short and a long reply.
        for (name, len) in
            [("user.owned", 300), ("user.fill", 300), ("user.owned", 60_000), ("user.fill", 60_000)]
        {
            let value = pattern(len, len);
            rustix::fs::setxattr(&path, name, &value, rustix::fs::XattrFlags::empty())?;
            let mut back = vec![0; 65_536];
            let read = rustix::fs::getxattr(&path, name, &mut back)?;
            assert!(back[..read] == value, "{name}");
            assert_eq!(rustix::fs::getxattr_query(&path, name)?, len);
        }
        assert_eq!(rustix::fs::getxattr(&path, "user.no", &mut zeroed(8)), Err(rustix::io::Errno::NODATA));
        io::Result::Ok(())
    });
    run.recv_timeout(DEADLINE).expect("in time").expect("attributes");
    mounted.end();
}

fn zeroed(len: usize) -> Vec<u8> {
    vec![0; len]
}

#[test]
fn an_unanswered_request_is_an_error() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::ring(SHAPE);
    for name in ["panics", "drops", "overfills", "panics-filling"] {
        let path = mounted.path(name);
        let run = run_on_cpu(processors()[0], move || fs::read(path).map_err(|e| e.raw_os_error()));
        assert_eq!(run.recv_timeout(DEADLINE).expect("in time"), Err(Some(libc::EIO)), "{name}");
    }
    // After the handler failures above, the same queue must still serve requests.
    let path = mounted.path("f0");
    run_on_cpu(processors()[0], move || fs::write(path, b"on"))
        .recv_timeout(DEADLINE)
        .expect("in time")
        .expect("write");
    mounted.end();
}

/// A queue must keep serving while many requests wait for their replies. The test leaves so many requests
/// unanswered on one CPU that they exceed the queue's initial size.
#[test]
fn parked_requests_do_not_block_others() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::ring(SHAPE);
    let processor = processors()[0];
    for round in 0..2 {
        let waiting = (0..40).map(|i| {
            let path = mounted.path("waits");
            run_on_cpu(processor, move || {
                let file = File::options().read(true).write(true).open(path)?;
                if i % 2 == 0 {
                    let mut back = vec![0; 4096];
                    file.read_exact_at(&mut back, i * 4096).map(|()| back)
                } else {
                    file.write_all_at(&vec![7; 256 << 10], 0).map(|()| Vec::new())
                }
            })
        });
        let waiting: Vec<_> = waiting.collect();
        wait_for("all are kept", || mounted.files.parked() == 40);

        let path = mounted.path("f2");
        let run = run_on_cpu(processor, move || {
            for seed in 0..20 {
                let data = pattern(seed, PAYLOAD_BYTES);
                fs::write(&path, &data)?;
                assert!(fs::read(&path)? == data);
            }
            io::Result::Ok(())
        });
        run.recv_timeout(DEADLINE).expect("in time").expect("others are served");

        assert_eq!(mounted.files.parked(), 40);
        mounted.files.answer_parked();
        for (i, waiting) in waiting.into_iter().enumerate() {
            let read = waiting.recv_timeout(DEADLINE).expect("in time").expect("answered");
            assert!(i % 2 == 1 || read == vec![i as u8; 4096], "read {i}");
        }
        if round == 0 {
            // Stay idle long enough for the queue to release the memory of the added entries.
            thread::sleep(Duration::from_millis(1500));
        }
    }
    mounted.end();
}

/// No reply may be lost if another thread posts it just as the queue's thread goes to sleep.
#[test]
fn cross_thread_replies_are_not_lost() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::ring(SHAPE);
    let processors = processors();
    let readers = (0..2 * processors.len()).map(|i| {
        let path = mounted.path("later");
        run_on_cpu(processors[i % processors.len()], move || {
            let file = File::open(path)?;
            for at in 0..1000 {
                let mut back = [0; 16];
                file.read_exact_at(&mut back, at * 4096)?;
                assert_eq!(back, [at as u8; 16]);
            }
            io::Result::Ok(())
        })
    });
    for reader in readers.collect::<Vec<_>>() {
        reader.recv_timeout(DEADLINE).expect("in time").expect("reads");
    }
    mounted.end();
}

#[test]
fn unmount_aborts_parked_requests() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::ring(SHAPE);
    let waiting: Vec<_> = (0..10)
        .map(|i| {
            let path = mounted.path("waits");
            run_on_cpu(processors()[i % processors().len()], move || {
                fs::read(path).map_err(|e| e.raw_os_error())
            })
        })
        .collect();
    wait_for("all are kept", || mounted.files.parked() == 10);
    let files = Arc::clone(&mounted.files);
    mounted.end();
    for waiting in waiting {
        assert_eq!(waiting.recv_timeout(DEADLINE).expect("in time"), Err(Some(libc::ECONNABORTED)));
    }
    // Replying must be safe after the queues and their threads are gone.
    assert_eq!(files.parked(), 10);
    files.answer_parked();
}

/// A full queue tells the handler that it must reply immediately. Shutdown must work even if the handler
/// ignores that and leaves requests unanswered.
#[test]
fn full_queue_refuses_parking_and_shuts_down() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::ring(RingConfig { depth: 2, entries_max: 4, ..SHAPE });
    let read = |name: &str, processor| {
        let path = mounted.path(name);
        run_on_cpu(processor, move || fs::read(path).map_err(|e| e.raw_os_error()))
    };
    let processor = processors()[0];
    let polite: Vec<_> = (0..6).map(|_| read("waits", processor)).collect();
    wait_for("two are kept, and four are refused", || {
        mounted.files.parked() == 2 && mounted.files.refused() == 4
    });
    read("f0", processor).recv_timeout(DEADLINE).expect("in time").expect("another is served");

    let hogs: Vec<_> = (0..6).flat_map(|_| processors()).map(|processor| read("hogs", processor)).collect();
    // Expect four unanswered requests per CPU, one for each queue entry. This total includes the two earlier
    // requests on the first CPU.
    let kept = processors().len() * 4;
    wait_for("all entries are taken", || mounted.files.parked() == kept);
    mounted.end();
    for waiting in polite.into_iter().chain(hogs) {
        let error = waiting.recv_timeout(DEADLINE).expect("in time").expect_err("no answer");
        // Accept several errors, because some threads had not opened their file yet when the mount ended.
        let expected = [libc::EAGAIN, libc::ECONNABORTED, libc::ENOTCONN, libc::ENOENT].map(Some);
        assert!(expected.contains(&error), "{error:?}");
    }
}

#[test]
fn rejected_registration_falls_back_to_device() {
    if !uring_available() {
        return;
    }
    let small = RingConfig { payload_bytes: 8192, ..SHAPE };
    let mounted = RingMount::new(small, |prepared| prepared);
    let refused = mounted.refused.as_ref().expect("a payload too small");
    assert!(refused.usable, "{refused:?}");
    assert_eq!(refused.error.raw_os_error(), Some(libc::EINVAL));
    served_by_device(mounted);
}

/// The last queue fails while all other queues register successfully.
#[test]
fn one_failed_queue_falls_back_to_device() {
    if !uring_available() {
        return;
    }
    let mounted = RingMount::new(SHAPE, |mut prepared| {
        let last = prepared.queues.last_mut().expect("a processor");
        last.commands = mpsc::channel().0;
        prepared
    });
    let refused = mounted.refused.as_ref().expect("a queue without a thread");
    assert!(refused.usable, "{refused:?}");
    served_by_device(mounted);
}

fn served_by_device(mounted: RingMount) {
    for processor in processors() {
        let path = mounted.path("f0");
        let run = run_on_cpu(processor, move || {
            let data = pattern(1, 100_000);
            fs::write(&path, &data)?;
            fs::read(&path).map(|back| back == data)
        });
        assert!(run.recv_timeout(DEADLINE).expect("in time").expect("reads and writes"));
    }
    assert_eq!(mounted.files.by_ring(), 0);
    mounted.end();
}

#[test]
fn prepared_ring_can_be_dropped() {
    let files = Arc::new(TestFiles::new());
    drop(Ring::prepare(SHAPE, &files).expect("rings"));
    assert_eq!(Special::of("waits"), Some(Special::Waits));
}
