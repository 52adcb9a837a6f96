//! A node as `kos up` starts it, and those who use it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use kos_tests::{binary, copy_binary, wait_for};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tempfile::TempDir;

/// Each test has this port for itself.
pub(crate) const ADDRESS: &str = "http://127.0.0.1:7670";
/// An address of the machine that is not its loopback.
pub(crate) const OUTSIDE: &str = "10.77.0.1";
const USERS: &str = "root:x:0:0::/:/bin/sh\nann:x:1001:1001::/:/bin/sh\nbob:x:1002:1002::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n";
const GROUPS: &str = "root:x:0:\nann:x:1001:\nbob:x:1002:\nlab:x:2000:ann\n";

/// Gives this thread, and all that it starts, a network that leads nowhere and mounts of its own.
pub(crate) fn isolate() {
    #[expect(unsafe_code, reason = "some flags would take descriptors from other threads")]
    // SAFETY: the table of descriptors stays shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET | UnshareFlags::NEWNS) }.expect("namespaces");
    let script = format!("mount --make-rprivate /; ip link set lo up; ip addr add {OUTSIDE}/32 dev lo");
    expect(Command::new("sh").args(["-ec", &script]));
}

/// Its exit code, what it printed, and what it complained of.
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

pub(crate) struct Node {
    pub(crate) dir: TempDir,
}

impl Node {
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

    /// A program as a user types it, with a deadline.
    pub(crate) fn command(&self, user: &str, program: &str) -> Command {
        let mut command = Command::new("timeout");
        command.args(["-k", "5", "200", "setpriv", "--init-groups", "--reuid", user, "--regid", user]);
        command
            .env("KOS_STATE", self.path("state"))
            .env("KOS_MOUNT", self.path("kos"))
            .env("KOS_CONFIG", "/dev/null");
        match program {
            "kos" if user == "root" => command.arg(binary("kos")),
            "kos" => command.arg(self.programs().join("kos")),
            _ => command.arg(program),
        };
        command.current_dir(self.dir.path());
        command
    }

    /// Where others than root may start them.
    pub(crate) fn programs(&self) -> PathBuf {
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

    /// A line for the shell, in the mount.
    pub(crate) fn sh(&self, user: &str, line: &str) -> String {
        expect(self.command(user, "sh").args(["-ec", &format!("cd kos; {line}")]))
    }

    pub(crate) fn token(&self, user: &str) -> String {
        self.kos(user, &["login", "--token", "test"]).trim_end().to_owned()
    }

    /// Drops a script, and answers its job.
    pub(crate) fn job(&self, user: &str, name: &str, text: &str) -> u64 {
        let path = self.path(name);
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).expect("writes");
        self.kos(user, &["submit", path.to_str().expect("a path")]).trim_end().parse().expect("a number")
    }

    pub(crate) fn state_of(&self, id: u64) -> String {
        let status = fs::read_to_string(self.path(&format!("kos/jobs/{id}/status"))).unwrap_or_default();
        kos_view::status::Status::parse(&status).word("state")
    }

    pub(crate) fn await_state(&self, id: u64, state: &str) {
        wait_for(&format!("job {id} {state}"), || self.state_of(id) == state);
    }

    /// Those of its console.
    pub(crate) fn processes(&self) -> Vec<u32> {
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

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.path("state/log/console.log")).unwrap_or_default());
        }
        run(self.command("root", "kos").args(["down", "--wipe"]));
        // A directory is not removed while a file of it is mounted.
        run(Command::new("umount").args(["-l", "/etc/passwd", "/etc/group"]));
    }
}

#[derive(Debug)]
pub(crate) struct Answer {
    /// 0 where there is none.
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

impl Answer {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    #[track_caller]
    pub(crate) fn is(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    #[track_caller]
    pub(crate) fn says(self, words: &str) -> Self {
        assert!(self.body.contains(words), "{words}: {self:?}");
        self
    }
}

/// Asks for a path of the usual address, or for a whole address.
pub(crate) fn curl(words: &[&str], address: &str) -> Answer {
    let address = if address.starts_with('/') { format!("{ADDRESS}{address}") } else { address.to_owned() };
    let mut command = Command::new("curl");
    let (_, out, _) = run(command
        .args(["-q", "-si", "--noproxy", "*", "--path-as-is", "-m", "60"])
        .args(words)
        .arg(address));
    let out = out.strip_prefix("HTTP/1.1 100 Continue\r\n\r\n").unwrap_or(&out);
    let (head, body) = out.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_default();
    Answer { status, head: head.to_owned(), body: body.to_owned() }
}

/// The same with a token.
pub(crate) fn by(token: &str, words: &[&str], address: &str) -> Answer {
    curl(&[&["-H", &format!("Authorization: Bearer {token}")], words].concat(), address)
}
