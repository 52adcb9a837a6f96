//! Tests of jobs on machines with several GPUs and cores, a memory tier, a directory of accounts and a LAN address.

use crate::devices::run;

#[test]
fn gpus_are_numbered_from_zero_where_the_others_are_hidden() {
    let lines = run(r#"
device nvidia1 nvidia2
restart
SHOW='echo $CUDA_VISIBLE_DEVICES ${KOS_GPU_UUIDS: -1} /dev/nvidia?'
first=$(start "$HOLD" --gpus=1)
await "grep -q running $first/status"
output "$SHOW" --gpus=2
output "$SHOW" --gpus=1 --sandbox=light
output 'python3 -c "import os; os.openpty()" && echo works >/dev/shm/file && cat /dev/fd/3 3</dev/shm/file' --gpus=1
"#);
    let light = "GPU-00000000-0000-0000-0000-000000000001 1 /dev/nvidia0 /dev/nvidia1 /dev/nvidia2";
    assert_eq!(lines, ["0,1 2 /dev/nvidia1 /dev/nvidia2", light, "works"]);
}

#[test]
fn gpu_gets_no_job_until_it_has_joined_its_fabric() {
    let lines = run(r#"
device nvidia1
touch /mnt/faults/fabric-0
restart
output "$GPU" --gpus=1
grep ^out kos/nodes/*/gpus
"#);
    assert_eq!(lines, ["gpu 1 8000", "out the NVSwitch fabric manager has not registered it"]);
}

#[test]
fn task_with_a_cpu_limit_has_cores_of_its_own_also_after_a_pause() {
    let lines = run(r#"
restart --cpus 2
CORES='grep Cpus_allowed_list /proc/self/status'
first=$(start "$CORES; $HOLD; $CORES" --cpus=1)
await "test -s $first/stdout"
other() { for n in 1 2; do output "$CORES; nproc" --cpus=1; done | sort -u; }
other | grep -vxFf $first/stdout | wc -l
echo suspend >$first/ctl
# Occupy both cores, and free the one that the suspended task has not had.
for n in 1 2; do job[n]=$(start "$CORES; sleep 600" --cpus=1); await "test -s ${job[n]}/stdout"; done
for n in 1 2; do cmp -s $first/stdout ${job[n]}/stdout || echo kill >${job[n]}/ctl; done
echo resume >$first/ctl
touch /mnt/go
finish $first | uniq | wc -l
"#);
    assert_eq!(lines, ["2", "2"], "one other core and `nproc`; two different cores");
}

#[test]
fn thread_limit_grows_with_the_job() {
    let lines = run(r#"
limit() {
    job=$(start "exec -a limited-$$ sleep 600" "$@")
    await "pgrep -f ^limited-$$"
    group=$(grep -E '^[0-9]+:pids:|^0::' /proc/$(pgrep -f ^limited-$$)/cgroup | sort -r | head -n 1 | cut -d: -f3)
    cat /sys/fs/cgroup{,/pids}$group/pids.max 2>/dev/null || true
    echo kill >$job/ctl; cat $job/wait >&2
}
limit
limit --cpus=2 --gpus=1
"#);
    assert_eq!(lines, ["8193", "14337"], "one more for kosfs's own process");
}

#[test]
fn jobs_cannot_reserve_the_memory_of_the_tier() {
    let lines = run(r#"
mib=$(awk '/^MemTotal/ { print int($2 / 1024) }' /proc/meminfo)
restart --tier-ram $((mib / 2))M
output 'echo fits' --mem=$((mib / 4))M
"$KOS" submit --mem=$((mib * 3 / 4))M -- true 2>&1 | grep -c 'is waiting'
"#);
    assert_eq!(lines, ["fits", "1"]);
}

#[test]
fn job_without_network_reaches_itself_by_its_host_name() {
    let lines = run(r#"
printf '127.0.0.1 localhost\n10.77.9.1 %s.example %s\n' $(hostname) $(hostname) >/mnt/hosts
mount --bind /mnt/hosts /etc/hosts
for network in no yes; do output 'getent hosts $(hostname).example | cut -d" " -f1' --network=$network; done
"#);
    assert_eq!(lines, ["127.0.0.1", "10.77.9.1"]);
}

#[test]
fn account_outlasts_an_outage_of_the_name_service_and_a_restart() {
    let lines = run(r#"
chmod 755 .
cp -a /etc /mnt/etc; mount --bind /mnt/etc /etc
echo 'ann:x:43210:43210::/kos/mem:/bin/sh' >>/etc/passwd
submit() { setpriv --reuid 43210 --regid 43210 --clear-groups sh -c "cat >kos/jobs/$1"; }
printf '#!/bin/sh\n#SBATCH --hold\necho $USER $(id -un)\n' | submit held
job=kos/jobs/by-name/held
await "grep -q suspended $job/status"
output true
sed -i /^ann:/d /etc/passwd
restart
echo resume >$job/ctl
finish $job
"#);
    assert_eq!(lines, ["ann ann"]);
}
