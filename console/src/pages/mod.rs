//! Pages, each from the files that it names.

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
/// The paths and names of those that the head has.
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
    /// Without the first so many.
    Nodes(usize),
    Sched,
}

impl Page {
    pub(crate) fn answer(&self, source: &Source) -> Made {
        let html = match self {
            Self::Overview => overview::Overview::of(source)?.render(),
            Self::Storage => storage::Storage::of(source)?.render(),
            Self::Jobs(wanted) => match wanted.name.trim().parse::<u64>() {
                // Who types a number means that job.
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

/// What all pages have.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) title: String,
    /// The path of the page in the head.
    pub(crate) at: &'static str,
    /// Where kosfs is mounted.
    pub(crate) mount: String,
    pub(crate) how: Sentence,
    /// Who is logged in.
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

/// What is said in the place of a page.
#[derive(Debug, Template)]
#[template(path = "trouble.html")]
struct Trouble<'a> {
    why: &'a Refusal,
    /// It is asked for again.
    may_pass: bool,
}

pub(crate) fn trouble(why: &Refusal) -> Answer {
    match (Trouble { why, may_pass: why.status == StatusCode::SERVICE_UNAVAILABLE }).render() {
        Ok(page) => Answer::new(HTML, page).with(why.status),
        Err(e) => Answer::new("text/plain", format!("{e}\n")).with(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

/// What the leader has its users know, as far as there is room.
fn remarks(cluster: &Cluster) -> Vec<String> {
    let mut remarks: Vec<_> =
        cluster.remarks.iter().take(REMARKS_MAX).map(|remark| short(remark, 400)).collect();
    if cluster.remarks.len() > REMARKS_MAX {
        remarks.push(format!("Run `kos status` to see {} more.", cluster.remarks.len() - REMARKS_MAX));
    }
    remarks
}

/// How far one is that runs.
fn rebuild(metrics: &Metrics) -> Option<(String, Bar)> {
    metrics.rebuild().map(|(text, done, all)| (text, Bar::new(&[("", done)], all)))
}

/// The first characters of what somebody else chose, in one line.
fn short(text: &str, max: usize) -> String {
    let text = text.replace(char::is_control, " ");
    match text.char_indices().nth(max) {
        None => text,
        Some((end, _)) => format!("{}…", &text[..end]),
    }
}
