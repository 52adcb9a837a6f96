//! Replays the Slurm commands that real workflow tools issue. `tests/slurm` has one file per tool, with its
//! recorded calls and their expected output.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::SystemTime;

use kos_tests::{Daemon, binary, repository, wait_for};
use serde_json::Value;

use crate::{JobsDir, status_value};

const PLACEHOLDERS: [&str; 6] = ["@JOB@", "@DIR@", "@USER@", "@NODE@", "@RUN@", "@TWO_DAYS_AGO@"];

/// Replays the recorded Slurm commands of one workflow tool. They run in `dir`, a directory on the mount that
/// jobs can write to.
struct SlurmToolReplay<'a> {
    commands: &'a Path,
    mount: PathBuf,
    dir: PathBuf,
    name: String,
    /// The value to substitute for each placeholder in `PLACEHOLDERS`.
    substitutions: [String; PLACEHOLDERS.len()],
}

impl SlurmToolReplay<'_> {
    fn substitute(&self, text: &str) -> String {
        PLACEHOLDERS
            .iter()
            .zip(&self.substitutions)
            .fold(text.to_owned(), |text, (placeholder, known)| text.replace(placeholder, known))
    }

    fn words(&self, call: &Value) -> Vec<String> {
        let words = call["call"].as_array().expect("a call").iter();
        words.map(|word| self.substitute(word.as_str().expect("a word"))).collect()
    }

    fn run(&self, words: &[String], call: &Value) -> Output {
        let path = format!("{}:{}", self.commands.display(), std::env::var("PATH").expect("PATH"));
        let mut command = Command::new(self.commands.join(&words[0]));
        command.args(&words[1..]).env("PATH", path).env("KOS_MOUNT", &self.mount).current_dir(&self.dir);
        command.env("KOS_CONFIG", "/dev/null").stdin(Stdio::null());
        for (name, value) in call["env"].as_object().into_iter().flatten() {
            command.env(name, value.as_str().expect("a value"));
        }
        if let Some(text) = call["stdin"].as_str() {
            let file = self.dir.join("stdin");
            fs::write(&file, self.substitute(text)).expect("stdin");
            command.stdin(fs::File::open(file).expect("stdin"));
        }
        command.output().expect("a command")
    }

    fn call(&mut self, call: &Value) {
        let words = self.words(call);
        let script = call["script"].as_str().map(|text| {
            let path = self.dir.join(words.last().expect("a script"));
            fs::write(&path, self.substitute(text)).expect("script");
            path
        });
        let mut output = self.run(&words, call);
        if let Some(path) = script.filter(|_| call["then"] == "remove the script") {
            fs::remove_file(path).expect("script");
        }
        if words[0] == "sbatch" {
            let printed = text(&output.stdout);
            self.substitutions[0] = printed.rsplit(' ').next().expect("a number").trim_end().to_owned();
        }
        let wanted = self.substitute(call["out"].as_str().expect("what it prints"));
        let ignored = call["ignore"].as_str().unwrap_or_default();
        if call["until"] == true {
            wait_for(&format!("{}: {words:?}: {wanted}", self.name), || {
                output = self.run(&words, call);
                output_matches(&text(&output.stdout), &wanted, ignored)
            });
        }
        let message = format!("{}: {words:?}: {output:?}", self.name);
        assert_eq!(output.status.code().map(i64::from), call["exit"].as_i64(), "{message}");
        assert!(
            call["maybe"] == true || output_matches(&text(&output.stdout), &wanted, ignored),
            "{message}: {wanted}"
        );
        assert_eq!(text(&output.stderr), call["err"].as_str().unwrap_or_default(), "{message}");
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("text")
}

/// Returns true if a command's output matches the expected output.
///
/// `ignored` describes a part of the output to leave out of the comparison, such as "the node". If it is
/// empty, the match must be exact. If it is not empty, extra lines and differences in whitespace are accepted
/// too.
fn output_matches(printed: &str, wanted: &str, ignored: &str) -> bool {
    if ignored.is_empty() {
        return printed == wanted;
    }
    let plain = |line: &str| {
        let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
        let node = if ignored.contains("the node") { line.rfind('|') } else { None };
        line[..node.unwrap_or(line.len())].to_owned()
    };
    let printed: Vec<_> = printed.lines().map(plain).collect();
    // Skip the lines for job steps, whose IDs contain a dot.
    let mut wanted = wanted.lines().filter(|line| !line.split('|').next().is_some_and(|id| id.contains('.')));
    ignored == "what it prints" || wanted.all(|line| printed.contains(&plain(line)))
}

fn commands(daemon: &Daemon) -> PathBuf {
    // Copy `kos` onto the mount, because it may have been built under the host's /tmp, which jobs cannot see.
    let (dir, kos) = (daemon.mem().join("bin"), daemon.mem().join("kos"));
    kos_tests::copy_binary("kos", &kos);
    let made = Command::new(kos).arg("slurm").arg(&dir).output().expect("kos");
    assert!(made.status.success() && text(&made.stdout).starts_with("export PATH="), "{made:?}");
    dir
}

fn client<'a>(daemon: &Daemon, commands: &'a Path, name: &str) -> SlurmToolReplay<'a> {
    let dir = daemon.mem().join(name);
    fs::create_dir(&dir).expect("mkdir");
    let host = fs::read_to_string("/proc/sys/kernel/hostname").expect("hostname");
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a clock").as_secs().cast_signed();
    let known = [
        "0",
        &dir.to_string_lossy(),
        "root",
        host.trim(),
        &format!("run-{name}-{now}"),
        &kos_types::utc(now - 2 * 86_400)[..10],
    ];
    SlurmToolReplay {
        commands,
        mount: daemon.mount(),
        dir: dir.clone(),
        name: name.to_owned(),
        substitutions: known.map(str::to_owned),
    }
}

#[test]
fn recorded_tool_calls_get_slurm_compatible_output() {
    let mut daemon = Daemon::start();
    let commands = commands(&daemon);
    let files = fs::read_dir(repository().join("tests/slurm")).expect("lists").flatten();
    let mut files: Vec<_> = files.map(|file| file.path()).collect();
    files.retain(|path| path.extension().is_some_and(|kind| kind == "jsonl"));
    files.sort();
    assert!(files.len() >= 9, "{files:?}");
    for path in files {
        let mut client = client(&daemon, &commands, &path.file_stem().expect("a name").to_string_lossy());
        let lines = fs::read_to_string(path).expect("calls");
        for line in lines.lines().skip(1) {
            let line: Value = serde_json::from_str(line).expect("json");
            if line["file"].is_null() {
                client.call(&line);
                continue;
            }
            let [path, has] = ["file", "has"].map(|key| client.substitute(line[key].as_str().expect("text")));
            // Tasks print in any order.
            let sorted = |text: &str| {
                let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
                lines.sort();
                lines
            };
            wait_for(&format!("{path}: {has}"), || {
                fs::read_to_string(&path).is_ok_and(|text| sorted(&text) == sorted(&has))
            });
        }
    }
    daemon.stop();
}

/// Submits a script with `sbatch` and returns the job ID.
fn batch(client: &SlurmToolReplay<'_>, script: &str) -> String {
    fs::write(client.dir.join("script"), script).expect("script");
    let words = ["sbatch", "--parsable", "script"].map(str::to_owned);
    let output = client.run(&words, &Value::Null);
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout).trim_end().to_owned()
}

#[test]
fn job_is_signalled_before_time_limit_and_can_requeue() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let commands = commands(&daemon);
    let client = client(&daemon, &commands, "own");
    // `--signal` requests a warning signal before the time limit. The signal must go to the process that
    // `srun` started, and the batch script must continue. Each job has 15 s to install its signal handler.
    let step = r#"$SIG{USR1} = sub { print "told\n"; exit 3 }; sleep 60"#;
    let script =
        format!("#!/bin/bash\n#SBATCH --time=0:43 --signal=USR1@28\nsrun perl -e '{step}'\necho then $?\n");
    let id = batch(&client, &script);
    assert_eq!((jobs.wait("script"), jobs.read("script", "stdout")), ("0\n".into(), "told\nthen 3\n".into()));
    let output = client.dir.join(format!("slurm-{id}.out"));
    assert_eq!(fs::read_to_string(output).expect("beside the script"), "told\nthen 3\n");
    let script = "#!/bin/bash\n#SBATCH --time=0:43 --signal=B:USR1@28\ntrap 'echo told; exit' USR1\nwhile sleep 0.1; do :; done\n";
    batch(&client, script);
    assert_eq!((jobs.wait("script"), jobs.read("script", "stdout")), ("0\n".into(), "told\n".into()));

    let script = "#!/bin/bash\n#SBATCH --time=1\necho $SLURM_JOB_ID ${SLURM_RESTART_COUNT:-first}\n\
                  [ \"$SLURM_RESTART_COUNT\" ] || { scontrol requeue $SLURM_JOB_ID; sleep 60; }\n";
    let id = batch(&client, script);
    assert_eq!(jobs.wait("script"), "0\n", "{}", jobs.read("script", "stderr"));
    assert_eq!(jobs.read("script", "stdout"), format!("{id} first\n{id} 1\n"));
    assert_eq!(status_value(&jobs.read("script", "status"), "attempt"), "2");
    daemon.stop();
}

#[test]
fn slurm_commands_do_not_overwrite_existing_files() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let make = || Command::new(binary("kos")).arg("slurm").arg(dir.path()).output().expect("kos");
    assert!(make().status.success() && make().status.success(), "a second time, too");
    fs::remove_file(dir.path().join("squeue")).expect("remove");
    fs::write(dir.path().join("squeue"), "the real one").expect("write");
    fs::remove_file(dir.path().join("sinfo")).expect("remove");
    let refused = make();
    let message = text(&refused.stderr);
    assert!(
        !refused.status.success() && message.contains("squeue: other files with these names already exist"),
        "{message}"
    );
    assert!(!dir.path().join("sinfo").exists(), "all or none");
}

#[test]
fn scancel_cancels_only_the_jobs_that_all_its_options_select() {
    let mut daemon = Daemon::start();
    let commands = commands(&daemon);
    let client = client(&daemon, &commands, "scancel");
    let run = |line: &str, answer: &str| {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let output = client.run(&words, &serde_json::json!({ "stdin": answer }));
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout)
    };
    let id = batch(&client, "#!/bin/sh\n#SBATCH -p cpu -J chosen\nsleep 600\n");
    let state = || run(&format!("squeue -h -o %T -j {id}"), "");
    wait_for("the job to run", || state() == "RUNNING\n");
    for filter in ["--partition=gpu", "--nodelist=elsewhere", "--interactive"] {
        run(&format!("scancel --name=chosen {filter}"), "n\n");
    }
    // Run another job to completion first, so that a wrong cancellation would have had time to take effect.
    fs::write(client.dir.join("later"), "#!/bin/sh\n").expect("a script");
    run("sbatch later", "");
    assert_eq!((JobsDir::of(&daemon).wait("later"), state()), ("0\n".into(), "RUNNING\n".into()));
    run("scancel --name=chosen --partition=cpu --interactive", "y\n");
    wait_for("the job to end", || run("squeue -h --name=chosen", "").is_empty());
    daemon.stop();
}

#[test]
fn options_and_variables_are_honoured_or_refused() {
    let mut daemon = Daemon::start();
    let commands = commands(&daemon);
    let client = client(&daemon, &commands, "options");
    for (line, wanted) in [
        ("sbatch --test-only --wrap true; squeue -h", ""),
        ("SBATCH_PARTITION=gpu SBATCH_JOB_NAME=lost sbatch -QH -J a -t 5 --gres gpu:2 --wrap true", ""),
        ("sbatch -Q --hold -J b -A lab -a 2-6 --wrap true; scancel '2_[3-4,6]'", ""),
        ("SQUEUE_FORMAT='%j %P %L %b %r' squeue -h -p gpu", "a gpu 00:05:00 gres:gpu:2 JobHeldUser\n"),
        ("squeue -h -S -j,i -o %i; squeue -h -w elsewhere", "2_2\n2_5\n1\n"),
        ("squeue -hl -A lab | grep -c PENDING", "2\n"),
        (
            "scancel --me '' || squeue --start || sacct -T || sinfo -T || squeue -M other || echo refused",
            "refused\n",
        ),
        ("scancel -A lab; sacct -nP -o JobName -S 2999-01-01; sacct -n -E 2001-01-01", "a\n"),
        ("sinfo -h -t down; sinfo -h -n elsewhere; scontrol show node | grep -c ^NodeName=", "1\n"),
        ("for word in a b; do sbatch -QW -o log --wrap \"echo $word\"; done; cat log", "b\n"),
        ("sbatch -QW -o log --open-mode=append --wrap 'echo c'; cat log", "b\nc\n"),
        ("sbatch -QW -o shared -a 1-2%1 --wrap 'echo x'; cat shared", "x\nx\n"),
        ("sbatch -QW -o log/below --wrap true || echo failed", "failed\n"),
        ("id=$(sbatch --parsable -H --wrap true); scontrol release $id; cat $KOS_MOUNT/jobs/$id/wait", "0\n"),
    ] {
        let output = client.run(&["/bin/sh", "-ec", line].map(str::to_owned), &Value::Null);
        assert!(output.status.success() && text(&output.stdout) == wanted, "{line}: {output:?}");
    }
    // A script that was not submitted with `sbatch` can also call Slurm commands, as long as `kos` is on its
    // PATH.
    let jobs = JobsDir::of(&daemon);
    let script = "#!/bin/bash\n#SBATCH -n 1\nPATH=$KOS_MOUNT/mem\nscontrol show hostname 'n[1-2]'\n";
    fs::write(jobs.dir.join("direct"), script).expect("submitted");
    assert_eq!((jobs.wait("direct"), jobs.read("direct", "stdout")), ("0\n".into(), "n1\nn2\n".into()));
    daemon.stop();
}
