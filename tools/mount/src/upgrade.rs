//! Replaces the mount process's binary during `kos upgrade`. The new binary is executed with the same PID and
//! arguments, and resumes the same session. Applications pause briefly, but keep their open files, locks and
//! mappings.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use kos_fuse::supervisor::{Inherited, NEXT_MOUNT, SupervisorLink};
use kos_fuse::{LAYOUT, Mounted};
use kos_lease::LeaseClient;
use kos_rpc::first_dir;
use kos_rpc::{Client, ControlInfo, SessionHandoff};
use kos_types::lease::LeaseHandoff;
use kos_types::{Error, Kind, Result, atomic_file, lock};
use serde::{Deserialize, Serialize};

use crate::control::ControlFileList;

/// The environment variable that tells the new binary to continue serving an existing mount. The binary then
/// reads the mount's saved state from its standard input.
pub(crate) const RESUME_VARIABLE: &str = "KOS_MOUNT_GOES_ON";
/// A command-line flag that checks whether a new binary can take over a running mount. `mount.kosfs --takes
/// FORMAT` exits with 0 if it can read saved mount state in that format.
pub(crate) const CHECK_FORMAT_FLAG: &str = "--takes";
/// `mount.kosfs --takes losses` exits with 0 in every release after 0.1.0.
pub(crate) const LOSSES: &str = "losses";
/// How long an upgrade waits until the mount can be handed over to the new binary. The timeout allows for two
/// delays:
/// - Up to 8 s for the kernel's cached directory entries to expire.
/// - Up to 5 s for a leader failover.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(5);

/// Returns the format version of the state that is passed to the new binary in an upgrade. It has two parts:
/// the version of `UpgradeHandoff`, and the version of the shared memory layout.
pub(crate) fn format() -> String {
    format!("1-{}", LAYOUT.escape_ascii())
}

/// The state that the mount process passes to the new binary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UpgradeHandoff {
    pub(crate) dir: PathBuf,
    pub(crate) control: Vec<ControlInfo>,
    pub(crate) standing: SessionHandoff,
    pub(crate) holdings: LeaseHandoff,
    /// The serialized state of the FUSE layer.
    pub(crate) leftovers: String,
}

/// The parts of the running mount process that an upgrade needs.
pub(crate) struct RunningMount<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) dir: &'a Path,
    pub(crate) mounted: &'a Mounted,
    pub(crate) link: &'a SupervisorLink,
    pub(crate) client: &'a Client,
    pub(crate) leases: &'a LeaseClient,
    pub(crate) control: &'a ControlFileList,
}

/// Writes the result of this mount's upgrade to a file in the data directory, where `kos upgrade` reads it.
/// The text is the reason for a failure, or empty on success.
pub(crate) fn write_result(data_dir: &Path, why: &str) {
    let data_dir = &first_dir::current(data_dir);
    if let Err(e) = atomic_file::write(data_dir, &format!("{NEXT_MOUNT}.{}", std::process::id()), why) {
        kos_types::log!(
            "mount.kosfs: cannot write the reply to `kos upgrade` in {}: {e}",
            data_dir.display()
        );
    }
}

/// Asks the new binary whether it can take over state of the given format.
fn takes(program: &Path, format: &str) -> Result<bool> {
    let failed = |e| Error::io(&program.display().to_string(), &e);
    let mut command = Command::new(program);
    command
        .args([CHECK_FORMAT_FLAG, format])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let (mut child, started) = (command.spawn().map_err(failed)?, Instant::now());
    while child.try_wait().map_err(failed)?.is_none() && started.elapsed() < CHECK_TIMEOUT {
        thread::sleep(POLL);
    }
    Ok(child.kill().and_then(|()| child.wait()).map_err(failed)?.success())
}

/// Checks that the new binary can read the state that this process will pass to it. Executing an incompatible
/// binary would kill the mount.
fn check_compatible(program: &Path) -> Result<()> {
    if !takes(program, &format())? || !takes(program, LOSSES)? {
        return Err(Error::new(
            Kind::Unsupported,
            format!("{} cannot take over this mount", program.display()),
        ));
    }
    Ok(())
}

impl RunningMount<'_> {
    /// Executes the binary that `kos upgrade` has requested. Returns only on failure, after reporting the
    /// reason.
    pub(crate) fn upgrade(&self) {
        let why = self.program().map_or_else(
            |e| e,
            |program| {
                self.mounted.hand_over(QUIESCE_TIMEOUT, &|inherited| self.exec_binary(&program, inherited))
            },
        );
        kos_types::log!("mount.kosfs: {}: not upgraded: {why}", self.dir.display());
        write_result(self.data_dir, why.step());
    }

    fn program(&self) -> Result<PathBuf> {
        if !self.client.is_remote() {
            return Err(Error::new(
                Kind::Unsupported,
                "a mount that uses the local socket cannot keep its session during an upgrade",
            ));
        }
        if self.data_dir.is_relative() {
            return Err(Error::new(Kind::Unsupported, "the mount option state= is a relative path"));
        }
        let named = fs::read(first_dir::current(self.data_dir).join(NEXT_MOUNT))
            .map_err(|e| Error::io(NEXT_MOUNT, &e))?;
        let program = PathBuf::from(OsStr::from_bytes(&named));
        check_compatible(&program).map(|()| program)
    }

    /// Serializes the mount's state and executes `program`. Returns only on failure.
    fn exec_binary(&self, program: &Path, mut inherited: Inherited) -> Error {
        let control = lock(self.control);
        let mut exec = |holdings, standing| {
            let (dir, leftovers) = (self.dir.to_owned(), std::mem::take(&mut inherited.handover_state));
            inherited.handover_state = serde_json::to_string(&UpgradeHandoff {
                dir,
                control: control.clone(),
                standing,
                holdings,
                leftovers,
            })?;
            let mut command = Command::new(program);
            command.arg0("mount.kosfs").args(std::env::args_os().skip(1)).env(RESUME_VARIABLE, "1");
            Err::<(), _>(command.stdin(self.link.prepare_exec(&inherited)?).exec())
        };
        let tried = self
            .leases
            .with_handoff(|holdings| self.client.with_handoff(|standing| exec(holdings, standing)));
        match tried.flatten().and_then(std::io::Result::err) {
            Some(e) => Error::new(Kind::Io, format!("{}: {e}", program.display())),
            None => Error::new(Kind::Busy, "the leader does not respond"),
        }
    }
}
