#!/usr/bin/env bash
# Runs a command as root on Debian's kernel, in an emulated machine: guest.sh COMMAND [ARGUMENT…]
# The guest sees this machine's files under a writable overlay, and has the built programs in /usr/local/bin. It has an
# empty disk at /tmp, and no network adapter. These variables change the guest:
#   QEMU_OPTIONS   adds options, such as `-cpu Nehalem`
#   GUEST_CLOCK    is `host` (the default) or `instructions`. With `instructions`, each instruction takes 8 ns on the
#                  guest's clock, so deadlines in the guest do not depend on the host's speed or load.
#   GUEST_KERNEL   names a kernel's metapackage. An arm64 kernel gets a small Debian system instead of this machine's.
#   GUEST_BACKPORT names the package of one kernel version in bookworm-backports, which replaces GUEST_KERNEL
#   GUEST_NETWORK  is the file of a network namespace for the emulator
#   GUEST_DIR      keeps the disk, with all changed files, for the next boot
set -euo pipefail
target=${CARGO_TARGET_DIR:?make sets it}
repository=$(cd "$(dirname "$0")/../.." && pwd)
command="cd ${PWD@Q} && CARGO_TARGET_DIR=${target@Q} ${*@Q}"
read -ra options <<<"${QEMU_OPTIONS:-}"
case ${GUEST_CLOCK:-host} in
host) boot_options='' ;;
# Linux 6.1 spins without a timer while it starts its second processor at boot, so QEMU 7.2 would never switch to that
# processor. The guest starts it later instead.
instructions) options+=(-icount shift=3) boot_options=maxcpus=1 ;;
*) echo "guest.sh: GUEST_CLOCK must be host or instructions" >&2; exit 2 ;;
esac
work=$(mktemp -d /var/tmp/kosfs-guest.XXXXXX)
trap 'rm -rf "$work"' EXIT
cd "$work"
unpack=$repository/tools/debian-unpack.sh package=${GUEST_BACKPORT:-${GUEST_KERNEL:-linux-image-amd64}} disk=${GUEST_DIR:-.}/disk
# QEMU emulates the fast string instructions byte by byte, and five-level page tables slow down each TLB miss.
arch=amd64 root='' console=ttyS0 qemu=(qemu-system-x86_64 -cpu "max,-erms,-fsrm,-la57")
mkdir -p "$target/guest"
# Several guests may start at once.
exec {lock}>"$target/guest/lock"
flock "$lock"

if [[ $package = *arm64* ]]; then
    arch=arm64 root=$target/guest/arm64-root console=ttyAMA0 qemu=(qemu-system-aarch64 -machine virt -cpu neoverse-n1)
    if [ ! -d "$root" ]; then
        "$unpack" arm64 "$work/root" all '?essential' busybox-static mawk mount iproute2 procps fuse3 attr acl sqlite3 python3
        for name in passwd group; do cp "root/usr/share/base-passwd/$name.master" "root/etc/$name"; done
        ln -s mawk root/usr/bin/awk
        ln -s which.debianutils root/usr/bin/which
        mkdir -p root/{srv,usr/local/bin}
        mv root "$root"
    fi
fi

modules=(virtio_pci virtio_blk virtio_net 9pnet_virtio 9p overlay crc32c_generic ext4 fuse nvme dummy crc32_generic rdma_rxe sch_netem)
cache=$target/guest/$package-$(cksum <<<"${modules[*]}" | cut -d' ' -f1)
if [ ! -d "$cache" ]; then
    mode=${GUEST_BACKPORT:+backport}
    "$unpack" "$arch" "$work/linux" "${mode:-kernel}" "$package"
    version=$(basename linux/lib/modules/*)
    /sbin/depmod -b linux "$version"
    mkdir -p kernel/modules
    cp "linux/boot/vmlinuz-$version" kernel/vmlinuz
    # Number the modules in the order in which they must be loaded.
    /sbin/modprobe -d linux -S "$version" --show-depends -a "${modules[@]}" |
        awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
        while read -r number module; do xzcat --force "$module" >"kernel/modules/$number-$(basename "$module" .xz)"; done
    mv kernel "$cache"
fi
exec {lock}>&-

mkdir -p initrd/{dev,host,upper,root}
cp -r "$cache/modules" "$root/bin/busybox" initrd
echo "root=${root@Q} repository=${repository@Q} target=${target@Q}" >initrd/paths
cat >initrd/init <<'INIT'
#!/busybox sh
set -e
# A module refuses to load if it needs instructions that the processor lacks.
for module in /modules/*; do /busybox insmod "$module" || echo "guest: continuing without $module"; done
/busybox mount -t 9p -o ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000 host /host
. /paths
/busybox mount -t devtmpfs none /dev
/busybox mount -t ext4 /dev/vda /upper
/busybox mkdir -p /upper/files /upper/work /upper/tmp
/busybox mount -t overlay -o "lowerdir=/host$root,upperdir=/upper/files,workdir=/upper/work" none /root
/busybox mount --bind /upper/tmp /root/tmp
/busybox mount -t tmpfs none /root/srv
for dir in "$repository" "$target"; do
    /busybox mkdir -p "/root$dir"
    /busybox mount --bind "/host$dir" "/root$dir"
done
/busybox cp /start /root
exec /busybox switch_root /root /bin/bash -e /start
INIT
cat >initrd/start <<START
trap '/bin/busybox poweroff -nf' EXIT
export PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root KOS_CONFIG=/dev/null KOS_GUEST=1
mount -t proc none /proc
mount -t sysfs none /sys
[ -z "$boot_options" ] || echo 1 >/sys/devices/system/cpu/cpu1/online
mount -t cgroup2 none /sys/fs/cgroup
mount -t devtmpfs none /dev
mkdir /dev/shm /dev/pts
mount -t devpts none /dev/pts
ln -s /proc/self/fd /dev/fd
for dir in /dev/shm /run; do mount -t tmpfs none \$dir; done
mount --bind ${target@Q}/release /usr/local/bin
chmod 1777 /tmp
hostname guest
ip link set lo up
{ $command && echo "guest: ok on Linux \$(uname -r)"; } </dev/null 2>&1 | cat
START
chmod +x initrd/init
(cd initrd && find . | /bin/busybox cpio -o -H newc) >initrd.cpio
[ -e "$disk" ] || /sbin/mkfs.ext4 -q "$disk" 8G
truncate -s 2G spare-disk

[ -z "${GUEST_NETWORK:-}" ] || qemu=(nsenter "--net=$GUEST_NETWORK" "${qemu[@]}")
# With a thread for each processor, starting a program takes nine times as long. The kernel's options avoid the slow
# HPET clock, repeated translations of the same code, and the clearing of each allocation.
timeout 60m "${qemu[@]}" -accel tcg,thread=single -smp 2 -m 3072 -nodefaults -nic none -display none -no-reboot \
    -serial stdio -kernel "$cache/vmlinuz" -initrd initrd.cpio \
    -append "console=$console quiet panic=-1 mitigations=off no_timer_check tsc=reliable norandmaps init_on_alloc=0 $boot_options" \
    -drive "file=$disk,format=raw,if=virtio,cache=unsafe" -drive file=spare-disk,format=raw,if=none,id=spare,cache=unsafe \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap "${options[@]}" </dev/null |
    tee console
grep -q '^guest: ok' console
