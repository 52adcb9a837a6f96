//! Who changed what by a key, or tried to: a line of JSON each.

use crate::answer::{Answer, Made, Refusal};
use crate::jobs::now;
use crate::keys::{Grant, Kind};
use crate::source::end_of;
use axum::http::StatusCode;
use kos_types::{lock, log_line, utc};
use serde::Serialize;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// Then it is put aside, in the place of the one before.
const BYTES_MAX: u64 = 16 << 20;
/// Of its end, what is answered.
const SHOWN_BYTES_MAX: u64 = 256 << 10;
const RESULT_CHARS_MAX: usize = 200;

#[derive(Debug, Serialize)]
pub(super) struct Entry {
    time: String,
    uid: u32,
    by: Kind,
    #[serde(skip_serializing_if = "String::is_empty")]
    token: String,
    from: String,
    did: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    object: String,
    /// That was made or changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<u64>,
    result: String,
}

impl Entry {
    pub(super) fn new(uid: u32, grant: &Grant, from: &str, did: &'static str, object: String) -> Self {
        let (time, token, from) = (utc(now().cast_signed()) + "Z", grant.name.clone(), from.to_owned());
        Self { time, uid, by: grant.kind, token, from, did, object, job: None, result: "done".to_owned() }
    }
}

/// A file of the node; without one, standard error.
#[derive(Debug)]
pub(super) struct Audit {
    path: Option<PathBuf>,
    /// Held while it is put aside.
    turn: Mutex<()>,
}

impl Audit {
    pub(super) fn new(state: Option<&Path>) -> Self {
        Self { path: state.map(|state| state.join("log/audit.log")), turn: Mutex::default() }
    }

    /// Does something and writes it down. Where the log cannot be opened it is not done.
    pub(super) fn of<T>(
        &self,
        mut entry: Entry,
        job: impl FnOnce(&T) -> Option<u64>,
        act: impl FnOnce() -> Made<T>,
    ) -> Made<T> {
        let closed = |e| {
            Refusal::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("The request was rejected because the audit log cannot be opened: {e}."),
            )
        };
        let file = self.path.as_deref().map(|path| self.open(path)).transpose().map_err(closed)?;
        let done = act();
        match &done {
            Ok(done) => entry.job = job(done),
            Err(why) => entry.result = why.text.chars().take(RESULT_CHARS_MAX).collect(),
        }
        let line = serde_json::to_string(&entry).map_err(io::Error::from)?;
        let write =
            |mut file: File| file.write_all(format!("{line}\n").as_bytes()).and_then(|()| file.sync_data());
        match file.map(write) {
            Some(Ok(())) => {}
            // It is done all the same, and who asked has to know that.
            Some(Err(e)) => {
                log_line(format_args!("kos serve: cannot write this entry to the audit log ({e}): {line}"))
            }
            None => log_line(format_args!("{line}")),
        }
        done
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        let _turn = lock(&self.turn);
        if fs::metadata(path).is_ok_and(|log| log.len() > BYTES_MAX) {
            fs::rename(path, path.with_extension("log.1"))?;
        }
        File::options().create(true).append(true).mode(0o600).open(path)
    }

    /// The last entries, the oldest first.
    pub(super) fn newest(&self) -> Made {
        let none = || {
            Refusal::missing(
                "This console was started with `kos serve`, so it prints its audit log to the terminal.",
            )
        };
        let text = match File::open(self.path.as_ref().ok_or_else(none)?) {
            Err(e) if e.kind() == ErrorKind::NotFound => String::new(),
            file => end_of(&file?, SHOWN_BYTES_MAX)?.0,
        };
        // The first may be cut.
        let entries: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        Ok(Answer::json(&entries)?)
    }
}
