//! The test fixture: a node started with `kos up`, test users, and an HTTP client.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use kos_tests::{binary, copy_binary, wait_for};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tempfile::TempDir;

/// The console's default URL. Tests do not compete for the port, because each has its own network namespace.
pub(crate) const ADDRESS: &str = "http://127.0.0.1:7670";
/// A local address outside the loopback range, so that requests appear to come from another machine.
pub(crate) const EXTERNAL_IP: &str = "10.77.0.1";
const USERS: &str = "root:x:0:0::/:/bin/sh\nann:x:1001:1001::/:/bin/sh\nbob:x:1002:1002::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n";
const GROUPS: &str = "root:x:0:\nann:x:1001:\nbob:x:1002:\nlab:x:2000:ann\n";

/// Moves this thread and its future child processes into private network and mount namespaces.
pub(crate) fn isolate() {
    #[expect(unsafe_code, reason = "unshare is unsafe with CLONE_FILES")]
    // SAFETY: the flags do not include `CLONE_FILES`, so all threads still share the descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET | UnshareFlags::NEWNS) }.expect("namespaces");
    let script = format!("mount --make-rprivate /; ip link set lo up; ip addr add {EXTERNAL_IP}/32 dev lo");
    expect(Command::new("sh").args(["-ec", &script]));
}

/// Runs a command and returns its exit code, stdout and stderr.
pub(crate) fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let ended = command.stdin(Stdio::null()).output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    let [out, err] = [ended.stdout, ended.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    (ended.status.code(), out, err)
}

pub(crate) fn expect(command: &mut Command) -> String {
    let (code, out, err) = run(command);
    assert_eq!(code, Some(0), "{command:?}: {out}{err}");
    out
}

pub(crate) struct ConsoleNode {
    pub(crate) dir: TempDir,
}

impl ConsoleNode {
    pub(crate) fn unstarted() -> Self {
        isolate();
        let dir = tempfile::Builder::new().prefix("kos-web").tempdir().expect("temporary directory");
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).expect("chmod");
        for (name, text) in [("passwd", USERS), ("group", GROUPS)] {
            fs::write(dir.path().join(name), text).expect("writes");
            expect(
                Command::new("mount").arg("--bind").arg(dir.path().join(name)).arg(format!("/etc/{name}")),
            );
        }
        Self { dir }
    }

    pub(crate) fn start() -> Self {
        let node = Self::unstarted();
        node.kos("root", &["up", "--tier-ram", "64M"]);
        node
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Builds a command that runs `program` as `user`, with a timeout.
    pub(crate) fn command(&self, user: &str, program: &str) -> Command {
        let mut command = Command::new("timeout");
        command.args(["-k", "5", "200", "setpriv", "--init-groups", "--reuid", user, "--regid", user]);
        command
            .env("KOS_STATE", self.path("state"))
            .env("KOS_MOUNT", self.path("kos"))
            .env("KOS_CONFIG", "/dev/null");
        match program {
            "kos" if user == "root" => command.arg(binary("kos")),
            "kos" => command.arg(self.bin_dir().join("kos")),
            _ => command.arg(program),
        };
        command.current_dir(self.dir.path());
        command
    }

    /// Returns a directory from which non-root users can execute the kosfs binaries, creating it on first
    /// use.
    pub(crate) fn bin_dir(&self) -> PathBuf {
        let dir = self.path("bin");
        if fs::create_dir(&dir).is_ok() {
            for name in ["kos", "kos-serve", "fabricd"] {
                if fs::hard_link(binary(name), dir.join(name)).is_err() {
                    copy_binary(name, &dir.join(name));
                }
            }
        }
        dir
    }

    pub(crate) fn kos(&self, user: &str, words: &[&str]) -> String {
        expect(self.command(user, "kos").args(words))
    }

    /// Runs a shell command as `user` in the mount's root directory, and returns its stdout.
    pub(crate) fn sh(&self, user: &str, line: &str) -> String {
        expect(self.command(user, "sh").args(["-ec", &format!("cd kos; {line}")]))
    }

    pub(crate) fn token(&self, user: &str) -> String {
        self.kos(user, &["login", "--token", "test"]).trim_end().to_owned()
    }

    /// Submits a shell script as `user` and returns the job ID.
    pub(crate) fn job(&self, user: &str, name: &str, text: &str) -> u64 {
        let path = self.path(name);
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("writes");
        self.kos(user, &["submit", path.to_str().expect("a path")]).trim_end().parse().expect("a number")
    }

    pub(crate) fn state_of(&self, id: u64) -> String {
        let status = fs::read_to_string(self.path(&format!("kos/jobs/{id}/status"))).unwrap_or_default();
        kos_view::status::StatusFields::parse(&status).display("state")
    }

    pub(crate) fn await_state(&self, id: u64, state: &str) {
        wait_for(&format!("job {id} {state}"), || self.state_of(id) == state);
    }

    /// Returns the process IDs of this node's console.
    pub(crate) fn console_pids(&self) -> Vec<u32> {
        let pids = fs::read_dir("/proc")
            .expect("/proc")
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_ours = |pid: &u32| {
            let words =
                String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default())
                    .into_owned();
            words.contains("kos-serve\0") && words.contains(self.dir.path().to_str().expect("a path"))
        };
        pids.filter(is_ours).collect()
    }
}

impl Drop for ConsoleNode {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.path("state/log/console.log")).unwrap_or_default());
        }
        let logs = kos_tests::DaemonLogs::of_data_dir(&self.path("state"));
        run(self.command("root", "kos").args(["down", "--wipe"]));
        // Unmount the test's `passwd` and `group` files. They are in the temporary directory, which cannot be
        // removed while they are bind-mounted.
        run(Command::new("umount").args(["-l", "/etc/passwd", "/etc/group"]));
        logs.assert_no_panic();
    }
}

#[derive(Debug)]
pub(crate) struct CurlResponse {
    /// The HTTP status, or 0 if there was no response.
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

impl CurlResponse {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    #[track_caller]
    pub(crate) fn assert_status(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    #[track_caller]
    pub(crate) fn assert_contains(self, words: &str) -> Self {
        assert!(self.body.contains(words), "{words}: {self:?}");
        self
    }
}

/// Sends a request with curl. `address` is either a full URL or a path on the default console.
pub(crate) fn curl(words: &[&str], address: &str) -> CurlResponse {
    let address = if address.starts_with('/') { format!("{ADDRESS}{address}") } else { address.to_owned() };
    let mut command = Command::new("curl");
    let (_, out, _) = run(command
        .args(["-q", "-si", "--noproxy", "*", "--path-as-is", "-m", "60"])
        .args(words)
        .arg(address));
    let out = out.strip_prefix("HTTP/1.1 100 Continue\r\n\r\n").unwrap_or(&out);
    let (head, body) = out.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_default();
    CurlResponse { status, head: head.to_owned(), body: body.to_owned() }
}

/// Sends a request with curl, authenticated with an API token.
pub(crate) fn curl_as(token: &str, words: &[&str], address: &str) -> CurlResponse {
    curl(&[&["-H", &format!("Authorization: Bearer {token}")], words].concat(), address)
}
