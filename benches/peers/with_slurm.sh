#!/usr/bin/env bash
# Programs that do nothing, by a Slurm of this machine alone that keeps nothing: prints how many a second.
set -euo pipefail
command -v slurmctld >/dev/null || exit 77
count=$1
dir=$(mktemp -d)
chmod 755 "$dir"
host=$(hostname -s)
export SLURM_CONF=$dir/slurm.conf
cat >"$SLURM_CONF" <<CONF
ClusterName=bench
SlurmctldHost=$host(127.0.0.1)
SlurmctldPort=16817
SlurmdPort=16818
SlurmUser=root
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0
StateSaveLocation=$dir
SlurmdSpoolDir=$dir
SlurmctldPidFile=$dir/slurmctld.pid
SlurmdPidFile=$dir/slurmd.pid
NodeName=$host NodeAddr=127.0.0.1 CPUs=$(nproc) State=UNKNOWN
PartitionName=all Nodes=ALL Default=YES State=UP
CONF
started=()
finish() {
    kill "${started[@]}" 2>/dev/null || :
    wait
    rm -rf "$dir"
}
trap finish EXIT
install -d -o munge /run/munge
setpriv --reuid munge --regid munge --clear-groups munged --foreground >"$dir/munged" 2>&1 &
started+=($!)
for daemon in slurmctld slurmd; do
    $daemon -D >"$dir/$daemon" 2>&1 &
    started+=($!)
done
for _ in $(seq 300); do
    [[ $(sinfo -h -o %T 2>/dev/null) == idle ]] && break
    sleep 0.1
done
begin=$(date +%s%N)
timeout 300 sbatch --quiet --wait --array="1-$count" -o /dev/null --wrap true
echo $((count * 1000000000000 / ($(date +%s%N) - begin))) | sed 's/...$/.&/'
