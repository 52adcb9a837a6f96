//! Access to a mount's `jobs` directory and to the files of individual jobs.

use super::args::Place;
use super::status::Status;
use crate::cli::{Failure, Outcome};
use kos_core::job::spec::{self, Spec};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The delay before reading a `wait` file again after it refused the read because of too many waiters.
const CROWDED: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Tree {
    pub(crate) dir: PathBuf,
}

impl Tree {
    pub(crate) fn of(place: &Place) -> Outcome<Self> {
        let mount = place.dir()?;
        let dir = mount.join("jobs");
        match fs::metadata(&dir) {
            Ok(_) => Ok(Self { dir }),
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotConnected) => {
                Err(Failure::not_mounted(&mount))
            }
            Err(e) => Err(Failure::at("access", &dir, &e)),
        }
    }

    /// Returns the error message recorded for a rejected job file with this name.
    pub(crate) fn why_refused(&self, name: &OsStr) -> Option<String> {
        let mut told = name.to_owned();
        told.push(".error");
        fs::read_to_string(self.dir.join("rejected").join(told)).ok()
    }

    pub(crate) fn named(&self, name: &Path) -> Option<Job> {
        let target = fs::read_link(self.dir.join("by-name").join(name)).ok()?;
        let id = target.strip_prefix("..").ok()?.to_str()?.parse().ok()?;
        Some(self.job(id))
    }

    /// Returns the job IDs in a per-state directory such as `running`. Pass `.` for all jobs.
    pub(crate) fn numbers(&self, view: &str) -> Outcome<Vec<u64>> {
        let dir = self.dir.join(view);
        let names = fs::read_dir(&dir)
            .and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>());
        let names = names.map_err(|e| Failure::at("list", &dir, &e))?;
        Ok(names.iter().filter_map(|name| name.to_str()?.parse().ok()).collect())
    }

    pub(crate) fn job(&self, id: u64) -> Job {
        Job { id, dir: self.dir.join(id.to_string()) }
    }
}

#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) id: u64,
    pub(crate) dir: PathBuf,
}

impl Job {
    pub(crate) fn read(&self, file: &str) -> io::Result<String> {
        fs::read_to_string(self.dir.join(file))
    }

    pub(crate) fn status(&self) -> Outcome<Status> {
        let text = self.read("status").map_err(|e| Failure::at("read", &self.dir.join("status"), &e))?;
        Ok(Status::parse(&text))
    }

    /// Reads and parses the submitted job specification.
    pub(crate) fn spec(&self) -> Outcome<Spec> {
        let path = self.dir.join("spec");
        let text = fs::read(&path).map_err(|e| Failure::at("read", &path, &e))?;
        spec::parse(&text).map_err(|e| Failure::new(format!("{}: {e}", path.display())))
    }

    /// Blocks until the job has finished.
    pub(crate) fn await_end(&self) -> Outcome<()> {
        loop {
            match self.read("wait") {
                Ok(_) => return Ok(()),
                Err(e) if e.kind() == ErrorKind::WouldBlock => std::thread::sleep(CROWDED),
                Err(e) => return Err(Failure::at("read", &self.dir.join("wait"), &e)),
            }
        }
    }

    /// Sends a command to the job's `ctl` file. Fails if the job has already finished.
    pub(crate) fn tell(&self, word: &str) -> Outcome<()> {
        let status = self.status()?;
        if status.has_ended() {
            let state = status.word("state");
            return Err(Failure::new(format!("job {} has already finished; its state is {state}", self.id)));
        }
        self.write(word)
    }

    /// Writes a command to the job's `ctl` file. A finished job ignores the command without an error.
    pub(crate) fn write(&self, word: &str) -> Outcome<()> {
        let path = self.dir.join("ctl");
        let told = File::options().write(true).open(&path).and_then(|mut ctl| ctl.write_all(word.as_bytes()));
        told.map_err(|e| Failure::at("write to", &path, &e))
    }
}
