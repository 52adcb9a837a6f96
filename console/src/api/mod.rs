//! The request and response bodies of the HTTP API.
//!
//! The `ApiQuery` enum lists the read-only queries. Each query is answered from files under the mount, with
//! the credentials of the calling thread. The submodules are:
//!
//! - `data` covers jobs, nodes and devices.
//! - `regions` lists directories.
//! - `metrics` produces the Prometheus output.
//! - `submission` parses job submissions.
//!
//! If a type derives a utoipa trait, its name and doc comments are published in the OpenAPI description.

mod data;
mod metrics;
mod regions;
mod submission;

pub(crate) use data::{Device, Export, Job, Jobs, Node};
pub(crate) use regions::{ListingParams, Regions};
pub(crate) use submission::Submission;

use crate::events::{self, EventBatch};
use crate::jobs::JobFilter;
use crate::response::{HttpResponse, HttpResult};
use crate::source::MountAccess;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// A read-only API query.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ApiQuery {
    Status,
    Jobs(JobFilter),
    Job(u64),
    Output {
        id: u64,
        file: String,
        from: u64,
    },
    Nodes,
    Devices,
    Regions(ListingParams),
    History,
    Export,
    /// The events after the given event ID, or the latest events if there is no ID.
    Events(Option<u64>),
    Metrics,
}

impl ApiQuery {
    pub(crate) fn respond(&self, source: &MountAccess) -> HttpResult {
        // Fail early if kosfs is not mounted, so that a missing mount is not reported as an empty result.
        source.dir("jobs")?;
        Ok(match self {
            Self::Status => HttpResponse::json(&data::status(source)?)?,
            Self::Jobs(filter) => HttpResponse::json(&Jobs::of(source, filter)?)?,
            Self::Job(id) => HttpResponse::json(&Job::of(source, *id)?)?,
            Self::Output { id, file, from } => data::output(source, *id, file, *from)?,
            Self::Nodes => HttpResponse::json(&Node::all(source)?)?,
            Self::Devices => HttpResponse::json(&Device::all(source)?)?,
            Self::Regions(params) => HttpResponse::json(&Regions::of(source, params)?)?,
            Self::History => HttpResponse::json(&data::table(source, "sys/history"))?,
            Self::Export => HttpResponse::json(&Export::of(source)?)?,
            Self::Events(after) => HttpResponse::json(&EventBatch::of(&events::all(source)?, *after)?)?,
            Self::Metrics => {
                HttpResponse::new("text/plain; version=0.0.4; charset=utf-8", metrics::text(source)?)
            }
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
pub(crate) struct PrivacyParams {
    /// Make the job private, so that only its owner and root can see it.
    #[serde(default)]
    pub(crate) closed: bool,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct OffsetParams {
    /// The byte offset at which to start reading.
    #[serde(default)]
    pub(crate) from: u64,
}
