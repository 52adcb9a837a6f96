//! Adapts the blocking transport to openraft's async network traits. Each call runs on its own blocking
//! thread.

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_core::cluster::{HEARTBEAT, SILENCE};
use kos_types::{NodeId, lock};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use crate::Links;
use crate::backoff::{CallLimit, ElectionBackoff};
use crate::clock::now;
use crate::messages::{Message, Snapshot, Types, Vote, decode, encode};

/// The timeout for calls that wait for the peer's disk. It can be long, because a late vote still counts
/// unless its election was abandoned.
pub(crate) const DISK_LIMIT: Duration = Duration::from_secs(8);

#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) links: Arc<dyn Links>,
    pub(crate) backoff: Arc<Mutex<ElectionBackoff>>,
}

/// The client through which openraft calls one peer.
pub(crate) struct Way {
    network: Network,
    node: NodeId,
    append_limit: CallLimit,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Way;

    async fn new_client(&mut self, node: u64, _about: &EmptyNode) -> Way {
        let append_limit = CallLimit::new(Duration::from_micros(HEARTBEAT), Duration::from_micros(SILENCE));
        // The cast is lossless, because Raft IDs are made from 16-bit node IDs.
        Way { network: self.clone(), node: NodeId(node as u16), append_limit }
    }
}

impl Way {
    async fn ask<T: DeserializeOwned>(
        &self,
        message: &Message,
        limit: Duration,
    ) -> Result<T, RPCError<Types>> {
        let failed = |e: &dyn ToString| RPCError::Unreachable(Unreachable::from_string(e.to_string()));
        let bytes = encode(message).map_err(|e| failed(&e))?;
        let (links, node) = (Arc::clone(&self.network.links), self.node);
        let asked = spawn_blocking(move || links.ask(node, bytes, limit)).await.map_err(|e| failed(&e))?;
        asked.and_then(|answer| decode(&answer)).map_err(|e| failed(&e))
    }
}

impl RaftNetworkV2<Types> for Way {
    type SnapshotData = String;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        let began = Instant::now();
        let answer = self.ask(&Message::Append(request), self.append_limit.get()).await;
        self.append_limit.ended(began.elapsed());
        answer
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask(&Message::Vote(request), DISK_LIMIT).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        // Every election after a timeout starts with a pre-vote, so withholding it lengthens the timeout.
        if !lock(&self.network.backoff).allows_election(now()) {
            return Err(RPCError::Unreachable(Unreachable::from_string(
                "the last election may still succeed",
            )));
        }
        self.ask(&Message::PreVote(request), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot: record }: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.ask(&Message::Snapshot { vote, meta, record }, DISK_LIMIT).await?)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.ask(&Message::Transfer(request), option.hard_ttl()).await
    }
}
