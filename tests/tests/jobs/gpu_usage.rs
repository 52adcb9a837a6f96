//! Tests of the GPU figures of jobs, and of the key `idle`. The stand-in reports 30% utilization, 100 W and
//! 1 GiB, or 0% while the fault file `idle-N` exists.

use crate::devices::run;

#[test]
fn gpu_use_is_shown_while_a_job_runs_and_stored_afterwards() {
    let lines = run(r#"
restart
column() { awk -v name=$1 'NR == 1 { for (i = 1; i <= NF; i++) if ($i == name) at = i } NR == 2 { print int($at) }' $2; }
export -f column
job=$(start "$HOLD" --gpus=1)
await '[ "$(column gpu_joules kos/sched/running)" -ge 500 ]'
echo running $(column gpu_percent kos/sched/running) $(grep -ow 1073741824 kos/sched/running)
touch /mnt/go
finish $job
"$KOS" ps -a --gpus | grep -cE ' 30 +1.000 '
grep -cE '^(gpu_percent = 30$|gpu_memory_bytes = 1073741824$|gpu_joules = [1-9])' $job/metrics
plain=$(start true)
finish $plain
grep gpu_ $plain/metrics || echo unmeasured
echo usage $(column gpu_percent kos/sched/usage) $(column gpu_gib_max kos/sched/usage)
"$KOS" usage | grep -ci kwh
"#);
    assert_eq!(lines, ["running 30 1073741824", "1", "3", "unmeasured", "usage 30 1", "1"]);
}

#[test]
fn job_ends_after_a_warning_once_its_gpu_is_idle() {
    let lines = run(r#"
restart
"$KOS" submit --idle=1h -- true 2>&1 | grep -o -m1 gpus
job=$(start "sleep 15; echo survived; $HOLD" --gpus=1 --idle=12s)
await "grep survived $job/stdout"
touch /mnt/faults/idle-0
await "grep ^warning: $job/why"
finish $job
grep ^state $job/status
grep -c '^reason.*its GPUs were idle for 12 s' $job/status
"#);
    assert_eq!(lines, ["gpus", "survived", "state = \"failed\"", "1"]);
}

#[test]
fn gpu_that_works_between_two_measurements_is_not_idle() {
    let lines = run(r#"
touch /mnt/faults/{idle,bursts}-0
restart
job=$(start "sleep 25; echo survived" --gpus=1 --idle=12s)
finish $job
grep ^gpu_percent $job/metrics
"#);
    assert_eq!(lines, ["survived", "gpu_percent = 50"]);
}

#[test]
fn default_idle_limit_ends_only_interactive_jobs() {
    let lines = run(r#"
device nvidia1
touch /mnt/faults/idle-{0,1}
restart
echo 'idle = "12s"' | tee kos/sched/policy >&2
job=$(start "echo started; $HOLD; echo survived" --gpus=1)
await "grep started $job/stdout"
KOS_PROGRAM=$KOS timeout 100 kos/bin/srun --gpus=1 sleep 600 2>terminal || [ $? = 124 ] || echo ended
grep -q 'warning: .*GPU' terminal && echo warned || cat terminal
touch /mnt/go
finish $job
"#);
    assert_eq!(lines, ["ended", "warned", "started", "survived"]);
}
