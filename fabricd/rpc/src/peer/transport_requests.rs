//! A node's side of the switch to RDMA, and its record of the transport that each machine uses.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Mutex;

use kos_types::{Kind, lock, printable};

use super::message::{ShardOutcome, ShardRequest, ShardResponse};
use crate::limits::MOUNTS_MAX;
use crate::protocol::message::{decode, encode};
use crate::statedir::transport_setting::TransportSetting;
use crate::transport::frame;
use crate::transport::rdma::{QueuePairAddress, RdmaStream};
use crate::transport::tls_stream::TlsStream;

const REASON_CHARS_MAX: usize = 200;

/// The most recent machine is last.
static PEERS: Mutex<Vec<(IpAddr, String)>> = Mutex::new(Vec::new());

/// Returns the transport of each machine's latest connection to this node: `rdma`, `tcp`, or `tcp: ` and the reason
/// why RDMA failed. Returns `None` if this node uses only TCP.
#[must_use]
pub fn peer_transports() -> Option<BTreeMap<IpAddr, String>> {
    (*TransportSetting::current() != TransportSetting::Tcp).then(|| lock(&PEERS).iter().cloned().collect())
}

fn record(stream: &TlsStream, transport: String) {
    // A connection that was already reset has no address, and has carried no data.
    let Ok(ip) = stream.socket().peer_addr().map(|addr| addr.ip().to_canonical()) else { return };
    let mut peers = lock(&PEERS);
    peers.retain(|peer| peer.0 != ip);
    if peers.len() == MOUNTS_MAX {
        peers.remove(0);
    }
    peers.push((ip, transport));
}

/// Looks at the first request of a mount's connection. Returns true if the request was about the transport, and has
/// been answered.
pub(super) fn negotiate(stream: &TlsStream, request: &[u8]) -> io::Result<bool> {
    let respond =
        |outcome: ShardOutcome| frame::send(stream, &encode(&outcome).map_err(io::Error::other)?, &[]);
    let offer = match decode(request) {
        Ok(ShardRequest::UseRdma(offer)) => offer,
        Ok(ShardRequest::Put { .. } | ShardRequest::Read { .. } | ShardRequest::Checksums(_)) => {
            record(stream, "tcp".to_owned());
            return Ok(false);
        }
        _ => return Ok(false),
    };
    match offer.and_then(|peer| accept(stream, &peer).map_err(|e| format!("on the node, {e}"))) {
        Ok(rdma) => {
            record(stream, "rdma".to_owned());
            respond(Ok(ShardResponse::Rdma(rdma.address())))?;
            stream.switch_to(rdma)?;
        }
        Err(why) => {
            record(stream, format!("tcp: {:.REASON_CHARS_MAX$}", printable(&why)));
            respond(Err((Kind::Unsupported, why)))?;
        }
    }
    Ok(true)
}

fn accept(stream: &TlsStream, peer: &QueuePairAddress) -> io::Result<RdmaStream> {
    match TransportSetting::current() {
        TransportSetting::Tcp => Err(io::Error::other("shard-transport is tcp")),
        TransportSetting::Rdma(device) => RdmaStream::new(stream.socket(), device.as_deref())?.connect(peer),
    }
}
