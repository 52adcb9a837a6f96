//! A TLS connection that threads can share like a socket: writes can proceed while another thread is blocked
//! in a read.

use std::fmt;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use kos_types::lock;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{
    set_socket_keepalive, set_tcp_keepcnt, set_tcp_keepidle, set_tcp_keepintvl, set_tcp_user_timeout,
};
use rustix::net::{SendAncillaryBuffer, SendFlags, sendmsg};
use rustls::ClientConfig;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::UnbufferedServerConnection;

use crate::auth::allowlist::Allowlist;
use crate::auth::tls::ServerConfig;
use crate::transport::rdma::RdmaStream;
use crate::transport::tls_handshake::{HandshakeResult, Handshaker, KeySchedule, handshake};
use crate::transport::tls_records::{
    DecryptedRecord, PLAIN_BYTES_MAX, RecordDecryptor, RecordEncryptor, tls_io_error,
};

/// The amount of data that is encrypted for one socket write, chosen to fit in the CPU cache.
const WRITE_BYTES: usize = 16 * PLAIN_BYTES_MAX;
/// The idle time after which TCP keepalive probes start. They then repeat every second.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(5);
/// The TCP user timeout: the connection fails if the peer acknowledges nothing for this long.
const USER_TIMEOUT: Duration = Duration::from_secs(10);

/// A TLS connection whose handshake is complete.
pub(crate) struct TlsStream {
    /// The TCP socket. The `Allowlist` and the `Dialer` also have references to it, in order to shut it down.
    socket: Arc<TcpStream>,
    /// Carries the records in place of the socket, once both ends have switched to it.
    rdma: OnceLock<Box<Mutex<RdmaStream>>>,
    peer: Option<Vec<CertificateDer<'static>>>,
    protocol: Vec<u8>,
    keys: Mutex<KeySchedule>,
    /// The receive state, locked for the duration of each read.
    incoming: Mutex<RecordDecryptor>,
    /// The send state, locked for the duration of each write so that records are sent in sequence order.
    outgoing: Mutex<RecordEncryptor>,
    /// True if the peer has asked this side to switch to a new sending key, and this side has not done so
    /// yet.
    key_update_requested: AtomicBool,
}

impl fmt::Debug for TlsStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsStream").field("socket", &self.socket).finish_non_exhaustive()
    }
}

/// Converts ETIMEDOUT to a connection reset. The kernel has given up on the connection, so callers must not
/// mistake the error for a slow response.
fn timeout_as_reset(e: io::Error) -> io::Error {
    if e.raw_os_error() == Some(Errno::TIMEDOUT.raw_os_error()) {
        return io::Error::new(ErrorKind::ConnectionReset, "the other machine does not answer");
    }
    e
}

impl TlsStream {
    /// Performs the client side of the handshake. `timeout` is the timeout for the handshake, and for each
    /// later read and write.
    pub(crate) fn connect(
        socket: impl Into<Arc<TcpStream>>,
        config: &Arc<ClientConfig>,
        name: ServerName<'static>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let mut config = ClientConfig::clone(config);
        config.enable_secret_extraction = true;
        let own = UnbufferedClientConnection::new(config.into(), name).map_err(tls_io_error)?;
        Self::open(socket.into(), own, timeout)
    }

    /// Performs the server side of the handshake. A peer that the allowlist refuses gets a revocation alert
    /// and is disconnected.
    pub(crate) fn accept(
        socket: TcpStream,
        config: &Arc<ServerConfig>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let own = UnbufferedServerConnection::new(config.current()).map_err(tls_io_error)?;
        let stream = Self::open(socket.into(), own, timeout)?;
        if stream.peer.is_none() || stream.is_allowed(&config.allowlist, true) {
            return Ok(stream);
        }
        let mut outgoing = lock(&stream.outgoing);
        outgoing.alert_revoked()?;
        (&*stream.socket).write_all(&outgoing.ciphertext)?;
        stream.socket.shutdown(Shutdown::Both)?;
        Err(ErrorKind::UnexpectedEof.into())
    }

    /// Returns true if the allowlist permits this peer. Also registers the connection with the allowlist, so
    /// that it is closed if the peer's access is revoked later. Pass true for `is_inbound` if the peer
    /// initiated the connection.
    pub(crate) fn is_allowed(&self, allowlist: &Arc<Allowlist>, is_inbound: bool) -> bool {
        allowlist.authorize(self.peer.as_deref().unwrap_or_default(), &self.socket, is_inbound)
    }

    fn open(socket: Arc<TcpStream>, own: impl Handshaker, timeout: Duration) -> io::Result<Self> {
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        socket.set_nodelay(true)?;
        set_socket_keepalive(&socket, true)?;
        set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
        set_tcp_keepintvl(&socket, Duration::from_secs(1))?;
        set_tcp_keepcnt(&socket, 5)?;
        set_tcp_user_timeout(&socket, USER_TIMEOUT.as_millis() as u32)?;
        let HandshakeResult { peer, protocol, secrets, keys } =
            handshake(&socket, own, Instant::now() + timeout)?;
        let incoming = Mutex::new(RecordDecryptor::new(secrets.rx)?);
        let outgoing = Mutex::new(RecordEncryptor::new(secrets.tx)?);
        let (keys, owes_update) = (Mutex::new(keys), AtomicBool::new(false));
        Ok(Self {
            socket,
            rdma: OnceLock::new(),
            peer,
            protocol,
            keys,
            incoming,
            outgoing,
            key_update_requested: owes_update,
        })
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Moves all later records over RDMA. No record may be in transit. From now on, a blocked read holds up writes.
    pub(crate) fn switch_to(&self, rdma: RdmaStream) -> io::Result<()> {
        self.rdma.set(Box::new(Mutex::new(rdma))).map_err(|_| ErrorKind::AlreadyExists.into())
    }

    pub(crate) fn uses_rdma(&self) -> bool {
        self.rdma.get().is_some()
    }

    /// Returns true if more records arrive, or the connection ends, within the given time. A signal can end the wait early.
    pub(crate) fn await_records(&self, time: Duration) -> bool {
        let Some(rdma) = self.rdma.get() else {
            return poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], time.try_into().ok().as_ref())
                .is_ok_and(|ready| ready > 0);
        };
        match lock(rdma).await_data(&self.socket, Some(time)) {
            Err(e) if e.kind() == ErrorKind::WouldBlock => false,
            // After an error, the following read fails on the closed connection.
            result => {
                drop(self.close_on_error(result));
                true
            }
        }
    }

    fn read_records(&self, out: &mut [u8]) -> io::Result<usize> {
        match self.rdma.get() {
            Some(rdma) => lock(rdma).read(&self.socket, out),
            None => (&*self.socket).read(out),
        }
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
    fn close_on_error<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|_| drop(self.socket.shutdown(Shutdown::Both)))
    }

    /// Acts on a decrypted record, and returns the number of data bytes that it delivered.
    fn handle_record(&self, incoming: &mut RecordDecryptor, record: DecryptedRecord) -> io::Result<usize> {
        match record {
            DecryptedRecord::Data(count) => return Ok(count),
            DecryptedRecord::KeyUpdate { update_requested } => {
                let next = lock(&self.keys).next_receive_secrets().map_err(tls_io_error);
                self.close_on_error(next.and_then(|next| incoming.update_key(next)))?;
                self.key_update_requested.fetch_or(update_requested, Ordering::Relaxed);
            }
            // The peer sent close_notify, so make further reads return end-of-file.
            DecryptedRecord::CloseNotify => drop(self.socket.shutdown(Shutdown::Read)),
        }
        Ok(0)
    }

    /// Reads from the socket once. Returns the number of bytes that are already decrypted in `out`, or `None` at
    /// the end of the stream.
    fn receive(&self, incoming: &mut RecordDecryptor, out: &mut [u8]) -> io::Result<Option<usize>> {
        let Some(space) = incoming.space_in(out) else {
            return Ok((incoming.read_from(|space| self.read_records(space))? > 0).then_some(0));
        };
        let received = self.read_records(space)?;
        let (count, control) = self.close_on_error(incoming.decrypt_in_place(out, received))?;
        control.map(|record| self.handle_record(incoming, record)).transpose()?;
        Ok((received > 0).then_some(count))
    }

    /// Whether the peer's last record contains data that has not been read yet.
    pub(crate) fn has_plaintext(&self) -> bool {
        lock(&self.incoming).has_plaintext()
    }

    /// Empties the send queue, and switches to the next key if that is due.
    fn begin_write(&self, outgoing: &mut RecordEncryptor) -> io::Result<()> {
        outgoing.ciphertext.clear();
        if self.key_update_requested.swap(false, Ordering::Relaxed) || outgoing.needs_key_update() {
            outgoing.update_key(lock(&self.keys).next_send_secrets().map_err(tls_io_error)?)?;
        }
        Ok(())
    }

    /// Sends a short `head` and then all of `data`, or fails at the deadline. To save a copy, this encrypts `data`
    /// in place, which destroys its contents.
    pub(crate) fn send_in_place(
        &self,
        mut head: &[u8],
        mut data: &mut [u8],
        until: Instant,
    ) -> io::Result<()> {
        let mut outgoing = lock(&self.outgoing);
        while !(head.is_empty() && data.is_empty()) {
            if Instant::now() > until {
                return self.close_on_error(Err(ErrorKind::TimedOut.into()));
            }
            let sent = self.close_on_error(self.send_some_in_place(&mut outgoing, head, data))?;
            (head, data) = (&[], &mut data[sent..]);
        }
        Ok(())
    }

    /// Sends `head` and the start of `data` in one write. Returns the number of bytes sent from `data`.
    fn send_some_in_place(
        &self,
        outgoing: &mut RecordEncryptor,
        head: &[u8],
        data: &mut [u8],
    ) -> io::Result<usize> {
        self.begin_write(outgoing)?;
        outgoing.encrypt_all(head)?;
        let (mut positions, mut count) = (Vec::new(), 0);
        while count < WRITE_BYTES && data.len() - count > PLAIN_BYTES_MAX {
            positions.push(outgoing.encrypt_in_place(&mut data[count..])?);
            count += PLAIN_BYTES_MAX;
        }
        if data.len() - count <= PLAIN_BYTES_MAX {
            outgoing.encrypt_all(&data[count..])?;
            count = data.len();
        }
        let (mut parts, mut queued) = (Vec::with_capacity(2 * positions.len() + 1), 0);
        for (position, record) in positions.into_iter().zip(data.chunks(PLAIN_BYTES_MAX)) {
            parts.extend([&outgoing.ciphertext[queued..position], record].map(IoSlice::new));
            queued = position;
        }
        parts.push(IoSlice::new(&outgoing.ciphertext[queued..]));
        self.send(&mut parts).map(|()| count).map_err(timeout_as_reset)
    }

    /// Encrypts and sends data from the start of the input buffers. Returns the number of input bytes sent,
    /// which may be less than the total.
    fn encrypt_and_send(
        &self,
        outgoing: &mut RecordEncryptor,
        mut parts: &mut [IoSlice<'_>],
    ) -> io::Result<usize> {
        self.begin_write(outgoing)?;
        let mut count = 0;
        while count < WRITE_BYTES && !parts.is_empty() {
            count += outgoing.encrypt_next(&mut parts)?;
        }
        self.send(&mut [IoSlice::new(&outgoing.ciphertext)]).map_err(timeout_as_reset)?;
        Ok(count)
    }

    /// Writes all of `parts`, and applies the socket's write timeout to the whole operation. The standard
    /// `write_all` could take much longer, because each partial write restarts the timeout.
    fn send(&self, mut parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        if let Some(rdma) = self.rdma.get() {
            return lock(rdma).write_all(&self.socket, parts);
        }
        let began = Instant::now();
        loop {
            match sendmsg(&self.socket, parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL) {
                Ok(sent) => IoSlice::advance_slices(&mut parts, sent),
                Err(Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
            if parts.is_empty() {
                return Ok(());
            }
            // Allow some slack, because the kernel measures the timeout in ticks and may return early.
            if self.socket.write_timeout()?.is_some_and(|timeout| began.elapsed() >= timeout - timeout / 16) {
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
            if let Some(record) = self.close_on_error(incoming.decrypt_next(&mut out[count..]))? {
                count += self.handle_record(&mut incoming, record)?;
                count += incoming.take(&mut out[count..]);
            } else if count == 0
                && let Some(decrypted) = self.receive(&mut incoming, out).map_err(timeout_as_reset)?
            {
                count = decrypted;
            } else {
                break;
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
        self.close_on_error(self.encrypt_and_send(&mut lock(&self.outgoing), &mut parts.to_vec()))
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
    use crate::auth::authority::CertificateAuthority;
    use crate::auth::certificate::name_of;
    use crate::auth::identity::Identity;
    use kos_types::NodeId;

    /// Issues TLS credentials for nodes 1 and 2 of a test cluster.
    fn identities() -> [Identity; 2] {
        let dir = tempfile::tempdir().expect("a directory");
        [1, 2].map(|node| {
            let state = dir.path().join(node.to_string());
            let authority =
                CertificateAuthority::open_or_create(&dir.path().join("1")).expect("an authority");
            authority.issue_credentials(NodeId(node), &state).expect("signs");
            Identity::load(&state).expect("an identity")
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
                let config = b.server_config(&[b"test"]).expect("a config");
                TlsStream::accept(socket, &config, USER_TIMEOUT).expect("handshake")
            });
            let socket = TcpStream::connect(addr).expect("connects");
            let (config, name) = (
                a.client_config(b"test", Box::new(|_, _| false)).expect("a config"),
                name_of(NodeId(2)).expect("a name"),
            );
            (connect(socket, config, name), accepted.join().expect("a thread"))
        })
    }

    /// Returns a loopback connection with a `TlsStream` at both ends.
    pub(crate) fn pair() -> (TlsStream, TlsStream) {
        pair_by(|socket, config, name| {
            TlsStream::connect(socket, &config, name, USER_TIMEOUT).expect("handshake")
        })
    }

    #[test]
    fn record_layer_interoperates_with_rustls() {
        let (mut other, own) = pair_by(|mut socket, config, name| {
            let mut tls = ClientConnection::new(config, name).expect("a connection");
            tls.complete_io(&mut socket).expect("handshake");
            StreamOwned::new(tls, socket)
        });
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut received = vec![0; 1 << 20];
                while (&mut &own).read_exact(&mut received).is_ok() {
                    (&mut &own).write_all(&received).expect("answers");
                }
            });
            for byte in 1..4 {
                let (sent, mut received) = (vec![byte; 1 << 20], vec![0; 1 << 20]);
                other.write_all(&sent).expect("writes");
                // Make the peer switch to a new key. The peer also asks the `TlsStream` under test to do the
                // same.
                other.conn.refresh_traffic_keys().expect("updates");
                other.read_exact(&mut received).expect("reads");
                assert!(received == sent);
            }
            other.conn.send_close_notify();
            other.flush().expect("sends close_notify");
        });
    }

    #[test]
    fn rustls_reads_what_is_encrypted_in_place() {
        let (mut other, own) = pair_by(|mut socket, config, name| {
            let mut tls = ClientConnection::new(config, name).expect("a connection");
            tls.complete_io(&mut socket).expect("handshake");
            StreamOwned::new(tls, socket)
        });
        let mut sent = vec![0; 3 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut sent);
        let record = PLAIN_BYTES_MAX;
        for (head, len) in
            [(9, 0), (0, 1), (9, record), (9, record + 1), (record + 1, 2 * record), (9, 2 << 20)]
        {
            let (mut data, mut received) = (sent[head..head + len].to_vec(), vec![0; head + len]);
            thread::scope(|scope| {
                scope.spawn(|| other.read_exact(&mut received).expect("reads"));
                own.send_in_place(&sent[..head], &mut data, Instant::now() + Duration::from_mins(1))
                    .expect("sends");
            });
            assert!(received == sent[..head + len], "{head} + {len} bytes");
        }
    }

    #[test]
    fn altered_record_is_rejected_whatever_the_size_of_the_read() {
        for len in [10, 1 << 20] {
            let (a, b) = pair();
            let mut outgoing = lock(&a.outgoing);
            outgoing.encrypt_all(&[7; 1000]).expect("encrypts");
            outgoing.ciphertext[500] ^= 1;
            a.socket().write_all(&outgoing.ciphertext).expect("sends");
            assert_eq!((&b).read(&mut vec![0; len]).map_err(|e| e.kind()), Err(ErrorKind::InvalidData));
        }
    }

    #[test]
    fn both_ends_can_write_concurrently() {
        const LEN: usize = 3 << 20;
        let (a, b) = pair();
        thread::scope(|scope| {
            for (number, end) in [&a, &b].into_iter().enumerate() {
                let payload = |byte: usize| vec![byte as u8; LEN];
                scope.spawn(move || (&mut &*end).write_all(&payload(number)).expect("writes"));
                scope.spawn(move || {
                    let mut received = vec![9; LEN];
                    (&mut &*end).read_exact(&mut received).expect("reads");
                    assert!(received == payload(1 - number));
                });
            }
        });
        drop(a);
        assert_eq!((&b).read(&mut [0]).expect("the end"), 0);
    }
}
