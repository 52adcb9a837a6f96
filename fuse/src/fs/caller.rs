//! The process that makes a request.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::ffi::OsStringExt;

use kos_types::{Cred, Submitter, Viewer, limits};
use rustix::thread::CapabilitySet;

/// The identity of the process that made a FUSE request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    /// The user and group IDs in the request's header.
    pub(crate) cred: Cred,
    /// The calling thread's ID, or 0 if the thread is not visible in the mount's PID namespace.
    pub(crate) pid: u32,
}

/// The user ID that the kernel sends when it does not identify the caller.
const UNKNOWN: u32 = u32::MAX;
/// The ID of the unprivileged user and group `nobody`, used if the caller cannot be identified.
const NOBODY: u32 = 65534;
/// If one of these programs submits a job, the job inherits the program's environment variables.
///
/// The variables are read from /proc, which shows their values at the program's start. For these tools, that
/// is the user's current environment. Shells and interpreters are not listed, because they may have changed
/// their environment since they started.
const COPY_TOOLS: &[&str] =
    &["kos", "sbatch", "srun", "salloc", "cp", "mv", "ln", "install", "rsync", "dd", "tee"];

impl Caller {
    /// Returns the caller's user ID. On an ID-mapped mount the kernel omits it, so it is read from /proc.
    pub(crate) fn uid(self) -> u32 {
        if self.cred.uid == UNKNOWN { fs_credentials(&self.status()).uid } else { self.cred.uid }
    }

    /// Reads the caller's /proc status, or returns an empty string if the process is not visible. The caller
    /// cannot have exited, because it is waiting for the reply.
    fn status(self) -> String {
        kos_types::procfs::read(format!("/proc/{}/status", self.pid)).unwrap_or_default()
    }

    /// Returns the caller's identity for a job submission. The job will run under this identity. If the
    /// calling process is not visible in /proc, the supplementary groups and the working directory are left
    /// empty.
    ///
    /// On an ID-mapped mount, the user and group IDs are read from /proc too. The IDs in the request are then
    /// those of the new file's owner, and not those of the caller.
    pub(crate) fn submitter(self, idmapped: bool) -> Submitter {
        let status = self.status();
        let cred = if idmapped { fs_credentials(&status) } else { self.cred };
        let groups = ids(&status, "Groups:").collect();
        let cwd = fs::read_link(format!("/proc/{}/cwd", self.pid)).unwrap_or_default();
        let cwd = cwd.into_os_string().into_vec();
        Submitter { uid: cred.uid, gid: cred.gid, groups, cwd, env: self.environment(&status, cred.uid) }
    }

    /// Whether the caller runs one of the programs `names`.
    pub(crate) fn runs_one_of(self, names: &[&str]) -> bool {
        self.status()
            .lines()
            .filter_map(|line| line.strip_prefix("Name:\t"))
            .any(|name| names.contains(&name))
    }

    pub(crate) fn viewer(self) -> Viewer {
        let status = self.status();
        let Cred { uid, gid } = if self.cred.uid == UNKNOWN { fs_credentials(&status) } else { self.cred };
        Viewer { uid, groups: std::iter::once(gid).chain(ids(&status, "Groups:")).collect() }
    }

    /// Whether [`Self::viewer`] describes all that the caller may do to files. A sandbox, a security module, a user
    /// namespace or root's lack of capabilities adds limits that only the kernel can check.
    pub(crate) fn is_unconfined(self) -> bool {
        let status = self.status();
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        let capabilities = field("CapEff:\t").and_then(|hex| u64::from_str_radix(hex, 16).ok()).unwrap_or(0);
        let of_root = (CapabilitySet::DAC_OVERRIDE | CapabilitySet::FOWNER).bits();
        // A kernel without a security module has no label.
        let label = kos_types::procfs::read(format!("/proc/{}/attr/current", self.pid)).unwrap_or_default();
        let user_ids = |process: &str| fs::read(format!("/proc/{process}/uid_map")).ok();
        // Landlock leaves no trace in /proc, but an unprivileged process must set this flag to use it.
        field("NoNewPrivs:\t") == Some("0")
            && (self.uid() != 0 || capabilities & of_root == of_root)
            && (label.is_empty() || label.starts_with("kernel") || label.contains("unconfined"))
            && user_ids(&self.pid.to_string()) == user_ids("self")
    }

    /// Returns the umask for a job that this caller submits. Servers such as the console clear their umask because they
    /// choose each mode themselves, so 0 counts only for `COPY_TOOLS`.
    pub(crate) fn umask(self) -> Option<u32> {
        let status = self.status();
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        let mask = u32::from_str_radix(field("Umask:\t")?, 8).ok()?;
        (mask != 0 || COPY_TOOLS.contains(&field("Name:\t")?)).then_some(mask)
    }

    /// Returns the environment for a job that this caller submits. The job inherits the caller's environment
    /// if both of these conditions hold, and otherwise the result is empty:
    /// - The caller is one of `COPY_TOOLS`.
    /// - All of the caller's user IDs equal `uid`. This keeps a user from injecting variables into another
    ///   user's job through a setuid program.
    fn environment(self, status: &str, uid: u32) -> Vec<u8> {
        let is_copier = status.lines().find_map(|line| line.strip_prefix("Name:\t"));
        let is_copier = is_copier.is_some_and(|name| COPY_TOOLS.contains(&name));
        let mut env = Vec::new();
        if is_copier && ids(status, "Uid:").all(|id| id == uid) {
            let max = limits::JOB_ENV_BYTES_MAX as u64 + 1;
            let read = File::open(format!("/proc/{}/environ", self.pid));
            // If the file cannot be read, the environment stays empty.
            let _ = read.and_then(|environ| environ.take(max).read_to_end(&mut env));
        }
        env
    }
}

/// Returns the filesystem user and group IDs from a process's /proc status.
fn fs_credentials(status: &str) -> Cred {
    let id = |key| ids(status, key).nth(3).unwrap_or(NOBODY);
    Cred { uid: id("Uid:"), gid: id("Gid:") }
}

/// Parses the numbers on the line of a /proc status that starts with `key`.
fn ids<'a>(status: &'a str, key: &str) -> impl Iterator<Item = u32> + use<'a> {
    let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
    line.split_whitespace().filter_map(|id| id.parse().ok())
}
