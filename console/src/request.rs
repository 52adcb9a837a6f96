//! The requests that the console supports. The same code handles anonymous and authenticated reads, always in
//! a thread that has the requester's credentials.

use crate::api::{ApiQuery, Done};
use crate::job_action::JobAction;
use crate::pages::{self, PageRequest};
use crate::response::{HttpError, HttpResponse, HttpResult};
use crate::source::MountAccess;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ConsoleRequest {
    Page(PageRequest),
    Query(ApiQuery),
    /// A job action requested through the API.
    ApiAction(JobAction),
    /// A job action requested with a button on a page.
    ButtonAction(JobAction),
    /// Exchanges the one-time key from `kos login` for a key that the browser stores in a cookie.
    Login,
    /// Revokes the browser's login key.
    Logout,
    Audit,
    /// Verifies the caller's login key or API token, and does nothing else. The HTTP server sends this before
    /// it parses a request body.
    Authenticate,
}

impl ConsoleRequest {
    /// Handles a page request or API query. Other requests need the privileged helper, and fail here as
    /// unauthorized.
    pub(crate) fn respond(&self, source: &MountAccess) -> HttpResult {
        match self {
            Self::Page(page) => page.respond(source),
            Self::Query(data) => data.respond(source),
            Self::ApiAction(_)
            | Self::ButtonAction(_)
            | Self::Login
            | Self::Logout
            | Self::Audit
            | Self::Authenticate => {
                Err(HttpError::unauthorized("This request requires a login or an API token."))
            }
        }
    }

    /// Builds the response to an action that successfully created or changed job `id`.
    pub(crate) fn success_response(&self, id: u64) -> HttpResult {
        Ok(match self {
            Self::ButtonAction(JobAction::Remove(_)) => HttpResponse::redirect("/jobs"),
            Self::ButtonAction(_) => HttpResponse::redirect(format!("/jobs/{id}")),
            Self::ApiAction(change) if change.creates_job() => {
                let created = HttpResponse::json(&Done { id })?.with_status(StatusCode::CREATED);
                HttpResponse { location: Some(format!("/api/jobs/{id}")), ..created }
            }
            _ => HttpResponse::json(&Done { id })?,
        })
    }

    /// Renders an error as JSON for API requests, and as an HTML page for browser requests.
    pub(crate) fn error_response(&self, error: &HttpError) -> HttpResponse {
        match self {
            Self::Query(_) | Self::ApiAction(_) | Self::Audit | Self::Authenticate => error.json(),
            Self::Page(_) | Self::ButtonAction(_) | Self::Login | Self::Logout => pages::error_page(error),
        }
    }
}
