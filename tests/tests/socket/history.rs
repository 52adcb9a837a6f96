//! Tests that concurrent reads and writes through several mounts are linearizable, even across daemon
//! crashes.

use std::fs::{self, File};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use kos_tests::history::{BYTES, History};
use kos_tests::unnamed::SESSION;
use kos_tests::{Daemon, Rng, seed};

use crate::second::*;

#[test]
fn what_programs_on_several_mounts_see_has_one_order() {
    let mut daemon = Daemon::unstarted(0);
    // Use the `dev` backend, because an io_uring mount does not survive a daemon crash.
    daemon.env.push((SESSION.into(), "dev".into()));
    daemon.be_supervised();
    daemon.spawn();
    fs::write(daemon.mem().join("numbers"), [0; BYTES]).expect("write");
    let seconds = [(); 2].map(|()| Second::mount(&daemon));
    let (history, mut rng) = (History::default(), Rng::new(seed()));
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let mut begin = |dir: std::path::PathBuf| {
            let file = File::options().read(true).write(true).open(dir.join("numbers")).expect("open");
            let (history, is_over, rng) = (&history, &is_over, Rng::new(rng.next()));
            scope.spawn(move || history.add(&file, rng, is_over));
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
