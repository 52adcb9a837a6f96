//! The console's unprivileged HTTP server.
//!
//! When started by root, the server first binds its sockets and starts the privileged helper process. It then
//! switches to the user `nobody`, before it accepts any connection. The server answers anonymous requests
//! itself, so they see only world-readable files. If a request carries a login key or API token, the server
//! forwards it to the helper.
//!
//! The submodules are:
//!
//! - `listen`, `tls` and `server` handle connections.
//! - `guard` checks headers.
//! - `routes` and `api_routes` define the URLs.
//! - `app` dispatches requests.
//! - `discovery` lets local programs find the server.

mod api_routes;
mod app;
pub(crate) mod discovery;
mod guard;
mod listen;
mod params;
mod routes;
mod server;
mod tls;

use crate::credentials::{self, NOBODY};
use crate::helper::HelperClient;
use crate::job_history::JobHistory;
use crate::source::MountAccess;
use app::AppState;
use rustix::process::geteuid;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Serves HTTP until this process is killed or the privileged helper exits.
pub(crate) fn run(
    mount: PathBuf,
    web: Option<&str>,
    state: Option<&Path>,
    discovery_sockets: &[String],
) -> Result<(), String> {
    if state.is_some() {
        rustix::process::setsid().map_err(|e| format!("cannot detach from the terminal: {e}"))?;
    }
    let (listener, host_names) = listen::listen(web)?;
    let addr = listener.local_addr().map_err(|e| format!("cannot listen: {e}"))?;
    let is_local = addr.ip().to_canonical().is_loopback();
    let tls = (!is_local).then(|| tls::acceptor(state, &host_names, addr.ip())).transpose()?;
    let address = listen::url(addr, &host_names, tls.is_some());
    let discovery_sockets: Vec<_> =
        discovery_sockets.iter().map(|name| discovery::bind(name)).collect::<Result<_, _>>()?;
    let (helper_client, mut helper_process) = HelperClient::start(&mount, state)
        .map_err(|e| format!("cannot start the privileged helper process: {e}"))?;
    // Allow anonymous requests only if the server will run as `nobody`. Under an ordinary account they would
    // expose that user's private files.
    let anonymous = [0, NOBODY].contains(&geteuid().as_raw()).then(|| MountAccess::new(mount.clone(), None));
    credentials::drop_privileges().map_err(|e| format!("cannot drop root privileges: {e}"))?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(app::READERS_MAX)
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the server threads: {e}"))?;
    let runtime_guard = runtime.enter();
    let history = JobHistory::spawn(MountAccess::new(mount.clone(), None))
        .map_err(|e| format!("cannot start a thread: {e}"))?;
    let app = AppState::new(anonymous, helper_client, history);
    for socket in discovery_sockets {
        runtime.spawn(discovery::serve(discovery::into_async(socket)?, address.clone(), app.clone()));
    }
    let listener = listener.set_nonblocking(true).and_then(|()| tokio::net::TcpListener::from_std(listener));
    let guard = guard::RequestGuard { host_names, requires_tls: state.is_some() };
    let router = routes::router(app, Arc::new(guard));
    runtime.spawn(server::serve(listener.map_err(|e| format!("cannot listen: {e}"))?, tls, router));
    // Ignore write errors, because standard output may have no reader.
    let _ = writeln!(io::stdout(), "{address} shows {}", mount.display());

    let status = helper_process.wait();
    drop(runtime_guard);
    // Do not wait for the blocking threads, which may be stuck on a stalled mount.
    runtime.shutdown_background();
    match status.map_err(|e| format!("cannot wait for the privileged helper process: {e}"))? {
        status if status.success() => Ok(()),
        status => Err(format!("the privileged helper process exited ({status})")),
    }
}
