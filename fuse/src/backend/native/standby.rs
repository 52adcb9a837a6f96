//! Lets one thread serve all requests of a sequential program.
//!
//! For each request, the kernel wakes the thread that has been reading /dev/fuse longest, even if another thread is
//! awake and about to read. Surplus threads therefore wait here instead. The device is watched for them only while no
//! thread is reading, so a blocked request still holds up no other request.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Mutex;

use kos_types::lock;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::retry_on_intr;

#[derive(Default)]
struct Threads {
    reading: usize,
    waiting: usize,
    is_watched: bool,
}

/// All methods must get the same descriptor of the device.
pub(super) struct Standby {
    epoll: OwnedFd,
    threads: Mutex<Threads>,
}

impl Standby {
    pub(super) fn new(device: impl AsFd) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, device, EventData::new_u64(0), EventFlags::ONESHOT)?;
        Ok(Self { epoll, threads: Mutex::default() })
    }

    /// Runs `read`, which takes the next request. If `one_suffices` and another thread is reading, first waits until a
    /// request finds no reader.
    pub(super) fn read<T>(
        &self,
        device: impl AsFd,
        one_suffices: bool,
        read: impl FnOnce() -> T,
    ) -> io::Result<T> {
        let mut threads = lock(&self.threads);
        while one_suffices && threads.reading > 0 {
            threads.waiting += 1;
            drop(threads);
            let woken =
                retry_on_intr(|| epoll::wait(&self.epoll, &mut [MaybeUninit::uninit()], None).map(drop));
            threads = lock(&self.threads);
            threads.waiting -= 1;
            woken?;
        }
        threads.reading += 1;
        self.update_watch(&device, &mut threads)?;
        drop(threads);
        let request = read();
        let threads = &mut *lock(&self.threads);
        threads.reading -= 1;
        self.update_watch(&device, threads).map(|()| request)
    }

    /// A watch wakes one thread, and then ends. That thread finds a reader or becomes one, and the last reader renews the watch.
    fn update_watch(&self, device: impl AsFd, threads: &mut Threads) -> io::Result<()> {
        let is_needed = threads.reading == 0 && threads.waiting > 0;
        if std::mem::replace(&mut threads.is_watched, is_needed) != is_needed {
            let events = if is_needed { EventFlags::IN } else { EventFlags::empty() };
            epoll::modify(&self.epoll, device, EventData::new_u64(0), events | EventFlags::ONESHOT)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::sync::{Arc, mpsc};
    use std::thread;
    use std::time::{Duration, Instant};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    #[test]
    fn waiting_threads_take_over_from_a_busy_reader_and_see_the_end() {
        let (device, mut kernel) = io::pipe().expect("a pipe");
        let (shared, (sender, results)) =
            (Arc::new((Standby::new(&device).expect("epoll"), device)), mpsc::channel());
        // No thread reads a second time, as if its request blocked forever.
        for _ in 0..6 {
            let (shared, sender) = (Arc::clone(&shared), sender.clone());
            thread::spawn(move || {
                sender.send(
                    shared
                        .0
                        .read(&shared.1, true, || (&shared.1).read(&mut [0]).expect("reads"))
                        .expect("waits"),
                )
            });
        }
        let start = Instant::now();
        while lock(&shared.0.threads).waiting < 5 {
            assert!(start.elapsed() < DEADLINE, "more than one thread is reading");
            thread::yield_now();
        }
        kernel.write_all(b"abc").expect("writes");
        (0..3).for_each(|_| assert_eq!(results.recv_timeout(DEADLINE), Ok(1)));
        drop(kernel);
        (0..3).for_each(|_| assert_eq!(results.recv_timeout(DEADLINE), Ok(0)));
    }
}
