//! Tests of queueing: array jobs, retries, dependencies, scheduling policies and quotas.

use std::fs;
use std::thread;
use std::time::Duration;

use kos_tests::{Daemon, repository, wait_for};

use crate::{JobsDir, sh, status_value};

fn submit_script(jobs: &JobsDir, name: &str, options: &str, body: &str) {
    fs::write(jobs.dir.join(name), format!("#!/bin/sh\n#KOS {options}\n{body}\n")).expect("submitted");
}

fn views(jobs: &JobsDir, view: &str) -> Vec<String> {
    let entries = fs::read_dir(jobs.dir.join(view)).expect("lists").flatten();
    entries.map(|entry| entry.file_name().into_string().expect("text")).collect()
}

#[test]
fn each_task_of_an_array_runs_once() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    submit_script(&jobs, "all", "--array=1-39:2%3", "echo $KOS_TASK $KOS_TASKS >> $KOS_RESULT/numbers");
    assert_eq!(jobs.wait("all"), "0\n");
    let text = jobs.read("all", "result/numbers");
    let mut numbers: Vec<u32> = text
        .lines()
        .map(|line| line.strip_suffix(" 20").expect("of 20").parse().expect("a number"))
        .collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (1..40).step_by(2).collect::<Vec<_>>());
    let status = jobs.read("all", "status");
    assert_eq!(
        (status_value(&status, "tasks"), status_value(&status, "tasks_done")),
        ("20".into(), "20".into())
    );
    assert_eq!(views(&jobs, "done"), ["1"]);
    daemon.stop();
}

#[test]
fn a_process_runs_a_batch_of_an_array() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let numbers = |name: &str, mark: &str| {
        let stdout = jobs.read(name, "stdout");
        let mut numbers: Vec<u32> = stdout
            .split(['\0', '\n'])
            .filter_map(|text| Some(text.strip_prefix(mark)?.parse().expect("a number")))
            .collect();
        numbers.sort_unstable();
        numbers
    };
    let body =
        "for n in $(seq $KOS_TASK $KOS_TASK_STEP $KOS_TASK_LAST); do echo n=$n; done; echo of=$KOS_TASKS";
    submit_script(&jobs, "script", "--array=1-19:2%2 --batch=4", body);
    assert_eq!((jobs.wait("script"), jobs.status("script", "tasks_done")), ("0\n".into(), "3".into()));
    assert_eq!(numbers("script", "n="), (1..20).step_by(2).collect::<Vec<_>>());
    assert_eq!(numbers("script", "of="), [10; 3]);

    let module = daemon.mem().join("task.wasm");
    let source = repository().join("kernels/kernel/tests/kernels/task.wat");
    fs::write(&module, wat::parse_file(source).expect("a module")).expect("module");
    let text = format!("command = [{:?}]\narray = \"0-60:2\"\nbatch = 10\n", module.display().to_string());
    fs::write(jobs.dir.join("wasm"), &text).expect("submitted");
    assert_eq!(jobs.wait("wasm"), "0\n", "{}", jobs.read("wasm", "stderr"));
    assert_eq!((jobs.status("wasm", "tasks"), numbers("wasm", "KOS_TASK=").len()), ("4".into(), 31));
    assert_eq!(numbers("wasm", "JOB_COMPLETION_INDEX="), (0..61).step_by(2).collect::<Vec<_>>());
    fs::write(jobs.dir.join("wasm"), text.replace("0-60:2", "3-33:10")).expect("submitted");
    assert_eq!((jobs.wait("wasm"), jobs.status("wasm", "tasks_failed")), ("3\n".into(), "1".into()));
    assert!(jobs.read("wasm", "stderr").ends_with("4 of 4 tasks failed\n"));
    daemon.stop();
}

#[test]
fn a_task_that_failed_is_tried_again() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let body = "echo $KOS_TASK $KOS_ATTEMPT; [ $KOS_TASK != 1 ] || [ $KOS_ATTEMPT = 3 ]";
    submit_script(&jobs, "again", "--array=3 --retries=2 --backoff=1", body);
    assert_eq!(jobs.wait("again"), "0\n");
    let stdout = jobs.read("again", "stdout");
    let mut attempts: Vec<_> = stdout.lines().collect();
    attempts.sort_unstable();
    assert_eq!(attempts, ["0 1", "1 1", "1 2", "1 3", "2 1"]);
    submit_script(&jobs, "never", "--array=2 --retries=1 --backoff=1", "exit 4$KOS_TASK");
    assert_eq!((jobs.wait("never"), jobs.status("never", "tasks_failed")), ("41\n".into(), "2".into()));
    let tasks = jobs.read("never", "tasks");
    assert!(tasks.lines().skip(1).all(|line| line.contains("\tfailed\t2\t4")), "{tasks}");
    submit_script(&jobs, "later", "--name=later --retries=1 --backoff=3000", "exit 4");
    let why = "its last attempt failed; the next one begins in 50 min";
    wait_for("the first attempt", || jobs.read("later", "why") == format!("{why}\n"));
    for list in ["queue", "jobs"] {
        let text = fs::read_to_string(daemon.mount().join("sched").join(list)).expect("reads");
        assert!(text.lines().any(|line| line.contains("later") && line.contains(why)), "{list}: {text}");
    }
    daemon.stop();
}

#[test]
fn dependent_jobs_wait_and_report_why() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    submit_script(&jobs, "first", "--name=first", "until [ -e go ]; do sleep 0.02; done; exit 3");
    submit_script(&jobs, "second", "--afternotok=first", "cat $KOS_MOUNT/jobs/by-name/first/wait");
    submit_script(&jobs, "third", "--afterok=first", "echo ran");
    // Poll, because the jobs reach the state `waiting` with a delay. The daemon first needs the FUSE release
    // request for each job file, and the kernel sends that request after close(2) has returned.
    for name in ["second", "third"] {
        wait_for("the close", || jobs.status(name, "state") == "\"waiting\"");
    }
    assert_eq!(jobs.read("second", "why"), "it begins after these jobs have finished: 1\n");
    // Wait for the first job to start, because until then it is also listed as queued.
    wait_for("the first", || jobs.read("first", "why").starts_with("it runs on "));
    let mut queued = views(&jobs, "queued");
    queued.sort_unstable();
    assert_eq!(queued, ["2", "3"]);
    fs::write(jobs.by_name("first").join("work/go"), "").expect("go");
    assert_eq!((jobs.wait("second"), jobs.read("second", "stdout")), ("0\n".into(), "3\n".into()));
    assert_eq!((jobs.wait("third"), jobs.status("third", "state")), ("143\n".into(), "\"cancelled\"".into()));
    assert!(jobs.status("third", "reason").contains("job 1 is failed"));
    fs::write(jobs.dir.join("late"), "command = \"true\"\nafterok = \"first\"\n").expect("written");
    assert!(jobs.why_rejected("late").contains("never start"), "{}", jobs.why_rejected("late"));
    daemon.stop();
}

#[test]
fn a_large_array_runs_to_its_end() {
    let scale: u32 = std::env::var("KOS_SCALE").map_or(1, |n| n.parse().expect("KOS_SCALE: a number"));
    let tasks = 1000 * scale;
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    // Every tenth task fails on its first attempt.
    let body = "echo $KOS_TASK; [ $KOS_ATTEMPT = 2 ] || [ $((KOS_TASK % 10)) != 0 ]";
    let options = format!("--array={tasks} --retries=1 --backoff=1 --sandbox=light");
    submit_script(&jobs, "large", &options, body);
    assert_eq!(jobs.wait_at_most("large", "600"), "0\n");
    let stdout = jobs.read("large", "stdout");
    let mut numbers: Vec<u32> = stdout.lines().map(|line| line.parse().expect("a number")).collect();
    numbers.sort_unstable();
    let twice = (0..tasks).step_by(10);
    let mut expected: Vec<u32> = (0..tasks).chain(twice).collect();
    expected.sort_unstable();
    assert!(numbers == expected, "{} lines", numbers.len());
    assert_eq!(jobs.status("large", "tasks_done"), tasks.to_string());
    daemon.stop();
}

#[test]
fn suspended_job_makes_no_progress() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    submit_script(&jobs, "ticks", "--time=1h", "while :; do echo; sleep 0.02; done");
    let bytes = || jobs.read("ticks", "stdout").len();
    let ctl = |word: &str| fs::write(jobs.by_name("ticks").join("ctl"), word).expect("ctl");
    wait_for("the job to start", || bytes() > 3);
    ctl("suspend");
    assert_eq!(jobs.status("ticks", "state"), "\"suspended\"");
    wait_for("a pause", || {
        let before = bytes();
        thread::sleep(Duration::from_millis(500));
        bytes() == before
    });
    let before = bytes();
    ctl("resume");
    wait_for("more", || bytes() > before);
    ctl("suspend");
    ctl("kill");
    assert_eq!(jobs.status("ticks", "state").replace("suspended", "cancelled"), "\"cancelled\"");
    assert_eq!(jobs.wait("ticks").trim().parse::<u32>().map(|exit| exit > 128), Ok(true));
    daemon.stop();
}

#[test]
fn next_attempt_resumes_from_checkpoint() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    // The signal that asks a job to save a checkpoint must go only to the job's main process. The child
    // processes have no handler for the signal, so it would kill them.
    let body = "n=$(cat saved 2>/dev/null || echo 0); trap 'echo $n > saved.new; mv saved.new saved' USR1\n\
                while [ $n -lt 1000 ]; do n=$((n + 1)); sleep 0.02; [ ! -e go ] || exit 0; done";
    for sandbox in ["full", "light"] {
        submit_script(&jobs, sandbox, &format!("--checkpoint=USR1:1 --sandbox={sandbox}"), body);
        let saved = || fs::read_to_string(jobs.by_name(sandbox).join("work/saved")).unwrap_or_default();
        wait_for("the second time", || saved().trim().parse::<u32>().is_ok_and(|n| n > 50));
    }
    daemon.kill();
    daemon.spawn();
    for sandbox in ["full", "light"] {
        wait_for("the next attempt", || jobs.status(sandbox, "attempt") == "2");
        fs::write(jobs.by_name(sandbox).join("work/go"), "").expect("go");
        assert_eq!(jobs.wait(sandbox), "0\n");
    }
    daemon.stop();
}

#[test]
fn the_policy_is_changed_while_jobs_run() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let policy = daemon.mount().join("sched/policy");
    assert!(fs::read_to_string(&policy).expect("reads").starts_with("policy = \"fifo\"\n"));
    let cores = thread::available_parallelism().expect("cores").get().max(2);
    let all = format!("--cpus={cores}");
    submit_script(&jobs, "low", &format!("{all} --priority=2"), "while :; do echo; sleep 0.02; done");
    wait_for("the job to start", || jobs.read("low", "stdout").len() > 3);
    submit_script(&jobs, "high", &format!("{all} --priority=9"), "echo ran");
    wait_for("a reason", || jobs.read("high", "why").contains("cpus, 0 are free on"));
    // The job appears in the queue even before the scheduler has examined it.
    let queue = fs::read_to_string(daemon.mount().join("sched/queue")).expect("reads");
    assert!(queue.starts_with("2\thigh\t"), "{queue}");
    let refused = fs::write(&policy, "policy = \"best\"\n").expect_err("no such policy");
    assert_eq!(refused.raw_os_error(), Some(libc::EINVAL));
    fs::write(&policy, "policy = \"priority\"\n").expect("another policy");
    assert_eq!((jobs.wait("high"), jobs.read("high", "stdout")), ("0\n".into(), "ran\n".into()));
    let before = jobs.read("low", "stdout").len();
    wait_for("the preempted job to resume", || jobs.read("low", "stdout").len() > before);
    assert_eq!(jobs.status("low", "attempt"), "1", "the job was only suspended");
    let metrics = fs::read_to_string(daemon.mount().join("sched/metrics")).expect("reads");
    assert!(status_value(&metrics, "context_switches").parse::<u32>().expect("a number") > 0, "{metrics}");
    submit_script(&jobs, "large", "--cpus=4000", "true");
    wait_for("a reason", || jobs.read("large", "why").contains("no node is large enough"));
    daemon.kill();
    daemon.spawn();
    assert!(fs::read_to_string(&policy).expect("reads").starts_with("policy = \"priority\"\n"), "it is kept");
    daemon.stop();
}

#[test]
fn user_job_quotas_are_enforced() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let quotas = daemon.mount().join("sched/quotas");
    let copied = sh(
        "cp sched/quotas mem/copy && cp mem/copy sched/quotas && cmp mem/copy sched/quotas",
        &daemon.mount(),
    );
    assert!(copied.status.success(), "{copied:?}");
    assert!(fs::read_to_string(&quotas).expect("reads").contains("\n[jobs.AI_INFERENCE]\n"), "the presets");
    fs::write(&quotas, "[jobs.AI_INFERENCE]\n[users.root]\nrunning = 1\nqueued = 1\n").expect("written");
    let refused = fs::write(&quotas, "[users.nobody-here]\n").expect_err("no such user");
    assert_eq!(refused.raw_os_error(), Some(libc::EINVAL));
    daemon.kill();
    daemon.spawn();
    let kept = fs::read_to_string(&quotas).expect("reads");
    assert_eq!(kept, "[jobs.AI_INFERENCE]\n[users.0]  # root\nrunning = 1\nqueued = 1\n");

    let body = "touch $KOS_RESULT/begun; until [ -e $KOS_RESULT/go ]; do sleep 0.02; done";
    let has_begun = |name| jobs.by_name(name).join("result/begun").exists();
    submit_script(&jobs, "first", "", body);
    wait_for("the job to start", || has_begun("first"));
    submit_script(&jobs, "second", "--type=AI_INFERENCE", body);
    let why = "sched/quotas: user 0 may use 1 tasks at once; 1 are in use, and this job needs 1";
    wait_for("a reason", || jobs.read("second", "why").contains(why));
    let third = sh("printf '#!/bin/sh\n' > ../mem/third && cp ../mem/third .", &jobs.dir);
    let output = String::from_utf8_lossy(&third.stderr).into_owned();
    assert!(!third.status.success() && output.contains("quota exceeded"), "{output}");
    assert!(jobs.why_rejected("third").starts_with("user 0 has reached the limit of 1 waiting jobs"));
    // A suspended job still counts against the quota.
    fs::write(jobs.by_name("first").join("ctl"), "suspend").expect("suspended");
    wait_for("a pause", || jobs.status("first", "state") == "\"suspended\"");
    thread::sleep(Duration::from_secs(1));
    assert!(!has_begun("second"), "a suspended job keeps its quota");
    fs::write(jobs.by_name("first").join("ctl"), "resume").expect("resumed");

    fs::write(&quotas, "[jobs.AI_INFERENCE]\n").expect("written");
    wait_for("the second job to start", || has_begun("second"));
    for name in ["first", "second"] {
        fs::write(jobs.by_name(name).join("result/go"), "").expect("go");
        assert_eq!(jobs.wait(name), "0\n");
    }
    daemon.stop();
}

#[test]
fn yaml_json_kubernetes_and_slurm_specs_run() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    crate::images::store_image(&daemon, &["busybox"]);
    let kubernetes = "apiVersion: batch/v1\nkind: Job\nmetadata:\n  name: k\nspec:\n  completions: 2\n  template:\n    spec:\n\
                      \x20     restartPolicy: Never\n      containers:\n      - name: c\n        image: busybox\n\
                      \x20       command: [sh, -c, \"echo of kubernetes\"]\n";
    for (name, text, prints) in [
        ("yaml", "command: echo of yaml\n", "of yaml\n"),
        ("json", "{\"command\": [\"echo\", \"of json\"]}", "of json\n"),
        ("kubernetes", kubernetes, "of kubernetes\nof kubernetes\n"),
        ("slurm", "#!/bin/sh\n#SBATCH --array=7 -t 5\necho of slurm $SLURM_ARRAY_TASK_ID\n", "of slurm 7\n"),
    ] {
        fs::write(jobs.dir.join(name), text).expect("written");
        assert_eq!((jobs.wait(name), jobs.read(name, "stdout")), ("0\n".into(), prints.into()), "{name}");
    }
    let cpu = status_value(&jobs.read("slurm", "metrics"), "turnaround_seconds");
    assert!(cpu.parse::<f64>().is_ok_and(|seconds| seconds < 600.0), "{cpu}");
    let removed = sh("rm -r [0-9]*", &jobs.dir);
    assert!(removed.status.success(), "{removed:?}");
    assert_eq!(views(&jobs, "done"), [""; 0]);
    daemon.stop();
}
