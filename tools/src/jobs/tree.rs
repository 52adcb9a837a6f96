//! Access to a mount's `jobs` directory and to the files of individual jobs.

use super::args::MountSelector;
use crate::cli::{Failure, Outcome};
use kos_core::job::spec::{self, Spec};
use kos_types::JOB_SUMMARY_XATTR;
use kos_view::status::StatusFields;
use rustix::io::Errno;
use rustix::process::geteuid;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The delay before retrying a read of a job's `wait` file. The mount refuses such a read if too many readers
/// are already waiting.
const WAIT_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct JobsDir {
    pub(crate) dir: PathBuf,
}

impl JobsDir {
    pub(crate) fn open(place: &MountSelector) -> Outcome<Self> {
        let mount = place.dir()?;
        let dir = mount.join("jobs");
        match fs::metadata(&dir) {
            Ok(_) => Ok(Self { dir }),
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotConnected) => {
                Err(Failure::not_mounted(&mount))
            }
            Err(e) => Err(Failure::io("access", &dir, &e)),
        }
    }

    /// Returns the error message recorded for a rejected job file with this name.
    pub(crate) fn rejection_reason(&self, name: &OsStr) -> Option<String> {
        let mut result = name.to_owned();
        result.push(".error");
        fs::read_to_string(self.dir.join("rejected").join(result)).ok()
    }

    pub(crate) fn named(&self, name: &Path) -> Option<JobHandle> {
        let target = fs::read_link(self.dir.join("by-name").join(name)).ok()?;
        let id = target.strip_prefix("..").ok()?.to_str()?.parse().ok()?;
        Some(self.job(id))
    }

    /// Returns the job IDs in a per-state directory such as `running`. Pass `.` for all jobs.
    pub(crate) fn ids(&self, view: &str) -> Outcome<Vec<u64>> {
        let dir = self.dir.join(view);
        let names = fs::read_dir(&dir)
            .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>());
        let names = names.map_err(|e| Failure::io("list", &dir, &e))?;
        Ok(names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect())
    }

    pub(crate) fn job(&self, id: u64) -> JobHandle {
        JobHandle { id, dir: self.dir.join(id.to_string()) }
    }
}

#[derive(Debug)]
pub(crate) struct JobHandle {
    pub(crate) id: u64,
    pub(crate) dir: PathBuf,
}

impl JobHandle {
    pub(crate) fn read(&self, file: &str) -> io::Result<String> {
        fs::read_to_string(self.dir.join(file))
    }

    pub(crate) fn status(&self) -> Outcome<StatusFields> {
        let text = self.read("status").map_err(|e| Failure::io("read", &self.dir.join("status"), &e))?;
        Ok(StatusFields::parse(&text))
    }

    /// Reads and parses the submitted job specification.
    pub(crate) fn spec(&self) -> Outcome<Spec> {
        let path = self.dir.join("spec");
        let text = fs::read(&path).map_err(|e| Failure::io("read", &path, &e))?;
        self.updated(spec::parse(&text))
    }

    /// Like [`Self::spec`], but returns only the public fields if the caller may not read the job file.
    pub(crate) fn public_spec(&self) -> Outcome<Spec> {
        match self.spec() {
            Err(failure) if failure.denied => {
                let mut text = vec![0; kos_types::limits::XATTR_VALUE_BYTES_MAX];
                let len =
                    rustix::fs::getxattr(&self.dir, JOB_SUMMARY_XATTR, &mut text[..]).map_err(|_| failure)?;
                self.updated(Ok(spec::from_summary(&String::from_utf8_lossy(&text[..len]))))
            }
            spec => spec,
        }
    }

    fn updated(&self, parsed: kos_types::Result<Spec>) -> Outcome<Spec> {
        let update = self.stored_update()?;
        let spec =
            parsed.and_then(|mut spec| spec::apply_update(&mut spec, update.as_bytes()).map(|()| spec));
        spec.map_err(|e| Failure::new(format!("{}: {e}", self.dir.join("spec").display())))
    }

    /// Returns the changes that `scontrol update` has made to the job, one on each line.
    pub(crate) fn stored_update(&self) -> Outcome<String> {
        let mut value = vec![0; kos_types::limits::XATTR_VALUE_BYTES_MAX];
        match rustix::fs::getxattr(&self.dir, spec::UPDATE_ATTRIBUTE, &mut value[..]) {
            Ok(len) => Ok(String::from_utf8_lossy(&value[..len]).into_owned()),
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(String::new()),
            Err(e) => Err(Failure::io("read the attributes of", &self.dir, &e.into())),
        }
    }

    /// Blocks until the job has finished.
    pub(crate) fn await_end(&self) -> Outcome<()> {
        loop {
            match self.read("wait") {
                Ok(_) => return Ok(()),
                Err(e) if e.kind() == ErrorKind::WouldBlock => std::thread::sleep(WAIT_RETRY_DELAY),
                Err(e) => return Err(Failure::io("read", &self.dir.join("wait"), &e)),
            }
        }
    }

    /// Sends a command to the job's `ctl` file. Fails if the job has already finished.
    pub(crate) fn send_command(&self, command: &str) -> Outcome<()> {
        let status = match self.status() {
            // An operator can cancel a private job without being able to read its status.
            Err(failure) if failure.denied => return self.write_ctl(command),
            status => status?,
        };
        if status.has_ended() {
            let state = status.display("state");
            return Err(Failure::new(format!("job {} has already finished; its state is {state}", self.id)));
        }
        self.write_ctl(command)
    }

    /// Writes a command to the job's `ctl` file. A finished job ignores the command without an error.
    pub(crate) fn write_ctl(&self, command: &str) -> Outcome<()> {
        let path = self.dir.join("ctl");
        let result =
            File::options().write(true).open(&path).and_then(|mut ctl| ctl.write_all(command.as_bytes()));
        let result = result.or_else(|e| {
            if e.kind() == ErrorKind::PermissionDenied
                && let Some((verb, arguments)) = [("kill", "cancel"), ("move", "move")]
                    .into_iter()
                    .find_map(|(own, verb)| Some((verb, command.strip_prefix(own)?)))
                && let Some(mut commands) = self.dir.ancestors().nth(2).and_then(operator_commands)
            {
                return commands.write_all(format!("{verb} {}{arguments}", self.id).as_bytes());
            }
            Err(e)
        });
        result.map_err(|e| Failure::io("write to", &path, &e))
    }
}

/// Opens the control file for the commands of operators. Returns `None` if the caller is not an operator. The
/// mount's owner and root do not count as operators.
pub(crate) fn operator_commands(mount: &Path) -> Option<File> {
    if geteuid().is_root() {
        return None;
    }
    let file = File::options().write(true).open(mount.join(kos_types::admin::COMMANDS_FILE)).ok()?;
    (file.metadata().ok()?.uid() != geteuid().as_raw()).then_some(file)
}
