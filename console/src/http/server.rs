//! Accepts HTTP and HTTPS connections, and limits their number and lifetime.

use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The maximum number of open connections. Each browser holds several.
const CONNECTIONS_MAX: usize = 256;
/// The time limit for receiving a request. It is also the idle timeout of a connection.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum age of a connection. An older connection is closed, but a request in progress first gets a
/// grace period to finish.
pub(super) const CONNECTION_LIFETIME: Duration = Duration::from_secs(600);
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// The first byte of a TLS handshake. No HTTP request starts with this byte.
const TLS_HANDSHAKE: u8 = 0x16;

/// The client's address and the kind of connection that it uses.
#[derive(Debug, Clone, Copy)]
pub(super) struct HttpPeer {
    pub(super) addr: SocketAddr,
    pub(super) transport: HttpTransport,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpTransport {
    Loopback,
    Tls,
    /// An unencrypted connection from another machine, which is open to eavesdropping.
    Plain,
}

/// Accepts and serves connections until the process exits.
pub(super) async fn serve(listener: TcpListener, tls: Option<TlsAcceptor>, router: Router) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, addr)) => {
                let (tls, router) = (tls.clone(), router.clone());
                tokio::spawn(async move {
                    serve_connection(stream, addr, tls, router).await;
                    drop(permit);
                });
            }
            Err(e) => {
                // Retry after a pause. Errors such as "too many open files" go away when other connections
                // close.
                kos_types::log_line(format_args!("kos serve: cannot accept a connection: {e}"));
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Detects whether the client uses TLS, and serves the connection. One port accepts both protocols, so that a
/// user who omits `https://` gets a useful response.
async fn serve_connection(stream: TcpStream, addr: SocketAddr, tls: Option<TlsAcceptor>, router: Router) {
    let mut first = [0];
    // Connection errors affect only the client, so they are ignored.
    let Ok(Ok(1)) = timeout(REQUEST_TIMEOUT, stream.peek(&mut first)).await else { return };
    let Ok(()) = stream.set_nodelay(true) else { return };
    match tls.filter(|_| first == [TLS_HANDSHAKE]) {
        Some(tls) => {
            let Ok(Ok(stream)) = timeout(REQUEST_TIMEOUT, tls.accept(stream)).await else { return };
            serve_http(stream, HttpPeer { addr, transport: HttpTransport::Tls }, router).await;
        }
        None => {
            let transport = if addr.ip().to_canonical().is_loopback() {
                HttpTransport::Loopback
            } else {
                HttpTransport::Plain
            };
            serve_http(stream, HttpPeer { addr, transport }, router).await;
        }
    }
}

async fn serve_http(stream: impl AsyncRead + AsyncWrite + Unpin, peer: HttpPeer, router: Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .max_buf_size(REQUEST_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.layer(Extension(peer))));
    let mut connection = pin!(connection);
    if timeout(CONNECTION_LIFETIME, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = timeout(REQUEST_TIMEOUT, connection).await;
    }
}
