//! Adapts the blocking transport to openraft's async network traits. Each call runs on its own blocking
//! thread.

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_core::cluster::{ELECTION_HOLDOFF, HEARTBEAT};
use kos_types::{NodeId, lock};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use crate::RaftTransport;
use crate::backoff::{AdaptiveTimeout, ElectionBackoff};
use crate::clock::now;
use crate::messages::{AppendResponse, RaftMessage, Snapshot, Types, Vote, decode, encode};

/// The timeout for calls in which the peer must write to its disk, such as vote requests. A long timeout is
/// useful, because a late vote still counts as long as the election is running.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) transport: Arc<dyn RaftTransport>,
    pub(crate) backoff: Arc<Mutex<ElectionBackoff>>,
}

/// The client through which openraft calls one peer.
pub(crate) struct PeerClient {
    network: Network,
    node: NodeId,
    append_timeout: AdaptiveTimeout,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, node: u64, _about: &EmptyNode) -> PeerClient {
        let append_timeout =
            AdaptiveTimeout::new(Duration::from_micros(HEARTBEAT), Duration::from_micros(ELECTION_HOLDOFF));
        // The cast is lossless, because Raft IDs are made from 16-bit node IDs.
        PeerClient { network: self.clone(), node: NodeId(node as u16), append_timeout }
    }
}

impl PeerClient {
    async fn call<T: DeserializeOwned>(
        &self,
        message: &RaftMessage,
        limit: Duration,
    ) -> Result<T, RPCError<Types>> {
        let failed = |e: &dyn ToString| RPCError::Unreachable(Unreachable::from_string(e.to_string()));
        let bytes = encode(message).map_err(|e| failed(&e))?;
        let (transport, node) = (Arc::clone(&self.network.transport), self.node);
        let result =
            spawn_blocking(move || transport.call(node, bytes, limit)).await.map_err(|e| failed(&e))?;
        result.and_then(|answer| decode(&answer)).map_err(|e| failed(&e))
    }
}

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = String;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (began, previous, last) = (Instant::now(), request.prev_log_id, request.last_log_id());
        let answer =
            self.call::<AppendResponse>(&RaftMessage::Append(request), self.append_timeout.get()).await;
        self.append_timeout.observe(began.elapsed());
        let invalid = || RPCError::Unreachable(Unreachable::from_string("a conflict before the first entry"));
        answer?.into_result(previous, last).ok_or_else(invalid)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(&RaftMessage::Vote(request), DISK_TIMEOUT).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // Postpone the election if this machine must not start one yet. To do so, return an error instead of
        // sending the pre-vote request. A pre-vote is the trial vote that Raft holds after an election
        // timeout. The real election starts only if the pre-vote succeeds.
        if !lock(&self.network.backoff).allows_election(now(), kos_types::overload_factor()) {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "this machine is postponing its election",
            )));
        }
        self.call(&RaftMessage::PreVote(request), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot: record }: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.call(&RaftMessage::Snapshot { vote, meta, record }, DISK_TIMEOUT).await?)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(&RaftMessage::Transfer(request), option.hard_ttl()).await
    }
}
