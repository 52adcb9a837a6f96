//! HTTP responses and errors. Responses are serializable, so that the privileged helper can return them to
//! the HTTP server.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use utoipa::ToSchema;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    /// The value of the `Content-Type` header.
    pub(crate) content_type: String,
    pub(crate) body: Vec<u8>,
    pub(crate) location: Option<String>,
    /// A new key for the browser's login cookie. An empty string deletes the cookie.
    pub(crate) cookie_key: Option<String>,
}

impl HttpResponse {
    pub(crate) fn new(kind: &str, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status: StatusCode::OK.as_u16(),
            content_type: kind.to_owned(),
            body: body.into(),
            ..Self::default()
        }
    }

    pub(crate) fn json(body: &impl Serialize) -> io::Result<Self> {
        Ok(Self::new("application/json", serde_json::to_string(body)? + "\n"))
    }

    /// Creates a `303 See Other` redirect to `path`.
    pub(crate) fn redirect(path: impl Into<String>) -> Self {
        Self { location: Some(path.into()), ..Self::new("text/plain", "").with_status(StatusCode::SEE_OTHER) }
    }

    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self { status: status.as_u16(), ..self }
    }
}

/// The body of a failed request.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Error {
    /// What failed, and what to do about it.
    error: String,
}

/// The HTTP status and user-facing explanation of a failed request.
#[derive(Debug)]
pub(crate) struct HttpError {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
    pub(crate) more: String,
    /// A shell command that may resolve the error, or an empty string.
    pub(crate) command: &'static str,
}

impl HttpError {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), more: String::new(), command: "" }
    }

    pub(crate) fn bad_request(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub(crate) fn not_found(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// Creates a `401 Unauthorized` error that tells the user to log in.
    pub(crate) fn unauthorized(text: impl Into<String>) -> Self {
        Self { command: "kos login", ..Self::new(StatusCode::UNAUTHORIZED, text) }
    }

    /// Converts an I/O error that occurred while accessing one object, such as a job. `what` is the object's
    /// name, for use in "not found" and "access denied" messages.
    pub(crate) fn for_object(what: &str, cause: io::Error) -> Self {
        match cause.kind() {
            ErrorKind::NotFound => Self::not_found(format!("Cannot find {what}.")),
            ErrorKind::PermissionDenied => Self {
                more: "Log in as its owner or as root.".to_owned(),
                command: "kos login",
                ..Self::new(StatusCode::FORBIDDEN, format!("Permission denied for {what}."))
            },
            _ => cause.into(),
        }
    }

    /// Like [`Self::for_object`], for an attempt to read a job or its files.
    pub(crate) fn for_reading(what: &str, cause: io::Error) -> Self {
        let error = Self::for_object(what, cause);
        if error.status == StatusCode::FORBIDDEN {
            return Self { text: format!("You cannot read {what}, because it is private."), ..error };
        }
        error
    }

    /// Renders the error as JSON for API clients.
    pub(crate) fn json(&self) -> HttpResponse {
        let hint = if self.command.is_empty() { String::new() } else { format!("Run `{}`.", self.command) };
        let parts = [&self.text, &self.more, &hint].into_iter().filter(|part| !part.is_empty());
        let error = parts.map(String::as_str).collect::<Vec<_>>().join(" ");
        HttpResponse::new("application/json", format!("{}\n", serde_json::json!(Error { error })))
            .with_status(self.status)
    }
}

/// Reports an I/O error as a problem with the mount as a whole, such as a mount that is absent, unresponsive
/// or full.
impl From<io::Error> for HttpError {
    fn from(cause: io::Error) -> Self {
        let (status, text, command) = match cause.kind() {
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
        Self { status, text: text.to_owned(), more: format!("{cause}."), command }
    }
}

/// The result of handling a request.
pub(crate) type HttpResult<T = HttpResponse> = Result<T, HttpError>;
