//! Tests of the job commands of `kos`, such as `submit`, `ps`, `logs` and `cancel`.

use std::fs;
use std::fs::Permissions;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::thread;

use kos_tests::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::test_env::*;

/// A job that prints a line, waits for a file `mem/go`, and prints another.
const WAITING_JOB: &str =
    "#!/bin/sh\necho one\nuntil [ -e \"$KOS_MOUNT\"/mem/go ]; do sleep 0.1; done\necho two\n";

fn command(env: &TestEnv, args: &[&str]) -> Command {
    let mut command = env.command();
    command.arg(args[0]).arg("--mount").arg(env.mount()).args(&args[1..]).env_remove("KOS_MOUNT");
    command
}

fn kos(env: &TestEnv, args: &[&str], code: i32) -> String {
    expect(command(env, args), code)
}

fn file(env: &TestEnv, name: &str, text: &str) {
    fs::write(env.root.path().join(name), text).expect("write");
}

fn started() -> TestEnv {
    let env = TestEnv::new();
    env.kos(&["up"], 0);
    env
}

/// Whether `kos ps` shows this job in this state.
fn job_has_state(env: &TestEnv, name: &str, state: &str) -> bool {
    let jobs: Value = serde_json::from_str(&kos(env, &["ps", "-a", "--json"], 0)).expect("json");
    jobs.as_array().expect("a list").iter().any(|job| job["name"] == name && job["state"] == state)
}

#[test]
fn submit_wait_exits_with_the_jobs_status() {
    let env = started();
    file(&env, "seven", "#!/bin/sh\necho out\necho err >&2\nexit 7\n");
    let output = kos(&env, &["submit", "--wait", "seven"], 7);
    assert_eq!(output, "1\nkos: job 1 failed with exit status 7; run `kos logs --err 1` to see its output\n");
    assert_eq!(kos(&env, &["logs", "seven"], 0), "out\n");
    assert_eq!(kos(&env, &["logs", "--err", "1"], 0), "err\n");
    file(&env, "good", "#!/bin/sh\n");
    assert_eq!(kos(&env, &["submit", "good"], 0), "2\n");
    assert_eq!(kos(&env, &["wait", "good"], 0), "");
    kos(&env, &["wait", "good", "seven", "2"], 7);
    kos(&env, &["wait", "other"], 1);
    file(&env, "batch", "#!/bin/sh\n#SBATCH --job-name=slurmy\necho words\n");
    kos(&env, &["submit", "--wait", "batch"], 0);
    for name in ["batch", "slurmy"] {
        assert_eq!(kos(&env, &["logs", name], 0), "words\n", "as kos ps has it, too");
    }
    env.kos(&["down"], 0);
    assert!(kos(&env, &["ps"], 3).contains("kos up"));
}

#[test]
fn submitted_program_gets_its_arguments_and_environment() {
    let env = started();
    let script = "printf '<%s>' \"$A\" \"$B\" \"$@\"";
    let options = ["submit", "--wait", "--name=words", "--env=A=a b", "--env", "B=\"", "--"];
    let program = ["/bin/sh", "-c", script, "sh", "it's", "", "two\nlines", "\\"];
    assert_eq!(kos(&env, &[&options[..], &program].concat(), 0), "1\n");
    assert_eq!(kos(&env, &["logs", "words"], 0), "<a b><\"><it's><><two\nlines><\\>");
    let output = kos(&env, &["submit", "--cpus=many", "--", "/bin/true"], 1);
    assert!(output.contains("refused: line 2: ") && output.contains("many"), "{output}");
    kos(&env, &["submit", "--cpu=1", "--", "/bin/true"], 2);
    env.kos(&["down"], 0);
}

#[test]
fn submit_reports_rejected_files_and_runs_the_rest() {
    let env = started();
    file(&env, "good", "#!/bin/sh\n");
    for name in ["bad", "copy.tmp", "12"] {
        file(&env, name, "just words\n");
    }
    file(&env, "empty", "");
    let output = kos(&env, &["submit", "--wait", "bad", "copy.tmp", "12", "none", "empty", "good"], 1);
    let why = fs::read_to_string(env.mount().join("jobs/rejected/bad.error")).expect("why");
    assert!(output.contains(&format!("bad: refused: {why}")), "{output}");
    assert_eq!(kos(&env, &["logs", "bad"], 1), format!("kos: bad: the job file was rejected: {why}"));
    for message in
        ["copy.tmp: ", "12: a number", "none: No such file", "kos submit -- ", "empty: the file is empty"]
    {
        assert!(output.contains(message), "{message}: {output}");
    }
    let left = entries(&env.mount().join("jobs"));
    assert!(!left.iter().any(|name| ["bad", "copy.tmp", "good"].contains(&name.as_str())), "{left:?}");
    assert!(job_has_state(&env, "good", "done"));
    env.kos(&["down"], 0);
}

#[test]
fn concurrent_submits_of_one_name_print_their_own_ids() {
    let env = started();
    thread::scope(|scope| {
        for own in 0..16 {
            let env = &env;
            scope.spawn(move || {
                let text = format!("#!/bin/sh\necho {own}\n");
                let dir = env.root.path().join(own.to_string());
                fs::create_dir(&dir).and_then(|()| fs::write(dir.join("same"), &text)).expect("write");
                let output = kos(env, &["submit", &format!("{own}/same")], 0);
                let spec = env.mount().join("jobs").join(output.trim_end()).join("spec");
                assert_eq!(fs::read_to_string(spec).expect("spec"), text, "job {output}");
            });
        }
    });
    env.kos(&["down"], 0);
}

#[test]
fn only_an_abandoned_submission_loses_its_name() {
    let env = started();
    let leave = |name: &str, mode| {
        let path = env.mount().join("jobs").join(name);
        fs::File::options().write(true).create_new(true).mode(mode).open(path).expect("a job file")
    };
    let unfinished = [leave("true", 0o1644), leave("false", 0o644)];
    let slow = leave("echo", 0o1644);
    rustix::fs::fcntl_lock(&slow, rustix::fs::FlockOperation::LockExclusive).expect("lock");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| kos(&env, &["submit", "--", "echo"], 0));
        // Check that `kos submit -- echo` waits for the lock that the test holds on `jobs/echo`. Give that
        // command a head start of one second. If it ignored the lock, it would finish before the two
        // submissions below.
        thread::sleep(std::time::Duration::from_secs(1));
        scope.spawn(|| kos(&env, &["submit", "--", "true"], 0));
        kos(&env, &["submit", "--", "false"], 1);
        assert!(!waiting.is_finished(), "a running submission keeps its name");
        fs::remove_file(env.mount().join("jobs/echo")).expect("the locked file still exists");
    });
    drop(slow);
    assert!(env.mount().join("jobs/false").exists(), "another program's file stays");
    drop(unfinished);
    env.kos(&["down"], 0);
}

/// Spawns a command and returns the child with a reader for its stdout.
fn spawn_with_stdout(mut command: Command) -> (Child, BufReader<impl Read>) {
    let mut child = command.stdout(Stdio::piped()).spawn().expect("kos");
    let printed = BufReader::new(child.stdout.take().expect("stdout"));
    (child, printed)
}

#[test]
fn logs_follow_a_job_until_its_end() {
    let env = started();
    file(&env, "patient", WAITING_JOB);
    kos(&env, &["submit", "patient"], 0);
    let (mut following, mut printed) = spawn_with_stdout(command(&env, &["logs", "-f", "patient"]));
    let (mut interrupted, mut first) = spawn_with_stdout(command(&env, &["logs", "-f", "patient"]));
    let (mut unread, mut last) = spawn_with_stdout(command(&env, &["logs", "-f", "patient"]));
    for printed in [&mut printed, &mut first, &mut last] {
        let mut line = String::new();
        printed.read_line(&mut line).expect("a line");
        assert_eq!(line, "one\n");
    }
    // Close the pipe to which `kos logs -f` prints. The command must notice this and exit, even though it has
    // nothing more to print.
    drop(last);
    wait_for("the end without a reader", || unread.try_wait().expect("kos").is_some());
    // Interrupt `kos` with SIGTERM rather than SIGINT. If the tests run as a background job of a shell,
    // SIGINT is ignored, and `kos` inherits that setting.
    kill_process(Pid::from_child(&interrupted), Signal::TERM).expect("signal");
    assert_eq!(interrupted.wait().expect("kos").signal(), Some(Signal::TERM.as_raw()));
    assert!(following.try_wait().expect("kos").is_none(), "the job still runs");
    env.write("go", b"");
    let mut rest = String::new();
    printed.read_to_string(&mut rest).expect("the rest");
    assert_eq!(rest, "two\n");
    assert!(following.wait().expect("kos").success());
    env.kos(&["down"], 0);
}

#[test]
fn jobs_are_listed_suspended_and_cancelled() {
    let env = started();
    file(&env, "patient", WAITING_JOB);
    let id = kos(&env, &["submit", "patient"], 0);
    let id = id.trim_end();
    wait_for("the start", || job_has_state(&env, "patient", "running"));
    let listed = kos(&env, &["ps"], 0);
    let (head, row) = listed.split_once('\n').expect("two lines");
    assert!(head.starts_with("ID  NAME") && row.starts_with(&format!("{id}   patient  root")), "{listed}");
    kos(&env, &["suspend", "patient"], 0);
    wait_for("the pause", || job_has_state(&env, "patient", "suspended"));
    kos(&env, &["resume", id], 0);
    wait_for("the rest", || job_has_state(&env, "patient", "running"));
    let output = kos(&env, &["cancel", "none", "patient"], 1);
    assert!(output.contains("none: there is no such job"), "{output}");
    kos(&env, &["wait", "patient"], 143);
    assert!(kos(&env, &["cancel", id], 1).contains("has already finished; its state is cancelled"));
    assert_eq!(kos(&env, &["ps"], 0).lines().count(), 1, "only the head");
    assert!(job_has_state(&env, "patient", "cancelled"));
    for (options, count) in [
        (&["--is=cancelled"][..], 1),
        (&["--is=cancelled", "--user=root", "--name=patient"], 1),
        (&["--is=done,running"], 0),
        (&["-a", "--user=4321"], 0),
        (&["-a", "--name=other"], 0),
    ] {
        let listed = kos(&env, &[&["ps"], options].concat(), 0);
        assert_eq!(listed.lines().count(), 1 + count, "{options:?}: {listed}");
        assert!(listed.lines().skip(1).all(|row| row.contains("  143  ")), "its exit status: {listed}");
    }
    kos(&env, &["ps", "--is=over"], 2);
    assert!(kos(&env, &["ps", "--user=nobody-here"], 1).contains("no such user"));
    env.kos(&["down"], 0);
}

#[test]
fn jobs_that_have_ended_are_removed_and_others_stay() {
    let env = started();
    file(&env, "lines", "#!/bin/sh\nseq 9\n");
    for id in ["1\n", "2\n", "3\n"] {
        assert_eq!(kos(&env, &["submit", "--wait", "lines"], 0), id);
    }
    let output = kos(&env, &["submit", "--cpus=4000", "--", "/bin/true"], 0);
    assert!(
        output.starts_with("4\n") && output.contains("job 4 is waiting: no node is large enough"),
        "{output}"
    );
    assert_eq!(kos(&env, &["logs", "-n", "2", "3"], 0), "8\n9\n");
    assert!(kos(&env, &["rm", "4", "1"], 1).contains("job 4: it has not finished; run `kos cancel 4`"));
    let jobs = || [1, 2, 3, 4].map(|id| env.mount().join(format!("jobs/{id}")).exists());
    assert_eq!(jobs(), [false, true, true, true]);
    kos(&env, &["rm", "--all"], 0);
    assert_eq!(jobs(), [false, false, false, true]);
    kos(&env, &["submit", "--cpus=4000", "--", "/bin/true"], 0);
    kos(&env, &["cancel", "--all"], 0);
    assert_eq!(kos(&env, &["ps", "--is=cancelled"], 0).lines().count(), 3);
    let used = kos(&env, &["usage"], 0);
    let words: Vec<_> = used.lines().nth(1).expect("a month").split_whitespace().collect();
    assert_eq!(words[1..4], ["root", "root", "3"], "those that ran and are removed: {used}");
    env.kos(&["down"], 0);
    env.kos(&["up"], 0);
    assert_eq!(kos(&env, &["usage"], 0), used);
    env.kos(&["down"], 0);
}

#[test]
fn ps_output_is_the_same_for_long_and_short_lists() {
    let env = started();
    let jobs = env.mount().join("jobs");
    for id in 0..70 {
        fs::write(jobs.join(format!("j{id}")), "#!/bin/sh\n#KOS --cpus=4000 --name=\"a b\"\n")
            .expect("submit");
    }
    fs::set_permissions(jobs.join("70"), Permissions::from_mode(0o700)).expect("chmod");
    let listed = |count: &str| -> Vec<Value> {
        let listed = kos(&env, &["ps", "--json", "-n", count], 0);
        let json = listed.lines().skip_while(|line| !line.starts_with('[')).collect::<Vec<_>>().join("\n");
        serde_json::from_str(json.split("\nkos: ").next().unwrap_or_default()).expect("json")
    };
    wait_for("the scheduler's pass", || listed("70").iter().all(|job| job["why"] == listed("1")[0]["why"]));
    let (all, few) = (listed("70"), listed("9"));
    assert_eq!((all.len(), &all[61..]), (70, &few[..]), "by one table, and each by its own files");
    let table = fs::read_to_string(env.mount().join("sched/jobs")).expect("table");
    assert_eq!(table.lines().count(), 70, "a line with the keys, and none of what others may not enter");
    assert!(table.lines().nth(1).is_some_and(|line| line.starts_with("69\t\"a b\"\t\"ready\"\t")), "{table}");
    env.kos(&["down"], 0);
}

#[test]
fn each_task_may_have_a_log_of_its_own() {
    let env = started();
    let task = ["--", "/bin/sh", "-c", "echo out $KOS_TASK; echo err $KOS_TASK >&2"];
    let own = ["submit", "--wait", "--array=4-5", "--output=%a.out", "--error=%u-%a.err"];
    kos(&env, &[&own[..], &task].concat(), 0);
    assert_eq!(kos(&env, &["logs", "--task=5", "1"], 0), "out 5\n");
    assert_eq!(kos(&env, &["logs", "--task=4", "--err", "1"], 0), "err 4\n");
    assert_eq!(kos(&env, &["logs", "1"], 0).lines().count(), 2);
    kos(&env, &[&["submit", "--wait", "--array=2"], &task[..]].concat(), 0);
    assert!(kos(&env, &["logs", "--task=1", "2"], 1).contains("output=%a.out"));
    kos(&env, &["submit", "--wait", "--", "/bin/sh", "-c", "echo no >&2"], 0);
    assert_eq!(kos(&env, &["logs", "3"], 0), "kos: job 3 wrote only to stderr; run `kos logs --err 3`\n");
    env.kos(&["down"], 0);
}

#[test]
fn ambiguous_name_selects_newest_job_and_lists_others() {
    let env = started();
    for _ in 0..2 {
        kos(&env, &["submit", "--cpus=4000", "--name=same", "--", "/bin/true"], 0);
    }
    assert_eq!(kos(&env, &["cancel", "same"], 0), "kos: chose job 2; other unfinished jobs named same: 1\n");
    assert!(job_has_state(&env, "same", "ready"));
    assert_eq!(kos(&env, &["cancel", "1"], 0), "");
    env.kos(&["down"], 0);
}

#[test]
fn submit_wait_shows_progress_on_a_terminal() {
    let env = started();
    file(&env, "patient", WAITING_JOB);
    let line = format!(
        "'{}' submit --wait --mount '{}' patient",
        env.command().get_program().display(),
        env.mount().display()
    );
    let mut terminal = Command::new("script");
    terminal.current_dir(env.root.path()).args([
        "--quiet",
        "--return",
        "--flush",
        "--command",
        &line,
        "shown",
    ]);
    let waiting = thread::scope(|scope| {
        let waiting = scope.spawn(|| expect(terminal, 0));
        let shown = || fs::read_to_string(env.root.path().join("shown")).unwrap_or_default();
        wait_for("a line that changes", || shown().matches(" running ").count() >= 2);
        env.write("go", b"");
        waiting.join().expect("script")
    });
    // The job prints "one", which must not appear here. Remove the state "done" from the progress line first,
    // because that word also contains "one".
    assert!(!waiting.replace(" done ", " ").contains("one"), "the job's output is not mixed in: {waiting}");
    env.kos(&["down"], 0);
}
