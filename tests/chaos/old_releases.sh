#!/usr/bin/env bash
# old_releases.sh V2 V3 [CASE…]: checks what this release does beside running processes of the releases 0.2.0 and
# 0.3.0, whose binaries are in the directories V2 and V3. Needs root.
set -euo pipefail
v2=${1:?usage: $0 V2 V3 [CASE…]} v3=${2:?usage: $0 V2 V3 [CASE…]}
shift 2
[ $# -gt 0 ] || set -- standalone_refusals cluster_refusals mirrors_and_nodes nodes_without_address
CLUSTER=$(mktemp -d /var/tmp/kosfs-old-releases.XXXXXX)
# shellcheck source-path=SCRIPTDIR source=machines.sh
. "$(dirname "$0")/machines.sh"
trap 'set +e; end; rm -rf --one-file-system "$CLUSTER"' EXIT
exec </dev/null

await() {
    on 1 timeout 150 sh -c "until $1; do sleep 0.3; done" && return
    echo "timed out: $1" >&2
    on 1 kos status >&2
    return 1
}
await_replicas() { await "[ \$(kos status --json | grep -o 'in sync' | wc -l) -ge 3 ]"; }

# refused MACHINE COMMAND PATTERN: this release's command fails with a matching message, and ends no process.
refused() {
    local output processes code=0
    programs "$1"
    processes=$(on "$1" pgrep -f '^[^ ]*(fabricd --|mount.kosfs )' || true)
    output=$(on "$1" kos "$2" 2>&1) || code=$?
    [[ $code = 1 && $output =~ $3 ]] || { echo "expected '$3', got exit code $code: $output" >&2; return 1; }
    for pid in $processes; do on "$1" test -e "/proc/$pid"; done
}

upgrade() { # MACHINE [BINARIES]
    programs "$@"
    on "$1" timeout 200 kos upgrade
}

standalone_refusals() {
    machines 1
    programs 1 "$v2"
    on 1 kos up --tier-ram 64M
    refused 1 upgrade 'the daemon .* runs kosfs 0.2.0.*0.3.0'
    upgrade 1 "$v3"
    await 'kos submit --wait -- true'

    programs 1 "$v2"
    on 1 mount.kosfs /var/lib/kosfs/kos.sock /mnt
    refused 1 upgrade 'the mount at /mnt runs kosfs 0.2.0'
    on 1 umount /mnt
    await '! pgrep mount.kosfs'
    # The supervisor still runs 0.2.0.
    upgrade 1
    programs 1 "$v2"
    on 1 mount.kosfs /var/lib/kosfs/kos.sock /mnt
    await 'grep -q "this mount runs kosfs 0.2.0" /var/lib/kosfs/log/fabricd.log'
}

cluster_refusals() {
    local machine join
    machines 3
    for machine in 1 2 3; do programs "$machine" "$v2"; done
    on 1 kos up --tier-ram 64M
    for machine in 2 3; do
        read -ra join < <(invite 1)
        on "$machine" kos join "${join[@]}" --tier-ram 64M
    done
    await_replicas
    refused 2 upgrade 'runs kosfs 0.2.0'
    halt 3
    boot 3
    refused 3 up 'runs kosfs 0.2.0'
    # The refused start has left the data directory usable for the old release.
    programs 3 "$v2"
    on 3 kos up
    # A suspended agent keeps its version.
    on 2 pkill -STOP -f '^[^ ]*fabricd --agent'
    for machine in 2 3 1; do await_replicas; upgrade "$machine" "$v3"; done
    await_replicas
    refused 2 upgrade 'the job agent .* runs kosfs 0.2.0'
    on 2 sh -c 'while pkill -KILL -f "^[^ ]*fabricd --agent"; do sleep 0.1; done'
    programs 2 "$v3"
    on 2 kos up
    await 'kos submit --wait -- true'
    refused 2 upgrade 'is not finished.*--finish'
    # A machine that restarts with this release does not keep the others from finalizing.
    on 3 kos down
    programs 3
    on 3 kos up
    await 'kos upgrade --finish'
    for machine in 2 1; do await_replicas; upgrade "$machine"; done
    await 'kos upgrade --finish'
}

# upgrade_with_downtime NODES: a file survives the upgrade, and another restart.
upgrade_with_downtime() {
    on 1 sh -ec 'head -c 30M /dev/urandom >/tmp/file; cp /tmp/file /kos/mem/file; kos down'
    programs 1
    on 1 timeout 200 kos up
    await "kos status --json | grep -q '\"nodes_up\": *$1' && grep -qx ok /kos/sys/health"
    on 1 sh -ec 'kos check --deep; kos down; kos up; cmp /tmp/file /kos/mem/file'
}

mirrors_and_nodes() {
    machines 1
    programs 1 "$v2"
    on 1 kos up --tier-ram 64M --state /var/lib/kosfs --state /srv/second --nodes 3
    upgrade_with_downtime 1
}

nodes_without_address() {
    machines 1
    programs 1 "$v2"
    on 1 sh -ec 'kos init --tier-ram 64M; kos down; ip address flush dev eth0; kos up --nodes 3'
    upgrade_with_downtime 3
}

for name; do
    "$name" >/dev/null
    set +e; end; set -e
    echo "$name: ok"
done
