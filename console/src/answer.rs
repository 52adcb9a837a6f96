//! What is answered, in a form that one process can hand to another.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use utoipa::ToSchema;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    /// Its `Content-Type`.
    pub(crate) kind: String,
    pub(crate) body: Vec<u8>,
    pub(crate) location: Option<String>,
    /// The key that the browser keeps from now on; empty for none.
    pub(crate) key: Option<String>,
}

impl Answer {
    pub(crate) fn new(kind: &str, body: impl Into<Vec<u8>>) -> Self {
        Self { status: StatusCode::OK.as_u16(), kind: kind.to_owned(), body: body.into(), ..Self::default() }
    }

    pub(crate) fn json(body: &impl Serialize) -> io::Result<Self> {
        Ok(Self::new("application/json", serde_json::to_string(body)? + "\n"))
    }

    /// Sends a browser on.
    pub(crate) fn see(path: impl Into<String>) -> Self {
        Self { location: Some(path.into()), ..Self::new("text/plain", "").with(StatusCode::SEE_OTHER) }
    }

    pub(crate) fn with(self, status: StatusCode) -> Self {
        Self { status: status.as_u16(), ..self }
    }
}

/// The body of a failed request.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Error {
    /// What failed, and what to do about it.
    error: String,
}

/// Why somebody does not get what he asked for.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
    pub(crate) more: String,
    /// What helps, for the shell.
    pub(crate) command: &'static str,
}

impl Refusal {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), more: String::new(), command: "" }
    }

    pub(crate) fn bad(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub(crate) fn missing(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// He has to say who he is.
    pub(crate) fn unknown(text: impl Into<String>) -> Self {
        Self { command: "kos login", ..Self::new(StatusCode::UNAUTHORIZED, text) }
    }

    /// Of an error at something that was named, and that he may not be allowed to have.
    pub(crate) fn at(what: &str, why: io::Error) -> Self {
        match why.kind() {
            ErrorKind::NotFound => Self::missing(format!("Cannot find {what}.")),
            ErrorKind::PermissionDenied => Self {
                more: "Log in as its owner or as root.".to_owned(),
                command: "kos login",
                ..Self::new(StatusCode::FORBIDDEN, format!("Permission denied for {what}."))
            },
            _ => why.into(),
        }
    }

    /// For programs.
    pub(crate) fn json(&self) -> Answer {
        let try_it = if self.command.is_empty() { String::new() } else { format!("Run `{}`.", self.command) };
        let parts = [&self.text, &self.more, &try_it].into_iter().filter(|part| !part.is_empty());
        let error = parts.map(String::as_str).collect::<Vec<_>>().join(" ");
        Answer::new("application/json", format!("{}\n", serde_json::json!(Error { error }))).with(self.status)
    }
}

/// The mount does not answer, or nothing can be made of what it says.
impl From<io::Error> for Refusal {
    fn from(why: io::Error) -> Self {
        let (status, text, command) = match why.kind() {
            ErrorKind::NotFound | ErrorKind::NotConnected => {
                (StatusCode::SERVICE_UNAVAILABLE, "kosfs is not running at the mount point.", "sudo kos up")
            }
            ErrorKind::PermissionDenied => (StatusCode::FORBIDDEN, "Permission denied.", "kos login"),
            ErrorKind::TimedOut => {
                (StatusCode::SERVICE_UNAVAILABLE, "The mount is not responding.", "sudo kos status")
            }
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => (
                StatusCode::INSUFFICIENT_STORAGE,
                "The filesystem is full, or a quota is exceeded.",
                "sudo kos status",
            ),
            _ => {
                (StatusCode::INTERNAL_SERVER_ERROR, "The console cannot access the mount.", "sudo kos status")
            }
        };
        Self { status, text: text.to_owned(), more: format!("{why}."), command }
    }
}

/// An answer, or why not.
pub(crate) type Made<T = Answer> = Result<T, Refusal>;
