//! A TLS connection that threads can share like a socket: writes can proceed while another thread is blocked
//! in a read.

use std::fmt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::lock;
use rustix::io::Errno;
use rustix::net::sockopt::{
    set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl, set_tcp_user_timeout,
};
use rustls::ClientConfig;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;

use crate::roster::Roster;
use crate::tls::ServerConfig;
use crate::tls_greeting::{Greeted, Greeting, Keys, greet};
use crate::tls_records::{Opened, Opener, PLAIN_BYTES_MAX, Sealer, broken};

/// The amount of data that is encrypted for one socket write, chosen to fit in the CPU cache.
const WRITE_BYTES: usize = 8 * PLAIN_BYTES_MAX;
/// The idle time after which TCP keepalive probes start. They then repeat every second.
const QUIET: Duration = Duration::from_secs(5);
/// The TCP user timeout: the connection fails if the peer acknowledges nothing for this long.
const SILENT: Duration = Duration::from_secs(10);

/// A TLS connection whose handshake is complete.
pub(crate) struct TlsStream {
    /// Shared with the allowlist, which shuts the socket down if the peer is revoked.
    socket: Arc<TcpStream>,
    peer: Option<Vec<CertificateDer<'static>>>,
    protocol: Vec<u8>,
    keys: Mutex<Keys>,
    /// The receive state, locked for the duration of each read.
    incoming: Mutex<Opener>,
    /// The send state, locked for the duration of each write so that records are sent in sequence order.
    outgoing: Mutex<Sealer>,
    /// True if the peer has requested a key update that has not been sent yet.
    owes_update: AtomicBool,
}

impl fmt::Debug for TlsStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsStream").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// Converts ETIMEDOUT to a connection reset. The kernel has given up on the connection, so callers must not
/// mistake the error for a slow response.
fn lost(e: io::Error) -> io::Error {
    if e.raw_os_error() == Some(Errno::TIMEDOUT.raw_os_error()) {
        return io::Error::new(ErrorKind::ConnectionReset, "the other machine does not answer");
    }
    e
}

impl TlsStream {
    /// Performs the client side of the handshake. `limit` is the timeout for the handshake, and for each
    /// later read and write.
    pub(crate) fn connect(
        socket: TcpStream,
        config: &Arc<ClientConfig>,
        name: ServerName<'static>,
        limit: Duration,
    ) -> io::Result<Self> {
        let mut config = ClientConfig::clone(config);
        config.enable_secret_extraction = true;
        let own = UnbufferedClientConnection::new(config.into(), name).map_err(broken)?;
        Self::open(socket, own, limit)
    }

    /// Performs the server side of the handshake. A peer that the allowlist refuses gets a revocation alert
    /// and is disconnected.
    pub(crate) fn accept(socket: TcpStream, config: &Arc<ServerConfig>, limit: Duration) -> io::Result<Self> {
        let own = UnbufferedServerConnection::new(config.current()).map_err(broken)?;
        let stream = Self::open(socket, own, limit)?;
        if stream.peer.is_none() || stream.is_known(&config.roster, true) {
            return Ok(stream);
        }
        let mut outgoing = lock(&stream.outgoing);
        outgoing.refuse()?;
        (&*stream.socket).write_all(&outgoing.sealed)?;
        stream.socket.shutdown(Shutdown::Both)?;
        Err(ErrorKind::UnexpectedEof.into())
    }

    /// Checks the peer against the allowlist, which also closes this connection if the peer is revoked later.
    /// `calls` is true if the peer initiated the connection.
    pub(crate) fn is_known(&self, roster: &Arc<Roster>, calls: bool) -> bool {
        roster.meet(self.peer.as_deref().unwrap_or_default(), &self.socket, calls)
    }

    fn open(socket: TcpStream, own: impl Greeting, limit: Duration) -> io::Result<Self> {
        socket.set_read_timeout(Some(limit))?;
        socket.set_write_timeout(Some(limit))?;
        socket.set_nodelay(true)?;
        set_socket_keepalive(&socket, true)?;
        set_tcp_keepidle(&socket, QUIET)?;
        set_tcp_keepintvl(&socket, Duration::from_secs(1))?;
        set_tcp_keepcnt(&socket, 5)?;
        set_tcp_user_timeout(&socket, SILENT.as_millis() as u32)?;
        let Greeted { peer, protocol, secrets, keys } = greet(&socket, own, Instant::now() + limit)?;
        let incoming = Mutex::new(Opener::new(secrets.rx)?);
        let outgoing = Mutex::new(Sealer::new(secrets.tx)?);
        let (socket, keys, owes_update) = (Arc::new(socket), Mutex::new(keys), AtomicBool::new(false));
        Ok(Self { socket, peer, protocol, keys, incoming, outgoing, owes_update })
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns the peer's certificate chain, if it presented one.
    pub(crate) fn peer(&self) -> Option<Vec<CertificateDer<'static>>> {
        self.peer.clone()
    }

    /// Returns the negotiated ALPN protocol.
    pub(crate) fn protocol(&self) -> Vec<u8> {
        self.protocol.clone()
    }

    /// Shuts the socket down if `result` is an error, because the record stream cannot continue after a
    /// failure.
    fn close<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|_| drop(self.socket.shutdown(Shutdown::Both)))
    }

    /// Decrypts the next buffered record. Returns the number of bytes written to `out`, or `None` if no
    /// complete record is buffered.
    fn open_next(&self, incoming: &mut Opener, out: &mut [u8]) -> io::Result<Option<usize>> {
        match incoming.open(out)? {
            Some(Opened::Data(count)) => return Ok(Some(count)),
            Some(Opened::KeyUpdate { asks }) => {
                incoming.renew(lock(&self.keys).next_to_open().map_err(broken)?)?;
                self.owes_update.fetch_or(asks, Ordering::Relaxed);
            }
            // The peer sent close_notify, so make further reads return end-of-file.
            Some(Opened::End) => drop(self.socket.shutdown(Shutdown::Read)),
            None => return Ok(None),
        }
        Ok(Some(0))
    }

    /// Encrypts and sends a prefix of `parts`, and returns the length of that prefix.
    fn say(&self, outgoing: &mut Sealer, mut parts: &mut [IoSlice<'_>]) -> io::Result<usize> {
        outgoing.sealed.clear();
        if self.owes_update.swap(false, Ordering::Relaxed) || outgoing.is_worn() {
            outgoing.renew(lock(&self.keys).next_to_seal().map_err(broken)?)?;
        }
        let mut count = 0;
        while count < WRITE_BYTES && !parts.is_empty() {
            count += outgoing.seal_next(&mut parts)?;
        }
        self.send(&outgoing.sealed).map_err(lost)?;
        Ok(count)
    }

    /// Writes all of `bytes` within one write timeout. `write_all` would not do, because a write that times
    /// out after partial progress succeeds, and the next write restarts the timeout.
    fn send(&self, mut bytes: &[u8]) -> io::Result<()> {
        let began = Instant::now();
        loop {
            match (&*self.socket).write(bytes) {
                Ok(sent) if sent == bytes.len() => return Ok(()),
                Ok(sent) => bytes = &bytes[sent..],
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
            // Allow some slack, because the kernel measures the timeout in ticks and may return early.
            if self.socket.write_timeout()?.is_some_and(|limit| began.elapsed() >= limit - limit / 16) {
                return Err(ErrorKind::WouldBlock.into());
            }
        }
    }
}

impl Read for &TlsStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut incoming = lock(&self.incoming);
        let mut count = incoming.take(out);
        while count < out.len() {
            match self.close(self.open_next(&mut incoming, &mut out[count..]))? {
                Some(more) => count += more + incoming.take(&mut out[count + more..]),
                None if count > 0 || incoming.hear(&self.socket).map_err(lost)? == 0 => break,
                None => {}
            }
        }
        Ok(count)
    }
}

impl Write for &TlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        // Close the connection after an error, because a partial record may have been sent.
        self.close(self.say(&mut lock(&self.outgoing), &mut parts.to_vec()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::TcpListener;
    use std::thread;

    use rustls::{ClientConnection, StreamOwned};

    use super::*;
    use crate::authority::Authority;
    use crate::tls::{Identity, name_of};
    use kos_types::NodeId;

    /// Issues TLS credentials for nodes 1 and 2 of a test cluster.
    fn identities() -> [Identity; 2] {
        let dir = tempfile::tempdir().expect("a directory");
        [1, 2].map(|node| {
            let state = dir.path().join(node.to_string());
            let authority = Authority::of(&dir.path().join("1")).expect("an authority");
            authority.admit(NodeId(node), &state).expect("signs");
            Identity::of(&state).expect("an identity")
        })
    }

    /// Returns both ends of a loopback TLS connection. `connect` creates the client end.
    fn pair_by<T>(
        connect: impl FnOnce(TcpStream, Arc<ClientConfig>, ServerName<'static>) -> T,
    ) -> (T, TlsStream) {
        let [a, b] = identities();
        let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
        let addr = listener.local_addr().expect("an address");
        thread::scope(|scope| {
            let accepted = scope.spawn(|| {
                let (socket, _) = listener.accept().expect("accepts");
                let config = b.server(&[b"test"]).expect("a config");
                TlsStream::accept(socket, &config, SILENT).expect("handshake")
            });
            let socket = TcpStream::connect(addr).expect("connects");
            let (config, name) = (a.client(b"test").expect("a config"), name_of(NodeId(2)).expect("a name"));
            (connect(socket, config, name), accepted.join().expect("a thread"))
        })
    }

    /// Returns a loopback connection with a `TlsStream` at both ends.
    pub(crate) fn pair() -> (TlsStream, TlsStream) {
        pair_by(|socket, config, name| TlsStream::connect(socket, &config, name, SILENT).expect("handshake"))
    }

    #[test]
    fn nodes_that_leave_the_records_to_rustls_understand_it() {
        let (mut other, own) = pair_by(|mut socket, config, name| {
            let mut tls = ClientConnection::new(config, name).expect("a connection");
            tls.complete_io(&mut socket).expect("handshake");
            StreamOwned::new(tls, socket)
        });
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut heard = vec![0; 1 << 20];
                while (&mut &own).read_exact(&mut heard).is_ok() {
                    (&mut &own).write_all(&heard).expect("answers");
                }
            });
            for byte in 1..4 {
                let (said, mut heard) = (vec![byte; 1 << 20], vec![0; 1 << 20]);
                other.write_all(&said).expect("writes");
                // Update the peer's key, which also requests a key update from the `TlsStream`.
                other.conn.refresh_traffic_keys().expect("updates");
                other.read_exact(&mut heard).expect("reads");
                assert!(heard == said);
            }
            other.conn.send_close_notify();
            other.flush().expect("sends close_notify");
        });
    }

    #[test]
    fn both_ends_speak_at_once() {
        const LEN: usize = 3 << 20;
        let (a, b) = pair();
        thread::scope(|scope| {
            for (number, end) in [&a, &b].into_iter().enumerate() {
                let say = |byte: usize| vec![byte as u8; LEN];
                scope.spawn(move || (&mut &*end).write_all(&say(number)).expect("writes"));
                scope.spawn(move || {
                    let mut heard = vec![9; LEN];
                    (&mut &*end).read_exact(&mut heard).expect("reads");
                    assert!(heard == say(1 - number));
                });
            }
        });
        drop(a);
        assert_eq!((&b).read(&mut [0]).expect("the end"), 0);
    }
}
