//! Middleware that checks the `Host` and `Origin` headers and adds security headers to every response.
//!
//! The host check prevents DNS rebinding, in which a foreign page reaches this server through a domain name
//! that the attacker controls. Only IP addresses, `localhost` and this machine's own names are accepted.

use super::server::{HttpPeer, HttpTransport};
use axum::Extension;
use axum::extract::{Request, State};
use axum::http::header::{self, HeaderMap, HeaderName};
use axum::http::{StatusCode, uri::Authority};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::net::IpAddr;
use std::sync::Arc;

/// The headers added to every response. They restrict pages to the console's own scripts and styles, and
/// forbid framing.
const SECURITY_HEADERS: [(HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    // Do not use the stricter `no-referrer`. It would make browsers hide the origin when they submit the
    // console's forms, and the `Origin` check would reject those forms.
    (header::REFERRER_POLICY, "same-origin"),
    (header::CACHE_CONTROL, "no-store"),
];

#[derive(Debug)]
pub(super) struct RequestGuard {
    /// This machine's host names, which are accepted in a request's `Host` header.
    pub(super) host_names: Vec<String>,
    /// Whether to redirect plain HTTP requests from other machines to HTTPS. Without the redirect, other
    /// machines can read public data without TLS.
    pub(super) requires_tls: bool,
}

/// Rejects requests with a foreign host or origin, redirects to HTTPS if required, and adds the security
/// headers.
pub(super) async fn guard(
    State(guard): State<Arc<RequestGuard>>,
    Extension(peer): Extension<HttpPeer>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = match rejection_reason(request.headers(), &guard.host_names) {
        Some(why) => (StatusCode::FORBIDDEN, format!("{why}\n")).into_response(),
        None if guard.requires_tls && peer.transport == HttpTransport::Plain => {
            let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
            let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
            let https_url = format!("https://{}{path}", host.unwrap_or_default());
            (
                StatusCode::TEMPORARY_REDIRECT,
                [(header::LOCATION, https_url)],
                "Requests from other machines must use https://.\n",
            )
                .into_response()
        }
        None => next.run(request).await,
    };
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().entry(name).or_insert_with(|| header::HeaderValue::from_static(value));
    }
    response
}

/// Returns an error message if the request's `Host` or `Origin` header is not acceptable.
fn rejection_reason(headers: &HeaderMap, own: &[String]) -> Option<&'static str> {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text(header::HOST).unwrap_or_default();
    if !is_allowed_host(host, own) {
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

/// Returns whether the value of a `Host` header is an IP address or one of this machine's names.
fn is_allowed_host(host: &str, own: &[String]) -> bool {
    let Ok(host) = host.parse::<Authority>() else { return false };
    let name = host.host();
    let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    !host.as_str().contains('@')
        && (is_address
            // Accept `localhost` and its subdomains, because they always resolve to the local machine.
            || name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"))
            || own.iter().any(|own| own.eq_ignore_ascii_case(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_host_names_are_rejected() {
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
            assert!(is_allowed_host(host, &own), "{host}");
        }
        for host in
            ["", "evil.example", "localhost.evil.example:7670", "me@localhost", "node-b", "127.0.0.1.evil"]
        {
            assert!(!is_allowed_host(host, &own), "{host}");
        }
    }

    #[test]
    fn cross_origin_requests_are_rejected() {
        let refused = |origin: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, header::HeaderValue::from_static("localhost:7670"));
            if let Some(origin) = origin {
                headers.insert(header::ORIGIN, header::HeaderValue::from_static(origin));
            }
            rejection_reason(&headers, &[]).is_some()
        };
        assert!(![None, Some("http://localhost:7670")].into_iter().any(refused));
        for origin in ["null", "http://evil.example", "http://localhost:80", "localhost:7670", ""] {
            assert!(refused(Some(origin)), "{origin}");
        }
        assert!(rejection_reason(&HeaderMap::new(), &[]).is_some(), "without a Host");
    }
}
