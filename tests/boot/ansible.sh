#!/usr/bin/env bash
# Runs the playbooks of examples/ansible over SSH, on three machines with systemd: ansible.sh PACKAGE.deb
# During the rolling reboot and the rolling upgrade, every machine has a writer, and a job saves and resumes a counter.
set -Eeuo pipefail
trap 'echo "ansible.sh: line $LINENO failed" >&2' ERR
here=$(cd "$(dirname "$0")" && pwd)
package=$(realpath "${1:?usage: ansible.sh PACKAGE.deb}")
base=${CARGO_TARGET_DIR:?make sets it}/debian-12-with-ssh.tar
machines=(1 2 3)

if [ ! -s "$base" ]; then
    mmdebstrap --quiet --variant=minbase --include=systemd-sysv,dbus,fuse3,attr,acl,curl,openssh-server,python3,python3-apt \
        bookworm "$base.new.tar"
    mv "$base.new.tar" "$base"
fi
[ -n "${BOOT_NETWORK:-}" ] || exec unshare --net env BOOT_NETWORK=1 "$0" "$package"
ip link set lo up
ip link add lan type bridge
ip address add 10.78.0.254/24 dev lan
ip link set lan up

dir=$(mktemp -d --tmpdir=/var/tmp)
export ANSIBLE_HOME=$dir/ansible ANSIBLE_PIPELINING=1 ANSIBLE_SSH_CONTROL_PATH_DIR=$dir/ansible
export ANSIBLE_SSH_ARGS="-F $dir/ssh_config" SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
on() { ssh -F "$dir/ssh_config" "10.78.0.$1" "${@:2}"; }
finish() {
    local status=$? number
    for number in "${machines[@]}"; do
        [ "$status" = 0 ] || tail -n 15 "$dir/$number"/{root/errors,disk1/kosfs/log/fabricd.log} || true
        on "$number" 'kos down --wipe --grace 0; systemctl poweroff --force --force' &>/dev/null || true
    done
    wait
    find /sys/fs/cgroup -depth -type d -path "*/ansible-$$-*" -delete || true
    chattr -f -i "$dir"/*/kos || true
    rm -rf --one-file-system "$dir"
}
trap finish EXIT

# Without systemd on the host, the machines would share their control groups, and one's shutdown would remove the others'.
enter_cgroup() { # NUMBER
    local top pid=$BASHPID
    for top in /sys/fs/cgroup{,/unified,/systemd}; do
        [ -e "$top/cgroup.procs" ] || continue
        mkdir "$top/ansible-$$-$1"
        echo "$pid" >"$top/ansible-$$-$1/cgroup.procs"
    done
}

boot() { # NUMBER
    local root=$dir/$1 status=133 options=(--register=no --keep-unit)
    if [ -d /run/systemd/system ]; then options=(--property="DeviceAllow=/dev/fuse rwm"); else enter_cgroup "$1"; fi
    mkdir "$root"
    tar --extract --numeric-owner --xattrs --file "$base" --directory "$root"
    install -D -m 600 "$dir/key.pub" "$root/root/.ssh/authorized_keys"
    install "$here/writer.py" "$root/root/"
    printf '[Match]\nName=host0\n[Network]\nAddress=10.78.0.%s/24\nLinkLocalAddressing=no\n' "$1" >"$root/etc/systemd/network/10-lan.network"
    printf '[Unit]\nAfter=kosfs.service\n[Service]\nExecStart=/root/writer.py\nStandardError=append:/root/errors\n[Install]\nWantedBy=multi-user.target\n' \
        >"$root/etc/systemd/system/writer.service"
    echo "gpu$1" >"$root/etc/hostname"
    systemctl --quiet --root="$root" enable systemd-networkd systemd-networkd-wait-online
    # A machine that reboots exits with 133.
    while [ "$status" = 133 ]; do
        status=0
        timeout --kill-after=30 3000 systemd-nspawn --quiet --boot --directory="$root" --machine="gpu$1-$$" --hostname="gpu$1" \
            --network-bridge=lan --bind=/dev/fuse --console=pipe "${options[@]}" </dev/null >>"$dir/$1.console" 2>&1 || status=$?
    done
}

eventually() { # COMMAND…
    local deadline=$((SECONDS + 180))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 1
    done
}

play() { # NAME [OPTION…]
    echo "== $1.yml"
    ansible-playbook -i "$dir/inventory.yml" "$here/../../examples/ansible/$1.yml" "${@:2}" </dev/null &>"$dir/output" ||
        { cat "$dir/output"; return 1; }
    grep ' ok=' "$dir/output"
}

ssh-keygen -q -t ed25519 -N '' -f "$dir/key"
printf '%s\n' "IdentityFile $dir/key" 'User root' 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' 'LogLevel ERROR' 'ConnectTimeout 5' >"$dir/ssh_config"
cat >"$dir/inventory.yml" <<END
kosfs:
  hosts: {$(for number in "${machines[@]}"; do printf 'gpu%s: {ansible_host: 10.78.0.%s}, ' "$number" "$number"; done)}
  vars:
    ansible_python_interpreter: /usr/bin/python3
    ansible_become: false
    kosfs_package: $package
    kosfs_install_recommends: false
    kosfs_health_seconds: 300
    kosfs_move_within: 30s
    kosfs_config: {state: [/disk1/kosfs, /disk2/kosfs], tier-ram: 64M}
END
for number in "${machines[@]}"; do boot "$number" & done
for number in "${machines[@]}"; do eventually on "$number" true 2>/dev/null; done

play install
play install
[ "$(grep -c ' changed=0 ' "$dir/output")" = 3 ]
for number in "${machines[@]}"; do
    [ "$(on "$number" kos disk | grep -c ' up$')" = 2 ]
    on "$number" grep -q kosfs.service "/proc/$(on "$number" systemctl show -P MainPID kosfs)/cgroup"
    on "$number" systemctl --quiet enable --now writer
done
on 1 'head -c 200M /dev/urandom >/kos/mem/old && sync /kos/mem/old && sha256sum /kos/mem/old >/root/sum'
on 1 'cat >/kos/jobs/counter' <<'END'
#!/bin/bash
#KOS --checkpoint=USR1:1h
count=$(cat /kos/mem/saved 2>/dev/null || echo 0)
[ "$count" = "$(tail -n 1 /kos/mem/counted 2>/dev/null || echo 0)" ] || exit 1
trap 'is_asked=1' USR1
until [ -n "${is_asked:-}" ] || [ -e /kos/mem/stop ]; do
    echo $((++count)) >>/kos/mem/counted
    sleep 0.5
done
echo "$count" >/kos/mem/saved
END
eventually on 1 test -e /kos/mem/counted

on 3 "/kos/bin/scontrol update NodeName=gpu3 State=drain Reason='faulty GPU'"
play reboot
[ "$(on 1 /kos/bin/sinfo -R -h -o %E)" = "faulty GPU" ]
on 3 kos maintenance end
# Each leader counts only its own repairs, so the writers collect the highest count that they see.
repaired=$(sort -n "$dir"/?/root/repaired | tail -n 1)
echo "the most that one leader has read and written for repairs is $((repaired >> 20)) MiB; the old data has 200 MiB"
[ "$repaired" -lt $((50 << 20)) ]

echo "== a shutdown without maintenance lets a running job save its state"
node=$(on 1 cat /kos/jobs/by-name/counter/status | sed -n 's/^node = "\(.*\)"/\1/p')
host=$(on 1 cat "/kos/nodes/$node/status" | sed -n 's/^host gpu//p')
boot_id=$(on "$host" cat /proc/sys/kernel/random/boot_id)
on "$host" systemctl reboot || true
eventually on "$host" "! grep -q $boot_id /proc/sys/kernel/random/boot_id && kos status >/dev/null" 2>/dev/null

dpkg-deb --raw-extract "$package" "$dir/newer"
sed -i 's/^Version: .*/&+1/' "$dir/newer/DEBIAN/control"
dpkg-deb -Znone --build "$dir/newer" "$dir/newer.deb" >/dev/null
play upgrade -e "kosfs_package=$dir/newer.deb"
for number in "${machines[@]}"; do
    on "$number" systemctl is-active --quiet writer
    # Only the mount's supervisor keeps the old program.
    programs=$(on "$number" "grep -Lae '--supervis[e]' /proc/[0-9]*/cmdline | sed s/cmdline/exe/ | xargs readlink || true")
    [ "$(grep mount.kosfs <<<"$programs" | sort -u)" = /usr/sbin/mount.kosfs ]
    [ ! -s "$dir/$number/root/errors" ]
done
on 1 'touch /kos/mem/stop && kos wait counter && sha256sum --quiet --check /root/sum && kos check'
on 1 "grep '^attempt' /kos/jobs/by-name/counter/status && ! grep 'attempts lost: [1-9]' /kos/sys/events"
echo "all passed"
