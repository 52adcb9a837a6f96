#!/usr/bin/env bash
# Tests the Python package, as installed from its wheel, with the programs in $CARGO_TARGET_DIR/release. Needs root.
# The tests run as an ordinary user on machines made of namespaces, and use no other network.
#
#   run.sh           tests on a standalone node with a simulated GPU, and on a cluster of three machines
#   run.sh --video   also tests the transcoding example, which needs ffmpeg
#   run.sh --torch   also tests GPU tensors with PyTorch
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
built=${CARGO_TARGET_DIR:?make sets it}/release
with_torch=
cluster_tests=(test_cluster)
for option; do
    case $option in
    --video) cluster_tests+=(test_video) ;;
    --torch) with_torch=yes ;;
    *) echo "usage: $0 [--video] [--torch]" >&2; exit 2 ;;
    esac
done

CLUSTER=$(mktemp -d /var/tmp/kosfs-python.XXXXXX)
# shellcheck source=../chaos/machines.sh
. "$here/../chaos/machines.sh"
trap 'set +e; end; rm -rf --one-file-system "$CLUSTER"' EXIT
umask 022

as_root() { # MACHINE COMMAND…
    on "$1" timeout --verbose --kill-after=10 900 env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8 "${@:2}"
}

as_user() { # MACHINE COMMAND…
    as_root "$1" setpriv --reuid 4321 --regid 4321 --clear-groups env -C /srv HOME=/srv "${@:2}"
}

# Copies the sources to /srv, builds the wheel, and installs it into an environment that every job can use.
install_package() { # MACHINE
    as_root "$1" chown 4321:4321 /srv
    tar -C "$here/../.." -c --exclude __pycache__ pyproject.toml Cargo.toml LICENSE python {examples,tests}/python \
        docs/reference/python.md | as_user "$1" tar -x
    as_user "$1" /usr/bin/python3 -m venv --without-pip --system-site-packages /kos/mem/venv
    as_user "$1" /usr/bin/python3 -m pip wheel --quiet --no-index --no-build-isolation .
    as_user "$1" sh -c '/kos/mem/venv/bin/python -m pip install --quiet --no-index --ignore-installed kosfs-*.whl'
}

run_tests() { # MACHINE MODULE…
    as_user "$1" cp -rT tests/python /kos/mem/tests
    as_user "$1" env -C /kos/mem/tests LD_LIBRARY_PATH=/mnt /kos/mem/venv/bin/python -m unittest "${@:2}"
}

# Simulates a GPU and an RDMA port. The machine gets a private /dev, so that the host does not see the GPU.
add_devices() { # MACHINE
    as_root "$1" sh -c 'cat > /mnt/libcuda.so.1' <"$built/libkos_stand_in.so"
    as_root "$1" bash -e <<'SETUP'
for name in libcuda.so libnvrtc.so libnvidia-ml.so.1; do cp /mnt/libcuda.so.1 /mnt/$name; done
ln -s "/kos/mem/faults-$HOSTNAME" /mnt/faults
mkdir /run/dev
mount -t tmpfs none /run/dev
cp -a /dev/{null,zero,full,random,urandom,tty,fuse,fd} /run/dev
mkdir -m 1777 /run/dev/shm
mknod -m 666 /run/dev/nvidia0 c 1 3
mount --move /run/dev /dev
mount -t tmpfs none /sys/class
mkdir -p /sys/class/infiniband/mlx5_0/ports/1
echo '4: ACTIVE' >/sys/class/infiniband/mlx5_0/ports/1/state
# A node ignores a kos-kernel that was written seconds ago, because its installation may be incomplete.
touch --date='1 hour ago' /usr/local/bin/kos-kernel
SETUP
}

machines 4
for machine in 1 2 4; do add_devices $machine; done

# Machine 4 is the standalone node.
as_root 4 LD_LIBRARY_PATH=/mnt kos up --tier-ram 256M --tier-gpu 128M >/dev/null
as_root 4 sh -c 'until grep -qs ^gpu /kos/nodes/*/gpus; do sleep 0.1; done'
install_package 4
run_tests 4 test_install test_jobs test_functions test_transactions test_files test_blocks test_gpu
# Use a separate process, because importing PyTorch changes what kosfs.gpu returns.
[ -z "$with_torch" ] || run_tests 4 test_torch

# Real models run in a second environment, which must have the same path on the machine as on the host.
models=$CARGO_TARGET_DIR/conda/pytorch
as_root 4 test -e "$models" || cp -a --parents "$models" "/proc/$(_pid 4)/root"
as_root 4 sh -c "dir=$models; while [ \$dir != / ]; do chmod o+x \$dir; dir=\$(dirname \$dir); done"
as_user 4 env -C /kos/mem/tests LD_LIBRARY_PATH=/mnt PYTHONPATH=/srv/python "$models/bin/python" -m unittest test_models

with_gpu=(LD_LIBRARY_PATH=/mnt STAND_IN=faults=/mnt/faults)
join=$(as_root 1 "${with_gpu[@]}" kos init --joins 2 --tier-ram 256M | sed -n 's/^ *sudo \(kos join\)/\1/p')
# Machine 2 cannot lift its limit on locked memory.
as_root 2 "${with_gpu[@]}" setpriv --bounding-set -sys_resource sh -c "ulimit -l 64 && $join --tier-ram 256M" >/dev/null
as_root 3 sh -c "$join --tier-ram 256M --gpu-vendor cpu" >/dev/null
as_root 1 sh -c 'until kos status | grep -cE "^worker +[^ ]+ +up" | grep -qx 3; do sleep 0.2; done'
install_package 1
run_tests 1 "${cluster_tests[@]}"
as_root 1 env -C /kos/mem/tests /kos/mem/venv/bin/python -m unittest test_devices
