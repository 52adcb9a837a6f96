//! Tests the job commands on plain files that imitate `/kos/jobs`, which is their only interface to kosfs.

use super::args::{Command, Jobs, MountSelector};
use super::find::find;
use super::tree::JobsDir;
use super::{cancel_all, ps, send_command, submit, wait};
use crate::cli::commands::Args;
use crate::cli::{Exit, Outcome, commands};
use clap::Parser;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use tempfile::TempDir;

/// The final state and exit status of a job, or `None` if it has not finished.
type FinalState = Option<(&'static str, u8)>;

struct FakeJobsDir(TempDir);

impl FakeJobsDir {
    /// Creates a fake jobs directory. Each job is given by its name, the per-state directory that lists it,
    /// and its result.
    fn new(jobs: &[(&str, &str, FinalState)]) -> Self {
        let files = Self(tempfile::tempdir().expect("temporary directory"));
        for dir in ["by-name", "queued", "running", "done", "failed", "rejected"] {
            fs::create_dir_all(files.path(dir)).expect("mkdir");
        }
        for (id, (name, view, end)) in (1..).zip(jobs) {
            files.job(id, name, view, *end).expect("a job");
        }
        files
    }

    fn job(&self, id: u32, name: &str, view: &str, end: FinalState) -> std::io::Result<()> {
        let (dir, target) = (self.path(&id.to_string()), format!("../{id}"));
        fs::create_dir(&dir)?;
        let (state, exit) =
            end.map_or_else(|| (view, "\"\"".to_owned()), |(state, exit)| (state, exit.to_string()));
        let uid = rustix::process::geteuid().as_raw();
        let status = format!(
            "id = {id}\nuid = {uid}\nname = \"{name}\"\nstate = \"{state}\"\nexit = {exit}\nreason = \"\"\n"
        );
        for (file, text) in [("status", status.as_str()), ("why", "because\n"), ("wait", "\n"), ("ctl", "")] {
            fs::write(dir.join(file), text)?;
        }
        let link = self.path("by-name").join(name);
        if link.is_symlink() {
            fs::remove_file(&link)?;
        }
        symlink(&target, link)?;
        symlink(&target, self.path(view).join(id.to_string()))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("jobs").join(name)
    }

    fn place(&self) -> MountSelector {
        MountSelector { mount: self.0.path().to_owned(), state: None }
    }

    fn tree(&self) -> JobsDir {
        JobsDir::open(&self.place()).expect("a tree")
    }

    fn words(&self, jobs: &[&str]) -> Jobs {
        Jobs { jobs: jobs.iter().map(|&job| job.to_owned()).collect(), place: self.place() }
    }

    fn listed(&self, all: bool, max: usize) -> (Vec<String>, usize) {
        let (jobs, left_out) = ps::find(&self.tree(), all, max).expect("jobs");
        (jobs.iter().map(|job| format!("{} {}", job.display("id"), job.display("why"))).collect(), left_out)
    }
}

fn line<T>(outcome: Outcome<T>) -> String {
    outcome.err().expect("a failure").message
}

#[test]
fn job_options_require_a_command() {
    let typed = |words: &str| Args::try_parse_from(words.split(' '));
    let submit = typed("kos submit --wait --after=3 --cpus 4 --after=x -- /bin/ls -l --wait");
    let Ok(Args { command: commands::Command::Jobs(Command::Submit(submit)) }) = submit else {
        panic!("{submit:?}")
    };
    assert_eq!(
        (submit.wait, submit.command),
        (true, ["/bin/ls", "-l", "--wait"].map(str::to_owned).to_vec())
    );
    let [after, cpus] = [vec!["3".to_owned(), "x".to_owned()], vec!["4".to_owned()]];
    assert_eq!(submit.options.0, [("cpus", cpus), ("after", after)]);
    assert!(typed("kos submit a b --wait").is_ok());
    for wrong in ["", " --cpus=4", " --cpus=4 file", " file -- ls", " --cpu=4 -- ls", " --args=x -- ls"] {
        assert!(typed(&format!("kos submit{wrong}")).is_err(), "{wrong:?}");
    }
}

#[test]
fn a_job_is_found_by_its_number_or_the_newest_by_its_name() {
    let files = FakeJobsDir::new(&[("a", "done", None), ("a", "running", None), ("b", "queued", None)]);
    let tree = files.tree();
    let id = |word: &str| find(&tree, word).map(|job| job.id);
    assert_eq!((id("1").ok(), id("a").ok(), id("b").ok()), (Some(1), Some(2), Some(3)));
    for word in ["4", "c", "", "../1", "99999999999999999999"] {
        assert!(line(id(word)).contains("no such job"), "{word:?}");
    }
    let none = MountSelector { mount: files.path("none"), state: None };
    assert_eq!(JobsDir::open(&none).expect_err("no mount").exit, Exit::NotRunning);
}

#[test]
fn ps_prefers_running_then_newest_jobs() {
    let (done, failed) = (Some(("done", 0)), Some(("failed", 3)));
    let files = FakeJobsDir::new(&[
        ("a", "running", None),
        ("b", "queued", None),
        ("c", "done", done),
        ("d", "queued", None),
        ("e", "failed", failed),
    ]);
    assert_eq!(files.listed(false, 9), (vec!["1 -".into(), "2 because".into(), "4 because".into()], 0));
    assert_eq!(files.listed(false, 2), (vec!["1 -".into(), "4 because".into()], 1));
    assert_eq!(files.listed(true, 9).0.len(), 5);
    fs::remove_dir_all(files.path("4")).expect("rm -r");
    assert_eq!(files.listed(false, 9).0, ["1 -", "2 because"], "it was removed meanwhile");
}

#[test]
fn wait_returns_highest_status_and_nonzero_for_failure() {
    let ends = [("a", "done", Some(("done", 0))), ("b", "failed", Some(("failed", 3)))];
    let files = FakeJobsDir::new(&[ends[0], ends[1], ("c", "failed", Some(("failed", 0)))]);
    let exit = |jobs: &[&str]| wait::run(&files.words(jobs)).expect("ended");
    assert_eq!(
        (exit(&["a"]), exit(&["a", "b", "c"]), exit(&["c"])),
        (Exit::Job(0), Exit::Job(3), Exit::Job(1))
    );
}

#[test]
fn commands_reach_only_unfinished_jobs() {
    let files =
        FakeJobsDir::new(&[("a", "running", None), ("b", "done", Some(("done", 0))), ("c", "queued", None)]);
    let send = |jobs: &[&str], word| {
        let Jobs { jobs, place } = files.words(jobs);
        send_command(&place, &jobs, word).expect("sent")
    };
    assert_eq!(send(&["a", "b", "c"], "kill"), Exit::Failed);
    let received = || ["1", "2", "3"].map(|id| fs::read_to_string(files.path(id).join("ctl")).expect("ctl"));
    assert_eq!(received(), ["kill", "", "kill"]);
    assert_eq!(send(&["a", "c"], "suspend"), Exit::Done);
    for id in ["1", "3"] {
        fs::write(files.path(id).join("ctl"), "").expect("ctl");
    }
    assert_eq!(cancel_all(&files.place()).expect("sent"), Exit::Done);
    assert_eq!(received(), ["kill", "", "kill"], "all that have not ended");
}

#[test]
fn file_that_creates_no_job_is_removed() {
    let files = FakeJobsDir::new(&[]);
    let script = files.0.path().join("x.tmp");
    fs::write(&script, "#!/bin/sh\n").expect("write");
    assert!(line(submit::submit_file(&files.tree(), &script)).contains("another name"));
    assert!(!files.path("x.tmp").exists() && script.exists());
}
