//! The console's HTML pages.
//!
//! Each submodule reads control files into one struct, which an Askama template in `console/templates`
//! renders. `kos top` displays the same structs in a terminal. Lists and user-supplied strings are truncated,
//! so that pages stay small however large the cluster is.

pub(crate) mod job;
pub(crate) mod jobs;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod sched;
pub(crate) mod search;
pub(crate) mod storage;

use crate::amount::{Bar, count};
use crate::cluster::{ClusterStatus, HealthSummary};
use crate::job_history::UsageSample;
use crate::jobs::JobFilter;
use crate::metrics::MetricSamples;
use crate::response::{HttpError, HttpResponse, HttpResult};
use crate::source::MountAccess;
use askama::Template;
use axum::http::StatusCode;
use kos_types::accounts::show_user;
use serde::{Deserialize, Serialize};
use std::io;

const REMARKS_MAX: usize = 6;
const HTML: &str = "text/html; charset=utf-8";
/// The URL path and title of each page in the navigation bar.
pub(crate) const PAGES: [(&str, &str); 5] = [
    ("/", "Overview"),
    ("/storage", "Storage"),
    ("/jobs", "Jobs"),
    ("/nodes", "Nodes"),
    ("/sched", "Scheduling"),
];

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum PageRequest {
    Overview,
    Storage,
    Jobs(JobFilter),
    /// A job's page, with the samples that the HTTP server has recorded for the job.
    Job(u64, Vec<UsageSample>),
    Search(u64, search::SearchParams),
    /// The node list, starting at the given offset.
    Nodes(usize),
    Sched,
}

impl PageRequest {
    pub(crate) fn respond(&self, source: &MountAccess) -> HttpResult {
        let html = match self {
            Self::Overview => overview::OverviewPage::of(source)?.render(),
            Self::Storage => storage::StoragePage::of(source)?.render(),
            Self::Jobs(filter) => match filter.name.trim().parse::<u64>() {
                // A search for the ID of an existing job redirects to that job's page.
                Ok(id) if source.dir("jobs")?.stat(id.to_string())?.is_some() => {
                    return Ok(HttpResponse::redirect(format!("/jobs/{id}")));
                }
                _ => jobs::JobsPage::of(source, filter.clone())?.render(),
            },
            Self::Job(id, samples) => job::JobPage::of(source, *id, samples)?.render(),
            Self::Search(id, wanted) => search::SearchPage::of(source, *id, wanted.clone())?.render(),
            Self::Nodes(from) => nodes::NodesPage::of(source, *from)?.render(),
            Self::Sched => sched::SchedPage::of(source)?.render(),
        };
        Ok(HttpResponse::new(HTML, html.map_err(io::Error::other)?))
    }
}

/// The title and header data that all pages share.
#[derive(Debug)]
pub(crate) struct PageFrame {
    pub(crate) title: String,
    /// The URL path of the active entry in the navigation bar.
    pub(crate) at: &'static str,
    /// The mount point of kosfs.
    pub(crate) mount: String,
    pub(crate) how: HealthSummary,
    /// The name of the logged-in user, if any.
    pub(crate) user: Option<String>,
    /// Sentences that say what the page leaves out, and where to find it.
    pub(crate) notes: Vec<String>,
}

impl PageFrame {
    fn new(
        source: &MountAccess,
        cluster: &ClusterStatus,
        at: &'static str,
        title: impl Into<String>,
    ) -> Self {
        let mount = source.mount.display().to_string();
        let user = source.uid.map(|uid| uid.to_string()).map(|uid| show_user(&uid));
        Self { title: title.into(), at, mount, how: cluster.health_summary(), user, notes: Vec::new() }
    }

    /// Adds a note if a list has more than `shown` entries. `file` is the path of the full list in the mount.
    fn note_omitted(&mut self, list: &str, total: usize, shown: usize, file: &str) {
        if total > shown {
            let more = count((total - shown) as u64);
            self.notes.push(format!("{list}: {more} more not shown. See {}/{file}.", self.mount));
        }
    }

    const fn pages(&self) -> [(&'static str, &'static str); 5] {
        PAGES
    }
}

/// The error page shown when a request fails.
#[derive(Debug, Template)]
#[template(path = "trouble.html")]
struct ErrorPage<'a> {
    why: &'a HttpError,
    /// Whether the error may be temporary, in which case the browser reloads the page automatically.
    may_pass: bool,
}

pub(crate) fn error_page(why: &HttpError) -> HttpResponse {
    match (ErrorPage { why, may_pass: why.status == StatusCode::SERVICE_UNAVAILABLE }).render() {
        Ok(page) => HttpResponse::new(HTML, page).with_status(why.status),
        Err(e) => {
            HttpResponse::new("text/plain", format!("{e}\n")).with_status(StatusCode::INTERNAL_SERVER_ERROR)
        }
    }
}

/// Returns the leader's messages about the cluster's condition (the `remarks` in `sys/status`), truncated to
/// fit on a page.
fn remarks(cluster: &ClusterStatus) -> Vec<String> {
    let mut remarks: Vec<_> =
        cluster.remarks.iter().take(REMARKS_MAX).map(|remark| truncated(remark, 400)).collect();
    if cluster.remarks.len() > REMARKS_MAX {
        remarks.push(format!("Run `kos status` to see {} more.", cluster.remarks.len() - REMARKS_MAX));
    }
    remarks
}

/// Returns a description and a progress bar if the cluster is rebuilding lost shards.
fn rebuild(metrics: &MetricSamples) -> Option<(String, Bar)> {
    metrics.rebuild().map(|(text, done, all)| (text, Bar::new(&[("", done)], all)))
}

/// Truncates untrusted text to `max` characters, and replaces control characters so that it fits on one line.
pub(crate) fn truncated(text: &str, max: usize) -> String {
    let text = text.replace(char::is_control, " ");
    match text.char_indices().nth(max) {
        None => text,
        Some((end, _)) => format!("{}…", &text[..end]),
    }
}
