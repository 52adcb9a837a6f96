//! The console's unprivileged HTTP server.
//!
//! If root starts the server, it binds its sockets, starts the privileged helper and switches to the user
//! `nobody` before it accepts a connection. It answers anonymous requests itself, so they see only
//! world-readable files. It forwards requests that carry a login key or API token to the helper.
//!
//! `listen`, `tls` and `server` handle connections, `guard` checks headers, `routes` and `programs` define
//! the URLs, and `app` dispatches requests. `beacon` lets local programs find the server.

mod app;
pub(crate) mod beacon;
mod guard;
mod listen;
mod programs;
mod routes;
mod server;
mod tls;

use crate::keeper::Line;
use crate::rights::{self, NOBODY};
use crate::source::Source;
use app::App;
use rustix::process::geteuid;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Serves HTTP until this process is killed or the privileged helper exits.
pub(crate) fn run(
    mount: PathBuf,
    web: Option<&str>,
    state: Option<&Path>,
    beacons: &[String],
) -> Result<(), String> {
    if state.is_some() {
        rustix::process::setsid().map_err(|e| format!("cannot detach from the terminal: {e}"))?;
    }
    let (listener, own) = listen::listen(web)?;
    let addr = listener.local_addr().map_err(|e| format!("cannot listen: {e}"))?;
    let is_local = addr.ip().to_canonical().is_loopback();
    let tls = (!is_local).then(|| tls::acceptor(state, &own, addr.ip())).transpose()?;
    let address = listen::address(addr, &own, tls.is_some());
    let beacons: Vec<_> = beacons.iter().map(|name| beacon::bind(name)).collect::<Result<_, _>>()?;
    let (line, mut keeper) =
        Line::start(&mount, state).map_err(|e| format!("cannot start the privileged helper process: {e}"))?;
    // Allow anonymous requests only if the server will run as `nobody`. Under an ordinary account they would
    // expose that user's private files.
    let everybody = [0, NOBODY].contains(&geteuid().as_raw()).then(|| Source::new(mount.clone(), None));
    rights::give_up().map_err(|e| format!("cannot drop root privileges: {e}"))?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(app::READERS_MAX)
        .enable_all()
        .build()
        .map_err(|e| format!("cannot start the server threads: {e}"))?;
    let inside = runtime.enter();
    let app = App::new(everybody, line);
    for beacon in beacons {
        runtime.spawn(beacon::serve(beacon::taken(beacon)?, address.clone(), app.clone()));
    }
    let listener = listener.set_nonblocking(true).and_then(|()| tokio::net::TcpListener::from_std(listener));
    let guard = guard::Guard { own, insists_on_tls: state.is_some() };
    let router = routes::router(app, Arc::new(guard));
    runtime.spawn(server::serve(listener.map_err(|e| format!("cannot listen: {e}"))?, tls, router));
    // Ignore write errors, because standard output may have no reader.
    let _ = writeln!(io::stdout(), "{address} shows {}", mount.display());

    let ended = keeper.wait();
    drop(inside);
    // Do not wait for the blocking threads, which may be stuck on a stalled mount.
    runtime.shutdown_background();
    match ended.map_err(|e| format!("cannot wait for the privileged helper process: {e}"))? {
        ended if ended.success() => Ok(()),
        ended => Err(format!("the privileged helper process exited ({ended})")),
    }
}
