//! The requests that the console supports. The same code handles anonymous and authenticated reads, always in
//! a thread that has the requester's credentials.

use crate::answer::{Answer, Made, Refusal};
use crate::api::{Data, Done};
use crate::change::Change;
use crate::pages::{self, Page};
use crate::source::Source;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Ask {
    Page(Page),
    Data(Data),
    /// A job action requested through the API.
    Change(Change),
    /// A job action requested with a button on a page.
    Press(Change),
    /// Exchanges the one-time key from `kos login` for a key that the browser stores in a cookie.
    Enter,
    /// Revokes the browser's login key.
    Leave,
    Audit,
}

impl Ask {
    /// Handles a page request or API query. Other requests need the privileged helper, and fail here as
    /// unauthorized.
    pub(crate) fn answer(&self, source: &Source) -> Made {
        match self {
            Self::Page(page) => page.answer(source),
            Self::Data(data) => data.answer(source),
            Self::Change(_) | Self::Press(_) | Self::Enter | Self::Leave | Self::Audit => {
                Err(Refusal::unknown("This request requires a login or an API token."))
            }
        }
    }

    /// Builds the response to an action that successfully created or changed job `id`.
    pub(crate) fn done(&self, id: u64) -> Made {
        Ok(match self {
            Self::Press(Change::Remove(_)) => Answer::see("/jobs"),
            Self::Press(_) => Answer::see(format!("/jobs/{id}")),
            Self::Change(change) if change.makes_a_job() => {
                let made = Answer::json(&Done { id })?.with(StatusCode::CREATED);
                Answer { location: Some(format!("/api/jobs/{id}")), ..made }
            }
            _ => Answer::json(&Done { id })?,
        })
    }

    /// Renders an error as JSON for API requests, and as an HTML page for browser requests.
    pub(crate) fn refused(&self, why: &Refusal) -> Answer {
        match self {
            Self::Data(_) | Self::Change(_) | Self::Audit => why.json(),
            Self::Page(_) | Self::Press(_) | Self::Enter | Self::Leave => pages::trouble(why),
        }
    }
}
