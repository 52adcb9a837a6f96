//! Opens TCP connections that another thread can abort.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kos_types::lock;
use socket2::{Domain, SockRef, Socket, Type};

/// Opens TCP connections and tracks their sockets. Each new connection removes the closed sockets from the list, so
/// the list is never longer than the largest number of simultaneous connections.
#[derive(Default)]
pub(crate) struct Dialer(Mutex<Vec<Weak<TcpStream>>>);

impl Dialer {
    pub(crate) fn connect(&self, addr: SocketAddr, timeout: Duration) -> io::Result<Arc<TcpStream>> {
        let socket = Arc::new(TcpStream::from(Socket::new(Domain::for_address(addr), Type::STREAM, None)?));
        {
            let mut sockets = lock(&self.0);
            sockets.retain(|socket| socket.strong_count() > 0);
            sockets.push(Arc::downgrade(&socket));
        }
        SockRef::from(&*socket).connect_timeout(&addr.into(), timeout)?;
        Ok(socket)
    }

    /// Shuts down every connection. A thread that is connecting, sending or receiving fails immediately.
    pub(crate) fn abort_all(&self) {
        for socket in lock(&self.0).iter().filter_map(Weak::upgrade) {
            // The call fails only for a socket that is not connected, on which no thread is blocked.
            drop(socket.shutdown(Shutdown::Both));
        }
    }
}
