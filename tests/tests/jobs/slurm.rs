//! Tests of Slurm batch scripts: their environment, working directory, output files and array task IDs.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use kos_tests::{Daemon, binary, wait_for};
use tempfile::TempDir;

use crate::steps::login;
use crate::{JobsDir, sh, sh_as, status_value};

/// Runs `kos` against the test's mount, in `dir` and with the extra environment variables `env`.
fn kos(jobs: &JobsDir, dir: &Path, env: &[(&str, &str)], args: &[&str]) -> Output {
    let mut command = Command::new(binary("kos"));
    command.args(args).arg("--mount").arg(jobs.dir.join(".."));
    command.current_dir(dir).envs(env.iter().copied()).output().expect("kos")
}

fn combined_output(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned()).concat()
}

/// Submits a bash script with the body `lines`, waits for it, and returns its exit status.
fn run(jobs: &JobsDir, name: &str, lines: &str) -> String {
    let source = TempDir::new().expect("temporary directory");
    fs::write(source.path().join(name), format!("#!/bin/bash\n{lines}\n")).expect("script");
    let submission = sh(&format!("cp {name} {}", jobs.dir.display()), source.path());
    assert!(submission.status.success(), "{submission:?} {}", jobs.why_rejected(name));
    jobs.wait(name)
}

#[test]
fn a_script_finds_the_variables_of_slurm() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let lines = "#SBATCH -J vars -n 2 --mem=1G --time=10\nenv | grep ^SLURM | sort; hostname; date +%s";
    assert_eq!(run(&jobs, "vars", lines), "0\n", "{}", jobs.read("vars", "stderr"));
    let text = jobs.read("vars", "stdout");
    let of = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(&format!("SLURM_{name}="))).unwrap_or("?")
    };
    let id = jobs.status("vars", "id");
    for (name, wanted) in [
        ("JOB_ID", &*id),
        ("JOBID", &id),
        ("JOB_NAME", "vars"),
        ("NNODES", "1"),
        ("JOB_NUM_NODES", "1"),
        ("NTASKS", "2"),
        ("NPROCS", "2"),
        ("TASKS_PER_NODE", "2"),
        ("NTASKS_PER_NODE", "2"),
        ("CPUS_PER_TASK", "1"),
        ("CPUS_ON_NODE", "2"),
        ("PROCID", "0"),
        ("LOCALID", "0"),
        ("NODEID", "0"),
        ("MEM_PER_NODE", "1024"),
        ("JOB_USER", "root"),
        ("STEP_ID", "?"),
        ("ARRAY_JOB_ID", "?"),
    ] {
        assert_eq!(of(name), wanted, "{name}: {text}");
    }
    let [.., host, now] = text.lines().collect::<Vec<_>>()[..] else { panic!("{text}") };
    assert_eq!([of("NODELIST"), of("JOB_NODELIST")], [host; 2], "MPI looks for its own name");
    let seconds = |text: &str| text.parse::<u64>().expect("seconds");
    assert!(seconds(now) < seconds(of("JOB_END_TIME")), "{text}");
    daemon.stop();
}

#[test]
fn srun_runs_the_steps_of_a_script() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let steps = "#SBATCH -n 2\nset -e\nsrun -n1 --cpu-bind=q sh -c 'echo \"$0\" of $SLURM_NTASKS' '\"one\"'
        srun -l sh -c 'echo $SLURM_PROCID' | sort\nsrun -n 2 -o step-%t sh -c 'echo $SLURM_PROCID'; cat step-*
        timeout 9 srun --ntasks=2 sh -c 'exit $((SLURM_PROCID + 3))' || echo $?\nsrun -n3 true";
    let wanted = "\"one\" of 1\n0: 0\n1: 1\n0\n1\n4\n";
    for sandbox in ["full", "light"] {
        assert_eq!(run(&jobs, sandbox, &format!("#KOS --sandbox={sandbox}\n{steps}")), "1\n");
        assert_eq!(jobs.read(sandbox, "stdout"), wanted, "{}", jobs.read(sandbox, "stderr"));
        let why = jobs.read(sandbox, "stderr");
        assert!(why.contains("3 tasks of 1 cores") && why.contains("the job's 2 cores"), "{why}");
    }
    // `srun` is also available to a job that restricts its file access with `--reads`.
    let narrow = format!("#SBATCH -n 1\n#KOS --reads={}\nsrun echo yes", daemon.mem().display());
    assert_eq!(run(&jobs, "narrow", &narrow), "0\n", "{}", jobs.read("narrow", "stderr"));
    // `srun` must still be found after a login shell resets PATH.
    fs::write(jobs.dir.join("login"), "#!/bin/bash -l\n#SBATCH -n 1\nPATH=/usr/bin:/bin\nsrun echo yes\n")
        .expect("drop");
    assert_eq!((jobs.wait("login"), jobs.read("login", "stdout")), ("0\n".into(), "yes\n".into()));
    daemon.stop();
}

#[test]
fn home_directory_is_persistent_and_private() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let script = "[ -e ~/.cache/words ] || { mkdir -p ~/.cache; echo kept > ~/.cache/words; }; cat ~/.cache/words; echo $USER";
    for (name, sandbox) in [("a", "full"), ("b", "light")] {
        for uid in [0, 4321] {
            let name = format!("{name}{uid}");
            let drop = format!("printf '%s\\n' '#!/bin/sh' '#KOS --sandbox={sandbox}' '{script}' > {name}");
            let submission = sh_as(uid, &drop, &jobs.dir);
            assert!(submission.status.success(), "{submission:?}");
            let user = if uid == 0 { "root" } else { "4321" };
            assert_eq!(jobs.wait(&name), "0\n", "{}", jobs.read(&name, "stderr"));
            assert_eq!(jobs.read(&name, "stdout"), format!("kept\n{user}\n"));
        }
    }
    let homes = daemon.mount().join("home");
    assert!(homes.join("0/.cache/words").exists() && homes.join("4321/.cache/words").exists());
    assert!(sh_as(4321, "ls 4321", &homes).status.success());
    for uid in [4322, 4321] {
        assert!(!sh_as(uid, "ls 0", &homes).status.success(), "{uid} looks into root's");
        assert!(!sh_as(uid, "mkdir 9", &homes).status.success());
    }
    // Files in the user's real home directory are also visible in the job's home directory.
    if let Some(own) =
        fs::read_dir("/root").expect("lists").flatten().find(|own| own.file_name() == ".profile")
    {
        let found = fs::read(homes.join("0/.profile")).expect("a link");
        assert!(found == fs::read(own.path()).expect("reads"));
    }
    daemon.stop();
}

#[test]
fn export_option_controls_inherited_environment() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let source = TempDir::new().expect("temporary directory");
    let env =
        [("SAMPLE", "se ven"), ("OTHER", "1"), ("TMPDIR", "/none"), ("SLURM_NNODES", "9"), ("KOS_CPUS", "9")];
    let print = "echo \"$SAMPLE,$OTHER,$TMPDIR,$SLURM_NNODES,$KOS_CPUS\"";
    for (name, options, wanted) in [
        ("unasked", "--time=5", "se ven,1,/tmp,1,1\n"),
        ("all", "--export=ALL,OTHER=2", "se ven,2,/tmp,1,1\n"),
        ("named", "--export=SAMPLE", "se ven,,/tmp,1,1\n"),
        ("none", "--export=NONE", ",,/tmp,1,1\n"),
    ] {
        fs::write(source.path().join(name), format!("#!/bin/bash\n#SBATCH {options}\n{print}\n"))
            .expect("script");
        let submitted = kos(&jobs, source.path(), &env, &["submit", "--wait", name]);
        assert!(submitted.status.success(), "{}", combined_output(&submitted));
        assert_eq!(jobs.read(name, "stdout"), wanted, "{name}");
        let copy = Command::new("cp").arg(name).arg(&jobs.dir).envs(env).current_dir(source.path()).status();
        assert!(copy.expect("cp").success());
        assert_eq!(
            (jobs.wait(name), jobs.read(name, "stdout")),
            ("0\n".into(), wanted.into()),
            "{name}, by cp"
        );
    }
    // If a shell writes the job file by redirection, the job cannot inherit the shell's variables. kosfs
    // treats them as unknown, because they may have changed since the shell started.
    let submission = sh(&format!("export SAMPLE=1; cat all > {}/written", jobs.dir.display()), source.path());
    assert!(submission.status.success(), "{submission:?}");
    jobs.wait("written");
    assert!(
        jobs.read("written", "why")
            .contains("--export=ALL has no effect: the submitter's environment is unknown")
    );
    // Check two rules. Only Slurm scripts inherit the submitter's environment variables. A job's status files
    // never show the inherited variables.
    fs::write(source.path().join("plain"), "#!/bin/sh\nenv\n").expect("script");
    let copy = Command::new("cp").arg("plain").arg(&jobs.dir).envs(env).current_dir(source.path()).status();
    assert!(copy.expect("cp").success());
    assert_eq!(jobs.wait("plain"), "0\n");
    assert!(!jobs.read("plain", "stdout").contains("SAMPLE"));
    let found = sh("grep -r 'se ven' [0-9]*/spec [0-9]*/status [0-9]*/why [0-9]*/tasks ../sched", &jobs.dir);
    assert!(found.stdout.is_empty(), "{}", combined_output(&found));
    daemon.stop();
}

#[test]
fn array_tasks_have_their_own_job_ids() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let body = "#SBATCH --array=3,5,9 --output=%j.log\necho $SLURM_JOB_ID of $SLURM_ARRAY_JOB_ID: $SLURM_ARRAY_TASK_ID";
    assert_eq!(run(&jobs, "array", body), "0\n");
    assert_eq!((jobs.status("array", "id"), jobs.status("array", "first_task_id")), ("1".into(), "2".into()));
    for (id, word, number) in [(2, "2", 3), (3, "1_5", 5), (4, "array", 9)] {
        let line = format!("{id} of 1: {number}\n");
        assert_eq!(jobs.read("array", &format!("work/{id}.log")), line);
        let logs = combined_output(&kos(&jobs, Path::new("/"), &[], &["logs", word]));
        assert!(logs == line || word == "array" && logs.lines().count() == 3, "{word}: {logs}");
    }
    assert!(combined_output(&kos(&jobs, Path::new("/"), &[], &["wait", "3"])).contains("a task of job 1"));
    assert!(combined_output(&kos(&jobs, Path::new("/"), &[], &["logs", "5"])).contains("no such job"));

    let patient = "#SBATCH --array=0-2%2\ntouch $SLURM_ARRAY_TASK_ID; until [ -e go ]; do sleep 0.05; done";
    fs::write(jobs.dir.join("patient"), format!("#!/bin/bash\n{patient}\n")).expect("drop");
    let id: u64 = jobs.status("patient", "id").parse().expect("a number");
    assert_eq!(id, 5, "the next job has the next number");
    wait_for("two tasks", || {
        ["0", "1"].iter().all(|task| jobs.by_name("patient").join("work").join(task).exists())
    });
    // Cancel the waiting task before the running one. Otherwise the waiting task would start in the freed
    // slot.
    for word in [format!("{id}_2"), (id + 2).to_string()] {
        let cancelled = kos(&jobs, Path::new("/"), &[], &["cancel", &word]);
        assert!(cancelled.status.success(), "{}", combined_output(&cancelled));
    }
    wait_for("the end of one", || jobs.status("patient", "tasks_running") == "1");
    fs::write(jobs.by_name("patient").join("work/go"), "").expect("go");
    assert_eq!(jobs.wait("patient"), "143\n");
    let status = jobs.read("patient", "status");
    assert_eq!(["tasks_done", "tasks_failed"].map(|key| status_value(&status, key)), ["1", "2"], "{status}");
    assert!(!jobs.by_name("patient").join("work/2").exists());
    daemon.stop();
}

#[test]
fn merged_output_keeps_its_order() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let lines = "#SBATCH --output=both.log\nfor n in $(seq 300); do echo $n; echo $n >&2; done; exit 3";
    assert_eq!(run(&jobs, "both", lines), "3\n");
    let wanted: String = (1..=300).map(|n| format!("{n}\n{n}\n")).collect();
    assert!(jobs.read("both", "work/both.log") == wanted && jobs.read("both", "stdout") == wanted);
    let apart = "#SBATCH --output=out.log --error=err.log\necho out; echo err >&2";
    assert_eq!(run(&jobs, "apart", apart), "0\n");
    let files = ["work/out.log", "stdout", "work/err.log", "stderr"].map(|file| jobs.read("apart", file));
    assert_eq!(files, ["out\n", "out\n", "err\n", "err\n"]);
    daemon.stop();
}

#[test]
fn script_starts_in_submit_directory() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let dir = daemon.mem().join("project");
    fs::create_dir_all(dir.join("below")).expect("mkdir");
    for (name, text, begins) in [
        ("slurm", "#!/bin/sh\n#SBATCH -n 1\npwd\n", dir.clone()),
        ("chdir", "#!/bin/sh\n#SBATCH -D below\npwd\n", dir.join("below")),
        ("other", "#!/bin/sh\npwd\n", jobs.dir.join("3/work")),
    ] {
        fs::write(dir.join(name), text).expect("script");
        let submission = sh(&format!("cp {name} {}", jobs.dir.display()), &dir);
        assert!(submission.status.success(), "{submission:?}");
        assert_eq!(jobs.wait(name), "0\n", "{}", jobs.read(name, "stderr"));
        assert_eq!(jobs.read(name, "stdout"), format!("{}\n", begins.display()));
    }
    assert_eq!(run(&jobs, "elsewhere", "#SBATCH -n 1\npwd"), "0\n");
    assert_eq!(jobs.read("elsewhere", "stdout"), format!("{}\n", jobs.dir.join("4/work").display()));
    daemon.stop();
}

#[test]
fn cancel_by_name_prefers_unfinished_job() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    fs::write(jobs.dir.join("same"), "#!/bin/sh\nsleep 60\n").expect("drop");
    wait_for("the first", || jobs.status("same", "state") == "\"running\"");
    fs::write(jobs.dir.join("same"), "#!/bin/sh\n").expect("drop");
    assert_eq!(jobs.wait("same"), "0\n");
    let cancelled = kos(&jobs, Path::new("/"), &[], &["cancel", "same"]);
    assert!(cancelled.status.success(), "{}", combined_output(&cancelled));
    let state = || status_value(&fs::read_to_string(jobs.dir.join("1/status")).expect("status"), "state");
    wait_for("the end", || state() == "\"cancelled\"");
    assert!(
        combined_output(&kos(&jobs, Path::new("/"), &[], &["cancel", "same"]))
            .contains("job 2 has already finished; its state is done")
    );
    // Removing a job's symlink from `done` must not prevent `kos rm` from removing the job.
    assert!(sh("rm done/*", &jobs.dir).status.success());
    assert!(kos(&jobs, Path::new("/"), &[], &["rm", "--all"]).status.success());
    assert_eq!(jobs.listed(), [""; 0]);
    daemon.stop();
}

#[test]
fn name_selects_only_the_callers_own_job() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    assert_eq!(run(&jobs, "prep", "echo own"), "0\n");
    assert!(sh_as(4321, "printf '#!/bin/sh\\nsleep 600\\n' > prep", &jobs.dir).status.success());
    let link = |uid| sh_as(uid, "readlink by-name/prep", &jobs.dir).stdout;
    assert_eq!([0, 4321, 4322, 0].map(link).concat(), b"../1\n../2\n../1\n");
    assert!(
        sh_as(4321, "printf '#!/bin/sh\\n' > theirs; cat by-name/theirs/wait", &jobs.dir).status.success()
    );
    assert!(combined_output(&kos(&jobs, Path::new("/"), &[], &["wait", "theirs"])).contains("no such job"));
    assert!(sh("rm -r 3", &jobs.dir).status.success());
    wait_for("the other user's job", || jobs.dir.join("running/2").exists());
    assert_eq!(kos(&jobs, Path::new("/"), &[], &["logs", "prep"]).stdout, b"own\n");
    assert!(kos(&jobs, Path::new("/"), &[], &["path", "prep"]).stdout.ends_with(b"/jobs/1\n"));
    let cancelled = combined_output(&kos(&jobs, Path::new("/"), &[], &["cancel", "prep"]));
    assert!(cancelled.contains("job 1 has already finished"), "{cancelled}");
    assert_eq!(run(&jobs, "prep", "true"), "0\n");
    assert_eq!([0, 4321, 4322].map(link).concat(), b"../4\n../2\n");
    let listing = |uid| sh_as(uid, "ls -lA by-name 2>&1 | grep -o 'prep.*'", &jobs.dir).stdout;
    assert_eq!([4321, 4322].map(listing).concat(), b"prep -> ../2\n");
    assert!(sh("echo kill > 2/ctl; cat 2/wait; rm -r 2", &jobs.dir).status.success());
    assert_eq!(sh("ls -A by-name", &jobs.dir).stdout, b"prep\n");
    daemon.stop();
}

#[test]
fn exported_variables_and_functions_reach_a_step() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let lines = "#SBATCH --tasks-per-node=2 -o log --export=out=1
        export rank=2 words=3 name=4; module() { echo $out$rank$words$name$tasks; }; export -f module
        for option in -n1 --cpu_bind=cores -K -ln1 '-n1 -o step%2t.out'; do
            srun $option --export=ALL,tasks=5 bash -c module
        done; cat step00.out";
    assert_eq!(run(&jobs, "step", lines), "0\n", "{}", jobs.read("step", "stdout"));
    let warning = "srun: warning: --cpu-bind has no effect on a step";
    assert_eq!(
        jobs.read("step", "stdout"),
        format!("12345\n{warning}\n{}0: 12345\n12345\n", "12345\n".repeat(4))
    );
    daemon.stop();
}

#[test]
fn only_the_default_output_file_may_be_unwritable() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    assert_eq!(run(&jobs, "named", "#SBATCH -o /proc/log\necho ran"), "1\n");
    assert_eq!(run(&jobs, "default", "#SBATCH -o /proc/slurm-%j.out\necho ran"), "0\n");
    assert!(jobs.read("default", "stdout").contains("ran\n"));
    daemon.stop();
}

#[test]
fn script_that_submits_itself_gets_only_its_new_options_and_arguments() {
    let mut daemon = Daemon::start();
    let script = r#"cat > chain.sh <<'JOB'
#!/bin/bash
#SBATCH -J chain
echo "$SLURM_JOB_NAME $*" >> rounds
[ $1 = 0 ] || sbatch -Q "$0" $(($1 - 1))
JOB
sbatch -QW -J first chain.sh 2 '{"a": 1}'; kos wait 2; kos wait 3; cat rounds"#;
    assert_eq!(login(&daemon, script), "first 2 {\"a\": 1}\nchain 1\nchain 0\n");
    daemon.stop();
}

#[test]
fn copied_script_has_the_meaning_that_sbatch_gives_it() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    let lines = "#SBATCH -C absent -a 0-0%1\n#SBATCH --constraint=\necho $SLURM_ARRAY_TASK_ID";
    assert_eq!((run(&jobs, "one", lines), jobs.read("one", "stdout")), ("0\n".into(), "0\n".into()));
    daemon.stop();
}

#[test]
fn script_finds_its_paths_with_scontrol() {
    let mut daemon = Daemon::start();
    let script = r#"mkdir run; cd run
printf '#!/bin/sh\nscontrol show job $SLURM_JOB_ID | grep -E "Command|WorkDir|Std|ArrayTask"\n' > find.sh
sbatch -QW -a 7 -o %A_%a.log ./find.sh; sed "s|$PWD|.|" 1_7.log | xargs"#;
    let expected = "ArrayTaskId=7 Command=./find.sh WorkDir=. StdErr=./1_7.log StdOut=./1_7.log\n";
    assert_eq!(login(&daemon, script), expected);
    daemon.stop();
}

#[test]
fn elements_of_an_array_span_machines_and_fail_alone() {
    let mut daemon = Daemon::with_agents(2);
    let script = r#"cat > train.sh <<'JOB'
#!/bin/bash
#SBATCH --nodes=2 --array=3-5%1
echo $SLURM_ARRAY_JOB_ID $SLURM_JOB_ID $WORD $(srun printenv SLURM_ARRAY_TASK_ID)
[ $SLURM_ARRAY_TASK_ID != 4 ]
JOB
WORD=w sbatch -Q train.sh; sbatch -QW -d afternotok:1 -o after --wrap 'cat slurm-1_*.out'; cat after
sacct -nP -o JobID,State,NNodes | sort
kos logs 1 2>&1 | grep -o 'kos logs 1_3'; kos logs 1_3
sbatch -Q -N2 -a 1-20 --wrap 'touch up-$SLURM_ARRAY_TASK_ID; sleep 600'
until [ -e up-1 ]; do sleep 0.1; done; scancel 6_1
until [ -e up-2 ]; do sleep 0.1; done; squeue -h -t R -o %i; squeue -h | wc -l
kos cancel 6; kos wait 6; squeue -h"#;
    let rounds = "1 2 w 3 3\n1 3 w 4 4\n1 4 w 5 5\n";
    let states = "1_3|COMPLETED|2\n1_4|FAILED|2\n1_5|COMPLETED|2\n5|COMPLETED|1\n";
    let logs = "kos logs 1_3\n1 2 w 3 3\n";
    assert_eq!(login(&daemon, script), format!("{rounds}{states}{logs}6_2\n19\n"));
    daemon.stop();
}

#[test]
fn array_that_spans_machines_runs_again_without_its_hold_and_its_cancelled_tasks() {
    let mut daemon = Daemon::with_agents(2);
    let script = r#"sbatch -Q -N2 -a 1-2%1 --wrap 'echo $SLURM_ARRAY_TASK_ID >> runs; until [ -e go ]; do sleep 0.1; done'
until [ -e runs ]; do sleep 0.1; done; scontrol hold 1; touch go
kos wait 2; scontrol release 1; kos wait 1; rm go
scontrol requeue 1; until [ $(wc -l < runs) = 3 ]; do sleep 0.1; done
sacct -nP -o JobID,State | sort; kos cancel 1_2; touch go; kos wait 1; cat runs"#;
    assert_eq!(login(&daemon, script), "1_1|RUNNING\n1_2|PENDING\n1\n2\n1\n");
    daemon.stop();
}

#[test]
fn cancelled_program_gets_sigterm_once() {
    let mut daemon = Daemon::start();
    let script = r#"cat > count.py <<'PYTHON'
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]); open("up", "w")
signal.sigwait([signal.SIGTERM])
print(2 if signal.sigtimedwait([signal.SIGTERM], 0.3) else 1, end="")
PYTHON
for _ in 1 2 3 4 5 6 7 8; do
    id=$(sbatch --parsable -o count --open-mode=append --wrap 'exec /usr/bin/python3 count.py')
    until [ -e up ]; do sleep 0.1; done; scancel $id; kos wait $id; rm up
done; cat count"#;
    assert_eq!(login(&daemon, script), "11111111");
    daemon.stop();
}

#[test]
fn path_does_not_grow_in_a_chain() {
    let mut daemon = Daemon::start();
    let script = r#"sbatch -QW --wrap 'echo $PATH > paths; sbatch -Q --wrap "echo \$PATH >> paths"'
kos wait 2; wc -l < paths; uniq paths | wc -l"#;
    assert_eq!(login(&daemon, script), "2\n1\n");
    daemon.stop();
}

#[test]
fn array_whose_elements_fit_on_no_machine_is_split() {
    let mut daemon = Daemon::with_agents(2);
    let script = "cores=$(sinfo -h -N -o %c | sort -n | tail -n1)
sbatch -QW -a 1-2 -n $((cores + 1)) -o %a --wrap 'echo $SLURM_NNODES'; cat 1 2; sacct -nP -o JobID,State";
    assert_eq!(login(&daemon, script), "2\n2\n1_1|COMPLETED\n1_2|COMPLETED\n");
    daemon.stop();
}

#[test]
fn hold_stops_only_waiting_tasks() {
    let mut daemon = Daemon::start();
    let script = r#"sbatch -Q -a 1-2%1 --wrap 'touch up-$SLURM_ARRAY_TASK_ID; until [ -e go ]; do sleep 0.1; done'
until [ -e up-1 ]; do sleep 0.1; done; scontrol hold 1; touch go
until grep -q held ../jobs/1/why; do sleep 0.1; done; squeue -h -o '%i %r'; ls up-*
sbatch -Q -d after:1 -J second --wrap true
until grep -q 'after job 1 has started' ../jobs/4/why; do sleep 0.1; done
scontrol release 1; kos wait 1 4"#;
    assert_eq!(login(&daemon, script), "1_2 JobHeldUser\nup-1\n");
    daemon.stop();
}

#[test]
fn exclusive_begin_and_deadline_are_honoured() {
    let mut daemon = Daemon::start();
    let script = r#"sbatch -Q --exclusive --wrap 'echo $SLURM_CPUS_ON_NODE > new; mv new cores; sleep 600'
until [ -e cores ]; do sleep 0.1; done; [ $(cat cores) = $(sinfo -h -o %c) ] && echo all
sbatch -QW --time=1 --deadline=now+64 --wrap true; sacct -nP -j 2 -o State,Start; scancel 1
TZ=WEST+8 sbatch -Q --begin=2099-01-01T20:00 --wrap true
until grep 2099 ../jobs/3/why; do sleep 0.1; done"#;
    let expected = "all\nDEADLINE|Unknown\nit begins after 2099-01-02T04:00:00Z, as requested\n";
    assert_eq!(login(&daemon, script), expected);
    daemon.stop();
}

#[test]
fn programs_of_a_cancelled_script_get_time_to_save() {
    let mut daemon = Daemon::start();
    let script = r#"echo 'trap "sleep 7; echo saved > checkpoint; exit" TERM; touch up; while :; do sleep 0.1; done' > train
sbatch -Q --wrap 'srun sh train; echo never'
until [ -e up ]; do sleep 0.1; done; scancel 1; kos wait 1; cat checkpoint"#;
    assert_eq!(login(&daemon, script), "saved\n");
    daemon.stop();
}

#[test]
fn srun_refuses_to_start_unconnected_copies_of_an_mpi_program() {
    let mut daemon = Daemon::start();
    let script = r#"echo 'int MPI_Init(void) { return 0; }' | cc -shared -fPIC -xc - -o libmpi.so
echo 'int MPI_Init(void); int main(void) { return MPI_Init(); }' | cc -xc - -L. -lmpi -Wl,-rpath,$PWD -o solver
srun -O -n2 ./solver 2>&1 | grep -o 'use mpirun'
srun ./solver && srun -O -n2 --mpi=none ./solver && srun -O -n2 sh -c 'echo ${PMI_PORT:+guarded}'"#;
    assert_eq!(login(&daemon, script), "use mpirun\nguarded\nguarded\n");
    daemon.stop();
}

#[test]
fn job_fails_if_its_output_is_lost_and_stores_none_that_it_discards() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    // The reader of the pipe leaves after one line, so that later writes fail.
    for sandbox in ["full", "light"] {
        let pipe = daemon.mem().join(sandbox).display().to_string();
        let mut reader = Command::new("sh")
            .args(["-c", "mkfifo $0; head -n1 $0; touch $0.closed", &pipe])
            .spawn()
            .expect("sh");
        wait_for("the pipe", || Path::new(&pipe).exists());
        let body = format!(
            "echo first; until [ -e {pipe}.closed ]; do sleep 0.1; done; seq 99999 && touch {pipe}.survived"
        );
        assert_eq!(run(&jobs, sandbox, &format!("#KOS --sandbox={sandbox} --output={pipe}\n{body}")), "74\n");
        assert!(reader.wait().expect("sh").success() && Path::new(&format!("{pipe}.survived")).exists());
    }
    assert_eq!(run(&jobs, "quiet", "#SBATCH -o /dev/null\necho out; echo err >&2"), "0\n");
    assert_eq!(["stdout", "stderr"].map(|file| jobs.read("quiet", file)), ["", ""]);
    daemon.stop();
}
