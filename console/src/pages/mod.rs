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
pub(crate) mod storage;

use crate::amount::Bar;
use crate::answer::{Answer, Made, Refusal};
use crate::cluster::{Cluster, Sentence};
use crate::figures::Metrics;
use crate::jobs::Wanted;
use crate::source::Source;
use askama::Template;
use axum::http::StatusCode;
use kos_view::users;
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
pub(crate) enum Page {
    Overview,
    Storage,
    Jobs(Wanted),
    Job(u64),
    /// The node list, starting at the given offset.
    Nodes(usize),
    Sched,
}

impl Page {
    pub(crate) fn answer(&self, source: &Source) -> Made {
        let html = match self {
            Self::Overview => overview::Overview::of(source)?.render(),
            Self::Storage => storage::Storage::of(source)?.render(),
            Self::Jobs(wanted) => match wanted.name.trim().parse::<u64>() {
                // A search for the ID of an existing job redirects to that job's page.
                Ok(id) if source.dir("jobs")?.stat(id.to_string())?.is_some() => {
                    return Ok(Answer::see(format!("/jobs/{id}")));
                }
                _ => jobs::Jobs::of(source, wanted.clone())?.render(),
            },
            Self::Job(id) => job::One::of(source, *id)?.render(),
            Self::Nodes(from) => nodes::Nodes::of(source, *from)?.render(),
            Self::Sched => sched::Sched::of(source)?.render(),
        };
        Ok(Answer::new(HTML, html.map_err(io::Error::other)?))
    }
}

/// The title and header data that all pages share.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) title: String,
    /// The URL path of the active entry in the navigation bar.
    pub(crate) at: &'static str,
    /// The mount point of kosfs.
    pub(crate) mount: String,
    pub(crate) how: Sentence,
    /// The name of the logged-in user, if any.
    pub(crate) user: Option<String>,
}

impl Frame {
    fn new(source: &Source, cluster: &Cluster, at: &'static str, title: impl Into<String>) -> Self {
        let mount = source.mount.display().to_string();
        let user = source.uid.map(|uid| uid.to_string()).map(|uid| users().remove(&uid).unwrap_or(uid));
        Self { title: title.into(), at, mount, how: cluster.sentence(), user }
    }

    const fn pages(&self) -> [(&'static str, &'static str); 5] {
        PAGES
    }
}

/// The error page shown when a request fails.
#[derive(Debug, Template)]
#[template(path = "trouble.html")]
struct Trouble<'a> {
    why: &'a Refusal,
    /// Whether the error may be temporary, in which case the browser reloads the page automatically.
    may_pass: bool,
}

pub(crate) fn trouble(why: &Refusal) -> Answer {
    match (Trouble { why, may_pass: why.status == StatusCode::SERVICE_UNAVAILABLE }).render() {
        Ok(page) => Answer::new(HTML, page).with(why.status),
        Err(e) => Answer::new("text/plain", format!("{e}\n")).with(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

/// Returns the leader's remarks from `sys/status`, truncated to fit on a page.
fn remarks(cluster: &Cluster) -> Vec<String> {
    let mut remarks: Vec<_> =
        cluster.remarks.iter().take(REMARKS_MAX).map(|remark| short(remark, 400)).collect();
    if cluster.remarks.len() > REMARKS_MAX {
        remarks.push(format!("Run `kos status` to see {} more.", cluster.remarks.len() - REMARKS_MAX));
    }
    remarks
}

/// Returns a description and a progress bar if a rebuild is running.
fn rebuild(metrics: &Metrics) -> Option<(String, Bar)> {
    metrics.rebuild().map(|(text, done, all)| (text, Bar::new(&[("", done)], all)))
}

/// Truncates untrusted text to `max` characters, and replaces control characters so that it fits on one line.
fn short(text: &str, max: usize) -> String {
    let text = text.replace(char::is_control, " ");
    match text.char_indices().nth(max) {
        None => text,
        Some((end, _)) => format!("{}…", &text[..end]),
    }
}
