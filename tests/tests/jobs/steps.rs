//! Tests of Slurm job steps, and of the interactive jobs of `srun`, `salloc` and `kos shell`.

use std::fs;

use kos_tests::{Daemon, binary};

use crate::{JobsDir, SECONDS_MAX, sh};

/// Runs a batch script that must succeed, and returns its output.
pub(crate) fn batch(jobs: &JobsDir, script: &str) -> String {
    fs::write(jobs.dir.join("script"), script).expect("submit");
    assert_eq!(jobs.wait("script"), "0\n", "{}", jobs.read("script", "stderr"));
    jobs.read("script", "stdout")
}

/// Runs a script outside any job, with the Slurm commands on its `PATH`, and returns its output.
pub(crate) fn login(daemon: &Daemon, script: &str) -> String {
    fs::write(daemon.mem().join("login.sh"), script).expect("write");
    let (mount, programs) = (daemon.mount(), binary("kos").with_file_name(""));
    let (mount, programs) = (mount.display(), programs.display());
    let line =
        format!("KOS_MOUNT={mount} PATH={mount}/bin:{programs}:$PATH timeout {SECONDS_MAX} bash login.sh");
    let output = sh(&line, &daemon.mem());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn background_steps_share_out_nodes_and_wait_for_cores() {
    let mut daemon = Daemon::with_agents(2);
    let script = r#"#!/bin/sh
#SBATCH --nodes=2
for sample in a b c; do
    srun -n1 -o %J.log sh -c 'echo $SLURM_STEPID; touch on-$KOS_TASK; until [ -e go ]; do sleep 0.1; done' &
done
until [ -e on-0 ] && [ -e on-1 ]; do sleep 0.1; done
srun -n1 --immediate=0 true || echo busy
squeue -hs -o '%i %j'
touch go; wait
cat 1.0.log 1.1.log 1.2.log
sacct -nP -j 1.2 -o JobID,State,NNodes
"#;
    assert_eq!(batch(&JobsDir::of(&daemon), script), "busy\n1.0 sh\n1.1 sh\n0\n1\n2\n1.2|COMPLETED|1\n");
    daemon.stop();
}

#[test]
fn signals_input_and_limits_reach_all_nodes() {
    let mut daemon = Daemon::with_agents(2);
    let script = r#"#!/bin/bash
#SBATCH --nodes=2 --signal=USR1@60 --time=60
srun -l sh -c 'trap "echo told; exit" USR1; touch ready-$SLURM_PROCID; while :; do sleep 0.1; done' | sort &
until [ -e ready-0 ] && [ -e ready-1 ]; do sleep 0.1; done
kill -USR1 $PPID; wait # The scheduler sends the warning signal to the script's parent.
seq 50000 | srun cat | sort -n | uniq -c | grep -c '^ *2 '
srun --time=0:01 sleep 600; echo $?
srun -K sh -c '[ $SLURM_PROCID = 0 ] && sleep 600'; echo $?
srun sh -c 'touch cancel-me; sleep 600' &
until [ -e cancel-me ]; do sleep 0.1; done
scancel 1.4; wait $!; echo $?
srun no-such-program; echo $?
"#;
    assert_eq!(batch(&JobsDir::of(&daemon), script), "0: told\n1: told\n50000\n143\n143\n137\n127\n");
    daemon.stop();
}

#[test]
fn commands_outside_a_job_create_one() {
    let mut daemon = Daemon::with_agents(2);
    let script = r#"echo in | word=w srun sh -c 'echo $SLURM_JOB_ID $word $(cat) ${PWD##*/}; exit 3'; echo $?
salloc -N2 sh -c 'srun -l printenv SLURM_JOB_ID | sort'
echo 'echo $KOS_MEM; srun printenv SLURM_STEPID' | SHELL=/bin/sh kos shell --mem=1G
srun --immediate -C nowhere true; echo $?
srun sh -c 'scancel $SLURM_JOB_ID; sleep 600' || echo ended
sacct -nP -o State
"#;
    let states = "FAILED\nCOMPLETED\nCOMPLETED\nCANCELLED\nCANCELLED\n";
    assert_eq!(
        login(&daemon, script),
        format!("1 w in mem\n3\n0: 2\n1: 2\n1073741824\n1\n1\nended\n{states}")
    );
    daemon.stop();
}

#[test]
fn pty_step_has_a_terminal_and_restores_the_users() {
    let mut daemon = Daemon::start();
    let script = r#"cat > session <<'END'
stty rows 31 cols 97; before=$(stty -g)
srun --pty sh -c 'trap "exit 7" INT; stty size < /dev/tty; touch ready; while :; do sleep 0.1; done'
echo "status $?"; [ "$before" = "$(stty -g)" ] && echo restored
END
{ until [ -e ready ]; do sleep 0.1; done; printf '\3'; } | script -qec 'sh session' /dev/null
"#;
    let output = login(&daemon, script);
    assert!(["31 97", "status 7", "restored"].iter().all(|text| output.contains(text)), "{output}");
    daemon.stop();
}

#[test]
fn interactive_job_ends_when_its_command_is_killed() {
    let mut daemon = Daemon::start();
    let jobs = JobsDir::of(&daemon);
    login(
        &daemon,
        "srun sh -c 'touch ready; sleep 600' & until [ -e ready ]; do sleep 0.1; done; kill -9 $!",
    );
    assert_eq!(jobs.wait("srun"), "1\n");
    assert!(jobs.read("srun", "stderr").contains("is gone"));
    daemon.stop();
}

#[test]
fn job_waits_for_its_start_time_and_can_be_updated() {
    let mut daemon = Daemon::start();
    let script = r#"sbatch -Q --begin=2099-01-01 --time=5 --wrap 'touch ready; sleep 600'
until grep 2099 ../jobs/1/why; do sleep 0.1; done
scontrol update JobId=1 JobName=new TimeLimit=20
scontrol update JobId=1 JobName=lost TimeLimit=x || squeue -ho '%j %r %l'
scontrol update JobId=1 StartTime=now
until [ -e ready ]; do sleep 0.1; done
scontrol update JobId=1 StartTime=now+1hour 2>&1 | grep -o 'cannot get a new start time'
scontrol update JobId=1 TimeLimit=30; squeue -ho %l
scontrol update JobId=1 TimeLimit=0:01; kos wait 1; sacct -nPo State
"#;
    let waits = "it begins after 2099-01-01T00:00:00Z, as requested";
    assert_eq!(
        login(&daemon, script),
        format!("{waits}\nnew BeginTime 00:20:00\ncannot get a new start time\n00:30:00\nTIMEOUT\n")
    );
    daemon.stop();
}

#[test]
fn options_size_and_label_a_job_or_cause_a_warning() {
    let mut daemon = Daemon::with_agents(2);
    let script = "sbatch -vQW -o out -p gpu -A lab --mail-type=END -n2 --ntasks-per-node=1 --wrap \
        'srun -n1 printenv SLURM_JOB_NUM_NODES SLURM_JOB_PARTITION SLURM_JOB_ACCOUNT SLURM_LAUNCH_NODE_IPADDR' 2>&1; cat out";
    let expected = "sbatch: warning: these options have no effect: mail-type\n2\ngpu\nlab\n127.0.0.1\n";
    assert_eq!(login(&daemon, script), expected);
    daemon.stop();
}

#[test]
fn step_with_one_task_has_a_step_id() {
    let mut daemon = Daemon::start();
    let script = "#!/bin/sh\n#SBATCH -n1\nsrun=$(command -v srun)\n\
        step() { PATH=$PWD $srun /usr/bin/printenv SLURM_STEP_ID; }\nstep\nstep\ntouch orted\n! step 2>/dev/null\n";
    assert_eq!(batch(&JobsDir::of(&daemon), script), "0\n1\n");
    daemon.stop();
}

#[test]
fn sacct_prints_exit_255_and_times_as_slurm_does() {
    let mut daemon = Daemon::start();
    let script = "id=$(sbatch --parsable -W --wrap 'exit 255')
sacct -nPX -j $id -o ExitCode
sacct -nPX -j $id -o Submit | tr 0-9 N";
    assert_eq!(login(&daemon, script), "255:0\nNNNN-NN-NNTNN:NN:NN\n");
    daemon.stop();
}

#[test]
fn job_name_does_not_show_a_mistaken_assignment() {
    let mut daemon = Daemon::start();
    let script = "srun TOKEN=secret true; salloc TOKEN=secret true; sacct -nP -o JobName";
    assert_eq!(login(&daemon, script), "TOKEN\nTOKEN\n");
    daemon.stop();
}
