//! Tests that resource limits are enforced without affecting other jobs.

use std::time::Instant;

use kos_kernels::{AttemptCommand, Gpu, Sandbox, Task};

use crate::fixture::{ExecutorFixture, process_exists, read, unique_number, wait_for};

pub(crate) fn memory_limit_covers_all_processes(fixture: &ExecutorFixture) {
    let sleep = unique_number(3);
    let neighbour = fixture.script("until [ -e go ]; do sleep 0.01; done");
    fixture.start(&neighbour);
    // Each process stays below the limit, but together they exceed it. All of them must be killed.
    let hog = "x=$(head -c 20M /dev/zero | tr '\\0' x); sleep";
    let mut task = fixture
        .script(&format!("for i in 1 2 3 4 5; do ({hog} {sleep}) & done; sleep {sleep}; echo survived"));
    task.mem_bytes = Some(64 << 20);
    let ended = fixture.run(&task);
    assert_eq!((ended.exit, &*ended.reason), (137, "used more than its 64M of memory"));
    assert!(!process_exists(&sleep) && fixture.is_quiet());
    assert!(ended.usage.mem_bytes <= 64 << 20, "{:?}", ended.usage);
    std::fs::write(neighbour.cwd.join("go"), "").expect("go");
    assert_eq!(fixture.end(&neighbour).exit, 0);
    // In the light sandbox, the limit applies per process and makes allocations fail.
    task.sandbox = Sandbox::Light;
    task.argv[2] = "x=$(head -c 200M /dev/zero | tr '\\0' x) && echo survived".into();
    assert_ne!(fixture.run(&task).exit, 0);
    assert_eq!(read(&task.stdout), "");
}

pub(crate) fn processes_are_bounded(fixture: &ExecutorFixture) {
    let neighbour = fixture.script("for i in {1..100}; do /bin/true || exit 1; done");
    let sleep = unique_number(4);
    let mut bomb = fixture.script(&format!(
        "bomb() {{ sleep {sleep} & bomb | bomb & }}; bomb; touch begun; wait; sleep {sleep}"
    ));
    bomb.pids = Some(64);
    fixture.start(&bomb);
    wait_for("a refusal", || read(&bomb.stderr).contains("fork"));
    assert_eq!(fixture.run(&neighbour).exit, 0, "{}", read(&neighbour.stderr));
    fixture.stop(&bomb, AttemptCommand::Force);
    assert_eq!(fixture.end(&bomb).exit, 137);
    assert!(!process_exists(&sleep));
}

pub(crate) fn cpu_time_is_bounded(fixture: &ExecutorFixture) {
    let mut task = fixture.script("for i in 1 2 3 4; do (while :; do :; done) & done; sleep 1; kill 0");
    task.cpu_milli = Some(250);
    let began = Instant::now();
    let used = fixture.run(&task).usage.cpu_ms;
    let elapsed = began.elapsed().as_millis();
    // The task is limited to a quarter of a core. Allow 150 ms more for the cgroup's last, incomplete quota
    // period.
    assert!(u128::from(used) < elapsed / 4 + 150, "{used} ms of {elapsed}");
}

pub(crate) fn temporary_files_are_bounded_and_private(fixture: &ExecutorFixture) {
    let name = unique_number(5);
    for dir in ["/tmp", "/dev/shm", "/var/tmp"] {
        let mut task = fixture.script(&format!("echo x > {dir}/{name}; cat /dev/zero > {dir}/full"));
        task.mem_bytes = Some(64 << 20);
        let ended = fixture.run(&task);
        let stderr = read(&task.stderr);
        // Either the tmpfs size limit or the memory limit may be reached first.
        assert!(stderr.contains("No space left") || ended.reason.contains("of memory"), "{ended:?} {stderr}");
        assert!(!std::path::Path::new(dir).join(&name).exists());
        assert_ne!(fixture.run(&fixture.script(&format!("cat {dir}/{name}"))).exit, 0, "another job sees it");
    }
}

/// This test needs no real GPU, because it only checks `KOS_GPU_UUIDS`.
pub(crate) fn gpus_have_one_task_at_a_time(fixture: &ExecutorFixture) {
    let gpu = |minor| Gpu { minor, uuid: format!("GPU-{minor}"), ..Gpu::default() };
    let task = |gpu_count, then: &str| {
        let script = format!("echo $KOS_GPU_UUIDS; {then}");
        Task { gpu_count, gpus: vec![gpu(100), gpu(101)], ..fixture.script(&script) }
    };
    let first = task(1, "until [ -e go ]; do sleep 0.01; done");
    fixture.start(&first);
    wait_for("begin", || read(&first.stdout) == "GPU-100\n");
    for (count, given) in [(0, "\n"), (1, "GPU-101\n")] {
        let other = task(count, "");
        assert_eq!(fixture.run(&other).exit, 0);
        assert_eq!(read(&other.stdout), given);
    }
    assert!(fixture.run(&task(2, "")).reason.contains("needs 2 GPUs, and 1 are free"));
    std::fs::write(first.cwd.join("go"), "").expect("go");
    assert_eq!(fixture.end(&first).exit, 0);
    let both = task(2, "");
    assert_eq!(fixture.run(&both).exit, 0);
    assert_eq!(read(&both.stdout), "GPU-100,GPU-101\n");
}

pub(crate) fn gpu_task_can_name_threads_but_not_change_settings(fixture: &ExecutorFixture) {
    // The script cannot harm the test machine: it opens `shmmax` without writing to it, and that setting
    // applies only to the sandbox's IPC namespace.
    let script = "sh -c 'printf name > /proc/thread-self/comm' && echo named
        true >> /proc/sys/kernel/shmmax || echo protected";
    let gpu = Gpu { minor: 100, uuid: "GPU-100".to_owned(), ..Gpu::default() };
    for uid in [crate::fixture::USER, 0] {
        // Run a task without a GPU first, so that the launcher prepares sandboxes for later tasks. Those
        // sandboxes do not mount the system settings in `/proc` read-only. A GPU task that runs as root must
        // therefore not get one of them.
        for (gpu_count, expected) in [(0, "protected\n"), (1, "named\nprotected\n")] {
            let task = Task { uid, gpu_count, gpus: vec![gpu.clone()], ..fixture.script(script) };
            assert_eq!(fixture.output(&task), expected, "user {uid}");
        }
    }
}
