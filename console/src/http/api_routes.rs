//! The routes under `/api`, and `/metrics`. The OpenAPI description is generated from the handlers' names,
//! attributes and doc comments.

use super::app::{AppState, HttpCaller};
use super::params::{PathResult, QueryResult, path_params, query_params};
use super::server::{CONNECTION_LIFETIME, REQUEST_TIMEOUT};
use crate::api::{self, ApiQuery, ListingParams, OffsetParams, PrivacyParams, Submission};
use crate::events::EventBatch;
use crate::job_action::JobAction;
use crate::jobs::JobFilter;
use crate::request::ConsoleRequest;
use crate::response::{Error, HttpError, HttpResponse, HttpResult};
use axum::Router;
use axum::body::{Body, to_bytes};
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
use utoipa::openapi::path::Operation;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Content, Ref, ResponseBuilder};

/// The interval at which an event stream polls for new events.
const EVENT_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, OpenApi)]
#[openapi(
    info(title = "kosfs", description = "Requests without a token can read only world-readable information. A request \
        with a token from `kos login --token NAME` has the permissions of the token's owner. Unknown values are omitted. \
        A failed request returns a status of 400 or higher and a body with the field `error`."),
    paths(status, jobs, submit, job, put, remove, output, control_job, nodes, devices, regions, history, export, events, audit, metrics),
    security((), ("token" = []))
)]
struct Description;

pub(super) fn router() -> Router<AppState> {
    Router::new()
        .route("/api", get(description))
        .route("/api/openapi.json", get(description))
        .route("/api/status", get(status))
        .route("/api/jobs", get(jobs).post(submit))
        .route("/api/jobs/{job}", get(job).put(put).delete(remove))
        .route("/api/jobs/{job}/{word}", get(output).post(control_job))
        .route("/api/nodes", get(nodes))
        .route("/api/devices", get(devices))
        .route("/api/regions", get(regions))
        .route("/api/history", get(history))
        .route("/api/export", get(export))
        .route("/api/events", get(events))
        .route("/api/audit", get(audit))
        .route("/metrics", get(metrics))
}

/// Handles a successfully parsed request, or returns the parse error as JSON.
async fn handle_parsed(caller: &HttpCaller, request: HttpResult<ConsoleRequest>) -> Response {
    match request {
        Ok(request) => caller.handle(request).await,
        Err(why) => caller.respond(why.json()),
    }
}

async fn read_body(body: Body) -> HttpResult<Vec<u8>> {
    match timeout(REQUEST_TIMEOUT, to_bytes(body, JOB_SPEC_BYTES_MAX)).await {
        Ok(Ok(bytes)) => Ok(bytes.into()),
        Ok(Err(why)) => Err(HttpError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("Cannot read the request body, which is limited to 1 MiB: {why}."),
        )),
        Err(_) => Err(HttpError::new(
            StatusCode::REQUEST_TIMEOUT,
            "The console timed out while it waited for the request body.",
        )),
    }
}

/// Adds the common error statuses to the OpenAPI description of `operation`. Any operation can return these
/// errors, because they come from authentication or from the mount.
fn describe_errors(operation: &mut Operation) {
    let common = [
        (StatusCode::BAD_REQUEST, "The request is invalid"),
        (StatusCode::UNAUTHORIZED, "The token is missing, invalid or expired"),
        (StatusCode::FORBIDDEN, "The caller lacks permission, or the account is locked"),
        (StatusCode::NOT_FOUND, "The job or path does not exist"),
        (StatusCode::CONFLICT, "The request conflicts with the current state"),
        (StatusCode::TOO_MANY_REQUESTS, "A limit on jobs or event streams was reached"),
        (StatusCode::INTERNAL_SERVER_ERROR, "The console failed"),
        (StatusCode::SERVICE_UNAVAILABLE, "kosfs is not responding"),
        (StatusCode::INSUFFICIENT_STORAGE, "There is no space left"),
    ];
    let of_body = [
        (StatusCode::REQUEST_TIMEOUT, "The body did not arrive in time"),
        (StatusCode::PAYLOAD_TOO_LARGE, "The job exceeds 1 MiB"),
    ];
    let of_body = of_body.into_iter().filter(|_| operation.request_body.is_some());
    for (status, text) in common.into_iter().chain(of_body) {
        let body = Content::new(Some(Ref::from_schema_name("Error")));
        let response = ResponseBuilder::new().description(text).content("application/json", body).build();
        operation.responses.responses.entry(status.as_str().to_owned()).or_insert_with(|| response.into());
    }
}

async fn description(caller: HttpCaller) -> Response {
    let mut description = Description::openapi();
    for path in description.paths.paths.values_mut() {
        [&mut path.get, &mut path.post, &mut path.put, &mut path.delete]
            .into_iter()
            .flatten()
            .for_each(describe_errors);
    }
    let token = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    description.components.get_or_insert_default().add_security_scheme("token", token);
    caller.respond(HttpResponse::json(&description).unwrap_or_else(|why| HttpError::from(why).json()))
}

/// Get the cluster status, in the format of `kos status --json`
#[utoipa::path(get, path = "/api/status", responses((status = OK, description = "sys/status", body = Object)))]
async fn status(caller: HttpCaller) -> Response {
    caller.handle(ConsoleRequest::Query(ApiQuery::Status)).await
}

/// List the newest 50 jobs that match the filter
#[utoipa::path(get, path = "/api/jobs", params(JobFilter), responses((status = OK, description = "One page of jobs", body = api::Jobs)))]
async fn jobs(caller: HttpCaller, wanted: QueryResult<JobFilter>) -> Response {
    handle_parsed(&caller, query_params(wanted).map(ApiQuery::Jobs).map(ConsoleRequest::Query)).await
}

/// Submit a job described in JSON
#[utoipa::path(post, path = "/api/jobs", request_body = Submission, security(("token" = [])), responses(
    (status = CREATED, description = "The job was submitted", body = api::Done),
    (status = BAD_REQUEST, description = "The job is invalid", body = Error),
))]
async fn submit(caller: HttpCaller, body: Body) -> Response {
    // Read the body before authenticating the caller. Otherwise a rejection could close the connection with
    // data still unread, and the client might never receive the response.
    let json = read_body(body).await;
    let verdict = caller.dispatch(ConsoleRequest::Authenticate).await;
    if verdict.status != StatusCode::OK {
        return caller.respond(verdict);
    }
    handle_parsed(&caller, json.and_then(|json| Submission::change(&json)).map(ConsoleRequest::ApiAction))
        .await
}

/// Get a job's status, its reason for waiting and its resource usage
#[utoipa::path(get, path = "/api/jobs/{job}", params(("job" = u64, Path, description = "The job ID")), responses(
    (status = OK, description = "The job", body = api::Job),
    (status = NOT_FOUND, description = "The job does not exist", body = Error),
))]
async fn job(caller: HttpCaller, id: PathResult<u64>) -> Response {
    handle_parsed(&caller, path_params(id).map(ApiQuery::Job).map(ConsoleRequest::Query)).await
}

/// Submit a job file in any format that `/kos/jobs` accepts, for example with `curl -T FILE`
#[utoipa::path(put, path = "/api/jobs/{job}", params(("job" = String, Path, description = "The job name"), PrivacyParams),
    request_body(content = String, content_type = "application/octet-stream"), security(("token" = [])), responses(
    (status = CREATED, description = "The job was submitted", body = api::Done),
    (status = BAD_REQUEST, description = "The job is invalid", body = Error),
))]
async fn put(
    caller: HttpCaller,
    name: PathResult<String>,
    closed: QueryResult<PrivacyParams>,
    body: Body,
) -> Response {
    let drop = |text| {
        let name = name.map_err(|why| HttpError::bad_request(why.body_text()))?.0;
        Ok(ConsoleRequest::ApiAction(JobAction::Submit {
            name,
            text,
            is_private: query_params(closed)?.closed,
        }))
    };
    handle_parsed(&caller, read_body(body).await.and_then(drop)).await
}

/// Remove a finished job and its results
#[utoipa::path(delete, path = "/api/jobs/{job}", params(("job" = u64, Path, description = "The job ID")),
    security(("token" = [])), responses(
    (status = OK, description = "The job was removed", body = api::Done),
    (status = CONFLICT, description = "The job has not ended", body = Error),
))]
async fn remove(caller: HttpCaller, id: PathResult<u64>) -> Response {
    handle_parsed(&caller, path_params(id).map(JobAction::Remove).map(ConsoleRequest::ApiAction)).await
}

/// Read up to 1 MiB of a job's output; the response is empty if there is no further output yet
#[utoipa::path(get, path = "/api/jobs/{job}/{word}", params(
    ("job" = u64, Path, description = "The job ID"), ("word" = String, Path, description = "`stdout` or `stderr`"), OffsetParams,
), responses((status = OK, description = "The output", body = String, content_type = "application/octet-stream")))]
async fn output(
    caller: HttpCaller,
    path: PathResult<(u64, String)>,
    offset: QueryResult<OffsetParams>,
) -> Response {
    let request = |(id, file): (u64, String)| {
        Ok(ConsoleRequest::Query(ApiQuery::Output { id, file, from: query_params(offset)?.from }))
    };
    handle_parsed(&caller, path_params(path).and_then(request)).await
}

/// Cancel, suspend, resume or move a job, or submit one of your own jobs again
#[utoipa::path(post, path = "/api/jobs/{job}/{word}", operation_id = "tell", params(
    ("job" = u64, Path, description = "The job ID"),
    ("word" = String, Path, description = "`cancel`, `suspend`, `resume`, `move` or `again`"),
), security(("token" = [])), responses(
    (status = OK, description = "The command was accepted", body = api::Done),
    (status = CREATED, description = "The new job that `again` submitted", body = api::Done),
    (status = CONFLICT, description = "The job has ended already", body = Error),
))]
async fn control_job(caller: HttpCaller, path: PathResult<(u64, String)>) -> Response {
    let unknown = || HttpError::not_found("Unknown job command. Use cancel, suspend, resume, move or again.");
    let change = path_params(path).and_then(|(id, word)| JobAction::from_verb(&word, id).ok_or_else(unknown));
    handle_parsed(&caller, change.map(ConsoleRequest::ApiAction)).await
}

/// List the nodes, with their load, memory and GPUs
#[utoipa::path(get, path = "/api/nodes", responses((status = OK, description = "All nodes", body = Vec<api::Node>)))]
async fn nodes(caller: HttpCaller) -> Response {
    caller.handle(ConsoleRequest::Query(ApiQuery::Nodes)).await
}

/// List the processors, memory, disks and GPUs of reachable nodes
#[utoipa::path(get, path = "/api/devices", responses((status = OK, description = "All devices", body = Vec<api::Device>)))]
async fn devices(caller: HttpCaller) -> Response {
    caller.handle(ConsoleRequest::Query(ApiQuery::Devices)).await
}

/// List a directory under `/kos/mem`, 200 entries at a time
#[utoipa::path(get, path = "/api/regions", params(ListingParams), responses((status = OK, description = "One page of entries", body = api::Regions)))]
async fn regions(caller: HttpCaller, place: QueryResult<ListingParams>) -> Response {
    handle_parsed(&caller, query_params(place).map(ApiQuery::Regions).map(ConsoleRequest::Query)).await
}

/// Get the throughput, latency and busy cores of the last hour, oldest sample first
#[utoipa::path(get, path = "/api/history", responses((status = OK, description = "sys/history", body = Vec<Object>)))]
async fn history(caller: HttpCaller) -> Response {
    caller.handle(ConsoleRequest::Query(ApiQuery::History)).await
}

/// Export the whole cluster state, including the newest 10,000 jobs
#[utoipa::path(get, path = "/api/export", responses((status = OK, description = "The state", body = api::Export)))]
async fn export(caller: HttpCaller) -> Response {
    caller.handle(ConsoleRequest::Query(ApiQuery::Export)).await
}

/// Stream the latest events, followed by new events as they happen
///
/// The response uses server-sent events. The stream ends within ten minutes; reconnect with `Last-Event-ID` to resume.
#[utoipa::path(get, path = "/api/events", responses(
    (status = OK, description = "The `data` field of each event", body = crate::events::Event, content_type = "text/event-stream"),
))]
async fn events(caller: HttpCaller, headers: HeaderMap) -> Response {
    let Ok(place) = Arc::clone(&caller.app.streams).try_acquire_owned() else {
        return caller.respond(
            HttpError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "Too many event streams are open. Try again later.",
            )
            .json(),
        );
    };
    let from = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    let first = match fetch_events(&caller, from).await {
        Ok(batch) => batch,
        Err(refusal) => return caller.respond(refusal),
    };
    let until = Instant::now() + CONNECTION_LIFETIME;
    let pieces = stream::unfold((caller, place, Err(first)), move |(caller, place, next)| async move {
        let batch = match next {
            Err(first) => first,
            Ok(_) if Instant::now() > until => return None,
            Ok(from) => {
                sleep(EVENT_POLL_INTERVAL).await;
                // Any error ends the stream, including an expired key. The client receives the error when it
                // reconnects.
                fetch_events(&caller, Some(from)).await.ok()?
            }
        };
        Some((Ok::<_, Infallible>(batch.text), (caller, place, Ok(batch.last_id))))
    });
    ([(CONTENT_TYPE, "text/event-stream")], Body::from_stream(pieces)).into_response()
}

async fn fetch_events(caller: &HttpCaller, from: Option<u64>) -> Result<EventBatch, HttpResponse> {
    let response = caller.dispatch(ConsoleRequest::Query(ApiQuery::Events(from))).await;
    serde_json::from_slice(&response.body).map_err(|_refusal| response)
}

/// Get the latest entries of this console's audit log, oldest first; only the user who runs the node may read them
#[utoipa::path(get, path = "/api/audit", security(("token" = [])),
    responses((status = OK, description = "log/audit.log", body = Vec<Object>)))]
async fn audit(caller: HttpCaller) -> Response {
    caller.handle(ConsoleRequest::Audit).await
}

/// Get the metrics for Prometheus
#[utoipa::path(get, path = "/metrics", responses((status = OK, description = "The Prometheus text format", body = String)))]
async fn metrics(caller: HttpCaller) -> Response {
    caller.handle(ConsoleRequest::Query(ApiQuery::Metrics)).await
}
