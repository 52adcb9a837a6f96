#!/usr/bin/env bash
# upgrade.sh OLD [MACHINE…]: runs Slurm scripts while the machines upgrade, in the given order, from the
# binaries in the directory OLD. A single machine runs as a standalone node. Needs root.
set -euo pipefail
old=${1:?usage: $0 OLD [MACHINE…]}
shift
[ $# -gt 0 ] || set -- 2 1 3
nodes=$#
CLUSTER=$(mktemp -d /var/tmp/kosfs-slurm-upgrade.XXXXXX)
# shellcheck source-path=SCRIPTDIR source=../chaos/machines.sh
. "$(dirname "$0")/../chaos/machines.sh"
trap 'set +e; end; rm -rf --one-file-system "$CLUSTER"' EXIT

await() { # CONDITION [MACHINE]
    on "${2:-1}" timeout 150 sh -c "until $1; do sleep 0.3; done" && return
    echo "timed out: $1" >&2
    on 1 sh -c 'kos status; tail /kos/jobs/[0-9]*/why /kos/jobs/[0-9]*/std*' >&2
    return 1
}
await_replicas() { [ "$nodes" = 1 ] || await "[ \$(kos status --json | grep -o 'in sync' | wc -l) -ge $nodes ]"; }
submit() { { printf '#!/bin/bash\n#SBATCH --nodes=%s\n' "$nodes"; cat; } | on 1 sh -c "cat >/kos/jobs/$1"; }
# expect JOB LINE: the job succeeds in its first attempt, and every node prints the line.
expect() {
    await "cd /kos/jobs/by-name/$1 && grep -q '^exit = 0' status && grep -qx 'attempt = 1' status &&
        [ \$(grep -cx '$2' stdout) = $nodes ]"
    echo "$1: ok"
}

machines "$nodes"
for machine; do programs "$machine" "$old"; done
form "$nodes" --tier-ram 128M

# One step lasts for the whole upgrade, while short steps keep starting.
submit throughout <<'JOB'
srun --overlap -l sh -c 'touch /kos/mem/started; until [ -e /kos/mem/upgraded ]; do sleep 0.3; done; exit 7' &
until [ -e /kos/mem/upgraded ]; do srun --overlap sleep 1 || exit; done
wait $!
srun echo "status $?"
JOB
await "[ -e /kos/mem/started ]"
for machine; do
    programs "$machine"
    on "$machine" timeout 150 kos upgrade </dev/null >/dev/null
    await_replicas
    submit "after-$machine" <<<'srun echo step'
    expect "after-$machine" step
done
on 1 touch /kos/mem/upgraded
expect throughout "status 7"
# The agents are idle now, so they switch to the new version.
for machine; do await "[ /proc/\$(pgrep -of '^[^ ]*fabricd --agent')/exe -ef /usr/local/bin/fabricd ]" "$machine"; done
submit upgraded <<<'srun printenv KOS_SRUN'
expect upgraded native
