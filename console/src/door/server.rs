//! Connections: how many, for how long, and which of them are encrypted.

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

/// Browsers keep some open each.
const CONNECTIONS_MAX: usize = 256;
/// For a whole request to come; so long a silent connection stays.
pub(super) const REQUEST_LIMIT: Duration = Duration::from_secs(30);
/// A connection is for so long, and then for what is under way.
pub(super) const CONNECTION_LIMIT: Duration = Duration::from_secs(600);
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// The first byte of TLS, which begins no request.
const HANDSHAKE: u8 = 0x16;

/// Where a request comes from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Peer {
    pub(super) addr: SocketAddr,
    pub(super) way: Way,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    Loopback,
    Tls,
    /// Others may read along.
    Plain,
}

/// Answers until the process is ended.
pub(super) async fn serve(listener: TcpListener, tls: Option<TlsAcceptor>, router: Router) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(place) = Arc::clone(&connections).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, addr)) => {
                let (tls, router) = (tls.clone(), router.clone());
                tokio::spawn(async move {
                    greet(stream, addr, tls, router).await;
                    drop(place);
                });
            }
            Err(e) => {
                // As where there are too many open files: some close soon.
                kos_types::log_line(format_args!("kos serve: cannot accept a connection: {e}"));
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// One port takes both: who types an address without `https://` is told so.
async fn greet(stream: TcpStream, addr: SocketAddr, tls: Option<TlsAcceptor>, router: Router) {
    let mut first = [0];
    // How it ends is the other side's affair.
    let Ok(Ok(1)) = timeout(REQUEST_LIMIT, stream.peek(&mut first)).await else { return };
    let Ok(()) = stream.set_nodelay(true) else { return };
    match tls.filter(|_| first == [HANDSHAKE]) {
        Some(tls) => {
            let Ok(Ok(stream)) = timeout(REQUEST_LIMIT, tls.accept(stream)).await else { return };
            converse(stream, Peer { addr, way: Way::Tls }, router).await;
        }
        None => {
            let way = if addr.ip().to_canonical().is_loopback() { Way::Loopback } else { Way::Plain };
            converse(stream, Peer { addr, way }, router).await;
        }
    }
}

async fn converse(stream: impl AsyncRead + AsyncWrite + Unpin, peer: Peer, router: Router) {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_LIMIT)
        .max_buf_size(REQUEST_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.layer(Extension(peer))));
    let mut connection = pin!(connection);
    if timeout(CONNECTION_LIMIT, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = timeout(REQUEST_LIMIT, connection).await;
    }
}
