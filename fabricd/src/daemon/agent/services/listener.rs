//! A port whose connections have a thread each, up to a bound.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use rustix::net::{
    AddressFamily, Shutdown, SocketFlags, SocketType, bind, listen, shutdown, socket_with, sockopt,
};

/// Connections of listeners that count together; more are closed at once. Each has a thread, two descriptors and its buffers.
const CONNECTIONS_MAX: usize = 1000;
const BACKLOG: i32 = 1024;
/// After one could not be taken.
const PAUSE: Duration = Duration::from_millis(50);

/// It listens until it is dropped; its connections go on.
pub(super) struct Listener {
    socket: Arc<TcpListener>,
    port: u16,
}

/// One of the connections that count together.
struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn new(count: &Arc<AtomicUsize>) -> Option<Self> {
        let counted = Self(Arc::clone(count));
        (count.fetch_add(1, Ordering::Relaxed) < CONNECTIONS_MAX).then_some(counted)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Listener {
    pub(super) fn open(
        at: SocketAddr,
        count: &Arc<AtomicUsize>,
        serve: impl Fn(&TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let family = if at.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        if at.is_ipv6() {
            sockopt::set_ipv6_v6only(&socket, false)?;
        }
        // All agents of a machine listen at an address; the kernel lets no other user join them.
        if at.port() != 0 {
            sockopt::set_socket_reuseaddr(&socket, true)?;
            sockopt::set_socket_reuseport(&socket, true)?;
        }
        bind(&socket, &at)?;
        listen(&socket, BACKLOG)?;
        let socket = Arc::new(TcpListener::from(socket));
        let listener = Self { port: socket.local_addr()?.port(), socket: Arc::clone(&socket) };
        let (count, serve) = (Arc::clone(count), Arc::new(serve));
        let accept = move || {
            loop {
                let taken = socket.accept().and_then(|(stream, _)| {
                    let Some(counted) = Counted::new(&count) else { return Ok(()) };
                    let serve = Arc::clone(&serve);
                    thread::Builder::new()
                        .name("service".into())
                        .spawn(move || one(&stream, counted, &*serve))
                        .map(drop)
                });
                match taken {
                    Ok(()) => {}
                    // It was dropped.
                    Err(e) if e.kind() == io::ErrorKind::InvalidInput => return,
                    // For want of descriptors or threads, which come back.
                    Err(_) => thread::sleep(PAUSE),
                }
            }
        };
        thread::Builder::new().name("accept".into()).spawn(accept)?;
        Ok(listener)
    }

    pub(super) const fn port(&self) -> u16 {
        self.port
    }
}

/// One that fails is reset, so that the other end takes no part of an answer for the whole.
fn one(stream: &TcpStream, _counted: Counted, serve: &impl Fn(&TcpStream) -> io::Result<()>) {
    if serve(stream).is_err() {
        // It may be gone.
        let _ = sockopt::set_socket_linger(stream, Some(Duration::ZERO));
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // This wakes its thread; it fails for no socket that listens.
        let _ = shutdown(&*self.socket, Shutdown::Both);
    }
}
