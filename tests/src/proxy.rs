//! A TCP proxy that injects network faults between a client mount and the daemon: broken connections,
//! temporary partitions, and late delivery of stale requests.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(2);

/// One proxied connection.
#[derive(Debug)]
struct ProxiedConnection {
    client: TcpStream,
    server: TcpStream,
    /// While true, data from the client is held back instead of forwarded.
    is_held: AtomicBool,
}

#[derive(Debug)]
struct ProxyState {
    to: SocketAddr,
    connections: Mutex<Vec<Arc<ProxiedConnection>>>,
    /// While true, no data is forwarded in either direction, even on new connections.
    is_down: AtomicBool,
    is_stopped: AtomicBool,
}

/// A fault-injecting TCP proxy that listens on a loopback port until dropped.
#[derive(Debug)]
pub struct Proxy {
    addr: SocketAddr,
    shared: Arc<ProxyState>,
}

impl Proxy {
    /// Starts a proxy that forwards connections to `to`.
    #[must_use]
    pub fn new(to: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("an address");
        let (is_down, ended) = (AtomicBool::new(false), AtomicBool::new(false));
        let shared = Arc::new(ProxyState { to, connections: Mutex::default(), is_down, is_stopped: ended });
        let own = Arc::clone(&shared);
        thread::spawn(move || own.accept(&listener));
        Self { addr, shared }
    }

    /// Returns the address on which the proxy listens.
    #[must_use]
    pub const fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Closes the client side of every connection. Data already in flight still reaches the server.
    pub fn cut(&self) {
        for connection in self.shared.current_connections() {
            // Ignore errors, because the connection may already be closed.
            let _closed = connection.client.shutdown(Shutdown::Both);
        }
    }

    /// Holds back client data on all existing connections until [`Self::deliver`]. New connections are
    /// unaffected.
    pub fn hold(&self) {
        self.shared
            .current_connections()
            .iter()
            .for_each(|connection| connection.is_held.store(true, Ordering::SeqCst));
    }

    /// Forwards the data that `hold` delayed, and resumes normal forwarding.
    pub fn deliver(&self) {
        self.shared
            .current_connections()
            .iter()
            .for_each(|connection| connection.is_held.store(false, Ordering::SeqCst));
    }

    /// Starts or ends a network partition. Forwarding pauses without either side seeing an error.
    pub fn set_down(&self, is_down: bool) {
        self.shared.is_down.store(is_down, Ordering::SeqCst);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        self.cut();
        // Connect once to wake the thread that is blocked in `accept`.
        drop(TcpStream::connect(self.addr));
    }
}

impl ProxyState {
    fn current_connections(&self) -> Vec<Arc<ProxiedConnection>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        while let Ok((client, _)) = listener.accept() {
            if self.is_stopped.load(Ordering::SeqCst) {
                return;
            }
            // If the server is down, drop the client's connection too.
            let Ok(server) = TcpStream::connect(self.to) else { continue };
            client.set_nodelay(true).and_then(|()| server.set_nodelay(true)).expect("sockets");
            let connection = Arc::new(ProxiedConnection { client, server, is_held: AtomicBool::new(false) });
            self.connections.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&connection));
            for up in [true, false] {
                let (own, connection) = (Arc::clone(self), Arc::clone(&connection));
                thread::spawn(move || own.pump(&connection, up));
            }
        }
    }

    /// Forwards data in one direction until the connection closes. The direction is client to server if `up`
    /// is true, and server to client otherwise.
    fn pump(&self, connection: &ProxiedConnection, up: bool) {
        let (mut from, mut to) = if up {
            (&connection.client, &connection.server)
        } else {
            (&connection.server, &connection.client)
        };
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            let waits =
                || up && connection.is_held.load(Ordering::SeqCst) || self.is_down.load(Ordering::SeqCst);
            while waits() && !self.is_stopped.load(Ordering::SeqCst) {
                thread::sleep(PAUSE);
            }
            if to.write_all(&bytes[..count]).is_err() {
                break;
            }
        }
        let _closed = to.shutdown(Shutdown::Write);
    }
}
