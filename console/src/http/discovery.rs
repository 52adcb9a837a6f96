//! The discovery socket, through which local programs find the console.
//!
//! It is an abstract Unix socket, so it disappears when the console exits. Its peer credentials tell a client
//! which user runs the console. A client sends one line:
//!
//! - An empty line asks for the console's URL.
//! - `home` asks the console to create the calling user's home directory on the mount.

use super::app::AppState;
use kos_types::log_line;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

const HOME: &[u8] = b"home\n";
/// The time limit for receiving the request line, and for sending the response line.
const LINE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client waits for the console to create the user's home directory. It is longer than the
/// console's own timeout for that request.
const HOME_TIMEOUT: Duration = Duration::from_secs(15);
const CALLERS_MAX: usize = 32;
const RESPONSE_BYTES_MAX: u64 = 1024;

/// Binds an abstract Unix socket with the given name. If the name is in use, appends an unpredictable suffix.
/// The fallback is needed because any local user can take any abstract name.
pub(super) fn bind(name: &str) -> Result<UnixListener, String> {
    let bind =
        |name: &str| SocketAddr::from_abstract_name(name).and_then(|addr| UnixListener::bind_addr(&addr));
    match bind(name) {
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => {
            bind(&format!("{name}-{:08x}", RandomState::new().hash_one(0) as u32))
        }
        bound => bound,
    }
    .map_err(|e| format!("cannot listen on @{name}: {e}"))
}

/// Registers the listener with the current Tokio runtime.
pub(super) fn into_async(listener: UnixListener) -> Result<tokio::net::UnixListener, String> {
    let registered =
        listener.set_nonblocking(true).and_then(|()| tokio::net::UnixListener::from_std(listener));
    registered.map_err(|e| format!("cannot listen on the discovery socket: {e}"))
}

pub(super) async fn serve(listener: tokio::net::UnixListener, address: String, app: AppState) {
    let callers = Arc::new(Semaphore::new(CALLERS_MAX));
    while let Ok(permit) = Arc::clone(&callers).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let (address, app) = (address.clone(), app.clone());
                tokio::spawn(async move {
                    // Connection errors affect only the client, so they are ignored.
                    let _ = serve_connection(&stream, address, &app).await;
                    drop(permit);
                });
            }
            Err(e) => {
                log_line(format_args!("kos serve: cannot accept a connection: {e}"));
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Serves one request on the discovery socket. The request and the response are one short line each, so a
/// single read and a single write suffice.
async fn serve_connection(
    stream: &tokio::net::UnixStream,
    address: String,
    app: &AppState,
) -> io::Result<()> {
    let mut line = [0; HOME.len()];
    let read = stream.async_io(Interest::READABLE, || Ok(rustix::io::read(stream, &mut line)?));
    let length = timeout(LINE_TIMEOUT, read).await??;
    let response = if &line[..length] == HOME {
        let caller = stream.peer_cred()?;
        app.make_home(caller.uid(), caller.gid()).await
    } else {
        address
    };
    let response = response + "\n";
    let write = stream.async_io(Interest::WRITABLE, || Ok(rustix::io::write(stream, response.as_bytes())?));
    timeout(LINE_TIMEOUT, write).await?.map(drop)
}

/// Asks the console that listens on the abstract socket `name` to create the calling user's home directory.
pub(crate) fn request_home(name: &str) -> io::Result<()> {
    let none = |_| {
        io::Error::other(
            "your home directory does not exist yet; to create it, start the console with `sudo kos up` and try again, or submit a job",
        )
    };
    let mut stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(name)?).map_err(none)?;
    stream.set_read_timeout(Some(HOME_TIMEOUT))?;
    stream.write_all(HOME)?;
    let mut response = String::new();
    BufReader::new(stream.take(RESPONSE_BYTES_MAX)).read_line(&mut response)?;
    if response == "\n" {
        Ok(())
    } else {
        Err(io::Error::other(response.trim_end().replace(char::is_control, "?")))
    }
}
