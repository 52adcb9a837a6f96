//! Extracts the caller's key from an HTTP request and dispatches the request. All blocking work runs in a
//! bounded thread pool, so a stalled mount blocks only that pool and not the HTTP server.

use super::server::{Peer, Way};
use crate::answer::{Answer, Made, Refusal};
use crate::ask::Ask;
use crate::keeper::{BROWSER_SECONDS, Line, Request};
use crate::keys::Kind;
use crate::source::Source;
use axum::extract::FromRequestParts;
use axum::http::header::{
    AUTHORIZATION, CONTENT_TYPE, COOKIE, HOST, LOCATION, ORIGIN, SET_COOKIE, WWW_AUTHENTICATE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The maximum number of requests that are handled concurrently.
pub(super) const READERS_MAX: usize = 16;
/// The maximum number of open event streams. The limit leaves connections free for other requests.
const STREAMS_MAX: usize = 64;
/// The time limit for handling a request, including the wait for a free thread.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// The state that all HTTP handlers share.
#[derive(Debug, Clone)]
pub(super) struct App {
    /// Reads the mount for anonymous requests. `None` if an ordinary user runs the node, in which case a
    /// login is required.
    everybody: Option<Arc<Source>>,
    keeper: Arc<Line>,
    readers: Arc<Semaphore>,
    pub(super) streams: Arc<Semaphore>,
}

impl App {
    pub(super) fn new(everybody: Option<Source>, keeper: Line) -> Self {
        let [readers, streams] = [READERS_MAX, STREAMS_MAX].map(|most| Arc::new(Semaphore::new(most)));
        Self { everybody: everybody.map(Arc::new), keeper: Arc::new(keeper), readers, streams }
    }

    async fn by_reader(&self, make: impl FnOnce() -> Made + Send + 'static) -> Made {
        let made = async {
            let turn = Arc::clone(&self.readers).acquire_owned().await.map_err(io::Error::other)?;
            let reader = tokio::task::spawn_blocking(move || {
                let made = make();
                drop(turn);
                made
            });
            reader.await.map_err(io::Error::from)?
        };
        let late =
            format!("The request timed out after {ANSWER_LIMIT:?}. A requested change may still take effect");
        timeout(ANSWER_LIMIT, made).await.map_err(|_late| io::Error::new(ErrorKind::TimedOut, late))?
    }

    async fn by_keeper(&self, request: Request) -> Made {
        let keeper = Arc::clone(&self.keeper);
        self.by_reader(move || Ok(keeper.ask(&request)?)).await
    }

    async fn for_everybody(&self, ask: Ask) -> Made {
        let own = || Refusal::unknown("This node runs without root, so its console requires a login.");
        let source = self.everybody.clone().ok_or_else(own)?;
        self.by_reader(move || ask.answer(&source)).await
    }

    /// Asks the privileged helper to create a user's home directory. Returns an error message, or an empty
    /// string on success.
    pub(super) async fn make_home(&self, uid: u32, gid: u32) -> String {
        match self.by_keeper(Request::Home { uid, gid }).await {
            Ok(answer) => String::from_utf8_lossy(&answer.body).into_owned(),
            Err(why) => why.text,
        }
    }
}

/// The sender of an HTTP request, with the login key or API token that it presented, if any.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    pub(super) app: App,
    peer: Peer,
    /// The name of the login cookie. It includes the port, because browsers share cookies between all ports
    /// of a host.
    cookie: String,
    key: Option<(Kind, String)>,
    /// Whether the request has an `Origin` header. The `guard` middleware has already rejected foreign
    /// origins.
    has_origin: bool,
}

impl FromRequestParts<App> for Caller {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, StatusCode> {
        let peer = *parts.extensions.get::<Peer>().ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
        let host = parts.headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let port = host.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()).unwrap_or_default();
        let cookie = format!("{}kos-{port}", if peer.way == Way::Tls { "__Host-" } else { "" });
        let (key, has_origin) = (key_in(&parts.headers, &cookie), parts.headers.contains_key(ORIGIN));
        Ok(Self { app: app.clone(), peer, cookie, key, has_origin })
    }
}

fn key_in(headers: &HeaderMap, cookie: &str) -> Option<(Kind, String)> {
    // Ignore authorization schemes other than `Bearer`: they are meant for a reverse proxy in front of this
    // server.
    let said = headers.get(AUTHORIZATION).and_then(|said| said.to_str().ok()?.split_once(' '));
    if let Some((_, token)) = said.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) {
        return Some((Kind::Token, token.trim().to_owned()));
    }
    let jars = headers.get_all(COOKIE).into_iter().filter_map(|jar| jar.to_str().ok());
    let mut pairs = jars.flat_map(|jar| jar.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| *name == cookie).map(|(_, key)| (Kind::Browser, key.to_owned()))
}

impl Caller {
    pub(super) fn with_login(self, key: String) -> Self {
        Self { key: Some((Kind::Login, key)), ..self }
    }

    pub(super) async fn ask(&self, ask: Ask) -> Response {
        self.respond(self.answer(ask).await)
    }

    pub(super) async fn answer(&self, ask: Ask) -> Answer {
        self.made(ask.clone()).await.unwrap_or_else(|why| ask.refused(&why))
    }

    async fn made(&self, ask: Ask) -> Made {
        let Some((kind, key)) = self.key.clone() else { return self.app.for_everybody(ask).await };
        if self.peer.way == Way::Plain {
            return Err(Refusal::new(
                StatusCode::FORBIDDEN,
                "Logins and tokens from other machines are accepted only over https://.",
            ));
        }
        let only_reads = matches!(ask, Ask::Page(_) | Ask::Data(_) | Ask::Audit);
        if kind == Kind::Browser && !only_reads && !self.has_origin {
            return Err(Refusal::new(
                StatusCode::FORBIDDEN,
                "The request has no Origin header. A browser login can make changes only from the console's own pages.",
            ));
        }
        let from = self.peer.addr.ip().to_canonical().to_string();
        let answer = self.app.by_keeper(Request::Ask { key, kind, from, ask: ask.clone() }).await?;
        if kind == Kind::Browser && only_reads && answer.status == StatusCode::UNAUTHORIZED {
            // The login has expired or was revoked. Serve the request anonymously and delete the cookie.
            let answer = self.app.for_everybody(ask.clone()).await.unwrap_or_else(|why| ask.refused(&why));
            return Ok(Answer { key: Some(String::new()), ..answer });
        }
        Ok(answer)
    }

    pub(super) fn respond(&self, answer: Answer) -> Response {
        let mut response = Response::builder().status(answer.status).header(CONTENT_TYPE, answer.kind);
        if let Some(location) = answer.location {
            response = response.header(LOCATION, location);
        }
        if answer.status == StatusCode::UNAUTHORIZED {
            response = response.header(WWW_AUTHENTICATE, "Bearer");
        }
        if let Some(key) = answer.key {
            let (name, age) = (&self.cookie, if key.is_empty() { 0 } else { BROWSER_SECONDS });
            let secure = if self.peer.way == Way::Tls { "; Secure" } else { "" };
            let cookie = format!("{name}={key}; Max-Age={age}; Path=/; HttpOnly; SameSite=Strict{secure}");
            response = response.header(SET_COOKIE, cookie);
        }
        let failed =
            |e: axum::http::Error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{e}\n")).into_response();
        response.body(answer.body.into()).unwrap_or_else(failed)
    }
}
