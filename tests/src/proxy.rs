//! A TCP proxy that injects network faults between a mount and its server: broken connections, temporary
//! partitions, and late delivery of stale requests.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(2);

/// One proxied connection.
#[derive(Debug)]
struct Way {
    client: TcpStream,
    server: TcpStream,
    /// While true, data from the client is held back instead of forwarded.
    holds: AtomicBool,
}

#[derive(Debug)]
struct Shared {
    to: SocketAddr,
    ways: Mutex<Vec<Arc<Way>>>,
    /// While true, no data is forwarded in either direction, even on new connections.
    is_down: AtomicBool,
    ended: AtomicBool,
}

/// A fault-injecting TCP proxy that listens on a loopback port until dropped.
#[derive(Debug)]
pub struct Proxy {
    addr: SocketAddr,
    shared: Arc<Shared>,
}

impl Proxy {
    /// Starts a proxy that forwards connections to `to`.
    #[must_use]
    pub fn new(to: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let addr = listener.local_addr().expect("an address");
        let (is_down, ended) = (AtomicBool::new(false), AtomicBool::new(false));
        let shared = Arc::new(Shared { to, ways: Mutex::default(), is_down, ended });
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
        for way in self.shared.present() {
            // The connection may already be closed.
            let _closed = way.client.shutdown(Shutdown::Both);
        }
    }

    /// Holds back client data on all existing connections until [`Self::deliver`]. New connections are
    /// unaffected.
    pub fn hold(&self) {
        self.shared.present().iter().for_each(|way| way.holds.store(true, Ordering::SeqCst));
    }

    /// Forwards the data that `hold` delayed, and resumes normal forwarding.
    pub fn deliver(&self) {
        self.shared.present().iter().for_each(|way| way.holds.store(false, Ordering::SeqCst));
    }

    /// Starts or ends a network partition. Forwarding pauses without either side seeing an error.
    pub fn set_down(&self, is_down: bool) {
        self.shared.is_down.store(is_down, Ordering::SeqCst);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::SeqCst);
        self.cut();
        // Connect once to wake the thread that is blocked in `accept`.
        drop(TcpStream::connect(self.addr));
    }
}

impl Shared {
    fn present(&self) -> Vec<Arc<Way>> {
        self.ways.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        while let Ok((client, _)) = listener.accept() {
            if self.ended.load(Ordering::SeqCst) {
                return;
            }
            // If the server is down, drop the client's connection too.
            let Ok(server) = TcpStream::connect(self.to) else { continue };
            client.set_nodelay(true).and_then(|()| server.set_nodelay(true)).expect("sockets");
            let way = Arc::new(Way { client, server, holds: AtomicBool::new(false) });
            self.ways.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&way));
            for up in [true, false] {
                let (own, way) = (Arc::clone(self), Arc::clone(&way));
                thread::spawn(move || own.pump(&way, up));
            }
        }
    }

    /// Forwards one direction of a connection until it closes: client to server if `up`, otherwise the
    /// reverse.
    fn pump(&self, way: &Way, up: bool) {
        let (mut from, mut to) = if up { (&way.client, &way.server) } else { (&way.server, &way.client) };
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut bytes) {
            let waits = || up && way.holds.load(Ordering::SeqCst) || self.is_down.load(Ordering::SeqCst);
            while waits() && !self.ended.load(Ordering::SeqCst) {
                thread::sleep(PAUSE);
            }
            if to.write_all(&bytes[..count]).is_err() {
                break;
            }
        }
        let _closed = to.shutdown(Shutdown::Write);
    }
}
