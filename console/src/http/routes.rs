//! The routes for pages, buttons and static files.

use super::api_routes;
use super::app::{AppState, HttpCaller};
use super::guard::{RequestGuard, guard};
use super::params::{PathResult, QueryResult, path_params, query_params};
use crate::job_action::JobAction;
use crate::jobs::JobFilter;
use crate::pages::search::SearchParams;
use crate::pages::{self, PageRequest};
use crate::request::ConsoleRequest;
use crate::response::{HttpError, HttpResult};
use axum::Router;
use axum::extract::Path;
use axum::http::Uri;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{MethodRouter, get, post};
use serde::Deserialize;
use std::sync::Arc;

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

/// Expands to the URL path, content type and contents of a file in `static/`.
macro_rules! embedded {
    ($name:literal, $kind:expr) => {
        (concat!("/", $name), $kind, include_str!(concat!("../../static/", $name)))
    };
}

const FILES: [(&str, &str, &str); 9] = [
    embedded!("console.css", STYLE),
    embedded!("console.js", SCRIPT),
    embedded!("charts.js", SCRIPT),
    embedded!("icon.svg", "image/svg+xml"),
    embedded!("vendor/htmx-4.0.2.min.js", SCRIPT),
    embedded!("vendor/htmx.LICENSE", TEXT),
    embedded!("vendor/uplot-1.6.32.min.js", SCRIPT),
    embedded!("vendor/uplot-1.6.32.min.css", STYLE),
    embedded!("vendor/uplot.LICENSE", TEXT),
];

pub(super) fn router(app: AppState, guarded: Arc<RequestGuard>) -> Router {
    let pages = Router::new()
        .route("/", page(PageRequest::Overview))
        .route("/storage", page(PageRequest::Storage))
        .route("/jobs", get(jobs))
        .route("/jobs/{id}", get(job))
        .route("/jobs/{id}/search", get(search))
        .route("/jobs/{id}/{word}", post(button_action).get(not_found))
        .route("/nodes", get(nodes))
        .route("/sched", page(PageRequest::Sched))
        .route("/login", get(login))
        .route(
            "/logout",
            post(|caller: HttpCaller| async move { caller.handle(ConsoleRequest::Logout).await }),
        );
    let with_file = |router: Router<AppState>, (path, kind, text): (&str, &'static str, &'static str)| {
        // Vendored libraries have their version in the file name, so browsers may cache them indefinitely.
        let cache_control = if path.contains(".min.") { "max-age=31536000, immutable" } else { "no-cache" };
        router.route(
            path,
            get(move || async move { ([(CONTENT_TYPE, kind), (CACHE_CONTROL, cache_control)], text) }),
        )
    };
    let all = FILES.into_iter().fold(pages, with_file).merge(api_routes::router());
    all.fallback(not_found)
        .method_not_allowed_fallback(wrong_method)
        .layer(from_fn_with_state(guarded, guard))
        .with_state(app)
}

fn page(page: PageRequest) -> MethodRouter<AppState> {
    get(move |caller: HttpCaller| async move { caller.handle(ConsoleRequest::Page(page)).await })
}

/// Handles a successfully parsed request, or shows the error as a page.
async fn handle_parsed(caller: &HttpCaller, request: HttpResult<PageRequest>) -> Response {
    match request {
        Ok(page) => caller.handle(ConsoleRequest::Page(page)).await,
        Err(why) => caller.respond(pages::error_page(&why)),
    }
}

async fn jobs(caller: HttpCaller, filter: QueryResult<JobFilter>) -> Response {
    handle_parsed(&caller, query_params(filter).map(PageRequest::Jobs)).await
}

async fn job(caller: HttpCaller, id: PathResult<u64>) -> Response {
    handle_parsed(&caller, path_params(id).map(|id| PageRequest::Job(id, caller.app.history.samples(id))))
        .await
}

async fn search(caller: HttpCaller, id: PathResult<u64>, wanted: QueryResult<SearchParams>) -> Response {
    handle_parsed(&caller, path_params(id).and_then(|id| Ok(PageRequest::Search(id, query_params(wanted)?))))
        .await
}

async fn button_action(caller: HttpCaller, path: PathResult<(u64, String)>, uri: Uri) -> Response {
    match path.ok().and_then(|Path((id, verb))| JobAction::from_verb(&verb, id)) {
        Some(change) => caller.handle(ConsoleRequest::ButtonAction(change)).await,
        None => not_found(caller, uri).await,
    }
}

#[derive(Debug, Deserialize)]
struct NodesParams {
    #[serde(default)]
    from: usize,
}

async fn nodes(caller: HttpCaller, params: QueryResult<NodesParams>) -> Response {
    handle_parsed(&caller, query_params(params).map(|params| PageRequest::Nodes(params.from))).await
}

#[derive(Debug, Deserialize)]
struct LoginParams {
    key: Option<String>,
}

async fn login(caller: HttpCaller, params: QueryResult<LoginParams>) -> Response {
    let Some(key) = params.ok().and_then(|params| params.0.key) else {
        let more =
            "The command prints a URL that works once. The browser that opens the URL gets your permissions."
                .to_owned();
        let how = HttpError {
            more,
            ..HttpError::unauthorized("To log in, run this command on the console's machine.")
        };
        return caller.respond(pages::error_page(&how));
    };
    caller.with_login(key).handle(ConsoleRequest::Login).await
}

async fn wrong_method(caller: HttpCaller, uri: Uri) -> Response {
    let error = HttpError::new(
        axum::http::StatusCode::METHOD_NOT_ALLOWED,
        "This address does not accept this method.",
    );
    caller.respond(if uri.path().starts_with("/api/") { error.json() } else { pages::error_page(&error) })
}

async fn not_found(caller: HttpCaller, uri: Uri) -> Response {
    caller.respond(if uri.path().starts_with("/api/") {
        HttpError::not_found("Unknown API route. /api/openapi.json lists all routes.").json()
    } else {
        pages::error_page(&HttpError::not_found("Page not found."))
    })
}
