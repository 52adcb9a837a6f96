//! The audit log. It has one line of JSON for each change that an authenticated user made or attempted.

use crate::jobs::now;
use crate::keys::{KeyGrant, KeyKind};
use crate::response::{HttpError, HttpResponse, HttpResult};
use crate::source::read_tail;
use axum::http::StatusCode;
use kos_types::{lock, log_line, utc};
use serde::Serialize;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The size at which the log is rotated. Only one rotated file is retained.
const BYTES_MAX: u64 = 16 << 20;
/// The number of bytes at the end of the log that the API returns.
const SHOWN_BYTES_MAX: u64 = 256 << 10;
const RESULT_CHARS_MAX: usize = 200;

#[derive(Debug, Serialize)]
pub(super) struct AuditEntry {
    time: String,
    uid: u32,
    by: KeyKind,
    #[serde(skip_serializing_if = "String::is_empty")]
    token: String,
    from: String,
    did: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    object: String,
    /// The ID of the job that was created or changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<u64>,
    result: String,
}

impl AuditEntry {
    pub(super) fn new(uid: u32, grant: &KeyGrant, from: &str, did: &'static str, object: String) -> Self {
        let (time, token, from) = (utc(now().cast_signed()) + "Z", grant.name.clone(), from.to_owned());
        Self { time, uid, by: grant.kind, token, from, did, object, job: None, result: "done".to_owned() }
    }
}

/// The audit log: a file in the node's data directory, or standard error if the console has no data
/// directory.
#[derive(Debug)]
pub(super) struct AuditLog {
    path: Option<PathBuf>,
    /// Serializes opening and rotating the log file.
    rotation_lock: Mutex<()>,
}

impl AuditLog {
    pub(super) fn new(state: Option<&Path>) -> Self {
        Self { path: state.map(|state| state.join("log/audit.log")), rotation_lock: Mutex::default() }
    }

    /// Runs `act` and logs its outcome. If the log cannot be opened, `act` is not run.
    pub(super) fn record<T>(
        &self,
        mut entry: AuditEntry,
        job: impl FnOnce(&T) -> Option<u64>,
        act: impl FnOnce() -> HttpResult<T>,
    ) -> HttpResult<T> {
        let open_error = |e| {
            HttpError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("The request was rejected because the audit log cannot be opened: {e}."),
            )
        };
        let file = self.path.as_deref().map(|path| self.open(path)).transpose().map_err(open_error)?;
        let outcome = act();
        match &outcome {
            Ok(outcome) => entry.job = job(outcome),
            Err(why) => entry.result = why.text.chars().take(RESULT_CHARS_MAX).collect(),
        }
        let line = serde_json::to_string(&entry).map_err(io::Error::from)?;
        let write =
            |mut file: File| file.write_all(format!("{line}\n").as_bytes()).and_then(|()| file.sync_data());
        match file.map(write) {
            Some(Ok(())) => {}
            // Report the logging failure, but do not fail the request. The action has already run, so the
            // requester must get its result.
            Some(Err(e)) => {
                log_line(format_args!("kos serve: cannot write this entry to the audit log ({e}): {line}"))
            }
            None => log_line(format_args!("{line}")),
        }
        outcome
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        let _guard = lock(&self.rotation_lock);
        if fs::metadata(path).is_ok_and(|log| log.len() > BYTES_MAX) {
            fs::rename(path, path.with_extension("log.1"))?;
        }
        File::options().create(true).append(true).mode(0o600).open(path)
    }

    /// Returns the latest entries as JSON, oldest first.
    pub(super) fn newest(&self) -> HttpResult {
        let none = || {
            HttpError::not_found(
                "This console was started with `kos serve`, so it prints its audit log to the terminal.",
            )
        };
        let text = match File::open(self.path.as_ref().ok_or_else(none)?) {
            Err(e) if e.kind() == ErrorKind::NotFound => String::new(),
            file => read_tail(&file?, SHOWN_BYTES_MAX)?.0,
        };
        // Skip lines that do not parse, because the read may start in the middle of a line.
        let entries: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        Ok(HttpResponse::json(&entries)?)
    }
}
