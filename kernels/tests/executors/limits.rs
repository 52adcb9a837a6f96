//! Tests that resource limits are enforced without affecting other jobs.

use std::time::Instant;

use kos_kernels::{Gpu, Sandbox, Stop, Task};

use crate::room::{Room, read, runs, unusual, wait_for};

pub(crate) fn memory_is_bounded_for_all_of_it(room: &Room) {
    let sleep = unusual(3);
    let neighbour = room.script("until [ -e go ]; do sleep 0.01; done");
    room.start(&neighbour);
    // Each process stays below the limit, but together they exceed it. All of them must be killed.
    let hog = "x=$(head -c 20M /dev/zero | tr '\\0' x); sleep";
    let mut task =
        room.script(&format!("for i in 1 2 3 4 5; do ({hog} {sleep}) & done; sleep {sleep}; echo survived"));
    task.mem_bytes = Some(64 << 20);
    let ended = room.run(&task);
    assert_eq!((ended.exit, &*ended.reason), (137, "used more than its 64M of memory"));
    assert!(!runs(&sleep) && room.is_quiet());
    assert!(ended.usage.mem_bytes <= 64 << 20, "{:?}", ended.usage);
    std::fs::write(neighbour.cwd.join("go"), "").expect("go");
    assert_eq!(room.end(&neighbour).exit, 0);
    // In the light sandbox, the limit applies per process and makes allocations fail.
    task.sandbox = Sandbox::Light;
    task.argv[2] = "x=$(head -c 200M /dev/zero | tr '\\0' x) && echo survived".into();
    assert_ne!(room.run(&task).exit, 0);
    assert_eq!(read(&task.stdout), "");
}

pub(crate) fn processes_are_bounded(room: &Room) {
    let neighbour = room.script("for i in {1..100}; do /bin/true || exit 1; done");
    let sleep = unusual(4);
    let mut bomb = room.script(&format!(
        "bomb() {{ sleep {sleep} & bomb | bomb & }}; bomb; touch begun; wait; sleep {sleep}"
    ));
    bomb.pids = Some(64);
    room.start(&bomb);
    wait_for("a refusal", || read(&bomb.stderr).contains("fork"));
    assert_eq!(room.run(&neighbour).exit, 0, "{}", read(&neighbour.stderr));
    room.stop(&bomb, Stop::Force);
    assert_eq!(room.end(&bomb).exit, 137);
    assert!(!runs(&sleep));
}

pub(crate) fn processors_are_bounded(room: &Room) {
    let mut task = room.script("for i in 1 2 3 4; do (while :; do :; done) & done; sleep 1; kill 0");
    task.cpu_milli = Some(250);
    let began = Instant::now();
    let used = room.run(&task).usage.cpu_ms;
    let could = began.elapsed().as_millis();
    // Allow a quarter of a core, plus a margin for the last quota period.
    assert!(u128::from(used) < could / 4 + 150, "{used} ms of {could}");
}

pub(crate) fn scratch_files_are_bounded_and_its_own(room: &Room) {
    let name = unusual(5);
    for dir in ["/tmp", "/dev/shm", "/var/tmp"] {
        let mut task = room.script(&format!("echo x > {dir}/{name}; cat /dev/zero > {dir}/full"));
        task.mem_bytes = Some(64 << 20);
        let ended = room.run(&task);
        let said = read(&task.stderr);
        // Either the tmpfs size limit or the memory limit may be reached first.
        assert!(said.contains("No space left") || ended.reason.contains("of memory"), "{ended:?} {said}");
        assert!(!std::path::Path::new(dir).join(&name).exists());
        assert_ne!(room.run(&room.script(&format!("cat {dir}/{name}"))).exit, 0, "another job sees it");
    }
}

/// This test needs no real GPU, because it only checks `CUDA_VISIBLE_DEVICES`.
pub(crate) fn gpus_have_one_task_at_a_time(room: &Room) {
    let gpu = |minor| Gpu { minor, uuid: format!("GPU-{minor}"), model: "none".to_owned(), mem_bytes: 0 };
    let task = |gpu_count, then: &str| {
        let script = format!("echo $CUDA_VISIBLE_DEVICES; {then}");
        Task { gpu_count, gpus: vec![gpu(100), gpu(101)], ..room.script(&script) }
    };
    let first = task(1, "until [ -e go ]; do sleep 0.01; done");
    room.start(&first);
    wait_for("begin", || read(&first.stdout) == "GPU-100\n");
    for (count, given) in [(0, "\n"), (1, "GPU-101\n")] {
        let other = task(count, "");
        assert_eq!(room.run(&other).exit, 0);
        assert_eq!(read(&other.stdout), given);
    }
    assert!(room.run(&task(2, "")).reason.contains("needs 2 GPUs, and 1 are free"));
    std::fs::write(first.cwd.join("go"), "").expect("go");
    assert_eq!(room.end(&first).exit, 0);
    let both = task(2, "");
    assert_eq!(room.run(&both).exit, 0);
    assert_eq!(read(&both.stdout), "GPU-100,GPU-101\n");
}
