//! Lists and reads a repository on the Hugging Face Hub. Every download names a commit, so the pieces of a file
//! always belong to one version.

use super::hub_page::{self, Commit};
use super::object::{PAGE_BYTES_MAX, Page, escape, piece_range};
use super::response::header;
use super::transport::{SILENCE_MAX, Transport, block_on, read_document, read_piece, require_success};
use crate::error::{Error, Result};
use aws_lc_rs::digest::{SHA256, digest};
use http::StatusCode;
use kos_link::keys::Keys;
use kos_types::upstream::{Remote, RemoteObject};
use object_store::client::{HttpRequestBody, HttpResponse};
use parking_lot::Mutex;
use reqwest::Url;
use std::collections::HashMap;
use std::sync::Arc;

const REDIRECTS_MAX: usize = 10;
/// The maximum number of files whose redirect targets are cached.
const TARGETS_MAX: usize = 1024;

pub(crate) struct Hub {
    transport: Transport,
    /// The repository's URL in the hub's API. The access token is sent only to URLs with the same scheme,
    /// host and port.
    api: Url,
    /// The URL below which the repository's files are downloaded.
    files: String,
    revision: String,
    token: Option<String>,
    /// A cache of the CDN URL to which the hub has redirected each file. Requesting that URL directly avoids
    /// the hub's rate limit.
    targets: Mutex<HashMap<String, Arc<Mutex<Option<Url>>>>>,
}

impl Hub {
    pub(super) fn new(
        is_dataset: bool,
        repo: &str,
        revision: &str,
        remote: &Remote,
        keys: &Keys,
    ) -> Result<Self> {
        let endpoint = remote.endpoint.as_deref().unwrap_or("https://huggingface.co");
        let (kind, prefix) = if is_dataset { ("datasets", "datasets/") } else { ("models", "") };
        let api = Url::parse(&format!("{endpoint}/api/{kind}/{repo}"));
        Ok(Self {
            transport: Transport::new(keys)?,
            api: api.map_err(|error| Error::other(error).context(endpoint))?,
            files: format!("{endpoint}/{prefix}{repo}/resolve"),
            revision: revision.to_owned(),
            token: keys.get("HF_TOKEN").map(str::to_owned),
            targets: Mutex::default(),
        })
    }

    /// Follows redirects, and returns the final URL with its response. `range` has the form `FIRST-LAST`.
    fn get(&self, url: &str, range: Option<&str>) -> Result<(Url, HttpResponse)> {
        let mut url = self.api.join(url).map_err(Error::other)?;
        for _ in 0..=REDIRECTS_MAX {
            if self.api.scheme() == "https" && url.scheme() != "https" {
                return Err(Error::other("the hub redirects to an address without TLS"));
            }
            let mut request = http::Request::get(url.as_str()).header("accept-encoding", "identity");
            if let Some(token) = self.token.as_ref().filter(|_| url.origin() == self.api.origin()) {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            if let Some(range) = range {
                request = request.header("range", format!("bytes={range}"));
            }
            let request = request.body(HttpRequestBody::empty()).map_err(Error::other)?;
            let response = block_on(self.transport.send(request))?;
            match header(response.headers(), "location").filter(|_| response.status().is_redirection()) {
                Some(location) => url = url.join(location).map_err(Error::other)?,
                None => return Ok((url, block_on(require_success(response))?)),
            }
        }
        Err(Error::other(format_args!("the hub redirects more than {REDIRECTS_MAX} times")))
    }

    pub(super) fn commit(&self) -> Result<Commit> {
        let url = format!("{}/revision/{}?expand=sha&expand=lastModified", self.api, escape(&self.revision));
        hub_page::parse_commit(&block_on(read_document(self.get(&url, None)?.1.into_body(), PAGE_BYTES_MAX))?)
    }

    pub(super) fn page(&self, commit: &Commit, next: Option<&str>) -> Result<Page> {
        let first = format!("{}/tree/{}?recursive=true&expand=false", self.api, commit.id);
        let (url, response) = self.get(next.unwrap_or(&first), None)?;
        let (head, body) = response.into_parts();
        let mut page = hub_page::parse(&block_on(read_document(body, PAGE_BYTES_MAX))?, commit)?;
        for links in head.headers.get_all("link") {
            if let Some(next) = hub_page::next_link(links.to_str().map_err(Error::other)?) {
                page.next = Some(url.join(next).map_err(Error::other)?.into());
            }
        }
        Ok(page)
    }

    /// Requests a range from the file's cached redirect target, or else from the hub.
    fn get_range(&self, url: &str, range: &str) -> Result<HttpResponse> {
        let mut targets = self.targets.lock();
        if targets.len() >= TARGETS_MAX {
            targets.clear();
        }
        let slot = Arc::clone(targets.entry(url.to_owned()).or_default());
        drop(targets);
        // The first request for a file holds this lock until it has learned the redirect target. Concurrent
        // requests wait here, and then reuse that target.
        let mut target =
            slot.try_lock_for(SILENCE_MAX).ok_or_else(|| Error::transient("the hub is silent"))?;
        let Some(cached) = target.clone() else {
            let (found, response) = self.get(url, Some(range))?;
            *target = Some(found);
            return Ok(response);
        };
        drop(target);
        match self.get(cached.as_str(), Some(range)) {
            // The cached URL is signed, and has probably expired. Ask the hub for a new one.
            Err(error) if !error.is_transient() => {
                let (found, response) = self.get(url, Some(range))?;
                *slot.lock() = Some(found);
                Ok(response)
            }
            result => Ok(result?.1),
        }
    }

    /// Downloads up to `PIECE_BYTES` of `object`, starting at byte `off`. The data replaces the contents of
    /// `buffer`.
    pub(super) fn read(&self, object: &RemoteObject, off: u64, buffer: &mut Vec<u8>) -> Result<()> {
        let path: Vec<String> = object.path.split('/').map(escape).collect();
        let url = format!("{}/{}/{}", self.files, object.commit, path.join("/"));
        let len = piece_range(object, off).end - off;
        if len == object.size {
            read_piece(self.get(&url, None)?.1.into_body().bytes_stream(), len, buffer)?;
            let compare = |expected| hub_page::compare_checksum(expected, digest(&SHA256, buffer));
            return hub_page::checksum(object).map_or(Ok(()), compare);
        }
        let range = format!("{off}-{}", off + len - 1);
        let response = self.get_range(&url, &range)?;
        let expected = format!("bytes {range}/{}", object.size);
        let actual = header(response.headers(), "content-range").unwrap_or("the whole file");
        if response.status() != StatusCode::PARTIAL_CONTENT || actual != expected {
            return Err(Error::other(format_args!("the server sent {actual} instead of {expected}")));
        }
        read_piece(response.into_body().bytes_stream(), len, buffer)
    }
}
