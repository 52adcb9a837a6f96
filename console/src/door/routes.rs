//! The routes for pages, buttons and static files.

use super::app::{App, Caller};
use super::guard::{Guard, guard};
use super::programs;
use crate::answer::Refusal;
use crate::ask::Ask;
use crate::change::Change;
use crate::jobs::Wanted;
use crate::pages::{self, Page};
use axum::Router;
use axum::extract::{Path, Query};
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
    embedded!("vendor/htmx-2.0.11.min.js", SCRIPT),
    embedded!("vendor/htmx.LICENSE", TEXT),
    embedded!("vendor/uplot-1.6.32.min.js", SCRIPT),
    embedded!("vendor/uplot-1.6.32.min.css", STYLE),
    embedded!("vendor/uplot.LICENSE", TEXT),
];

pub(super) fn router(app: App, guarded: Arc<Guard>) -> Router {
    let pages = Router::new()
        .route("/", page(Page::Overview))
        .route("/storage", page(Page::Storage))
        .route("/jobs", get(jobs))
        .route("/jobs/{id}", get(job))
        .route("/jobs/{id}/{word}", post(press).get(missing))
        .route("/nodes", get(nodes))
        .route("/sched", page(Page::Sched))
        .route("/login", get(login))
        .route("/logout", post(|caller: Caller| async move { caller.ask(Ask::Leave).await }));
    let with_file = |router: Router<App>, (path, kind, text): (&str, &'static str, &'static str)| {
        // Vendored libraries have their version in the file name, so browsers may cache them indefinitely.
        let kept = if path.contains(".min.") { "max-age=31536000, immutable" } else { "no-cache" };
        router.route(path, get(move || async move { ([(CONTENT_TYPE, kind), (CACHE_CONTROL, kept)], text) }))
    };
    let all = FILES.into_iter().fold(pages, with_file).merge(programs::router());
    all.fallback(missing).layer(from_fn_with_state(guarded, guard)).with_state(app)
}

fn page(page: Page) -> MethodRouter<App> {
    get(move |caller: Caller| async move { caller.ask(Ask::Page(page)).await })
}

async fn jobs(caller: Caller, Query(wanted): Query<Wanted>) -> Response {
    caller.ask(Ask::Page(Page::Jobs(wanted))).await
}

async fn job(caller: Caller, Path(id): Path<String>) -> Response {
    match id.parse() {
        Ok(id) => caller.ask(Ask::Page(Page::Job(id))).await,
        Err(_) => caller.respond(pages::trouble(&Refusal::missing("Invalid job ID. A job ID is a number."))),
    }
}

async fn press(caller: Caller, Path((id, word)): Path<(u64, String)>, uri: Uri) -> Response {
    match Change::named(&word, id) {
        Some(change) => caller.ask(Ask::Press(change)).await,
        None => missing(caller, uri).await,
    }
}

#[derive(Debug, Deserialize)]
struct From {
    #[serde(default)]
    from: usize,
}

async fn nodes(caller: Caller, Query(From { from }): Query<From>) -> Response {
    caller.ask(Ask::Page(Page::Nodes(from))).await
}

#[derive(Debug, Deserialize)]
struct Login {
    key: Option<String>,
}

async fn login(caller: Caller, Query(Login { key }): Query<Login>) -> Response {
    let Some(key) = key else {
        let more =
            "The command prints a URL that works once. The browser that opens the URL gets your permissions."
                .to_owned();
        let how =
            Refusal { more, ..Refusal::unknown("To log in, run this command on the console's machine.") };
        return caller.respond(pages::trouble(&how));
    };
    caller.with_login(key).ask(Ask::Enter).await
}

async fn missing(caller: Caller, uri: Uri) -> Response {
    caller.respond(if uri.path().starts_with("/api/") {
        Refusal::missing("Unknown API route. /api/openapi.json lists all routes.").json()
    } else {
        pages::trouble(&Refusal::missing("Page not found."))
    })
}
