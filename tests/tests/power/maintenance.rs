//! Tests of power cuts during snapshots, jobs, compaction, scrub and garbage collection. Each workload
//! records which operations were acknowledged as durable, and verifies them after the cut.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kos_tests::power::PowerCut;
use kos_tests::{Rng, seed, wait_for};

use crate::load::{AccessPattern, FileWorkload};
use crate::{NEVER_STOP, PowerCutNode, cuts, walk, workers};

/// Number of snapshots that the workload keeps before it deletes the oldest.
const SNAPSHOTS: usize = 4;
/// Maximum number of jobs submitted between two power cuts.
const JOBS: usize = 20;
const PAUSE: Duration = Duration::from_millis(30);

/// Makes all completed metadata operations durable.
fn sync(mount: &Path) -> io::Result<()> {
    File::open(mount.join("mem"))?.sync_all()
}

/// Returns the names of the entries in `dir`.
fn names(dir: &Path) -> Result<BTreeSet<String>, String> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(|e| format!("{}: {e}", dir.display()))?;
    Ok(entries.into_iter().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

#[derive(Debug)]
struct TrackedSnapshot {
    name: String,
    /// The contents of the test file when the snapshot was taken.
    bytes: Vec<u8>,
    /// True once a sync has made the snapshot durable.
    acked: bool,
    /// True once deletion of the snapshot has been requested.
    deleted: bool,
}

/// A workload that rewrites one file, and takes and deletes snapshots of it.
pub(crate) struct SnapshotWorkload {
    mount: PathBuf,
    rng: Rng,
    next: u64,
    all: Vec<TrackedSnapshot>,
    pub(crate) acks: u64,
}

impl SnapshotWorkload {
    pub(crate) fn new(mount: &Path, rng: &mut Rng) -> Self {
        Self { mount: mount.to_path_buf(), rng: Rng::new(rng.next()), next: 0, all: Vec::new(), acks: 0 }
    }

    fn file(&self) -> PathBuf {
        self.mount.join("mem/Snapshots")
    }

    pub(crate) fn run(&mut self) -> io::Result<()> {
        loop {
            self.next += 1;
            let len = self.rng.below(150_000) as usize;
            let (name, bytes) = (format!("s{}", self.next), self.rng.bytes(len));
            // Deliberately do not flush, because a snapshot must include buffered writes.
            fs::write(self.file(), &bytes)?;
            let dir = self.mount.join("snap").join(&name);
            self.all.push(TrackedSnapshot { name, bytes, acked: false, deleted: false });
            fs::create_dir(dir)?;
            if self.all.len() > SNAPSHOTS {
                let old = &mut self.all[0];
                old.deleted = true;
                fs::remove_dir(self.mount.join("snap").join(&old.name))?;
            }
            if self.rng.below(2) == 0 || self.all.len() > 2 * SNAPSHOTS {
                sync(&self.mount)?;
                self.all.retain(|taken| !taken.deleted);
                self.all.iter_mut().for_each(|taken| taken.acked = true);
                self.acks += 1;
            }
        }
    }

    pub(crate) fn check(&mut self) -> Result<(), String> {
        let mut there = names(&self.mount.join("snap"))?;
        for taken in std::mem::take(&mut self.all) {
            let path = self.mount.join("snap").join(&taken.name).join("Snapshots");
            if !there.remove(&taken.name) {
                if taken.acked && !taken.deleted {
                    return Err(format!("snapshot {} is lost", taken.name));
                }
                continue;
            }
            let found = fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))?;
            if found != taken.bytes {
                return Err(format!("snapshot {} is of another time", taken.name));
            }
            self.all.push(TrackedSnapshot { acked: true, deleted: false, ..taken });
        }
        if there.is_empty() { Ok(()) } else { Err(format!("snapshots that were dropped: {there:?}")) }
    }
}

/// A workload that submits jobs and verifies them after a crash.
pub(crate) struct JobWorkload {
    mount: PathBuf,
    next: u64,
    /// The jobs submitted since the last check: each job's number, and whether a sync has made it durable.
    submitted: Vec<(u64, bool)>,
    pub(crate) acks: u64,
    pub(crate) done: u64,
}

/// Returns true if the job with this number is submitted with `--restart=no`. Such a job must not run again
/// after a power cut.
const fn runs_once(number: u64) -> bool {
    number.is_multiple_of(3)
}

impl JobWorkload {
    pub(crate) fn new(mount: &Path) -> io::Result<Self> {
        fs::create_dir(mount.join("mem/Jobs"))?;
        sync(mount)?;
        Ok(Self { mount: mount.to_path_buf(), next: 0, submitted: Vec::new(), acks: 0, done: 0 })
    }

    pub(crate) fn run(&mut self) -> io::Result<()> {
        for _ in 0..JOBS {
            self.next += 1;
            let name = format!("job{}", self.next);
            let restart = if runs_once(self.next) { "no" } else { "yes" };
            // Each run of the job appends a line to a log file when it starts, and writes a result file when
            // it finishes.
            let script = format!(
                "#!/bin/sh\n#KOS --restart={restart}\necho begun >> \"$KOS_MOUNT\"/mem/Jobs/{name}\necho {name} > \"$KOS_RESULT\"/out\n"
            );
            self.submitted.push((self.next, false));
            fs::write(self.mount.join("jobs").join(&name), script)?;
            if self.next.is_multiple_of(2) {
                sync(&self.mount)?;
                self.submitted.iter_mut().for_each(|job| job.1 = true);
                self.acks += 1;
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    pub(crate) fn check(&mut self) -> Result<(), String> {
        let there = names(&self.mount.join("jobs/by-name"))?;
        for (number, acked) in std::mem::take(&mut self.submitted) {
            let name = format!("job{number}");
            if !there.contains(&name) {
                // The job does not exist, which is an error only if its submission was synced. An unsynced
                // submission may leave a partial job file, a rejected job file, or nothing.
                if acked {
                    return Err(format!("{name} is lost"));
                }
                continue;
            }
            let dir = self.mount.join("jobs/by-name").join(&name);
            let status =
                |what: &str| fs::read_to_string(dir.join(what)).map_err(|e| format!("{name}/{what}: {e}"));
            // Wait for the job to finish. If it had not started before the power cut, it runs now.
            wait_for("the job's end", || {
                status("status")
                    .is_ok_and(|text| !text.contains("\"ready\"") && !text.contains("\"running\""))
            });
            let text = status("status")?;
            if text.contains("state = \"done\"") {
                self.done += 1;
                if status("result/out")? != format!("{name}\n") {
                    return Err(format!("{name} is done and its result is {:?}", status("result/out")));
                }
            } else if acked && !runs_once(number) || !text.contains("state = \"lost\"") {
                return Err(format!("{name}: {text}"));
            }
            // Each attempt is recorded durably before it starts, so the job cannot have started more often
            // than its status says.
            let attempts = text.lines().find_map(|line| line.strip_prefix("attempt = "));
            let attempts = attempts.and_then(|number| number.parse().ok()).ok_or("no attempt")?;
            let begun = fs::read_to_string(self.mount.join("mem/Jobs").join(&name)).unwrap_or_default();
            let begun = begun.lines().count();
            if begun > attempts || begun > 1 && runs_once(number) {
                return Err(format!("{name} was begun {begun} times, in {attempts} attempts"));
            }
        }
        Ok(())
    }
}

/// Repeatedly triggers compaction, scrub and garbage collection until the power is cut.
fn run_maintenance(ctl: &Path) {
    while fs::write(ctl, "compact\nscrub\ncollect\n").is_ok() {
        std::thread::sleep(PAUSE);
    }
}

/// Makes small synced writes at random offsets until a call fails. This fragments the file, which gives
/// compaction work to do.
fn scatter(path: &Path, rng: &mut Rng) -> io::Result<()> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    loop {
        for _ in 0..20 {
            let len = 5000 + rng.below(3000) as usize;
            file.write_all_at(&rng.bytes(len), rng.below(1 << 20))?;
            file.sync_data()?;
        }
        file.set_len(rng.below(1 << 20))?;
    }
}

#[test]
fn snapshots_jobs_and_xattrs_survive_power_cuts_during_maintenance() {
    let mut rng = Rng::new(seed());
    let mut machine = PowerCutNode::start(0);
    let kinds =
        [AccessPattern::Overwrite, AccessPattern::Replace, AccessPattern::Names, AccessPattern::Attributes];
    let mut workers = workers(&machine, &kinds, &mut rng);
    let mount = machine.daemon.mount();
    let mut snapshots = SnapshotWorkload::new(&mount, &mut rng);
    let mut jobs = JobWorkload::new(&mount).expect("mkdir");
    let node = names(&mount.join("nodes")).expect("nodes").pop_first().expect("this node");
    let ctl = mount.join("nodes").join(node).join("ctl");
    for number in 0..cuts() {
        let (cut, mut scattered) = (PowerCut::choose(&mut rng), Rng::new(rng.next()));
        let off = std::thread::scope(|scope| {
            for worker in &mut workers {
                scope.spawn(|| worker.run(&NEVER_STOP));
            }
            // Each workload ends when the power cut makes one of its calls fail.
            scope.spawn(|| snapshots.run());
            scope.spawn(|| jobs.run());
            scope.spawn(|| scatter(&mount.join("mem/scattered"), &mut scattered));
            scope.spawn(|| run_maintenance(&ctl));
            std::thread::sleep(Duration::from_millis(200 + rng.below(1300)));
            machine.power_off()
        });
        let checked = machine
            .power_on(&off, cut, &mut rng)
            .and_then(|()| workers.iter_mut().try_for_each(FileWorkload::check))
            .and_then(|()| snapshots.check())
            .and_then(|()| jobs.check())
            .and_then(|()| walk(&machine.daemon.mem()))
            .and_then(|()| machine.check_health(0));
        checked.unwrap_or_else(|e| panic!("cut {number}, {cut:?}: {e}"));
    }
    println!("{} snapshots acked, {} jobs acked, {} done", snapshots.acks, jobs.acks, jobs.done);
    assert!(snapshots.acks > 0 && jobs.acks > 0 && jobs.done > 0, "each program got an answer");
    assert!(workers.iter().all(|worker| worker.acks() > 0), "every program got an answer");
    for name in names(&mount.join("snap")).expect("snapshots") {
        fs::remove_dir(mount.join("snap").join(name)).expect("rmdir");
    }
    println!("{:?}", machine.audit());
}
