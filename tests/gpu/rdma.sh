#!/usr/bin/env bash
# Tests that jobs can use RDMA: rdma.sh BINARIES, where BINARIES is the directory that contains kos.
# It boots Debian's Linux under qemu, with soft-RoCE on a dummy link and this machine's files mounted read-only.
# The guest has no network adapter, and runs rdma-guest.sh.
set -euo pipefail
binaries=$(realpath "${1:?usage: rdma.sh BINARIES}")
guest=$(realpath "$(dirname "$0")/rdma-guest.sh")
work=$(mktemp -d /var/tmp/kosfs-rdma.XXXXXX)
trap 'rm -rf "$work"' EXIT
cd "$work"

# Unpack the kernel instead of installing it, so that this machine's boot configuration stays unchanged.
package=$(apt-cache depends linux-image-amd64 | sed -n 's/.*Depends: \(linux-image-.*\)/\1/p')
version=${package#linux-image-}
cache=$binaries/../rdma/$version
if [ ! -d "$cache" ]; then
    apt-get -qq -o APT::Sandbox::User="$(id -un)" download "$package"
    dpkg-deb -x ./*.deb linux
    [ -d linux/lib ] || ln -s usr/lib linux/lib
    /sbin/depmod -b linux "$version"
    mkdir -p kernel/modules "$(dirname "$cache")"
    cp "linux/boot/vmlinuz-$version" kernel/vmlinuz
    # Number the modules in the order in which they must be loaded.
    /sbin/modprobe -d linux -S "$version" --show-depends -a virtio_pci 9pnet_virtio 9p fuse dummy crc32_generic rdma_rxe |
        awk '$1 == "insmod" && !seen[$2]++ { print 100 + NR, $2 }' |
        while read -r number module; do cp "$module" "kernel/modules/$number-${module##*/}"; done
    mv kernel "$cache"
fi

mkdir -p initrd/host
cp -r "$cache/modules" /bin/busybox "$guest" initrd
cat >initrd/init <<'INIT'
#!/busybox sh
set -e
for module in /modules/*; do /busybox insmod "$module"; done
options=ro,trans=virtio,version=9p2000.L,cache=loose,msize=512000
/busybox mount -t 9p -o $options host /host
/busybox mount -t 9p -o $options binaries /host/usr/local/bin
/busybox mount -t tmpfs none /host/run
/busybox cp /rdma-guest.sh /host/run
exec /busybox switch_root /host /bin/bash /run/rdma-guest.sh
INIT
chmod +x initrd/init
(cd initrd && find . | /bin/busybox cpio -o -H newc) >initrd.cpio

share=security_model=none,readonly=on,multidevs=remap
timeout 900 qemu-system-x86_64 -accel tcg -cpu max -smp 2 -m 1536 -nodefaults -nic none -display none -no-reboot \
    -serial stdio -kernel "$cache/vmlinuz" -initrd initrd.cpio -append 'console=ttyS0 quiet panic=-1 mitigations=off' \
    -virtfs "local,path=/,mount_tag=host,$share" -virtfs "local,path=$binaries,mount_tag=binaries,$share" </dev/null |
    tee console
grep -q '^rdma: ok' console
