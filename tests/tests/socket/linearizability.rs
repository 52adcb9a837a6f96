//! Tests that concurrent reads and writes through several mounts are linearizable, even across daemon
//! crashes.

use std::fs::{self, File};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_tests::linearizability::{BYTES, RegisterHistory};
use kos_tests::tmpfile::BACKEND_ENV;
use kos_tests::{Daemon, Rng, seed};

use crate::second_mount::*;

#[test]
fn io_on_several_mounts_is_linearizable() {
    let mut daemon = Daemon::unstarted(0);
    // Use the `dev` backend, because an io_uring mount does not survive a daemon crash.
    daemon.env.push((BACKEND_ENV.into(), "dev".into()));
    daemon.enable_supervisor();
    daemon.spawn();
    fs::write(daemon.mem().join("numbers"), [0; BYTES]).expect("write");
    let seconds = [(); 2].map(|()| SecondMount::mount(&daemon));
    let (history, mut rng) = (RegisterHistory::default(), Rng::new(seed()));
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let mut begin = |dir: std::path::PathBuf| {
            let file = File::options().read(true).write(true).open(dir.join("numbers")).expect("open");
            let (history, is_over, rng) = (&history, &is_over, Rng::new(rng.next()));
            scope.spawn(move || history.run_workload(&file, rng, is_over));
        };
        begin(daemon.mem());
        for second in &seconds {
            begin(second.mem());
            begin(second.mem());
        }
        for _ in 0..3 {
            thread::sleep(Duration::from_secs(1));
            daemon.crash();
        }
        thread::sleep(Duration::from_secs(1));
        is_over.store(true, Ordering::Relaxed);
    });
    let calls = history.check().expect("one order");
    println!("{calls} calls");
    assert!(calls > 100);
    seconds.iter().for_each(|second| second.umount(false));
    daemon.stop();
}
