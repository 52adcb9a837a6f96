//! The process that speaks HTTP. Root's goes on as nobody, and reads by itself what everybody may; what comes with a key it hands to
//! the keeper.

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

/// Answers until the process is ended, or its keeper.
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
    // What a user's own process reads, not everybody may.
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
    // Nobody may be there to read it.
    let _ = writeln!(io::stdout(), "{address} shows {}", mount.display());

    let ended = keeper.wait();
    drop(inside);
    // Readers may hang in the mount.
    runtime.shutdown_background();
    match ended.map_err(|e| format!("cannot wait for the privileged helper process: {e}"))? {
        ended if ended.success() => Ok(()),
        ended => Err(format!("the privileged helper process exited ({ended})")),
    }
}
