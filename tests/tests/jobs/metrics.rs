//! Tests of the files in the mount's `sched` directory that count jobs, search for jobs and report resource
//! usage.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::thread;
use std::time::Instant;

use kos_tests::second_mount::SecondMount;
use kos_tests::{Daemon, wait_for};
use kos_view::status::StatusFields;

use crate::{JobsDir, sh_as};

fn submit_script(jobs: &JobsDir, name: &str, options: &str, body: &str) {
    fs::write(jobs.dir.join(name), format!("#!/bin/sh\n#KOS {options}\n{body}\n")).expect("submitted");
}

fn read(mount: &Path, file: &str) -> String {
    fs::read_to_string(mount.join("sched").join(file)).expect(file)
}

fn find(mount: &Path, filter: &str, key: &str) -> Vec<String> {
    StatusFields::rows(&read(mount, &format!("find/{filter}"))).map(|job| job.display(key)).collect()
}

#[test]
fn jobs_are_counted_and_filtered_by_state_and_wait_reason() {
    let mut daemon = Daemon::start();
    let (jobs, second) = (JobsDir::of(&daemon), SecondMount::mount(&daemon));
    fs::write(daemon.mount().join("sched/quotas"), "[users.4001]\nrunning = 1\n").expect("a quota");
    for (name, body) in [("Sum,1", "true"), ("sum-2", "false")] {
        submit_script(&jobs, name, "", body);
        jobs.wait(name);
    }
    submit_script(&jobs, "again", "--retries=1 --backoff=3000", "false");
    wait_for("its first attempt", || jobs.read("again", "why").starts_with("its last attempt"));
    for name in ["runs", "over"] {
        let submitted = sh_as(4001, &format!("printf '#!/bin/sh\nsleep 600\n' > {name}"), &jobs.dir);
        assert!(submitted.status.success(), "{submitted:?}");
        wait_for("the first one to run", || jobs.status("runs", "state") == "\"running\"");
    }
    let cores = thread::available_parallelism().expect("cores");
    for (name, options) in
        [("wide", &*format!("--cpus={cores}")), ("huge", "--cpus=4000"), ("next", "--afterok=4")]
    {
        submit_script(&jobs, name, options, "true");
    }
    for mount in [&daemon.mount(), second.dir()] {
        let kinds = ["after", "never", "room", "quota", "-", "retry", "-", "-"];
        wait_for("all reasons", || find(mount, "all", "why_kind") == kinds);
        for (filter, ids) in [
            ("state=done+failed", &["2", "1"][..]),
            ("name=sUM", &["2", "1"]),
            ("name=m%2C", &["1"]),
            ("uid=4001,why=quota+never", &["5"]),
            ("after=6,max=2", &["5", "4"]),
            ("after=6,order=oldest", &["7", "8"]),
            ("id=3", &["3"]),
            ("after=0", &[]),
        ] {
            assert_eq!(find(mount, filter, "id"), ids, "{filter}");
        }
        assert_eq!(find(mount, "id=8", "why"), ["it begins after these jobs have finished: 4"]);
        assert_eq!(
            read(mount, "find/state=good"),
            "# invalid filter term \"state=good\"; read the file `help` in this directory\n"
        );
        assert!(read(mount, "find/help").contains("\nafter=ID "));
        assert_eq!(fs::read_dir(mount.join("sched/find")).expect("lists").count(), 1);
        assert!(fs::write(mount.join("sched/find/all"), "x").is_err() && !mount.join("sched/all").exists());
        let counts = StatusFields::parse(&read(mount, "counts"));
        let keys = ["jobs", "ready", "running", "waiting", "failed_last_day", "why_never", "why_turn"];
        assert_eq!(keys.map(|key| counts.count(key)), [8, 4, 1, 1, 1, 1, 0]);
    }

    let mount = daemon.mount();
    for (mode, ids) in [(0o700, &["1"][..]), (0o755, &["2", "1"])] {
        fs::set_permissions(jobs.dir.join("2"), Permissions::from_mode(mode)).expect("chmod");
        assert_eq!(find(&mount, "name=sum", "id"), ids, "{mode:o}");
    }
    fs::remove_dir_all(jobs.dir.join("1")).expect("removed");
    assert_eq!(find(&mount, "name=sum", "id"), ["2"]);
    second.umount(false);
    daemon.stop();
    daemon.spawn();
    assert_eq!(find(&mount, "name=sum", "state"), ["failed"]);
    assert_eq!(StatusFields::parse(&read(&mount, "counts")).count("jobs"), 7);
    daemon.stop();
}

#[test]
fn running_job_reports_resource_usage() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    // Do the work in a child process, to check that usage covers more than the job's main process.
    let body = "perl -e '$x = 1 x ($ARGV[0] << 20); 1 while 1' 64 & wait";
    for sandbox in ["full", "light"] {
        submit_script(&jobs, sandbox, &format!("--cpus=1 --mem=1G --time=1h --sandbox={sandbox}"), body);
        let running = || StatusFields::rows(&read(&daemon.mount(), "running")).next().unwrap_or_default();
        let number =
            |row: &StatusFields, key: &str| row.0.get(key).and_then(|value| value.as_f64()).unwrap_or(0.0);
        wait_for("its use", || {
            let row = running();
            row.count("memory_bytes") >= 64 << 20
                && number(&row, "cores_used") > 0.0
                && number(&row, "cpu_seconds") > 0.0
        });
        let row = running();
        assert_eq!(["tasks", "cores_asked", "memory_bytes_asked"].map(|key| row.count(key)), [1, 1, 1 << 30]);
        assert!((3000..=3600).contains(&row.count("seconds_left")), "{row:?}");
        assert!(row.count("memory_bytes") < 256 << 20 && number(&row, "cores_used") < 1.5, "{row:?}");
        fs::write(jobs.by_name(sandbox).join("ctl"), "kill").expect("cancelled");
        wait_for("its end", || running().0.is_empty());
    }
    daemon.stop();
}

/// Pages through a long job list. `KOS_JOBS=100000` tests the maximum number of jobs, and `--nocapture` shows
/// query times.
#[test]
fn pages_of_many_jobs_follow_each_other() {
    let count: usize = std::env::var("KOS_JOBS").map_or(600, |count| count.parse().expect("KOS_JOBS"));
    let mut daemon = Daemon::start();
    let (jobs, mount) = (JobsDir::of(&daemon), daemon.mount());
    (1..=count).for_each(|nth| submit_script(&jobs, &format!("job-{nth}-"), "--cpus=4000", "true"));
    wait_for("all reasons", || {
        StatusFields::parse(&read(&mount, "counts")).count("why_never") == count as u64
    });
    let mut all: Vec<String> = Vec::new();
    loop {
        let after = all.last().map(|id| format!(",after={id}")).unwrap_or_default();
        let page = find(&mount, &format!("state=ready,max=250{after}"), "id");
        if page.is_empty() {
            break;
        }
        all.extend(page);
    }
    assert!(all.iter().cloned().eq((1..=count).rev().map(|id| id.to_string())), "{} of {count}", all.len());
    assert_eq!(find(&mount, "name=job-1-", "id"), ["1"]);
    for file in ["counts", "find/all", "find/name=job-1-", "find/why=room", "running"] {
        let time = |_| {
            let began = Instant::now();
            read(&mount, file);
            began.elapsed()
        };
        let mut times: Vec<_> = (0..21).map(time).collect();
        times.sort_unstable();
        println!("{file}: median {:?}, at most {:?}", times[10], times[20]);
    }
    daemon.stop();
}
