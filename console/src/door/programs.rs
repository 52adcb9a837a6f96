//! The addresses below `/api`, and `/metrics`. Their description is made from what stands here.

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

/// Between two looks for events.
const LOOK: Duration = Duration::from_secs(1);

#[derive(Debug, OpenApi)]
#[openapi(
    info(title = "kosfs", description = "Without a token: what everybody may read. With one of `kos login --token NAME`: what its \
        user may do with the files. What is not known is left out. A refusal has a status from 400 on, and `error`."),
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

/// What an address says, or why it cannot be read.
type Asked<T> = Result<Query<T>, QueryRejection>;
type Named<T> = Result<Path<T>, PathRejection>;

fn asked<T>(query: Asked<T>) -> Made<T> {
    query.map(|query| query.0).map_err(|why| Refusal::bad(why.body_text()))
}

fn named<T>(path: Named<T>) -> Made<T> {
    path.map(|path| path.0).map_err(|_no| Refusal::missing("Jobs have numbers."))
}

/// Answers what could be understood.
async fn answer(caller: &Caller, ask: Made<Ask>) -> Response {
    match ask {
        Ok(ask) => caller.ask(ask).await,
        Err(why) => caller.respond(why.json()),
    }
}

async fn whole(body: Body) -> Made<Vec<u8>> {
    match timeout(REQUEST_LIMIT, to_bytes(body, JOB_SPEC_BYTES_MAX)).await {
        Ok(Ok(bytes)) => Ok(bytes.into()),
        Ok(Err(why)) => {
            Err(Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, format!("A job has at most 1 MiB: {why}.")))
        }
        Err(_) => Err(Refusal::new(StatusCode::REQUEST_TIMEOUT, "The job did not come in time.")),
    }
}

async fn description(caller: Caller) -> Response {
    let mut description = Description::openapi();
    let token = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    description.components.get_or_insert_default().add_security_scheme("token", token);
    caller.respond(Answer::json(&description).unwrap_or_else(|why| Refusal::from(why).json()))
}

/// How the cluster is, as `kos status --json` says it
#[utoipa::path(get, path = "/api/status", responses((status = OK, description = "sys/status", body = Object)))]
async fn status(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Status)).await
}

/// The newest 50 of the jobs that are asked for
#[utoipa::path(get, path = "/api/jobs", params(Wanted), responses((status = OK, description = "A page", body = api::Jobs)))]
async fn jobs(caller: Caller, wanted: Asked<Wanted>) -> Response {
    answer(&caller, asked(wanted).map(Data::Jobs).map(Ask::Data)).await
}

/// Submit a job that is said in JSON
#[utoipa::path(post, path = "/api/jobs", request_body = Submission, security(("token" = [])), responses(
    (status = CREATED, description = "It is accepted", body = api::Done),
    (status = BAD_REQUEST, description = "What is wrong with it", body = Error),
))]
async fn submit(caller: Caller, body: Body) -> Response {
    answer(&caller, whole(body).await.and_then(|json| Submission::change(&json)).map(Ask::Change)).await
}

/// One job: its status, why it waits, and what it used
#[utoipa::path(get, path = "/api/jobs/{job}", params(("job" = u64, Path, description = "Its number")), responses(
    (status = OK, description = "The job", body = api::Job),
    (status = NOT_FOUND, description = "There is none", body = Error),
))]
async fn job(caller: Caller, id: Named<u64>) -> Response {
    answer(&caller, named(id).map(Data::Job).map(Ask::Data)).await
}

/// Submit a file as it is, in any form that `/kos/jobs` takes: `curl -T FILE`
#[utoipa::path(put, path = "/api/jobs/{job}", params(("job" = String, Path, description = "The file's name"), Closed),
    request_body(content = String, content_type = "application/octet-stream"), security(("token" = [])), responses(
    (status = CREATED, description = "It is accepted", body = api::Done),
    (status = BAD_REQUEST, description = "What is wrong with it", body = Error),
))]
async fn put(caller: Caller, name: Named<String>, closed: Asked<Closed>, body: Body) -> Response {
    let drop = |text| {
        let name = name.map_err(|why| Refusal::bad(why.body_text()))?.0;
        Ok(Ask::Change(Change::Drop { name, text, closed: asked(closed)?.closed }))
    };
    answer(&caller, whole(body).await.and_then(drop)).await
}

/// Remove a job that has ended, with its results
#[utoipa::path(delete, path = "/api/jobs/{job}", params(("job" = u64, Path, description = "Its number")),
    security(("token" = [])), responses(
    (status = OK, description = "It is gone", body = api::Done),
    (status = CONFLICT, description = "It has not ended", body = Error),
))]
async fn remove(caller: Caller, id: Named<u64>) -> Response {
    answer(&caller, named(id).map(Change::Remove).map(Ask::Change)).await
}

/// What a job printed, 1 MiB at most; nothing where there is no more yet
#[utoipa::path(get, path = "/api/jobs/{job}/{word}", params(
    ("job" = u64, Path, description = "Its number"), ("word" = String, Path, description = "`stdout` or `stderr`"), Offset,
), responses((status = OK, description = "Its bytes", body = String, content_type = "application/octet-stream")))]
async fn output(caller: Caller, path: Named<(u64, String)>, offset: Asked<Offset>) -> Response {
    let ask = |(id, file): (u64, String)| Ok(Ask::Data(Data::Output { id, file, from: asked(offset)?.from }));
    answer(&caller, named(path).and_then(ask)).await
}

/// Cancel, suspend or resume a job, or submit one's own once more
#[utoipa::path(post, path = "/api/jobs/{job}/{word}", params(
    ("job" = u64, Path, description = "Its number"),
    ("word" = String, Path, description = "`cancel`, `suspend`, `resume` or `again`"),
), security(("token" = [])), responses(
    (status = OK, description = "It is told", body = api::Done),
    (status = CREATED, description = "The new job of `again`", body = api::Done),
    (status = CONFLICT, description = "It has ended", body = Error),
))]
async fn tell(caller: Caller, path: Named<(u64, String)>) -> Response {
    let unknown = || Refusal::missing("A job takes cancel, suspend, resume and again.");
    let change = named(path).and_then(|(id, word)| Change::named(&word, id).ok_or_else(unknown));
    answer(&caller, change.map(Ask::Change)).await
}

/// Each node, with what its machine tells
#[utoipa::path(get, path = "/api/nodes", responses((status = OK, description = "All nodes", body = Vec<api::Node>)))]
async fn nodes(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Nodes)).await
}

/// Processors, memory, disks and GPUs of the nodes that answer
#[utoipa::path(get, path = "/api/devices", responses((status = OK, description = "All", body = Vec<api::Device>)))]
async fn devices(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Devices)).await
}

/// What is in a directory of `/kos/mem`, 200 names at a time
#[utoipa::path(get, path = "/api/regions", params(Place), responses((status = OK, description = "A page", body = api::Regions)))]
async fn regions(caller: Caller, place: Asked<Place>) -> Response {
    answer(&caller, asked(place).map(Data::Regions).map(Ask::Data)).await
}

/// Throughput, latency and busy cores of the last hour, the oldest first
#[utoipa::path(get, path = "/api/history", responses((status = OK, description = "sys/history", body = Vec<Object>)))]
async fn history(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::History)).await
}

/// All state at once, with the newest 10,000 jobs
#[utoipa::path(get, path = "/api/export", responses((status = OK, description = "The state", body = api::Export)))]
async fn export(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Export)).await
}

/// The last events, and new ones as they happen
///
/// Server-sent events. The stream ends after ten minutes at most; who comes back with `Last-Event-ID` goes on from there.
#[utoipa::path(get, path = "/api/events", responses(
    (status = OK, description = "The `data` of each", body = crate::events::Event, content_type = "text/event-stream"),
))]
async fn events(caller: Caller, headers: HeaderMap) -> Response {
    let Ok(place) = Arc::clone(&caller.app.streams).try_acquire_owned() else {
        return caller.respond(Refusal::new(StatusCode::TOO_MANY_REQUESTS, "Too many follow events.").json());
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
                // Also where the key has ended: who comes back hears why.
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

/// The last logins and changes by this console, the oldest first; for the node's owner
#[utoipa::path(get, path = "/api/audit", security(("token" = [])),
    responses((status = OK, description = "log/audit.log", body = Vec<Object>)))]
async fn audit(caller: Caller) -> Response {
    caller.ask(Ask::Audit).await
}

/// Counters, gauges and histograms for Prometheus
#[utoipa::path(get, path = "/metrics", responses((status = OK, description = "Its text format", body = String)))]
async fn metrics(caller: Caller) -> Response {
    caller.ask(Ask::Data(Data::Metrics)).await
}
