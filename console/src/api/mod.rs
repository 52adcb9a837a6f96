//! The request and response bodies of the HTTP API.
//!
//! `Data` lists the read-only queries. Each query is answered from files under the mount, with the
//! credentials of the calling thread. `data` covers jobs, nodes and devices, `regions` lists directories,
//! `metrics` produces the Prometheus output, and `submission` parses job submissions. The names and doc
//! comments of types that derive utoipa traits are published in the OpenAPI description.

mod data;
mod metrics;
mod regions;
mod submission;

pub(crate) use data::{Device, Export, Job, Jobs, Node};
pub(crate) use regions::{Place, Regions};
pub(crate) use submission::Submission;

use crate::answer::{Answer, Made};
use crate::events::{self, News};
use crate::jobs::Wanted;
use crate::source::Source;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A read-only API query.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Data {
    Status,
    Jobs(Wanted),
    Job(u64),
    Output {
        id: u64,
        file: String,
        from: u64,
    },
    Nodes,
    Devices,
    Regions(Place),
    History,
    Export,
    /// The events after the given event ID, or the latest events if there is no ID.
    Events(Option<u64>),
    Metrics,
}

impl Data {
    pub(crate) fn answer(&self, source: &Source) -> Made {
        // Fail early if kosfs is not mounted, so that a missing mount is not reported as an empty result.
        source.dir("jobs")?;
        Ok(match self {
            Self::Status => Answer::json(&data::status(source)?)?,
            Self::Jobs(wanted) => Answer::json(&Jobs::of(source, wanted)?)?,
            Self::Job(id) => Answer::json(&Job::of(source, *id)?)?,
            Self::Output { id, file, from } => data::output(source, *id, file, *from)?,
            Self::Nodes => Answer::json(&Node::all(source)?)?,
            Self::Devices => Answer::json(&Device::all(source)?)?,
            Self::Regions(place) => Answer::json(&Regions::of(source, place)?)?,
            Self::History => Answer::json(&data::table(source, "sys/history"))?,
            Self::Export => Answer::json(&Export::of(source)?)?,
            Self::Events(after) => Answer::json(&News::of(&events::all(source)?, *after)?)?,
            Self::Metrics => Answer::new("text/plain; version=0.0.4; charset=utf-8", metrics::text(source)?),
        })
    }
}

/// The response to a successful change.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Done {
    /// The ID of the job that was created or changed.
    pub(crate) id: u64,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Closed {
    /// Make the job private, so that only its owner and root can see it.
    #[serde(default)]
    pub(crate) closed: bool,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Offset {
    /// The byte offset at which to start reading.
    #[serde(default)]
    pub(crate) from: u64,
}
