//! Tests of the cores, GPUs and RDMA devices that jobs get. Copies of `/dev/null` stand in for the devices, and a
//! tmpfs stands in for `/sys/class`.

use crate::gpus::run_with_fake_gpu;

const HELPERS: &str = r#"
mkdir /dev/shm /mnt/faults
export STAND_IN='faults=/mnt/faults hangs=/mnt/faults/hang free=8000'
await() { timeout 120 bash -c "until $1; do sleep 0.05; done" >&2 || { tail kos/jobs/*/why; echo "timed out: $1"; exit 1; }; }
restart() { "$KOS" down --state state >&2; "$KOS" up --state state "$@" >&2; }
device() { for name; do mkdir -p "$(dirname /dev/$name)"; mknod -m 666 /dev/$name c 1 3; done; }
attribute() { mkdir -p "$(dirname /sys/class/$1)"; printf "$2\n" >/sys/class/$1; }
# start SCRIPT OPTION...: submits a job and prints its directory.
start() { echo kos/jobs/$("$KOS" submit "${@:2}" -- /bin/bash -c "$1"); }
finish() { await "grep -Eq '^it is (done|failed|lost)' $1/why"; sort $1/stdout; cat $1/why $1/stderr >&2; }
output() { finish $(start "$@"); }
# openable FILES OPTION...: prints the device files that a job can open.
openable() { output "cd /dev; echo opens \$(for file in $1; do true <>\$file && echo \${file##*/}; done)" "${@:2}"; }
GPU='echo gpu ${KOS_GPU_UUIDS: -1} $KOS_GPU_MEM'
HOLD='until [ -e /mnt/go ]; do sleep 0.05; done'
"#;

pub(crate) fn run(script: &str) -> Vec<String> {
    run_with_fake_gpu(&[HELPERS, script].concat()).split_off(1)
}

#[test]
fn only_jobs_with_network_get_rdma_devices_and_locked_memory() {
    let lines = run(r#"
device infiniband/{uverbs0,rdma_cm,umad0,issm0} gdrdrv extra
mount -t tmpfs none /sys/class
attribute infiniband/mlx5_0/ports/1/state '4: ACTIVE'
attribute infiniband/mlx5_0/ports/1/rate '400 Gb/sec (4X NDR)'
attribute infiniband/mlx5_0/ports/1/link_layer InfiniBand
ulimit -Sl 16
restart --devices /dev/extra
files='infiniband/* gdrdrv extra'
for sandbox in full light; do
    for network in no yes no; do openable "$files" --sandbox=$sandbox --network=$network; done | xargs
done
openable "$files" --ranks=1 --gpus=1 --on=rdma=yes
xargs <kos/nodes/*/network
output 'ulimit -Hl'
output '[ $(ulimit -l) -gt 16 ] && echo raised' --network=yes --mem=256M
echo 'devices = ["/dev/gdrdrv"]' >kosfs.toml
KOS_CONFIG=$PWD/kosfs.toml restart
openable "$files" --network=yes
restart --rdma off
openable "$files" --network=yes '--on=!rdma=yes'
"#);
    let with_network = "opens opens rdma_cm uverbs0 extra opens";
    let port = "port mlx5_0/1 state active rate 400 Gb/sec (4X NDR) kind InfiniBand";
    assert_eq!(
        lines,
        [
            with_network,
            with_network,
            "opens rdma_cm uverbs0 gdrdrv extra",
            port,
            "16",
            "raised",
            "opens rdma_cm uverbs0 gdrdrv",
            "opens"
        ]
    );
}

#[test]
fn ranks_with_per_node_share_memory_and_gpus_and_fail_together() {
    let lines = run(r#"
device nvidia1
restart
job=$(start 'touch /dev/shm/$RANK; until [ -e /dev/shm/$((1 - RANK)) ]; do sleep 0.05; done
    echo $RANK/$WORLD_SIZE $LOCAL_RANK/$LOCAL_WORLD_SIZE $(cat /dev/nvidia[01] && echo both)' --ranks=2 --per-node=2 --gpus=1)
finish $job
wc -l <$job/hosts
job=$(start '[ $RANK = 0 ] || exit 7; sleep 600' --ranks=2 --per-node=2)
finish $job
cat $job/wait
job=$(start "$HOLD" --ranks=2 --gpus=1)
await "grep -q 'set per_node' $job/why"
"#);
    assert_eq!(lines, ["0/2 0/2 both", "1/2 1/2 both", "2", "7"]);
}

#[test]
fn attempt_on_faulty_gpu_restarts_on_another_without_retries() {
    let lines = run(r#"
device nvidia1
restart
output "$GPU; exit 1" --gpus=1
for fault in lost ecc remap; do
    job=$(start "$GPU; until [ -e /mnt/faults/$fault-0 ]; do sleep 0.05; done; [ \$KOS_ATTEMPT = 2 ]" --gpus=1)
    await "grep -q gpu $job/stdout"
    touch /mnt/faults/$fault-0
    echo $(finish $job; cat $job/wait; grep ^out kos/nodes/*/gpus)
    grep -q 'degraded.*GPU 0 of' kos/sys/health
    rm /mnt/faults/*
    # A failed attempt triggers the next check.
    output false --gpus=1
done
await "grep -q 'takes jobs again' kos/sys/events && ! grep GPU kos/sys/health"
"#);
    assert_eq!(lines[0], "gpu 0 8000", "a program's own failure is final");
    let faults = [
        "the driver has lost it",
        "it has uncorrected memory errors",
        "it has faulty memory that is not yet remapped",
    ];
    assert_eq!(lines[1..], faults.map(|fault| format!("gpu 0 8000 gpu 1 8000 0 out {fault}")));
}

#[test]
fn hung_driver_takes_all_gpus_out_until_it_answers() {
    let lines = run(r#"
device nvidia1
restart
job=$(start 'echo attempt $KOS_ATTEMPT; [ $KOS_ATTEMPT = 1 ] || exit 0; '"$HOLD; exit 1" --gpus=1)
await "grep -q attempt $job/stdout"
touch /mnt/faults/hang /mnt/go
await "grep -q 'GPU 1 of' kos/sys/health"
grep ^out kos/nodes/*/gpus
rm /mnt/faults/hang
# Draining triggers the next check.
echo drain-gpu 0 >kos/nodes/*/ctl
finish $job
"#);
    let out = "out its driver does not answer";
    assert_eq!(lines, [out, out, "attempt 1", "attempt 2"]);
}

#[test]
fn first_job_finds_a_node_although_the_driver_starts_slowly() {
    let lines = run(r#"
"$KOS" down --state state >&2
touch /mnt/faults/hang
(until [ -e kos/sys/health ]; do sleep 0.05; done; sleep 2; rm /mnt/faults/hang) &
"$KOS" up --state state --tier-gpu 0 >&2 || { kill $!; exit 1; }
"$KOS" submit --wait --gpus=1 -- /bin/true 2>&1
wait
"#);
    assert_eq!(lines, ["1"]);
}

#[test]
#[ignore = "waits a minute for the driver"]
fn soak_driver_that_hangs_at_startup_does_not_block_other_jobs() {
    let lines = run(r#"
touch /mnt/faults/hang
restart --tier-gpu 0
output 'echo ran'
grep ^model kos/nodes/*/gpus || echo no GPU
"#);
    assert_eq!(lines, ["ran", "no GPU"]);
}

#[test]
fn fractions_share_a_gpu_until_it_is_drained() {
    let lines = run(r#"
device nvidia1
restart
first=$(start "$GPU; $HOLD" --gpus=0.25)
await "grep -q gpu $first/stdout"
output "$GPU" --gpus=0.75
output "$GPU" --gpus=0.8
output "$GPU" --gpus=1
echo drain-gpu 0 >kos/nodes/*/ctl
await "grep -q 'out it is drained' kos/nodes/*/gpus"
output "$GPU" --gpus=0.5
touch /mnt/go
finish $first
restart
job=$(start 'echo attempt $KOS_ATTEMPT' --gpus=2)
await "grep -q 'needs 2 gpus, 1 are free' $job/why"
echo undrain-gpu 0 >kos/nodes/*/ctl
finish $job
"#);
    assert_eq!(lines, ["gpu 0 6000", "gpu 1 6400", "gpu 1 8000", "gpu 1 4000", "gpu 0 2000", "attempt 1"]);
}

#[test]
fn jobs_open_only_their_own_amd_or_intel_gpu() {
    let lines = run(r#"
device kfd dri/renderD{128,129,130}
mount -t tmpfs none /sys/class
attribute kfd/kfd/topology/nodes/0/properties 'simd_count 0\ndrm_render_minor 0'
for minor in 128 129; do
    attribute kfd/kfd/topology/nodes/$minor/properties "simd_count 416\ngfx_target_version 90010\ndrm_render_minor $minor"
    attribute drm/renderD$minor/device/vendor 0x1002
done
attribute drm/renderD128/device/product_name 'Instinct MI210'
attribute drm/renderD128/device/mem_info_vram_total 9000000000
# The second GPU is a partition, which only the topology describes.
attribute kfd/kfd/topology/nodes/129/mem_banks/0/properties 'heap_type 1\nsize_in_bytes 8000000000'
attribute kfd/kfd/topology/nodes/129/properties 'simd_count 416\ngfx_target_version 90010\ndrm_render_minor 129\ndomain 0\nlocation_id 6913'
mount -t tmpfs none /sys/bus
attribute ../bus/pci/devices/0000:1b:00.0/product_name 'Instinct MI210'
attribute drm/renderD130/device/vendor 0x8086
attribute drm/renderD130/device/device 0x0bd5
restart --gpu-vendor amd
files='kfd dri/* nvidia0'
openable "$files"
for sandbox in full light; do openable "$files" --gpus=1 --on=gpu=MI210,gpu=amd,gpu=gfx90a --sandbox=$sandbox; done
output 'echo /dev/dri/* $CUDA_VISIBLE_DEVICES' --gpus=1
cat >job.yaml <<JOB
apiVersion: batch/v1
kind: Job
spec:
  template:
    spec:
      containers:
      - command: [sh, -c, "cd /dev/dri; echo *"]
        resources: {limits: {amd.com/gpu: 2}}
JOB
finish kos/jobs/$("$KOS" submit job.yaml)
output 'echo $KOS_GPU_MEM' --gpus=2
restart --gpu-vendor intel
openable "$files" --gpus=1 --on=gpu=intel
"#);
    assert_eq!(
        lines,
        [
            "opens",
            "opens kfd renderD128",
            "opens kfd renderD128",
            "/dev/dri/renderD128",
            "renderD128 renderD129",
            "8000000000",
            "opens renderD130"
        ]
    );
}

#[test]
fn cpus_option_limits_jobs_and_is_remembered() {
    let lines = run(r#"
"$KOS" up --state state --cpus 1 | grep -c 'when the node restarts'
for wrong in --cpus=0 --cpus=99999 --devices=/etc/passwd --devices=/dev --gpu-vendor=3dfx; do
    "$KOS" up --state state $wrong >&2 && echo "accepted $wrong"
done
restart
output nproc
job=$(start 'echo ran' --cpus=2)
await "grep -q 'needs 2 cpus, 1 are free' $job/why"
restart --cpus all
finish $job
"#);
    assert_eq!(lines, ["1", "1", "ran"]);
}

#[test]
fn opencl_kernel_runs_in_parts_on_the_cpu_device() {
    let lines = run(r#"
restart --gpu-vendor cpu
mkdir kos/kernels/count
echo 'kernel void count(global float *x) { x[get_global_id(0)] = 1 + get_group_id(0); }' >kos/kernels/count/count.cl
printf 'source.opencl = "count.cl"\nsplit = "x"\nargs = [{ name = "x", type = "f32", direction = "out" }]\n' >kos/kernels/count/kernel.toml
truncate -s 16 kos/mem/x
printf 'kernel = "count"\ngrid = 4\nblock = 1\nparts = 2\ndevice = "gpu"\nargs = ["/kos/mem/x"]\n' >count.toml
finish kos/jobs/$("$KOS" submit count.toml)
floats kos/mem/x 4
grep ^model kos/nodes/*/gpus
"$KOS-serve" --mount "$PWD/kos" --web 127.0.0.1:0 >console 2>&1 &
await 'grep -q http://.*/ console'
curl -sS --noproxy '*' "$(grep -om1 'http://[0-9.:]*' console)/api/devices" | grep -o 'OpenCL CPU' || cat console
kill $!
wait
"#);
    assert_eq!(lines, [" 1 2 3 4", "model OpenCL CPU", "OpenCL CPU"]);
}

#[test]
fn gpu_type_of_a_slurm_job_is_never_replaced() {
    let lines = run(r#"
submit() { printf '#!/bin/sh\n#SBATCH --gres=gpu:%s:1\necho runs\n' $1 >job; echo kos/jobs/$("$KOS" submit job); }
other=$(submit k80)
finish $(submit NVIDIA)
await "grep -q gpu=k80 $other/why"
grep ^state $other/status
"#);
    assert_eq!(lines, ["runs", "state = \"ready\""]);
}

#[test]
fn other_gpus_are_hidden_without_landlock() {
    let lines = run(r#"
device nvidia1 dri/renderD128
# A device that stands in for a GPU reads as zeros, unlike the empty file that covers it.
for name in nvidia0 nvidia1 dri/renderD128; do rm /dev/$name; mknod -m 666 /dev/$name c 1 5; done
"$KOS" down --state state >&2
python3 "$EXAMPLE/../../tests/platforms/imitate.py" landlock-0 "$KOS" up --state state >&2
COUNT='echo $(for file in /dev/nvidia[01] /dev/dri/*; do head -c 1 $file; done | wc -c) ${CUDA_VISIBLE_DEVICES:+gpu}'
for sandbox in full light; do
    for gpus in 0 1 2 1; do output "$COUNT" --sandbox=$sandbox --gpus=$gpus; done | xargs
done
"#);
    assert_eq!(lines, ["0 1 gpu 2 gpu 1 gpu"; 2]);
}

#[test]
fn jobs_wait_while_a_kosfs_mount_of_fstab_is_missing() {
    let lines = run(r#"
cp -a /etc /mnt/etc; mount --bind /mnt/etc /etc; mkdir /mnt/home
echo "$PWD/state/kos.sock:/mem /mnt/home kosfs nofail 0 0" >/etc/fstab
restart
job=$(start 'echo runs')
await "'$KOS' status --state state | grep 'starts no jobs, because /mnt/home is in /etc/fstab but is not mounted'"
sleep 1
grep ^state $job/status
mount --bind kos/mem /mnt/home
finish $job
umount /mnt/home
"#);
    assert_eq!(lines, ["state = \"ready\"", "runs"]);
}
