//! Runs the TLS handshake with rustls. The negotiated keys go to [`crate::transport::tls_stream`], which encrypts and
//! decrypts all later records itself.

use std::io::{self, ErrorKind, Write};
use std::net::TcpStream;
use std::ops::Deref;
use std::time::Instant;

use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::kernel::KernelConnection;
use rustls::pki_types::CertificateDer;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{ConnectionState, EncodeTlsData, UnbufferedConnectionCommon, UnbufferedStatus};
use rustls::{ConnectionTrafficSecrets, Error, ExtractedSecrets};

use crate::transport::frame;
use crate::transport::tls_records::{CIPHERTEXT_BYTES_MAX, HEADER_BYTES, record_len, tls_io_error};

/// The result of a completed TLS handshake.
pub(crate) struct HandshakeResult {
    /// The peer's certificate chain, if it presented one.
    pub(crate) peer: Option<Vec<CertificateDer<'static>>>,
    /// The negotiated ALPN protocol.
    pub(crate) protocol: Vec<u8>,
    pub(crate) secrets: ExtractedSecrets,
    pub(crate) keys: KeySchedule,
}

/// Derives new traffic secrets for TLS key updates.
pub(crate) enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

impl KeySchedule {
    /// Derives the next traffic secrets for sending.
    pub(crate) fn next_send_secrets(&mut self) -> Result<ConnectionTrafficSecrets, Error> {
        let next = match self {
            Self::Client(keys) => keys.update_tx_secret(),
            Self::Server(keys) => keys.update_tx_secret(),
        };
        next.map(|(_, secrets)| secrets)
    }

    /// Derives the next traffic secrets for receiving.
    pub(crate) fn next_receive_secrets(&mut self) -> Result<ConnectionTrafficSecrets, Error> {
        let next = match self {
            Self::Client(keys) => keys.update_rx_secret(),
            Self::Server(keys) => keys.update_rx_secret(),
        };
        next.map(|(_, secrets)| secrets)
    }
}

/// A rustls client or server connection whose handshake is in progress.
pub(crate) trait Handshaker: Deref<Target = UnbufferedConnectionCommon<Self::Data>> + Sized {
    type Data;

    /// Advances the handshake with the records received so far.
    fn step<'a, 'b>(&'a mut self, received: &'b mut [u8]) -> UnbufferedStatus<'a, 'b, Self::Data>;

    fn finish(self) -> Result<(ExtractedSecrets, KeySchedule), Error>;
}

impl Handshaker for UnbufferedClientConnection {
    type Data = ClientConnectionData;

    fn step<'a, 'b>(&'a mut self, received: &'b mut [u8]) -> UnbufferedStatus<'a, 'b, Self::Data> {
        self.process_tls_records(received)
    }

    fn finish(self) -> Result<(ExtractedSecrets, KeySchedule), Error> {
        self.dangerous_into_kernel_connection().map(|(secrets, keys)| (secrets, KeySchedule::Client(keys)))
    }
}

impl Handshaker for UnbufferedServerConnection {
    type Data = ServerConnectionData;

    fn step<'a, 'b>(&'a mut self, received: &'b mut [u8]) -> UnbufferedStatus<'a, 'b, Self::Data> {
        self.process_tls_records(received)
    }

    fn finish(self) -> Result<(ExtractedSecrets, KeySchedule), Error> {
        self.dangerous_into_kernel_connection().map(|(secrets, keys)| (secrets, KeySchedule::Server(keys)))
    }
}

/// Performs the TLS handshake. Fails if the deadline passes first.
pub(crate) fn handshake(
    mut socket: &TcpStream,
    mut connection: impl Handshaker,
    until: Instant,
) -> io::Result<HandshakeResult> {
    let (mut received, mut outgoing) = (Vec::new(), Vec::new());
    loop {
        let UnbufferedStatus { discard, state } = connection.step(&mut received);
        let waits = match state {
            Ok(ConnectionState::EncodeTlsData(data)) => encode(data, &mut outgoing).map(|()| false)?,
            Ok(ConnectionState::TransmitTlsData(data)) => {
                socket.write_all(&outgoing)?;
                outgoing.clear();
                data.done();
                false
            }
            Ok(ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_)) => true,
            Ok(_) => return Err(ErrorKind::UnexpectedEof.into()),
            Err(e) => {
                send_alert(socket, &mut connection, &mut received[discard..]);
                return Err(tls_io_error(e));
            }
        };
        received.drain(..discard);
        if waits && !connection.is_handshaking() {
            break;
        }
        if waits {
            read_record(socket, &mut received, until)?;
        }
        if Instant::now() > until {
            return Err(io::Error::new(ErrorKind::TimedOut, "TLS: the handshake timed out"));
        }
    }
    let peer = connection.peer_certificates().map(<[_]>::to_vec);
    let protocol = connection.alpn_protocol().unwrap_or_default().to_vec();
    let (secrets, keys) = connection.finish().map_err(tls_io_error)?;
    Ok(HandshakeResult { peer, protocol, secrets, keys })
}

/// Tries to send the TLS alert that tells the peer why the handshake failed.
fn send_alert(mut socket: &TcpStream, connection: &mut impl Handshaker, received: &mut [u8]) {
    let mut outgoing = Vec::new();
    // The alert may be queued behind other handshake records, so encode all pending records.
    while connection.wants_write()
        && let Ok(ConnectionState::EncodeTlsData(data)) = connection.step(received).state
        && encode(data, &mut outgoing).is_ok()
    {}
    drop(socket.write_all(&outgoing));
}

fn encode<Data>(mut data: EncodeTlsData<'_, Data>, outgoing: &mut Vec<u8>) -> io::Result<()> {
    let at = outgoing.len();
    outgoing.resize(at + HEADER_BYTES + CIPHERTEXT_BYTES_MAX, 0);
    let len = data.encode(&mut outgoing[at..]).map_err(io::Error::other)?;
    outgoing.truncate(at + len);
    Ok(())
}

/// Reads exactly one TLS record. Reading further could consume application data. That data must stay in the
/// socket, because rustls handles only the handshake.
fn read_record(socket: &TcpStream, received: &mut Vec<u8>, until: Instant) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    frame::read_exact_until(socket, &mut header, until)?;
    received.extend_from_slice(&header);
    let at = received.len();
    received.resize(at + record_len(header)?, 0);
    frame::read_exact_until(socket, &mut received[at..], until)
}
