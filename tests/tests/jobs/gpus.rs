//! Tests of GPU jobs on a simulated GPU: a fake device node, with kernels/stand-in replacing NVIDIA's
//! libraries.

use std::process::Command;

use kos_tests::{binary, repository};

/// A script that sets up the simulated GPU and starts a node. It runs in its own mount namespace, so that
/// other tests do not see the device.
const FAKE_GPU_SETUP: &str = r#"
    set -eu
    # Copies of the mounts of tests beside this one would keep those alive.
    awk '/kosfs/ { print $5 }' /proc/self/mountinfo | sort -r | while read -r point; do
        umount -l "$point" || ! grep " $point " /proc/self/mountinfo
    done
    mkdir dev kos vector_add
    mount -t tmpfs none dev
    for name in null zero full random urandom tty fuse fd; do cp -a /dev/$name dev; done
    mknod -m 666 dev/nvidia0 c 1 3
    mount --move dev /dev
    # Jobs have another /tmp, and find the libraries here.
    mount -t tmpfs none /mnt
    for name in libcuda.so libnvrtc.so libnvidia-ml.so.1 libcuda.so.1; do cp "$LIBRARY" /mnt/$name; done

    export KOS_MOUNT=$PWD/kos LD_LIBRARY_PATH=/mnt
    trap '"$KOS" down --state state >&2' EXIT
    "$KOS" up --state state --tier-gpu 128M >&2
    timeout 60 sh -c 'until grep ^gpu kos/nodes/*/gpus; do sleep 0.1; done'
    cp "$EXAMPLE"/kernel.toml "$EXAMPLE"/*.cu vector_add
    . "$EXAMPLE/../run.sh"
    # run WISHES: the job, on the GPU.
    run() {
        { cat job.toml; printf 'device = "gpu"\nenv = { LD_LIBRARY_PATH = "/mnt", STAND_IN = "%s" }\n' "$1"; } >vector_add/job.toml
        (submit "$PWD/vector_add") 2>&1 || echo "failed"
    }
"#;

/// Runs a bash script against a node with a simulated GPU. Returns the output lines, the first of which
/// describes the GPU.
pub(crate) fn run_with_fake_gpu(script: &str) -> Vec<String> {
    let root = tempfile::tempdir().expect("temporary directory");
    let mut command = Command::new("unshare");
    command.args(["-m", "bash", "-c", &[FAKE_GPU_SETUP, script].concat()]).current_dir(root.path());
    command.env("KOS", binary("kos")).env("LIBRARY", binary("libkos_stand_in.so"));
    let output = command.env("EXAMPLE", repository().join("examples/vector_add")).output().expect("unshare");
    let (stdout, logged) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}{logged}");
    eprintln!("{stdout}{logged}");
    stdout.lines().map(str::to_owned).collect()
}

#[test]
fn a_kernel_runs_on_the_gpu_that_its_job_is_given() {
    let lines = run_with_fake_gpu(
        r#"
        cp "$EXAMPLE/job.toml" .
        mkdir kos/mem/vector_add
        numbers 1 2 3 4 | head -c 4000000 >kos/mem/vector_add/a
        numbers 10 20 30 40 | head -c 4000000 >kos/mem/vector_add/b
        for wishes in '' ' fail=cuLaunchKernel'; do
            truncate -s 0 kos/mem/vector_add/c
            truncate -s 4000000 kos/mem/vector_add/c
            run "$wishes"
            floats kos/mem/vector_add/c 4
        done
        "#,
    );
    let [gpu, first, why, failed, second] = &lines[..] else { panic!("{lines:?}") };
    assert!(gpu.starts_with("gpu") && gpu.contains('0'), "{gpu}");
    assert!(why.contains("CUDA_ERROR_UNKNOWN"), "{why}");
    assert_eq!([first, failed, second], [" 11 22 33 44", "failed", " 0 0 0 0"]);
}

#[test]
fn kernel_reads_sealed_files_directly_from_gpu_tier() {
    let lines = run_with_fake_gpu(
        r#"
        mkdir kos/mem/in
        setfattr -n user.kos.seal -v on-close kos/mem/in
        numbers 1 2 3 4 | head -c 36000000 >kos/mem/in/a
        numbers 10 20 30 40 | head -c 36000000 >kos/mem/in/b
        truncate -s 36000000 kos/mem/c
        printf 'kernel = "vector_add"\nthreads = 9000000\nargs = ["/kos/mem/in/a", "/kos/mem/in/b", "/kos/mem/c", 9000000]\n' >job.toml
        # There is room for c alone.
        run free=36000000
        floats kos/mem/c 4
        setfattr -n user.kos.seal -v 0 kos/mem/in/b
        run free=36000000
        "#,
    );
    let [_, sum, why, failed] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!([sum, failed], [" 11 22 33 44", "failed"]);
    assert!(why.contains("files need 69 MiB"), "{why}");
}

#[test]
fn gpu_job_in_image_gets_the_machines_driver() {
    let lines = run_with_fake_gpu(
        r#"
        mkdir /mnt/driver
        echo 'int driver;' | clang -shared -nostdlib -Wl,-soname,libcuda.so.1 -o /mnt/driver/libcuda.so.1 -xc -
        /sbin/ldconfig -X -i -C /mnt/cache /mnt/driver
        # Register the library only in this mount namespace.
        mount --bind /mnt/cache /etc/ld.so.cache
        for file in /bin/sh /bin/cat $(ldd /bin/sh /bin/cat | grep -o '/[^ :]*'); do install -D $file kos/mem/image$file; done
        loaded() {
            job=$("$KOS" submit --wait --image=/kos/mem/image "$@" -- /bin/sh -c 'LD_PRELOAD=libcuda.so.1 /bin/cat /proc/self/maps')
            grep -o -m1 '/.*libcuda.*' "kos/jobs/$job/stdout" || echo none
        }
        loaded
        loaded --gpus=1
        printf '#!/bin/sh\nLD_LIBRARY_PATH=/.singularity.d/libs exec "$@"\n' >starter
        install -D starter kos/mem/image/.singularity.d/actions/exec
        loaded --gpus=1
        "#,
    );
    assert_eq!(lines[1..], ["none", "/run/nvidia/lib/libcuda.so.1", "/.singularity.d/libs/libcuda.so.1"]);
}

#[test]
fn discovery_skips_lost_gpu_and_finds_gpu_without_device_file() {
    let lines = run_with_fake_gpu(
        r#"
        "$KOS" down --state state >&2
        STAND_IN='lost_minor=0 creates=/dev/nvidia1' "$KOS" up --state state >&2
        timeout 60 sh -c 'until cat kos/nodes/*/gpus >seen && grep -q ^model seen && grep -q ^temperature seen; do sleep 0.1; done'
        grep -E '^(gpu|model)' seen
        "#,
    );
    assert_eq!(lines[1..], ["gpu 1", "model a stand-in for tests, which is no GPU"]);
}

/// Runs the benchmark of `make gpu-bench` with a small data size.
#[test]
fn gpu_benchmark_prints_all_rows() {
    let lines = run_with_fake_gpu(r#"python3 -B "$EXAMPLE/../../tests/gpu/bench.py" "$(dirname "$KOS")" 64"#);
    for row in ["first take", "second take", "give", "a kernel over a region that is there"] {
        assert!(lines.iter().any(|line| line.starts_with(&format!("| {row} | "))), "{row}: {lines:?}");
    }
}
