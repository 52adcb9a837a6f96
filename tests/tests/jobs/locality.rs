//! Tests that a job reports how much of its input was cached on its node when it started.

use std::fs;

use kos_tests::seal::{start_if_passthrough, write_sealed};
use kos_tests::{Daemon, Rng, wait_for};

use crate::JobsDir;

#[test]
fn status_and_why_report_cached_input() {
    let Some(mut daemon) = start_if_passthrough(|| Daemon::with_ram(256 << 20)) else { return };
    let jobs = JobsDir::of(&daemon);
    let (dir, data) = (daemon.mem().join("set"), Rng::new(1).bytes(3_000_000));
    fs::create_dir(&dir).expect("mkdir");
    let file = write_sealed(&daemon, dir.join("sealed"), &data);
    fs::write(dir.join("open"), &data).expect("write");
    let submit = |name: &str, path: &std::path::Path| {
        let script = format!("#!/bin/sh\n#KOS --reads={}\nsleep 60\n", path.display());
        fs::write(jobs.dir.join(name), script).expect("submitted");
    };
    for (name, path, expected) in [
        ("whole", &dir, "all of its data, 3000 kB"),
        ("one", &file, "all of its data, 3000 kB"),
        ("other", &dir.join("open"), ""),
    ] {
        submit(name, path);
        let why = || jobs.read(name, "why");
        wait_for("the job to start", || why().starts_with("it runs on "));
        assert_eq!(jobs.status(name, "data"), format!("{expected:?}"), "{name}");
        assert!(
            expected.is_empty() || why().trim_end().ends_with(&format!(", which had cached {expected}")),
            "{}",
            why()
        );
        fs::write(jobs.by_name(name).join("ctl"), "kill").expect("ended");
    }
    daemon.stop();
}
