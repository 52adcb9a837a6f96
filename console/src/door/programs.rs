//! The routes under `/api`, and `/metrics`. The OpenAPI description is generated from the handlers' names,
//! attributes and doc comments.

use super::app::{App, Caller};
use super::server::{CONNECTION_LIMIT, REQUEST_LIMIT};
use crate::answer::{Answer, Error, Made, Refusal};
use crate::api::{self, Closed, Data, Offset, Place, Submission};
use crate::ask::Ask;
use crate::change::Change;
use crate::events::News;
use crate::jobs::Wanted;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::stream;
use kos_types::limits::JOB_SPEC_BYTES_MAX;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use utoipa::OpenApi;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};

/// The interval at which an event stream polls for new events.
const LOOK: Duration = Duration::from_secs(1);

#[derive(Debug, OpenApi)]
#[openapi(
    info(title = "kosfs", description = "Requests without a token can read only world-readable information. A request \
        with a token from `kos login --token NAME` has the permissions of the token's owner. Unknown values are omitted. \
        A failed request returns a status of 400 or higher and a body with the field `error`."),
    paths(status, jobs, submit, job, put, remove, output, tell, nodes, devices, regions, history, export, events, audit, metrics),
    security((), ("token" = []))
)]
struct Description;

pub(super) fn router() -> Router<App> {
    Router::new()
        .route("/api", get(description))
        .route("/api/openapi.json", get(description))
        .route("/api/status", get(status))
        .route("/api/jobs", get(jobs).post(submit))
        .route("/api/jobs/{job}", get(job).put(put).delete(remove))
        .route("/api/jobs/{job}/{word}", get(output).post(tell))
        .route("/api/nodes", get(nodes))
        .route("/api/devices", get(devices))
        .route("/api/regions", get(regions))
        .route("/api/history", get(history))
        .route("/api/export", get(export))
        .route("/api/events", get(events))
        .route("/api/audit", get(audit))
        .route("/metrics", get(metrics))
}

/// The parsed query string of a URL, or the parse error.
type Asked<T> = Result<Query<T>, QueryRejection>;
type Named<T> = Result<Path<T>, PathRejection>;

fn asked<T>(query: Asked<T>) -> Made<T> {
    query.map(|query| query.0).map_err(|why| Refusal::bad(why.body_text()))
}

fn named<T>(path: Named<T>) -> Made<T> {
    path.map(|path| path.0).map_err(|_no| Refusal::missing("Invalid job ID. A job ID is a number."))
}

/// Handles a successfully parsed request, or returns the parse error as JSON.
async fn answer(caller: &Caller, ask: Made<Ask>) -> Response {
    match ask {
        Ok(ask) => caller.ask(ask).await,
        Err(why) => caller.respond(why.json()),
    }
}

async fn whole(body: Body) -> Made<Vec<u8>> {
    match timeout(REQUEST_LIMIT, to_bytes(body, JOB_SPEC_BYTES_MAX)).await {
        Ok(Ok(bytes)) => Ok(bytes.into()),
        Ok(Err(why)) => Err(Refusal::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("Cannot read the request body, which is limited to 1 MiB: {why}."),
        )),
        Err(_) => Err(Refusal::new(
            StatusCode::REQUEST_TIMEOUT,
            "The console timed out while it waited for the request body.",
        )),
    }
}

async fn description(caller: Caller) -> Response {
    let mut description = Description::openapi();
    let token = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    description.components.get_or_insert_default().add_security_scheme("token", token);
    caller.respond(Answer::json(&description).unwrap_or_else(|why| Refusal::from(why).json()))
}

/// Get the cluster status, in the format of `kos status --json`
#[utoipa::path(get, path = "/api/status", responses((status = OK, description = "sys/status", body = Object)))]
async fn status(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Status)).await
}

/// List the newest 50 jobs that match the filter
#[utoipa::path(get, path = "/api/jobs", params(Wanted), responses((status = OK, description = "One page of jobs", body = api::Jobs)))]
async fn jobs(caller: Caller, wanted: Asked<Wanted>) -> Response {
    answer(&caller, asked(wanted).map(Data::Jobs).map(Ask::Data)).await
}

/// Submit a job described in JSON
#[utoipa::path(post, path = "/api/jobs", request_body = Submission, security(("token" = [])), responses(
    (status = CREATED, description = "The job was submitted", body = api::Done),
    (status = BAD_REQUEST, description = "The job is invalid", body = Error),
))]
async fn submit(caller: Caller, body: Body) -> Response {
    answer(&caller, whole(body).await.and_then(|json| Submission::change(&json)).map(Ask::Change)).await
}

/// Get a job's status, its reason for waiting and its resource usage
#[utoipa::path(get, path = "/api/jobs/{job}", params(("job" = u64, Path, description = "The job ID")), responses(
    (status = OK, description = "The job", body = api::Job),
    (status = NOT_FOUND, description = "The job does not exist", body = Error),
))]
async fn job(caller: Caller, id: Named<u64>) -> Response {
    answer(&caller, named(id).map(Data::Job).map(Ask::Data)).await
}

/// Submit a job file in any format that `/kos/jobs` accepts, for example with `curl -T FILE`
#[utoipa::path(put, path = "/api/jobs/{job}", params(("job" = String, Path, description = "The job name"), Closed),
    request_body(content = String, content_type = "application/octet-stream"), security(("token" = [])), responses(
    (status = CREATED, description = "The job was submitted", body = api::Done),
    (status = BAD_REQUEST, description = "The job is invalid", body = Error),
))]
async fn put(caller: Caller, name: Named<String>, closed: Asked<Closed>, body: Body) -> Response {
    let drop = |text| {
        let name = name.map_err(|why| Refusal::bad(why.body_text()))?.0;
        Ok(Ask::Change(Change::Drop { name, text, closed: asked(closed)?.closed }))
    };
    answer(&caller, whole(body).await.and_then(drop)).await
}

/// Remove a finished job and its results
#[utoipa::path(delete, path = "/api/jobs/{job}", params(("job" = u64, Path, description = "The job ID")),
    security(("token" = [])), responses(
    (status = OK, description = "The job was removed", body = api::Done),
    (status = CONFLICT, description = "The job has not ended", body = Error),
))]
async fn remove(caller: Caller, id: Named<u64>) -> Response {
    answer(&caller, named(id).map(Change::Remove).map(Ask::Change)).await
}

/// Read up to 1 MiB of a job's output; the response is empty if there is no further output yet
#[utoipa::path(get, path = "/api/jobs/{job}/{word}", params(
    ("job" = u64, Path, description = "The job ID"), ("word" = String, Path, description = "`stdout` or `stderr`"), Offset,
), responses((status = OK, description = "The output", body = String, content_type = "application/octet-stream")))]
async fn output(caller: Caller, path: Named<(u64, String)>, offset: Asked<Offset>) -> Response {
    let ask = |(id, file): (u64, String)| Ok(Ask::Data(Data::Output { id, file, from: asked(offset)?.from }));
    answer(&caller, named(path).and_then(ask)).await
}

/// Cancel, suspend or resume a job, or submit one of your own jobs again
#[utoipa::path(post, path = "/api/jobs/{job}/{word}", params(
    ("job" = u64, Path, description = "The job ID"),
    ("word" = String, Path, description = "`cancel`, `suspend`, `resume` or `again`"),
), security(("token" = [])), responses(
    (status = OK, description = "The command was accepted", body = api::Done),
    (status = CREATED, description = "The new job that `again` submitted", body = api::Done),
    (status = CONFLICT, description = "The job has ended already", body = Error),
))]
async fn tell(caller: Caller, path: Named<(u64, String)>) -> Response {
    let unknown = || Refusal::missing("Unknown job command. Use cancel, suspend, resume or again.");
    let change = named(path).and_then(|(id, word)| Change::named(&word, id).ok_or_else(unknown));
    answer(&caller, change.map(Ask::Change)).await
}

/// List the nodes, with their load, memory and GPUs
#[utoipa::path(get, path = "/api/nodes", responses((status = OK, description = "All nodes", body = Vec<api::Node>)))]
async fn nodes(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Nodes)).await
}

/// List the processors, memory, disks and GPUs of reachable nodes
#[utoipa::path(get, path = "/api/devices", responses((status = OK, description = "All devices", body = Vec<api::Device>)))]
async fn devices(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Devices)).await
}

/// List a directory under `/kos/mem`, 200 entries at a time
#[utoipa::path(get, path = "/api/regions", params(Place), responses((status = OK, description = "One page of entries", body = api::Regions)))]
async fn regions(caller: Caller, place: Asked<Place>) -> Response {
    answer(&caller, asked(place).map(Data::Regions).map(Ask::Data)).await
}

/// Get the throughput, latency and busy cores of the last hour, oldest sample first
#[utoipa::path(get, path = "/api/history", responses((status = OK, description = "sys/history", body = Vec<Object>)))]
async fn history(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::History)).await
}

/// Export the whole cluster state, including the newest 10,000 jobs
#[utoipa::path(get, path = "/api/export", responses((status = OK, description = "The state", body = api::Export)))]
async fn export(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Export)).await
}

/// Stream the latest events, followed by new events as they happen
///
/// The response uses server-sent events. The stream ends within ten minutes; reconnect with `Last-Event-ID` to resume.
#[utoipa::path(get, path = "/api/events", responses(
    (status = OK, description = "The `data` field of each event", body = crate::events::Event, content_type = "text/event-stream"),
))]
async fn events(caller: Caller, headers: HeaderMap) -> Response {
    let Ok(place) = Arc::clone(&caller.app.streams).try_acquire_owned() else {
        return caller.respond(
            Refusal::new(StatusCode::TOO_MANY_REQUESTS, "Too many event streams are open. Try again later.")
                .json(),
        );
    };
    let from = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    let first = match news(&caller, from).await {
        Ok(news) => news,
        Err(refusal) => return caller.respond(refusal),
    };
    let until = Instant::now() + CONNECTION_LIMIT;
    let pieces = stream::unfold((caller, place, Err(first)), move |(caller, place, next)| async move {
        let news = match next {
            Err(first) => first,
            Ok(_) if Instant::now() > until => return None,
            Ok(from) => {
                sleep(LOOK).await;
                // Any error ends the stream, including an expired key. The client receives the error when it
                // reconnects.
                news(&caller, Some(from)).await.ok()?
            }
        };
        Some((Ok::<_, Infallible>(news.text), (caller, place, Ok(news.end))))
    });
    ([(CONTENT_TYPE, "text/event-stream")], Body::from_stream(pieces)).into_response()
}

async fn news(caller: &Caller, from: Option<u64>) -> Result<News, Answer> {
    let answer = caller.answer(Ask::Data(Data::Events(from))).await;
    serde_json::from_slice(&answer.body).map_err(|_refusal| answer)
}

/// Get the latest entries of this console's audit log, oldest first; only the user who runs the node may read them
#[utoipa::path(get, path = "/api/audit", security(("token" = [])),
    responses((status = OK, description = "log/audit.log", body = Vec<Object>)))]
async fn audit(caller: Caller) -> Response {
    caller.ask(Ask::Audit).await
}

/// Get the metrics for Prometheus
#[utoipa::path(get, path = "/metrics", responses((status = OK, description = "The Prometheus text format", body = String)))]
async fn metrics(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Metrics)).await
}
