//! All that can be asked, and who answers it: the same for everybody, in a thread that has the rights of who asks.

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
    /// By a program.
    Change(Change),
    /// By a button.
    Press(Change),
    /// Takes the key of `kos login` for one that the browser keeps.
    Enter,
    /// Ends that.
    Leave,
    Audit,
}

impl Ask {
    /// What needs no more than the reader's own rights.
    pub(crate) fn answer(&self, source: &Source) -> Made {
        match self {
            Self::Page(page) => page.answer(source),
            Self::Data(data) => data.answer(source),
            Self::Change(_) | Self::Press(_) | Self::Enter | Self::Leave | Self::Audit => {
                Err(Refusal::unknown("This request requires a login or an API token."))
            }
        }
    }

    /// What is said once a change is made, to this job.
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

    /// A refusal, as who asked reads it.
    pub(crate) fn refused(&self, why: &Refusal) -> Answer {
        match self {
            Self::Data(_) | Self::Change(_) | Self::Audit => why.json(),
            Self::Page(_) | Self::Press(_) | Self::Enter | Self::Leave => pages::trouble(why),
        }
    }
}
