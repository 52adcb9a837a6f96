//! The test fixture: an executor, its temporary directories, and helpers for running tasks.

use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use kos_kernels::{Attempt, AttemptCommand, Ended, Executor, ExecutorEvent, Sandbox, Task};
use tempfile::TempDir;

/// A timeout that is generous even on a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
/// An otherwise unused user ID under which the test tasks run.
pub(crate) const USER: u32 = 4321;

pub(crate) struct ExecutorFixture {
    /// This field is declared first, so that running tasks are killed before `dirs` is removed.
    executor: Box<dyn Executor>,
    events: Receiver<ExecutorEvent>,
    dirs: Dirs,
    attempts: Cell<u64>,
}

/// The temporary directories that stand in for a node's mount and data directory.
pub(crate) struct Dirs {
    root: TempDir,
    _service: UnixListener,
}

impl Dirs {
    /// Returns the directory that stands in for the kosfs mount.
    pub(crate) fn mount(&self) -> PathBuf {
        self.root.path().join("mnt")
    }

    /// Returns the node's data directory, which must be hidden from jobs.
    pub(crate) fn state(&self) -> PathBuf {
        self.root.path().join("state")
    }
}

impl ExecutorFixture {
    pub(crate) fn new(make: impl FnOnce(&Dirs, Sender<ExecutorEvent>) -> Box<dyn Executor>) -> Self {
        let root = tempfile::Builder::new().prefix("kos-kernels").tempdir().expect("temporary directory");
        fs::set_permissions(root.path(), Permissions::from_mode(0o755)).expect("chmod");
        for dir in ["mnt", "state"] {
            fs::create_dir(root.path().join(dir)).expect("directory");
        }
        let service = UnixListener::bind(root.path().join("state/kos.sock")).expect("socket");
        fs::write(root.path().join("state/secret"), "secret\n").expect("write");
        let dirs = Dirs { root, _service: service };
        let (report, events) = channel();
        Self { executor: make(&dirs, report), events, dirs, attempts: Cell::new(0) }
    }

    pub(crate) const fn dirs(&self) -> &Dirs {
        &self.dirs
    }

    /// Returns the path of `name` within the mount.
    pub(crate) fn mount_path(&self, name: &str) -> PathBuf {
        self.dirs.mount().join(name)
    }

    /// Returns a task that runs a Bash script as `USER`, in the full sandbox and without limits.
    pub(crate) fn script(&self, script: &str) -> Task {
        self.task(&["/bin/bash", "-c", script])
    }

    pub(crate) fn task(&self, argv: &[&str]) -> Task {
        self.attempts.set(self.attempts.get() + 1);
        let home = self.mount_path(&self.attempts.get().to_string());
        let cwd = home.join("work");
        fs::create_dir_all(&cwd).expect("directory");
        let files = [home.join("stdout"), home.join("stderr")];
        files.iter().for_each(|file| drop(File::create_new(file).expect("file")));
        for path in [&home, &cwd, &files[0], &files[1]] {
            chown(path, Some(USER), Some(USER)).expect("chown");
        }
        let [stdout, stderr] = files;
        Task {
            attempt: Attempt { job: self.attempts.get(), task: 0, number: 1 },
            argv: argv.iter().map(|&word| word.to_owned()).collect(),
            env: vec![
                ("PATH".into(), "/usr/bin:/bin".into()),
                ("MOUNT".into(), self.mount_path("").display().to_string()),
            ],
            uid: USER,
            gid: USER,
            groups: vec![5001],
            cwd,
            stdout,
            stderr,
            home,
            user_home: None,
            sandbox: Sandbox::Full,
            cpu_milli: None,
            cores: Vec::new(),
            mem_bytes: None,
            pids: None,
            reads: Vec::new(),
            writes: Vec::new(),
            network: false,
            gpu_count: 0,
            gpus: Vec::new(),
            image: None,
            hosts: Vec::new(),
            service: None,
            empty_dirs: Vec::new(),
            gpu_share: None,
            devices: Vec::new(),
            local_ranks: Vec::new(),
            signed: None,
            site: kos_kernels::Site::default(),
            umask: None,
        }
    }

    pub(crate) fn start(&self, task: &Task) {
        self.executor.start(task).expect("order");
    }

    pub(crate) fn stop(&self, task: &Task, how: AttemptCommand) {
        self.executor.stop(task.attempt, how).expect("order");
    }

    /// Waits for the next attempt to end, and asserts that it is the attempt of `task`.
    pub(crate) fn end(&self, task: &Task) -> Ended {
        let ended = self.any_end();
        assert_eq!(ended.attempt, task.attempt, "{ended:?}");
        ended
    }

    pub(crate) fn any_end(&self) -> Ended {
        match self.events.recv_timeout(DEADLINE).expect("an end") {
            ExecutorEvent::Ended(ended) => ended,
            other => panic!("no end: {other:?}"),
        }
    }

    /// Waits for the next event, and returns whether it reports the executor's exit.
    pub(crate) fn is_gone(&self) -> bool {
        self.events.recv_timeout(DEADLINE).expect("an event") == ExecutorEvent::Gone
    }

    /// Returns true if no event is pending.
    pub(crate) fn is_quiet(&self) -> bool {
        self.events.try_recv().is_err()
    }

    pub(crate) fn run(&self, task: &Task) -> Ended {
        self.start(task);
        self.end(task)
    }

    /// Runs a task, asserts that it succeeds, and returns its standard output.
    pub(crate) fn output(&self, task: &Task) -> String {
        let ended = self.run(task);
        let stdout = read(&task.stdout);
        assert_eq!((ended.exit, &*ended.reason), (0, ""), "{stdout}{}", read(&task.stderr));
        stdout
    }
}

pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Polls until `done` returns true, and panics after `DEADLINE`.
pub(crate) fn wait_for(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < DEADLINE, "{what}: not within {DEADLINE:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns whether another process has `word` in its command line.
pub(crate) fn process_exists(word: &str) -> bool {
    let own = std::process::id().to_string();
    fs::read_dir("/proc").expect("/proc").flatten().any(|entry| {
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        entry.file_name() != *own && String::from_utf8_lossy(&line).contains(word)
    })
}

/// Returns a unique number to pass to `sleep`, so that the process can be found by its command line.
pub(crate) fn unique_number(n: u32) -> String {
    format!("{}.{n}", 100_000 + std::process::id())
}
