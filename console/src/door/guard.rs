//! Who may ask, and what browsers are told beside each answer.
//!
//! A page of somebody else can have a browser ask this server, by a name of its own that leads here. So only names that nobody else
//! can give out are answered.

use super::server::{Peer, Way};
use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{self, HeaderMap, HeaderName};
use axum::http::{StatusCode, uri::Authority};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::net::IpAddr;
use std::sync::Arc;

/// Told beside everything: pages have no scripts, styles or frames but their own.
const TOLD: [(HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    // With none at all, browsers would not tell the origin of our own forms.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

#[derive(Debug)]
pub(super) struct Guard {
    /// This machine's names.
    pub(super) own: Vec<String>,
    /// Else other machines may read without it what everybody may.
    pub(super) insists_on_tls: bool,
}

/// Answers those who may ask.
pub(super) async fn guard(
    State(guard): State<Arc<Guard>>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let mut answer = match refusal(request.headers(), &guard.own) {
        Some(why) => (StatusCode::FORBIDDEN, format!("{why}\n")).into_response(),
        None if guard.insists_on_tls && peer.way == Way::Plain => {
            let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
            let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
            let there = format!("https://{}{path}", host.unwrap_or_default());
            (
                StatusCode::TEMPORARY_REDIRECT,
                [(header::LOCATION, there)],
                "Requests from other machines must use https://.\n",
            )
                .into_response()
        }
        None => next.run(request).await,
    };
    for (name, value) in TOLD {
        answer.headers_mut().entry(name).or_insert_with(|| header::HeaderValue::from_static(value));
    }
    answer
}

/// Why a request is not answered.
fn refusal(headers: &HeaderMap, own: &[String]) -> Option<&'static str> {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text(header::HOST).unwrap_or_default();
    if !is_own(host, own) {
        return Some(
            "Unknown host name. Use the console's IP address, localhost, the machine's host name, or the name \
             given with --web NAME.",
        );
    }
    let is_foreign = |origin: &str| {
        let from = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
        !from.is_some_and(|from| from.eq_ignore_ascii_case(host))
    };
    text(header::ORIGIN).is_some_and(is_foreign).then_some("Cross-origin requests are not allowed.")
}

/// Whether a `Host` is an address, or one of this machine's names.
fn is_own(host: &str, own: &[String]) -> bool {
    let Ok(host) = host.parse::<Authority>() else { return false };
    let name = host.host();
    let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    !host.as_str().contains('@')
        && (is_address
            // Those below it, too, lead to no other machine.
            || name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"))
            || own.iter().any(|own| own.eq_ignore_ascii_case(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_nobody_else_gives_out_are_answered() {
        let own = ["node-a".to_owned()];
        for host in [
            "127.0.0.1:7670",
            "localhost",
            "LocalHost:1",
            "[::1]:7670",
            "10.0.0.1",
            "Node-A:80",
            "a1.localhost:1",
        ] {
            assert!(is_own(host, &own), "{host}");
        }
        for host in
            ["", "evil.example", "localhost.evil.example:7670", "me@localhost", "node-b", "127.0.0.1.evil"]
        {
            assert!(!is_own(host, &own), "{host}");
        }
    }

    #[test]
    fn pages_of_others_get_nothing() {
        let refused = |origin: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, header::HeaderValue::from_static("localhost:7670"));
            if let Some(origin) = origin {
                headers.insert(header::ORIGIN, header::HeaderValue::from_static(origin));
            }
            refusal(&headers, &[]).is_some()
        };
        assert!(![None, Some("http://localhost:7670")].into_iter().any(refused));
        for origin in ["null", "http://evil.example", "http://localhost:80", "localhost:7670", ""] {
            assert!(refused(Some(origin)), "{origin}");
        }
        assert!(refusal(&HeaderMap::new(), &[]).is_some(), "without a Host");
    }
}
