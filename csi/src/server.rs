//! The gRPC server on a Unix socket, which routes calls to the driver and limits their concurrency.

use std::convert::Infallible;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustix::fs::Mode;
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Result, Status};
use tonic_prost::ProstCodec;

use crate::authority;
use crate::calls::Driver;

/// The limits on concurrent connections and calls. Each call occupies a thread for as long as it blocks on
/// the mount.
const CONNECTIONS_MAX: usize = 256;
const CALLS_MAX: usize = 128;
/// The time limit for a gRPC call. It is shorter than the kubelet's timeout, so that the kubelet receives the
/// driver's error.
const DEADLINE: Duration = Duration::from_secs(100);
/// The size limit of a request, far above the size of any real request.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Listens on a socket that only root can connect to. Replaces a stale socket left by a previous driver.
pub(crate) fn listen(socket: &Path) -> io::Result<UnixListener> {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    socket.parent().map_or(Ok(()), fs::create_dir_all)?;
    let is_socket = fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket());
    if is_socket && UnixStream::connect(socket).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused) {
        fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

struct Server {
    driver: Driver,
    calls: Arc<Semaphore>,
}

/// Serves connections until accepting one fails.
pub(crate) async fn serve(listeners: Vec<UnixListener>, driver: Driver) -> io::Result<()> {
    let server = Arc::new(Server { driver, calls: Arc::new(Semaphore::new(CALLS_MAX)) });
    let mut tasks: tokio::task::JoinSet<_> =
        listeners.into_iter().map(|listener| accept(listener, Arc::clone(&server))).collect();
    tasks.join_next().await.map_or(Ok(()), |ended| ended?)
}

async fn accept(listener: UnixListener, server: Arc<Server>) -> io::Result<()> {
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = Arc::clone(&connections).acquire_owned().await.map_err(io::Error::other)?;
        let (stream, server) = (listener.accept().await?.0, Arc::clone(&server));
        let service = service_fn(move |request| {
            let server = Arc::clone(&server);
            async move { Ok::<_, Infallible>(route(server, request).await) }
        });
        tokio::spawn(async move {
            let (from_client, to_client) = stream.into_split();
            let (requests, to_server) = tokio::io::duplex(authority::FRAME_BYTES_MAX);
            // If the forwarding fails, the server sees the end of the connection.
            let forwarding = tokio::spawn(authority::forward(from_client, to_server));
            let stream = tokio::io::join(requests, to_client);
            let served =
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service);
            // Log only parse errors. Other connection errors are routine, because the kubelet disconnects
            // after each call and does not always do so cleanly.
            if let Some(e) = served.await.err().filter(hyper::Error::is_parse) {
                kos_types::log_line(format_args!("kos csi: invalid request on a connection: {e}"));
            }
            forwarding.abort();
            drop(permit);
        });
    }
}

async fn route(server: Arc<Server>, request: hyper::Request<Incoming>) -> hyper::Response<Body> {
    let path = request.uri().path().to_owned();
    let context = (server, request);
    match path.strip_prefix("/csi.v1.").unwrap_or(&path) {
        "/pluginregistration.Registration/GetInfo" => respond(context, Driver::registration_info).await,
        "/pluginregistration.Registration/NotifyRegistrationStatus" => {
            respond(context, Driver::registration_status).await
        }
        "Identity/GetPluginInfo" => respond(context, Driver::plugin_info).await,
        "Identity/GetPluginCapabilities" => respond(context, Driver::plugin_capabilities).await,
        "Identity/Probe" => respond(context, Driver::probe).await,
        "Controller/ControllerGetCapabilities" => respond(context, Driver::controller_capabilities).await,
        "Controller/CreateVolume" => respond(context, Driver::create).await,
        "Controller/DeleteVolume" => respond(context, Driver::delete).await,
        "Controller/ValidateVolumeCapabilities" => respond(context, Driver::validate).await,
        "Controller/ControllerExpandVolume" => respond(context, Driver::expand).await,
        "Node/NodeGetCapabilities" => respond(context, Driver::node_capabilities).await,
        "Node/NodeGetInfo" => respond(context, Driver::node_info).await,
        "Node/NodePublishVolume" => respond(context, Driver::publish).await,
        "Node/NodeUnpublishVolume" => respond(context, Driver::unpublish).await,
        "Node/NodeGetVolumeStats" => respond(context, Driver::stats).await,
        _ => {
            respond(context, |_, (): ()| {
                Err::<(), _>(Status::unimplemented("the driver does not implement this method"))
            })
            .await
        }
    }
}

async fn respond<Req, Resp>(
    (server, request): (Arc<Server>, hyper::Request<Incoming>),
    call: fn(&Driver, Req) -> Result<Resp>,
) -> hyper::Response<Body>
where
    Req: Message + Default + 'static,
    Resp: Message + 'static,
{
    let mut grpc = Grpc::new(ProstCodec::<Resp, Req>::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
    grpc.unary(BlockingCall { server, call }, request).await
}

/// A gRPC service that runs its call on a thread that may block.
struct BlockingCall<Req, Resp> {
    server: Arc<Server>,
    call: fn(&Driver, Req) -> Result<Resp>,
}

impl<Req: Send + 'static, Resp: Send + 'static> UnaryService<Req> for BlockingCall<Req, Resp> {
    type Response = Resp;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Resp>>> + Send>>;

    fn call(&mut self, request: Request<Req>) -> Self::Future {
        let (server, call) = (Arc::clone(&self.server), self.call);
        Box::pin(async move {
            let permit = Arc::clone(&server.calls).try_acquire_owned();
            let permit = permit.map_err(|_| {
                Status::unavailable(format!(
                    "{CALLS_MAX} calls are already waiting for kosfs; try again later"
                ))
            })?;
            let result = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                call(&server.driver, request.into_inner())
            });
            let result = tokio::time::timeout(DEADLINE, result).await;
            let result = result.map_err(|_| {
                Status::deadline_exceeded("the operation is still in progress; try again later")
            })?;
            result.map_err(|e| Status::internal(e.to_string()))?.map(Response::new)
        })
    }
}
