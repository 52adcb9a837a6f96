//! Runs the TLS handshake with rustls. The negotiated keys go to [`crate::tls_stream`], which encrypts and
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

use crate::frame;
use crate::tls_records::{HEADER_BYTES, SEALED_BYTES_MAX, broken, len_of};

/// The result of a completed TLS handshake.
pub(crate) struct Greeted {
    /// The peer's certificate chain, if it presented one.
    pub(crate) peer: Option<Vec<CertificateDer<'static>>>,
    /// The negotiated ALPN protocol.
    pub(crate) protocol: Vec<u8>,
    pub(crate) secrets: ExtractedSecrets,
    pub(crate) keys: Keys,
}

/// Derives new traffic secrets for TLS key updates.
pub(crate) enum Keys {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

impl Keys {
    /// Derives the next traffic secrets for sending.
    pub(crate) fn next_to_seal(&mut self) -> Result<ConnectionTrafficSecrets, Error> {
        let next = match self {
            Self::Client(keys) => keys.update_tx_secret(),
            Self::Server(keys) => keys.update_tx_secret(),
        };
        next.map(|(_, secrets)| secrets)
    }

    /// Derives the next traffic secrets for receiving.
    pub(crate) fn next_to_open(&mut self) -> Result<ConnectionTrafficSecrets, Error> {
        let next = match self {
            Self::Client(keys) => keys.update_rx_secret(),
            Self::Server(keys) => keys.update_rx_secret(),
        };
        next.map(|(_, secrets)| secrets)
    }
}

/// A rustls client or server connection whose handshake is in progress.
pub(crate) trait Greeting: Deref<Target = UnbufferedConnectionCommon<Self::Data>> + Sized {
    type Data;

    /// Advances the handshake with the records received so far.
    fn step<'a, 'b>(&'a mut self, heard: &'b mut [u8]) -> UnbufferedStatus<'a, 'b, Self::Data>;

    fn finish(self) -> Result<(ExtractedSecrets, Keys), Error>;
}

impl Greeting for UnbufferedClientConnection {
    type Data = ClientConnectionData;

    fn step<'a, 'b>(&'a mut self, heard: &'b mut [u8]) -> UnbufferedStatus<'a, 'b, Self::Data> {
        self.process_tls_records(heard)
    }

    fn finish(self) -> Result<(ExtractedSecrets, Keys), Error> {
        self.dangerous_into_kernel_connection().map(|(secrets, keys)| (secrets, Keys::Client(keys)))
    }
}

impl Greeting for UnbufferedServerConnection {
    type Data = ServerConnectionData;

    fn step<'a, 'b>(&'a mut self, heard: &'b mut [u8]) -> UnbufferedStatus<'a, 'b, Self::Data> {
        self.process_tls_records(heard)
    }

    fn finish(self) -> Result<(ExtractedSecrets, Keys), Error> {
        self.dangerous_into_kernel_connection().map(|(secrets, keys)| (secrets, Keys::Server(keys)))
    }
}

/// Performs the TLS handshake, failing after the deadline `until`.
pub(crate) fn greet(mut socket: &TcpStream, mut own: impl Greeting, until: Instant) -> io::Result<Greeted> {
    let (mut heard, mut said) = (Vec::new(), Vec::new());
    loop {
        let UnbufferedStatus { discard, state } = own.step(&mut heard);
        let waits = match state {
            Ok(ConnectionState::EncodeTlsData(data)) => encode(data, &mut said).map(|()| false)?,
            Ok(ConnectionState::TransmitTlsData(data)) => {
                socket.write_all(&said)?;
                said.clear();
                data.done();
                false
            }
            Ok(ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_)) => true,
            Ok(_) => return Err(ErrorKind::UnexpectedEof.into()),
            Err(e) => {
                refuse(socket, &mut own, &mut heard[discard..]);
                return Err(broken(e));
            }
        };
        heard.drain(..discard);
        if waits && !own.is_handshaking() {
            break;
        }
        if waits {
            hear(socket, &mut heard, until)?;
        }
        if Instant::now() > until {
            return Err(io::Error::new(ErrorKind::TimedOut, "TLS: the handshake timed out"));
        }
    }
    let peer = own.peer_certificates().map(<[_]>::to_vec);
    let protocol = own.alpn_protocol().unwrap_or_default().to_vec();
    let (secrets, keys) = own.finish().map_err(broken)?;
    Ok(Greeted { peer, protocol, secrets, keys })
}

/// Tries to send the TLS alert that tells the peer why the handshake failed.
fn refuse(mut socket: &TcpStream, own: &mut impl Greeting, heard: &mut [u8]) {
    let mut said = Vec::new();
    // The alert may be queued behind other handshake records, so encode all pending records.
    while own.wants_write()
        && let Ok(ConnectionState::EncodeTlsData(data)) = own.step(heard).state
        && encode(data, &mut said).is_ok()
    {}
    drop(socket.write_all(&said));
}

fn encode<Data>(mut data: EncodeTlsData<'_, Data>, said: &mut Vec<u8>) -> io::Result<()> {
    let at = said.len();
    said.resize(at + HEADER_BYTES + SEALED_BYTES_MAX, 0);
    let len = data.encode(&mut said[at..]).map_err(io::Error::other)?;
    said.truncate(at + len);
    Ok(())
}

/// Reads exactly one record. Reading ahead could consume application data, which rustls does not process
/// here.
fn hear(socket: &TcpStream, heard: &mut Vec<u8>, until: Instant) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    frame::fill(socket, &mut header, until)?;
    heard.extend_from_slice(&header);
    let at = heard.len();
    heard.resize(at + len_of(header)?, 0);
    frame::fill(socket, &mut heard[at..], until)
}
