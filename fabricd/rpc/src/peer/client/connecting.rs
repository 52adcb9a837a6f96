//! Opens connections to a node, switches them to RDMA if the machine is set up for that, and falls back to TCP.

use std::net::SocketAddr;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use kos_types::{Error, Kind, NodeId, Result, detection_time, lock};

use super::{ShardClient, encode, unexpected};
use crate::auth::identity::Identity;
use crate::limits::{FRAME_DEADLINE, frame_deadline};
use crate::peer::message::{ShardOutcome, ShardRequest, ShardResponse};
use crate::statedir::transport_setting::TransportSetting;
use crate::transport::backoff::Backoff;
use crate::transport::frame;
use crate::transport::rdma::RdmaStream;
use crate::transport::tls_stream::TlsStream;

/// The TCP connect timeout. It allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the first round trip over RDMA may take. If the network drops RDMA packets, a write then has enough time
/// left to finish over TCP.
const RDMA_TEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Decides whether the connections to one node use RDMA.
#[derive(Debug, Default)]
pub(super) struct TransportChoice {
    setting: OnceLock<TransportSetting>,
    /// The backoff is never reset, so a link that keeps failing is tried only every few minutes.
    backoff: Backoff,
    last_failure: Mutex<String>,
}

impl TransportChoice {
    pub(super) fn wants_rdma(&self) -> bool {
        matches!(self.setting.get(), Some(TransportSetting::Rdma(_))) && self.backoff.has_elapsed()
    }

    pub(super) fn note_failure(&self, why: &str) {
        if self.wants_rdma() {
            why.clone_into(&mut lock(&self.last_failure));
            self.backoff.record_failure();
        }
    }
}

impl ShardClient {
    pub(crate) fn with_transport(self, setting: &TransportSetting) -> Self {
        self.endpoint.transport.setting.get_or_init(|| setting.clone());
        self
    }

    /// Returns a function that fills a buffer with zeros from a node, over the given transport. The function fails
    /// instead of falling back to TCP.
    ///
    /// # Errors
    /// `Invalid` if `identity` cannot be used for TLS.
    pub fn probe(
        node: NodeId,
        addr: SocketAddr,
        identity: &Identity,
        setting: &TransportSetting,
    ) -> Result<impl Fn(&mut [u8]) -> Result<()> + use<>> {
        let client = Self::for_mount(node, addr, identity)?.with_transport(setting);
        Ok(move |out: &mut [u8]| {
            client.send_request(&ShardRequest::Zeros(out.len() as u32), &[], FRAME_DEADLINE)?.bytes(out)?;
            let why = lock(&client.endpoint.transport.last_failure);
            if why.is_empty() { Ok(()) } else { Err(Error::new(Kind::Io, why.clone())) }
        })
    }

    /// Opens a connection whose socket has the given timeout.
    pub(super) fn connect(&self, timeout: Duration) -> Result<TlsStream> {
        let dial = || {
            let called =
                self.connector.connect(self.addr, timeout.min(detection_time(CONNECT_TIMEOUT)), timeout);
            called.map_err(|e| self.endpoint.unreachable("connect", &e))
        };
        let (mut stream, choice) = (dial()?, &self.endpoint.transport);
        let Some(TransportSetting::Rdma(device)) = choice.setting.get() else { return Ok(stream) };
        if choice.wants_rdma() {
            match self.switch_to_rdma(&stream, device.as_deref()) {
                Ok(()) => return Ok(stream),
                Err(e) => choice.note_failure(e.step()),
            }
            stream = dial()?;
        }
        // Tell the node the reason, for its status. The response is always a refusal.
        let why = lock(&choice.last_failure).clone();
        self.exchange(&stream, &ShardRequest::UseRdma(Err(why))).map(|_| stream)
    }

    fn switch_to_rdma(&self, stream: &TlsStream, device: Option<&str>) -> Result<()> {
        let failed = |e: std::io::Error| Error::new(Kind::Io, e.to_string());
        let call = |request| self.exchange(stream, &request)?.map_err(|(kind, why)| Error::new(kind, why));
        let rdma = RdmaStream::new(stream.socket(), device).map_err(failed)?;
        match call(ShardRequest::UseRdma(Ok(rdma.address())))? {
            ShardResponse::Rdma(peer) => {
                rdma.connect(&peer).and_then(|rdma| stream.switch_to(rdma)).map_err(failed)?
            }
            other => return Err(unexpected(&other)),
        }
        // Queue pairs connect without sending a packet, so only a round trip shows that the network carries RDMA.
        let (socket, limit) = (stream.socket(), detection_time(RDMA_TEST_TIMEOUT));
        let timeout = socket.read_timeout().map_err(failed)?;
        socket.set_read_timeout(Some(limit)).map_err(failed)?;
        call(ShardRequest::Zeros(0))?;
        socket.set_read_timeout(timeout).map_err(failed)
    }

    fn exchange(&self, stream: &TlsStream, request: &ShardRequest) -> Result<ShardOutcome> {
        frame::send(stream, &encode(request)?, &[]).map_err(|e| self.endpoint.transport_error("send", &e))?;
        self.endpoint.receive(stream, frame_deadline(), |_| &mut [])
    }
}
